//! Reads the values of a memtable's rows from the log and from a full snapshot.
//!
//! A value's position is that of its length prefix in the log or the snapshot. The two highest bits
//! encode which of these holds the value, and whether a checksum follows the length.
//!
//! **Invariants**
//! * A lookup pins the files that it needs. A pinned segment is not recycled, and a pinned snapshot stays mapped. A
//!   segment can be deleted before it is pinned only if the replica has a newer snapshot by then.
//! * A value's checksum is verified on every read. A value without a checksum is rejected if the disk reports a read
//!   error for it.

use std::sync::Arc;

use stela_storage::log::{Log, Map, Position, SegmentRef, checksum, checksums_match, prefetch};
use stela_types::schema::limits;

use super::key_rows::is_in_run;
use crate::memtable::list::RowPointer;
use crate::snapshot::Snapshot;

/// The location flag for a value in the snapshot. Log positions are never this large.
pub(crate) const IN_SNAPSHOT: u64 = 1 << 63;
/// The location flag for a value without its own checksum, as written by earlier versions.
pub const NO_CHECKSUM: u64 = 1 << 62;

/// A value that cannot be read or fails checksum verification.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("the value at {at} of the {file} {reason}")]
pub struct CorruptValue {
    file: &'static str,
    at: u64,
    reason: &'static str,
}

/// The maximum size of a value's header, which consists of its length and checksum.
const MAX_HEADER_BYTES: usize = 8;
/// The number of bytes that are prefetched per value of a scan.
const PREFETCH_BYTES: usize = 128;
/// The number of bytes that are prefetched per value when rows are read in batches.
const BATCH_PREFETCH_BYTES: usize = 64;
/// The number of rows by which prefetching runs ahead of a batched read.
const PREFETCH_DISTANCE_ROWS: usize = 32;
/// The maximum number of rows in a batch. A batch is verified before any of its rows is used.
const MAX_BATCH_ROWS: usize = 128;
/// The approximate maximum size of the values in a batch.
const MAX_BATCH_BYTES: usize = 16 << 10;
/// A value of at least this size is requested from the disk as a whole, instead of page by page.
const LARGE_VALUE_BYTES: usize = 32 << 10;
const MIN_PAGE_BYTES: usize = 4096;
/// Values share one `mincore` call if their average distance is at most this, because its cost grows with the range.
const RESIDENCY_BYTES_PER_VALUE: u64 = 64 * MIN_PAGE_BYTES as u64;
/// Two reads that are at most this far apart count as sequential.
const MAX_SEQUENTIAL_GAP_BYTES: usize = 64 << 10;

/// The pinned files from which values are read.
#[derive(Clone, Debug, Default)]
pub struct ValueFiles {
    snapshot: Option<Arc<Snapshot>>,
    segments: Vec<SegmentRef>,
}

impl ValueFiles {
    /// Pins the files that contain the values at `positions`.
    #[must_use]
    pub fn new(
        log: &Log,
        snapshot: Option<&Arc<Snapshot>>,
        positions: impl Iterator<Item = u64>,
    ) -> Self {
        let mut values = Self::default();
        let mut pinned_range = 0..0;
        for position in positions {
            if pinned_range.contains(&position) || is_in_run(position) {
                continue;
            }

            if position & IN_SNAPSHOT != 0 {
                if values.snapshot.is_none() {
                    values.snapshot = snapshot.cloned();
                }
            } else if values.segment(without_flags(position)).is_none()
                && let Ok(segment) = log.hold(without_flags(position))
            {
                values.segments.push(segment);
            }

            // The next values are usually in the same file, and then need no search.
            let span = values.span(position);
            pinned_range = span.first..span.first + span.bytes.len() as u64;
        }
        values
    }

    /// Returns the span of the file that contains `position`.
    #[inline(never)]
    fn span(&self, position: u64) -> Span<'_> {
        let contents = if position & IN_SNAPSHOT != 0 {
            self.snapshot.as_ref().and_then(|snapshot| snapshot.value_section())
        } else {
            let contents = self
                .segment(without_flags(position))
                .and_then(|(segment, _)| segment.intact_bytes());
            contents.map(|(first, bytes)| (first.0, bytes))
        };

