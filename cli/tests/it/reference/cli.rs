//! Generates `cli.md` from the `--help` of every command and subcommand.

use stela_terminal::credentials;

use super::check_page;
use super::markdown::{code_block, link, one_line, sentence, table};
use crate::process::stela;

/// A command that has no flags besides those that all administrative commands share.
const ADMINISTRATIVE_COMMAND: [&str; 2] = ["cluster", "members"];

/// The indentation of a flag without a short form. The continuation of a description is indented further.
const ITEM_INDENT: usize = 6;

/// Returns the help of a command. Without a terminal and without `COLUMNS`, it has a fixed width.
pub fn help(words: &[&str]) -> String {
    let output = stela(words).arg("--help").env_clear().output().unwrap();
    assert!(output.status.success(), "stela {words:?} --help: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// Splits the list under a heading of a help text into its items, each with the lines of its description.
pub fn list_items(help: &str, heading: &str) -> Vec<String> {
    let lines = help.split_inclusive('\n').skip_while(|line| line.trim_end() != heading).skip(1);
    let mut items: Vec<String> = Vec::new();
    for line in lines.take_while(|line| line.starts_with([' ', '\n'])) {
        let indent = line.len() - line.trim_start_matches(' ').len();
        match items.last_mut() {
            Some(item) if indent > ITEM_INDENT || line == "\n" => item.push_str(line),
            _ => items.push(line.to_owned()),
        }
    }
    items
}

/// Returns the flags of a command, without `--help` and `--version`.
fn flags(help: &str) -> Vec<String> {
    let mut flags = list_items(help, "Options:");
    flags.retain(|flag| {
        !["-h, --help", "-V, --version"].iter().any(|name| flag.trim_start().starts_with(name))
    });
    flags
}

/// A command and its `--help`.
struct Command {
    /// The words that select the command, such as `stela cluster add`.
    name: String,
    help: String,
    subcommands: Vec<Command>,
}

/// Returns the subcommands that a help text lists.
fn subcommands(parent: &[&str], parent_help: &str) -> Vec<Command> {
    let items = list_items(parent_help, "Commands:");
    let words = items.iter().map(|item| item.split_whitespace().next().unwrap());
    let command = |word| {
        let words = [parent, &[word]].concat();
        let help = help(&words);
        let subcommands = subcommands(&words, &help);
        Command { name: format!("stela {}", words.join(" ")), help, subcommands }
    };
    words.filter(|word| *word != "help").map(command).collect()
}

/// Replaces the items of the list under a heading. A list without items loses its heading too.
fn replace_list(help: &str, heading: &str, items: &[String]) -> String {
    let old_list = format!("{heading}\n{}", list_items(help, heading).concat());
    let new_list = match items.concat().trim_end() {
        "" => String::new(),
        items => format!("{heading}\n{items}\n\n"),
    };
    help.replace(&old_list, &new_list)
}

/// Replaces the administrative flags with a placeholder in the usage, if the command has all of them.
fn without_administrative_flags(help: &str, administrative_flags: &[String]) -> String {
    let contains =
        |flags: &[String], flag: &str| flags.iter().any(|it| one_line(it) == one_line(flag));
    let mut own_flags = flags(help);
    if !administrative_flags.iter().all(|flag| contains(&own_flags, flag)) {
        return replace_list(help, "Options:", &own_flags);
    }

    own_flags.retain(|flag| !contains(administrative_flags, flag));
    let placeholder = if own_flags.is_empty() {
        "[ADMINISTRATIVE FLAGS]"
    } else {
        "[ADMINISTRATIVE FLAGS] [OPTIONS]"
    };
    replace_list(help, "Options:", &own_flags)
        .replacen(" --nameservers <HOST:PORT,...>", "", 1)
        .replacen("[OPTIONS]", placeholder, 1)
}

/// Formats the sections of a command and its subcommands, without anything that the manual describes elsewhere.
fn sections(command: &Command, administrative_flags: &[String]) -> String {
    let mut help = without_administrative_flags(&command.help, administrative_flags);
    let has_role_flags = !list_items(&help, "Flags:").is_empty();
    for heading in ["Commands:", "Flags:", "Statements:"] {
        help = replace_list(&help, heading, &[]);
    }

    let mut paragraphs: Vec<&str> = help.trim_end().split("\n\n").collect();
    paragraphs.retain(|text| one_line(text) != one_line(credentials::HELP));
    if !command.subcommands.is_empty() {
        // The index has the summary of a group of commands, and its usage only asks for a subcommand.
        paragraphs.drain(..2);
    }
    let help = paragraphs.join("\n\n");
    let lines: Vec<&str> = help.lines().map(str::trim_end).collect();

    let level = "#".repeat(command.name.split(' ').count());
    let mut text = format!("{level} {}\n\n", command.name);
    if !lines.is_empty() {
        text += &code_block("text", &lines.join("\n"));
    }
    if has_role_flags {
        text += "[Configuration](configuration.md) lists the flags.\n\n";
    }
    text.extend(command.subcommands.iter().map(|it| sections(it, administrative_flags)));
    text
}

/// Returns the row of a top-level command in the index: its name, its first sentence and its subcommands.
fn index_row(command: &Command) -> [String; 3] {
    let short_link = |command: &Command| {
        link(&format!("`{}`", command.name.rsplit(' ').next().unwrap()), &command.name)
    };
    let about = one_line(command.help.split("\n\n").next().unwrap());
    let summary = sentence(about.split(". ").next().unwrap());
    let subcommands: Vec<String> = command.subcommands.iter().map(short_link).collect();
    [short_link(command), summary, subcommands.join(", ")]
}

#[test]
fn the_page_is_current() {
    let commands = subcommands(&[], &help(&[]));
    let shared = flags(&help(&ADMINISTRATIVE_COMMAND));
    let index = table(["Command", "Purpose", "Subcommands"], commands.iter().map(index_row));
    check_page(
        "cli.md",
        include_str!("templates/cli.md.in"),
        &[
            ("index", index),
            ("administrative flags", code_block("text", &shared.concat())),
            ("commands", commands.iter().map(|command| sections(command, &shared)).collect()),
        ],
    );
}
