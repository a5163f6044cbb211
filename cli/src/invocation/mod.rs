//! Dispatches the command line to a subcommand with its own arguments, or to a role with gflags-style flags.
//!
//! [`mod@help`] and [`completions`] describe the command line to users and to their shells.

mod completions;
pub(crate) mod help;

use std::ffi::OsString;
use std::io::Write as _;
use std::process::ExitCode;

use clap::parser::ValueSource;
use clap::{ArgMatches, Args as _, FromArgMatches, Subcommand};
use stela_types::level::Level;

use stela_files::{export, import};
use stela_openmldb::migrate as openmldb;

use crate::flags::{self, Flags, Parsed, Role};
use crate::{
    COMMIT, EXIT_USAGE, VERSION, admin, bench, credentials, default_cluster, demo, drill,
    environment, eprint_status, fail, ns, print_stdout, server, spelling, sql_shell, tablet,
};

/// A command of `stela`.
pub(crate) struct Command {
    /// The name of the subcommand.
    pub(crate) name: &'static str,
    /// The description for `stela --help` and for the command's own help.
    pub(crate) about: &'static str,
    /// How the command parses its arguments.
    pub(crate) start: CommandKind,
}

impl Command {
    /// Returns whether the credential flags are removed from the arguments before clap parses them.
    pub(crate) fn takes_credentials(&self) -> bool {
        matches!(self.start, CommandKind::Clap(..))
            && !["version", "completions"].contains(&self.name)
    }
}

/// How a command parses its arguments.
pub(crate) enum CommandKind {
    /// A role, which takes gflags-style flags.
    Role(Role),
    /// A subcommand that clap parses: the function that defines its arguments, and the one that runs it.
    Clap(fn(clap::Command) -> clap::Command, RunFn),
}

/// Runs a subcommand. The outer error is a usage error, and the inner one is a failure of the command itself.
type RunFn = fn(&mut ArgMatches) -> Result<anyhow::Result<ExitCode>, clap::Error>;

const fn role(role: Role, about: &'static str) -> Command {
    Command { name: role.command(), about, start: CommandKind::Role(role) }
}

const fn clap_command(
    name: &'static str,
    about: &'static str,
    args: fn(clap::Command) -> clap::Command,
    run: RunFn,
) -> Command {
    Command { name, about, start: CommandKind::Clap(args, run) }
}

/// Defines the arguments of a command that consists of subcommands.
fn group<C: Subcommand>(parser: clap::Command) -> clap::Command {
    C::augment_subcommands(parser).subcommand_required(true)
}

fn read<A: FromArgMatches>(matches: &mut ArgMatches) -> Result<A, clap::Error> {
    A::from_arg_matches_mut(matches)
}

