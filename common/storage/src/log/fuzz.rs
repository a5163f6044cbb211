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
/// The rest of the input is ignored once the log has this many segments.
const MAX_SEGMENTS: usize = 4;
const ID: LogId = LogId([7; 16]);

/// Parses raw records as a follower receives them, after fixing their checksums.
///
/// # Panics
/// If a record does not round-trip, or the records extend beyond the input.
pub fn records(input: &[u8]) {
    let _ = parse(input).count();

    // Valid checksums let the parser get past its first check. A record starts with its length and its checksum, of
    // four bytes each, and the checksum covers everything but itself.
    let mut bytes = input.to_vec();
    let mut start = 0;
    while let Some(len) = bytes.get(start..start + 4) {
        let len = u32::from_le_bytes([len[0], len[1], len[2], len[3]]) as usize;
        let Some(raw) = bytes.get_mut(start..start.saturating_add(len)) else { break };
        if len < RECORD_HEADER {
            break;
        }
        let crc = crc32c::crc32c_append(crc32c::crc32c(&raw[..4]), &raw[8..]);
        raw[4..8].copy_from_slice(&crc.to_le_bytes());
        start += len;
    }

    let mut parsed_bytes = 0;
    for record in parse(&bytes).map_while(Result::ok) {
        let mut encoded = Vec::new();
        let new = NewRecord {
            kind: record.kind,
            partition: record.partition,
            offset: record.offset,
            epoch: record.epoch,
            commit_lag: record.commit_lag,
            body: &[record.body],
        };
        record::encode(&mut encoded, &new, record.flags).expect("it was a record");
        assert_eq!(encoded, record.raw, "a record is written as it was read");

        if record.kind == Kind::Ends {
            let ends = Ends::decode(record.body);
            assert_eq!(Ends::decode(&ends.encode()), ends, "ends are read as they were written");
        }
        parsed_bytes += record.raw.len();
    }
    assert!(parsed_bytes <= bytes.len(), "records are within the bytes");
}

