//! The spellings of flags: `-` equals `_`, and `--db` equals `--database`. Help shows hyphens and `--db`.
//!
//! Invariant: the other spellings are aliases in the parsers. No argument is rewritten, so no value can change.

use clap::{Arg, Command};

const DB: &str = "db";
const DATABASE: &str = "database";

/// Returns the spelling of a flag that help shows.
pub(crate) fn displayed(name: &str) -> String {
    if name == DATABASE { DB.to_owned() } else { name.replace('_', "-") }
}

/// Returns the spelling of a flag in the table of the servers' and shells' flags.
pub(crate) fn internal(name: &str) -> String {
    if name == DB { DATABASE.to_owned() } else { name.replace('-', "_") }
}

/// Makes every flag of a command and of its subcommands accept all of its spellings.
pub(crate) fn accept_all(command: Command) -> Command {
    command.mut_args(add_aliases).mut_subcommands(accept_all)
}

fn add_aliases(flag: Arg) -> Arg {
    let mut declared = flag.get_all_aliases().unwrap_or_default();
    declared.extend(flag.get_long());

    let mut aliases: Vec<String> = declared.iter().copied().flat_map(spellings).collect();
    aliases.sort_unstable();
    aliases.dedup();
    aliases.retain(|alias| !declared.contains(&alias.as_str()));
    flag.aliases(aliases.into_iter().map(into_static))
}

/// Leaks a name, because clap takes only static ones. A process builds each parser at most twice.
pub(crate) fn into_static(name: String) -> &'static str {
    name.leak()
}

fn spellings(name: &str) -> Vec<String> {
    if name == DB || name == DATABASE {
        return vec![DB.to_owned(), DATABASE.to_owned()];
    }

    // Each separator may be written either way, independently of the others.
    let mut words = name.split(['-', '_']);
    let first = vec![words.next().unwrap_or_default().to_owned()];
    words.fold(first, |prefixes, word| {
        prefixes
            .iter()
            .flat_map(|prefix| [format!("{prefix}-{word}"), format!("{prefix}_{word}")])
            .collect()
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::flags::{self, Role};
    use crate::invocation::{COMMANDS, help, parser_of};

    /// Returns all commands that clap parses, with their subcommands.
    fn all_commands() -> Vec<Command> {
        let mut pending: Vec<_> =
            COMMANDS.iter().filter_map(|command| parser_of(command.name)).collect();
        let mut commands = Vec::new();
        while let Some(command) = pending.pop() {
            pending.extend(command.get_subcommands().cloned());
            commands.push(command);
        }
        commands
    }

    fn variants(name: &str) -> [String; 3] {
        [displayed(name), internal(name), internal(name).replacen('_', "-", 1)]
    }

    #[test]
    fn every_flag_of_every_command_accepts_all_spellings() {
        for command in all_commands() {
            let mut parser = command.clone();
            let mut parse = |name: &str| {
                let outcome = parser.try_get_matches_from_mut(["stela", &format!("--{name}")]);
                outcome.map_err(|error| error.to_string())
            };
            for flag in command.get_arguments() {
                for name in flag.get_all_aliases().into_iter().flatten().chain(flag.get_long()) {
                    for variant in variants(name) {
                        assert_eq!(parse(&variant), parse(name), "--{variant}");
                    }
                }
            }
        }
    }

    #[test]
    fn every_flag_of_every_role_accepts_all_spellings() {
        let parse = |name: &str| format!("{:?}", flags::parse(&[format!("--{name}=1")], |_| None));
        for flag in flags::FLAGS {
            for variant in variants(flag.name) {
                assert_eq!(parse(&variant), parse(flag.name), "--{variant}");
            }
        }
    }

    #[test]
    fn values_are_never_respelled() {
        let line = "export --zk-cluster=a:1 --database=a_b-c --table database --to=--dry_run --null --for_spreadsheet";
        let matches = parser_of("export").unwrap().try_get_matches_from(line.split(' ')).unwrap();
        for (flag, value) in [
            ("db", "a_b-c"),
            ("table", "database"),
            ("to", "--dry_run"),
            ("null", "--for_spreadsheet"),
        ] {
            assert_eq!(matches.get_raw(flag).unwrap().next().unwrap(), value);
        }

        let parsed = flags::parse(&["--db", "--a-b_c"].map(String::from), |_| None);
        assert_eq!(parsed.flags.text("database"), "--a-b_c");
    }

    #[test]
    fn help_uses_one_spelling() {
        let mut pages = vec![help::overview()];
        pages.extend(Role::ALL.map(help::role));
        pages.extend(
            all_commands().iter_mut().map(|command| command.render_long_help().to_string()),
        );

        let text = pages.join("\n");
        let words = text.split(|c: char| !c.is_alphanumeric() && c != '-' && c != '_');
        let names = words.filter_map(|word| word.strip_prefix("--"));
        let misspelled: Vec<_> = names.filter(|name| displayed(name) != *name).collect();
        assert_eq!(misspelled, [""; 0]);
    }
}