/// All commands, in the order in which `stela --help` lists them.
pub(crate) const COMMANDS: &[Command] = &[
    clap_command(
        "demo",
        "run a local cluster, kill a leader under load, and verify that no write is lost",
        demo::Args::augment_args,
        |matches| Ok(demo::run(read(matches)?)),
    ),
    clap_command(
        "drill",
        "stop and kill servers under load, measure the pauses, and verify every row",
        drill::Args::augment_args,
        |matches| Ok(Ok(drill::run(&read(matches)?))),
    ),
    clap_command(
        "bench",
        "benchmark a cluster: throughput, latency and CPU usage",
        bench::Args::augment_args,
        |matches| Ok(bench::run(&read(matches)?)),
    ),
    clap_command(
        "import",
        "import files or standard input into a table",
        import::Args::augment_args,
        |matches| {
            let delimiter_given =
                matches.value_source("delimiter") == Some(ValueSource::CommandLine);
            Ok(import::run(&read(matches)?, delimiter_given))
        },
    ),
    clap_command(
        "export",
        "export all rows of a table to a file",
        export::Args::augment_args,
        |matches| Ok(export::run(&read(matches)?)),
    ),
    clap_command(
        "openmldb",
        "migrate from OpenMLDB: inspect its files, import them, follow a running cluster",
        group::<openmldb::Command>,
        |matches| Ok(openmldb::run(read(matches)?)),
    ),
    role(Role::Nameserver, "run a nameserver"),
    role(Role::Tablet, "run a tablet"),
    role(Role::NsClient, "shell for tables, rows and replicas"),
    role(Role::Client, "shell for the replicas of one tablet"),
    role(Role::SqlClient, "SQL shell for tables, rows and queries"),
    clap_command(
        "cluster",
        "manage the nameservers, tablets and format level of the cluster",
        group::<admin::cluster::Command>,
        |matches| Ok(admin::cluster::run(read(matches)?)),
    ),
    clap_command(
        "doctor",
        "diagnose problems of the cluster and suggest remedies",
        admin::doctor::Args::augment_args,
        |matches| Ok(admin::doctor::run(&admin::doctor::Args::read(matches)?)),
    ),
    clap_command(
        "access",
        "show or set whether authentication and TLS are required",
        group::<admin::access::Command>,
        |matches| Ok(admin::access::run(read(matches)?)),
    ),
    clap_command(
        "user",
        "manage users and their roles, passwords and tokens",
        group::<admin::user::Command>,
        |matches| Ok(admin::user::run(read(matches)?)),
    ),
    clap_command(
        "cert",
        "create a certificate authority, and issue or revoke certificates",
        group::<admin::cert::Command>,
        |matches| Ok(admin::cert::run(read(matches)?)),
    ),
    clap_command(
        "table",
        "list, create and drop tables, set their options, merge runs and check indexes",
        group::<admin::table::Command>,
        |matches| Ok(admin::table::run(read(matches)?)),
    ),
    clap_command(
        "defaults",
        "show or set the TTL, partitions, replicas and options of a database's new tables",
        group::<admin::defaults::Command>,
        |matches| Ok(admin::defaults::run(read(matches)?)),
    ),
    clap_command(
        "quota",
        "show or set the storage and write rate quotas of databases",
        group::<admin::quota::Command>,
        |matches| Ok(admin::quota::run(read(matches)?)),
    ),
    clap_command(
        "ops",
        "run cluster-wide jobs (recovery, scaling, upgrades) and unclean elections",
        group::<admin::ops::Command>,
        |matches| Ok(admin::ops::run(read(matches)?)),
    ),
    clap_command(
        "backup",
        "create, schedule, list, verify and delete backups",
        group::<admin::backup::Command>,
        |matches| Ok(admin::backup::run(read(matches)?)),
    ),
    clap_command(
        "restore",
        "restore tables from a backup, into this cluster or another one",
        admin::backup::Args::augment_args,
        |matches| Ok(admin::backup::restore(read(matches)?)),
    ),
    clap_command(
        "replication",
        "replicate to standby clusters, and switch or fail over to one of them",
        group::<admin::standby::Command>,
        |matches| Ok(admin::standby::run(read(matches)?)),
    ),
    clap_command(
        "lost",
        "list, show, export, reinsert or remove rows that replicas saved to lost+found",
        group::<admin::lost::Command>,
        |matches| Ok(admin::lost::run(read(matches)?)),
    ),
    clap_command(
        "inspect",
        "list the contents of a tablet's directory and verify their checksums",
        admin::inspect::Args::augment_args,
        |matches| Ok(admin::inspect::run(&read(matches)?)),
    ),
    clap_command(
        "completions",
        "print a completion script for bash, zsh or fish",
        completions::Args::augment_args,
        |matches| Ok(Ok(completions::run(read(matches)?))),
    ),
    clap_command(
        "version",
        "print the version, commit and highest supported format level",
        |parser| parser,
        |_| Ok(Ok(version())),
    ),
];

