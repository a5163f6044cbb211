//! Checks that every Cargo command selects the same features, so that no dependency is compiled twice.

use std::collections::{BTreeMap, BTreeSet};

use super::workspace::{Workspace, cargo};

/// The crate that enables the features. The Python module needs only a part of it.
const FEATURES_CRATE: &str = "stela-features";
const PYTHON_CRATE: &str = "stela-python";

/// The features of each crate in a build, by the crate's name and version, and by whether the build itself runs it.
type Selection = BTreeMap<(String, Use), BTreeSet<String>>;

/// Cargo selects the features for these two uses of a crate separately.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Use {
    Dependency,
    BuildDependency,
}

/// Returns the features that Cargo selects for the crates that these arguments of `cargo tree` name.
fn selection(arguments: &[&str]) -> Selection {
    // Without an explicit target, Cargo would list some crates for only one of their uses.
    let version = cargo(&["--version", "--verbose"]);
    let host = version.lines().find_map(|line| line.strip_prefix("host: ")).expect("a host");
    let options = ["tree", "--target", host, "--charset=ascii", "--format={p}|{f}"];
    parse_tree(&cargo(&[&options, arguments].concat()))
}

fn parse_tree(tree: &str) -> Selection {
    const INDENT: usize = 4;
    let mut selection = Selection::new();
    // For each depth, the use of the crates that are being listed there.
    let mut uses = vec![Use::Dependency];

    for line in tree.lines().filter(|line| !line.is_empty()) {
        let text = line.trim_start_matches([' ', '|', '`', '-']);
        let depth = (line.len() - text.len()) / INDENT;
        let Some((package, features)) = text.split_once('|') else {
            // The header of a section is indented like the crate that has these dependencies.
            let is_build = text == "[build-dependencies]";
            uses.truncate(depth + 1);
            uses.push(if is_build { Use::BuildDependency } else { Use::Dependency });
            continue;
        };

        let is_macro = package.contains("(proc-macro)");
        let usage = if is_macro { Use::BuildDependency } else { uses[depth] };
        uses.truncate(depth + 1);
        uses.push(usage);

        let name = package.split(" (").next().unwrap_or(package).to_owned();
        let features = features.trim_end_matches(" (*)").split(',').map(str::to_owned);
        selection.insert((name, usage), features.collect());
    }
    selection
}

/// Describes each crate that lacks features which it has in `all`.
fn missing_features(all: &Selection, part: &Selection) -> Vec<String> {
    let describe = |(key, features): (&(String, Use), &BTreeSet<String>)| {
        let (name, usage) = key;
        let missing: Vec<&String> = all.get(key)?.difference(features).collect();
        let is_relevant = !missing.is_empty() && !name.starts_with(FEATURES_CRATE);
        is_relevant.then(|| format!("{name} as a {usage:?} lacks {missing:?}"))
    };
    part.iter().filter_map(describe).collect()
}

/// Describes each crate that only build scripts use in `part`, although both uses share its artifact in `all`. Cargo
/// compiles an artifact that is not shared with other settings.
fn unshared_crates(all: &Selection, part: &Selection) -> Vec<String> {
    let describe = |(name, usage): &(String, Use)| {
        let as_dependency = (name.clone(), Use::Dependency);
        let is_shared = all.get(&as_dependency)? == all.get(&(name.clone(), *usage))?;
        let is_missing = is_shared && !part.contains_key(&as_dependency);
        is_missing.then(|| format!("{name} is only a {usage:?}, but must also be a Dependency"))
    };
    part.keys().filter_map(describe).collect()
}

#[test]
fn every_command_selects_the_features_of_the_workspace() {
    let workspace = Workspace::load();
    let mut commands = vec![("cargo build".to_owned(), vec!["--edges=no-dev"])];
    let names = workspace.packages.iter().map(|package| package.name.as_str());
    for name in names.filter(|name| ![FEATURES_CRATE, PYTHON_CRATE].contains(name)) {
        commands.push((format!("cargo test -p {name}"), vec!["--package", name]));
    }

    let all = selection(&["--workspace"]);
    let mut differences = String::new();
    for (command, arguments) in commands {
        let part = selection(&arguments);
        assert!(part.len() > 1, "cargo tree {arguments:?} lists no dependency");
        for difference in [missing_features(&all, &part), unshared_crates(&all, &part)].concat() {
            differences += &format!("{command}: {difference}\n");
        }
    }

    // Maturin makes a release build, in which build scripts share no artifacts because they are not optimized.
    let python = selection(&["--edges=no-dev", "--package", PYTHON_CRATE]);
    for difference in missing_features(&all, &python) {
        differences += &format!("maturin build: {difference}\n");
    }

    assert!(
        differences.is_empty(),
        "these commands would compile crates again; enable the features in common/features/Cargo.toml, and make \
         {FEATURES_CRATE} a development dependency of each new crate:\n{differences}"
    );
}

#[test]
fn features_are_compared_for_each_use() {
    let tree = |dependency: &str| {
        parse_tree(&format!(
            "app v1.0.0 (/app)|\n\
             |-- derive v1.0.0 (proc-macro)|\n\
             |   `-- syn v2.0.0|full\n\
             `-- log v0.4.0|{dependency}\n\
             [build-dependencies]\n\
             `-- log v0.4.0|kv (*)\n"
        ))
    };
    let all = tree("kv,std");
    assert!(all.contains_key(&("syn v2.0.0".into(), Use::BuildDependency)));

    assert_eq!(missing_features(&all, &all), [""; 0]);
    assert_eq!(
        missing_features(&all, &tree("kv")),
        [r#"log v0.4.0 as a Dependency lacks ["std"]"#]
    );
}

#[test]
fn a_crate_that_only_a_build_script_uses_is_reported() {
    let build_script = "[build-dependencies]\n`-- log v0.4.0|std\n";
    let part = parse_tree(&format!("app v1.0.0|\n{build_script}"));
    let all =
        |features| parse_tree(&format!("app v1.0.0|\n`-- log v0.4.0|{features}\n{build_script}"));

    assert_eq!(unshared_crates(&all("std"), &part).len(), 1);
    assert_eq!(unshared_crates(&all("std"), &all("std")), [""; 0]);
    assert_eq!(unshared_crates(&all("kv,std"), &part), [""; 0]);
}
