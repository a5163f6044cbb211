//! The parser of flags: `--f=v`, `--f v`, `-f=v`, `-f v`, `--f` and `--nof` for a boolean, `--flagfile=path`.
//!
//! Invariant: the first error is reported, but parsing continues after it, because the caller needs the role to decide
//! how to report errors.

use std::path::Path;

use stela_common::fs;

use super::Flags;
use super::table::{FLAGS, Kind, RENAMED_FLAGS};
use crate::{credentials, spelling};

/// The maximum nesting depth of flag files.
const MAX_FLAGFILE_DEPTH: usize = 8;
/// The maximum total number of flag files, since each may include several others.
const MAX_FLAGFILES: usize = 100;

/// An invalid flag, with the cause and the remedy in one line.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct FlagError(String);

impl FlagError {
    pub(crate) fn new(text: impl Into<String>) -> Self {
        Self(text.into())
    }
}

/// The flags, and the first error.
#[derive(Debug)]
pub(crate) struct Parsed {
    /// The flags that were parsed.
    pub(crate) flags: Flags,
    /// The first error.
    pub(crate) error: Option<FlagError>,
}

/// Parses the environment and then the arguments.
pub(crate) fn parse(args: &[String], environment: impl Fn(&str) -> Option<String>) -> Parsed {
    let mut parser = Parser { flags: Flags::default(), error: None, files: 0 };

    for flag in FLAGS.iter().filter(|flag| !["flagfile", "help", "version"].contains(&flag.name)) {
        // The current name is read last, so it takes precedence over a former one.
        let renamed = RENAMED_FLAGS.iter().filter(|renamed| renamed.current == flag.name);
        for name in renamed.map(|renamed| renamed.former).chain([flag.name]) {
            let variable = format!("STELA_{}", name.to_ascii_uppercase());
            if let Some(value) = environment(&variable).filter(|value| !value.is_empty()) {
                let result = parser.flags.set(flag.name, flag.kind, &value);
                parser.record_error(
                    result.map_err(|e| FlagError(format!("environment variable {variable}: {e}"))),
                );
            }
        }
    }

    let mut variables = std::mem::take(&mut parser.flags.given);
    parser.parse_args(args, 0);

    let given = &mut parser.flags.given;
    variables.retain(|name, _| {
        !given.keys().any(|flag| flag == name || credentials::overrides_variable(flag, name))
    });
    given.append(&mut variables);
    Parsed { flags: parser.flags, error: parser.error }
}

struct Parser {
    flags: Flags,
    error: Option<FlagError>,
    /// The number of flag files read so far.
    files: usize,
}

impl Parser {
    fn record_error(&mut self, result: Result<(), FlagError>) {
        if let Err(error) = result {
            self.error.get_or_insert(error);
        }
    }

    fn parse_args(&mut self, words: &[String], depth: usize) {
        let mut words = words.iter();
        while let Some(word) = words.next() {
            let result = match word.strip_prefix("--").or_else(|| word.strip_prefix('-')) {
                Some("") if word == "--" && words.as_slice().is_empty() => Ok(()),
                Some(flag) if !flag.is_empty() => {
                    self.parse_flag(flag, || words.next().cloned(), depth)
                }
                _ => Err(FlagError(format!(
                    "unexpected argument '{word}': flags are written --name=value"
                ))),
            };
            self.record_error(result);
        }
    }

    /// Parses one flag without its dashes. `next` returns the next argument.
    fn parse_flag(
        &mut self,
        text: &str,
        next: impl FnOnce() -> Option<String>,
        depth: usize,
    ) -> Result<(), FlagError> {
        let (written, value) = match text.split_once('=') {
            Some((name, value)) => (name, Some(value.to_owned())),
            None => (text, None),
        };
        let name = if written == "h" { "help".to_owned() } else { spelling::internal(written) };

        // An unknown name may still be the negation of a boolean.
        let Some((name, kind)) = Flags::find(&name) else {
            return match name.strip_prefix("no").and_then(Flags::find) {
                Some((name, Kind::Truth)) if value.is_none() => {
                    self.flags.set(name, Kind::Truth, "false")
                }
                Some((name, Kind::Truth)) => {
                    Err(FlagError(format!("--no{name} takes no value; write --{name}=false")))
                }
                _ => Err(unknown(&name)),
            };
        };

        let value = match value {
            Some(value) => value,
            None if kind == Kind::Truth => "true".into(),
            None => next()
                .ok_or_else(|| FlagError(format!("--{name} needs a value; write --{name}=...")))?,
        };

        if name == "flagfile" {
            for path in value.split(',').filter(|path| !path.is_empty()) {
                self.parse_file(path, depth + 1)?;
            }
            return Ok(());
        }
        self.flags.set(name, kind, &value)
    }

    fn parse_file(&mut self, path: &str, depth: usize) -> Result<(), FlagError> {
        if depth > MAX_FLAGFILE_DEPTH {
            return Err(FlagError(format!(
                "--flagfile={path}: flag files include each other in a cycle"
            )));
        }
        self.files += 1;
        if self.files > MAX_FLAGFILES {
            return Err(FlagError(format!(
                "--flagfile={path}: more than {MAX_FLAGFILES} files are included"
            )));
        }

        let text = fs::read_to_string(Path::new(path)).map_err(|e| {
            FlagError(format!("cannot read --flagfile={path}: {e}; correct the path"))
        })?;

        // Editors on Windows begin a file with a byte-order mark.
        for (i, line) in text.trim_start_matches('\u{feff}').lines().enumerate() {
            let line = line.trim();
            if line.is_empty() || line.starts_with('#') {
                continue;
            }
            let result = self.parse_file_line(line, depth);
            self.record_error(
                result.map_err(|e| FlagError(format!("{path}, line {}: {e}", i + 1))),
            );
        }
        Ok(())
    }

    /// Parses a line of a flag file that is neither empty nor a comment.
    fn parse_file_line(&mut self, line: &str, depth: usize) -> Result<(), FlagError> {
        let Some(flag) = line.strip_prefix("--").or_else(|| line.strip_prefix('-')) else {
            return Err(FlagError(format!(
                "'{line}' is not a flag; write --name=value, or # before a comment"
            )));
        };

        // Whitespace before any `=` separates the name from the value. Later whitespace is part of the value.
        let (flag, mut value) = match flag.split_once(char::is_whitespace) {
            Some((name, rest)) if !name.contains('=') => (name, Some(rest.trim().to_owned())),
            _ => (flag, None),
        };
        self.parse_flag(flag, || value.take(), depth)?;

        // A boolean does not consume a separate value.
        match value {
            Some(rest) => Err(FlagError(format!("unexpected '{rest}'; write --name=value"))),
            None => Ok(()),
        }
    }
}

/// Returns the error for an unknown flag, with a suggestion if it looks like a typo.
fn unknown(name: &str) -> FlagError {
    let nearest = FLAGS.iter().map(|flag| (strsim::osa_distance(name, flag.name), flag.name)).min();
    match nearest {
        // A typo may differ by one edit, plus one for every four characters.
        Some((distance, nearest)) if distance <= 1 + name.len() / 4 => {
            FlagError(format!("unknown flag --{name}; did you mean --{nearest}?"))
        }
        _ => FlagError(format!("unknown flag --{name}; --help lists the flags")),
    }
}
