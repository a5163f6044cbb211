//! The first phase of recovery, which verifies every batch on disk. It changes nothing and makes no decisions.
//!
//! **Invariants**
//! * Each break in the chain of batches is recorded with the position where the log would end if it were truncated
//!   there. The scan continues after a break, because only later sync marks distinguish a torn tail from corruption
//!   (R24).
//! * Unreadable pages always count as corruption, never as a torn tail, because they may have been synced.
//! * A batch is valid only with the seed of its segment and at its own position (R25).
//! * A newer format anywhere aborts the scan with an error.

use std::collections::BTreeMap;
use std::io::{self, BufRead as _};
use std::ops::Range;
use std::path::{Path, PathBuf};

use super::batch::{self, BATCH_HEADER, BatchError, Seed};
use super::record::{CHECKPOINT, CLEAN, Kind, Record};
use super::segment::{FoundHeader, HEADER, Header};
use super::{LogId, Map, OpenError, Position};
use crate::fs::{Disk, File};

const UNREADABLE: &str = "the disk cannot read it";

/// A segment file as found on disk.
pub(super) struct FoundSegment {
    pub(super) number: u64,
    pub(super) path: PathBuf,
    pub(super) file: File,
    pub(super) map: Map,
    pub(super) header: FoundHeader,
    /// The file offset of the end of the last batch.
    pub(super) end: u64,
    /// Whether the segment has a valid batch.
    pub(super) readable: bool,
}

/// Invalid bytes where a batch should be.
pub(super) struct Break {
    /// The end of the log if it is truncated at this break.
    pub(super) truncate_at: Position,
    /// The range of invalid or missing bytes.
    pub(super) range: Range<u64>,
    pub(super) reason: &'static str,
    /// Whether the record before the break is a clean-shutdown record.
    pub(super) clean: bool,
}

/// The contents of a segment's opening batch.
pub(super) struct OpeningBatch {
    /// The end of the previous segment.
    pub(super) previous: Position,
    /// The owner's checkpoint.
    pub(super) checkpoint: Option<Vec<u8>>,
}

/// The result of a scan.
pub(super) struct Scan {
    pub(super) id: LogId,
    /// The length of each segment in bytes.
    pub(super) length: u64,
    pub(super) segments: Vec<FoundSegment>,
    pub(super) breaks: Vec<Break>,
    /// The highest sync mark. Everything before it was synced.
    pub(super) mark: Position,
    /// The end of the bytes that are missing from short files or are unreadable. A short file is always corrupt,
    /// because a segment has its full length on disk before it is used.
    pub(super) unreadable_end: Position,
    /// The end of all valid batches.
    pub(super) end: Position,
    /// Whether the last record is a clean-shutdown record.
    pub(super) clean: bool,
    /// The number of valid batches found so far.
    batches: u64,
}

/// Opens and scans all segments.
pub(super) fn scan(
    disk: &Disk,
    dir: &Path,
    segments: &BTreeMap<u64, PathBuf>,
) -> Result<Scan, OpenError> {
    let opened = segments.iter().map(|(number, path)| open(disk, *number, path));
    read(dir, opened.collect::<Result<_, _>>()?)
}

/// Scans segments that are already open.
pub(super) fn read(dir: &Path, mut segments: Vec<FoundSegment>) -> Result<Scan, OpenError> {
    let (id, length) = identity(dir, &segments)?;
    let base = segments.first().map_or(0, |first| first.number * length);
    let mut scan = Scan {
        id,
        length,
        segments: Vec::new(),
        breaks: Vec::new(),
        // The start of the oldest segment is durable, because it was synced before the log was used or before the
        // previous segment was freed.
        mark: Position(base + HEADER + 1),
        unreadable_end: Position(0),
        end: Position(base),
        clean: false,
        batches: 0,
    };

    // The opening batch of each segment records where the previous one ends.
    for index in 0..segments.len() {
        let segment = &segments[index];
        let next = segments.get(index + 1);
        let expected_start =
            index.checked_sub(1).map(|before| (segments[before].number + 1) * length);
        let limit = next
            .and_then(|next| scan.opening(next))
            .and_then(|opening| scan.offset_in_segment(segment, opening.previous));

        let batches_before = scan.batches;
        segments[index].end = scan.scan_segment(segment, expected_start, limit)?;
        segments[index].readable = scan.batches > batches_before;
    }

    scan.segments = segments;
    Ok(scan)
}

