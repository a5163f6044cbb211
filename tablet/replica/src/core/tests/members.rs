//! R7, R8: which replicas a leader proposes to add and to remove, and how often.

use super::*;

fn leader(in_sync: &[u32]) -> Harness {
    let mut b = Harness::new(stored(1, &[1]));
    b.elect(5, 2, in_sync);
    b
}

fn verdict(b: &mut Harness, version: u64, in_sync: &[u32], applied: bool) -> Vec<Output> {
    b.step(Input::Verdict { expected: Version(version), in_sync: members(in_sync), applied })
}

/// The proposal is immediate, and names the version that it replaces (H39).
#[test]
fn disconnected_member_is_proposed_for_removal_immediately() {
    let mut b = leader(&[1, 2, 3]);
    let propose = Output::Propose {
        epoch: Epoch(2),
        expected: Version(5),
        in_sync: members(&[1, 2]),
        eligibility: EligibilityChange { revoked: vec![TabletId(3)], commit_limit: None },
    };
    assert_eq!(b.disconnect(3), [propose]);
}

#[test]
fn member_that_never_connects_is_removed_after_the_lag() {
    let mut b = Harness::new(stored(1, &[1]));
    b.decide(view(5, 2, ME, &[1, 2]));
    b.sync();
    assert_eq!(b.elapse(950), []);
    assert_eq!(proposed(&b.elapse(50)), [vec![1]]);
}

/// A retransmission while connecting does not extend the timeout.
#[test]
fn only_a_distant_member_gets_more_time_to_join() {
    for (round_trip_ms, timeout_ms) in [(0, 1000), (200, 2600), (1001, 1000)] {
        let mut b = Harness::new(stored(1, &[1]));
        b.decide(view(5, 2, ME, &[1, 2]));
        b.sync();
        b.lags.record_round_trip(TabletId(2), ms(round_trip_ms), &Timing::REAL);
        assert_eq!(b.elapse(timeout_ms - 50), []);
        assert_eq!(proposed(&b.elapse(50)), [vec![1]]);
    }
}

#[test]
fn a_distant_member_that_has_joined_gets_no_more_time() {
    let mut b = leader(&[1, 2]);
    b.lags.record_round_trip(TabletId(2), ms(200), &Timing::REAL);
    b.elapse_with_permits(100, &[2]);
    b.write();
    assert_eq!(proposed(&b.elapse_with_permits(1100, &[2])), [vec![1]]);
}

/// A follower is behind if it lacks an entry for too long, not if it lacks the latest one.
#[test]
fn a_member_that_lags_is_removed_after_the_lag() {
    let mut b = leader(&[1, 2, 3]);
    for offset in 2..40 {
        b.write();
        b.ack(2, 2, 1, offset);
        b.ack(3, 2, 1, offset - 1);
        assert_eq!(proposed(&b.elapse_with_permits(50, &[2, 3])), [] as [Vec<u32>; 0]);
    }
    b.ack(3, 2, 1, 39);
    b.elapse_with_permits(100, &[2, 3]);
    b.write();
    b.ack(2, 2, 1, 40);
    assert_eq!(proposed(&b.elapse_with_permits(1000, &[2, 3])), [] as [Vec<u32>; 0]);
    assert_eq!(proposed(&b.elapse_with_permits(100, &[2, 3])), [vec![1, 2]]);
}

/// A hung follower stalls reads: it is removed even if nothing is written.
#[test]
fn unresponsive_member_is_removed_and_added_when_it_responds() {
    let mut b = leader(&[1, 2, 3]);
    assert!(!b.replica.idle(), "it watches");
    assert_eq!(b.elapse_with_permits(950, &[2]), []);
    assert_eq!(proposed(&b.elapse_with_permits(50, &[2])), [vec![1, 2]]);
    b.decide(view(6, 2, ME, &[1, 2]));
    let hung = proposed(&b.elapse_with_permits(2000, &[2]));
    assert_eq!(hung, [] as [Vec<u32>; 0], "whatever it acknowledged before");
    b.hello(3, 2, 2, &[1]);
    b.ack(3, 2, 2, 1);
    assert_eq!(proposed(&b.elapse_with_permits(50, &[2, 3])), [vec![1, 2, 3]]);
}

