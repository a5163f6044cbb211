//! Checks that a batch of seeds violates no invariant, and that the simulation detects each deliberate mistake.

use stela_sim::replication::liveness::LastingFault;
use stela_sim::replication::mistake;
use stela_sim::replication::profile::{self, Profile};
use stela_sim::replication::report::run_batch;
use stela_sim::replication::run::{find_detecting_seed, run};
use stela_types::level::Level;

/// Several seeds for each profile. `stela-tests sim` runs more, and also checks their coverage.
const BATCH_SEEDS: u64 = 120;
/// The most seeds in which a deliberate mistake or obstacle is searched.
const SEEDS: u64 = 500;
/// One seed for each profile. `stela-tests sim --splits` runs more, and also checks their coverage.
const SPLIT_SEEDS: u64 = (profile::ALL.len() + profile::SPLIT_ONLY.len()) as u64;

#[test]
fn invariants_hold_under_all_faults() {
    let report = run_batch(1, BATCH_SEEDS, None, profile::for_seed);
    println!("{report}");
    assert!(report.violations.is_empty(), "{report}");
    assert!(report.coverage.steps > 1000 * BATCH_SEEDS, "{report}");
}

#[test]
fn invariants_hold_while_partitions_split() {
    let report = run_batch(1, SPLIT_SEEDS, None, profile::for_split_seed);
    assert!(report.violations.is_empty(), "{report}");
    assert!(
        report.coverage.splits > SPLIT_SEEDS && report.coverage.rerouted_requests > 0,
        "{report}"
    );
}

#[test]
#[should_panic(expected = "seed 1 has no profile")]
fn a_panic_of_a_worker_fails_the_batch() {
    run_batch(1, 1, None, |seed| panic!("seed {seed} has no profile"));
}

/// With this seed, one message relaxes `min_insync_zones`, which releases a write, and then shrinks the in-sync set.
#[test]
fn a_write_that_was_released_before_the_in_sync_set_shrank_is_no_violation() {
    let report = run_batch(3856, 1, None, |_| profile::TWO_ZONES);
    assert!(report.violations.is_empty(), "{report}");
}

/// With these seeds, a lone leader's last entries reach a replica that is neither in sync nor eligible.
#[test]
fn a_replica_that_cannot_lead_does_not_confirm_the_last_entries() {
    for (seed, profile) in [(1219, profile::OUTAGES), (3998, profile::LONE_LEADERS)] {
        assert_eq!(run(seed, profile, None, false).violation, None);
    }
}

/// With these seeds, a follower with a slow disk is removed before it is found slow, and then trails for a long time.
#[test]
fn a_follower_is_still_judged_after_its_removal() {
    for seed in [8746, 11716] {
        assert_eq!(run(seed, profile::SLOW_SERVERS, None, false).violation, None);
    }
}

/// Level 5 cannot record that the nameserver has missed the followers too, so it shows that the oracle notices.
#[test]
fn a_pause_of_all_followers_does_not_depose_the_leader() {
    for count in [3, 5] {
        let profile = Profile { tablets: count, replicas: count, ..profile::PAUSED_FOLLOWERS };
        let first_violation = |level| {
            (1..=20).find_map(|seed| run(seed, Profile { level, ..profile }, None, false).violation)
        };
        assert_eq!(first_violation(Level(6)), None);
        assert!(first_violation(Level(5)).is_some(), "{count} replicas");
    }
}

/// With this seed, the deletion of a move's target is queued behind the move.
#[test]
fn a_move_does_not_wait_for_a_target_that_is_taken_away() {
    let profile = profile::with_splits(profile::COMMANDS, 1257);
    assert_eq!(run(1257, profile, None, false).violation, None);
}

#[test]
fn same_seed_produces_same_run() {
    let first = run(7, profile::MIXED, None, false);
    let second = run(7, profile::MIXED, None, false);

    assert_eq!(format!("{first:?}"), format!("{second:?}"));
    assert!(first.coverage.steps > 1000, "{first:?}");
}

/// Asserts that the liveness oracle finds this obstacle under the rules of format level 4.
fn assert_unavailable_at_level_4(
    profile: Profile,
    lasting_faults: &'static [LastingFault],
    obstacle: &str,
) {
    let profile = Profile { level: Level(4), lasting_faults, ..profile };
    let mut violations = (1..=SEEDS).filter_map(|seed| run(seed, profile, None, false).violation);

    let violation = violations.find(|violation| violation.contains(obstacle));
    println!(
        "{}",
        violation.unwrap_or_else(|| panic!("'{obstacle}' was not found in {SEEDS} seeds"))
    );
}

#[test]
fn liveness_oracle_finds_complete_replicas_that_cannot_lead() {
    assert_unavailable_at_level_4(profile::OUTAGES, &[LastingFault::Down], "it has no leader");
}

#[test]
fn liveness_oracle_finds_a_leader_that_stays_cut_off() {
    assert_unavailable_at_level_4(
        profile::OUTAGES,
        &[LastingFault::CutFromPeers],
        "its leader has too few members",
    );
}

#[test]
fn liveness_oracle_finds_a_recovery_that_waits_for_a_copy() {
    assert_unavailable_at_level_4(profile::MANUAL, &[LastingFault::Down], "its recovery is queued");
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
    b1_ack_before_removal: "B1", 2;
    b2_elect_outside_the_set: "B2", 1;
    b3_no_epoch_check: "B3", 188;
    b4a_serve_log_end: "B4a", 2;
    b4b_serve_old_commit: "B4b", 1;
    b5a_forget_candidate: "B5a", 1;
    b5b_add_any_incarnation: "B5b", 1;
    b5c_add_before_barrier: "B5c", 5;
    b6_resume_epoch: "B6", 34;
    b7_repeat_truncate: "B7", 1;
    b8_skip_grant_wait: "B8", 17;
    b9_old_acks: "B9", 753;
    b10_trust_all: "B10", 10;
    b11_ack_before_sync: "B11", 1;
    b12_resume_after_surrender: "B12", 19;
    b13_read_without_permit: "B13", 6;
    b14_trust_old_disk: "B14", 4;
    b15_weaker_level: "B15", 1;
    b16_zones_only_at_admission: "B16", 14;
    b17_leader_ack_ignores_zones: "B17", 90;
    b18_replicas_only_at_admission: "B18", 9;
    b19_commit_without_eligible: "B19", 1;
    b20_skip_fencing: "B20", 26;
    b21_read_without_lease: "B21", 571;
    b22_keep_eligibility: "B22", 9;
    b23_confirm_without_proof: "B23", 3;
    b24_lead_without_split_point: "B24", 2;
    b25_write_before_split_entry: "B25", 1;
    b26_seed_from_log_end: "B26", 1;
    b27_apply_before_seed: "B27", 1;
    b28_ignore_definition: "B28", 1;
    b29_ignore_routed_count: "B29", 1;
    b30_reject_retries: "B30", 2;
    b31_revoke_only_for_writes: "B31", 2;
    b32_commit_tail_alone: "B32", 640;
    b33_leader_is_never_slow: "B33", 28;
    b34_ignore_own_stalls: "B34", 10;
    b35_forget_offenses: "B35", 2;
    b36_delay_every_return: "B36", 4;
    b37_outrun_candidates: "B37", 7;
}
