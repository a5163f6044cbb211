//! The core drills, which exercise the README's guarantees and the documented recovery procedures on every commit.
//!
//! The servers are unoptimized and share the machine, so durations are not checked here. The drills tier runs these and
//! all other drills, including those of backups, standbys, quotas and migrations.

use std::path::Path;
use std::process::{Command, Output};

use stela_common::fs;
use stela_test_support::slots::{self, Demand};

/// The time limit of one drill. It is below that of `tests/time-limit`, so that the drill's output is reported.
const DRILL_TIMEOUT_SECONDS: &str = "240";

fn run_drill(args: &[&str]) -> Output {
    let output = Command::new(env!("CARGO_BIN_EXE_stela-tests"))
        .args(["drill", "--untimed"])
        .args(args)
        .env("STELA_TESTS_SHORT_SEGMENTS", "1")
        // Several drills ask for production timeouts, with which a busy machine deposes one leading nameserver after
        // another. The drills tier keeps them, and runs those drills with the machine to themselves.
        .env("STELA_NAMESERVER_ROUND_TRIP_MS", "200")
        .output()
        .unwrap_or_else(|e| panic!("cannot start the drill {args:?}: {e}"));
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    println!("{}{}", text(&output.stdout), text(&output.stderr));
    output
}

/// Returns whether a drill passed. An inconclusive drill, invalid arguments and a harness error all count as failures.
fn has_passed(output: &Output) -> bool {
    let out = String::from_utf8_lossy(&output.stdout);
    output.status.success() && out.lines().last() == Some("PASS") && !out.contains("BROKEN")
}

/// Runs a drill, and fails the test unless it passes.
pub(crate) fn drill(args: &[&str]) {
    slots::reserve(match args[0] {
        "backward-compatibility" => Demand::ThreeClusters,
        _ => Demand::Cluster,
    });
    let output = run_drill(&[args, &["--timeout", DRILL_TIMEOUT_SECONDS]].concat());
    assert!(has_passed(&output), "the drill {args:?} did not pass: {}", output.status);
}

#[test]
fn a_misspelled_drill_does_not_pass() {
    let output = run_drill(&["kill-laeder"]);
    assert!(!has_passed(&output));
    assert_eq!(output.status.code(), Some(3));
}

#[test]
fn a_drill_that_exceeds_its_time_limit_does_not_pass() {
    let output = run_drill(&["one-replica", "--timeout", "0"]);
    assert!(!has_passed(&output));
    assert!(String::from_utf8_lossy(&output.stderr).contains("did not end within"));
}

/// Guarantees 1 and 4.
#[test]
fn an_acknowledged_write_survives_the_kill_of_its_leader() {
    drill(&["kill-leader", "--rounds", "1"]);
}

/// Guarantees 1, 2 and 4.
#[test]
fn a_power_loss_of_all_servers_loses_nothing() {
    drill(&["power-loss", "--rounds", "2"]);
}

/// Guarantee 2.
#[test]
fn acknowledged_metadata_survives_the_kill_of_the_leading_nameserver() {
    drill(&["kill-nameserver", "--rounds", "1"]);
}

/// Guarantees 1 and 3.
#[test]
fn a_paused_leader_acknowledges_nothing_in_its_old_epoch() {
    drill(&["pause-leader", "--rounds", "1", "--longest", "5"]);
}

/// Guarantees 1 and 3.
#[test]
fn an_isolated_leader_rejects_writes_and_serves_no_stale_read() {
    drill(&["isolate-leader", "--rounds", "1", "--longest", "1"]);
}

/// Guarantee 5.
#[test]
fn a_missing_directory_is_never_served_as_empty() {
    drill(&["openmldb-acceptance", "--rounds", "29"]);
}

/// Guarantee 6.
#[test]
fn a_migration_interrupted_by_failover_deletes_no_needed_replica() {
    drill(&["openmldb-acceptance", "--rounds", "17"]);
}

#[test]
fn the_nameservers_recover_from_the_loss_of_their_quorum() {
    drill(&["quorum-loss"]);
}

#[test]
fn every_call_is_denied_to_users_without_its_role() {
    drill(&["authorization"]);
}

/// Runs the recovery procedures of OpenMLDB's manual, with `auto_failover` on and off.
#[test]
fn the_recovery_procedures_print_the_golden_transcripts() {
    drill(&["openmldb-transcript"]);
}

#[test]
fn former_paths_of_drills_and_benchmarks_lead_to_the_same_scripts() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    for (dir, former, current) in [
        ("deploy/drills", "all-down-and-up.sh", "kill-all.sh"),
        ("deploy/drills", "kill-and-return.sh", "kill-tablets.sh"),
        ("deploy/drills", "manual-mode.sh", "manual-failover.sh"),
        ("tests/bench", "compare", "throughput"),
        ("tests/bench", "growth", "scalability"),
        ("tests/bench", "questions", "aggregates"),
        ("tests/bench", "secured", "security_overhead"),
    ] {
        let read = |name| fs::read_to_string(root.join(dir).join(name)).unwrap();
        assert_eq!(read(former), read(current), "{dir}/{former}");
    }
}
