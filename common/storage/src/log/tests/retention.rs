//! Tests that disk space is released, reused and bounded.

use super::*;

#[test]
fn the_size_stays_bounded() {
    let dir = LogDir::new();
    let (log, _) = dir.open();

    let mut positions = std::collections::VecDeque::new();
    let mut largest = 0;
    for offset in 1..=2000 {
        positions.push_back(put(&log, 1, offset, &[1; 2000]));
        if positions.len() > 50 {
            positions.pop_front();
        }
        if offset % 10 == 0 {
            until_synced(&log);
            log.purge(positions[0]).unwrap();
        }
        largest = largest.max(log.size().bytes);
        let files = fs::read_dir(dir.dir.path()).unwrap().len() as u64;
        assert!(files * SEGMENT <= 8 * SEGMENT, "{files} files");
    }

    // 50 entries need less than two segments. The active segment and the spares come on top.
    assert!(largest <= 6 * SEGMENT, "{largest}");
    assert!(log.start() > Position(20 * SEGMENT));

    drop(log);
    let (log, recovery) = dir.open();
    assert_eq!((recovery.corruption, recovery.torn), (vec![], None));
    let records = all_records(&log);
    assert_eq!(records.last().unwrap().1, 2000);
    assert!(records.windows(2).all(|two| two[0].1 + 1 == two[1].1));
}

#[test]
fn purge_removes_only_older_segments() {
    let dir = LogDir::new();
    let (log, _) = dir.open();
    let positions: Vec<Position> =
        (1..=10).map(|offset| put(&log, 1, offset, &[1; 20_000])).collect();
    until_synced(&log);
    log.purge(positions[6]).unwrap();
    let start = log.start();
    assert!(start > positions[2] && start <= positions[6]);
    for (at, offset) in positions.iter().zip(1..) {
        match log.read(*at) {
            Ok(found) => assert_eq!(found.offset(), Offset(offset)),
            Err(error) => assert_eq!(error, ReadError::Purged { at: *at, start }),
        }
    }
    assert_eq!(log.walk(Position(0)).next().unwrap().offset.0, all_records(&log)[0].1);
    // A purge never frees the active segment or an unsynced one.
    log.purge(Position(u64::MAX)).unwrap();
    assert_eq!(log.size().segments, 1);
    put(&log, 1, 11, b"x");
}

#[test]
fn segment_is_not_freed_before_its_successor_is_synced() {
    let dir = LogDir::new();
    let (log, _) = dir.open();
    put(&log, 1, 1, &[1; 40_000]);
    until_synced(&log);

    dir.recorder.slow(true);
    let at = put(&log, 1, 2, &[1; 40_000]);
    log.purge(at).unwrap();
    assert_eq!(log.size().segments, 2);

    dir.recorder.slow(false);
    until_synced(&log);
    log.purge(at).unwrap();
    assert_eq!(log.size().segments, 1);
}

#[test]
fn stale_contents_of_recycled_file_are_never_recovered() {
    let dir = LogDir::new();
    let (log, _) = dir.open();

    for offset in 1.. {
        // All batches have the same size, so that old ones are at the positions of new ones.
        let at = put(&log, 1, offset, &[offset as u8; 10_000]);
        until_synced(&log);
        log.purge(at).unwrap();

        // Whether the next segment uses a recycled file or a new one is a race.
        let end = (log.end().0 % SEGMENT) as usize;
        let bytes = fs::read(dir.segment(at.0 / SEGMENT)).unwrap();
        if offset >= 40 && bytes[end..].iter().any(|byte| *byte != 0) {
            break;
        }
        assert!(offset < 2000, "no file is recycled");
    }

    let records = all_records(&log);
    drop(log);
    let (log, recovery) = dir.open();
    assert_eq!((recovery.corruption, recovery.torn), (vec![], None));
    assert_eq!(all_records(&log), records);
}

#[test]
fn file_with_readers_is_not_recycled() {
    let dir = LogDir::new();
    let (log, _) = dir.open();
    let at = put(&log, 1, 1, &[5; 40_000]);
    let reader = log.read(at).unwrap();

    for offset in 2..=30 {
        let last = put(&log, 1, offset, &[6; 40_000]);
        until_synced(&log);
        log.purge(last).unwrap();
    }

    assert!(matches!(log.read(at), Err(ReadError::Purged { .. })));
    assert!(reader.body().iter().all(|byte| *byte == 5));
}

#[test]
fn a_purge_that_fails_leaves_no_hole() {
    let dir = LogDir::new();
    let (log, _) = dir.open();
    let positions: Vec<Position> =
        (1..=4).map(|offset| put(&log, 1, offset, &[1; 40_000])).collect();
    until_synced(&log);

    dir.recorder.inject(|op| {
        let name = matches!(op, fs::Op::Rename { .. } | fs::Op::Remove { .. });
        name.then(|| std::io::ErrorKind::PermissionDenied.into())
    });
    log.purge(positions[3]).unwrap_err();
    dir.recorder.heal();
    assert_eq!(all_records(&log).len(), 4);

    log.purge(positions[3]).unwrap();
    assert_eq!(all_records(&log).len(), 1);

    drop(log);
    assert_eq!(dir.open().1.corruption, []);
}

#[test]
fn spares_outlive_a_clean_stop_only() {
    let dir = LogDir::new();
    let spares = || {
        let mut paths = fs::read_dir(dir.dir.path()).unwrap();
        paths.retain(|path| path.extension().is_some_and(|extension| extension == "spare"));
        paths
    };

    let (log, _) = dir.open();
    until("a spare", || log.size().spares == 1);
    log.close().unwrap();
    drop(log);
    let first = spares();
    assert_eq!(first.len(), 2, "a filled one and an empty one");

    let earlier_ops = dir.recorder.len();
    let (log, _) = dir.open();
    assert_eq!(log.size().spares, 1);
    let ops = dir.recorder.ops();
    assert!(
        !ops[earlier_ops..].iter().any(|op| matches!(op, fs::Op::Create { .. })),
        "the spare files are used, not created again"
    );
    assert_eq!(spares(), first);
    drop(log);

    // After a power failure, a spare could hold batches of the next segment, which would become valid on reuse.
    let (log, _) = dir.open();
    until("another spare", || log.size().spares == 1);
    let second = spares();
    assert_eq!(second.len(), 2);
    assert!(second.iter().all(|path| !first.contains(path)));
}