#[test]
fn members_that_receive_a_large_message_stay_unless_another_one_keeps_up() {
    let receive = |b: &mut Harness, heard: &[u32]| {
        b.permits.note_receiving(conn(3), b.now);
        proposed(&b.elapse_with_permits(250, heard))
    };
    let mut last = leader(&[1, 3]);
    last.write();
    assert!((0..40).all(|_| receive(&mut last, &[]).is_empty()));
    assert_eq!(
        proposed(&last.elapse_with_permits(1000, &[])),
        [vec![1]],
        "the transfer has stalled"
    );

    let mut spare = leader(&[1, 2, 3]);
    assert_eq!((0..4).flat_map(|_| receive(&mut spare, &[2])).collect::<Vec<_>>(), [vec![1, 2]]);
}

/// Thousands of idle partitions must cost almost nothing.
#[test]
fn quiescent_leader_needs_ticks_only_if_a_follower_may_be_unresponsive() {
    let mut b = leader(&[1, 2, 3]);
    assert_eq!(b.elapse_with_permits(100, &[2, 3]), []);
    assert!(!b.replica.wants_tick(false) && b.replica.wants_tick(true));
    b.write();
    assert!(b.replica.wants_tick(false), "followers may fall behind");
}

/// A tablet's quiescent leaders cost no more while another tablet is down.
#[test]
fn leader_is_quiescent_while_a_non_member_is_down() {
    let mut b = leader(&[1, 2, 3]);
    b.step(Input::Disconnected(conn(3)));
    assert_eq!(b.elapse_with_permits(100, &[2]), []);
    assert!(b.replica.wants_tick(false), "its removal is proposed");
    b.decide(view(6, 2, ME, &[1, 2]));
    assert_eq!(b.elapse_with_permits(100, &[2]), []);
    assert!(!b.replica.wants_tick(false));
}

/// This holds however long the leader has been quiescent.
#[test]
fn quiescent_leader_removes_an_unresponsive_member() {
    let mut b = leader(&[1, 2, 3]);
    assert_eq!(b.elapse_with_permits(100, &[2, 3]), []);
    let timing = Timing::default();
    for _ in 0..1000 {
        b.now = b.now.plus(ms(25));
        [2, 3].into_iter().for_each(|f| b.permit(f));
        b.lags.tick::<NoMutations>(b.now, TICK, &timing);
        assert!(!b.permits.is_any_stale([conn(2), conn(3)].into_iter(), b.now, &timing));
    }
    assert_eq!(b.elapse_with_permits(950, &[2]), []);
    assert!(b.permits.is_any_stale([conn(2), conn(3)].into_iter(), b.now, &timing));
    assert_eq!(proposed(&b.elapse_with_permits(50, &[2])), [vec![1, 2]]);
}

/// Time in which this process did not run does not count.
#[test]
fn a_pause_of_the_leader_itself_removes_nobody() {
    let mut b = leader(&[1, 2, 3]);
    b.now = b.now.plus(ms(5000));
    assert_eq!(b.step(Input::Tick), []);
    assert_eq!(b.elapse(900), []);
    assert_eq!(proposed(&b.elapse(100)), [vec![1]]);
}

/// The meta group has marked the member as untrusted (R14).
#[test]
fn untrusted_member_is_removed_immediately() {
    let mut b = leader(&[1, 2, 3]);
    let mut decided = view(6, 2, ME, &[1, 2, 3]);
    decided.in_sync[2].untrusted = true;
    assert_eq!(proposed(&b.decide(decided)), [vec![1, 2]]);
}

