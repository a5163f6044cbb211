//! Completes the command line of a clap subcommand from the environment and with the default cluster.
//!
//! `STELA_DRY_RUN` stands for `--dry-run`. A variable is a default: it is ignored if the command line has the flag, or
//! if the flag cannot be combined with the command line. Clap's own support for variables would report these cases as
//! errors, so an exported `STELA_NAMESERVERS` would break `stela bench --dir`.

use std::ffi::{OsStr, OsString};

use anyhow::{Context as _, Result, bail};
use clap::error::ErrorKind;
use clap::parser::ValueSource;
use clap::{Arg, ArgAction, Command};

use crate::flags::{self, Flags};

/// The flags that have the same meaning for the roles and for the subcommands. The variable of any other flag of a role
/// is meant for that role: `STELA_LOG=debug` must not set `backup create --log`.
const SHARED_FLAGS: [&str; 3] = ["nameservers", "cluster", "output"];

/// The ID of a `--db` that no variable sets, because its command was released without the flag.
pub(crate) const EXPLICIT_DB: &str = "explicit_db";

/// A command line with the flags that were added to it.
#[derive(Debug)]
pub(crate) struct Completed {
    pub(crate) args: Vec<OsString>,
    /// The variables in effect, other than those of [`SHARED_FLAGS`]. The caller reports them, because a forgotten
    /// `STELA_TABLE` would otherwise restrict a backup silently.
    pub(crate) variables: Vec<String>,
    /// A variable that names a database, but has no effect on this command.
    pub(crate) ignored_database: Option<&'static str>,
}

/// A flag that the command line lacks, and its origin.
struct Fallback {
    arg: OsString,
    /// The variable to report.
    variable: Option<String>,
}

/// Adds the flags that `environment` sets to `args`, whose first item is the name of the command.
/// `configured_nameservers` is called only if the command still lacks the nameservers that it requires.
///
/// # Errors
/// Fails if a variable has an invalid value, or if `configured_nameservers` fails.
pub(crate) fn complete(
    parser: &Command,
    args: &[OsString],
    environment: impl Fn(&str) -> Option<OsString>,
    configured_nameservers: impl FnOnce() -> Result<Option<String>>,
) -> Result<Completed> {
    let mut line = CommandLine { parser, args, flags_start: 1, fallbacks: Vec::new() };
    let absent = line.absent_flags();
    let mut lacks_nameservers = false;
    let mut ignored_database = None;

    for flag in absent {
        let Some(long) = flag.get_long() else { continue };
        let variable = format!("STELA_{}", long.replace('-', "_").to_ascii_uppercase());
        let is_shared = SHARED_FLAGS.contains(&long);
        let is_of_role = !is_shared && Flags::is_defined(&long.replace('-', "_"));
        let is_ignored = is_of_role || flag.get_id().as_str() == EXPLICIT_DB;

        let Some(value) = environment(&variable).filter(|value| !value.is_empty() && !is_ignored)
        else {
            lacks_nameservers |= long == "nameservers";
            if long == "db" {
                ignored_database = ["STELA_DB", "STELA_DATABASE"]
                    .into_iter()
                    .find(|&name| environment(name).is_some_and(|db| !db.is_empty()));
            }
            continue;
        };

        let Some(arg) = argument_from_variable(flag, long, &variable, &value)? else { continue };
        line.add(Fallback { arg, variable: (!is_shared).then(|| variable.clone()) })
            .with_context(|| format!("environment variable {variable}"))?;
    }

    // The default cluster is the last resort, for a command that does not parse without nameservers.
    if lacks_nameservers
        && line.parse_error().is_some_and(|error| error_cause(&error).contains("--nameservers"))
        && let Some(nameservers) = configured_nameservers()?
    {
        line.add(Fallback { arg: format!("--nameservers={nameservers}").into(), variable: None })?;
    }

    line.remove_inapplicable();
    let args = line.completed();
    Ok(Completed {
        args,
        variables: line.fallbacks.into_iter().filter_map(|fallback| fallback.variable).collect(),
        ignored_database,
    })
}

