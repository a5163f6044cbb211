//! Members that fall behind other followers (R7c).

use stela_types::level::Level;

use super::*;

const TICK: Duration = ms(25);

/// Returns a serving leader with an empty log and two followers that have been granting permits.
fn leader(options: Options) -> Harness {
    let mut harness = Harness::with_identity(stored(1, &[]), |me| me.options = options);
    harness.stragglers.set_level(Level::KNOWN);
    for follower in [2, 3] {
        harness.stragglers.on_connected(TabletId(follower), incarnation_of(follower));
    }

    harness.elect(5, 2, &[1, 2, 3]);
    harness.lease(600_000);
    assert!(run(&mut harness, 500, &[2, 3]).is_empty());
    harness
}

/// Ticks as a shard does for `length_ms`, while `granting` grant permits. Returns the proposed sets.
fn run(harness: &mut Harness, length_ms: u64, granting: &[u32]) -> Vec<Vec<u32>> {
    let until = harness.now.plus(ms(length_ms));
    let mut outputs = Vec::new();
    while harness.now < until {
        for follower in granting {
            harness.permit(*follower);
            harness.stragglers.on_granted(TabletId(*follower));
        }

        harness.now = harness.now.plus(TICK);
        let Harness { replica, stragglers, paces, now, .. } = harness;
        stragglers.retain_awaited(|tablet, _, offset| replica.waits_for(tablet, offset));
        stragglers.tick(*now, TICK, paces, &Timing::REAL);
        replica.time_stragglers(stragglers);
        outputs.extend(harness.step(Input::Tick));
    }

    let mut sets = proposed(&outputs);
    sets.dedup();
    sets
}

/// Makes follower 3 straggle twice, and lets it join again outside the in-sync set.
fn keep_out_follower_3(harness: &mut Harness) {
    assert_eq!(run(harness, 250, &[2]), [[1, 2]]);
    harness.decide(view(6, 2, ME, &[1, 2]));
    run(harness, 100, &[2, 3]);
    run(harness, 250, &[2]);

    harness.hello(3, 2, 2, &[]);
    harness.ack(3, 2, 2, 0);
    assert!(run(harness, 1500, &[2, 3]).is_empty(), "the follower returned during its backoff");
}

#[test]
fn a_member_that_lacks_an_entry_of_another_follower_is_removed() {
    let mut harness = leader(Options::default());
    harness.write();
    assert!(run(&mut harness, 500, &[2, 3]).is_empty(), "both followers are equally slow");

    harness.ack(2, 2, 1, 1);
    assert!(run(&mut harness, 100, &[2, 3]).is_empty());
    assert_eq!(run(&mut harness, 25, &[2, 3]), [[1, 2]]);
}

#[test]
fn a_member_that_grants_no_permits_is_removed_before_reads_wait_for_it() {
    let mut harness = leader(Options::default());

    assert_eq!(run(&mut harness, 200, &[2]), [[1, 2]]);
    assert_eq!(harness.may_read(), Ok(()));
}

#[test]
fn a_straggler_stays_if_a_minimum_or_the_majority_needs_it() {
    let mut strict = leader(Options { min_insync: 3, ..Options::default() });
    assert!(run(&mut strict, 900, &[2]).is_empty());

    let mut zoned = leader(two_zones());
    zoned.decide(zoned_view(6, &[1, 2, 3]));
    assert!(run(&mut zoned, 900, &[2]).is_empty());

    let mut pair = leader(Options::default());
    pair.decide(view(6, 2, ME, &[1, 3]));
    assert!(run(&mut pair, 900, &[2]).is_empty());
}

#[test]
fn a_flapping_follower_returns_after_its_backoff() {
    let mut harness = leader(Options::default());
    keep_out_follower_3(&mut harness);

    assert_eq!(run(&mut harness, 600, &[2, 3]), [[1, 2, 3]]);
}

#[test]
fn followers_that_stall_in_turn_replace_each_other() {
    let mut harness = leader(Options::default());
    assert_eq!(run(&mut harness, 250, &[2]), [[1, 2]]);
    harness.decide(view(6, 2, ME, &[1, 2]));
    harness.hello(3, 2, 2, &[]);
    harness.ack(3, 2, 2, 0);

    assert!(run(&mut harness, 450, &[3]).is_empty());
    assert_eq!(run(&mut harness, 100, &[3]), [[1, 3]]);
}

#[test]
fn a_follower_in_backoff_replaces_a_member_that_straggles_or_fails() {
    let mut straggling = leader(Options::default());
    keep_out_follower_3(&mut straggling);
    assert_eq!(run(&mut straggling, 250, &[3]), [[1, 3]]);

    let mut failing = leader(Options::default());
    keep_out_follower_3(&mut failing);
    failing.disconnect(2);
    assert_eq!(run(&mut failing, 125, &[3]), [[1, 3]]);
}
