//! Fuzz targets for raw records, and for the recovery of intact and corrupt logs.
//!
//! Checksums would reject almost all random input immediately. The input therefore describes batches, which get valid
//! checksums, and corruption that is then applied to the files.

use std::collections::BTreeMap;
use std::path::Path;

use super::batch::{self, BATCH_HEADER, Seed};
use super::ends::Ends;
use super::record::{self, CHECKPOINT, CLEAN, Kind, NewRecord, RECORD_HEADER};
use super::segment::{HEADER, Header};
use super::{Log, LogId, OpenError, Options, Position, Recovery, files, inspect, parse};
use crate::fs::{self, Disk};
use stela_types::ids::{Epoch, Offset, PartitionKey};

const SEGMENT_BYTES: u64 = Options::MIN_SEGMENT_BYTES;
const ID: LogId = LogId([7; 16]);

/// Parses raw records as a follower receives them, after fixing their checksums.
///
/// # Panics
/// If a record does not round-trip, or the records extend beyond the input.
pub fn records(input: &[u8]) {
    let _ = parse(input).count();
    let mut bytes = input.to_vec();
    let mut at = 0;
    while let Some(len) = bytes.get(at..at + 4) {
        let len = u32::from_le_bytes([len[0], len[1], len[2], len[3]]) as usize;
        let Some(one) = bytes.get_mut(at..at.saturating_add(len)) else { break };
        if len < RECORD_HEADER {
            break;
        }
        let crc = crc32c::crc32c_append(crc32c::crc32c(&one[..4]), &one[8..]);
        one[4..8].copy_from_slice(&crc.to_le_bytes());
        at += len;
    }
    let mut read = 0;
    for record in parse(&bytes).map_while(Result::ok) {
        let mut again = Vec::new();
        let new = NewRecord {
            kind: record.kind,
            partition: record.partition,
            offset: record.offset,
            epoch: record.epoch,
            commit_lag: record.commit_lag,
            body: &[record.body],
        };
        record::encode(&mut again, &new, record.flags).expect("it was a record");
        assert_eq!(again, record.raw, "a record is written as it was read");
        if record.kind == Kind::Ends {
            let ends = Ends::decode(record.body);
            assert_eq!(Ends::decode(&ends.encode()), ends, "ends are read as they were written");
        }
        read += record.raw.len();
    }
    assert!(read <= bytes.len(), "records are within the bytes");
}

/// Builds the log that `input` describes in the empty directory `dir`, and recovers it.
///
/// # Panics
/// * If recovery does not find exactly what was written.
/// * If a second recovery finds different records.
/// * If a log with a truncated tail loses more than its last records.
pub fn recovery(input: &[u8], dir: &Path) {
    let mut input = Input(input);
    let cut = u64::from(input.number());
    let mut image = LogImage::new();
    while !input.0.is_empty() && image.files.len() < 4 {
        image.step(&mut input);
    }
    // Without any files, opening would just create a new log.
    if image.files.is_empty() {
        return;
    }
    let intact = image.damage == 0;
    let written = std::mem::take(&mut image.written);
    image.write(dir);
    let Some((found, recovery)) = open_twice(dir) else {
        assert!(!intact, "a whole log can be opened");
        return;
    };
    if intact {
        assert_eq!(found, written, "everything that was written is there");
        assert_eq!((recovery.corruption, recovery.torn), (Vec::new(), None), "nothing is damaged");
        let (mark, end) = (image.mark, image.at());
        image.truncate_last_segment(HEADER + cut);
        let cut = image.at();
        image.write(dir);
        let Some((found, recovery)) = open_twice(dir) else {
            assert!(cut <= mark, "the beginning of a log is there");
            return;
        };
        assert!(written.starts_with(&found), "only the last records are gone");
        if cut >= mark && cut < end {
            assert_eq!(recovery.corruption, [], "what was never synced is no damage");
        }
    }
}

/// The position and the bytes of each record.
type Records = Vec<(Position, Vec<u8>)>;

/// Inspects the log in `dir` and opens it twice, checking that all three results agree.
fn open_twice(dir: &Path) -> Option<(Records, Recovery)> {
    let inspected = inspect(&Disk::real(), dir);
    let (records, first) = match (open(dir), &inspected) {
        (Ok(opened), Ok(_)) => opened,
        (Err(_), Err(_)) => return None,
        (Ok(_), Err(e)) => panic!("a log can be opened, but not inspected: {e}"),
        (Err(e), Ok(_)) => panic!("a log can be inspected, but not opened: {e}"),
    };
    let inspected = inspected.ok()?;
    assert_eq!((&inspected.corruption, inspected.torn), (&first.corruption, first.torn));
    assert_eq!((&inspected.ends, inspected.clean), (&first.ends, first.clean));
    let (again, second) = open(dir).expect("a log that was opened can be opened again");
    assert_eq!(records, again, "the same records are found again");
    assert_eq!((second.torn, &second.ends), (None, &first.ends), "recovery is complete");
    // Ignore corrupt headers, which hold no records and may have been repaired.
    let lost = |recovery: &Recovery| {
        let records =
            recovery.corruption.iter().filter(|damage| damage.at.0 % SEGMENT_BYTES >= HEADER);
        records.map(|damage| damage.at).collect::<Vec<_>>()
    };
    assert_eq!(lost(&first), lost(&second), "damage stays known");
    Some((records, first))
}

