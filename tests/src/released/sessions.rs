//! Checks that commands and HTTP calls produce the same output as in the last release.
//!
//! A session is a transcript of commands (`> ...`) and their results. Commands may be added, but existing ones must
//! keep their results. JSON objects may gain fields.
//!
//! The drills `command-output` and `openmldb-transcript` compare the sessions in `tests/golden` with the output of this
//! version, and this module compares them with those of the release. The drill `backward-compatibility` produces the
//! other sessions.

use std::iter::zip;

use anyhow::{Result, ensure};
use serde_json::Value;
use stela_golden as golden;

use super::commands::is_type_name;

/// Returns whether a line starts a case: `> command`, `A db> command` at a prompt, or `~ event`.
fn starts_case(line: &str) -> bool {
    let prompt = |prompt: &str| {
        let mut letters = prompt.chars();
        letters.next().is_none_or(|first| first.is_ascii_uppercase())
            && letters.next().is_none_or(|second| second == ' ')
    };
    line.starts_with("~ ") || line.split_once("> ").is_some_and(|(before, _)| prompt(before))
}

/// Splits a session into its commands and events, each with the output that follows it.
fn parse_cases(text: &str) -> Vec<(&str, Vec<&str>)> {
    let mut cases = vec![("", Vec::new())];
    for line in text.lines() {
        if starts_case(line) {
            cases.push((line, Vec::new()));
        } else if let Some((_, printed)) = cases.last_mut() {
            printed.push(line);
        }
    }
    cases.split_off(1)
}

/// Returns whether a command's result matches that of the release. Help texts may have gained lines, and
/// `table show` rows after its options.
fn result_matches(command: &str, released: &[&str], present: &[&str]) -> bool {
    if command.starts_with("> help") {
        let mut present = present.iter();
        return released.iter().all(|line| present.any(|found| found == line));
    }
    if command.starts_with("> table show") && released.last() == present.last() {
        return zip(&released[..released.len().saturating_sub(1)], present)
            .all(|(old, new)| new.starts_with(old.trim_end_matches(']')));
    }
    released.len() == present.len()
        && zip(released, present).all(|(old, new)| line_matches(old, new))
}

fn line_matches(released: &str, present: &str) -> bool {
    let json = |line: &str| -> Option<Value> {
        // A masked number is not valid JSON, so quote it.
        let line = line.starts_with(['{', '[']).then(|| line.replace(":*", ":\"*\""))?;
        serde_json::from_str(&line).ok()
    };
    released == present
        || json(released).zip(json(present)).is_some_and(|(old, new)| json_contains(&new, &old))
}

/// Returns whether `present` contains everything in `released`, with the same values.
fn json_contains(present: &Value, released: &Value) -> bool {
    match (present, released) {
        (Value::Object(present), Value::Object(released)) => released.iter().all(|(name, old)| {
            present.get(name).is_some_and(|present| json_contains(present, old))
        }),
        (Value::Array(present), Value::Array(released)) => {
            present.len() == released.len()
                && zip(present, released).all(|(new, old)| json_contains(new, old))
        }
        // In a list of types, null marks a cell that happened to be empty when it was recorded.
        (present, Value::Null) if is_type_name(present) => true,
        _ => present == released,
    }
}

/// Returns the first case of the release that is missing, changed or out of order in the current session.
fn first_missing(released: &str, present: &str) -> Option<String> {
    let present = parse_cases(present);
    let mut rest = present.as_slice();
    for (command, printed) in parse_cases(released) {
        let is_match = |(found, now): &(&str, Vec<&str>)| {
            *found == command && result_matches(command, &printed, now)
        };
        let Some(at) = rest.iter().position(is_match) else {
            let now = rest.iter().find(|(found, _)| *found == command);
            return Some(format!("{command}\nreleased: {printed:#?}\nnow: {now:#?}"));
        };
        rest = &rest[at + 1..];
    }
    None
}

/// Compares a session with its recording from the last release.
///
/// # Errors
/// Fails if a recorded command is missing or has a different result.
pub fn compare(session: &str, present: &str) -> Result<()> {
    let file = format!("interface/sessions/{session}.txt");
    let released = golden::text(&file, || present.to_owned());
    let missing = first_missing(&released, present);
    ensure!(missing.is_none(), "{file}: {}", missing.unwrap_or_default());
    Ok(())
}

#[cfg(test)]
mod tests {
    use stela_common::fs;

    use super::*;

    #[test]
    fn every_command_of_a_release_prints_what_it_printed() {
        for session in ["client", "downtime_and_recovery", "manual_mode", "ns_client"] {
            let path = format!("{}/golden/{session}.txt", env!("CARGO_MANIFEST_DIR"));
            let present = fs::read_to_string(path).unwrap();
            compare(session, &present).unwrap();
        }
    }

    #[test]
    fn session_may_gain_cases_but_not_change_them() {
        assert!(["> a", "~ a", "A> b", "A db> b"].into_iter().all(starts_case));
        assert!(!["ab> c", "1 > 2", "a"].into_iter().any(starts_case));
        let released = "about\n> a\n1\n~ kill\n> help\nx\ny\n> a\n2\n";
        let missing = |present| first_missing(released, present);
        assert_eq!(missing(released), None);
        assert_eq!(missing("> new\n> a\n1\n~ kill\n> help\nx\nnew\ny\n> new\n0\n> a\n2\n"), None);
        assert!(missing("> a\n1\n~ kill\n> help\nx\ny\n> a\n3\n").unwrap().starts_with("> a\n"));
        assert!(missing("> a\n1\n> help\nx\ny\n> a\n2\n").unwrap().starts_with("~ kill"));
        assert!(missing("> a\n1\n~ kill\n> help\ny\n> a\n2\n").unwrap().starts_with("> help"));
    }

    #[test]
    fn json_may_gain_fields_but_not_change_them() {
        let released = r#"[{"name":"a","size":1,"at":*,"more":{"b":null}}]"#;
        let same = |present| line_matches(released, present);
        assert!(same(r#"[{"name":"a","size":1,"at":*,"more":{"b":null}}]"#));
        assert!(same(r#"[{"new":[],"more":{"b":null,"new":1},"at":*,"size":1,"name":"a"}]"#));
        assert!(line_matches(r#"{"why":null}"#, r#"{"why":"text"}"#));
        assert!(!line_matches(r#"{"why":"text"}"#, r#"{"why":null}"#));
        for changed in [
            r#"[{"name":"a","size":1,"at":*,"more":{"b":1}}]"#,
            r#"[{"name":"a","at":*,"more":{"b":null}}]"#,
            r#"[{"name":"a","size":"1","at":*,"more":{"b":null}}]"#,
            r#"[{"name":"a","size":1,"at":"x","more":{"b":null}}]"#,
            r#"[{"name":"a","size":1,"at":*,"more":{}}]"#,
            r#"[{"name":"a","size":1,"at":*,"more":{"b":null}},{}]"#,
            r#"{"name":"a","size":1,"at":*,"more":{"b":null}}"#,
        ] {
            assert!(!same(changed), "{changed}");
        }
    }
}
