//! Frame-of-reference bit packing, which stores each number in as few bits as the range of all numbers needs.
//!
//! ```text
//! packed:  smallest number (zigzag varint) | width u8 | each number minus the smallest, in `width` bits, lowest first
//! ```
//!
//! The width is 0 to 56, or 64, so that one unaligned 8-byte load contains any number. The count is not stored.

use super::input::{Input, put_signed};

/// The number of readable bytes that must follow the last packed bit. Their values are ignored.
pub(crate) const PADDING_BYTES: usize = 8;
const MAX_NARROW_WIDTH: usize = 56;

/// The smallest of some numbers, and the bits that the others need above it.
#[derive(Clone, Copy)]
pub(crate) struct Frame {
    base: i64,
    pub(crate) width: usize,
}

impl Frame {
    pub(crate) fn of(numbers: &[u64]) -> Self {
        let Some(first) = numbers.first().map(|first| first.cast_signed()) else {
            return Self { base: 0, width: 0 };
        };
        let signed = numbers.iter().map(|number| number.cast_signed());
        let (low, high) = signed.fold((first, first), |(low, high), n| (low.min(n), high.max(n)));
        let width = (u64::BITS - high.wrapping_sub(low).leading_zeros()) as usize;
        Self { base: low, width: if width > MAX_NARROW_WIDTH { 64 } else { width } }
    }

    /// Appends the numbers from which the frame was computed.
    pub(crate) fn put(self, out: &mut Vec<u8>, numbers: &[u64]) {
        put_signed(out, self.base);
        out.push(self.width as u8);
        if self.width == 0 {
            return;
        }
        let (mut pending, mut pending_bits) = (0u128, 0);
        for number in numbers {
            pending |= u128::from(number.wrapping_sub(self.base.cast_unsigned())) << pending_bits;
            pending_bits += self.width;
            if pending_bits >= 64 {
                out.extend_from_slice(&(pending as u64).to_le_bytes());
                (pending, pending_bits) = (pending >> 64, pending_bits - 64);
            }
        }
        out.extend_from_slice(&pending.to_le_bytes()[..pending_bits.div_ceil(8)]);
    }
}

pub(crate) fn put_packed(out: &mut Vec<u8>, numbers: &[u64]) {
    Frame::of(numbers).put(out, numbers);
}

/// Packed numbers with random access.
#[derive(Clone, Copy, Default)]
pub(crate) struct Packed<'a> {
    base: u64,
    width: usize,
    mask: u64,
    /// The packed bits and the padding after them.
    bits: &'a [u8],
}

impl<'a> Packed<'a> {
    #[inline]
    pub(crate) fn read(input: &mut Input<'a>, count: usize) -> Option<Self> {
        let (base, width) = (input.signed()?.cast_unsigned(), usize::from(input.byte()?));
        if width > MAX_NARROW_WIDTH && width != 64 {
            return None;
        }
        let len = count.checked_mul(width)?.div_ceil(8);
        let bits = input.0.get(..len + PADDING_BYTES)?;
        input.take(len)?;
        Some(Self { base, width, mask: ((1u128 << width) - 1) as u64, bits })
    }

    /// Returns a number. The result is unspecified if `index` is out of range.
    #[inline(always)]
    pub(crate) fn get(&self, index: usize) -> u64 {
        let bit = index * self.width;
        let word = self.bits.get(bit / 8..bit / 8 + 8).and_then(|word| word.try_into().ok());
        self.base.wrapping_add(word.map_or(0, u64::from_le_bytes) >> (bit % 8) & self.mask)
    }

    /// Fills `out` with the numbers from the index `first` on.
    #[inline]
    pub(crate) fn unpack(&self, first: usize, out: &mut [u64]) {
        if self.width == 0 {
            return out.fill(self.base);
        }
        out.iter_mut().zip(first..).for_each(|(out, index)| *out = self.get(index));
    }

    /// Treats the numbers as the ends of adjacent ranges, and returns one of these ranges.
    #[inline]
    pub(crate) fn range(&self, index: usize) -> std::ops::Range<usize> {
        index.checked_sub(1).map_or(0, |before| self.get(before) as usize)..self.get(index) as usize
    }
}