        match contents {
            Some((first, bytes)) => {
                let flags = position & (IN_SNAPSHOT | NO_CHECKSUM);
                Span { first: first | flags, bytes }
            }
            None => Span::default(),
        }
    }

    /// Returns a reader that is optimized for reading many values.
    #[must_use]
    pub fn reader(&self) -> ValueReader<'_> {
        ValueReader { values: self, last: Span::default(), snapshot_read_to: None }
    }

    #[inline(always)]
    fn segment(&self, position: Position) -> Option<(&SegmentRef, &[u8])> {
        // The most recently pinned segment is the most likely match.
        self.segments.iter().rev().find_map(|segment| Some((segment, segment.from(position)?)))
    }

    /// Returns the map that contains `position`, and the offset in it.
    fn locate(&self, position: u64) -> Option<(&Map, usize)> {
        if position & IN_SNAPSHOT != 0 {
            Some((self.snapshot.as_ref()?.map(), usize::try_from(without_flags(position).0).ok()?))
        } else {
            self.segment(without_flags(position))
                .map(|(segment, _)| segment.locate(without_flags(position)))
        }
    }

    /// Returns whether the values at all `positions` can be read without waiting for the disk.
    #[must_use]
    pub(crate) fn are_resident(&self, mut positions: impl Iterator<Item = u64> + Clone) -> bool {
        self.are_close_and_resident(positions.clone())
            || positions.all(|position| self.is_resident(position))
    }

    /// Returns whether several values are close together in one file, and everything from the first to the last one is
    /// resident. That takes two system calls instead of one for each value.
    fn are_close_and_resident(&self, positions: impl Iterator<Item = u64> + Clone) -> bool {
        let count = positions.clone().count() as u64;
        let first = positions.clone().min().unwrap_or(0);
        let last = positions.max().unwrap_or(0);
        if count <= 2 || last - first > count * RESIDENCY_BYTES_PER_VALUE {
            return false;
        }

        let Some((map, start)) = self.locate(first) else { return false };
        let Some((last_map, end)) = self.locate(last) else { return false };
        std::ptr::eq(map, last_map) && map.is_resident(start..end) && self.is_resident(last)
    }

    fn is_resident(&self, position: u64) -> bool {
        let Some((map, offset)) = self.locate(position) else { return true };
        #[cfg(test)]
        if crate::tests::simulates_page_fault() {
            return false;
        }

        // A value usually ends in the page of its header, or in the next one.
        let checked = (offset + MAX_HEADER_BYTES).next_multiple_of(MIN_PAGE_BYTES);
        if !map.is_resident(offset..checked) {
            return false;
        }
        let end = offset + stored_len(self.bytes_from(position)).unwrap_or(0);
        end <= checked || map.is_resident(checked..end)
    }

    /// Reads the value at `position` into the page cache.
    pub fn load(&self, position: u64) {
        if let Some((map, offset)) = self.locate(position) {
            map.load(offset..offset + stored_len(self.bytes_from(position)).unwrap_or(0));
        }
    }

    fn is_unreadable(&self, position: u64, len: usize) -> bool {
        let offset = without_flags(position);
        if position & IN_SNAPSHOT != 0 {
            self.snapshot.as_ref().is_some_and(|snapshot| snapshot.is_unreadable(offset.0, len))
        } else {
            self.segment(offset).is_some_and(|(segment, _)| segment.is_unreadable(offset, len))
        }
    }

    /// Returns the bytes from `position` to the end of its file.
    #[inline(always)]
    fn bytes_from(&self, position: u64) -> Option<&[u8]> {
        if position & IN_SNAPSHOT != 0 {
            self.snapshot
                .as_ref()
                .and_then(|snapshot| snapshot.values_from(without_flags(position).0))
        } else {
            self.segment(without_flags(position)).map(|(_, bytes)| bytes)
        }
    }

    /// Passes the value at `position` to the callback.
    ///
    /// # Errors
    /// Fails if the value is corrupt.
    pub(crate) fn with_value<R>(
        &self,
        position: u64,
        visit: impl FnOnce(&[u8]) -> R,
    ) -> Result<R, CorruptValue> {
        self.with_value_in(self.bytes_from(position), position, visit)
    }

    #[inline(always)]
    fn with_value_in<R>(
        &self,
        bytes: Option<&[u8]>,
        position: u64,
        visit: impl FnOnce(&[u8]) -> R,
    ) -> Result<R, CorruptValue> {
        if let Some(len) = stored_len(bytes).filter(|len| *len >= LARGE_VALUE_BYTES)
            && let Some((map, offset)) = self.locate(position)
        {
            map.read_ahead(offset..offset + len);
        }

        let value = verified_value(bytes, position)?;
        let result = visit(value);
        self.check_readable(position, value).map(|()| result)
    }

    /// Checks that the disk could read a value that has no checksum. Call this after the value has been accessed.
    #[inline(always)]
    fn check_readable(&self, position: u64, value: &[u8]) -> Result<(), CorruptValue> {
        if position & NO_CHECKSUM != 0
            && self.is_unreadable(position, size_of::<u32>() + value.len())
        {
            return Err(corrupt_value(position, "cannot be read from disk"));
        }
        Ok(())
    }

    /// Returns the length of the value at `position` without reading or verifying the value.
    #[must_use]
    pub(crate) fn value_len(&self, position: u64) -> Option<usize> {
        let (len, rest) = self.bytes_from(position)?.split_first_chunk()?;
        Some(u32::from_le_bytes(*len) as usize).filter(|len| *len <= rest.len())
    }
}

