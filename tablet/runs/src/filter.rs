//! The blocked Bloom filter of a section's keys (Putze et al., WEA 2007). About 1.5% of absent keys pass it.
//!
//! ```text
//! filter:  lines of 60 bytes, each followed by its checksum
//! ```
//!
//! A key sets six bits in one line, so a lookup reads 64 bytes.

use crate::RunError;
use crate::source::{CHECKSUM_BYTES, Source, seal};

const LINE_CONTENT_BYTES: usize = 60;
const LINE_BYTES: usize = LINE_CONTENT_BYTES + CHECKSUM_BYTES;
const KEYS_PER_LINE: usize = 48;
const PROBES: u32 = 6;

/// Selects a line by the low bits of the hash, because the high bits are nearly equal within a section.
fn line_of(hash: u64, lines: usize) -> usize {
    // The multiplication and shift scale a 32-bit number to `0..lines` without a division.
    ((u128::from(hash as u32) * lines as u128) >> 32) as usize
}

/// Yields the byte and the mask of each bit that a key sets in its line.
fn bits_of(hash: u64) -> impl Iterator<Item = (usize, u8)> {
    // The hash is mixed again, because the keys of a line have similar hashes. Each probe then takes 10 of the upper
    // 60 bits, and scales them to the 480 bits of the line.
    let mixed = (hash ^ hash >> 29).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    (0..PROBES).map(move |probe| {
        let bit = ((mixed >> (4 + 10 * probe) & 0x3ff) as usize * LINE_CONTENT_BYTES * 8) >> 10;
        (bit / 8, 1 << (bit % 8))
    })
}

/// Appends the filter of these hashes to `out`, which starts at the offset `base` of the run. Returns its line count.
pub(crate) fn put_filter(out: &mut Vec<u8>, base: usize, hashes: &[u64]) -> usize {
    let count = hashes.len().div_ceil(KEYS_PER_LINE);
    let mut lines = vec![[0u8; LINE_CONTENT_BYTES]; count];
    for &hash in hashes {
        let line = &mut lines[line_of(hash, count)];
        for (byte, mask) in bits_of(hash) {
            line[byte] |= mask;
        }
    }

    for line in &lines {
        let start = out.len();
        out.extend_from_slice(line);
        seal(out, start, base + start);
    }
    count
}

/// Returns whether the filter at `offset` may contain a hash.
pub(crate) fn may_contain(
    source: &Source<'_>,
    offset: usize,
    lines: usize,
    hash: u64,
) -> Result<bool, RunError> {
    if lines == 0 {
        return Ok(false);
    }

    let line_offset = offset + line_of(hash, lines) * LINE_BYTES;
    let line = source.get_verified("filter", line_offset, LINE_CONTENT_BYTES)?;
    Ok(bits_of(hash).all(|(byte, mask)| line[byte] & mask != 0))
}