pub(super) fn open(disk: &Disk, number: u64, path: &Path) -> Result<FoundSegment, OpenError> {
    let file = disk.open_write(path).map_err(OpenError::io(path))?;
    let map = Map::new(&file).map_err(OpenError::io(path))?;

    // The cast is lossless, because a header page is small.
    let header = Header::decode(map.get(0..map.len().min(HEADER as usize)).unwrap_or_default());
    if let FoundHeader::Newer(version) = header {
        return Err(OpenError::Newer {
            path: path.to_owned(),
            what: "a segment of a newer format".into(),
            version,
        });
    }

    Ok(FoundSegment {
        number,
        path: path.to_owned(),
        file,
        map,
        header,
        end: HEADER,
        readable: false,
    })
}

/// Returns the log id and segment length by majority vote of the headers. The oldest segment wins a tie.
fn identity(dir: &Path, segments: &[FoundSegment]) -> Result<(LogId, u64), OpenError> {
    let headers = || {
        segments.iter().filter_map(|segment| match segment.header {
            FoundHeader::Valid(header) => Some((header, segment)),
            _ => None,
        })
    };

    let votes = |id: LogId| headers().filter(|(header, _)| header.id == id).count();
    let majority = headers().map(|(header, _)| header).reduce(|best, candidate| {
        if votes(candidate.id) > votes(best.id) { candidate } else { best }
    });

    let valid_lengths = super::Options::MIN_SEGMENT_BYTES..=super::Options::MAX_SEGMENT_BYTES;
    let Some(majority) = majority.filter(|header| valid_lengths.contains(&header.length)) else {
        return Err(match segments.iter().find(|segment| segment.map.unreadable().is_some()) {
            Some(segment) => OpenError::io(&segment.path)(io::Error::other(UNREADABLE)),
            None => OpenError::Unreadable { dir: dir.to_owned() },
        });
    };

    match headers().find(|(header, _)| header.id != majority.id) {
        Some((header, segment)) => Err(OpenError::Foreign {
            path: segment.path.clone(),
            found: header.id,
            ours: majority.id,
        }),
        None => Ok((majority.id, majority.length)),
    }
}

impl Scan {
    pub(super) fn seed(&self, number: u64) -> Seed {
        Seed::new(self.id, number)
    }

    fn base(&self, segment: &FoundSegment) -> u64 {
        segment.number * self.length
    }

    /// Returns the segment's opening batch, if it is readable.
    pub(super) fn opening(&self, segment: &FoundSegment) -> Option<OpeningBatch> {
        let bytes = segment.map.all().get(HEADER as usize..)?;
        let mut previous = None;
        let mut checkpoint = None;
        let visit = |record: &Record<'_>| match (record.kind, record.flags) {
            (Kind::Ends, CHECKPOINT) => checkpoint = Some(record.body.to_vec()),
            (Kind::Ends, 0) => previous = Some(Position(record.offset.0)),
            _ => {}
        };

