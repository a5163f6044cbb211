//! The join handshake: finding where two logs diverge, and truncating the tail (R4).

use super::*;

fn truncation(write: u64, to: u64) -> Output {
    Output::Truncate { write: Write(write), to: Offset(to) }
}

/// A follower in epoch 3 that has sent a Hello, with its log and its nonce.
fn after_hello(epochs: &[u64], commit: u64) -> (Harness, u64) {
    let mut b = Harness::new(Stored { commit: Offset(commit), ..stored(2, epochs) });
    b.lead(2, 3);
    let nonce = nonce_of(&b.synced(1)).unwrap();
    (b, nonce)
}

#[test]
fn a_leader_names_the_common_point_and_ships_from_there() {
    let mut b = Harness::new(stored(2, &[1, 1, 2, 2]));
    b.elect(9, 4, &[1, 3]);
    b.connect(2);
    let out = b.hello(2, 4, 77, &[1, 1, 2, 3, 3]);
    let point =
        ToFollower::CommonPoint { epoch: Epoch(4), nonce: 77, offset: Offset(3), unclean: false };
    let ship = Output::Ship { conn: conn(2), from: Offset(4), prev: (Offset(3), Epoch(2)) };
    assert_eq!(out, [sent_to_follower(2, point), ship, commit_of(2, 4, 4)]);
}

/// The follower acknowledges its entire log, but only after the truncation is synced.
#[test]
fn follower_truncates_divergent_tail_and_acknowledges_after_sync() {
    let (mut b, nonce) = after_hello(&[1, 1, 2, 2], 1);
    assert_eq!(b.common_point(2, 3, nonce, 3), [truncation(2, 3)]);
    assert_eq!(b.replica.last(), Offset(3));
    assert_eq!(b.synced(1), []);
    assert_eq!(b.synced(2), [ack_of(2, 3, nonce, 3)]);
}

#[test]
fn follower_without_divergent_tail_acknowledges_immediately() {
    let (mut b, nonce) = after_hello(&[1, 1], 0);
    assert_eq!(b.common_point(2, 3, nonce, 2), [ack_of(2, 3, nonce, 2)]);
    let (mut b, nonce) = after_hello(&[], 0);
    assert_eq!(b.common_point(2, 3, nonce, 0), [ack_of(2, 3, nonce, 0)]);
}

/// A duplicate reply, or a reply to an earlier `Hello`, truncates nothing (H10).
#[test]
fn log_is_truncated_at_most_once_per_handshake() {
    let (mut b, nonce) = after_hello(&[1, 1, 2, 2], 1);
    b.common_point(2, 3, nonce, 3);
    b.sync();
    assert_eq!(b.common_point(2, 3, nonce, 2), []);
    assert_eq!(b.replica.last(), Offset(3));
    // The follower rejoins, and the reply to the first request arrives late.
    let again = nonce_of(&b.lead(2, 3)).unwrap();
    assert_eq!(b.common_point(2, 3, nonce, 2), []);
    assert_eq!(b.common_point(2, 3, again, 3), [ack_of(2, 3, again, 3)]);
}

#[test]
fn entries_acknowledged_in_this_epoch_are_never_truncated() {
    let (mut b, nonce) = after_hello(&[1, 1], 0);
    b.common_point(2, 3, nonce, 2);
    let again = nonce_of(&b.lead(2, 3)).unwrap();
    let out = b.common_point(2, 3, again, 1);
    assert!(matches!(out.as_slice(), [Output::Quarantined(_)]), "{out:?}");
    assert_eq!(b.replica.last(), Offset(2));
    assert_eq!(b.lead(2, 3), [], "it takes no part any more");
}

/// Committed entries are truncated only in an epoch that is marked as unclean (R16).
#[test]
fn committed_entries_are_truncated_only_after_an_unclean_election() {
    let (mut b, nonce) = after_hello(&[1, 1, 2], 2);
    let out = b.common_point(2, 3, nonce, 1);
    assert!(matches!(out.as_slice(), [Output::Quarantined(_)]), "{out:?}");
    let (mut b, nonce) = after_hello(&[1, 1, 2], 2);
    let point =
        ToFollower::CommonPoint { epoch: Epoch(3), nonce, offset: Offset(1), unclean: true };
    assert_eq!(b.receive_from_leader(2, point), [truncation(2, 1)]);
}

/// Messages on one connection never affect the handshake on another. When the joined connection closes, the follower
/// rejoins on the next one.
#[test]
fn handshake_belongs_to_its_connection() {
    let mut b = Harness::new(stored(1, &[1]));
    b.follow(2, 2, 1);
    let commit = ToFollower::Commit { epoch: Epoch(2), commit: Offset(1) };
    assert_eq!(b.receive_from_leader_on(2, Conn(22), commit.clone()), []);
    assert_eq!(b.receive_from_leader(2, commit), [Output::Committed(Offset(1))]);
    b.disconnect(2);
    let records = ToFollower::Records {
        epoch: Epoch(2),
        prev: (Offset(1), Epoch(1)),
        entries: vec![(Offset(2), Epoch(2))],
        commit: Offset(1),
    };
    let out = b.receive_from_leader_on(2, Conn(22), records);
    assert!(
        matches!(out.as_slice(), [Output::SendLeader(Conn(22), ToLeader::Hello { .. })]),
        "{out:?}"
    );
}

