//! Reads a saved log tail, which holds raw records in the order of the log. Its name has the offsets of the first and
//! the last one.

use std::path::Path;
use std::{fmt, io};

use stela_common::fs::{Disk, File};
use stela_common::log::{self, Kind};
use stela_engine::entry::{Content, Entry, Row, RowSelector};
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
        let (rest, again) = match text.split_once('.') {
            Some((rest, again)) => (rest, again.parse().ok()?),
            None => (text, 0),
        };
        let mut parts = rest.split('_');
        let mut number = || parts.next()?.parse::<u32>().ok();
        let key = PartitionKey::new(number()?, number()?);
        let epoch = Epoch(parts.next()?.parse().ok()?);
        let (first, last) = parts.next()?.split_once('-')?;
        let (first, last) = (Offset(first.parse().ok()?), Offset(last.parse().ok()?));
        let name = Self { key, epoch, first, last, suffix: again };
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

    /// Calls `visit` for about 1 MiB of entries, starting at byte offset `at`.
    pub fn read(&self, at: u64, mut visit: impl FnMut(LostEntry<'_>)) -> TailReadOutcome {
        let mut last = None;
        let mut found = self.read_chunk(at, READ_CHUNK_BYTES, &mut last, &mut visit);
        if let Ok((0, Some(RecordFault::Unparsable(_)))) = found {
            // The first record is either larger than a chunk or corrupt.
            found = self.read_chunk(at, MAX_RECORD_BYTES, &mut last, &mut visit);
        }
        let (done, fault) = match found {
            Ok(found) => found,
            Err(e) => return TailReadOutcome::Damaged(e.to_string()),
        };
        let end = at + done as u64;
        match fault {
            // The record may merely cross the end of the chunk.
            Some(RecordFault::Unparsable(_)) if done > 0 => TailReadOutcome::More(end),
            Some(RecordFault::Unparsable(reason) | RecordFault::Foreign(reason)) => {
                TailReadOutcome::Damaged(format!("at byte {end}: {reason}"))
            }
            None if end < self.len => TailReadOutcome::More(end),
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
        at: u64,
        max_bytes: usize,
        last: &mut Option<Offset>,
        visit: &mut impl FnMut(LostEntry<'_>),
    ) -> io::Result<(usize, Option<RecordFault>)> {
        let left = self.len.saturating_sub(at);
        let mut bytes = vec![0; usize::try_from(left).unwrap_or(usize::MAX).min(max_bytes)];
        self.file.read_at(&mut bytes, at)?;
        let mut done = 0;
        for record in log::parse(&bytes) {
            let record = match record {
                Ok(record) => record,
                Err(e) => return Ok((done, Some(RecordFault::Unparsable(e.to_string())))),
            };
            if record.kind != Kind::Entry || record.partition != self.name.key {
                let reason = "a record that does not belong there".to_owned();
                return Ok((done, Some(RecordFault::Foreign(reason))));
            }
            match Entry::parse(record.body) {
                Ok(entry) => visit((record.offset, record.epoch, entry)),
                Err(e) => return Ok((done, Some(RecordFault::Foreign(e.to_string())))),
            }
            *last = Some(record.offset);
            done += record.raw.len();
            if done >= READ_CHUNK_BYTES {
                break;
            }
        }
        Ok((done, None))
    }

    /// Counts the entries, rows and deleted keys that can be read, and returns how reading ended.
    #[must_use]
    pub fn count(&self, origin: Option<&Origin>) -> (TailCounts, TailReadOutcome) {
        let mut count = TailCounts::default();
        let mut at = 0;
        loop {
            let ended = self.read(at, |(offset, _, entry)| {
                count.entries += 1;
                match entry.content() {
                    Content::Rows(rows) => {
                        Origin::stored_rows(origin, offset, rows)
                            .for_each(|row| count.add_row(&row));
                    }
                    Content::Deletes(deletes) => {
                        count.deletes +=
                            deletes.filter(|d| d.which != RowSelector::Nothing).count() as u64;
                    }
                    Content::Expiry(_) | Content::ExpiryRules(_) | Content::Marker(_) => {}
                }
            });
            match ended {
                TailReadOutcome::More(next) => at = next,
                ended => return (count, ended),
            }
        }
    }
}

/// Totals of the content of a saved tail.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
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
    use stela_types::schema::Ttl;

    use super::*;
    use stela_engine::entry::Writer;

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
            let (mut found, mut pages, mut at) = (Vec::new(), 0, 0);
            loop {
                pages += 1;
                let ended = tail.read(at, |(offset, _, entry)| {
                    let Content::Rows(mut rows) = entry.content() else { panic!("not a put") };
                    found.push((offset.0, rows.next().unwrap().value.len()));
                });
                match ended {
                    TailReadOutcome::More(next) if next > at => at = next,
                    TailReadOutcome::More(next) => panic!("{next} is not behind {at}"),
                    ended => return (found, pages, ended),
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
        let (found, pages, ended) = save(&records(1, &bodies)).read();
        assert_eq!(found, [(11, 100), (12, 9 << 20), (13, 600 << 10), (14, 600 << 10)]);
        assert_eq!((pages, ended), (4, TailReadOutcome::Whole));
    }

    #[test]
    fn returns_readable_entries_and_reports_corruption() {
        let bodies: Vec<_> = (1..=4).map(|seq| entry(seq, b"value")).collect();
        let raw = records(1, &bodies);
        let one = raw.len() / 4;
        let (found, _, ended) = save(&raw).read();
        assert_eq!((found.len(), ended), (4, TailReadOutcome::Whole));

        let rotten = |at: usize| {
            let mut raw = raw.clone();
            raw[at] ^= 1;
            save(&raw).read()
        };
        let offsets = |found: Vec<(u64, usize)>| found.into_iter().map(|f| f.0).collect::<Vec<_>>();
        let (found, _, ended) = rotten(2 * one + 50);
        assert_eq!(offsets(found), [11, 12]);
        assert!(
            matches!(&ended, TailReadOutcome::Damaged(reason) if reason.contains("checksum")),
            "{ended:?}"
        );
        // A length that leads beyond the end of the file.
        let (found, _, ended) = rotten(3);
        assert!(found.is_empty() && matches!(ended, TailReadOutcome::Damaged(_)), "{ended:?}");

        // Truncate at a record boundary, and within a record.
        let (found, _, ended) = save(&raw[..3 * one]).read();
        assert_eq!(offsets(found), [11, 12, 13]);
        assert_eq!(ended, TailReadOutcome::Damaged("it ends before entry 14".into()));
        let (found, _, ended) = save(&raw[..3 * one + 9]).read();
        assert!(found.len() == 3 && matches!(ended, TailReadOutcome::Damaged(_)), "{ended:?}");
        let (found, _, ended) = save(&[]).read();
        assert!(found.is_empty() && matches!(ended, TailReadOutcome::Damaged(_)), "{ended:?}");

        // Complete records of another partition, and records that are not entries.
        for foreign in [records(2, &bodies), records(1, &[bytes::Bytes::from_static(b"?")])] {
            let (found, _, ended) = save(&foreign).read();
            assert!(found.is_empty() && matches!(ended, TailReadOutcome::Damaged(_)), "{ended:?}");
        }
        // The entries of a corrupt replica may have gaps, and may have been overwritten by later ones.
        let moved = [&raw[..2 * one], &raw[..one], &raw[3 * one..]].concat();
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
