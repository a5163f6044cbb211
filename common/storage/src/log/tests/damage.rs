//! Corruption is reported with its position and the partitions that may have lost entries (R30). It is never truncated.

use std::collections::BTreeSet;

use super::*;

/// With this number of entries, the log ends in the middle of a segment.
const ENTRIES: usize = 57;

/// A log of several segments, with entries that alternate between partitions 1, 2 and 3.
pub(super) struct PopulatedLog {
    pub(super) dir: LogDir,
    /// The partition, offset and position of each entry.
    pub(super) entries: Vec<(u32, u64, Position)>,
}

pub(super) fn populated_log(clean: bool) -> PopulatedLog {
    let position = LogDir::new();
    let (log, _) = position.open();
    let mut entries = Vec::new();
    for turn in 0..ENTRIES as u32 {
        let pid = turn % 3 + 1;
        let offset = u64::from(turn / 3 + 1);
        entries.push((pid, offset, put(&log, pid, offset, &[pid as u8; 4_000])));
        until_synced(&log);
    }
    if clean {
        log.close().unwrap();
    } else {
        // This batch carries a sync mark for everything before it.
        vote(&log);
    }
    PopulatedLog { dir: position, entries }
}

/// Appends a record that does not change the end of any partition.
fn vote(log: &Log) {
    log.append(&[record(Kind::Vote, 9, 0, 0, &[b"vote"])]).unwrap();
}

impl PopulatedLog {
    /// Flips a bit in the body of this entry.
    fn flip(&self, entry: usize) {
        self.dir.edit(Position(self.entries[entry].2.0 + 100), |bytes| bytes[0] ^= 4);
    }

    /// Zeroes the file from the batch header of this entry.
    fn zero(&self, entry: usize) {
        self.dir.edit(Position(self.entries[entry].2.0 - 40), |bytes| bytes[..100].fill(0));
    }

    fn segment_of(&self, entry: usize) -> u64 {
        self.entries[entry].2.0 / SEGMENT
    }

    #[track_caller]
    fn recover(&self, missing: &[usize], suspects: &[&[u32]]) {
        // Recover twice, because the corruption stays in the file.
        for _ in 0..2 {
            let (log, recovery) = self.dir.open();
            assert_eq!(recovery.torn, None);
            let reported: Vec<BTreeSet<PartitionKey>> =
                recovery.corruption.iter().map(|damage| damage.suspects.clone()).collect();
            let expected: Vec<BTreeSet<PartitionKey>> =
                suspects.iter().map(|pids| pids.iter().map(|pid| key(*pid)).collect()).collect();
            assert_eq!(reported, expected, "{:?}", recovery.corruption);

            let recovered: Vec<(u32, u64)> = all_records(&log)
                .iter()
                .map(|record| (record.0, record.1))
                .filter(|record| record.0 < 4)
                .collect();
            let intact = (0..self.entries.len())
                .filter(|at| !missing.contains(at))
                .map(|at| self.entries[at]);
            assert_eq!(recovered, intact.map(|entry| (entry.0, entry.1)).collect::<Vec<_>>());
            for at in missing {
                assert!(matches!(log.read(self.entries[*at].2), Err(ReadError::Absent { .. })));
            }

            vote(&log);
            until_synced(&log);
            vote(&log);
        }
    }
}

#[test]
fn only_the_partition_that_lost_an_entry_is_suspect() {
    for clean in [false, true] {
        let log = populated_log(clean);
        log.flip(4);
        log.recover(&[4], &[&[2]]);
    }
}

#[test]
fn lost_batch_header_is_corruption() {
    let log = populated_log(false);
    log.zero(4);
    log.recover(&[4], &[&[2]]);
}

#[test]
fn last_entries_are_checked_against_clean_shutdown_record() {
    let log = populated_log(true);
    log.flip(55);
    // No later entry follows, but the clean-shutdown record has the partition ends.
    log.recover(&[55], &[&[2]]);
}

#[test]
fn without_recorded_ends_only_continuing_partitions_are_intact() {
    let log = populated_log(false);
    assert_eq!(
        log.segment_of(53),
        log.dir.open().0.end().0 / SEGMENT,
        "no segment behind it may tell"
    );
    log.flip(53);
    // Entries 54 and 55 show that partitions 1 and 2 are intact. Entry 56 of partition 3 lacks its predecessor.
    log.recover(&[53], &[&[3]]);
    let log = populated_log(false);
    log.flip(55);
    // Entry 56 shows that partition 3 is intact. No entry of partition 1 follows.
    log.recover(&[55], &[&[1, 2]]);
}

