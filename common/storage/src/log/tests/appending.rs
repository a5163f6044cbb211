//! Tests of appends: size limits, a full disk, and concurrency.

use super::*;

fn full(op: &Op) -> Option<io::Error> {
    matches!(op, Op::Write { .. }).then(|| io::ErrorKind::StorageFull.into())
}

#[test]
fn log_stays_usable_after_disk_full_error() {
    let dir = LogDir::new();
    let (log, _) = dir.open();
    put(&log, 1, 1, b"before");
    let end = log.end();

    dir.recorder.inject(full);
    let body: [&[u8]; 1] = [&[1; 100]];
    let batch = [record(Kind::Entry, 1, 2, 1, &body), record(Kind::Entry, 1, 3, 1, &body)];
    let error = log.append(&batch).unwrap_err();
    assert!(error.is_full(), "{error}");
    assert_eq!(log.end(), end);
    assert_eq!(all_records(&log).len(), 1, "all or nothing");

    dir.recorder.heal();
    put(&log, 1, 2, b"after");
    until_synced(&log);
    let expected = [(1, 1, b"before".to_vec()), (1, 2, b"after".to_vec())];
    assert_eq!(all_records(&log), expected);

    drop(log);
    let (log, recovery) = dir.open();
    assert_eq!((all_records(&log), recovery.torn), (expected.to_vec(), None));
}

#[test]
fn partly_written_batch_is_not_recovered() {
    let dir = LogDir::new();
    let (log, _) = dir.open();
    put(&log, 1, 1, b"whole");
    let at = log.end();
    drop(log);
    let (log, _) = dir.open();

    // Simulate a crash after a full disk accepted all but the last bytes of the batch.
    let next = log.end();
    let end = put(&log, 1, 2, &[7; 5000]);
    assert!(at < next && next < end);
    let copy = dir.copied();
    copy.edit(Position(end.0 + 4000), |bytes| bytes[..2000].fill(0));
    // A failed write leaves no header.
    copy.edit(next, |bytes| bytes[..40].fill(0));

    let (log, recovery) = copy.open();
    assert_eq!((all_records(&log).len(), recovery.corruption.len()), (1, 0));

    put(&log, 1, 2, b"anew");
    assert_eq!(all_records(&log)[1].2, b"anew");
}

#[test]
fn roll_fails_until_space_is_available() {
    let mut dir = LogDir::new();
    dir.options.spares = 0;
    let (log, _) = dir.open();
    put(&log, 1, 1, &[1; 60_000]);

    dir.recorder.inject(full);
    for _ in 0..3 {
        let error = log.append(&[record(Kind::Entry, 1, 2, 1, &[&[2; 30_000]])]).unwrap_err();
        assert!(error.is_full(), "{error}");
    }

    // A smaller batch that still fits is accepted.
    dir.recorder.heal();
    put(&log, 1, 2, b"small");
    put(&log, 1, 3, &[3; 30_000]);
    assert_eq!(log.size().segments, 2);
    until_synced(&log);
    assert_eq!(all_records(&log).len(), 3);
}

#[test]
fn rejected_append_changes_nothing() {
    let dir = LogDir::new();
    let (log, _) = dir.open();
    let end = log.end();
    let large = log.append(&[record(Kind::Entry, 1, 1, 1, &[&[0; SEGMENT as usize]])]).unwrap_err();
    assert!(matches!(large, AppendError::TooLarge { .. }), "{large}");
    let own = log.append(&[record(Kind::Ends, 1, 1, 1, &[])]).unwrap_err();
    assert!(matches!(own, AppendError::Malformed(_)), "{own}");
    for raw in [&b"too short"[..], &[0; 100]] {
        let error = log.append_mixed(&[BatchRecord::Raw(raw)]).unwrap_err();
        assert!(matches!(error, AppendError::Malformed(_)), "{error}");
    }
    assert_eq!(log.append(&[]).unwrap(), Appended { positions: vec![], end });
    assert_eq!(log.end(), end);
}

#[test]
fn a_batch_of_nearly_a_segment_fits() {
    let dir = LogDir::new();
    let (log, _) = dir.open();
    let len = (SEGMENT - 4096 - 4 * 40 - 2 * 40) as usize;
    for offset in 1..=3 {
        put(&log, 1, offset, &vec![1; len - 200]);
    }
    until_synced(&log);
    drop(log);
    assert_eq!(all_records(&dir.open().0).len(), 3);
}

#[test]
fn concurrent_readers_and_writers() {
    let dir = LogDir::new();
    let (log, _) = dir.open();

    std::thread::scope(|scope| {
        for pid in 0..4 {
            let log = &log;
            scope.spawn(move || {
                for offset in 1..=300 {
                    let at = put(log, pid, offset, &vec![pid as u8; (offset * 7 % 2000) as usize]);
                    let stored = log.read(at).unwrap();
                    assert_eq!(
                        (stored.partition(), stored.offset(), stored.kind()),
                        (key(pid), Offset(offset), Kind::Entry)
                    );
                }
            });
        }

        for _ in 0..2 {
            let log = &log;
            scope.spawn(move || {
                let mut walk = log.walk(Position(0));
                let mut last = [0; 4];
                until("a walk sees all", || {
                    while let Some(record) = walk.next() {
                        let pid = record.partition.pid.0 as usize;
                        assert!(record.verify());
                        assert_eq!(record.offset.0, last[pid] + 1);
                        last[pid] += 1;
                    }
                    last == [300; 4]
                });
            });
        }
    });

    until_synced(&log);
    assert!(log.size().segments > 5);
}

/// Waiting for a new file to be zero-filled would stall an append for about 160 ms.
#[test]
fn no_append_waits_until_a_segment_is_filled() {
    let dir = LogDir::new();

    // Filling a segment blocks for as long as the test holds this lock.
    let slow = Arc::new(parking_lot::Mutex::new(()));
    let fill_guard = slow.lock();
    let filling = slow.clone();
    let disk = Disk::with_hook(Arc::new(BeforeOp(move |op: &Op| {
        if matches!(op, Op::Write { bytes, .. } if bytes.len() as u64 == SEGMENT) {
            drop(filling.lock());
        }
    })));
    let (log, _) = Log::open(disk, dir.dir.path(), dir.options.clone(), |_| ()).unwrap();

    let mut offset = 0;
    while log.size().segments < 5 {
        offset += 1;
        put(&log, 1, offset, &[1; 10_000]);
    }
    assert_eq!(log.size().spares, 0);

    drop(fill_guard);
    until("a spare", || log.size().spares == 1);
    let active = dir.segment(log.end().0 / SEGMENT);
    let active = Disk::real().open(&active).unwrap();
    until("the segment in use is filled", || !active.is_sparse().unwrap());
    assert_eq!(all_records(&log).len() as u64, offset);
}
