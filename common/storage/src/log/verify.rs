//! Verifies what the disk has of a log that is in use. Readers see the page cache, which does not notice when the disk
//! loses data.
//!
//! **Invariants**
//! * Only what is synced is read, since later bytes may not be on disk yet.
//! * Where records begin, and whose they are, comes from the map. So a record that is lost on disk can still be named.

use std::io;

use super::Position;
use super::record;
use super::segment::HEADER;
use super::shared::Shared;
use stela_types::ids::PartitionKey;

/// The result of one step.
#[derive(Debug)]
pub struct Verified {
    /// The start of the next step.
    pub next: Position,
    /// The number of bytes that were read.
    pub bytes: u64,
    /// The records that the disk does not have any more, with their partitions.
    pub lost: Vec<(Position, PartitionKey)>,
}

impl Shared {
    /// Verifies about `step` bytes from a position on. `None`: there is no more.
    pub(super) fn verify(&self, from: Position, step: u64) -> io::Result<Option<Verified>> {
        let synced = self.syncing.synced();
        let Some(segment) = self.segment_from(from.0 / self.length) else { return Ok(None) };
        let begin = from.0.saturating_sub(segment.base).max(HEADER);
        let (end, sealed) = segment.end(synced);
        let limit = end.min(synced.0.saturating_sub(segment.base));
        let (mut byte, mut records) = (begin, Vec::new());
        while byte < limit.min(begin + step) {
            let Some((start, record)) = segment.record(byte, limit) else {
                byte = limit;
                break;
            };
            byte = start + record.raw.len() as u64;
            records.push((start..byte, record.partition));
        }
        if byte == begin {
            let next = segment.position(self.length);
            let more = sealed && limit == end;
            return Ok(more.then_some(Verified { next, bytes: 0, lost: Vec::new() }));
        }
        let whole = |raw: &[u8]| record::check(raw).is_ok_and(|one| one.raw.len() == raw.len());
        let mut lost = Vec::new();
        let read = segment.file.read_from_disk(begin..byte);
        for (range, partition) in records {
            let at = segment.position(range.start);
            let whole = match &read {
                // A segment is at most 1 GiB: no truncation.
                Ok(read) => {
                    whole(&read[(range.start - begin) as usize..(range.end - begin) as usize])
                }
                // One bad sector fails the whole read.
                Err(_) => match segment.file.read_from_disk(range) {
                    Ok(read) => whole(&read),
                    Err(error) if error.kind() == io::ErrorKind::InvalidData => false,
                    Err(error) => return Err(error),
                },
            };
            if !whole {
                lost.push((at, partition));
            }
        }
        Ok(Some(Verified { next: segment.position(byte), bytes: byte - begin, lost }))
    }
}
