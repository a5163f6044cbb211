//! Replicas that need a snapshot because the leader's log no longer has their next entries, their log diverges inside
//! their snapshot, or they are corrupt (R29, R30).

use super::*;

fn stop_ship(follower: u32) -> Output {
    Output::StopShip(conn(follower))
}

fn lead_sent(follower: u32, epoch: u64) -> Output {
    sent_to_follower(follower, ToFollower::Lead { epoch: Epoch(epoch) })
}

fn need_snapshot(epoch: u64, nonce: u64, common: u64, offset: u64) -> ToFollower {
    let common = Offset(common);
    let offset = Offset(offset);
    ToFollower::NeedSnapshot { epoch: Epoch(epoch), nonce, common, offset, unclean: false }
}

fn fetch(leader: u32, common: u64, offset: u64) -> Output {
    let peer = TabletId(leader);
    let incarnation = incarnation_of(leader);
    Output::FetchSnapshot { peer, incarnation, common: Offset(common), offset: Offset(offset) }
}

fn is_quarantined(out: &[Output]) -> bool {
    matches!(out, [Output::Quarantined(_)])
}

/// A leader in epoch 4 with four entries, the first two of which are only in its snapshot. Tablet 2 is not in the set.
fn leader() -> Harness {
    let floor = Offset(2);
    let mut b = Harness::new(Stored { floor, snapshot: floor, ..stored(2, &[1, 1, 2, 2]) });
    b.elect(9, 4, &[1, 3]);
    b.connect(2);
    b
}

/// Delivers a `Hello` that requests a rebuild.
fn request_rebuild(b: &mut Harness, follower: u32, nonce: u64, epochs: &[u64]) -> Vec<Output> {
    let (history, last) = log(epochs);
    b.receive_from_follower(
        follower,
        ToLeader::Hello { epoch: Epoch(4), nonce, history, last, rebuild: true },
    )
}

#[test]
fn follower_below_the_log_floor_needs_a_snapshot() {
    let mut b = leader();
    let out = b.hello(2, 4, 7, &[1, 1]);
    assert!(out.contains(&Output::Ship {
        conn: conn(2),
        from: Offset(3),
        prev: (Offset(2), Epoch(1))
    }));
    let out = b.hello(2, 4, 8, &[1]);
    assert_eq!(out, [stop_ship(2), sent_to_follower(2, need_snapshot(4, 8, 1, 2))]);
    assert_eq!(b.ack(2, 4, 8, 1), [], "it has not joined");
    assert_eq!(b.elapse_with_permits(450, &[2, 3]), []);
    assert_eq!(
        b.elapse_with_permits(50, &[2, 3]),
        [lead_sent(2, 4)],
        "asked again, should the answer be lost"
    );
}

/// An electable replica must keep its data, so it is removed from the in-sync set first.
#[test]
fn member_is_removed_before_it_is_rebuilt() {
    let floor = Offset(2);
    let mut b = Harness::new(Stored { floor, snapshot: floor, ..stored(2, &[1, 1, 2, 2]) });
    b.elect(9, 4, &[1, 2, 3]);

    let out = request_rebuild(&mut b, 2, 7, &[1, 1, 2]);
    assert_eq!(proposed(&out), [vec![1, 2, 3]], "with a mark on it");
    assert_eq!(out[0], stop_ship(2));
    assert_eq!(out.len(), 2, "{out:?}");

    let mut marked = view(10, 4, ME, &[1, 2, 3]);
    marked.in_sync[1].untrusted = true;
    assert_eq!(proposed(&b.decide(marked)), [vec![1, 3]]);

    // The removal is pending: it may never take effect.
    assert_eq!(request_rebuild(&mut b, 2, 8, &[1, 1, 2]), [stop_ship(2)]);

    b.decide(view(11, 4, ME, &[1, 3]));
    let out = request_rebuild(&mut b, 2, 9, &[1, 1, 2]);
    assert_eq!(out, [stop_ship(2), sent_to_follower(2, need_snapshot(4, 9, 3, 2))]);
}

