//! Fails for a `confset` key or a table option that the binary accepts and that has no test of its effect.

use std::collections::BTreeSet;
use std::path::Path;

use stela_common::fs;

use super::cluster::Cluster;
use super::{confset, table_option, table_setting};
use crate::process::{pipe, run};

/// The code that decides which keys `confset` accepts, and the client's list of commands.
const SOURCES: [&str; 5] = [
    "meta/state/src/apply",
    "meta/state/src/state.rs",
    "meta/src/service/nameserver.rs",
    "cli/src/ns/conf.rs",
    "cli/src/ns/commands.rs",
];
/// The values with which each possible key is tried. Other values come from the examples in the manual.
const VALUES: [&str; 2] = ["true", "1"];

/// Returns the contents of a file, or of all files under a directory.
fn read_all(path: &Path) -> String {
    if path.is_dir() {
        fs::read_dir(path).unwrap().iter().map(|entry| read_all(entry)).collect()
    } else {
        fs::read_to_string(path).unwrap()
    }
}

fn is_identifier(word: &str) -> bool {
    word.starts_with(|c: char| c.is_ascii_lowercase())
        && word.chars().all(|c| c.is_ascii_alphanumeric() || "_.-".contains(c))
}

/// Returns candidate pairs of key and value, taken from the one-word string literals in the sources and from the
/// manual's examples.
fn candidates() -> BTreeSet<(String, String)> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap();
    let code: String = SOURCES.iter().map(|path| read_all(&root.join(path))).collect();
    let manual = read_all(&root.join("docs/reference/configuration.md"));
    let literals = code.split('"').filter(|word| is_identifier(word));
    let literals = literals.flat_map(|key| VALUES.map(|value| (key, value)));
    let examples =
        manual.split('`').filter_map(|code| code.strip_prefix("confset ")?.split_once(' '));
    literals.chain(examples).map(|(key, value)| (key.to_owned(), value.to_owned())).collect()
}

#[track_caller]
fn assert_all_tested(accepted: &BTreeSet<&str>, tested: &[&str], list: &str) {
    let tested: BTreeSet<&str> = tested.iter().copied().collect();
    let untested: Vec<_> = accepted.difference(&tested).collect();
    assert!(
        untested.is_empty(),
        "no test observes the effect of {untested:?}: write a function of that name in cli/tests/it/settings/ that \
         contrasts two values on real processes, and add it to `mod {list}` in mod.rs"
    );
    let missing: Vec<_> = tested.difference(accepted).collect();
    assert!(
        missing.is_empty(),
        "`mod {list}` lists {missing:?}, which this test did not find in the binary: remove the name, or extend the \
         search in completeness.rs"
    );
}

/// No command lists all keys, so this test tries every candidate against a nameserver.
#[test]
fn every_confset_key_has_an_effect_test() {
    let cluster = Cluster::start(0);
    let script: String =
        candidates().iter().map(|(key, value)| format!("confset {key} {value}\n")).collect();
    let nameservers = format!("--nameservers={}", cluster.nameserver_endpoint());
    let outcome = pipe(
        &["ns-client", &nameservers, "--zk_session_timeout=30000", "--strict_exit=false"],
        &script,
    );
    assert_eq!(outcome.status, 0, "{outcome:?}");
    let accepted = outcome.out.lines().filter_map(|line| line.strip_suffix(" ok"));
    let accepted = accepted.filter_map(|line| Some(line.rsplit_once("set ")?.1)).collect();
    assert_all_tested(&accepted, confset::NAMES, "confset");
}

/// The compiler checks the fields of `Options`. This test covers an option that is stored elsewhere.
#[test]
fn every_table_option_has_an_effect_test() {
    let help = run(&["table", "set", "--help"]).out;
    let names = help.lines().filter_map(|line| Some(line.split_once('=')?.0));
    let names = names.filter(|name| is_identifier(name)).collect();

    // The help names `min_insync_majority` as a value of `min_insync`.
    let mut tested = [table_option::NAMES, table_setting::NAMES].concat();
    tested.retain(|name| *name != "min_insync_majority");
    assert_all_tested(&names, &tested, "table_option");
}