fn open(dir: &Path) -> Result<(Records, Recovery), OpenError> {
    let options = Options { segment_bytes: SEGMENT_BYTES, spares: 0, mark_idle: false };
    let (log, recovery) = Log::open(Disk::real(), dir, options, |_| {})?;
    let mut records = Vec::new();
    let mut walk = log.walk(Position(0));
    while let Some((at, record)) = walk.next_at() {
        assert!(record.verify(), "the record at {at} is undamaged");
        let read = log.read(at).expect("a record that a walk finds can be read");
        assert_eq!(read.raw(), record.raw);
        records.push((at, record.raw.to_vec()));
    }
    assert!(records.is_sorted_by(|a, b| a.0 < b.0), "positions grow");
    Ok((records, recovery))
}

/// The unread input. Reads past its end return zeros.
struct Input<'a>(&'a [u8]);

impl<'a> Input<'a> {
    fn byte(&mut self) -> u8 {
        let (first, rest) = self.0.split_first().unwrap_or((&0, &[]));
        self.0 = rest;
        *first
    }

    fn number(&mut self) -> u16 {
        u16::from_le_bytes([self.byte(), self.byte()])
    }

    fn take(&mut self, len: usize) -> &'a [u8] {
        let (taken, rest) = self.0.split_at(len.min(self.0.len()));
        self.0 = rest;
        taken
    }
}

/// A record of a batch: its kind, flags, partition, offset, epoch and body.
type New<'a> = (Kind, u8, PartitionKey, u64, u64, &'a [u8]);

/// An in-memory model of a log's files.
struct LogImage {
    /// The used bytes of each segment.
    files: BTreeMap<u64, Vec<u8>>,
    /// The number of the last segment.
    number: u64,
    ends: Ends,
    /// The position up to which the log was synced.
    mark: Position,
    /// The records, excluding the log's internal ones.
    written: Records,
    /// The number of corruptions applied.
    damage: usize,
}

impl LogImage {
    fn new() -> Self {
        let mut image = Self {
            files: BTreeMap::new(),
            number: 0,
            ends: Ends::default(),
            mark: Position(0),
            written: Vec::new(),
            damage: 0,
        };
        image.roll(Position(0));
        image.mark = image.at();
        image
    }

    /// Returns the end of the log.
    fn at(&self) -> Position {
        let used = self.files.get(&self.number).map_or(0, Vec::len);
        Position(self.number * SEGMENT_BYTES + used as u64)
    }

    /// Starts a segment that records `previous` as the end of the previous one.
    fn roll(&mut self, previous: Position) {
        self.number += 1;
        let header = Header { id: ID, number: self.number, length: SEGMENT_BYTES };
        self.files.insert(self.number, header.encode());
        let body = self.ends.encode();
        self.append(&[(Kind::Ends, 0, PartitionKey::default(), previous.0, 0, &body)]);
    }