/// R7: there is one proposal at a time, unchanged until the version changes. A timeout changes nothing.
#[test]
fn proposal_is_resent_unchanged() {
    let mut b = leader(&[1, 2, 3]);
    let first = b.disconnect(3);
    assert_eq!(b.disconnect(2), [], "one at a time");
    assert_eq!(b.elapse(450), []);
    assert_eq!(b.elapse(50), first);
    assert_eq!(b.elapse(500), first);
    assert_eq!(verdict(&mut b, 5, &[1, 2], true), [], "its view is to come");
    assert_eq!(proposed(&b.decide(view(6, 2, ME, &[1, 2]))), [vec![1]]);
}

/// Writes wait for a removal, so it must not wait for the next retry after the nameservers have changed their leader.
#[test]
fn proposal_is_resent_to_a_new_nameserver_immediately() {
    let mut b = leader(&[1, 2, 3]);
    assert_eq!(b.step(Input::NameserverChanged), []);
    let first = b.disconnect(3);
    assert_eq!(b.step(Input::NameserverChanged), first);
    assert_eq!(verdict(&mut b, 5, &[1, 2], false), []);
    assert_eq!(b.step(Input::NameserverChanged), [], "a rejected proposal is not pending");
}

/// A rejection ends the proposal that it answers, and no other.
#[test]
fn rejected_proposal_is_retried_after_a_delay() {
    let mut b = leader(&[1, 2, 3]);
    let first = b.disconnect(3);
    assert_eq!(verdict(&mut b, 4, &[1, 2], false), []);
    assert_eq!(verdict(&mut b, 5, &[1, 3], false), []);
    assert_eq!(b.elapse_with_permits(500, &[2]), first, "still open, and repeated");
    assert_eq!(verdict(&mut b, 5, &[1, 2], false), []);
    assert_eq!(b.elapse_with_permits(450, &[2]), []);
    assert_eq!(b.elapse_with_permits(50, &[2]), first);
}

/// H5: after an answer to an earlier proposal, a candidate that may be in the set by now must still count.
#[test]
fn a_late_rejection_of_another_set_does_not_close_an_addition() {
    let mut b = leader(&[1, 2]);
    b.connect(3);
    b.permit(3);
    b.hello(3, 2, 1, &[1]);
    b.ack(3, 2, 1, 1);
    assert_eq!(verdict(&mut b, 5, &[1], false), []);
    b.write();
    b.ack(2, 2, 1, 2);
    assert_eq!(acknowledged(&b.elapse_with_permits(200, &[2, 3])), None, "3 counts");
    assert_eq!(
        acknowledged(&verdict(&mut b, 5, &[1, 2, 3], false)),
        Some(2),
        "3 never comes by this one"
    );
}

/// A follower is added only after the barrier, if it has all committed entries, is reachable and is not held. The
/// proposal names the incarnation that joined (R8).
#[test]
fn follower_is_added_once_it_reaches_the_commit_offset() {
    let mut b = leader(&[1, 2]);
    b.write();
    b.ack(2, 2, 1, 2);

    let incarnation = Incarnation(301);
    b.step(Input::Connected { conn: conn(3), peer: TabletId(3), incarnation });
    b.hello(3, 2, 1, &[1]);
    b.permit(3);
    assert_eq!(b.ack(3, 2, 1, 1), [], "behind");

    let added = Member { tablet: TabletId(3), incarnation, untrusted: false };
    let in_sync = vec![member(1), member(2), added];
    let propose = Output::Propose {
        epoch: Epoch(2),
        expected: Version(5),
        in_sync,
        eligibility: EligibilityChange::default(),
    };
    assert_eq!(b.ack(3, 2, 1, 2), [propose]);

    let mut b = leader(&[1, 2]);
    let mut view_with_hold = view(6, 2, ME, &[1, 2]);
    view_with_hold.held = vec![TabletId(3)];
    b.decide(view_with_hold);
    b.connect(3);
    b.permit(3);
    b.hello(3, 2, 1, &[1]);
    assert_eq!(b.ack(3, 2, 1, 1), [], "held");

    b.decide(view(7, 2, ME, &[1, 2]));
    b.hello(3, 2, 2, &[1]);
    assert_eq!(proposed(&b.ack(3, 2, 2, 1)), [vec![1, 2, 3]]);
}

