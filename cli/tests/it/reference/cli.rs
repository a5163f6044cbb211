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

/// Appends the words and the help of all subcommands of a command, depth first.
fn collect_subcommands(parent: &[&str], parent_help: &str, all: &mut Vec<(String, String)>) {
    for item in list_items(parent_help, "Commands:") {
        let name = item.split_whitespace().next().unwrap();
        if name != "help" {
            let words = [parent, &[name]].concat();
            let help = help(&words);
            all.push((format!("stela {}", words.join(" ")), help.clone()));
            collect_subcommands(&words, &help, all);
        }
    }
}

/// Formats the section of a command, without the flags that the page describes once for all commands.
fn section(command: &str, help: &str, administrative_flags: &[String]) -> String {
    let mut own_flags = flags(help);
    let has_flag =
        |flags: &[String], flag: &str| flags.iter().any(|it| one_line(it) == one_line(flag));
    let is_administrative = administrative_flags.iter().all(|flag| has_flag(&own_flags, flag));
    own_flags.retain(|flag| !(is_administrative && has_flag(administrative_flags, flag)));

    let all_options = format!("Options:\n{}", list_items(help, "Options:").concat());
    let own_options = match own_flags.concat().trim_end() {
        "" => String::new(),
        flags => format!("Options:\n{flags}\n\n"),
    };
    let help = help.replace(&all_options, &own_options);
    let mut paragraphs: Vec<&str> = help.split("\n\n").collect();
    paragraphs.retain(|paragraph| one_line(paragraph) != one_line(credentials::HELP));
    let help = paragraphs.join("\n\n");
    let lines: Vec<&str> = help.lines().map(str::trim_end).collect();

    let level = "#".repeat(command.split(' ').count());
    let mut text = format!("{level} {command}\n\n{}", code_block("text", &lines.join("\n")));
    if is_administrative {
        text += "This command also takes the [administrative flags](#administrative-flags).\n\n";
    }
    text
}

/// Returns the first sentence of a help text.
fn summary(help: &str) -> String {
    let about = one_line(help.split("\n\n").next().unwrap());
    sentence(about.split(". ").next().unwrap())
}

#[test]
fn the_page_is_current() {
    let overview = help(&[]);
    let mut commands = Vec::new();
    collect_subcommands(&[], &overview, &mut commands);
    let shared = flags(&help(&ADMINISTRATIVE_COMMAND));

    let rows =
        commands.iter().map(|(name, help)| [link(&format!("`{name}`"), name), summary(help)]);
    let sections = commands.iter().map(|(name, help)| section(name, help, &shared));
    check_page(
        "cli.md",
        include_str!("templates/cli.md.in"),
        &[
            ("index", table(["Command", "Purpose"], rows)),
            ("administrative flags", code_block("text", &shared.concat())),
            ("overview", code_block("text", &overview)),
            ("commands", sections.collect()),
        ],
    );
}
