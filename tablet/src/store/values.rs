//! Reads values. Rows are found under the lock of their shard, and their values are read without it, so that a read
//! that waits for the disk delays no other.
//!
//! A place is that of a value's length, in the log or in the snapshot. Its two highest bits say in which, and whether a
//! checksum follows the length. **Invariants**
//! * What was taken under the lock keeps the files that it needs: held segments are not recycled, and a held snapshot
//!   stays mapped.
//! * The checksum of a value is verified each time it is read. A value without one is refused if the disk cannot read
//!   it.

use std::sync::Arc;

use bytes::Bytes;
use stela_common::log::{Log, Position, SegmentRef, checksum, prefetch};
use stela_shard::replica::Unapplied;

use super::list::Point;
use crate::snapshot::Snapshot;

/// Bit of a place: the value is in the snapshot. Log positions are never that large.
pub const IN_SNAPSHOT: u64 = 1 << 63;
/// Bit of a place: the value has no checksum of its own, as an earlier version wrote it.
pub const PLAIN: u64 = 1 << 62;

/// A value that cannot be read, or whose checksum is wrong.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("the value at {at} of the {file} {why}")]
pub struct Damaged {
    file: &'static str,
    at: u64,
    why: &'static str,
}

impl From<Damaged> for Unapplied {
    fn from(damaged: Damaged) -> Self {
        Self::Here(damaged.to_string())
    }
}

/// The most bytes before a value: its length and its checksum.
const HEAD: usize = 8;
/// How many bytes are prefetched before the length of a value is known.
const FIRST: usize = 128;
/// The same where many rows are read, and how many rows ahead that is done.
const FIRST_OF_MANY: usize = 64;
const AHEAD: usize = 32;
/// The most rows that are verified before they are used, and about their most bytes.
const SOME_ROWS: usize = 128;
const SOME_BYTES: usize = 16 << 10;

/// The files from which values are read.
#[derive(Clone, Debug, Default)]
pub struct Values {
    snapshot: Option<Arc<Snapshot>>,
    segments: Vec<SegmentRef>,
}

impl Values {
    /// The files for values at these places.
    #[must_use]
    pub fn new(
        log: &Log,
        snapshot: Option<&Arc<Snapshot>>,
        places: impl Iterator<Item = u64>,
    ) -> Self {
        let (mut values, mut held) = (Self::default(), 0..0);
        for place in places {
            if held.contains(&place) {
                continue;
            }
            if place & IN_SNAPSHOT != 0 {
                if values.snapshot.is_none() {
                    values.snapshot = snapshot.cloned();
                }
            } else if values.segment(position(place)).is_none()
                && let Ok(segment) = log.hold(position(place))
            {
                values.segments.push(segment);
            }
            let span = values.span(place);
            held = span.first..span.first + span.bytes.len() as u64;
        }
        values
    }