/// Converts the value of a variable to an argument for the flag `--long`. Returns `None` for a switch that is off.
fn argument_from_variable(
    flag: &Arg,
    long: &str,
    variable: &str,
    value: &OsStr,
) -> Result<Option<OsString>> {
    let mut arg = OsString::from(format!("--{long}"));
    if !matches!(flag.get_action(), ArgAction::SetTrue) {
        arg.extend(["=".as_ref(), value]);
        return Ok(Some(arg));
    }

    let is_on = value.to_str().and_then(flags::parse_bool).with_context(|| {
        format!("environment variable {variable} must be true or false, not '{}'", value.display())
    })?;
    Ok(is_on.then_some(arg))
}

/// Warns that a variable does not select the database. Obeying it would change the target of released scripts.
pub(crate) fn warn_of_ignored_database(variable: &str) {
    crate::eprint_error(&format!(
        "this command ignores {variable}: give --db to select a database"
    ));
}

struct CommandLine<'a> {
    parser: &'a Command,
    args: &'a [OsString],
    /// The position after the names of the command and its subcommands, where the fallbacks are inserted.
    flags_start: usize,
    fallbacks: Vec<Fallback>,
}

impl<'a> CommandLine<'a> {
    /// Returns the flags of the selected subcommand that the command line lacks. Returns none if the command line asks
    /// for help or has an error that no further flag can correct.
    fn absent_flags(&mut self) -> Vec<&'a Arg> {
        if self.error_kind().is_some_and(|kind| kind != ErrorKind::MissingRequiredArgument) {
            return Vec::new();
        }

        let lenient = self.parser.clone().ignore_errors(true);
        let Ok(matches) = lenient.try_get_matches_from(self.args) else { return Vec::new() };

        // The flags belong to the innermost subcommand.
        let mut command = self.parser;
        let mut matches = &matches;
        while let Some((name, inner)) = matches.subcommand()
            && let Some(subcommand) = command.find_subcommand(name)
        {
            command = subcommand;
            matches = inner;
            self.flags_start += 1;
        }

        let is_absent = |flag: &&Arg| {
            matches.value_source(flag.get_id().as_str()) != Some(ValueSource::CommandLine)
        };
        command.get_arguments().filter(is_absent).collect()
    }

    /// Adds a flag, unless it conflicts with another one.
    fn add(&mut self, fallback: Fallback) -> Result<()> {
        self.fallbacks.push(fallback);
        match self.parse_error() {
            Some(error) if error.kind() == ErrorKind::ArgumentConflict => {
                drop(self.fallbacks.pop())
            }
            Some(error) if error.kind() != ErrorKind::MissingRequiredArgument => {
                bail!("{}", error_cause(&error))
            }
            _ => {}
        }
        Ok(())
    }

    /// Removes a flag that is valid only together with an absent one, such as `--nameservers` of `backup verify`.
    fn remove_inapplicable(&mut self) {
        for i in 0..self.fallbacks.len() {
            if self.error_kind().is_none() {
                return;
            }
            let removed = self.fallbacks.remove(i);
            if self.error_kind().is_some() {
                self.fallbacks.insert(i, removed);
            }
        }
    }

    fn completed(&self) -> Vec<OsString> {
        let (names, flags) = self.args.split_at(self.flags_start);
        let fallbacks = self.fallbacks.iter().map(|fallback| &fallback.arg);
        names.iter().chain(fallbacks).chain(flags).cloned().collect()
    }

    fn parse_error(&self) -> Option<clap::Error> {
        self.parser.clone().try_get_matches_from(self.completed()).err()
    }

    fn error_kind(&self) -> Option<ErrorKind> {
        self.parse_error().map(|error| error.kind())
    }
}

