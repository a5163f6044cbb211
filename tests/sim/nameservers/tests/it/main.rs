//! Runs the first 200 seeds. The `drills` tier checks that the deliberate mistakes are detected, and `nightly` runs
//! 20,000 seeds.

use std::process::Command;

use parking_lot::Mutex;

const SEEDS_PER_TEST: u64 = 40;

/// Runs the simulation, which must succeed, and returns its output.
fn simulate(arguments: &[&str]) -> String {
    let mut command = Command::new(env!("CARGO_BIN_EXE_stela-nameserver-sim"));
    let output = command.args(arguments).output().expect("the simulation starts");
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(output.status.success(), "{text}{}", String::from_utf8_lossy(&output.stderr));
    text
}

/// A batch uses all cores. The batches take turns, so that each finishes within the time limit of a test.
fn run_batch(first_seed: u64) {
    static TURN: Mutex<()> = Mutex::new(());
    let _turn = TURN.lock();

    let summary =
        simulate(&[&format!("--from={first_seed}"), &format!("--seeds={SEEDS_PER_TEST}")]);
    assert!(summary.contains(&format!("{SEEDS_PER_TEST} seeds passed")), "{summary}");
}

#[test]
fn seeds_0_to_39_pass() {
    run_batch(0);
}

#[test]
fn seeds_40_to_79_pass() {
    run_batch(40);
}

#[test]
fn seeds_80_to_119_pass() {
    run_batch(80);
}

#[test]
fn seeds_120_to_159_pass() {
    run_batch(120);
}

#[test]
fn seeds_160_to_199_pass() {
    run_batch(160);
}

#[test]
fn the_same_seed_gives_the_same_trace() {
    let hash_of = |output: &str| output.lines().last().map(str::to_owned);

    let trace = simulate(&["--seed=7", "--trace"]);
    assert!(trace.contains("became controller"), "{trace}");
    assert_eq!(simulate(&["--seed=7", "--trace"]), trace);

    // The last line is a hash of all packets. Tracing must not change them, or a failed seed could not be examined.
    assert_eq!(hash_of(&simulate(&["--seed=7"])), hash_of(&trace));
    assert_ne!(hash_of(&simulate(&["--seed=17"])), hash_of(&trace));
}
