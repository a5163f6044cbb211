//! How a follower appends records, and when they become visible (R5, R28).

use super::*;

fn append(write: u64, from: usize, to: usize) -> Output {
    Output::Append { write: Write(write), from, to }
}

/// A follower that has joined leader 2 in epoch 2 with two entries of epoch 1.
fn joined() -> (Harness, u64) {
    let mut b = Harness::new(stored(1, &[1, 1]));
    let nonce = b.follow(2, 2, 2);
    (b, nonce)
}

#[test]
fn records_are_acknowledged_when_they_are_synced() {
    let (mut b, nonce) = joined();
    assert_eq!(b.records(2, 2, (2, 1), &[2, 2], 0), [append(2, 0, 2)]);
    assert_eq!(b.records(2, 2, (4, 2), &[2], 0), [append(3, 0, 1)]);
    assert_eq!(b.synced(2), [ack_of(2, 2, nonce, 4)]);
    assert_eq!(b.synced(3), [ack_of(2, 2, nonce, 5)]);
    assert_eq!(b.synced(3), [], "nothing new");
}

/// With `sync=interval`, entries are acknowledged when they are written. Epochs and truncations are still synced.
#[test]
fn interval_sync_acknowledges_unsynced_entries() {
    let mut b = Harness::<NoMutations>::with_identity(stored(1, &[1, 1]), |me| {
        me.options.sync = Sync::Interval(100)
    });
    b.lead(2, 2);
    let nonce = nonce_of(&b.synced(1)).unwrap();
    assert_eq!(
        b.common_point(2, 2, nonce, 1),
        [Output::Truncate { write: Write(2), to: Offset(1) }]
    );
    assert_eq!(b.records(2, 2, (1, 1), &[2], 0), [append(3, 0, 1)]);
    assert_eq!(b.synced(2), [ack_of(2, 2, nonce, 2)]);
    assert_eq!(b.records(2, 2, (2, 2), &[2], 0), [append(4, 0, 1), ack_of(2, 2, nonce, 3)]);
}

#[test]
fn duplicate_entries_are_skipped() {
    let (mut b, _) = joined();
    assert_eq!(b.records(2, 2, (0, 0), &[1, 1], 0), []);
    assert_eq!(b.records(2, 2, (1, 1), &[1, 2], 0), [append(2, 1, 2)]);
    assert_eq!(b.replica.last(), Offset(3));
    assert_eq!(b.records(2, 2, (0, 0), &[1, 1, 2], 0), []);
}

/// After a gap, or an entry that differs, the follower joins again on the same connection.
#[test]
fn gap_or_conflict_restarts_the_handshake() {
    let bad: [((u64, u64), &[u64]); 5] =
        [((3, 2), &[2]), ((2, 2), &[2]), ((1, 1), &[2, 2]), ((0, 1), &[1, 1]), ((2, 1), &[3])];
    for (prev, epochs) in bad {
        let (mut b, nonce) = joined();
        let out = b.records(2, 2, prev, epochs, 2);
        assert_eq!(nonce_of(&out), Some(nonce + 1), "{prev:?} {epochs:?}: {out:?}");
        assert_eq!(out.len(), 1, "{out:?}");
        assert_eq!(b.replica.last(), Offset(2));
        // Records that are still in flight are ignored until the reply arrives.
        assert_eq!(b.records(2, 2, (2, 1), &[2], 2), []);
        b.common_point(2, 2, nonce + 1, 2);
        assert!(!b.records(2, 2, (2, 1), &[2], 2).is_empty());
    }
}

/// Records with a gap within one message do not continue the log either.
#[test]
fn frame_with_a_gap_is_rejected() {
    let (mut b, nonce) = joined();
    let message = ToFollower::Records {
        epoch: Epoch(2),
        prev: (Offset(2), Epoch(1)),
        entries: vec![(Offset(3), Epoch(2)), (Offset(5), Epoch(2))],
        commit: Offset(0),
    };
    assert_eq!(nonce_of(&b.receive_from_leader(2, message)), Some(nonce + 1));
    assert_eq!(b.replica.last(), Offset(2));
}

/// The commit offset follows the leader's up to the end of the local log, and never decreases (R28).
#[test]
fn commit_offset_is_capped_at_the_local_log_end() {
    let (mut b, _) = joined();
    let commit = |n| ToFollower::Commit { epoch: Epoch(2), commit: Offset(n) };
    assert_eq!(b.receive_from_leader(2, commit(1)), [Output::Committed(Offset(1))]);
    assert_eq!(b.receive_from_leader(2, commit(9)), [Output::Committed(Offset(2))]);
    assert_eq!(b.receive_from_leader(2, commit(1)), []);
    assert_eq!(
        b.records(2, 2, (2, 1), &[2, 2], 3),
        [append(2, 0, 2), Output::Committed(Offset(3))]
    );
    assert_eq!(b.replica.commit(), Offset(3));
}

/// Until the common point is known, the leader's commit offset does not apply to this log (H33).
#[test]
fn commit_offset_is_ignored_before_joining() {
    let mut b = Harness::new(stored(1, &[1, 1]));
    b.lead(2, 2);
    let nonce = nonce_of(&b.sync()).unwrap();
    let commit = ToFollower::Commit { epoch: Epoch(2), commit: Offset(2) };
    assert_eq!(b.receive_from_leader(2, commit.clone()), []);
    b.common_point(2, 2, nonce, 2);
    assert_eq!(b.receive_from_leader(2, commit), [Output::Committed(Offset(2))]);
}
