//! Members that are late or slow (R7b).

use super::*;

const NONE: [[u32; 0]; 0] = [];

/// Returns a serving leader with an empty log and two followers that have been granting permits.
fn leader(options: Options) -> Harness {
    let mut harness = Harness::with_identity(stored(1, &[]), |me| me.options = options);
    for follower in [2, 3] {
        harness.lags.on_connected(TabletId(follower), incarnation_of(follower));
    }

    harness.elect(5, 2, &[1, 2, 3]);
    harness.lease(600_000);
    assert_eq!(run(&mut harness, 500, &[2, 3]), NONE);
    harness
}

/// Ticks as a shard does for `length_ms`, while `granting` grant permits. Returns the proposed sets.
fn run(harness: &mut Harness, length_ms: u64, granting: &[u32]) -> Vec<Vec<u32>> {
    let until = harness.now.plus(ms(length_ms));
    let mut outputs = Vec::new();
    while harness.now < until {
        for follower in granting {
            harness.permit(*follower);
            harness.lags.on_granted(TabletId(*follower), harness.now);
        }

        let Harness { replica, lags, now, .. } = harness;
        replica.report_progress(lags, *now);
        lags.retain_awaited(|lags, server, _| replica.is_timed(server, lags));
        harness.now = harness.now.plus(ms(25));
        outputs.extend(harness.step(Input::Tick));
    }

    let mut sets = proposed(&outputs);
    sets.dedup();
    sets
}

/// Removes follower 3 during a pause, and lets it join again outside the in-sync set.
fn pause_follower_3(harness: &mut Harness) {
    assert_eq!(run(harness, 250, &[2]), [[1, 2]]);
    assert!(harness.decide(view(6, 2, ME, &[1, 2])).contains(&Output::Removed(Standing::Late)));
    harness.hello(3, 2, 2, &[]);
}

/// Makes follower 3 slow. It has caught up, but is outside the in-sync set.
fn keep_out_follower_3(harness: &mut Harness) {
    pause_follower_3(harness);
    for _ in 0..2 {
        run(harness, 750, &[2, 3]);
        run(harness, 250, &[2]);
    }
    run(harness, 1000, &[2, 3]);

    harness.ack(3, 2, 2, 0);
    assert_eq!(run(harness, 1000, &[2, 3]), NONE, "the slow follower has returned");
}

#[test]
fn a_member_that_lacks_an_entry_of_another_follower_is_removed() {
    let mut harness = leader(Options::default());
    harness.write();
    assert_eq!(run(&mut harness, 500, &[2, 3]), NONE, "both followers are equally slow");

    harness.ack(2, 2, 1, 1);
    assert_eq!(run(&mut harness, 75, &[2, 3]), NONE);
    assert_eq!(run(&mut harness, 25, &[2, 3]), [[1, 2]]);
}

#[test]
fn a_member_stays_while_the_write_also_waits_for_the_leader() {
    let mut harness = leader(Options::default());
    harness.accept_write().unwrap();
    harness.ack(2, 2, 1, 1);

    assert_eq!(run(&mut harness, 500, &[2, 3]), NONE);
}

#[test]
fn a_member_that_grants_no_permits_is_removed_before_reads_wait_for_it() {
    let mut harness = leader(Options::default());

    assert_eq!(run(&mut harness, 200, &[2]), [[1, 2]]);
    assert_eq!(harness.may_read(), Ok(()));
}

#[test]
fn a_late_member_stays_if_a_minimum_or_the_majority_needs_it() {
    let mut strict = leader(Options { min_insync: 3, ..Options::default() });
    assert_eq!(run(&mut strict, 900, &[2]), NONE);

    let mut zoned = leader(two_zones());
    zoned.decide(zoned_view(6, &[1, 2, 3]));
    assert_eq!(run(&mut zoned, 900, &[2]), NONE);

    let mut pair = leader(Options::default());
    pair.decide(view(6, 2, ME, &[1, 3]));
    assert_eq!(run(&mut pair, 900, &[2]), NONE);
}

#[test]
fn a_follower_returns_from_a_single_pause_as_soon_as_it_has_caught_up() {
    let mut harness = leader(Options::default());
    pause_follower_3(&mut harness);
    harness.ack(3, 2, 2, 0);

    assert_eq!(run(&mut harness, 25, &[2, 3]), [[1, 2, 3]]);
}

#[test]
fn a_slow_follower_returns_after_it_has_kept_up_for_ten_seconds() {
    let mut harness = leader(Options::default());
    keep_out_follower_3(&mut harness);

    assert_eq!(run(&mut harness, 8000, &[2, 3]), NONE);
    assert_eq!(run(&mut harness, 1000, &[2, 3]), [[1, 2, 3]]);
}

#[test]
fn a_slow_follower_returns_if_its_zone_is_needed() {
    let mut harness = leader(Options::default());
    keep_out_follower_3(&mut harness);
    harness.decide(zoned_view(7, &[1, 2]));
    harness.hello(3, 2, 3, &[]);
    harness.ack(3, 2, 3, 0);
    assert_eq!(run(&mut harness, 100, &[2, 3]), NONE);

    harness.step(Input::Options(two_zones()));
    assert_eq!(run(&mut harness, 25, &[2, 3]), [[1, 2, 3]]);
}

#[test]
fn a_slow_follower_replaces_a_member_that_is_late_or_has_failed() {
    let mut late = leader(Options::default());
    keep_out_follower_3(&mut late);
    assert_eq!(run(&mut late, 250, &[3]), [[1, 3]]);

    let mut failing = leader(Options::default());
    keep_out_follower_3(&mut failing);
    assert_eq!(proposed(&failing.disconnect(2)), [[1, 3]]);
}

/// The permits of a distant follower are older when they arrive, but a follower must not join with permits that are
/// nearly old enough for its removal.
#[test]
fn distance_extends_the_age_of_the_permit_with_which_a_follower_may_join() {
    for (round_trip_ms, age_ms, may_join) in
        [(1, 299, true), (1, 300, false), (250, 449, true), (250, 450, false), (450, 500, false)]
    {
        let mut harness = Harness::new(stored(1, &[]));
        harness.elect(5, 2, &[1, 2]);
        harness.connect(3);
        harness.hello(3, 2, 2, &[]);
        harness.lags.record_round_trip(TabletId(3), ms(round_trip_ms), &Timing::REAL);
        harness.permits.granted(conn(3), Millis(harness.now.0 - age_ms));

        assert_eq!(proposed(&harness.ack(3, 2, 2, 0)) == [[1, 2, 3]], may_join, "{age_ms} ms");
    }
}
