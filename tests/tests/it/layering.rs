//! Checks the direction of dependencies, between the top-level modules of each crate and between crates.

mod graph;
mod scan;
mod syntax;
mod tests;
mod tokens;

use std::collections::BTreeSet;
use std::path::Path;

use stela_common::fs;

use super::workspace::{Package, Workspace, cargo};

/// Asserts that building `package` alone builds none of the `forbidden` crates.
///
/// This uses `cargo tree`, because `cargo metadata` includes the features that other workspace members enable.
fn assert_independent(package: &str, feature_flags: &[&str], forbidden: &[&str]) {
    let tree = |flag| {
        cargo(&[&["tree", "--edges=no-dev", "--package", package, flag], feature_flags].concat())
    };
    let listing = tree("--prefix=none");
    let built: BTreeSet<&str> = listing.lines().filter_map(|line| line.split(' ').next()).collect();
    assert!(built.contains(package), "unexpected output of cargo tree:\n{listing}");

    if let Some(name) = forbidden.iter().find(|name| built.contains(**name)) {
        panic!("{package} must not depend on {name}:\n{}", tree("--prefix=indent"));
    }
}

#[test]
fn top_level_modules_have_no_cycles() {
    let workspace = Workspace::load();
    let mut roots: Vec<&Path> = workspace.packages.iter().flat_map(Package::crate_roots).collect();
    assert!(!roots.is_empty());

    // `stela-sql` has a workspace of its own.
    let sql_root = workspace.workspace_root.join("cli/sql/src/main.rs");
    roots.push(&sql_root);

    let read = |file: &Path| fs::read_to_string(file).ok();
    let cycles: Vec<String> =
        roots.iter().flat_map(|root| scan::module_graph(root, &read).describe_cycles()).collect();
    assert!(
        cycles.is_empty(),
        "top-level modules must not form a cycle; move the shared items to a lower module:\n\n{}",
        cycles.join("\n\n")
    );
}

#[test]
fn client_does_not_depend_on_common() {
    let workspace = Workspace::load();
    let common = workspace.packages.iter().filter(|package| workspace.is_under(package, "common"));
    let names: Vec<&str> = common.map(|package| package.name.as_str()).collect();
    assert!(!names.is_empty());

    assert_independent("stela-client", &["--all-features"], &names);
}

#[test]
fn engine_does_not_depend_on_a_runtime_or_the_network() {
    assert_independent("stela-engine", &[], &["tokio", "tonic", "hyper", "axum"]);
}