/// The value bytes of one file, and the location of the first byte. The span is empty if the file has corrupt ranges.
#[derive(Clone, Copy, Default)]
struct Span<'a> {
    first: u64,
    bytes: &'a [u8],
}

impl<'a> Span<'a> {
    /// Returns the bytes from `position` onwards, or `None` if `position` is outside the span.
    #[inline(always)]
    fn bytes_from(self, position: u64) -> Option<&'a [u8]> {
        let offset = usize::try_from(position.wrapping_sub(self.first)).ok()?;
        self.bytes.get(offset..).filter(|rest| !rest.is_empty())
    }

    /// Returns `BYTES` bytes at `position` and the bytes after them, or `None` if they are outside the span.
    #[inline(always)]
    fn split_at<const BYTES: usize>(self, position: u64) -> Option<(&'a [u8; BYTES], &'a [u8])> {
        let offset = usize::try_from(position.wrapping_sub(self.first)).ok()?;
        if offset > self.bytes.len().checked_sub(BYTES)? {
            return None;
        }
        self.bytes[offset..].split_first_chunk()
    }
}

/// Reads values sequentially. It caches the file of the last value, which usually contains the next one too.
pub struct ValueReader<'a> {
    values: &'a ValueFiles,
    last: Span<'a>,
    /// The offset of the last value that was read from the snapshot, or `None` if read-ahead is disabled.
    snapshot_read_to: Option<usize>,
}

impl<'a> ValueReader<'a> {
    /// Enables read-ahead in the snapshot, for a read that follows the order of an index.
    #[must_use]
    pub(crate) fn with_read_ahead(self) -> Self {
        Self { snapshot_read_to: Some(0), ..self }
    }

    /// Reads ahead in the snapshot, if that is enabled and `position` closely follows the previous value.
    #[inline(always)]
    fn read_ahead(&mut self, position: u64) {
        if let Some(read_to) = &mut self.snapshot_read_to
            && position & IN_SNAPSHOT != 0
            && let Some((map, offset)) = self.values.locate(position)
        {
            let from = std::mem::replace(read_to, offset);
            if offset.wrapping_sub(from) <= MAX_SEQUENTIAL_GAP_BYTES {
                map.read_ahead_after(from..offset);
            }
        }
    }

