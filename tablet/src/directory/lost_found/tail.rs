//! Reads a saved log tail, which holds raw records in the order of the log. Its name has the offsets of the first and
//! the last one.

use std::path::Path;
use std::{fmt, io};

use stela_common::fs::{Disk, File};
use stela_common::log::{self, Kind};
use stela_engine::entry::{Content, Entry, Row, RowSelector, SplitEntry};
use stela_types::ids::{Epoch, Offset, PartitionKey};

use super::Origin;

const READ_CHUNK_BYTES: usize = 1 << 20;
/// An upper bound on the size of a record. Requests are limited to less than this.
const MAX_RECORD_BYTES: usize = 32 << 20;

/// The name of a file in `lost+found`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct TailFileName {
    /// The partition.
    pub key: PartitionKey,
    /// The replica's epoch when it truncated the tail, or the epoch of the last entry.
    pub epoch: Epoch,
    /// The first entry's offset.
    pub first: Offset,
    /// The last entry's offset.
    pub last: Offset,
    /// A suffix that distinguishes files whose names are otherwise equal; 0 for the first.
    pub suffix: u32,
}

impl fmt::Display for TailFileName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}_{}_{}-{}", self.key, self.epoch, self.first, self.last)?;
        if self.suffix > 0 { write!(f, ".{}", self.suffix) } else { Ok(()) }
    }
}

impl TailFileName {
    /// Parses a file name. Returns `None` if Stela did not create the file. A valid name contains only digits and
    /// separators.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let (rest, suffix) = match text.split_once('.') {
            Some((rest, suffix)) => (rest, suffix.parse().ok()?),
            None => (text, 0),
        };

        let mut parts = rest.split('_');
        let mut number = || parts.next()?.parse::<u32>().ok();
        let key = PartitionKey::new(number()?, number()?);
        let epoch = Epoch(parts.next()?.parse().ok()?);
        let (first, last) = parts.next()?.split_once('-')?;
        let first = Offset(first.parse().ok()?);
        let last = Offset(last.parse().ok()?);
        let name = Self { key, epoch, first, last, suffix };

        // Accept only the canonical spelling: no signs, leading zeros or trailing text.
        (name.to_string() == text).then_some(name)
    }
}

/// The outcome of reading a chunk of a file.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum TailReadOutcome {
    /// More entries follow at this byte offset.
    More(u64),
    /// The file was read to its end.
    Whole,
    /// The rest of the file cannot be read, for the given reason.
    Damaged(String),
}

/// The reason why a record cannot be returned.
enum RecordFault {
    /// The record is corrupt, or extends beyond the chunk that was read.
    Unparsable(String),
    /// The record is intact, but is not a valid entry of this partition.
    Foreign(String),
}

/// An open file of `lost+found`.
pub struct TailFile {
    name: TailFileName,
    file: File,
    len: u64,
}

/// The offset and epoch of an entry, and the entry.
pub type LostEntry<'a> = (Offset, Epoch, Entry<'a>);

impl TailFile {
    /// Opens the file with that name in `dir`.
    ///
    /// # Errors
    /// Fails if the file does not exist or cannot be read.
    pub fn open(disk: &Disk, dir: &Path, name: TailFileName) -> io::Result<Self> {
        let file = disk.open(&dir.join(name.to_string()))?;
        let len = file.len()?;
        Ok(Self { name, file, len })
    }