/// Returns the first paragraph of clap's message, which states the cause, as one line.
pub(crate) fn error_cause(error: &clap::Error) -> String {
    let text = error.render().to_string();
    let lines: Vec<&str> =
        text.lines().map(str::trim).take_while(|line| !line.is_empty()).collect();
    lines.join(" ").trim_start_matches("error: ").to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::invocation::parser_of;

    /// Completes a command line on a machine whose package configuration names `conf:1`.
    fn completed(line: &str, variables: &[(&str, &str)]) -> Result<(String, Vec<String>)> {
        let args: Vec<OsString> = line.split(' ').map(Into::into).collect();
        let parser = parser_of(line.split(' ').next().unwrap()).unwrap();
        let environment =
            |name: &str| variables.iter().find(|(known, _)| *known == name).map(|it| it.1.into());
        let Completed { args, variables, .. } =
            complete(&parser, &args, environment, || Ok(Some("conf:1".into())))?;
        Ok((args.join(" ".as_ref()).into_string().unwrap(), variables))
    }

    #[test]
    fn command_line_precedes_environment_which_precedes_package_configuration() {
        let set = [("STELA_NAMESERVERS", "env:1")];
        for (line, variables, expected) in [
            ("doctor --nameservers a:1", &set[..], "doctor --nameservers a:1"),
            ("doctor --zk_cluster=a:1", &set, "doctor --zk_cluster=a:1"),
            ("doctor", &set, "doctor --nameservers=env:1"),
            ("doctor", &[("STELA_NAMESERVERS", "")], "doctor --nameservers=conf:1"),
            ("table show -- t", &[], "table show --nameservers=conf:1 -- t"),
            (
                "backup verify --restore --from b",
                &[],
                "backup verify --nameservers=conf:1 --restore --from b",
            ),
        ] {
            assert_eq!(completed(line, variables).unwrap(), (expected.to_owned(), Vec::new()));
        }
    }

    #[test]
    fn fallbacks_never_invalidate_a_command_line() {
        let set = [("STELA_NAMESERVERS", "env:1"), ("STELA_LOG", "debug"), ("STELA_VERSION", "3")];
        for line in [
            "bench --dir d",
            "backup verify --from b",
            "backup create --nameservers a:1 --to b",
            "doctor --help",
        ] {
            assert_eq!(completed(line, &set).unwrap().0, line);
        }
        // An installed package does not direct a benchmark at the production cluster.
        assert_eq!(completed("bench", &[]).unwrap().0, "bench");
    }

    #[test]
    fn other_flags_are_added_and_reported() {
        let set = [("STELA_TABLE", "t"), ("STELA_DRY_RUN", "true"), ("STELA_QUIET", "false")];
        let (line, variables) = completed("import --nameservers a:1 f.csv", &set).unwrap();
        assert_eq!(line, "import --table=t --dry-run --nameservers a:1 f.csv");
        assert_eq!(variables, ["STELA_TABLE", "STELA_DRY_RUN"]);
    }

    #[test]
    fn an_ignored_database_is_reported() {
        let parser = parser_of("table").unwrap();
        for (line, variable, is_ignored) in [
            ("table show t --nameservers=a:1", "STELA_DB", true),
            ("table list --nameservers=a:1", "STELA_DATABASE", true),
            ("table split t --partitions=2 --db=b --nameservers=a:1", "STELA_DB", false),
            ("table merge t --db=b --nameservers=a:1", "STELA_DB", false),
        ] {
            let args: Vec<OsString> = line.split(' ').map(Into::into).collect();
            let environment = |name: &str| (name == variable).then(|| OsString::from("a"));
            let outcome = complete(&parser, &args, environment, || Ok(None)).unwrap();
            assert_eq!(outcome.args, args);
            assert_eq!(outcome.ignored_database, is_ignored.then_some(variable));
        }
    }

    #[test]
    fn an_invalid_value_names_its_variable() {
        for variable in ["STELA_TIMEOUT", "STELA_WATCH", "STELA_OUTPUT"] {
            let error = format!("{:#}", completed("doctor", &[(variable, "soon")]).unwrap_err());
            assert!(error.contains(variable) && error.contains("'soon'"), "{error}");
        }
    }
}