/// Runs the command in `args`, whose first item is the name of the binary. Returns the exit status.
pub fn main_with(args: impl Iterator<Item = OsString>) -> ExitCode {
    let mut args: Vec<OsString> = args.skip(1).collect();
    credentials::redact_arguments();
    stela_common::version::set_commit(COMMIT);

    let Some(first) = args.first() else {
        // A closed standard error is ignored.
        let _ = std::io::stderr().write_all(help::overview().as_bytes());
        return ExitCode::from(EXIT_USAGE);
    };

    // The credential flags are common to the subcommands, whose own parsers do not know them.
    let takes_credentials = |name: &str| {
        COMMANDS.iter().any(|command| command.name == name && command.takes_credentials())
    };
    // The temporary cluster of a drill or a benchmark has its own credentials.
    let names_cluster = args
        .iter()
        .map(|arg| arg.as_encoded_bytes())
        .any(|arg| arg.starts_with(b"--nameservers") || arg.starts_with(b"--zk"));
    let starts_cluster = (first == "drill" || first == "bench") && !names_cluster;
    if first.to_str().is_some_and(takes_credentials)
        && !starts_cluster
        && let Err(error) = credentials::extract_and_apply(&mut args)
    {
        return fail(&format!("{error:#}"), EXIT_USAGE);
    }

    let Some(first) = args.first() else { return ExitCode::from(EXIT_USAGE) };
    // Clap subcommands get the raw arguments, because file names need not be UTF-8.
    if let Some(status) = first.to_str().and_then(|name| run_clap_command(name, &args)) {
        return status;
    }

    let text = |arg: OsString| arg.into_string().map_err(|arg| arg.to_string_lossy().into_owned());
    let args: Vec<String> = match args.into_iter().map(text).collect() {
        Ok(args) => args,
        // A lossy conversion would silently change a key or a value.
        Err(arg) => return fail(&format!("the argument '{arg}' is not UTF-8"), EXIT_USAGE),
    };

    let first = &args[0];
    match first.as_str() {
        "help" => help(args.get(1).map(String::as_str)),
        word if word.starts_with('-') => with_flags(parsed(&args)),
        word => match Role::parse(word) {
            Some(role) => with_role(role, parsed(&args[1..]), EXIT_USAGE),
            None => fail(
                &format!("unknown command '{word}'; stela --help lists the commands"),
                EXIT_USAGE,
            ),
        },
    }
}

fn parsed(args: &[String]) -> Parsed {
    flags::parse(args, |name| std::env::var(name).ok())
}

/// Starts the role that `--role=...` names.
fn with_flags(mut parsed: Parsed) -> ExitCode {
    parsed.flags.use_openmldb_defaults();

    let word = parsed.flags.text("role");
    let roles = || Role::ALL.map(Role::word).join(", ");
    match Role::parse(word) {
        // Scripts expect the clients to exit with status 1 on invalid flags.
        Some(role) => with_role(role, parsed, if role.is_client() { 1 } else { EXIT_USAGE }),
        None if parsed.flags.boolean("version") => version(),
        None if parsed.flags.boolean("help") && word.is_empty() => help(None),
        None => match (parsed.error, word) {
            (Some(error), _) => fail(&error.to_string(), EXIT_USAGE),
            (None, "") => fail(
                &format!(
                    "no --role is given: name one of {}, or use a command (stela --help)",
                    roles()
                ),
                EXIT_USAGE,
            ),
            (None, word @ "apiserver") => fail(
                &format!("Invalid role: {word}; Stela has no server for SQL: use --role=ns_client"),
                EXIT_USAGE,
            ),
            (None, word) => {
                fail(&format!("Invalid role: {word}; it is one of {}", roles()), EXIT_USAGE)
            }
        },
    }
}

