//! The command table of a client, used for dispatch, `help` and completion.

use std::pin::Pin;

use super::{Confirm, Words};
use crate::print::{Answer, AnswerPart};

/// The future that a command handler returns.
pub(crate) type CommandFuture<'a> = Pin<Box<dyn Future<Output = Answer> + 'a>>;

/// Runs a command with the client's session and the arguments. It can ask for confirmation.
pub(crate) type Handler<S> =
    for<'a> fn(&'a mut S, &'a [&'a str], &'a mut dyn Confirm) -> CommandFuture<'a>;

/// The kind of an argument, which determines how it is completed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ArgKind {
    /// A table of the selected database.
    Table,
    /// A database.
    Database,
    /// The endpoint of a tablet.
    Endpoint,
    /// A command name.
    Command,
    /// One of these words.
    Words(&'static [&'static str]),
    /// Table options. This kind also applies to all further arguments.
    TableOptions,
    /// Arbitrary text, without completion.
    Free,
}

/// A command.
pub(crate) struct Command<S> {
    name: &'static str,
    /// The description. A command without one still works, but is omitted from `help` and completion.
    about: Option<&'static str>,
    usage: &'static [&'static str],
    examples: &'static [&'static str],
    arg_kinds: &'static [ArgKind],
    run: Handler<S>,
}

impl<S> Command<S> {
    /// Creates a table entry. `usage` and `examples` have one item per line of `help`, and `arg_kinds` has one per
    /// argument.
    pub(crate) const fn new(
        name: &'static str,
        about: &'static str,
        usage: &'static [&'static str],
        examples: &'static [&'static str],
        arg_kinds: &'static [ArgKind],
        run: Handler<S>,
    ) -> Self {
        Self { name, about: Some(about), usage, examples, arg_kinds, run }
    }

    /// Creates a command that `help` does not list.
    pub(crate) const fn unlisted(name: &'static str, run: Handler<S>) -> Self {
        Self { name, about: None, usage: &[], examples: &[], arg_kinds: &[], run }
    }
}

/// Wraps the answer of a synchronous command in a future.
pub(crate) fn ready_answer<'a>(answer: Answer) -> CommandFuture<'a> {
    Box::pin(std::future::ready(answer))
}

/// Returns the answer to `exit` and `quit`.
pub(crate) fn exit() -> Answer {
    Answer { end: true, ..Answer::done("bye") }
}

/// Runs the command that the first word names.
pub(crate) async fn run<S>(
    commands: &[Command<S>],
    session: &mut S,
    words: &Words<'_>,
    prompt: &mut dyn Confirm,
) -> Answer {
    if let Some(command) = commands.iter().find(|command| command.name == words.command()) {
        return (command.run)(session, &words.args(), prompt).await;
    }

    let listed = commands.iter().filter(|command| command.about.is_some());
    let answer = Answer::failed("unsupported cmd");
    match nearest(words.command(), listed.map(|command| command.name)) {
        Some(name) => answer.because(format!("the nearest command is {name}; help lists all")),
        None => answer,
    }
}

/// Returns the position of a command's argument that names an existing table.
pub(crate) fn table_position<S>(commands: &[Command<S>], name: &str) -> Option<usize> {
    let command = commands.iter().find(|command| command.name == name)?;
    command.arg_kinds.iter().position(|kind| *kind == ArgKind::Table)
}

/// Returns the name that is closest to a mistyped word. It may differ by one edit, plus one per four of its letters.
fn nearest<'a>(word: &str, names: impl Iterator<Item = &'a str>) -> Option<&'a str> {
    let word = word.to_lowercase();
    let distance = |name: &&str| strsim::osa_distance(&word, name);
    names.min_by_key(distance).filter(|name| distance(name) <= 1 + name.len() / 4)
}

/// Returns the part of the command's usage that has not been typed yet.
pub(crate) fn hint<S>(commands: &[Command<S>], words: &[&str]) -> Option<String> {
    let (name, args) = words.split_first()?;
    let usage = commands.iter().find(|command| command.name == *name)?.usage;

    // Of the command's forms, show the shortest one that takes another argument.
    let rest = usage.iter().map(|usage| usage.split(' ').skip(1 + args.len()).collect::<Vec<_>>());
    let rest = rest.filter(|rest| !rest.is_empty()).min_by_key(Vec::len)?;
    Some(rest.join(" "))
}