/// A leader that misses views does not see that a replica was deleted and recreated. The new replica is empty, although
/// the connection is the same (R8).
#[test]
fn recreated_replica_does_not_inherit_acknowledgements() {
    let mut b = leader(&[1, 2, 3]);
    let out = b.decide(view(9, 2, ME, &[1, 2]));
    assert!(out.contains(&sent_to_follower(3, ToFollower::Lead { epoch: Epoch(2) })), "{out:?}");
    assert_eq!(b.ack(3, 2, 1, 1), [], "it comes from the former one");
    assert_eq!(proposed(&b.elapse_with_permits(3000, &[2, 3])), [] as [Vec<u32>; 0]);
    let out = b.hello(3, 2, 2, &[]);
    let from = Offset(1);
    assert!(
        out.contains(&Output::Ship { conn: conn(3), from, prev: Default::default() }),
        "{out:?}"
    );
    assert_eq!(b.ack(3, 2, 2, 0), []);
    assert_eq!(proposed(&b.ack(3, 2, 2, 1)), [vec![1, 2, 3]]);
}

#[test]
fn nobody_is_added_before_the_barrier() {
    let mut b = Harness::new(stored(1, &[1]));
    b.decide(view(5, 2, ME, &[1, 2]));
    b.sync();
    b.connect(2);
    b.connect(3);
    b.permit(3);
    b.hello(3, 2, 1, &[1]);
    assert_eq!(b.ack(3, 2, 1, 1), []);
    b.hello(2, 2, 1, &[1]);
    assert_eq!(proposed(&b.ack(2, 2, 1, 1)), [vec![1, 2, 3]]);
}

/// The follower is always one entry behind, as a distant one would be.
#[test]
fn commits_wait_for_a_follower_that_is_about_to_join_but_not_for_long() {
    for responds in [true, false] {
        let mut b = leader(&[1, 2]);
        b.write();
        b.ack(2, 2, 1, 2);
        b.connect(3);
        b.permit(3);
        b.hello(3, 2, 1, &[1]);
        b.ack(3, 2, 1, 1);

        b.write();
        assert_eq!(acknowledged(&b.ack(2, 2, 1, 3)), None);
        if responds {
            assert_eq!(proposed(&b.ack(3, 2, 1, 2)), [vec![1, 2, 3]]);
        } else {
            assert_eq!(acknowledged(&b.elapse_with_permits(150, &[2, 3])), Some(3));
        }
    }
}

/// If a follower knows of a higher epoch, no proposal in this one can succeed.
#[test]
fn a_leader_that_is_superseded_proposes_nothing() {
    let mut b = leader(&[1, 2, 3]);
    b.left(3, 3);
    assert_eq!(b.disconnect(2), []);
    assert_eq!(b.elapse(3000), [] as [Output; 0]);
}

/// Nothing is shipped to a replica that was removed from the partition.
#[test]
fn shipping_to_a_deleted_replica_stops() {
    let mut b = leader(&[1, 2]);
    b.connect(3);
    b.hello(3, 2, 1, &[1]);
    let mut without = view(6, 2, ME, &[1, 2]);
    without.replicas.pop();
    assert_eq!(b.decide(without), [Output::StopShip(conn(3))]);
    assert_eq!(b.replica.followers().count(), 1);
}

/// A leader without followers or pending work needs no ticks.
#[test]
fn a_leader_alone_is_idle() {
    let mut b = leader(&[1]);
    assert!(!b.replica.idle(), "what it inherited is not acknowledged without a lease");
    b.lease(2000);
    assert!(b.replica.idle());
    b.accept_write().unwrap();
    assert!(!b.replica.idle());
    b.sync();
    assert!(b.replica.idle());
    b.connect(2);
    assert!(!b.replica.idle());
}