/// Starts a role, unless the flags are invalid or ask for help or the version. `usage` is the status for invalid flags.
fn with_role(role: Role, parsed: Parsed, usage: u8) -> ExitCode {
    let Parsed { flags, error } = parsed;
    if flags.boolean("version") {
        return version();
    }
    if flags.boolean("help") {
        return help(Some(role.word()));
    }

    if let Some(error) = error {
        return fail(&error.to_string(), usage);
    }
    let is_other_role = |word: &str| !word.is_empty() && Role::parse(word) != Some(role);
    if is_other_role(flags.text("role")) {
        return fail(
            &format!(
                "--role={} after the command {}; give one of them",
                flags.text("role"),
                role.command()
            ),
            usage,
        );
    }

    if let Err(error) = credentials::apply(|name| flags.text(name).to_owned()) {
        return fail(&format!("{error:#}"), usage);
    }
    start(role, &flags, usage)
}

fn start(role: Role, flags: &Flags, usage: u8) -> ExitCode {
    match role {
        Role::Nameserver => server::nameserver(flags),
        Role::Tablet => server::tablet(flags),
        Role::NsClient => ns::main(flags, usage),
        Role::Client => tablet::main(flags, usage),
        Role::SqlClient => sql_shell::main(flags, usage),
    }
}

fn version() -> ExitCode {
    print_stdout(&format!("stela version {VERSION} ({})\n", build_details(COMMIT)));
    ExitCode::SUCCESS
}

/// Returns the details that distinguish builds of the same version.
fn build_details(commit: &str) -> String {
    let commit = if commit.is_empty() { String::new() } else { format!("commit {commit}, ") };
    format!("{commit}format level {}", Level::KNOWN)
}

fn help(about: Option<&str>) -> ExitCode {
    let Some(word) = about else {
        print_stdout(&help::overview());
        return ExitCode::SUCCESS;
    };
    if let Some(status) = run_clap_command(word, &[word.into(), "--help".into()]) {
        return status;
    }
    let Some(role) = Role::parse(word) else {
        return fail(&format!("no help for '{word}'; stela --help lists the commands"), EXIT_USAGE);
    };
    print_stdout(&help::role(role));
    ExitCode::SUCCESS
}

/// Builds the clap parser of a command.
pub(crate) fn build_parser(
    command: &Command,
    args: fn(clap::Command) -> clap::Command,
) -> clap::Command {
    let name = format!("stela {}", command.name);
    let (first, rest) = command.about.split_at(1);
    let parser = spelling::accept_all(args(clap::Command::new("stela")))
        .bin_name(name.clone())
        .display_name(name)
        .version(VERSION)
        .about(first.to_uppercase() + rest)
        .max_term_width(100);

    if !command.takes_credentials() {
        return parser;
    }

    let notes = parser.get_after_help().map(|help| format!("{help}\n\n")).unwrap_or_default();
    parser.after_help(notes + credentials::HELP)
}

/// Returns the parser of a clap subcommand.
#[cfg(test)]
pub(crate) fn parser_of(name: &str) -> Option<clap::Command> {
    let command = COMMANDS.iter().find(|command| command.name == name)?;
    let CommandKind::Clap(define_args, _) = command.start else { return None };
    Some(build_parser(command, define_args))
}

