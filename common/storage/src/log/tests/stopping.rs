//! Tests of shutdown and recovery.

use super::*;
use crate::fs::Op;

#[test]
fn a_new_log_is_empty_and_ready() {
    let dir = LogDir::new();
    let (log, recovery) = dir.open();
    assert!(
        recovery.clean
            && recovery.corruption.is_empty()
            && recovery.torn.is_none()
            && recovery.checkpoint.is_none()
    );
    assert!(recovery.ends.is_empty());
    assert_eq!(log.synced(), log.end());
    assert!(all_records(&log).is_empty());
    assert_eq!(log.walk(Position(0)).position(), log.end());
}

#[test]
fn clean_shutdown_is_reported_once() {
    let dir = LogDir::new();
    let (log, _) = dir.open();
    put(&log, 1, 1, b"x");

    log.close().unwrap();
    assert!(matches!(log.append(&[record(Kind::Entry, 1, 2, 1, &[])]), Err(AppendError::Closed)));
    assert_eq!(all_records(&log).len(), 1, "reads still work");
    log.close().unwrap();
    drop(log);

    let (log, recovery) = dir.open();
    assert!(recovery.clean);
    drop(log);

    // The log was opened and not closed. The clean mark is removed durably before the first append (R14).
    let (log, recovery) = dir.open();
    assert!(!recovery.clean);
    assert_eq!(all_records(&log).len(), 1);
}

#[test]
fn the_clean_mark_is_gone_from_disk_before_the_first_append() {
    let dir = LogDir::new();
    dir.open().0.close().unwrap();
    let before = dir.recorder.len();
    let (log, recovery) = dir.open();
    assert!(recovery.clean);
    let ops = dir.recorder.ops();
    let written =
        ops[before..].iter().rposition(|op| matches!(op, Op::Write { again: false, .. })).unwrap();
    assert!(
        ops[before + written..].iter().any(|op| matches!(op, Op::SyncDone { .. })),
        "{:?}",
        &ops[before..]
    );
    drop(log);
}

#[test]
fn the_checkpoint_is_that_of_the_oldest_segment() {
    let dir = LogDir::new();
    let (log, _) = dir.open();
    let mut at = Position(0);
    for offset in 1..=5 {
        log.set_checkpoint(vec![offset as u8]);
        at = put(&log, 1, offset, &[0; 40_000]);
    }
    until_synced(&log);
    drop(log);

    let (log, recovery) = dir.open();
    assert_eq!(recovery.checkpoint, None, "before the first record nothing was");

    log.purge(at).unwrap();
    drop(log);
    let (log, recovery) = dir.open();
    assert_eq!(recovery.checkpoint, Some(vec![5]));

    // No newer checkpoint was set, so the last one still applies.
    put(&log, 1, 6, &[0; 40_000]);
    until_synced(&log);
    log.purge(log.end()).unwrap();
    drop(log);
    assert_eq!(dir.open().1.checkpoint, Some(vec![5]));
}

#[test]
fn partition_ends_are_derived_from_records() {
    let dir = LogDir::new();
    let (log, _) = dir.open();
    let records = [
        record(Kind::EpochStart, 1, 0, 3, &[]),
        record(Kind::Entry, 1, 1, 3, &[]),
        record(Kind::Entry, 1, 2, 3, &[]),
        record(Kind::Truncate, 1, 1, 3, &[]),
        record(Kind::Installed, 2, 70, 4, &[]),
        record(Kind::Entry, 3, 1, 1, &[]),
        record(Kind::Purge, 3, 0, 0, &[]),
        record(Kind::Vote, 4, 9, 9, &[]),
    ];
    log.append(&records).unwrap();

    let end = |offset, epoch, acted| End {
        offset: Offset(offset),
        epoch: Epoch(epoch),
        acted: Epoch(acted),
    };
    let expected = [(key(1), end(1, 3, 3)), (key(2), end(70, 4, 0))].into();
    drop(log);
    let (log, recovery) = dir.open();
    assert_eq!(recovery.ends, expected);

    // The opening batch of a new segment yields the same ends.
    log.append(&[record(Kind::Vote, 4, 0, 0, &[&[0; 60_000]])]).unwrap();
    drop(log);
    assert_eq!(dir.open().1.ends, expected);
}