    /// Returns the bytes from `position` to the end of its file.
    #[inline(always)]
    fn bytes_from(&mut self, position: u64) -> Option<&'a [u8]> {
        if let Some(bytes) = self.last.bytes_from(position) {
            return Some(bytes);
        }
        self.last = self.values.span(position);
        self.values.bytes_from(position)
    }

    /// Prefetches `BYTES` bytes at `position`, without changing the cached file.
    #[inline(always)]
    fn prefetch<const BYTES: usize>(&self, position: u64) {
        let bytes = self.last.bytes_from(position).or_else(|| self.values.bytes_from(position));
        if let Some(first) = bytes.and_then(<[u8]>::first_chunk::<BYTES>) {
            prefetch(first);
        }
    }

    /// Prefetches the start of the value at `position`. The CPU itself prefetches the rest of a long value.
    #[inline(always)]
    pub(crate) fn prefetch_head(&self, position: u64) {
        self.prefetch::<PREFETCH_BYTES>(position);
    }

    /// Passes the value at `position` to the callback.
    ///
    /// # Errors
    /// Fails if the value is corrupt.
    #[inline(always)]
    pub(crate) fn with_value<R>(
        &mut self,
        position: u64,
        visit: impl FnOnce(&[u8]) -> R,
    ) -> Result<R, CorruptValue> {
        self.read_ahead(position);
        self.values.with_value_in(self.bytes_from(position), position, visit)
    }

    /// Passes the timestamps and values of the first rows in `pointers` to the callback. The batch has at least one
    /// row, and at most `max_rows` and as many as fit in the L1 cache. The following rows are prefetched.
    ///
    /// # Errors
    /// Fails if a value is corrupt.
    #[inline(never)]
    pub(crate) fn with_batch<R>(
        &mut self,
        pointers: &[RowPointer],
        max_rows: usize,
        visit: impl FnOnce(&[(u64, &[u8])]) -> R,
    ) -> Result<R, CorruptValue> {
        let mut batch = Batch {
            rows: [(0, &[][..]); MAX_BATCH_ROWS],
            checksums: [0; MAX_BATCH_ROWS],
            count: 0,
            bytes: 0,
        };
        let max_rows = MAX_BATCH_ROWS.min(max_rows).min(pointers.len());
        let mut lacks_checksums = false;
        self.read_ahead(pointers.first().map_or(0, |first| first.position));

        loop {
            batch.extend_within(self.last, pointers, max_rows);
            if batch.count == max_rows || batch.bytes >= MAX_BATCH_BYTES {
                break;
            }

            // The general path takes one row, and switches to its file.
            if let Some(upcoming) = pointers.get(batch.count + PREFETCH_DISTANCE_ROWS) {
                self.prefetch::<BATCH_PREFETCH_BYTES>(upcoming.position);
            }
            let RowPointer { ts, position } = pointers[batch.count];
            let (value, stored_checksum) = split_value(self.bytes_from(position), position)?;
            lacks_checksums |= stored_checksum.is_none();
            batch.rows[batch.count] = (ts, value);
            batch.checksums[batch.count] = stored_checksum.unwrap_or(0);
            batch.count += 1;
            batch.bytes += value.len();
        }

        let rows = &batch.rows[..batch.count];
        let values = rows.iter().zip(&batch.checksums).map(|((_, value), crc)| (*value, *crc));
        if !lacks_checksums && checksums_match(values) {
            return Ok(visit(rows));
        }

        for pointer in &pointers[..rows.len()] {
            verified_value(self.bytes_from(pointer.position), pointer.position)?;
        }

        // A disk error in a value without a checksum shows only after the value has been accessed.
        let result = visit(rows);
        for (pointer, (_, value)) in pointers.iter().zip(rows) {
            self.values.check_readable(pointer.position, value)?;
        }
        Ok(result)
    }
}