/// Runs a clap subcommand. `args` starts with its name. Returns `None` if there is no such subcommand.
fn run_clap_command(name: &str, args: &[OsString]) -> Option<ExitCode> {
    let command = COMMANDS.iter().find(|command| command.name == name)?;
    let CommandKind::Clap(define_args, run) = command.start else { return None };
    let mut parser = build_parser(command, define_args);

    // Flags that the command line lacks may come from the environment. A drill stops servers, so a forgotten variable
    // must neither choose its cluster nor confirm it. A benchmark saturates its cluster, which must be named too.
    let variable = |variable: &str| match (name, variable) {
        ("drill", _) | ("bench", "STELA_NAMESERVERS") => None,
        _ => std::env::var_os(variable),
    };
    let nameservers = || if name == "drill" { Ok(None) } else { default_cluster::nameservers() };
    let completed = match environment::complete(&parser, args, variable, nameservers) {
        Ok(completed) => completed,
        Err(error) => return Some(fail(&format!("{error:#}"), EXIT_USAGE)),
    };
    if !completed.variables.is_empty() {
        eprint_status(&format!("using {} from the environment", completed.variables.join(", ")));
    }
    if let Some(variable) = completed.ignored_database {
        environment::warn_of_ignored_database(variable);
    }

    let matches = parser.try_get_matches_from_mut(completed.args);
    let outcome =
        matches.and_then(|mut matches| run(&mut matches).map_err(|e| e.format(&mut parser)));
    Some(match outcome {
        Ok(outcome) => outcome.unwrap_or_else(|error| fail(&format!("{error:#}"), 1)),
        Err(error) if !error.use_stderr() => {
            // Help or the version. A closed standard output is ignored.
            let _ = error.print();
            ExitCode::SUCCESS
        }
        Err(error) => {
            let cause = environment::error_cause(&error);
            fail(&format!("{cause}; stela {name} --help shows the usage"), EXIT_USAGE)
        }
    })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use stela_golden as golden;

    use super::*;

    /// Finds sentences with hard line breaks. Help should be wrapped to the terminal's width instead.
    fn broken_sentences(command: &clap::Command, to: &mut Vec<String>) {
        let help = command.get_after_help().map(ToString::to_string).unwrap_or_default();
        let lines: Vec<&str> = help.lines().collect();
        let goes_on =
            |next: &str| next.starts_with(|c: char| !c.is_whitespace()) && !next.contains("  ");
        let broken = lines.windows(2).filter(|two| two[0].len() > 85 && goes_on(two[1]));
        to.extend(broken.map(|two| format!("{}: {}", command.get_name(), two[0])));
        command.get_subcommands().for_each(|inner| broken_sentences(inner, to));
    }

    #[test]
    fn help_includes_command_notes_and_login_flags() {
        let command = COMMANDS.iter().find(|command| command.name == "import").unwrap();
        let CommandKind::Clap(args, _) = command.start else { panic!("it has flags") };
        let help = build_parser(command, args).render_help().to_string();
        assert!(help.contains("--dry-run shows") && help.contains("--token-file"), "{help}");
    }

    #[test]
    fn sentences_of_the_help_fit_any_terminal() {
        let mut broken = Vec::new();
        for command in COMMANDS {
            if let CommandKind::Clap(own, _) = command.start {
                broken_sentences(&build_parser(command, own), &mut broken);
            }
        }
        assert_eq!(broken, [""; 0]);
    }

    /// Lists the interface of a command that scripts may rely on, one fact per line. Hidden arguments and former names
    /// are left out, because the manual does not show them.
    fn facts(path: &str, command: &clap::Command, to: &mut Vec<String>) {
        to.push(format!("{path}\n"));
        for arg in command.get_arguments().filter(|arg| !arg.is_hide_set()) {
            let shown = arg.get_long_and_visible_aliases().unwrap_or_default();
            let aliases = arg.get_all_aliases().unwrap_or_default();
            let other_spellings = aliases.into_iter().filter(|alias| {
                !shown.contains(alias) && shown.contains(&spelling::displayed(alias).as_str())
            });
            let longs = shown.iter().copied().chain(other_spellings);
            let mut names: Vec<String> = longs.map(|long| format!("--{long}")).collect();
            names.extend(arg.get_short().map(|short| format!("-{short}")));
            names.extend(arg.get_index().map(|index| format!("argument {index}")));

            let takes = if arg.get_action().takes_values() { "=" } else { "" };
            for name in names {
                to.push(format!("{path} {name}{takes}\n"));
                let values = arg.get_possible_values().into_iter().filter(|_| !takes.is_empty());
                to.extend(values.map(|v| format!("{path} {name}={}\n", v.get_name())));
                let defaults = arg.get_default_values().iter().filter(|_| !takes.is_empty());
                to.extend(defaults.map(|v| format!("{path} {name} is {v:?}\n")));
                if arg.is_required_set() {
                    to.push(format!("{path} needs {name}\n"));
                }
            }
        }

        for inner in command.get_subcommands() {
            facts(&format!("{path} {}", inner.get_name()), inner, to);
        }
    }

    fn parser_of(name: &str) -> clap::Command {
        let command = COMMANDS.iter().find(|command| command.name == name).unwrap();
        let CommandKind::Clap(args, _) = command.start else { panic!("{name} is a role") };
        build_parser(command, args)
    }

    /// Returns the help text that a command line prints.
    fn help_of(words: &[&str]) -> String {
        let outcome = parser_of(words[0]).try_get_matches_from(words).unwrap_err();
        assert_eq!(outcome.kind(), clap::error::ErrorKind::DisplayHelp, "{words:?}: {outcome}");
        outcome.to_string()
    }

    #[test]
    fn former_subcommand_names_are_hidden_aliases() {
        for (parent, former, current) in
            [("cert", "authority", "ca"), ("openmldb", "look", "inspect")]
        {
            let help = help_of(&[parent, current, "--help"]);
            assert_eq!(help_of(&[parent, former, "--help"]), help);
            assert_eq!(help_of(&[parent, "help", former]), help_of(&[parent, "help", current]));
            let overview = help_of(&[parent, "--help"]);
            let is_listed = |name: &str| overview.contains(&format!("\n  {name} "));
            assert!(is_listed(current) && !is_listed(former), "{overview}");
        }
    }

    #[test]
    fn former_argument_names_are_hidden_aliases() {
        for (command, former, current) in [
            (
                "backup schedule --nameservers=n:1 --to=dir --every=1h",
                "--rehearse=7d",
                "--test-restore=7d",
            ),
            ("bench", "--picture=a.svg", "--chart=a.svg"),
            ("openmldb import dir --nameservers=n:1", "--skip-damaged", "--skip-corrupt"),
            ("user token shop orders --nameservers=n:1", "--end", "--revoke"),
        ] {
            let words: Vec<&str> = command.split(' ').collect();
            let parse = |argument| {
                parser_of(words[0])
                    .try_get_matches_from([&words[..], &[argument]].concat())
                    .unwrap()
            };
            assert_eq!(parse(former), parse(current), "{former}");
            let help = help_of(&[&words[..], &["--help"]].concat());
            let is_listed = |argument: &str| {
                help.split_whitespace().any(|word| Some(word) == argument.split('=').next())
            };
            assert!(is_listed(current) && !is_listed(former), "{help}");
        }
    }

    /// Every command of the last release must accept the same arguments with the same defaults, and require no new ones.
    #[test]
    fn every_command_of_a_release_is_taken() {
        let mut present = Vec::new();
        for command in COMMANDS {
            let CommandKind::Clap(args, _) = command.start else { continue };
            let mut line = build_parser(command, args);
            line.build();
            facts(&format!("stela {}", command.name), &line, &mut present);
        }

        let released = golden::text("interface/commands.txt", || present.concat());
        let released: BTreeSet<&str> = released.lines().collect();
        let present: BTreeSet<&str> = present.iter().map(|fact| fact.trim_end()).collect();

        let removed: Vec<&&str> =
            released.difference(&present).filter(|fact| !fact.contains(" needs ")).collect();
        assert!(removed.is_empty(), "this version does not take these: {removed:#?}");

        let newly_required = present.difference(&released).filter(|fact| {
            fact.split_once(" needs ").is_some_and(|(command, _)| released.contains(command))
        });
        let newly_required: Vec<&&str> = newly_required.collect();
        assert!(newly_required.is_empty(), "scripts do not give these: {newly_required:#?}");
    }
}