#[test]
fn last_entry_of_segment_is_checked_against_next_segment() {
    let log = populated_log(false);
    let last = (0..ENTRIES).rev().find(|at| log.segment_of(*at) == 1).unwrap();
    log.flip(last);
    log.recover(&[last], &[&[log.entries[last].0]]);
    log.zero(last);
    log.recover(&[last], &[&[log.entries[last].0]]);
}

#[test]
fn a_lost_segment_header_loses_nothing_else() {
    let log = populated_log(false);
    edit(&log.dir.segment(2), |bytes| bytes[..4096].fill(0));
    log.recover(&[], &[&[]]);
}

/// Regression test from the drill disk-corruption: a bit flip in one copy of the header must not go unnoticed.
#[test]
fn d13_a_header_page_that_has_changed_anywhere_is_noticed_and_nothing_is_lost() {
    let log = populated_log(false);
    for byte in [3, 1000, 2050, 4000] {
        edit(&log.dir.segment(1), |bytes| bytes[byte] ^= 1);
        let logged = capture(|| log.recover(&[], &[]));
        assert!(logged.contains("header page is corrupt"), "byte {byte}: {logged}");
        edit(&log.dir.segment(1), |bytes| bytes[byte] ^= 1);
    }
    assert!(!capture(|| log.recover(&[], &[])).contains("header page"));
}

/// Returns what this thread logs during the work.
fn capture(work: impl FnOnce()) -> String {
    #[derive(Clone, Default)]
    struct LogBuffer(std::sync::Arc<parking_lot::Mutex<Vec<u8>>>);
    impl std::io::Write for LogBuffer {
        fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
            self.0.lock().extend_from_slice(bytes);
            Ok(bytes.len())
        }
        fn flush(&mut self) -> std::io::Result<()> {
            Ok(())
        }
    }
    let buffer = LogBuffer::default();
    let writer = buffer.clone();
    let subscriber = tracing_subscriber::fmt().with_writer(move || writer.clone()).finish();
    tracing::subscriber::with_default(subscriber, work);
    let bytes = buffer.0.lock().clone();
    String::from_utf8(bytes).unwrap()
}

#[test]
fn lost_opening_batch_leaves_continuing_partitions_intact() {
    let log = populated_log(false);
    edit(&log.dir.segment(2), |bytes| bytes[4096..4200].fill(0));
    // All partitions continue after it without a gap.
    log.recover(&[], &[&[]]);
}

#[test]
fn missing_file_is_corruption() {
    let log = populated_log(false);
    fs::remove_file(log.dir.segment(2)).unwrap();
    let missing: Vec<usize> = (0..ENTRIES).filter(|at| log.segment_of(*at) == 2).collect();

    let (opened, recovery) = log.dir.open();
    assert_eq!(recovery.corruption.len(), 1);
    assert_eq!(
        (recovery.corruption[0].at, recovery.corruption[0].bytes),
        (Position(2 * SEGMENT), SEGMENT)
    );
    assert_eq!(recovery.corruption[0].suspects, [key(1), key(2), key(3)].into());
    assert_eq!(
        all_records(&opened).iter().filter(|record| record.0 < 4).count(),
        ENTRIES - missing.len()
    );
}

#[test]
fn shortened_file_is_corruption() {
    let log = populated_log(false);
    edit(&log.dir.segment(2), |bytes| bytes.truncate(30_000));
    let (_, recovery) = log.dir.open();
    assert_eq!(recovery.corruption.len(), 1, "{:?}", recovery.corruption);
    assert_eq!(recovery.corruption[0].suspects, [key(1), key(2), key(3)].into());
}

/// Regression test from the drill disk-corruption. The sync marks are lost with the end of the file, but the loss must
/// not be mistaken for a torn tail. A later segment must not vouch for replicas that have lost entries either.
#[test]
fn d13_shortened_last_file_is_corruption_at_every_start() {
    for clean in [false, true] {
        let log = populated_log(clean);
        let last = log.segment_of(ENTRIES - 1);
        let cut = (0..ENTRIES).find(|at| log.segment_of(*at) == last).unwrap() + 2;
        // At the end of a batch, so that all remaining batches are valid.
        let at = log.entries[cut].2.0 - 40 - last * SEGMENT;
        edit(&log.dir.segment(last), |bytes| bytes.truncate(at as usize));

        for start in 0..3 {
            let (opened, recovery) = log.dir.open();
            assert_eq!((recovery.clean, recovery.torn), (false, None));
            assert_eq!(recovery.corruption.len(), 1, "{:?}", recovery.corruption);
            assert_eq!(
                recovery.corruption[0].suspects,
                [key(1), key(2), key(3)].into(),
                "start {start}"
            );
            let entries = all_records(&opened).iter().filter(|record| record.0 < 4).count();
            assert_eq!(entries, cut, "what is readable stays");

            if start == 1 {
                put(&opened, 4, 1, b"begins a new segment");
                until_synced(&opened);
            }
        }
    }
}

