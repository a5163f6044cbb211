//! A batch of seeds keeps every promise, and the simulation detects each deliberate mistake.

use super::mistake;
use super::profile;
use super::report::batch;
use super::run::{hunt, run};

/// Enough for every fault to hit every role often; `stela-tests sim` runs more.
const SEEDS: u64 = 500;
/// Where the search for mistakes begins: shortly before the rare moment that B9 needs.
const FIRST: u64 = 550;

#[test]
fn sound_code_keeps_its_promises_whatever_happens() {
    let report = batch(1, SEEDS, None, profile::of_seed);
    println!("{report}");
    assert!(report.broken.is_empty(), "{report}");
    assert!(report.lacking().is_empty(), "the runs did not cover enough:\n{report}");
}

#[test]
fn a_seed_is_a_run() {
    let (one, two) = (run(7, profile::MIXED, None, false), run(7, profile::MIXED, None, false));
    assert_eq!(format!("{one:?}"), format!("{two:?}"));
    assert!(one.coverage.steps > 1000, "{one:?}");
}

fn is_noticed(name: &str) {
    let mistake = mistake::ALL.iter().find(|m| m.name == name).unwrap();
    let noticed = hunt(mistake, FIRST, SEEDS);
    let broken = noticed
        .unwrap_or_else(|| panic!("{name} ({}) was not detected in {SEEDS} seeds", mistake.what));
    println!("{name} was detected: {broken}");
}

macro_rules! noticed {
    ($($test:ident: $name:literal;)*) => {
        $(#[test] fn $test() { is_noticed($name); })*

        #[test]
        fn no_mistake_is_left_out() {
            let tested = [$($name),*];
            assert!(mistake::ALL.iter().all(|m| tested.contains(&m.name)));
        }
    };
}

noticed! {
    b1_ack_before_removal: "B1";
    b2_elect_outside_the_set: "B2";
    b3_no_epoch_check: "B3";
    b4a_serve_log_end: "B4a";
    b4b_serve_old_commit: "B4b";
    b5a_forget_candidate: "B5a";
    b5b_add_any_incarnation: "B5b";
    b5c_add_before_barrier: "B5c";
    b6_resume_epoch: "B6";
    b7_repeat_truncate: "B7";
    b8_skip_grant_wait: "B8";
    b9_old_acks: "B9";
    b10_trust_all: "B10";
    b11_ack_before_sync: "B11";
    b12_resume_after_surrender: "B12";
    b13_read_without_permit: "B13";
    b14_trust_old_disk: "B14";
    b15_weaker_level: "B15";
}