/// Rows whose values have been located, but not verified.
struct Batch<'a> {
    rows: [(u64, &'a [u8]); MAX_BATCH_ROWS],
    checksums: [u32; MAX_BATCH_ROWS],
    count: usize,
    /// The total size of the values.
    bytes: usize,
}

impl<'a> Batch<'a> {
    /// Adds the next of `pointers` for as long as their values, and those that are prefetched, are in `span` and have
    /// checksums. The loop makes no calls, so that its state stays in registers.
    #[inline(never)]
    fn extend_within(&mut self, span: Span<'a>, pointers: &[RowPointer], max_rows: usize) {
        if span.first & NO_CHECKSUM != 0 {
            return;
        }

        let max_rows = max_rows.min(MAX_BATCH_ROWS).min(pointers.len());
        let mut count = self.count;
        let mut bytes = self.bytes;
        while count < max_rows && bytes < MAX_BATCH_BYTES {
            if let Some(upcoming) = pointers.get(count + PREFETCH_DISTANCE_ROWS) {
                let Some((head, _)) = span.split_at::<BATCH_PREFETCH_BYTES>(upcoming.position)
                else {
                    break;
                };
                prefetch(head);
            }

            // The header has the length in its lower half, and the checksum in its upper half.
            let RowPointer { ts, position } = pointers[count];
            let Some((header, rest)) = span.split_at::<MAX_HEADER_BYTES>(position) else { break };
            let header = u64::from_le_bytes(*header);
            let Some(value) = rest.get(..header as u32 as usize) else { break };

            self.rows[count] = (ts, value);
            self.checksums[count] = (header >> 32) as u32;
            count += 1;
            bytes += value.len();
        }

        self.count = count;
        self.bytes = bytes;
    }
}

/// Returns the unverified size, including the header, of the value at the start of `bytes`.
#[inline(always)]
fn stored_len(bytes: Option<&[u8]>) -> Option<usize> {
    let len = u32::from_le_bytes(*bytes?.first_chunk()?) as usize;
    (len <= limits::VALUE).then_some(MAX_HEADER_BYTES + len)
}

/// Returns the position of a value within the log or the snapshot.
fn without_flags(position: u64) -> Position {
    Position(position & !(IN_SNAPSHOT | NO_CHECKSUM))
}

#[cold]
fn corrupt_value(position: u64, reason: &'static str) -> CorruptValue {
    let file = if position & IN_SNAPSHOT != 0 { "snapshot" } else { "log" };
    CorruptValue { file, at: without_flags(position).0, reason }
}

/// Returns the value at the start of `bytes`, after verifying its checksum if it has one.
#[inline(always)]
pub fn verified_value(bytes: Option<&[u8]>, position: u64) -> Result<&[u8], CorruptValue> {
    let (value, stored_checksum) = split_value(bytes, position)?;
    if stored_checksum.is_none_or(|stored| checksum(value) == stored) {
        Ok(value)
    } else {
        Err(corrupt_value(position, "has a checksum mismatch"))
    }
}

/// Returns the unverified value at the start of `bytes`, and its checksum if it has one.
#[inline(always)]
fn split_value(bytes: Option<&[u8]>, position: u64) -> Result<(&[u8], Option<u32>), CorruptValue> {
    let missing = || corrupt_value(position, "is missing or truncated");
    let (len, rest) = bytes.and_then(<[u8]>::split_first_chunk).ok_or_else(missing)?;
    let len = u32::from_le_bytes(*len) as usize;
    if position & NO_CHECKSUM != 0 {
        return Ok((rest.get(..len).ok_or_else(missing)?, None));
    }

    let (crc, rest) = rest.split_first_chunk().ok_or_else(missing)?;
    Ok((rest.get(..len).ok_or_else(missing)?, Some(u32::from_le_bytes(*crc))))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_flipped_bit_is_detected() {
        let mut bytes = 5u32.to_le_bytes().to_vec();
        bytes.extend(crc32c::crc32c(b"value").to_le_bytes());
        bytes.extend(b"value and more");
        assert_eq!(verified_value(Some(&bytes), 7), Ok(&b"value"[..]));
        for bit in 0..13 * 8 {
            let mut other = bytes.clone();
            other[bit / 8] ^= 1 << (bit % 8);
            assert!(verified_value(Some(&other), 7).is_err(), "bit {bit}");
        }
        assert!(verified_value(Some(&bytes[..12]), 7).is_err());
        assert!(
            verified_value(None, 7 | IN_SNAPSHOT)
                .unwrap_err()
                .to_string()
                .contains("7 of the snapshot")
        );
        assert_eq!(verified_value(Some(b"\x01\0\0\0xy"), 7 | NO_CHECKSUM), Ok(&b"x"[..]));
    }
}
