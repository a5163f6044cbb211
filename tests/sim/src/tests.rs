//! Checks that a batch of seeds violates no invariant, and that the simulation detects each deliberate mistake.

use super::mistake;
use super::profile;
use super::report::run_batch;
use super::run::{find_detecting_seed, run};

/// Enough seeds for every fault to hit every role many times. `stela-tests sim` runs more.
const SEEDS: u64 = 500;

#[test]
fn invariants_hold_under_all_faults() {
    let report = run_batch(1, SEEDS, None, profile::for_seed);
    println!("{report}");
    assert!(report.violations.is_empty(), "{report}");
    assert!(report.coverage_gaps().is_empty(), "the runs did not cover enough:\n{report}");
}

#[test]
#[should_panic(expected = "seed 1 has no profile")]
fn a_panic_of_a_worker_fails_the_batch() {
    run_batch(1, 1, None, |seed| panic!("seed {seed} has no profile"));
}

/// With this seed, one message relaxes `min_insync_zones`, which releases a write, and then shrinks the in-sync set.
#[test]
fn a_write_that_was_released_before_the_in_sync_set_shrank_is_no_violation() {
    let report = run_batch(3856, 1, None, profile::for_seed);
    assert!(report.violations.is_empty(), "{report}");
}

#[test]
fn same_seed_produces_same_run() {
    let (one, two) = (run(7, profile::MIXED, None, false), run(7, profile::MIXED, None, false));
    assert_eq!(format!("{one:?}"), format!("{two:?}"));
    assert!(one.coverage.steps > 1000, "{one:?}");
}

/// Asserts that the simulation detects a mistake. The search starts at a seed that is known to detect it, so a change
/// to the simulation only makes the search take longer.
fn assert_detected(name: &str, first_seed: u64) {
    let mistake = mistake::ALL.iter().find(|m| m.name == name).unwrap();
    let detected = find_detecting_seed(mistake, first_seed, SEEDS);
    let violation = detected.unwrap_or_else(|| {
        panic!("{name} ({}) was not detected in {SEEDS} seeds", mistake.description)
    });
    println!("{name} was detected: {violation}");
}

macro_rules! noticed {
    ($($test:ident: $name:literal, $seed:literal;)*) => {
        $(#[test] fn $test() { assert_detected($name, $seed); })*

        #[test]
        fn no_mistake_is_left_out() {
            let tested = [$($name),*];
            assert!(mistake::ALL.iter().all(|m| tested.contains(&m.name)));
        }
    };
}

noticed! {
    b1_ack_before_removal: "B1", 550;
    b2_elect_outside_the_set: "B2", 550;
    b3_no_epoch_check: "B3", 606;
    b4a_serve_log_end: "B4a", 552;
    b4b_serve_old_commit: "B4b", 569;
    b5a_forget_candidate: "B5a", 551;
    b5b_add_any_incarnation: "B5b", 575;
    b5c_add_before_barrier: "B5c", 567;
    b6_resume_epoch: "B6", 669;
    b7_repeat_truncate: "B7", 550;
    b8_skip_grant_wait: "B8", 558;
    b9_old_acks: "B9", 565;
    b10_trust_all: "B10", 550;
    b11_ack_before_sync: "B11", 550;
    b12_resume_after_surrender: "B12", 606;
    b13_read_without_permit: "B13", 550;
    b14_trust_old_disk: "B14", 550;
    b15_weaker_level: "B15", 550;
    b16_zones_only_at_admission: "B16", 550;
    b17_leader_ack_ignores_zones: "B17", 550;
    b18_replicas_only_at_admission: "B18", 550;
}