/// A pending addition counts as a member.
#[test]
fn candidate_is_not_rebuilt() {
    let mut b = leader();
    b.hello(2, 4, 7, &[1, 1, 2, 2]);
    b.permit(2);
    assert_eq!(proposed(&b.ack(2, 4, 7, 4)), [vec![1, 3, 2]]);
    assert_eq!(request_rebuild(&mut b, 2, 8, &[1, 1, 2, 2]), [stop_ship(2)]);
}

/// H37: a follower that needs entries which the log no longer has joins again; followers ahead of it are not disturbed.
#[test]
fn followers_below_a_new_floor_rejoin() {
    let mut b = leader();
    b.hello(2, 4, 7, &[1, 1]);
    b.ack(2, 4, 7, 3);
    assert_eq!(b.step(Input::Floor(Offset(3))), [], "it has that much");
    assert_eq!(b.step(Input::Floor(Offset(4))), [stop_ship(2), lead_sent(2, 4)]);
    assert_eq!(b.ack(2, 4, 7, 4), [], "of the joining that is over");
    let out = b.hello(2, 4, 8, &[1, 1, 2]);
    assert_eq!(out, [stop_ship(2), sent_to_follower(2, need_snapshot(4, 8, 3, 4))]);
    assert_eq!(b.step(Input::Floor(Offset(1))), [], "it never goes back");
    assert_eq!(b.hello(2, 4, 9, &[1, 1, 2]).len(), 2);
}

/// Returns a follower in epoch 3 that has sent `Hello`, and its nonce.
fn after_hello(stored: Stored) -> (Harness, u64) {
    let mut b = Harness::new(stored);
    b.lead(2, 3);
    let nonce = nonce_of(&b.sync()).unwrap();
    (b, nonce)
}

#[test]
fn follower_fetches_a_snapshot_on_need_snapshot() {
    let (mut b, nonce) = after_hello(stored(2, &[1, 2, 2]));
    assert!(!b.replica.awaits_snapshot());

    assert_eq!(b.receive_from_leader(2, need_snapshot(3, nonce, 1, 9)), [fetch(2, 1, 9)]);
    assert!(b.replica.awaits_snapshot());
    assert_eq!(b.receive_from_leader(2, need_snapshot(3, nonce, 1, 9)), [], "said once");
    assert_eq!(b.records(2, 3, (3, 2), &[3], 3), [], "it has not joined");
    assert_eq!(b.replica.last(), Offset(3), "nothing is cut");

    // The leader resends `Lead`, and then replies to the new `Hello`.
    let new_nonce = nonce_of(&b.lead(2, 3)).unwrap();
    assert!(!b.replica.awaits_snapshot());
    assert_eq!(
        b.receive_from_leader(2, need_snapshot(3, nonce, 1, 9)),
        [],
        "of the joining before"
    );
    assert_eq!(b.receive_from_leader(2, need_snapshot(3, new_nonce, 1, 12)), [fetch(2, 1, 12)]);
    assert!(b.replica.awaits_snapshot());
}

/// The reply is ignored if it comes from another epoch, incarnation or connection (R3).
#[test]
fn need_snapshot_is_accepted_only_from_the_joined_leader() {
    let (mut b, nonce) = after_hello(stored(2, &[1, 2, 2]));
    assert_eq!(b.receive_from_leader(2, need_snapshot(2, nonce, 1, 9)), [], "an earlier epoch");
    assert_eq!(
        b.receive_from_leader(2, need_snapshot(4, nonce, 1, 9)),
        [],
        "one that was not joined"
    );
    assert_eq!(b.receive_from_leader(3, need_snapshot(3, nonce, 1, 9)), [], "another tablet");
    assert_eq!(
        b.receive_from_leader_on(2, Conn(22), need_snapshot(3, nonce, 1, 9)),
        [],
        "another connection"
    );
    let peer = TabletId(2);
    let incarnation = Incarnation(999);
    let message = need_snapshot(3, nonce, 1, 9);
    let out = b.step(Input::FromLeader { conn: conn(2), peer, incarnation, message });
    assert_eq!(out, [], "another run");
    assert!(!b.replica.awaits_snapshot());
}

