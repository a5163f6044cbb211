//! Checks that docs/internals/interleavings.md has a row for each interleaving, and that every script, test, drill, mistake
//! and rule that it cites exists.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

/// The expected number of rows for each name prefix.
const ROW_COUNTS: [(&str, usize); 2] = [("H", 58), ("L", 14)];

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

fn read_file(path: &str) -> String {
    let bytes = stela_common::fs::read(root().join(path));
    String::from_utf8(bytes.unwrap_or_else(|e| panic!("{path}: {e}"))).expect("text")
}

/// Returns the strings between backticks.
fn quoted(cell: &str) -> Vec<&str> {
    cell.split('`').skip(1).step_by(2).collect()
}

/// The parsed document.
struct Document {
    /// The directory for each abbreviation.
    abbreviations: BTreeMap<String, String>,
    /// The name of each row, its rules, and the evidence that covers it.
    rows: Vec<(String, String, String)>,
}

fn parse_document() -> Document {
    let (mut abbreviations, mut rows) = (BTreeMap::new(), Vec::new());
    let text = read_file("docs/internals/interleavings.md");
    for line in text.lines().map(str::trim).filter(|l| l.starts_with('|')) {
        let cells: Vec<&str> = line.trim_matches('|').split('|').map(str::trim).collect();
        match cells[..] {
            [name, directory] if name.starts_with('`') => {
                abbreviations.insert(quoted(name)[0].to_owned(), quoted(directory)[0].to_owned());
            }
            [name, _, rules, evidence] if name.starts_with(['H', 'L']) => {
                rows.push((name.to_owned(), rules.to_owned(), evidence.to_owned()));
            }
            _ => {}
        }
    }
    Document { abbreviations, rows }
}

/// Returns whether the file has a test function with this name.
fn has_test(file: &str, name: &str) -> bool {
    let text = read_file(file);
    let lines: Vec<&str> = text.lines().map(str::trim).collect();
    let is_definition = |line: &&str| {
        let line = line.trim_start_matches("async ");
        line.strip_prefix("fn ")
            .and_then(|l| l.strip_prefix(name))
            .is_some_and(|l| l.starts_with('('))
    };
    lines.iter().position(is_definition).is_some_and(|at| {
        let before =
            lines[..at].iter().rev().take_while(|l| l.starts_with("#[") || l.starts_with("//"));
        before.into_iter().any(|l| l.starts_with("#[") && l.contains("test"))
    })
}

/// Returns whether `drill --help` lists a drill with this name.
fn has_drill(name: &str) -> bool {
    let help = std::process::Command::new(env!("CARGO_BIN_EXE_stela-tests"))
        .args(["drill", "--help"])
        .output()
        .expect("the drills are listed");
    let help = String::from_utf8(help.stdout).expect("the drills are listed");
    // The help text wraps long lines.
    let help = help.split_whitespace().collect::<Vec<_>>().join(" ");
    help.contains(&format!(" - {name}: "))
}

/// Returns whether a deliberate mistake with this name exists, and a test requires the simulation to detect it.
fn has_mistake(name: &str) -> bool {
    read_file("tests/sim/src/replication/mistake.rs").contains(&format!(" {name}: "))
        && read_file("tests/sim/tests/it/replication.rs").contains(&format!("\"{name}\","))
}

fn exists(document: &Document, reference: &str) -> bool {
    if let Some(name) = reference.strip_prefix("drill ") {
        return has_drill(name);
    }
    if let Some(name) = reference.strip_prefix("script ") {
        return root().join(format!("tests/interleavings/scripts/{name}.txt")).is_file();
    }
    let Some((file, name)) = reference.split_once("::") else { return has_mistake(reference) };
    let full_path = document
        .abbreviations
        .iter()
        .find_map(|(s, l)| Some(format!("{l}{}", file.strip_prefix(s.as_str())?)));
    has_test(&full_path.unwrap_or_else(|| file.to_owned()), name)
}

#[test]
fn every_interleaving_has_a_row_in_order() {
    let names: Vec<String> = parse_document().rows.into_iter().map(|(name, _, _)| name).collect();
    let expected =
        ROW_COUNTS.iter().flat_map(|(kind, count)| (1..=*count).map(move |n| format!("{kind}{n}")));
    assert_eq!(names, expected.collect::<Vec<_>>());
}

#[test]
fn every_cited_test_and_rule_exists() {
    let (document, rules) = (parse_document(), read_file("docs/internals/protocol-rules.md"));
    let known_rules: Vec<&str> = rules.split(|c: char| !c.is_alphanumeric()).collect();
    for (name, cited_rules, evidence) in &document.rows {
        let cited = quoted(evidence);
        assert!(
            !cited.is_empty() || evidence.starts_with("none can exist: "),
            "{name} cites no test, drill or mistake"
        );
        for cited in cited {
            assert!(exists(&document, cited), "{name}: there is no {cited}");
        }
        for rule in cited_rules.split(", ").filter(|rule| *rule != "-") {
            assert!(known_rules.contains(&rule), "{name}: there is no rule {rule}");
        }
    }
}

#[test]
fn drill_is_found_by_its_name() {
    assert!(has_drill("isolate-leader"));
}

#[test]
fn invalid_references_are_detected() {
    let document = parse_document();
    for reference in [
        "core/commit.rs::interval",
        "core/commit.rs::acknowledged",
        "core/mod.rs::bench",
        "script none",
        "drill D99",
        "drill isolate",
        "B99",
        "B",
    ] {
        assert!(!exists(&document, reference), "{reference}");
    }
}
