//! Which replica leads, and when it may announce that (R1, R2, R7).

use super::*;

fn store(write: u64, epoch: u64, first: u64, leads: bool) -> Output {
    Output::StoreEpoch { write: Write(write), epoch: Epoch(epoch), first: Offset(first), leads }
}

/// No message is sent in an epoch before the epoch is synced (R1, R2).
#[test]
fn leader_announces_itself_after_its_epoch_is_synced() {
    let mut b = Harness::new(stored(1, &[1, 1]));
    assert_eq!(b.decide(view(5, 2, ME, &[1, 2])), [store(1, 2, 3, true)]);
    assert!(b.replica.leads() && !b.replica.serving());
    assert_eq!(b.connect(2), []);
    assert_eq!(b.synced(1), [sent_to_follower(2, ToFollower::Lead { epoch: Epoch(2) })]);
    assert_eq!(b.connect(3), [sent_to_follower(3, ToFollower::Lead { epoch: Epoch(2) })]);
}

/// A follower also waits for the sync, but replies immediately in an epoch that it has already stored (R2, R4).
#[test]
fn a_follower_answers_when_the_epoch_is_synced() {
    let mut b = Harness::new(stored(1, &[1, 1]));
    assert_eq!(b.lead(2, 2), [store(1, 2, 3, false)]);
    assert_eq!(b.lead(2, 2), [], "told again before the disk is done");
    let (history, last) = log(&[1, 1]);
    let hello = |nonce| ToLeader::Hello {
        epoch: Epoch(2),
        nonce,
        history: history.clone(),
        last,
        rebuild: false,
    };
    let out = b.synced(1);
    let nonce = nonce_of(&out).unwrap();
    assert_eq!(out, [sent_to_leader(2, hello(nonce))]);
    let out = b.receive_from_leader_on(2, Conn(22), ToFollower::Lead { epoch: Epoch(2) });
    assert_eq!(
        out,
        [Output::SendLeader(Conn(22), hello(nonce + 1))],
        "another connection is joined anew"
    );
}

/// Leadership belongs to one incarnation, so a restarted tablet needs a new epoch (R1, H3).
#[test]
fn restarted_leader_needs_a_new_epoch() {
    let mut b = Harness::new(stored(5, &[5]));
    let mut former = view(9, 5, ME, &[1, 2]);
    former.leader_incarnation = Incarnation(7);
    assert_eq!(b.decide(former.clone()), []);
    assert!(!b.replica.leads());
    assert_eq!(b.replica.leader(), None, "it would be this tablet, and is not");

    // These views are late or duplicates: the epoch is already stored, or the view names an earlier incarnation.
    former.version = Version(10);
    former.leader_incarnation = incarnation_of(ME);
    assert_eq!(b.decide(former), []);
    let mut other = view(11, 6, ME, &[1, 2]);
    other.leader_incarnation = Incarnation(7);
    assert_eq!(b.decide(other), []);
    assert!(!b.replica.leads());

    assert_eq!(b.decide(view(12, 7, ME, &[1, 2])), [store(1, 7, 2, true)]);
}

#[test]
fn a_leader_steps_down_for_a_higher_epoch_from_the_nameserver_or_from_its_leader() {
    let mut b = Harness::new(stored(1, &[1]));
    b.elect(5, 2, &[1, 2]);
    assert_eq!(b.decide(view(6, 3, 2, &[1, 2])), [Output::SteppedDown]);
    assert!(!b.replica.leads());
    assert_eq!(b.accept_write(), Err(Refusal::NotLeader));

    let mut b = Harness::new(stored(1, &[1]));
    b.elect(5, 2, &[1, 2]);
    assert_eq!(b.lead(2, 3), [Output::SteppedDown, store(2, 3, 2, false)]);
    assert_eq!(b.replica.leader(), Some((TabletId(2), incarnation_of(2))));
}

/// The connections stay, but the followers must join again.
#[test]
fn reelected_leader_restarts_its_handshakes() {
    let mut b = Harness::new(stored(1, &[1]));
    b.elect(5, 2, &[1, 2]);
    assert_eq!(b.decide(view(6, 3, ME, &[1, 2])), [Output::SteppedDown, store(2, 3, 2, true)]);
    assert_eq!(b.sync(), [sent_to_follower(2, ToFollower::Lead { epoch: Epoch(3) })]);
    assert_eq!(b.ack(2, 2, 1, 1), [], "of the epoch before");
    assert!(!b.replica.serving());
}

/// The leader of an old epoch gets `Left` and is not followed (R3).
#[test]
fn stale_leader_is_sent_left() {
    let mut b = Harness::new(stored(3, &[1, 3]));
    assert_eq!(b.lead(2, 2), [sent_to_leader(2, ToLeader::Left { epoch: Epoch(3) })]);
    b.decide(view(9, 4, 3, &[1, 3]));
    assert_eq!(
        b.lead(2, 3),
        [sent_to_leader(2, ToLeader::Left { epoch: Epoch(4) })],
        "known, and not yet stored"
    );
    assert_eq!(b.records(2, 3, (2, 3), &[3], 0), []);
    assert_eq!(b.replica.last(), Offset(2));
}

/// R1: each epoch has one leader: the one that the meta group named, or that sent the first message.
#[test]
fn another_leader_of_the_same_epoch_is_not_followed() {
    let mut b = Harness::new(stored(1, &[1]));
    b.decide(view(5, 2, 2, &[1, 2]));
    assert_eq!(b.lead(3, 2), []);
    let mut b = Harness::new(stored(1, &[1]));
    b.follow(2, 2, 1);
    assert_eq!(b.lead(3, 2), []);
}

/// A corrupt replica does not lead (R30).
#[test]
fn corrupt_replica_does_not_lead() {
    let mut b = Harness::new(Stored { corrupt: true, ..stored(1, &[1]) });
    assert_eq!(b.decide(view(5, 3, ME, &[1, 2])), []);
    assert!(!b.replica.leads());
    assert_eq!(b.accept_write(), Err(Refusal::Quarantined));
    assert_eq!(b.may_read(), Err(Refusal::Quarantined));
}
