//! Scrubs an open log by reading it from the disk. Normal reads use the page cache, which hides data that the disk has
//! lost.
//!
//! **Invariants**
//! * Only synced bytes are verified, because later ones may not be on disk yet.
//! * Record boundaries and partitions come from the memory map, so a record that is corrupt on disk can still be
//!   identified.

use std::io;

use super::Position;
use super::record;
use super::segment::HEADER;
use super::shared::Shared;
use stela_types::ids::PartitionKey;

/// The result of one verification step.
#[derive(Debug)]
pub struct VerifyStep {
    /// The start of the next step.
    pub next: Position,
    /// The number of bytes that were read.
    pub bytes: u64,
    /// The positions and partitions of the records that are corrupt on disk.
    pub lost: Vec<(Position, PartitionKey)>,
}

impl Shared {
    /// Verifies about `step` bytes starting at `from`. Returns `None` when no synced data is left.
    pub(super) fn verify(&self, from: Position, step: u64) -> io::Result<Option<VerifyStep>> {
        let synced = self.syncing.synced();
        let Some(segment) = self.segment_from(from.0 / self.length) else { return Ok(None) };
        let begin = from.0.saturating_sub(segment.base).max(HEADER);
        let (end, sealed) = segment.end(synced);
        let limit = end.min(synced.0.saturating_sub(segment.base));

        let mut byte = begin;
        let mut records = Vec::new();
        while byte < limit.min(begin + step) {
            let Some((start, record)) = segment.record(byte, limit) else {
                byte = limit;
                break;
            };
            byte = start + record.raw.len() as u64;
            records.push((start..byte, record.partition));
        }

        // Nothing is left in this segment. The next one follows only if this one is sealed and fully synced.
        if byte == begin {
            let next = segment.position(self.length);
            let has_more = sealed && limit == end;
            return Ok(has_more.then_some(VerifyStep { next, bytes: 0, lost: Vec::new() }));
        }

        let mut lost = Vec::new();
        let read = segment.file.read_from_disk(begin..byte);
        for (range, partition) in records {
            let position = segment.position(range.start);
            let is_intact = match &read {
                // The casts are lossless, because a segment is at most 1 GiB.
                Ok(bytes) => is_intact_record(
                    &bytes[(range.start - begin) as usize..(range.end - begin) as usize],
                ),
                // One bad sector fails the entire read, so read each record separately.
                Err(_) => match segment.file.read_from_disk(range) {
                    Ok(bytes) => is_intact_record(&bytes),
                    Err(error) if error.kind() == io::ErrorKind::InvalidData => false,
                    Err(error) => return Err(error),
                },
            };
            if !is_intact {
                lost.push((position, partition));
            }
        }

        Ok(Some(VerifyStep { next: segment.position(byte), bytes: byte - begin, lost }))
    }
}

/// Returns whether the bytes are exactly one record with a valid checksum.
fn is_intact_record(raw: &[u8]) -> bool {
    record::check(raw).is_ok_and(|record| record.raw.len() == raw.len())
}
