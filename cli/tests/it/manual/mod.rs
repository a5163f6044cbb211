//! Runs the commands of the README and the tutorial, and compares their output with the output on the page.
//!
//! The `sh` blocks of a page run in order, in one shell. A `text` block holds the standard output of the preceding `sh`
//! block; without one, the commands must print nothing. The page's IP address is replaced with a random one.

mod output;
mod shell;

use std::path::Path;

use stela_common::fs;
use stela_test_support::process::server_args;
use stela_test_support::slots::{self, Demand};

use self::shell::Shell;
use crate::process::{address, spawn};
use crate::servers::{as_strs, nameserver};

/// A Markdown page whose commands are tested.
struct Page {
    /// The path from the root of the repository.
    path: &'static str,
    /// The IP address that the page uses for its cluster.
    ip: &'static str,
    /// The blocks that cannot run as written, each with the script that runs instead.
    substitutes: &'static [(&'static str, &'static str)],
}

const README: Page = Page {
    path: "README.md",
    ip: "127.0.0.1",
    substitutes: &[
        // With `--keep`, the demo would take the ports of 127.0.0.1, and its servers could outlive the test.
        // `python/tests/test_readme.py` runs the examples against `demo --keep`.
        ("cargo run -- demo --keep\nexport PATH=$PWD/target/debug:$PATH\n", "stela demo\n"),
        ("cargo test --workspace\n", "true\n"),
    ],
};

const TUTORIAL: Page = Page {
    path: "docs/start/tutorial.md",
    ip: "127.0.0.2",
    substitutes: &[("cargo build\nexport PATH=$PWD/target/debug:$PATH\n", "true\n")],
};

/// A block of commands, and the output that the page shows for it.
#[derive(Debug, PartialEq)]
struct Step {
    script: String,
    expected: String,
}

/// Extracts the steps of a page. Panics on a code block that no test would check.
fn parse_steps(markdown: &str) -> Vec<Step> {
    let mut steps: Vec<Step> = Vec::new();
    for block in markdown.split("```").skip(1).step_by(2) {
        match block.split_once('\n').unwrap() {
            ("sh", script) => steps.push(Step { script: script.into(), expected: String::new() }),
            ("text", output) => {
                let step = steps.last_mut().filter(|step| step.expected.is_empty());
                step.expect("a text block must follow an sh block").expected = output.into();
            }
            // `python/tests/test_readme.py` runs the Python example.
            ("python", _) => {}
            (language, code) => panic!("cannot check a block in language '{language}':\n{code}"),
        }
    }
    steps
}

/// Runs all steps of a page in an empty directory, with `ip` as the address of the cluster.
fn check_page(page: &Page, ip: &str) {
    let Page { path, substitutes, .. } = page;
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(path);
    let steps = parse_steps(&fs::read_to_string(&file).unwrap().replace(page.ip, ip));
    for (block, _) in *substitutes {
        assert!(steps.iter().any(|step| step.script == *block), "{path} has no block:\n{block}");
    }
    let mut shell = Shell::start();
    for Step { script, expected } in &steps {
        let substitute = substitutes.iter().find(|(block, _)| block == script);
        let script = substitute.map_or(script.as_str(), |(_, substitute)| substitute);
        assert!(!script.contains("cargo "), "{path}: this block needs a substitute:\n{script}");
        let actual = shell.run(script);
        assert!(
            output::matches(expected, &actual),
            "{path}: the commands\n{script}\nprinted\n{actual}\nbut the page shows\n{expected}\n{}",
            shell.diagnostics()
        );
    }
    assert_eq!(shell.run("jobs -r\n").trim(), "", "{path} leaves processes running");
}

#[test]
fn readme_commands_print_the_documented_output() {
    slots::reserve(Demand::TimedCluster);
    // This cluster stands in for the one that `demo --keep` would leave running.
    let (root, ip) = (tempfile::tempdir().unwrap(), address());
    let mut nameserver = spawn(&as_strs(&nameserver(&ip, root.path())));
    nameserver.line();

    let start_tablet = |port: u16| {
        let dir = root.path().join(port.to_string());
        let args = server_args("tablet", &format!("{ip}:{port}"), &format!("{ip}:6527"), &dir);
        spawn(&as_strs(&args))
    };
    let mut tablets = [9527, 9528, 9529].map(start_tablet);
    for tablet in &mut tablets {
        tablet.line();
    }
    check_page(&README, &ip);
}

#[test]
fn tutorial_commands_print_the_documented_output() {
    slots::reserve(Demand::TimedCluster);
    check_page(&TUTORIAL, &address());
}

#[test]
fn tutorial_commands_report_failure_in_their_exit_status() {
    let steps = parse_steps(include_str!("../../../../docs/start/tutorial.md"));
    for line in steps.iter().flat_map(|step| step.script.lines()) {
        assert!(!line.contains("curl ") || line.contains("curl -f"), "{line}");
        assert!(!line.contains("--role="), "{line}");
        assert!(!line.contains(" | "), "a pipe hides the exit status: {line}");
    }
}

#[test]
fn output_blocks_belong_to_the_preceding_commands() {
    let steps = parse_steps("```sh\ncd a\n```\nThen:\n```sh\nls\n```\n\n```text\nb\n```\n");
    let step = |script: &str, output: &str| Step { script: script.into(), expected: output.into() };
    assert_eq!(steps, [step("cd a\n", ""), step("ls\n", "b\n")]);
}