/// An acknowledgement counts only on its own connection and for its own handshake (R3).
#[test]
fn leader_counts_only_the_latest_handshake() {
    let mut b = Harness::new(stored(1, &[1]));
    b.elect(5, 2, &[1, 2]);
    b.write();
    assert_eq!(b.ack(2, 2, 9, 2), [], "another nonce");
    assert_eq!(b.ack(2, 1, 1, 2), [], "another epoch");
    assert_eq!(b.ack(2, 2, 1, 3), [], "more than there is");
    let stray = ToLeader::Ack { epoch: Epoch(2), nonce: 1, offset: Offset(2) };
    assert_eq!(
        b.step(Input::FromFollower { conn: Conn(22), message: stray }),
        [],
        "another connection"
    );
    b.hello(2, 2, 2, &[1]);
    assert_eq!(b.ack(2, 2, 1, 2), [], "the joining before");
    assert_eq!(acknowledged(&b.ack(2, 2, 2, 2)), Some(2));
}

/// After a reconnection the follower joins again: acknowledgements of the old connection do not count.
#[test]
fn new_connection_needs_its_own_handshake() {
    let mut b = Harness::new(stored(1, &[1]));
    b.elect(5, 2, &[1, 2]);
    b.write();
    b.connect_on(2, Conn(22));
    assert_eq!(b.ack(2, 2, 1, 2), [], "the connection that it replaces");
    assert_eq!(b.disconnect(2), [], "its end concerns nobody");
}

/// The leader announces itself again to a follower that does not acknowledge, and not to one that has left.
#[test]
fn lead_is_resent_to_a_follower_that_does_not_join() {
    let mut b = Harness::new(stored(1, &[1]));
    b.elect(5, 2, &[1, 2]);
    b.connect(3);
    let lead = sent_to_follower(3, ToFollower::Lead { epoch: Epoch(2) });
    assert_eq!(b.elapse_with_permits(450, &[2]), []);
    assert_eq!(b.elapse_with_permits(50, &[2]), std::slice::from_ref(&lead));
    b.left(3, 3);
    assert_eq!(b.elapse_with_permits(600, &[2]), []);
}

/// Tablets create the replicas of a large table at different times. That excuses neither silence nor a later epoch.
#[test]
fn follower_of_a_new_partition_gets_the_creation_time_to_join() {
    let cases: [(u64, &[u32], u64); 3] = [(1, &[2, 3], 3000), (1, &[2], 1000), (2, &[2, 3], 1000)];
    for (epoch, responsive, removed_after) in cases {
        let large_table = |me: &mut Identity| me.creation_time = std::time::Duration::from_secs(2);
        let mut b: Harness = Harness::with_identity(stored(0, &[]), large_table);
        b.decide(view(1, epoch, ME, &[1, 2, 3]));
        b.sync();
        b.connect(2);
        b.connect(3);
        b.hello(2, epoch, 1, &[]);
        b.ack(2, epoch, 1, 0);

        assert!(proposed(&b.elapse_with_permits(removed_after - 100, responsive)).is_empty());
        assert_eq!(proposed(&b.elapse_with_permits(200, responsive)), [[1, 2]]);
    }
}

/// A replica that is rebuilt after a failed write counts nothing as synced before the log reports it.
#[test]
fn rebuilt_core_acknowledges_only_after_sync() {
    let mut b = Harness::new(Stored { written: Write(4), ..stored(2, &[1, 2]) });
    assert_eq!(b.lead(2, 2), []);
    let nonce = nonce_of(&b.synced(4)).unwrap();
    assert_eq!(b.common_point(2, 2, nonce, 2), [ack_of(2, 2, nonce, 2)]);
}

/// A late message can move the handshake to a connection that the leader has abandoned. When that connection closes,
/// the follower must rejoin on the live one without waiting for the next write.
#[test]
fn handshake_returns_to_the_live_connection_when_a_stale_one_closes() {
    let (mut b, nonce) = after_hello(&[1, 1], 1);
    b.common_point(2, 3, nonce, 2);
    let old = Conn(77);
    let late = ToFollower::Lead { epoch: Epoch(3) };
    assert!(
        nonce_of(&b.receive_from_leader_on(2, old, late)).is_some(),
        "it follows the last word"
    );
    let out = b.step(Input::Disconnected(old));
    let again = nonce_of(&out).expect("it asks where the leader was greeted before");
    assert!(matches!(&out[..], [Output::SendLeader(on, _)] if *on == conn(2)), "{out:?}");
    assert_eq!(b.common_point(2, 3, again, 2), [ack_of(2, 3, again, 2)]);
    assert_eq!(b.step(Input::Disconnected(conn(2))), [], "nobody else was greeted");
}