#[test]
fn torn_tail_is_truncated_and_valid_prefix_is_resynced() {
    let dir = LogDir::new();
    let (log, _) = dir.open();
    put(&log, 1, 1, b"synced");
    until_synced(&log);

    dir.recorder.slow(true);
    let first = put(&log, 1, 2, b"first of the tail");
    let torn = put(&log, 1, 3, &[3; 3000]);
    put(&log, 1, 4, b"behind");
    let copy = dir.copied();
    dir.recorder.slow(false);
    copy.edit(Position(torn.0 + 1024), |bytes| bytes[..512].fill(0));

    let (log, recovery) = copy.open();
    assert_eq!(recovery.corruption, []);
    let cut = recovery.torn.unwrap();
    assert!(cut.at > first && cut.at <= torn && cut.bytes > 3000, "{cut:?}");
    assert_eq!(recovery.ends[&key(1)].offset, Offset(2));
    assert_eq!(all_records(&log).iter().map(|record| record.1).collect::<Vec<_>>(), [1, 2]);

    // The valid record of the tail was rewritten and synced before it was reported (H7).
    let ops = copy.recorder.ops();
    let tail = b"first of the tail";
    let has = |bytes: &[u8]| bytes.windows(tail.len()).any(|part| part == tail);
    let again = ops
        .iter()
        .position(|op| matches!(op, Op::Write { again: true, bytes, .. } if has(bytes)))
        .unwrap();
    assert!(ops[again..].iter().any(|op| matches!(op, Op::SyncDone { .. })));

    // Nothing of the old tail remains after the end (H6).
    let end = log.end();
    copy.edit(end, |bytes| assert!(bytes.iter().all(|byte| *byte == 0)));

    put(&log, 1, 3, b"anew");
    drop(log);
    assert_eq!(all_records(&copy.open().0)[2].2, b"anew");
}

#[test]
fn torn_new_segment_is_removed_entirely() {
    let dir = LogDir::new();
    let (log, _) = dir.open();
    put(&log, 1, 1, &[1; 40_000]);
    until_synced(&log);

    dir.recorder.slow(true);
    put(&log, 1, 2, &[2; 40_000]);
    put(&log, 1, 3, &[3; 40_000]);
    let copy = dir.copied();
    dir.recorder.slow(false);
    // Its header did not reach the disk.
    edit(&copy.segment(2), |bytes| bytes[..4096].fill(0));

    let (log, recovery) = copy.open();
    assert!(recovery.torn.is_some() && recovery.corruption.is_empty());
    assert_eq!(all_records(&log).len(), 1);
    assert_eq!(log.size().segments, 1);

    for offset in 2..=4 {
        put(&log, 1, offset, &[9; 40_000]);
    }
    drop(log);
    assert_eq!(all_records(&copy.open().0).len(), 4);
}

#[test]
fn a_log_on_the_real_disk() {
    let dir = LogDir::new();
    let open = || {
        Log::open(Disk::real(), dir.dir.path(), dir.options.clone(), |error| panic!("{error}"))
            .unwrap()
    };
    let (log, _) = open();
    for offset in 1..=200 {
        put(&log, 1, offset, &[offset as u8; 1000]);
    }
    log.close().unwrap();
    drop(log);
    let (log, recovery) = open();
    assert!(recovery.clean);
    assert_eq!(all_records(&log).len(), 200);
}

#[test]
fn first_segment_is_preallocated_in_the_background() {
    let mut dir = LogDir::new();
    dir.options.segment_bytes = 4 << 20;
    let (log, _) = dir.open();
    let mut expected = Vec::new();
    for offset in 1..=50 {
        put(&log, 1, offset, &[7; 1000]);
        expected.push((1, offset, vec![7; 1000]));
    }

    let path = dir.segment(1);
    until("no holes are left", || !Disk::real().open(&path).unwrap().is_sparse().unwrap());
    put(&log, 1, 51, b"last");
    expected.push((1, 51, b"last".to_vec()));
    assert_eq!(all_records(&log), expected);

    drop(log);
    assert_eq!(all_records(&dir.open().0), expected);
}
