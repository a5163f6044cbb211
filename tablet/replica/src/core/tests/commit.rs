//! When writes are committed and acknowledged (R6, R9, R36).

use super::*;

#[test]
fn interval_sync_commits_unsynced_writes() {
    let mut b = Harness::<NoMutations>::with_identity(stored(1, &[]), |me| {
        me.options.sync = Sync::Interval(100)
    });
    b.elect(5, 2, &[1, 2]);
    b.accept_write().unwrap();
    assert_eq!(acknowledged(&b.ack(2, 2, 1, 1)), Some(1));
}

/// A write that the log rejected leaves no trace.
#[test]
fn offsets_of_revoked_writes_are_reused() {
    let mut b = Harness::new(stored(1, &[1]));
    b.elect(5, 2, &[1, 2]);
    let first = b.accept_write().unwrap();
    let second = b.accept_write().unwrap();
    b.replica.revoke(second);
    b.replica.revoke(first);
    assert_eq!(b.replica.last(), Offset(1));
    assert_eq!(b.replica.base.log.epochs().last(), Some((Epoch(1), Offset(1))));
    assert_eq!(b.accept_write().unwrap().offset, Offset(2));
}

/// A restarted member counts only once it has joined and the in-sync set names its new incarnation (R8).
#[test]
fn only_the_incarnation_in_the_set_counts() {
    let mut b = Harness::new(stored(1, &[]));
    b.elect(5, 2, &[1, 2]);
    let restarted = Incarnation(201);
    b.step(Input::Connected { conn: conn(2), peer: TabletId(2), incarnation: restarted });
    b.hello(2, 2, 2, &[]);
    b.write();
    assert_eq!(b.ack(2, 2, 2, 1), [], "the set names the run before");
    let mut rebound = view(6, 2, ME, &[1, 2]);
    rebound.in_sync[1].incarnation = restarted;
    assert_eq!(acknowledged(&b.decide(rebound)), Some(1));
}

/// R6: a member that joins without entries that it had acknowledged does not count, is marked (R20b), and must be
/// removed.
#[test]
fn member_that_lost_acknowledged_entries_is_untrusted() {
    let mut b = Harness::new(stored(1, &[]));
    b.elect(5, 2, &[1, 2, 3]);
    b.write();
    b.ack(2, 2, 1, 1);

    // Follower 2 returns with an empty log.
    let out = b.hello(2, 2, 2, &[]);
    assert_eq!(proposed(&out), [vec![1, 2, 3]]);
    let mut marked = view(6, 2, ME, &[1, 2, 3]);
    marked.in_sync[1].untrusted = true;
    assert!(
        out.iter()
            .any(|o| matches!(o, Output::Propose { in_sync, .. } if *in_sync == marked.in_sync))
    );

    b.ack(2, 2, 2, 1);
    assert_eq!(acknowledged(&b.ack(3, 2, 1, 1)), None);
    assert_eq!(proposed(&b.decide(marked)), [vec![1, 3]]);
    assert_eq!(acknowledged(&b.decide(view(7, 2, ME, &[1, 3]))), Some(1));

    // The mark disappears with the removal.
    b.hello(2, 2, 3, &[2]);
    assert_eq!(proposed(&b.ack(2, 2, 3, 1)), [vec![1, 3, 2]]);
}

/// R9: a leader that is alone needs a lease.
#[test]
fn lone_leader_needs_a_lease_to_acknowledge_and_read() {
    let mut b = Harness::new(stored(1, &[1]));
    assert!(serves(&b.elect(5, 2, &[1])));
    assert_eq!(b.replica.commit(), Offset(1));

    assert_eq!(b.may_read(), Err(Refusal::LeaseExpired));
    assert_eq!(b.replica.may_acknowledge(b.now), Err(Refusal::LeaseExpired));
    assert_eq!(b.write(), []);

    assert_eq!(b.lease(2000), [Output::Committed(Offset(2)), Output::Acknowledged(Offset(2))]);
    assert_eq!(b.may_read(), Ok(()));
    assert_eq!(acknowledged(&b.write()), Some(3));

    b.now = b.now.plus(ms(2000));
    assert_eq!(b.may_read(), Err(Refusal::LeaseExpired));
    assert_eq!(b.write(), []);
}

