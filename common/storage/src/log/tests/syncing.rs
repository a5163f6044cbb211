//! Tests of which records are reported as synced, and when.

use std::io;

use super::*;
use crate::fs::{Op, SyncReason};

#[test]
fn a_failed_sync_is_fatal_once() {
    let dir = LogDir::new();
    let (log, _) = dir.open();
    let mut reports = log.watch_synced();
    put(&log, 1, 1, b"good");
    until_synced(&log);
    let synced = log.synced();

    dir.recorder.inject(|op| {
        let commit = matches!(op, Op::SyncStart { why: SyncReason::Commit, .. });
        commit.then(|| io::Error::from_raw_os_error(5))
    });
    put(&log, 1, 2, b"lost");
    until("the owner is notified", || dir.fatal.load(Ordering::SeqCst) == 1);

    // The log stays failed even after the disk recovers.
    dir.recorder.heal();
    until("appends are refused", || {
        matches!(log.append(&[record(Kind::Entry, 1, 3, 1, &[])]), Err(AppendError::Fatal(_)))
    });
    assert_eq!(log.synced(), synced);

    // Nothing more is reported.
    until("the channel ends", || reports.has_changed().is_err());
    assert_eq!(*reports.borrow_and_update(), synced);
    assert!(log.close().is_err());
    assert_eq!(dir.fatal.load(Ordering::SeqCst), 1);

    // The log is never synced again. Another thread may still prepare a spare segment.
    let ops = dir.recorder.ops();
    let is_lost = |op: &Op| matches!(op, Op::Write { bytes, .. } if bytes.ends_with(b"lost"));
    let after = &ops[ops.iter().position(is_lost).unwrap()..];
    let syncs_log =
        |op: &Op| matches!(op, Op::SyncStart { why: reason, .. } if *reason != SyncReason::Prepare);
    assert!(!after.iter().any(syncs_log), "{after:?}");
}

#[test]
fn a_failed_sync_of_the_directory_is_fatal_too() {
    for reason in [SyncReason::Roll, SyncReason::Purge] {
        let dir = LogDir::new();
        let (log, _) = dir.open();
        let mut last = Position(0);
        for offset in 1..=3 {
            last = put(&log, 1, offset, &[0; 40_000]);
            until_synced(&log);
        }
        let synced = log.synced();

        dir.recorder.inject(move |op| {
            let should_fail =
                matches!(op, Op::SyncDirStart { why: actual, .. } if *actual == reason);
            should_fail.then(|| io::Error::from_raw_os_error(5))
        });
        if reason == SyncReason::Roll {
            put(&log, 1, 4, &[0; 40_000]);
        } else {
            log.purge(last).unwrap_err();
        }

        until("the owner is notified", || dir.fatal.load(Ordering::SeqCst) == 1);
        assert_eq!(log.synced(), synced);
        assert!(matches!(
            log.append(&[record(Kind::Entry, 1, 5, 1, &[])]),
            Err(AppendError::Fatal(_))
        ));
    }
}

#[test]
fn idle_log_writes_sync_mark() {
    let mut dir = LogDir::new();
    dir.options.mark_idle = true;
    let (log, _) = dir.open();
    let at = put(&log, 1, 1, b"safe");
    until_synced(&log);

    let end = log.end();
    until("the mark", || log.end() > end && log.synced() == log.end());
    let marked = log.end();

    // There is only one mark.
    std::thread::sleep(Duration::from_millis(700));
    assert_eq!(log.end(), marked);

    // The mark proves that the entry was synced, so an invalid entry is corruption rather than a torn tail.
    let copy = dir.copied();
    copy.edit(at, |bytes| bytes[41] ^= 1);
    let (_, recovery) = copy.open();
    assert_eq!((recovery.corruption.len(), recovery.torn), (1, None));
}

#[test]
fn many_appends_share_a_sync() {
    let dir = LogDir::new();
    let (log, _) = dir.open();
    dir.recorder.slow(true);
    put(&log, 1, 1, b"");
    until("a sync has begun", || {
        dir.recorder
            .ops()
            .iter()
            .any(|op| matches!(op, Op::SyncStart { why: SyncReason::Commit, .. }))
    });
    for offset in 2..=100 {
        put(&log, 1, offset, b"");
    }
    assert!(log.synced() < log.end());
    dir.recorder.slow(false);
    until_synced(&log);
    let syncs = dir
        .recorder
        .ops()
        .iter()
        .filter(|op| matches!(op, Op::SyncStart { why: SyncReason::Commit, .. }))
        .count();
    assert!(syncs <= 3, "{syncs} syncs");
}

#[test]
fn reports_arrive_by_channel() {
    let dir = LogDir::new();
    let (log, _) = dir.open();
    let mut reports = log.watch_synced();
    let end = log.append(&[record(Kind::Entry, 1, 1, 1, &[])]).unwrap().end;
    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    runtime.block_on(async { reports.wait_for(|at| *at >= end).await.map(drop) }).unwrap();
    drop(log);
    assert!(runtime.block_on(reports.changed()).is_err(), "it ends with the log");
}

/// An append with a sync delay is synced with the next urgent append, or at its deadline.
#[test]
fn delayed_sync_meets_its_deadline_and_delays_no_other_append() {
    let dir = LogDir::new();
    let (log, _) = dir.open();
    put(&log, 1, 1, b"first");
    until_synced(&log);
    let first = log.synced();

    let record = record(Kind::Entry, 1, 2, 1, &[b"patient"]);
    let delayed =
        log.append_within(&[BatchRecord::New(record)], Duration::from_secs(3600)).unwrap();
    assert_eq!(log.synced(), first);

    // An ordinary append syncs the delayed one with it.
    put(&log, 1, 3, b"in a hurry");
    until_synced(&log);
    assert!(log.synced() >= delayed.end);

    // Without another append, the deadline triggers the sync.
    let soon = log.append_within(
        &[BatchRecord::New(super::record(Kind::Entry, 1, 4, 1, &[b"soon"]))],
        Duration::from_millis(20),
    );
    let soon = soon.unwrap().end;
    until("its time is over", || log.synced() >= soon);

    // A clean shutdown does not wait for the delay.
    let last = log.append_within(
        &[BatchRecord::New(super::record(Kind::Entry, 1, 5, 1, &[b"last"]))],
        Duration::from_secs(3600),
    );
    last.unwrap();
    log.close().unwrap();
    assert_eq!(log.syncing_since(), None);
}

/// A wakeup for an append that is already synced must not leave a deadline set, or later appends would not wake the
/// thread.
#[test]
fn late_wakeup_does_not_suppress_next_sync() {
    let dir = LogDir::new();
    let (log, _) = dir.open();
    for offset in 1..=20 {
        put(&log, 1, offset, b"x");
        until_synced(&log);
        log.shared().syncing.wake(1, Duration::ZERO);
    }
}
