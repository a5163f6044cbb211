//! Fences, which describe the first row of each block, so that a search reads only the block that it needs.
//!
//! ```text
//! fence:  key hash u64 | time u64 | offset of the block u64 | row number u64 | first row of the key u64 | checksum
//! ```

use crate::source::CHECKSUM_BYTES;

pub(crate) const FENCE_CONTENT_BYTES: usize = 5 * 8;
pub(crate) const FENCE_BYTES: usize = FENCE_CONTENT_BYTES + CHECKSUM_BYTES;

/// The first row of a block.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Fence {
    pub(crate) hash: u64,
    pub(crate) time: u64,
    pub(crate) offset: u64,
    pub(crate) row: u64,
    /// The first row of this row's key. It is less than `row` if the block continues the key of the previous block.
    pub(crate) key_row: u64,
}

impl Fence {
    pub(crate) fn put(&self, out: &mut Vec<u8>) {
        for number in [self.hash, self.time, self.offset, self.row, self.key_row] {
            out.extend_from_slice(&number.to_le_bytes());
        }
    }

    #[inline]
    pub(crate) fn parse(content: &[u8]) -> Option<Self> {
        let words: &[[u8; 8]; 5] = content.as_chunks().0.try_into().ok()?;
        let [hash, time, offset, row, key_row] = words.map(u64::from_le_bytes);
        Some(Self { hash, time, offset, row, key_row })
    }
}