/// Implements `help` and `man`: lists all commands, or describes one. `example` is the label of example lines, and
/// `usage_error` is printed if there is more than one argument.
pub(crate) fn help<S>(
    commands: &[Command<S>],
    args: &[&str],
    example: &str,
    usage_error: &[&str],
) -> Answer {
    let mut listed = commands.iter().filter_map(|command| Some((command, command.about?)));
    let lines: Vec<String> = match args {
        [] => listed.map(|(command, about)| format!("{} - {about}", command.name)).collect(),
        [name] => {
            let Some((command, about)) = listed.find(|(command, _)| command.name == *name) else {
                return Answer::failed(format!("unsupported cmd {name}"));
            };
            let about = std::iter::once(format!("desc: {about}"));
            let usage = command.usage.iter().map(|line| format!("usage: {line}"));
            let examples = command.examples.iter().map(|line| format!("{example}: {line}"));
            about.chain(usage).chain(examples).collect()
        }
        _ => usage_error.iter().map(|line| (*line).to_owned()).collect(),
    };

    let parts = lines.into_iter().map(AnswerPart::Line).collect();
    Answer { parts, failed: args.len() > 1, ..Answer::default() }
}

/// Returns the words that may follow `words`. `names` looks up the names that only the cluster knows.
pub(crate) fn complete<S>(
    commands: &[Command<S>],
    words: &[&str],
    names: impl FnOnce(ArgKind) -> Vec<String>,
) -> Vec<String> {
    let kind = match words {
        [] => ArgKind::Command,
        [name, args @ ..] => {
            let command = commands.iter().find(|command| command.name == *name);
            let kinds = command.map_or(&[][..], |command| command.arg_kinds);
            let repeated = || kinds.last().filter(|kind| **kind == ArgKind::TableOptions);
            kinds.get(args.len()).or_else(repeated).copied().unwrap_or(ArgKind::Free)
        }
    };

    match kind {
        ArgKind::Command => commands
            .iter()
            .filter(|command| command.about.is_some())
            .map(|command| command.name.to_owned())
            .collect(),
        ArgKind::Words(words) => words.iter().map(|word| (*word).to_owned()).collect(),
        ArgKind::TableOptions => crate::options::completions(),
        ArgKind::Free => Vec::new(),
        kind => names(kind),
    }
}

/// Asserts that names are unique, and that each listed command has a usage and an example.
#[cfg(test)]
pub(crate) fn check<S>(commands: &[Command<S>]) {
    for (i, command) in commands.iter().enumerate() {
        assert!(commands[..i].iter().all(|other| other.name != command.name), "{}", command.name);
        let described = !command.usage.is_empty() && !command.examples.is_empty();
        assert_eq!(described, command.about.is_some(), "{}", command.name);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mistyped_command_is_recognized() {
        let near = |word| nearest(word, ["showtable", "showtablet", "get", "put"].into_iter());
        assert_eq!(
            (near("showtabel"), near("SHOWTABLE"), near("gte")),
            (Some("showtable"), Some("showtable"), Some("get"))
        );
        assert_eq!(near("nonsense"), None);
    }

    #[test]
    fn table_options_are_completed_in_every_further_argument() {
        let run: Handler<()> = |(), _, _| ready_answer(exit());
        let kinds = &[ArgKind::Free, ArgKind::TableOptions];
        let commands = [Command::new("create", "", &["create"], &["create"], kinds, run)];
        let next = |words: &[&str]| complete(&commands, words, |_| Vec::new());
        assert_eq!(next(&["create"]), [""; 0]);
        let offered = next(&["create", "t", "ack=all"]);
        for word in ["ack=leader", "sync=interval:", "min_insync_zones=", "leader_zone="] {
            assert!(offered.iter().any(|offer| offer == word), "{word}: {offered:?}");
        }
    }

    #[test]
    fn arguments_have_hints() {
        let run: Handler<()> = |(), _, _| ready_answer(exit());
        let usage = &["get name key ts", "get name key index ts"];
        let commands = [Command::new("get", "", usage, &["get t k 0"], &[], run)];
        let hint = |words: &[&str]| hint(&commands, words);
        assert_eq!(hint(&["get"]).as_deref(), Some("name key ts"));
        assert_eq!(hint(&["get", "t", "k", "0"]).as_deref(), Some("ts"));
        assert_eq!(
            (hint(&["get", "t", "k", "i", "0"]), hint(&["x"]), hint(&[])),
            (None, None, None)
        );
    }
}