    /// Returns the file size in bytes.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.len
    }

    /// Returns when the file was saved, in Unix milliseconds, or 0 if unknown.
    #[must_use]
    pub fn saved_at_ms(&self) -> u64 {
        self.file.modified_ms().unwrap_or(0)
    }

    /// Calls `visit` for about 1 MiB of entries, starting at byte offset `position`.
    pub fn read(&self, position: u64, mut visit: impl FnMut(LostEntry<'_>)) -> TailReadOutcome {
        let mut last = None;
        let mut chunk = self.read_chunk(position, READ_CHUNK_BYTES, &mut last, &mut visit);
        if let Ok((0, Some(RecordFault::Unparsable(_)))) = chunk {
            // The first record is either larger than a chunk or corrupt.
            chunk = self.read_chunk(position, MAX_RECORD_BYTES, &mut last, &mut visit);
        }
        let (consumed, fault) = match chunk {
            Ok(chunk) => chunk,
            Err(error) => return TailReadOutcome::Damaged(error.to_string()),
        };

        let end = position + consumed as u64;
        match fault {
            // The record may merely cross the end of the chunk.
            Some(RecordFault::Unparsable(_)) if consumed > 0 => TailReadOutcome::More(end),
            Some(RecordFault::Unparsable(reason) | RecordFault::Foreign(reason)) => {
                TailReadOutcome::Damaged(format!("at byte {end}: {reason}"))
            }
            None if end < self.len => TailReadOutcome::More(end),
            // A file that was truncated between two records parses cleanly. Only its name shows what is missing.
            None if last.is_some_and(|offset| offset != self.name.last) || self.len == 0 => {
                TailReadOutcome::Damaged(format!("it ends before entry {}", self.name.last))
            }
            None => TailReadOutcome::Whole,
        }
    }

    /// Visits the records of one chunk up to the first unusable one. Returns the bytes consumed and that record's
    /// fault, if any.
    fn read_chunk(
        &self,
        position: u64,
        max_bytes: usize,
        last: &mut Option<Offset>,
        visit: &mut impl FnMut(LostEntry<'_>),
    ) -> io::Result<(usize, Option<RecordFault>)> {
        let remaining = self.len.saturating_sub(position);
        let mut bytes = vec![0; usize::try_from(remaining).unwrap_or(usize::MAX).min(max_bytes)];
        self.file.read_at(&mut bytes, position)?;

        let mut consumed = 0;
        for record in log::parse(&bytes) {
            let record = match record {
                Ok(record) => record,
                Err(error) => {
                    return Ok((consumed, Some(RecordFault::Unparsable(error.to_string()))));
                }
            };
            if record.kind != Kind::Entry || record.partition != self.name.key {
                let reason = "a record that does not belong there".to_owned();
                return Ok((consumed, Some(RecordFault::Foreign(reason))));
            }
            match Entry::parse(record.body) {
                Ok(entry) => visit((record.offset, record.epoch, entry)),
                Err(error) => return Ok((consumed, Some(RecordFault::Foreign(error.to_string())))),
            }

            *last = Some(record.offset);
            consumed += record.raw.len();
            if consumed >= READ_CHUNK_BYTES {
                break;
            }
        }
        Ok((consumed, None))
    }

    /// Counts the entries, rows and deleted keys that can be read, and returns how reading ended.
    #[must_use]
    pub fn count(&self, origin: Option<&Origin>) -> (TailCounts, TailReadOutcome) {
        let mut count = TailCounts::default();
        let mut position = 0;
        loop {
            let outcome = self.read(position, |(offset, epoch, entry)| {
                if count.first_time == 0 {
                    count.first_time = entry.accepted_at();
                }
                count.entries += 1;
                count.last_epoch = epoch;
                match entry.content() {
                    Content::Rows(rows) => {
                        for row in Origin::stored_rows(origin, offset, rows) {
                            count.add_row(&row);
                        }
                    }
                    Content::Deletes(deletes) => {
                        count.deletes += deletes
                            .filter(|delete| delete.which != RowSelector::Nothing)
                            .count() as u64;
                    }
                    Content::Split(split) => count.splits.push(split),
                    Content::Expiry(_) | Content::ExpiryRules(_) | Content::Marker(_) => {}
                }
            });

            match outcome {
                TailReadOutcome::More(next) => position = next,
                outcome => return (count, outcome),
            }
        }
    }
}

/// Totals of the content of a saved tail.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct TailCounts {
    /// The number of entries.
    pub entries: u64,
    /// The number of rows in these entries.
    pub rows: u64,
    /// Keys whose rows the entries delete.
    pub deletes: u64,
    /// The time of the oldest row in any index.
    pub oldest: Option<u64>,
    /// The time of the newest row in any index.
    pub newest: Option<u64>,
    /// The cluster time at which the first entry was accepted, or 0 if no entry records it.
    pub first_time: u64,
    /// The epoch of the last entry.
    pub last_epoch: Epoch,
    /// The split entries.
    pub splits: Vec<SplitEntry>,
}