/// There is no later evidence at the end of the log, so a new segment must not record the ends of suspects.
#[test]
fn a_suspect_stays_one_when_the_log_continues_in_a_new_segment() {
    let log = populated_log(false);
    log.flip(55);
    for start in 0..3 {
        let (opened, recovery) = log.dir.open();
        assert_eq!(recovery.corruption[0].suspects, [key(1), key(2)].into(), "start {start}");
        let number = opened.end().0 / SEGMENT;
        while opened.end().0 / SEGMENT == number {
            opened.append(&[record(Kind::Vote, 9, 0, 0, &[&[0; 4_000]])]).unwrap();
            until_synced(&opened);
        }
    }
}

#[test]
fn corruption_is_distinguished_from_torn_tail() {
    let log = populated_log(false);
    let (opened, _) = log.dir.open();
    let synced = put(&opened, 4, 2, b"synced");
    until_synced(&opened);

    // The copy has an unsynced tail. One synced entry and one entry of that tail are then corrupted.
    log.dir.recorder.slow(true);
    put(&opened, 4, 3, b"tail");
    let torn = put(&opened, 4, 4, b"torn");
    put(&opened, 4, 5, b"behind");
    let copy = PopulatedLog { dir: log.dir.copied(), entries: log.entries.clone() };
    log.dir.recorder.slow(false);
    copy.flip(4);
    copy.dir.edit(torn, |bytes| bytes[41] ^= 1);

    for again in [false, true] {
        let (opened, recovery) = copy.dir.open();
        assert_eq!(recovery.corruption.len(), 1);
        assert_eq!(recovery.corruption[0].suspects, [key(2)].into());
        assert_eq!(recovery.torn.is_some(), !again);
        assert!(opened.read(synced).is_ok());
        let last = all_records(&opened).pop().unwrap();
        assert_eq!((last.0, last.1), (4, 3));
    }
}

#[test]
fn epoch_change_after_corruption_leaves_partition_suspect() {
    let dir = LogDir::new();
    let (log, _) = dir.open();
    let hit = put(&log, 2, 1, b"hit");
    put(&log, 1, 1, b"before");
    let corrupt = put(&log, 2, 2, b"hit");
    log.append(&[record(Kind::Entry, 1, 2, 2, &[b"of a later epoch"])]).unwrap();
    until_synced(&log);
    log.append(&[record(Kind::Entry, 2, 3, 1, &[])]).unwrap();
    drop(log);
    assert!(hit < corrupt);

    dir.edit(Position(corrupt.0 + 41), |bytes| bytes[0] ^= 1);
    let (_, recovery) = dir.open();
    assert_eq!(recovery.corruption[0].suspects, [key(1), key(2)].into());
}

#[test]
fn snapshot_after_corruption_clears_suspect() {
    let dir = LogDir::new();
    let (log, _) = dir.open();
    put(&log, 1, 1, b"");
    let corrupt = put(&log, 1, 2, b"hit");
    log.append(&[record(Kind::Installed, 1, 9, 3, &[])]).unwrap();
    until_synced(&log);
    put(&log, 4, 1, b"");
    drop(log);

    dir.edit(Position(corrupt.0 + 41), |bytes| bytes[0] ^= 1);
    let (_, recovery) = dir.open();
    assert_eq!(recovery.corruption.len(), 1);
    assert_eq!(recovery.corruption[0].suspects, [].into());
    let end = recovery.ends[&key(1)];
    assert_eq!((end.offset, end.epoch), (Offset(9), Epoch(3)));
}

#[test]
fn verify_reports_records_corrupted_while_open() {
    let log = populated_log(true);
    let (opened, _) = log.dir.open();
    let lost = || {
        let mut next = opened.start();
        let mut lost = Vec::new();
        while let Some(read) = opened.verify(next, 10_000).unwrap() {
            assert!(read.next > next);
            next = read.next;
            lost.extend(read.lost);
        }
        assert!(next >= opened.synced());
        lost
    };
    assert_eq!(lost(), []);

    log.flip(4);
    log.flip(20);
    let named = |entry: usize| (log.entries[entry].2, key(log.entries[entry].0));
    assert_eq!(lost(), [named(4), named(20)]);
}
