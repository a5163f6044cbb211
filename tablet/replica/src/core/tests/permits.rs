//! R11: when a leader may read.

use stela_types::schema::{Options, Read};

use super::*;

/// A leader with two followers in its set, all of which permit reads.
fn leader() -> Harness {
    let mut b = Harness::new(stored(1, &[1]));
    b.elect(5, 2, &[1, 2, 3]);
    assert_eq!(b.may_read(), Ok(()));
    b
}

#[test]
fn reads_while_every_member_permits() {
    let mut b = leader();
    b.now = b.now.plus(ms(299));
    b.permit(2);
    assert_eq!(b.may_read(), Ok(()));
    b.now = b.now.plus(ms(1));
    assert_eq!(b.may_read(), Err(Refusal::LeaseExpired), "3 has been silent for 300 ms");
    b.permit(3);
    assert_eq!(b.may_read(), Ok(()));
}

#[test]
fn a_permit_that_expired_in_transit_serves_only_the_reads_that_preceded_its_request() {
    let mut harness = leader();
    let arrived_at = harness.now.plus(ms(1000));
    let requested_at = arrived_at.plus(ms(1));
    harness.now = requested_at.plus(ms(300));
    harness.permit(2);
    assert_eq!(harness.may_read_since(arrived_at), Err(Refusal::LeaseExpired));

    harness.permits.granted(conn(3), requested_at);
    assert_eq!(harness.may_read_since(arrived_at), Ok(()));
    assert_eq!(harness.may_read_since(requested_at), Err(Refusal::LeaseExpired));
}

/// R38: a permit that was requested before the read arrived does not count, no matter how recent it is.
#[test]
fn r38_confirmed_read_needs_permits_requested_after_its_arrival() {
    let mut b = leader();
    b.step(Input::Options(Options { read: Read::Confirm, ..Options::default() }));
    b.permit(2);
    b.permit(3);

    let arrival = b.now;
    assert_eq!(b.may_read_since(arrival), Err(Refusal::LeaseExpired));

    b.now = b.now.plus(ms(1));
    b.permit(2);
    assert_eq!(b.may_read_since(arrival), Err(Refusal::LeaseExpired), "3 has not been asked");
    b.permit(3);
    assert_eq!(b.may_read_since(arrival), Ok(()));

    // Unlike a lease, this permit does not expire.
    b.now = b.now.plus(ms(10_000));
    assert_eq!(b.may_read_since(arrival), Ok(()));
    assert_eq!(b.may_read_since(b.now), Err(Refusal::LeaseExpired), "the next read asks again");
}

#[test]
fn permit_on_an_unjoined_connection_does_not_count() {
    let mut b = leader();
    b.connect_on(2, Conn(22));
    b.permits.granted(Conn(22), b.now);
    assert_eq!(b.may_read(), Err(Refusal::LeaseExpired));
    let (history, last) = log(&[1]);
    let message = ToLeader::Hello { epoch: Epoch(2), nonce: 2, history, last, rebuild: false };
    b.step(Input::FromFollower { conn: Conn(22), message });
    assert_eq!(b.may_read(), Ok(()));
}

/// A follower that has left still grants permits for other partitions. They no longer count for this one, and neither
/// does a late `Hello`.
#[test]
fn permits_of_a_follower_that_left_do_not_count() {
    let mut b = leader();
    assert_eq!(b.left(2, 3), [Output::StopShip(conn(2))]);
    b.permit(2);
    assert_eq!(b.may_read(), Err(Refusal::LeaseExpired));
    assert_eq!(b.hello(2, 2, 9, &[1]), []);
    assert_eq!(b.may_read(), Err(Refusal::LeaseExpired));
    assert_eq!(b.ack(2, 2, 1, 1), []);
}

/// A follower's message about a former epoch does not concern this one.
#[test]
fn stale_left_message_is_ignored() {
    let mut b = leader();
    assert_eq!(b.left(2, 2), []);
    assert_eq!(b.may_read(), Ok(()));
}

/// Every replica that may be in the in-sync set by now must permit, including those being added or removed.
#[test]
fn reads_need_permits_from_proposed_members() {
    let mut b = Harness::new(stored(1, &[1]));
    b.elect(5, 2, &[1, 2]);
    b.connect(3);
    b.permit(3);
    b.hello(3, 2, 1, &[1]);
    assert_eq!(proposed(&b.ack(3, 2, 1, 1)), [vec![1, 2, 3]]);

    b.now = b.now.plus(ms(300));
    b.permit(2);
    assert_eq!(b.may_read(), Err(Refusal::LeaseExpired));
    b.permit(3);
    assert_eq!(b.may_read(), Ok(()));

    // A member's permit is also needed until its removal is decided.
    let mut b = leader();
    assert_eq!(proposed(&b.disconnect(3)), [vec![1, 2]]);
    assert_eq!(b.may_read(), Err(Refusal::LeaseExpired));
    b.decide(view(6, 2, ME, &[1, 2]));
    assert_eq!(b.may_read(), Ok(()));
}

/// A follower that learns of a higher epoch notifies the leader on every connection that the leader may rely on.
#[test]
fn follower_sends_left_on_every_joined_connection() {
    let mut b = Harness::new(stored(1, &[1]));
    b.follow(2, 2, 1);
    b.receive_from_leader_on(2, Conn(22), ToFollower::Lead { epoch: Epoch(2) });
    let left = ToLeader::Left { epoch: Epoch(3) };
    let out = b.decide(view(9, 3, 3, &[1, 3]));
    assert_eq!(out, [sent_to_leader(2, left.clone()), Output::SendLeader(Conn(22), left)]);
    assert_eq!(b.decide(view(10, 4, 3, &[1, 3])), [], "it was told already");
}

/// The follower also sends `Left` if it learns of the higher epoch from the new leader.
#[test]
fn a_follower_leaves_for_the_leader_of_a_higher_epoch() {
    let mut b = Harness::new(stored(1, &[1]));
    b.follow(2, 2, 1);
    let out = b.lead(3, 3);
    assert_eq!(out[0], sent_to_leader(2, ToLeader::Left { epoch: Epoch(3) }));
    assert!(matches!(out[1], Output::StoreEpoch { .. }));
}
