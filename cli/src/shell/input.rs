//! The source of lines: a terminal with or without editing, or a pipe.

use std::io::{self, BufRead, IsTerminal as _, Write as _};
use std::path::PathBuf;

use rustyline::error::ReadlineError;
use rustyline::history::FileHistory;
use rustyline::{CompletionType, Config, Editor};

use super::complete::{Completer, CompletionSource};

/// The number of lines in the history.
const MAX_HISTORY_LINES: usize = 1000;
/// The history file in the home directory, and the environment variable that overrides it.
const HISTORY_FILE: &str = ".stela_history";
const HISTORY_VARIABLE: &str = "STELA_HISTFILE";
/// Terminals that cannot move their cursor.
const DUMB_TERMINALS: [&str; 3] = ["dumb", "cons25", "emacs"];

/// The source of lines.
pub(super) enum Input {
    /// A terminal with editing, history and completion.
    Edited { editor: Box<Editor<Completer, FileHistory>>, history: Option<PathBuf> },
    /// A terminal that cannot move its cursor: it has a prompt, but no editing.
    Plain,
    /// A pipe or a file, without a prompt.
    Piped,
}

/// The character that stands for bytes which are not UTF-8.
pub(crate) const INVALID_BYTES: char = '\0';

/// The result of reading a line.
#[derive(PartialEq, Eq, Debug)]
pub(super) enum Line {
    Text(String),
    /// A line with bytes that are not UTF-8, which are replaced by [`INVALID_BYTES`]. It must not supply a key or a value.
    InvalidUtf8(String),
    /// The line was cancelled with Ctrl-C.
    Cancelled,
    End,
}

impl Input {
    /// Opens standard input.
    pub(super) fn open(names: Box<dyn CompletionSource>) -> Self {
        if !io::stdin().is_terminal() {
            return Self::Piped;
        }

        let is_dumb = std::env::var("TERM").is_ok_and(|terminal| {
            DUMB_TERMINALS.iter().any(|name| name.eq_ignore_ascii_case(&terminal))
        });
        match editor(names) {
            Ok(mut editor) if !is_dumb => {
                let history = history_file();
                // The file does not exist before the first session.
                if let Some(path) = &history {
                    let _ = editor.load_history(path);
                }
                Self::Edited { editor: Box::new(editor), history }
            }
            _ => Self::Plain,
        }
    }

    /// Returns whether the lines come from a terminal.
    pub(super) fn is_terminal(&self) -> bool {
        !matches!(self, Self::Piped)
    }

    /// Reads the next line.
    pub(super) fn line(&mut self, prompt: &str) -> io::Result<Line> {
        match self {
            Self::Edited { editor, history } => {
                let line = read_edited_line(editor, prompt)?;
                if let Line::Text(text) = &line {
                    // The line is executed even if it cannot be saved to the history.
                    let added = editor.add_history_entry(text).unwrap_or(false);
                    if added && let Some(path) = history {
                        let _ = editor.append_history(path);
                    }
                }
                Ok(line)
            }
            Self::Plain => {
                let mut out = io::stdout();
                out.write_all(prompt.as_bytes())?;
                out.flush()?;
                read_line(&mut io::stdin().lock())
            }
            Self::Piped => read_line(&mut io::stdin().lock()),
        }
    }

    /// Reads the first word of the next non-empty line.
    pub(super) fn token(&mut self) -> io::Result<Option<String>> {
        loop {
            let line = match self {
                Self::Edited { editor, .. } => read_edited_line(editor, "")?,
                Self::Plain | Self::Piped => read_line(&mut io::stdin().lock())?,
            };
            let Line::Text(line) = line else { return Ok(None) };
            if let Some(word) = line.split_ascii_whitespace().next() {
                return Ok(Some(word.to_owned()));
            }
        }
    }
}

fn editor(names: Box<dyn CompletionSource>) -> rustyline::Result<Editor<Completer, FileHistory>> {
    let config = Config::builder()
        .max_history_size(MAX_HISTORY_LINES)?
        .history_ignore_dups(true)?
        .completion_type(CompletionType::List)
        // Pasted lines are executed one by one, as if they were typed.
        .bracketed_paste(false)
        .build();

    let mut editor = Editor::with_history(config.clone(), FileHistory::with_config(&config))?;
    editor.set_helper(Some(Completer::new(names)));
    Ok(editor)
}

/// Returns the path of the history file, or `None` if the history is not saved.
fn history_file() -> Option<PathBuf> {
    let named = std::env::var_os(HISTORY_VARIABLE).map(PathBuf::from);
    let home = || std::env::var_os("HOME").map(|home| PathBuf::from(home).join(HISTORY_FILE));
    named.or_else(home).filter(|path| path.is_absolute())
}

fn read_edited_line(editor: &mut Editor<Completer, FileHistory>, prompt: &str) -> io::Result<Line> {
    match editor.readline(prompt) {
        Ok(line) => Ok(Line::Text(line)),
        Err(ReadlineError::Eof) => Ok(Line::End),
        Err(ReadlineError::Interrupted) => Ok(Line::Cancelled),
        Err(ReadlineError::Io(e)) => Err(e),
        Err(e) => Err(io::Error::other(e)),
    }
}

/// Reads the next line, including its terminator.
fn read_line(from: &mut dyn BufRead) -> io::Result<Line> {
    let mut bytes = Vec::new();
    if from.read_until(b'\n', &mut bytes)? == 0 {
        return Ok(Line::End);
    }
    Ok(String::from_utf8(bytes).map_or_else(
        |error| {
            let text = String::from_utf8_lossy(error.as_bytes());
            Line::InvalidUtf8(text.replace(char::REPLACEMENT_CHARACTER, &INVALID_BYTES.to_string()))
        },
        Line::Text,
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_until_the_end() {
        let mut from: &[u8] = b"one\n\n\xff\ntwo";
        let text = |text: &str| Line::Text(text.into());
        for line in
            [text("one\n"), text("\n"), Line::InvalidUtf8("\0\n".into()), text("two"), Line::End]
        {
            assert_eq!(read_line(&mut from).unwrap(), line);
        }
    }
}