/// Builds the log that `input` describes in the empty directory `dir`, and recovers it.
///
/// # Panics
/// * If recovery does not find exactly what was written.
/// * If a second recovery finds different records.
/// * If a log with a truncated tail loses more than its last records.
pub fn recovery(input: &[u8], dir: &Path) {
    let mut input = Input(input);
    let kept_bytes = u64::from(input.number());
    let mut image = LogImage::new();
    while !input.0.is_empty() && image.files.len() < MAX_SEGMENTS {
        image.step(&mut input);
    }

    // Without any files, opening would just create a new log.
    if image.files.is_empty() {
        return;
    }

    let intact = image.corruptions == 0;
    let written = std::mem::take(&mut image.written);
    image.write(dir);
    let Some((recovered, recovery)) = open_twice(dir) else {
        assert!(!intact, "a whole log can be opened");
        return;
    };
    if intact {
        assert_eq!(recovered, written, "everything that was written is there");
        assert_eq!((recovery.corruption, recovery.torn), (Vec::new(), None), "nothing is damaged");

        // Losing the end of the last segment simulates a torn write.
        let mark = image.mark;
        let end = image.end();
        image.truncate_last_segment(HEADER + kept_bytes);
        let truncated_end = image.end();
        image.write(dir);
        let Some((recovered, recovery)) = open_twice(dir) else {
            assert!(truncated_end <= mark, "the beginning of a log is there");
            return;
        };
        assert!(written.starts_with(&recovered), "only the last records are gone");
        if truncated_end >= mark && truncated_end < end {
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
        (Ok(_), Err(error)) => panic!("a log can be opened, but not inspected: {error}"),
        (Err(error), Ok(_)) => panic!("a log can be inspected, but not opened: {error}"),
    };

    let inspected = inspected.ok()?;
    assert_eq!((&inspected.corruption, inspected.torn), (&first.corruption, first.torn));
    assert_eq!((&inspected.ends, inspected.clean), (&first.ends, first.clean));

    let (reopened_records, second) = open(dir).expect("a log that was opened can be opened again");
    assert_eq!(records, reopened_records, "the same records are found again");
    assert_eq!((second.torn, &second.ends), (None, &first.ends), "recovery is complete");

    // Ignore corrupt headers, which hold no records and may have been repaired.
    let lost = |recovery: &Recovery| {
        let records =
            recovery.corruption.iter().filter(|range| range.at.0 % SEGMENT_BYTES >= HEADER);
        records.map(|range| range.at).collect::<Vec<_>>()
    };
    assert_eq!(lost(&first), lost(&second), "damage stays known");
    Some((records, first))
}

fn open(dir: &Path) -> Result<(Records, Recovery), OpenError> {
    let options = Options { segment_bytes: SEGMENT_BYTES, spares: 0, mark_idle: false };
    let (log, recovery) = Log::open(Disk::real(), dir, options, |_| {})?;

    let mut records = Vec::new();
    let mut walk = log.walk(Position(0));
    while let Some((position, record)) = walk.next_at() {
        assert!(record.verify(), "the record at {position} is undamaged");
        let read = log.read(position).expect("a record that a walk finds can be read");
        assert_eq!(read.raw(), record.raw);
        records.push((position, record.raw.to_vec()));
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

/// A record of a modeled batch.
struct ModelRecord<'a> {
    kind: Kind,
    flags: u8,
    partition: PartitionKey,
    offset: Offset,
    epoch: Epoch,
    body: &'a [u8],
}

impl<'a> ModelRecord<'a> {
    /// Returns a record that belongs to no partition.
    fn global(kind: Kind, flags: u8, offset: u64, body: &'a [u8]) -> Self {
        let partition = PartitionKey::default();
        Self { kind, flags, partition, offset: Offset(offset), epoch: Epoch(0), body }
    }
}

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
    corruptions: usize,
}

impl LogImage {
    fn new() -> Self {
        let mut image = Self {
            files: BTreeMap::new(),
            number: 0,
            ends: Ends::default(),
            mark: Position(0),
            written: Vec::new(),
            corruptions: 0,
        };
        image.roll(Position(0));
        image.mark = image.end();
        image
    }

    /// Returns the end of the log.
    fn end(&self) -> Position {
        let used = self.files.get(&self.number).map_or(0, Vec::len);
        Position(self.number * SEGMENT_BYTES + used as u64)
    }

    /// Starts a segment that records `previous` as the end of the previous one.
    fn roll(&mut self, previous: Position) {
        self.number += 1;
        let header = Header { id: ID, number: self.number, length: SEGMENT_BYTES };
        self.files.insert(self.number, header.encode());
        let body = self.ends.encode();
        self.append(&[ModelRecord::global(Kind::Ends, 0, previous.0, &body)]);
    }

    /// Appends a batch if it fits.
    fn append(&mut self, records: &[ModelRecord<'_>]) {
        let start = self.end();
        let mark = self.mark;

        let mut batch = vec![0; BATCH_HEADER];
        let mut starts = Vec::new();
        let mut records_crc = 0;
        for &ModelRecord { kind, flags, partition, offset, epoch, body } in records {
            let new = NewRecord { kind, partition, offset, epoch, commit_lag: 3, body: &[body] };
            starts.push(batch.len());
            let crc = record::encode(&mut batch, &new, flags).expect("it is short");
            records_crc = batch::add_record_crc(records_crc, crc);
        }

        let Some(file) = self.files.get_mut(&self.number) else { return };
        if file.len() + batch.len() + BATCH_HEADER > SEGMENT_BYTES as usize {
            return;
        }
        let count = u32::try_from(records.len()).unwrap_or(0);
        batch::seal(&mut batch, count, records_crc, Seed::new(ID, self.number), start, mark);
        file.extend_from_slice(&batch);

        for byte in starts {
            let Ok(record) = record::decode(&batch[byte..]) else { continue };
            if record.kind != Kind::Ends {
                self.ends.apply(&record);
                self.written.push((Position(start.0 + byte as u64), record.raw.to_vec()));
            }
        }
    }

    /// Applies the step that the next input bytes encode. The low four bits of the first byte select the step, and its
    /// high bits are an argument.
    ///
    /// ```text
    /// 0-7  append one to four records, after a sync if the top bit is set
    /// 8    append a note of zeros, which uses up space in the segment
    /// 9    roll to the next segment
    /// 10   append the clean-shutdown record
    /// 11   append an internal record with arbitrary flags and contents
    /// 12   roll, and record an arbitrary end for the previous segment
    /// 13   roll, and skip up to 15 segment numbers
    /// 14   remove or truncate a segment
    /// 15   flip bits in a segment
    /// ```
    fn step(&mut self, input: &mut Input<'_>) {
        let opcode = input.byte();
        match opcode % 16 {
            0..8 => {
                if opcode & 0x80 != 0 {
                    self.mark = self.end();
                }

                let mut records = Vec::new();
                for _ in 0..=(opcode >> 4) % 4 {
                    let [kind, offset, epoch, len] = [(); 4].map(|()| input.byte());
                    // Mostly small numbers, plus a few close to `u64::MAX`.
                    let number =
                        |n: u8| if n < 250 { n.into() } else { u64::MAX - u64::from(n % 5) };
                    let partition = PartitionKey::new(1, (kind >> 4).into());
                    let body = input.take(len.into());
                    let kind = Kind::from_number(kind % 10).filter(|kind| *kind != Kind::Ends);
                    let kind = kind.unwrap_or(Kind::Entry);
                    let offset = Offset(number(offset));
                    let epoch = Epoch(number(epoch));
                    records.push(ModelRecord { kind, flags: 0, partition, offset, epoch, body });
                }
                self.append(&records);
            }
            8 => {
                let zeros = vec![0; input.number().into()];
                self.append(&[ModelRecord::global(Kind::Note, 0, 0, &zeros)]);
            }
            9 => self.roll(self.end()),
            10 => {
                let body = self.ends.encode();
                self.append(&[ModelRecord::global(Kind::Ends, CLEAN, 0, &body)]);
            }
            // The remaining steps corrupt the log, or write records that a real log never would.
            11 => {
                self.corruptions += 1;
                let flags = [0, CLEAN, CHECKPOINT, CLEAN | CHECKPOINT][usize::from(opcode >> 6)];
                let offset = input.number().into();
                let len = input.byte().into();
                let body = input.take(len);
                self.append(&[ModelRecord::global(Kind::Ends, flags, offset, body)]);
            }
            12 => {
                self.corruptions += 1;
                self.roll(Position(u64::from(input.number()) << (opcode >> 4)));
            }
            13 => {
                self.corruptions += 1;
                self.number += u64::from(opcode >> 4);
                self.roll(self.end());
            }
            _ => self.corrupt_file(opcode, input),
        }
    }

    /// Removes or truncates one segment, or flips bits in it.
    fn corrupt_file(&mut self, opcode: u8, input: &mut Input<'_>) {
        self.corruptions += 1;
        let number = 1 + u64::from(opcode >> 4) % self.number;
        let start = usize::from(input.number());
        let len = usize::from(input.byte());

        let Some(file) = self.files.get_mut(&number) else { return };
        match (opcode % 16, len) {
            (14, 0) => _ = self.files.remove(&number),
            // This may leave the file shorter than any real segment; see `write`.
            (14, _) => file.truncate(start % (file.len() + 1)),
            _ => {
                let change = input.byte();
                let end = file.len().min(start + len);
                for byte in file.get_mut(start..end).unwrap_or_default() {
                    *byte ^= change;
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

    fn first_entry() -> ModelRecord<'static> {
        ModelRecord {
            kind: Kind::Entry,
            flags: 0,
            partition: PartitionKey::new(1, 1),
            offset: Offset(1),
            epoch: Epoch(1),
            body: b"row",
        }
    }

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
        image.append(&[first_entry()]);
        let end = image.end();
        // Skip a segment number, so that the next segment does not continue this one.
        image.number += 1;
        image.roll(image.end());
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
        image.append(&[first_entry()]);
        let entry_end = image.end();

        let end = Position(2 * SEGMENT_BYTES);
        image.mark = end;
        image.number += 1;
        image.roll(end);
        image.write(dir.path());

        let (records, recovery) = open_twice(dir.path()).unwrap();
        assert_eq!((records.len(), recovery.corruption.len()), (1, 1), "{recovery:?}");
        assert_eq!(
            (recovery.corruption[0].at, recovery.torn.map(|torn| torn.at)),
            (entry_end, Some(end))
        );
    }
}