    /// Appends a batch if it fits.
    fn append(&mut self, records: &[New<'_>]) {
        let (start, mark) = (self.at(), self.mark);
        let (mut batch, mut starts, mut sum) = (vec![0; BATCH_HEADER], Vec::new(), 0);
        for (kind, flags, partition, offset, epoch, body) in records {
            let (kind, partition) = (*kind, *partition);
            let (offset, epoch) = (Offset(*offset), Epoch(*epoch));
            let new = NewRecord { kind, partition, offset, epoch, commit_lag: 3, body: &[body] };
            starts.push(batch.len());
            let crc = record::encode(&mut batch, &new, *flags).expect("it is short");
            sum = batch::add_record_crc(sum, crc);
        }
        let Some(file) = self.files.get_mut(&self.number) else { return };
        if file.len() + batch.len() + BATCH_HEADER > SEGMENT_BYTES as usize {
            return;
        }
        let count = u32::try_from(records.len()).unwrap_or(0);
        batch::seal(&mut batch, count, sum, Seed::new(ID, self.number), start, mark);
        file.extend_from_slice(&batch);
        for at in starts {
            let Ok(record) = record::decode(&batch[at..]) else { continue };
            if record.kind != Kind::Ends {
                self.ends.apply(&record);
                self.written.push((Position(start.0 + at as u64), record.raw.to_vec()));
            }
        }
    }

    /// Applies the step that the next input bytes encode.
    fn step(&mut self, input: &mut Input<'_>) {
        let what = input.byte();
        match what % 16 {
            0..8 => {
                if what & 0x80 != 0 {
                    self.mark = self.at();
                }
                let mut records = Vec::new();
                for _ in 0..=(what >> 4) % 4 {
                    let [kind, offset, epoch, len] = [(); 4].map(|()| input.byte());
                    // Mostly small numbers, plus a few close to `u64::MAX`.
                    let number =
                        |n: u8| if n < 250 { n.into() } else { u64::MAX - u64::from(n % 5) };
                    let partition = PartitionKey::new(1, (kind >> 4).into());
                    let body = input.take(len.into());
                    let kind = Kind::from_number(kind % 9).filter(|kind| *kind != Kind::Ends);
                    let kind = kind.unwrap_or(Kind::Entry);
                    records.push((kind, 0, partition, number(offset), number(epoch), body));
                }
                self.append(&records);
            }
            8 => {
                let zeros = vec![0; input.number().into()];
                self.append(&[(Kind::Note, 0, PartitionKey::default(), 0, 0, &zeros)]);
            }
            9 => self.roll(self.at()),
            10 => {
                let body = self.ends.encode();
                self.append(&[(Kind::Ends, CLEAN, PartitionKey::default(), 0, 0, &body)]);
            }
            // The remaining steps corrupt the log, or write records that a real log never would.
            11 => {
                self.damage += 1;
                let flags = [0, CLEAN, CHECKPOINT, CLEAN | CHECKPOINT][usize::from(what >> 6)];
                let (offset, len) = (input.number().into(), input.byte().into());
                let body = input.take(len);
                self.append(&[(Kind::Ends, flags, PartitionKey::default(), offset, 0, body)]);
            }
            12 => {
                self.damage += 1;
                self.roll(Position(u64::from(input.number()) << (what >> 4)));
            }
            13 => {
                self.damage += 1;
                self.number += u64::from(what >> 4);
                self.roll(self.at());
            }
            _ => {
                self.damage += 1;
                let number = 1 + u64::from(what >> 4) % self.number;
                let (at, len) = (usize::from(input.number()), usize::from(input.byte()));
                let Some(file) = self.files.get_mut(&number) else { return };
                match (what % 16, len) {
                    (14, 0) => _ = self.files.remove(&number),
                    // This may leave the file shorter than any real segment; see `write`.
                    (14, _) => file.truncate(at % (file.len() + 1)),
                    _ => {
                        let change = input.byte();
                        let end = file.len().min(at + len);
                        file.get_mut(at..end)
                            .unwrap_or_default()
                            .iter_mut()
                            .for_each(|b| *b ^= change);
                    }
                }
            }
        }
    }

    /// Truncates the last segment to `len` bytes.
    fn truncate_last_segment(&mut self, len: u64) {
        if let Some(file) = self.files.get_mut(&self.number) {
            file.truncate(usize::try_from(len).unwrap_or(usize::MAX));
        }
    }

    /// Replaces the log in `dir`.
    fn write(&self, dir: &Path) {
        for old in fs::read_dir(dir).expect("the directory is readable") {
            fs::remove_file(old).expect("files can be removed");
        }
        for (number, used) in &self.files {
            let mut bytes = used.clone();
            // A file that was truncated within its header is not padded.
            if bytes.len() as u64 >= HEADER {
                bytes.resize(SEGMENT_BYTES as usize, 0);
            }
            fs::write(files::segment(dir, *number), &bytes).expect("files can be written");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Regression test from the fuzz target `storage`. The first segment has lost its end, and the following data was
    /// never marked as synced. Recovery removes that data, and must leave a log that can be opened again.
    #[test]
    fn a_log_that_can_be_opened_once_can_be_opened_again() {
        let dir = tempfile::tempdir().unwrap();
        recovery(b"epnchs-,\x93\0\0\0\x8d\xff\xff\xff", dir.path());
    }

    /// Regression test from the fuzz target `storage`. The only readable header belongs to a segment that recovery
    /// removes.
    #[test]
    fn a_log_with_one_readable_header_keeps_one() {
        let dir = tempfile::tempdir().unwrap();
        let mut image = LogImage::new();
        image.append(&[(Kind::Entry, 0, PartitionKey::new(1, 1), 1, 1, b"row")]);
        let end = image.at();
        // Skip a segment number, so that the next segment does not continue this one.
        image.number += 1;
        image.roll(image.at());
        image.files.get_mut(&1).unwrap()[..HEADER as usize].fill(1);
        image.write(dir.path());
        let (records, found) = open_twice(dir.path()).unwrap();
        assert_eq!((records.len(), found.torn.map(|torn| torn.at)), (1, Some(end)), "{found:?}");
    }

    /// Regression test from the fuzz target `storage`. The end of a segment is corrupt, the next segment is missing,
    /// and recovery truncates the one after it, which was the only evidence of the lost data.
    #[test]
    fn corruption_at_end_of_last_segment_is_reported_after_reopening() {
        let dir = tempfile::tempdir().unwrap();
        let mut image = LogImage::new();
        image.append(&[(Kind::Entry, 0, PartitionKey::new(1, 1), 1, 1, b"row")]);
        let behind = image.at();
        let end = Position(2 * SEGMENT_BYTES);
        image.mark = end;
        image.number += 1;
        image.roll(end);
        image.write(dir.path());
        let (records, found) = open_twice(dir.path()).unwrap();
        assert_eq!((records.len(), found.corruption.len()), (1, 1), "{found:?}");
        assert_eq!((found.corruption[0].at, found.torn.map(|torn| torn.at)), (behind, Some(end)));
    }
}