impl TailCounts {
    fn add_row(&mut self, row: &Row<'_>) {
        self.rows += 1;
        for dimension in row.dimensions {
            self.oldest = Some(self.oldest.unwrap_or(u64::MAX).min(dimension.ts));
            self.newest = self.newest.max(Some(dimension.ts));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;
    use stela_common::{fs, log};
    use stela_engine::entry::Writer;
    use stela_types::schema::Ttl;

    use super::*;

    const NAME: TailFileName = TailFileName {
        key: PartitionKey {
            tid: stela_types::ids::TableId(7),
            pid: stela_types::ids::PartitionId(1),
        },
        epoch: Epoch(3),
        first: Offset(11),
        last: Offset(14),
        suffix: 0,
    };

    fn entry(seq: u64, value: &[u8]) -> bytes::Bytes {
        let mut writer = Writer::put(5, seq, value.len());
        writer.row(1, &Ttl::default().into());
        writer.dimension(0, seq, b"k");
        writer.value(value);
        writer.finish()
    }

    /// The records of these entries of a partition, from offset 11 on.
    fn records(pid: u32, bodies: &[bytes::Bytes]) -> Vec<u8> {
        let dir = tempfile::tempdir().unwrap();
        let options = log::Options { segment_bytes: 32 << 20, spares: 0, mark_idle: false };
        let (log, _) =
            log::Log::open(Disk::real(), dir.path(), options, |e| panic!("{e}")).unwrap();
        let mut raw = Vec::new();
        for (offset, body) in (11..).zip(bodies) {
            let record = log::NewRecord {
                kind: Kind::Entry,
                partition: PartitionKey::new(7, pid),
                offset: Offset(offset),
                epoch: Epoch(2),
                commit_lag: 0,
                body: &[body],
            };
            let at = log.append(&[record]).unwrap().positions[0];
            raw.extend_from_slice(log.read(at).unwrap().raw());
        }
        raw
    }

    struct Saved(tempfile::TempDir);

    fn save(raw: &[u8]) -> Saved {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join(NAME.to_string()), raw).unwrap();
        Saved(dir)
    }

    impl Saved {
        /// The offsets and the lengths of values, page after page, and how reading ended.
        fn read(&self) -> (Vec<(u64, usize)>, usize, TailReadOutcome) {
            let tail = TailFile::open(&Disk::real(), self.0.path(), NAME).unwrap();
            let mut entries = Vec::new();
            let mut pages = 0;
            let mut at = 0;
            loop {
                pages += 1;
                let outcome = tail.read(at, |(offset, _, entry)| {
                    let Content::Rows(mut rows) = entry.content() else { panic!("not a put") };
                    entries.push((offset.0, rows.next().unwrap().value.len()));
                });
                match outcome {
                    TailReadOutcome::More(next) if next > at => at = next,
                    TailReadOutcome::More(next) => panic!("{next} is not behind {at}"),
                    outcome => return (entries, pages, outcome),
                }
            }
        }
    }

    #[test]
    fn parses_only_canonical_names() {
        assert_eq!(TailFileName::parse("7_1_3_11-14"), Some(NAME));
        assert_eq!(TailFileName::parse("7_1_3_11-14.2"), Some(TailFileName { suffix: 2, ..NAME }));
        for text in [
            "",
            "..",
            "/etc/passwd",
            "../log/7_1_3_11-14",
            "7_1_3_11-14/../x",
            "7_1_3_11-14.tmp",
            "7_1_3_11-14.0",
            "07_1_3_11-14",
            "+7_1_3_11-14",
            "7_1_3_11-14_2",
            "7_1_3_11",
            "7_1_3",
            "7_4294967296_3_11-14",
            "7_1_3_11-14\0",
        ] {
            assert_eq!(TailFileName::parse(text), None, "{text:?}");
        }
    }

    #[test]
    fn pages_are_short_however_long_an_entry_is() {
        let bodies = [100, 9 << 20, 600 << 10, 600 << 10].map(|len| entry(1, &vec![7; len]));
        let (entries, pages, outcome) = save(&records(1, &bodies)).read();
        assert_eq!(entries, [(11, 100), (12, 9 << 20), (13, 600 << 10), (14, 600 << 10)]);
        assert_eq!((pages, outcome), (4, TailReadOutcome::Whole));
    }

    #[test]
    fn returns_readable_entries_and_reports_corruption() {
        let bodies: Vec<_> = (1..=4).map(|seq| entry(seq, b"value")).collect();
        let raw = records(1, &bodies);
        let record_bytes = raw.len() / 4;
        let (entries, _, outcome) = save(&raw).read();
        assert_eq!((entries.len(), outcome), (4, TailReadOutcome::Whole));

        let rotten = |at: usize| {
            let mut raw = raw.clone();
            raw[at] ^= 1;
            save(&raw).read()
        };
        let offsets =
            |entries: Vec<(u64, usize)>| entries.into_iter().map(|f| f.0).collect::<Vec<_>>();
        let (entries, _, outcome) = rotten(2 * record_bytes + 50);
        assert_eq!(offsets(entries), [11, 12]);
        assert!(
            matches!(&outcome, TailReadOutcome::Damaged(reason) if reason.contains("checksum")),
            "{outcome:?}"
        );
        // A length that leads beyond the end of the file.
        let (entries, _, outcome) = rotten(3);
        assert!(
            entries.is_empty() && matches!(outcome, TailReadOutcome::Damaged(_)),
            "{outcome:?}"
        );

        // Truncate at a record boundary, and within a record.
        let (entries, _, outcome) = save(&raw[..3 * record_bytes]).read();
        assert_eq!(offsets(entries), [11, 12, 13]);
        assert_eq!(outcome, TailReadOutcome::Damaged("it ends before entry 14".into()));
        let (entries, _, outcome) = save(&raw[..3 * record_bytes + 9]).read();
        assert!(
            entries.len() == 3 && matches!(outcome, TailReadOutcome::Damaged(_)),
            "{outcome:?}"
        );
        let (entries, _, outcome) = save(&[]).read();
        assert!(
            entries.is_empty() && matches!(outcome, TailReadOutcome::Damaged(_)),
            "{outcome:?}"
        );

        // Complete records of another partition, and records that are not entries.
        for foreign in [records(2, &bodies), records(1, &[bytes::Bytes::from_static(b"?")])] {
            let (entries, _, outcome) = save(&foreign).read();
            assert!(
                entries.is_empty() && matches!(outcome, TailReadOutcome::Damaged(_)),
                "{outcome:?}"
            );
        }
        // The entries of a corrupt replica may have gaps, and may have been overwritten by later ones.
        let moved =
            [&raw[..2 * record_bytes], &raw[..record_bytes], &raw[3 * record_bytes..]].concat();
        assert_eq!(save(&moved).read().2, TailReadOutcome::Whole);
    }

    #[test]
    fn tails_of_the_same_name_are_kept_side_by_side() {
        let dir = tempfile::tempdir().unwrap();
        let files = crate::directory::files::Files::new(Disk::real(), dir.path().to_owned());
        assert_eq!(files.tails().unwrap(), []);
        let paths: BTreeSet<_> = (0..3u8)
            .map(|n| {
                files.save_tail(NAME.key, NAME.epoch, NAME.first, NAME.last, &[n], None).unwrap()
            })
            .collect();
        assert_eq!(paths.len(), 3);
        fs::write(dir.path().join("lost+found/notes.txt"), "of a person").unwrap();
        let again = |again| TailFileName { suffix: again, ..NAME };
        assert_eq!(files.tails().unwrap(), [again(0), again(1), again(2)]);
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_and_offsets_never_panic(raw in prop::collection::vec(any::<u8>(), 0..200), at in 0u64..300) {
            let saved = save(&raw);
            let tail = TailFile::open(&Disk::real(), saved.0.path(), NAME).unwrap();
            let mut shown = 0;
            tail.read(at, |_| shown += 1);
            prop_assert_eq!(shown, 0);
            let (count, ended) = tail.count(None);
            prop_assert_eq!(count, TailCounts::default());
            prop_assert!(matches!(ended, TailReadOutcome::Damaged(_)));
        }

        #[test]
        fn parsed_name_round_trips(text in "[0-9_.+/-]{0,20}") {
            if let Some(name) = TailFileName::parse(&text) {
                prop_assert_eq!(name.to_string(), text);
            }
        }
    }
}