    /// The file of a place.
    #[inline(never)]
    fn span(&self, place: u64) -> Span<'_> {
        let whole = if place & IN_SNAPSHOT != 0 {
            self.snapshot.as_ref().and_then(|snapshot| snapshot.whole())
        } else {
            let whole = self.segment(position(place)).and_then(|(segment, _)| segment.whole());
            whole.map(|(first, bytes)| (first.0, bytes))
        };
        match whole {
            Some((first, bytes)) => Span { first: first | place & (IN_SNAPSHOT | PLAIN), bytes },
            None => Span::default(),
        }
    }

    /// A reader of many values.
    #[must_use]
    pub fn reader(&self) -> ValueReader<'_> {
        ValueReader { values: self, last: Span::default() }
    }

    #[inline(always)]
    fn segment(&self, at: Position) -> Option<(&SegmentRef, &[u8])> {
        // Mostly it is the last one that was used.
        self.segments.iter().rev().find_map(|segment| Some((segment, segment.from(at)?)))
    }

    fn is_unreadable(&self, place: u64, len: usize) -> bool {
        let at = position(place);
        if place & IN_SNAPSHOT != 0 {
            self.snapshot.as_ref().is_some_and(|snapshot| snapshot.is_unreadable(at.0, len))
        } else {
            self.segment(at).is_some_and(|(segment, _)| segment.is_unreadable(at, len))
        }
    }

    /// The file from a place on.
    #[inline(always)]
    fn bytes(&self, place: u64) -> Option<&[u8]> {
        if place & IN_SNAPSHOT != 0 {
            self.snapshot.as_ref().and_then(|s| s.from(position(place).0))
        } else {
            self.segment(position(place)).map(|(_, bytes)| bytes)
        }
    }

    /// Calls `see` with the value at a place.
    ///
    /// # Errors
    /// It is damaged.
    pub fn see<R>(&self, place: u64, see: impl FnOnce(&[u8]) -> R) -> Result<R, Damaged> {
        self.see_at(self.bytes(place), place, see)
    }

    #[inline(always)]
    fn see_at<R>(
        &self,
        bytes: Option<&[u8]>,
        place: u64,
        see: impl FnOnce(&[u8]) -> R,
    ) -> Result<R, Damaged> {
        let value = checked(bytes, place)?;
        let seen = see(value);
        self.was_readable(place, value).map(|()| seen)
    }

    /// Checks a value without a checksum, after it was used.
    #[inline(always)]
    fn was_readable(&self, place: u64, value: &[u8]) -> Result<(), Damaged> {
        if place & PLAIN != 0 && self.is_unreadable(place, size_of::<u32>() + value.len()) {
            return Err(damaged(place, "cannot be read by the disk"));
        }
        Ok(())
    }

    /// A copy of a row's value, so that a slow client does not hold a segment.
    ///
    /// # Errors
    /// It is damaged.
    pub fn value(&self, point: Point) -> Result<Bytes, Damaged> {
        self.see(point.place, Bytes::copy_from_slice)
    }
}

/// The values of one file, and the place of the first. It is empty for a file with damaged parts.
#[derive(Clone, Copy, Default)]
struct Span<'a> {
    first: u64,
    bytes: &'a [u8],
}

impl<'a> Span<'a> {
    /// The file from a place on, if it has that place.
    #[inline(always)]
    fn from(self, place: u64) -> Option<&'a [u8]> {
        let at = usize::try_from(place.wrapping_sub(self.first)).ok()?;
        self.bytes.get(at..).filter(|rest| !rest.is_empty())
    }

    /// Prefetches the first bytes at a place, if it has that place.
    #[inline(always)]
    fn fetch(self, place: u64) {
        if let Some(first) = self.from(place).and_then(<[u8]>::first_chunk::<FIRST_OF_MANY>) {
            prefetch(first);
        }
    }
}

/// Reads one value after the other. It remembers the file of the last one, which mostly has the next one, too.
pub struct ValueReader<'a> {
    values: &'a Values,
    last: Span<'a>,
}

