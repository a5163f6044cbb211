//! `stela completions`: completion scripts, generated from the definitions of the commands and flags.

use std::process::ExitCode;

use clap::{Arg, ArgAction, Command, ValueHint};

use super::{COMMANDS, CommandKind, build_parser};
use crate::flags::{FLAGS, Flag, Kind, Role};
use crate::{credentials, print_stdout, spelling};

/// Wraps the generated function, which does not understand `--flag=value` and offers flags in place of files.
const BASH_WRAPPER: &str = r#"
_stela_complete() {
    local current=$2 previous=$3
    if [[ ${COMP_WORDS[COMP_CWORD]} == = ]]; then
        current= previous=${COMP_WORDS[COMP_CWORD-1]}
    elif [[ $previous == = ]]; then
        previous=${COMP_WORDS[COMP_CWORD-2]}
    fi
    _stela "$1" "$current" "$previous"
    [[ $current == -* ]] || mapfile -t COMPREPLY < <(printf '%s\n' "${COMPREPLY[@]}" | grep '^[^-<[]')
}
complete -F _stela_complete -o bashdefault -o default stela
"#;

/// The arguments of `stela completions`.
#[derive(clap::Args, Clone, Copy, Debug)]
#[command(after_help = "\
Examples:
  source <(stela completions bash)    # in ~/.bashrc
  source <(stela completions zsh)     # in ~/.zshrc, after compinit
  stela completions fish | source     # in ~/.config/fish/config.fish")]
pub(crate) struct Args {
    /// The shell that will load the script
    #[arg(value_enum)]
    shell: Shell,
}

#[derive(clap::ValueEnum, Clone, Copy, Debug)]
enum Shell {
    Bash,
    Zsh,
    Fish,
}

/// Prints the completion script.
pub(crate) fn run(args: Args) -> ExitCode {
    print_stdout(&script(args.shell));
    ExitCode::SUCCESS
}

fn script(shell: Shell) -> String {
    let (generator, wrapper) = match shell {
        Shell::Bash => (clap_complete::Shell::Bash, BASH_WRAPPER),
        Shell::Zsh => (clap_complete::Shell::Zsh, ""),
        Shell::Fish => (clap_complete::Shell::Fish, ""),
    };

    let mut script = Vec::new();
    clap_complete::generate(generator, &mut command_tree(), "stela", &mut script);
    String::from_utf8_lossy(&script).into_owned() + wrapper
}

/// Describes the entire command line to clap, including the flags that clap does not parse.
fn command_tree() -> Command {
    let commands = COMMANDS.iter().map(|command| match command.start {
        CommandKind::Role(role) => role_command(role).about(command.about),
        CommandKind::Clap(args, _) => {
            let parser = build_parser(command, args).name(command.name).about(command.about);
            let credentials = FLAGS.iter().filter(|flag| {
                command.takes_credentials() && credentials::CREDENTIAL_FLAGS.contains(&flag.name)
            });
            parser.args(credentials.map(|flag| argument(flag).global(true)))
        }
    });

    Command::new("stela")
        .version(crate::VERSION)
        .disable_help_subcommand(true)
        .subcommands(commands)
}

fn role_command(role: Role) -> Command {
    let flags = FLAGS.iter().filter(|flag| flag.roles.contains(&role) && flag.name != "role");
    Command::new(role.command()).disable_help_flag(true).args(flags.map(argument))
}

fn argument(flag: &Flag) -> Arg {
    // The prefix keeps the ID distinct from those of a command's own arguments.
    let id = spelling::into_static(format!("flag_{}", flag.name));
    let argument =
        Arg::new(id).long(spelling::into_static(spelling::displayed(flag.name))).help(flag.help);

    match flag.kind {
        Kind::Truth => argument.action(ArgAction::SetTrue),
        Kind::Word(words) => argument.value_parser(words.to_vec()),
        Kind::Number => argument.value_hint(ValueHint::Other),
        Kind::Text => argument.value_hint(ValueHint::AnyPath),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_script_has_subcommands_and_all_kinds_of_flags() {
        for shell in [Shell::Bash, Shell::Zsh, Shell::Fish] {
            let script = script(shell);
            for word in ["check-indexes", "dry-run", "db-root-path", "token-file"] {
                assert!(script.contains(word), "{shell:?} lacks {word}");
            }
        }
    }

    #[test]
    fn bash_completes_commands_flags_and_values() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("stela.bash");
        stela_common::fs::write(&path, script(Shell::Bash)).unwrap();
        let driver = r#"source "$0"; COMP_WORDS=(stela "$@"); COMP_CWORD=$#
            _stela_complete stela "${COMP_WORDS[-1]}" "${COMP_WORDS[-2]}"; echo -n "${COMPREPLY[*]}""#;

        for (words, expected) in [
            ("names", "nameserver"),
            ("table cr", "create"),
            ("table check-indexes --tls-k", "--tls-key"),
            ("ns-client --strict", "--strict-exit"),
            ("tablet --log-format =", "text json"),
            ("doctor --output = j", "json"),
            ("import --table t ", ""),
        ] {
            let mut bash = std::process::Command::new("bash");
            let output =
                bash.args(["-c", driver]).arg(&path).args(words.split(' ')).output().unwrap();
            assert_eq!(String::from_utf8_lossy(&output.stdout), expected, "{words}: {output:?}");
        }
    }
}
