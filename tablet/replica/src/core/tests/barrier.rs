//! When a new leader starts serving (R10, R11).

use super::*;

/// Even an empty log needs an explicit confirmation.
#[test]
fn an_empty_log_is_confirmed_like_any_other() {
    let mut b = Harness::new(Stored::default());
    b.decide(view(5, 1, ME, &[1, 2]));
    b.sync();
    b.connect(2);
    b.hello(2, 1, 1, &[]);
    assert!(!b.replica.serving());
    assert_eq!(b.ack(2, 1, 1, 0), [Output::Serving { epoch: Epoch(1), start: Offset(0) }]);
}

/// A committed removal of the unconfirmed member also completes the barrier.
#[test]
fn barrier_does_not_wait_for_a_removed_member() {
    let mut b = Harness::new(stored(1, &[1]));
    b.elect(5, 2, &[1, 2]);
    let mut b = Harness::new(stored(1, &[1]));
    b.decide(view(5, 2, ME, &[1, 2, 3]));
    b.sync();
    b.connect(2);
    b.hello(2, 2, 1, &[1]);
    assert_eq!(b.ack(2, 2, 1, 1), []);
    assert_eq!(proposed(&b.elapse_with_permits(1000, &[2])), [vec![1, 2]]);
    assert!(!b.replica.serving(), "proposed is not committed");
    assert!(serves(&b.decide(view(6, 2, ME, &[1, 2]))));
}

/// The leader waits for the permits that it granted as a follower, but not for those granted after it left the epoch
/// (R11).
#[test]
fn leader_waits_for_its_last_grant_as_follower() {
    let mut b = Harness::new(stored(1, &[1]));
    b.follow(2, 2, 1);
    b.grants.grant(TabletId(2), Millis(LATER + 100));

    b.now = Millis(LATER + 150);
    let left = sent_to_leader(2, ToLeader::Left { epoch: Epoch(3) });
    assert_eq!(b.decide(view(8, 3, 3, &[1, 3])), [left]);

    // The two tablets lead other partitions, so they keep granting each other permits.
    b.grants.grant(TabletId(2), Millis(LATER + 390));
    b.now = Millis(LATER + 400);
    assert!(!serves(&b.elect(9, 4, &[1])));

    b.now = Millis(LATER + 100 + 329);
    assert_eq!(b.step(Input::Tick), []);
    b.now = Millis(LATER + 100 + 330);
    assert!(serves(&b.step(Input::Tick)));
}

/// Closing a connection stops further grants, but the earlier ones must still expire.
#[test]
fn leader_waits_for_grants_on_a_closed_connection() {
    let mut b = Harness::new(stored(1, &[1]));
    b.follow(2, 2, 1);
    b.grants.grant(TabletId(2), Millis(LATER + 100));
    b.now = Millis(LATER + 120);
    b.disconnect(2);
    b.now = Millis(LATER + 200);
    assert!(!serves(&b.elect(9, 3, &[1])));
    assert!(!serves(&b.elapse(200)));
    assert!(serves(&b.elapse(50)));
}

/// After a restart, the grants of the previous incarnation are unknown.
#[test]
fn restarted_leader_waits_for_all_possible_grants() {
    let mut b = Harness::new(stored(1, &[1]));
    b.now = Millis(START + 10);
    assert!(!serves(&b.elect(9, 2, &[1])));
    assert!(!serves(&b.elapse(300)));
    assert!(serves(&b.elapse(50)));
}

/// A newly created replica has granted no permits.
#[test]
fn new_partition_is_served_immediately() {
    let mut b = Harness::new(Stored::default());
    let me = b.replica.base.me.clone();
    b.replica = Replica::new(me, Stored::default(), Millis(LATER));
    assert!(serves(&b.elect(9, 1, &[1])));
}

/// A leader that has surrendered no longer reads, but other tablets still may (R12).
#[test]
fn grants_to_a_surrendered_leader_are_not_awaited() {
    for (surrendered, at_once) in [(None, false), (Some(2), true), (Some(3), false)] {
        let mut b = Harness::new(stored(1, &[1]));
        b.follow(2, 2, 1);
        b.grants.grant(TabletId(2), Millis(LATER));
        let mut decided = view(9, 3, ME, &[1]);
        decided.surrendered = surrendered.map(TabletId);
        b.decide(decided);
        assert_eq!(serves(&b.sync()), at_once, "{surrendered:?}");
    }
}