        let position = Position(self.base(segment) + HEADER);
        batch::check(bytes, self.seed(segment.number), position, visit).ok()?;
        Some(OpeningBatch { previous: previous?, checkpoint })
    }

    /// Converts a position to an offset in the segment, or returns `None` if it is outside the segment.
    fn offset_in_segment(&self, segment: &FoundSegment, position: Position) -> Option<u64> {
        let byte = position.0.checked_sub(self.base(segment))?;
        (HEADER..=self.length).contains(&byte).then_some(byte)
    }

    /// Records a break at the current end of the scan, and moves that end past the invalid range.
    fn add_break(&mut self, range: Range<u64>, reason: &'static str) {
        let end = Position(range.end);
        self.breaks.push(Break { truncate_at: self.end, range, reason, clean: self.clean });
        self.end = end;
    }

    /// Like [`add_break`](Self::add_break), but merges the range with a break that directly precedes it.
    fn extend_break(&mut self, range: Range<u64>, reason: &'static str) {
        let mut start = range.start;
        if let Some(previous) = self.breaks.pop_if(|previous| previous.range.end == range.start) {
            self.end = previous.truncate_at;
            start = previous.range.start;
        }

        self.add_break(start..range.end, reason);
        self.clean = false;
    }

    /// Records unreadable pages as corruption. Returns the end of the segment, which is `byte` or the end of those
    /// pages.
    fn record_unreadable_pages(
        &mut self,
        segment: &FoundSegment,
        byte: u64,
        expected_end: u64,
    ) -> u64 {
        let Some(pages) = segment.map.unreadable() else { return byte };
        tracing::error!(path = %segment.path.display(), ?pages, "{UNREADABLE}");
        let from = pages.start as u64;
        let to = expected_end.min(pages.end as u64);

        // The bytes at `byte` are readable and hold no batch, so nothing was written after them.
        if from >= byte + BATCH_HEADER as u64 {
            return byte;
        }

        let base = self.base(segment);
        if byte < to {
            self.extend_break(base + byte..base + to, UNREADABLE);
        }

        // The unreadable pages are the real cause of any break that overlaps them.
        for gap in &mut self.breaks {
            if gap.range.start < base + to && base + from < gap.range.end {
                gap.reason = UNREADABLE;
            }
        }

        self.unreadable_end = self.unreadable_end.max(Position(base + to));
        byte.max(to)
    }

    /// Scans one segment and returns its actual end. `begin` is the position at which it should start, and `limit` is
    /// its end, if known.
    fn scan_segment(
        &mut self,
        segment: &FoundSegment,
        begin: Option<u64>,
        limit: Option<u64>,
    ) -> Result<u64, OpenError> {
        let base = self.base(segment);
        if let Some(begin) = begin.filter(|begin| *begin < base) {
            self.add_break(begin..base, "the file of a segment is missing");
        }

        let expected_header = Header { id: self.id, number: segment.number, length: self.length };
        if segment.header != FoundHeader::Valid(expected_header) {
            self.add_break(base..base + HEADER, "a segment's header is not readable");
        } else if !segment.map.all().starts_with(&expected_header.encode()) {
            // Nothing is lost as long as one copy is valid, but the disk needs attention.
            tracing::warn!(path = %segment.path.display(), "a segment's header page is corrupt, but its header is readable");
        }

        let is_end_recorded = limit.is_some();
        let expected_end = limit.unwrap_or(self.length);
        let limit = expected_end.min(segment.map.len() as u64);
        segment.map.sequential(true);
        let batches_end = self.scan_batches(segment, limit, is_end_recorded)?;
        segment.map.sequential(false);

        // Unreadable and missing bytes may have been synced, so neither can be a torn tail.
        let end = self.record_unreadable_pages(segment, batches_end, limit);
        if limit < expected_end {
            self.extend_break(
                base + end..base + expected_end,
                "the file of a segment is too short",
            );
            self.unreadable_end = self.end;
            return Ok(expected_end);
        }
        Ok(end)
    }

    /// Follows the chain of batches up to the offset `limit`, recording its breaks. Returns the offset of its end.
    fn scan_batches(
        &mut self,
        segment: &FoundSegment,
        limit: u64,
        is_end_recorded: bool,
    ) -> Result<u64, OpenError> {
        let base = self.base(segment);
        let seed = self.seed(segment.number);

        let mut byte = HEADER;
        while byte < limit {
            let position = Position(base + byte);
            // The casts are lossless, because a segment is at most 1 GiB.
            let bytes = segment.map.get(byte as usize..limit as usize).unwrap_or_default();
            let mut clean = false;
            let visit = |record: &Record<'_>| {
                clean |= record.kind == Kind::Ends && record.flags & CLEAN != 0
            };

            match batch::check(bytes, seed, position, visit) {
                Ok(header) => {
                    self.mark = self.mark.max(header.mark);
                    self.clean = clean;
                    self.batches += 1;
                    byte += header.len as u64;
                    self.end = Position(base + byte);
                }
                Err(BatchError::Records(header, reason)) => {
                    // The header is valid, so its sync mark and its length still count.
                    self.mark = self.mark.max(header.mark);
                    let len = (header.len as u64).min(limit - byte);
                    self.add_break(position.0..position.0 + len, reason);
                    byte += len;
                }
                Err(BatchError::Newer { what, version }) => {
                    return Err(OpenError::Newer {
                        path: segment.path.clone(),
                        what: what.into(),
                        version,
                    });
                }
                Err(BatchError::NoHeader) => {
                    let next = find_next_batch(bytes, seed, position).map(|skipped| byte + skipped);
                    // A segment must have a batch at its start, and batches up to the end that the next segment
                    // records.
                    let expects_batch = is_end_recorded || byte == HEADER;
                    let next = match next {
                        Some(next) => next,
                        None if expects_batch => limit,
                        None => break,
                    };
                    self.add_break(position.0..base + next, "no batch is readable");
                    byte = next;
                }
            }
        }

        Ok(byte)
    }
}

/// Returns the distance to the next batch header after the start of `bytes`, which are at position `position`.
fn find_next_batch(bytes: &[u8], seed: Seed, position: Position) -> Option<u64> {
    let [first, ..] = batch::MAGIC.to_le_bytes();
    let mut rest = bytes.get(1..)?;
    loop {
        // Search for the first magic byte, which is fast. The stale contents of a recycled file can be tens of
        // megabytes long.
        rest.skip_until(first).ok().filter(|skipped| *skipped > 0)?;
        let start = bytes.len() - rest.len() - 1;
        let candidate = &bytes[start..];
        if batch::starts_with_header(candidate)
            && batch::parse_header(candidate, seed, Position(position.0 + start as u64))
                != Err(BatchError::NoHeader)
        {
            return Some(start as u64);
        }
    }
}
