//! Tests the script `tests/time-limit`, through which Cargo starts every test binary.

use std::os::unix::fs::symlink;
use std::process::{Command, Output};

use stela_common::fs::{self, Disk};

/// Runs shell commands in place of a test binary, and waits until all their processes have closed the output.
fn run_as_test_binary(commands: &str, timeout_seconds: &str) -> Output {
    run_with(commands, |runner| runner.env("STELA_TEST_TIMEOUT", timeout_seconds))
}

fn run_with(commands: &str, configure: impl FnOnce(&mut Command) -> &mut Command) -> Output {
    let dir = tempfile::tempdir().expect("a temporary directory");
    fs::create_dir_all(&Disk::real(), dir.path().join("deps")).expect("a directory");
    let binary = dir.path().join("deps/sh");
    symlink("/bin/sh", &binary).expect("a link to the shell");
    let mut runner = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/time-limit"));
    runner.arg(binary).args(["-c", commands]);
    runner.env_remove("NEXTEST");
    runner.env("STELA_NAMESERVERS", "own.invalid:6527").env_remove("STELA_CLUSTER_CONF");
    configure(&mut runner).output().expect("the runner starts")
}

#[test]
fn the_output_and_the_exit_status_are_those_of_the_test_binary() {
    let output = run_as_test_binary("printf ' one\\ntwo'; exit 101", "300");
    assert_eq!((output.status.code(), &output.stdout[..]), (Some(101), &b" one\ntwo"[..]));
}

#[test]
fn a_hanging_test_is_killed_together_with_its_servers() {
    let output = run_as_test_binary("(sleep 60; echo survived >&2) & wait", "1");
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(124));
    assert!(
        stderr.contains("no test has ended for 1 s") && !stderr.contains("survived"),
        "{stderr}"
    );
}

#[test]
fn a_test_finds_neither_the_nameservers_of_the_user_nor_the_installed_cluster_conf() {
    let commands = r#"printf '%s,%s' "${STELA_NAMESERVERS-unset}" "${STELA_CLUSTER_CONF-unset}""#;
    let output = run_as_test_binary(commands, "300");
    assert_eq!(String::from_utf8_lossy(&output.stdout), "unset,");
}

#[test]
fn temporary_files_go_where_the_user_says_and_are_otherwise_cleaned_up() {
    let print_directory = r#"printf %s "${TMPDIR-}"; [ -z "${TMPDIR-}" ] || touch "$TMPDIR/left""#;
    let own = tempfile::tempdir().expect("a temporary directory");
    let output = run_with(print_directory, |runner| runner.env("TMPDIR", own.path()));
    assert!(output.status.success() && fs::exists(own.path().join("left")), "{output:?}");

    // Without room in memory, the runner chooses no directory.
    let output = run_with(print_directory, |runner| runner.env_remove("TMPDIR"));
    let chosen = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success(), "{output:?}");
    assert!(
        chosen.is_empty() || chosen.starts_with("/dev/shm/") && !fs::exists(&*chosen),
        "{chosen}"
    );
}
