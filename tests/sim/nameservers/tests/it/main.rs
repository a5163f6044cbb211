//! Runs one seed of each kind. The default tier runs 200 seeds, the `drills` tier checks that the deliberate mistakes are
//! detected, and `nightly` runs 20,000 seeds.

use std::process::Command;

/// Runs the simulation, which must succeed, and returns its output.
fn simulate(arguments: &[&str]) -> String {
    let mut command = Command::new(env!("CARGO_BIN_EXE_stela-nameserver-sim"));
    let output = command.args(arguments).output().expect("the simulation starts");
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(output.status.success(), "{text}{}", String::from_utf8_lossy(&output.stderr));
    text
}

#[test]
fn the_guarantees_hold_in_every_profile() {
    let summary = simulate(&["--seeds=10"]);
    assert!(summary.contains("10 seeds passed"), "{summary}");

    for rare_profile in ["--seed=14", "--seed=19", "--seed=24", "--seed=39"] {
        simulate(&[rare_profile]);
    }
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