impl<'a> ValueReader<'a> {
    /// The file from a place on.
    #[inline(always)]
    fn bytes(&mut self, place: u64) -> Option<&'a [u8]> {
        if let Some(bytes) = self.last.from(place) {
            return Some(bytes);
        }
        self.last = self.values.span(place);
        self.values.bytes(place)
    }

    /// Prefetches the first bytes at a place.
    #[inline(always)]
    pub fn fetch(&mut self, place: u64) {
        if let Some(first) = self.bytes(place).and_then(<[u8]>::first_chunk::<FIRST>) {
            prefetch(first);
        }
    }

    /// Prefetches what [`fetch`](Self::fetch) has left of a value, or more of it if it is long: the processor notices by
    /// itself that it is read on. Returns its length, which is not verified; 0: it cannot be read.
    #[inline]
    pub fn fetch_rest(&mut self, place: u64) -> usize {
        let Some(bytes) = self.bytes(place) else { return 0 };
        let len = bytes.first_chunk().map_or(0, |len| u32::from_le_bytes(*len) as usize);
        prefetch(bytes.get(FIRST..(HEAD + len).min(FIRST * 4)).unwrap_or_default());
        len
    }

    /// Calls `see` with the value at a place.
    ///
    /// # Errors
    /// It is damaged.
    #[inline(always)]
    pub fn see<R>(&mut self, place: u64, see: impl FnOnce(&[u8]) -> R) -> Result<R, Damaged> {
        self.values.see_at(self.bytes(place), place, see)
    }

    /// Calls `see` with the times and values of the first of these rows: at least one, and as many as stay in the processor's
    /// nearest cache. The next ones are prefetched.
    ///
    /// # Errors
    /// One is damaged.
    #[inline(never)]
    pub fn see_some<R>(
        &mut self,
        points: &[Point],
        see: impl FnOnce(&[(u64, &[u8])]) -> R,
    ) -> Result<R, Damaged> {
        let (mut rows, mut count, mut bytes) = ([(0, &[][..]); SOME_ROWS], 0, 0);
        // A copy stays in registers.
        let mut reader = ValueReader { values: self.values, last: self.last };
        while count < SOME_ROWS.min(points.len()) && bytes < SOME_BYTES {
            if let Some(soon) = points.get(count + AHEAD) {
                reader.last.fetch(soon.place);
            }
            let Point { ts, place } = points[count];
            let value = checked(reader.bytes(place), place)?;
            rows[count] = (ts, value);
            (count, bytes) = (count + 1, bytes + value.len());
        }
        self.last = reader.last;
        let seen = see(&rows[..count]);
        for (point, (_, value)) in points.iter().zip(&rows[..count]) {
            self.values.was_readable(point.place, value)?;
        }
        Ok(seen)
    }
}

fn position(place: u64) -> Position {
    Position(place & !(IN_SNAPSHOT | PLAIN))
}

#[cold]
fn damaged(place: u64, why: &'static str) -> Damaged {
    let file = if place & IN_SNAPSHOT != 0 { "snapshot" } else { "log" };
    Damaged { file, at: position(place).0, why }
}

/// The value at the start of these bytes, if its checksum is right.
#[inline(always)]
pub(crate) fn checked(bytes: Option<&[u8]>, place: u64) -> Result<&[u8], Damaged> {
    let cut = || damaged(place, "is not there");
    let (len, rest) = bytes.and_then(<[u8]>::split_first_chunk).ok_or_else(cut)?;
    let len = u32::from_le_bytes(*len) as usize;
    if place & PLAIN != 0 {
        return rest.get(..len).ok_or_else(cut);
    }
    let (crc, rest) = rest.split_first_chunk().ok_or_else(cut)?;
    let value = rest.get(..len).ok_or_else(cut)?;
    if checksum(value) == u32::from_le_bytes(*crc) {
        Ok(value)
    } else {
        Err(damaged(place, "does not have the checksum that was written"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flipped_bit_anywhere_is_noticed() {
        let mut bytes = 5u32.to_le_bytes().to_vec();
        bytes.extend(crc32c::crc32c(b"value").to_le_bytes());
        bytes.extend(b"value and more");
        assert_eq!(checked(Some(&bytes), 7), Ok(&b"value"[..]));
        for bit in 0..13 * 8 {
            let mut other = bytes.clone();
            other[bit / 8] ^= 1 << (bit % 8);
            assert!(checked(Some(&other), 7).is_err(), "bit {bit}");
        }
        assert!(checked(Some(&bytes[..12]), 7).is_err());
        assert!(
            checked(None, 7 | IN_SNAPSHOT).unwrap_err().to_string().contains("7 of the snapshot")
        );
        assert_eq!(checked(Some(b"\x01\0\0\0xy"), 7 | PLAIN), Ok(&b"x"[..]));
    }
}