/// A leader with responsive followers continues without a lease (R9).
#[test]
fn leader_with_followers_needs_no_lease() {
    let mut b = Harness::new(stored(1, &[]));
    b.elect(5, 2, &[1, 2]);
    b.write();
    assert_eq!(acknowledged(&b.ack(2, 2, 1, 1)), Some(1));
    assert_eq!(b.may_read(), Ok(()));
}

/// Without a lease or progress, waiting writes fail once and new ones are rejected (R9).
#[test]
fn stalled_leader_without_lease_fails_writes() {
    let mut b = Harness::new(stored(1, &[]));
    b.elect(5, 2, &[1, 2]);
    b.write();
    assert!(!b.elapse_with_permits(950, &[2]).contains(&Output::FailWaiting));
    assert!(b.accept_write().is_ok());

    let out = b.elapse_with_permits(500, &[2]);
    assert_eq!(out.iter().filter(|o| **o == Output::FailWaiting).count(), 1, "{out:?}");
    assert_eq!(b.accept_write(), Err(Refusal::LeaseExpired));

    b.lease(100);
    assert!(b.accept_write().is_ok());
    assert!(
        b.elapse_with_permits(150, &[2]).contains(&Output::FailWaiting),
        "the lease came and went"
    );

    // Once its writes commit, the leader accepts new ones without a lease.
    b.sync();
    assert_eq!(acknowledged(&b.ack(2, 2, 1, 3)), Some(3));
    assert!(b.accept_write().is_ok());
}

/// `min_insync` is checked when a write is accepted, and again when it is acknowledged (R36).
#[test]
fn min_insync_is_tested_at_admission_and_at_acknowledgement() {
    let mut b =
        Harness::<NoMutations>::with_identity(stored(1, &[]), |me| me.options.min_insync = 2);
    b.elect(5, 2, &[1, 2]);
    b.lease(5000);
    b.write();
    b.disconnect(2);
    let out = b.decide(view(6, 2, ME, &[1]));
    assert_eq!(out, [Output::Committed(Offset(1))]);
    assert_eq!(b.accept_write(), Err(Refusal::NotEnoughInSync));
    assert_eq!(b.replica.may_acknowledge(b.now), Err(Refusal::NotEnoughInSync));
    assert_eq!(b.may_read(), Ok(()), "reads do not need it");
    assert_eq!(acknowledged(&b.decide(view(7, 2, ME, &[1, 3]))), Some(1));
}

/// A member that has lost entries stays in the set until its removal is decided, but it holds no copy of them (R36).
#[test]
fn untrusted_member_does_not_count_toward_the_minimums() {
    for options in [Options { min_insync: 2, ..Options::default() }, two_zones()] {
        for is_marked_by_meta_group in [false, true] {
            let mut b: Harness = Harness::with_identity(stored(1, &[]), |me| me.options = options);
            b.elect(5, 2, &[1, 3]);
            b.decide(zoned_view(6, &[1, 3]));
            b.write();
            assert_eq!(acknowledged(&b.ack(3, 2, 1, 1)), Some(1));
            if is_marked_by_meta_group {
                let mut marked = zoned_view(7, &[1, 3]);
                marked.in_sync[1].untrusted = true;
                b.decide(marked);
            } else {
                b.hello(3, 2, 2, &[]);
            }
            assert_eq!(b.replica.may_acknowledge(b.now), Err(Refusal::NotEnoughInSync));
            assert_eq!(b.accept_write(), Err(Refusal::NotEnoughInSync));
        }
    }
}