/// The former leader's reply no longer applies, because the next leader may rely on this replica.
#[test]
fn a_later_epoch_ends_the_wait_for_a_snapshot() {
    let (mut b, nonce) = after_hello(stored(2, &[1, 2, 2]));
    b.receive_from_leader(2, need_snapshot(3, nonce, 1, 9));
    b.decide(view(9, 4, 3, &[3]));
    assert!(!b.replica.awaits_snapshot());
    let (mut b, nonce) = after_hello(stored(2, &[1, 2, 2]));
    b.receive_from_leader(2, need_snapshot(3, nonce, 1, 9));
    b.lead(3, 4);
    assert!(!b.replica.awaits_snapshot());
    let nonce = nonce_of(&b.sync()).unwrap();
    assert_eq!(
        b.common_point(3, 4, nonce, 3),
        [ack_of(3, 4, nonce, 3)],
        "its log reaches far enough"
    );
}

/// Committed entries are not discarded just because a leader lacks them (R4).
#[test]
fn follower_keeps_committed_entries_that_the_leader_lacks() {
    let (mut b, nonce) = after_hello(Stored { commit: Offset(2), ..stored(2, &[1, 2, 2]) });
    assert!(is_quarantined(&b.receive_from_leader(2, need_snapshot(3, nonce, 1, 9))));
    assert!(!b.replica.awaits_snapshot());
    assert_eq!(b.lead(2, 3), [], "it takes no part any more");
    // An unclean election may roll them back (R16).
    let (mut b, nonce) = after_hello(Stored { commit: Offset(2), ..stored(2, &[1, 2, 2]) });
    let common = Offset(1);
    let offset = Offset(9);
    let unclean =
        ToFollower::NeedSnapshot { epoch: Epoch(3), nonce, common, offset, unclean: true };
    assert_eq!(b.receive_from_leader(2, unclean), [fetch(2, 1, 9)]);
}

/// A snapshot cannot be truncated, so after an unclean election it is replaced.
#[test]
fn log_that_diverges_inside_the_snapshot_is_rebuilt() {
    let (mut b, nonce) = after_hello(Stored { snapshot: Offset(2), ..stored(2, &[1, 2, 2]) });
    let point = |nonce, offset| ToFollower::CommonPoint {
        epoch: Epoch(3),
        nonce,
        offset: Offset(offset),
        unclean: true,
    };
    let out = b.receive_from_leader(2, point(nonce, 1));
    let [Output::SendLeader(_, ToLeader::Hello { nonce, rebuild: true, .. })] = out.as_slice()
    else {
        panic!("{out:?}");
    };
    assert_eq!(b.receive_from_leader(2, point(*nonce, 1)), [], "the log is of no use");
    assert_eq!(b.receive_from_leader(2, need_unclean(*nonce)), [fetch(2, 1, 0)]);
    assert_eq!(b.replica.last(), Offset(3), "nothing was cut");

    let (mut b, nonce) = after_hello(Stored { snapshot: Offset(2), ..stored(2, &[1, 2, 2]) });
    let cut = Output::Truncate { write: Write(2), to: Offset(2) };
    assert_eq!(b.receive_from_leader(2, point(nonce, 2)), [cut], "behind the snapshot it is cut");
}

fn need_unclean(nonce: u64) -> ToFollower {
    let common = Offset(1);
    let offset = Offset(0);
    ToFollower::NeedSnapshot { epoch: Epoch(3), nonce, common, offset, unclean: true }
}

/// A corrupt replica syncs the epoch before it sends anything, and then only requests a snapshot (R30).
#[test]
fn corrupt_replica_requests_a_rebuild() {
    let mut b = Harness::new(Stored { corrupt: true, ..stored(2, &[1, 2, 2]) });
    let store =
        Output::StoreEpoch { write: Write(1), epoch: Epoch(3), first: Offset(4), leads: false };
    assert_eq!(b.lead(2, 3), [store]);

    let out = b.sync();
    let [Output::SendLeader(_, ToLeader::Hello { nonce, rebuild: true, .. })] = out.as_slice()
    else {
        panic!("{out:?}");
    };
    let nonce = *nonce;

    assert_eq!(b.common_point(2, 3, nonce, 3), [], "it neither joins nor acknowledges");
    assert_eq!(b.records(2, 3, (3, 2), &[3], 3), []);
    assert!(!b.replica.awaits_snapshot());

    assert_eq!(b.receive_from_leader(2, need_snapshot(3, nonce, 3, 0)), [fetch(2, 3, 0)]);
    assert!(b.replica.awaits_snapshot());
}

