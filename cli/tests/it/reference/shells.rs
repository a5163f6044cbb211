//! Generates `ns-client.md` from the `help` of the shells.
//!
//! The one-line descriptions in `help` are OpenMLDB's, and released sessions pin them. The page takes fuller ones from
//! `templates/*-commands.txt`, which must describe exactly the commands that `help` lists.

use std::collections::BTreeSet;

use super::markdown::{code_block, link, paragraph, sentence, table};
use super::{check_page, cli};
use crate::process::pipe;
use crate::settings::cluster::Cluster;

const TEMPLATE: &str = include_str!("templates/ns-client.md.in");

/// Runs commands in a shell, and returns their output.
fn run_shell(args: &[&str], commands: &str) -> String {
    let outcome = pipe(&[args, &["--strict_exit"]].concat(), commands);
    assert_eq!(outcome.status, 0, "{outcome:?}");
    outcome.out
}

/// Returns the lines of a command's help that have one of the labels, without the label.
fn labelled_lines(help: &str, labels: &[&str]) -> String {
    let lines = help.lines().filter_map(|line| line.split_once(": "));
    let lines = lines.filter(|(label, _)| labels.contains(label));
    lines.map(|(_, text)| [text, "\n"].concat()).collect()
}

/// Formats the sections of a shell's commands. `descriptions` has a paragraph `NAME: TEXT` per command.
/// `heading_prefix` keeps the anchors of different shells apart.
fn commands(args: &[&str], descriptions: &str, heading_prefix: &str) -> String {
    let mut descriptions: Vec<(&str, &str)> =
        descriptions.split("\n\n").map(|entry| entry.split_once(": ").unwrap()).collect();
    descriptions.sort_unstable();
    let list = run_shell(args, "help\n");
    let listed: BTreeSet<&str> =
        list.lines().filter_map(|line| Some(line.split_once(" - ")?.0)).collect();
    let described: BTreeSet<&str> = descriptions.iter().map(|(name, _)| *name).collect();
    let mismatches: Vec<_> = listed.symmetric_difference(&described).collect();
    assert!(
        mismatches.is_empty(),
        "add or remove {mismatches:?} in cli/tests/it/reference/templates/{}-commands.txt",
        args[0]
    );

    let requests: String =
        descriptions.iter().flat_map(|(name, _)| ["help ", *name, "\n"]).collect();
    let output = run_shell(args, &requests);
    let helps: Vec<&str> = output.split("\ndesc: ").skip(1).collect();
    assert_eq!(helps.len(), descriptions.len(), "{output}");

    let mut sections = String::new();
    for ((name, description), help) in descriptions.into_iter().zip(helps) {
        let heading = format!("{heading_prefix}{name}");
        let index_entry = link(&format!("`{name}`"), &heading);
        assert!(
            TEMPLATE.contains(&index_entry),
            "add {index_entry} to an index in ns-client.md.in"
        );

        let mut code = labelled_lines(help, &["usage"]);
        let examples = labelled_lines(help, &["example", "ex"]);
        // A command with one usage line and one example is shown without the example, which adds little.
        if code.lines().count() > 1 || examples.lines().count() > 1 {
            code += &format!("\nExamples:\n{examples}");
        }
        sections += &format!("### {heading}\n\n{}", paragraph(description));
        sections += &code_block("text", &code);
    }
    sections
}

/// Formats the statements that `stela sql --help` lists, and checks that the parser accepts no others.
fn statements() -> String {
    let items = cli::list_items(&cli::help(&["sql"]), "Statements:");
    let listed = items.concat();
    for branch in
        include_str!("../../../src/sql_shell/statement.rs").split("if cursor.keywords(\"").skip(1)
    {
        let keywords = branch.split('"').next().unwrap().to_uppercase();
        assert!(
            listed.contains(&keywords),
            "add {keywords} to STATEMENTS in cli/src/sql_shell/statement.rs"
        );
    }
    let rows = items.iter().map(|item| {
        let (syntax, description) = item.trim().split_once('\n').unwrap();
        [format!("`{syntax}`"), sentence(description.trim())]
    });
    table(["Statement", "Purpose"], rows)
}

#[test]
fn the_page_is_current() {
    let cluster = Cluster::start(1);
    let nameservers = format!("--nameservers={}", cluster.nameserver_endpoint());
    let ns_client = ["ns-client", &nameservers, "--zk_session_timeout=30000"];
    let tablet = format!("--endpoint={}", cluster.tablet_endpoint(0));
    check_page(
        "ns-client.md",
        TEMPLATE,
        &[
            (
                "ns-client",
                commands(&ns_client, include_str!("templates/ns-client-commands.txt"), ""),
            ),
            (
                "client",
                commands(
                    &["client", &tablet],
                    include_str!("templates/client-commands.txt"),
                    "client ",
                ),
            ),
            ("statements", statements()),
        ],
    );
}