/// A corrupt replica never leads, and keeps its data until there is a leader to rebuild it (R30).
#[test]
fn corrupt_replica_without_a_leader_waits() {
    let mut b = Harness::new(Stored { corrupt: true, ..stored(2, &[1, 2, 2]) });
    assert_eq!(b.decide(view(9, 3, ME, &[1])), []);
    assert!(!b.replica.leads() && !b.replica.awaits_snapshot());
    assert_eq!(b.elapse(2000), []);
    assert_eq!(b.may_read(), Err(Refusal::Quarantined));
    assert_eq!(
        b.lead(2, 2),
        [sent_to_leader(2, ToLeader::Left { epoch: Epoch(3) })],
        "a former leader is refused"
    );
}

#[test]
fn diverged_replica_stays_diverged_after_a_core_restart() {
    let contradicted = Some(Epoch(3));
    let contradicted = Stored { diverged_in: contradicted, corrupt: true, ..stored(2, &[1, 2, 2]) };
    let mut b = Harness::new(contradicted);
    assert_eq!(b.lead(2, 3), []);
    assert_eq!(b.may_read(), Err(Refusal::Quarantined));
}

/// Returns a diverged replica with three entries, two of them committed. The leader of epoch 3, tablet 2, has only the
/// first.
fn diverged_replica() -> Harness {
    let (mut b, nonce) = after_hello(Stored { commit: Offset(2), ..stored(2, &[1, 2, 2]) });
    assert!(is_quarantined(&b.common_point(2, 3, nonce, 1)));
    assert_eq!(b.replica.diverged_epoch(), Some(Epoch(3)));
    assert_eq!(b.may_read(), Err(Refusal::Quarantined));
    b
}

/// A diverged replica serves immediately if an operator elects it (R4, R16).
#[test]
fn diverged_replica_serves_when_elected() {
    let mut b = diverged_replica();
    b.lease(2000);
    let mut elected = view(9, 4, ME, &[ME]);
    elected.surrendered = Some(TabletId(2));
    let out = b.decide(elected);
    assert_eq!(out[0], Output::TakesPart);
    assert!(serves(&b.sync()));
    assert_eq!((b.may_read(), b.replica.commit()), (Ok(()), Offset(3)));
    b.write();
    assert_eq!(b.replica.commit(), Offset(4));
}

/// Divergence applies to one leader only. The next leader may have all entries, or lack the same ones (R4).
#[test]
fn diverged_replica_rejoins_in_a_new_epoch() {
    let mut b = diverged_replica();
    assert_eq!(b.lead(2, 3), [], "the same epoch");
    assert_eq!(b.lead(3, 4)[0], Output::TakesPart);
    let nonce = nonce_of(&b.sync()).expect("it joins");
    assert_eq!(b.common_point(3, 4, nonce, 3), [ack_of(3, 4, nonce, 3)]);

    let mut b = diverged_replica();
    assert_eq!(b.decide(view(9, 4, 3, &[3]))[0], Output::TakesPart);
    b.lead(3, 4);
    let nonce = nonce_of(&b.sync()).expect("it joins");
    assert!(is_quarantined(&b.common_point(3, 4, nonce, 1)));
    assert_eq!(b.replica.diverged_epoch(), Some(Epoch(4)));
}

/// Replication continues from the end of the installed snapshot.
#[test]
fn an_installed_snapshot_is_joined_at_its_end() {
    let floor = Offset(3);
    let (mut b, nonce) = after_hello(Stored { floor, snapshot: floor, ..stored(2, &[1, 2, 2]) });
    assert_eq!(b.replica.commit(), Offset(3), "a snapshot holds what is committed");
    assert_eq!(b.common_point(2, 3, nonce, 3), [ack_of(2, 3, nonce, 3)]);
    assert_eq!(
        b.records(2, 3, (3, 2), &[3], 3),
        [Output::Append { write: Write(2), from: 0, to: 1 }]
    );
    assert_eq!(b.sync(), [ack_of(2, 3, nonce, 4)]);
}
