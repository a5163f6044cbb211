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
/// This many numbers of any width end at a byte boundary.
const GROUP_NUMBERS: usize = 8;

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
        let (low, high) =
            signed.fold((first, first), |(low, high), number| (low.min(number), high.max(number)));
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

        // Bits accumulate in a double word, and are written a word at a time.
        let mut pending = 0u128;
        let mut pending_bits = 0;
        for number in numbers {
            pending |= u128::from(number.wrapping_sub(self.base.cast_unsigned())) << pending_bits;
            pending_bits += self.width;
            if pending_bits >= 64 {
                out.extend_from_slice(&(pending as u64).to_le_bytes());
                pending >>= 64;
                pending_bits -= 64;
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
        let base = input.signed()?.cast_unsigned();
        let width = usize::from(input.byte()?);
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

    /// Returns the number that all numbers equal, if there is one.
    #[inline]
    pub(crate) fn constant(&self) -> Option<u64> {
        (self.width == 0).then_some(self.base)
    }

    /// Fills `out` with the numbers from the index `first` on.
    #[inline]
    pub(crate) fn unpack(&self, first: usize, out: &mut [u64]) {
        if self.width == 0 {
            return out.fill(self.base);
        }

        let is_aligned = first.is_multiple_of(GROUP_NUMBERS) && out.len() >= GROUP_NUMBERS;
        let unpacked = if is_aligned { self.unpack_groups(first / GROUP_NUMBERS, out) } else { 0 };
        for (number, index) in out[unpacked..].iter_mut().zip(first + unpacked..) {
            *number = self.get(index);
        }
    }

    /// Unpacks whole groups with code that is compiled for the width. Returns the count of unpacked numbers.
    fn unpack_groups(&self, first_group: usize, out: &mut [u64]) -> usize {
        let bits = self.bits.get(first_group * self.width..).unwrap_or_default();

        // The macro expands to one match arm for each listed width. The caller unpacks wider numbers one by one.
        macro_rules! by_width {
            ($($width:literal)*) => {
                match self.width {
                    $($width => unpack_groups::<$width>(bits, self.base, out),)*
                    _ => 0,
                }
            };
        }
        by_width!(1 2 3 4 5 6 7 8 9 10 11 12 13 14 15 16 17 18 19 20 21 22 23 24 25 26 27 28 29 30 31 32 33 34 35 36)
    }

    /// Treats the numbers as the ends of adjacent ranges, and returns one of these ranges.
    #[inline]
    pub(crate) fn range(&self, index: usize) -> std::ops::Range<usize> {
        index.checked_sub(1).map_or(0, |before| self.get(before) as usize)..self.get(index) as usize
    }
}

/// Unpacks groups of numbers, in which every offset and shift is a constant. Returns the count of unpacked numbers.
fn unpack_groups<const WIDTH: usize>(mut bits: &[u8], base: u64, out: &mut [u64]) -> usize {
    let mut unpacked = 0;
    for group in out.as_chunks_mut::<GROUP_NUMBERS>().0 {
        let Some(padded) = bits.get(..WIDTH + PADDING_BYTES) else { break };
        for (index, number) in group.iter_mut().enumerate() {
            let bit = index * WIDTH;
            let word = padded[bit / 8..].first_chunk().map_or(0, |word| u64::from_le_bytes(*word));
            *number = base.wrapping_add(word >> (bit % 8) & ((1 << WIDTH) - 1));
        }

        bits = &bits[WIDTH..];
        unpacked += GROUP_NUMBERS;
    }
    unpacked
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{RngExt as _, SeedableRng as _};

    use super::*;

    #[test]
    fn any_range_of_any_width_is_unpacked() {
        let mut random = StdRng::seed_from_u64(1);
        for width in 0..=64 {
            let number = |_| random.random::<u64>().unbounded_shr(64 - width).wrapping_sub(5);
            let numbers: Vec<u64> = (0..35).map(number).collect();
            let mut bytes = Vec::new();
            put_packed(&mut bytes, &numbers);
            bytes.extend([0xff; PADDING_BYTES]);
            let packed = Packed::read(&mut Input(&bytes), numbers.len()).unwrap();
            for (start, end) in (0..=35).flat_map(|start| (start..=35).map(move |end| (start, end)))
            {
                let mut out = vec![0; end - start];
                packed.unpack(start, &mut out);
                assert_eq!(out, numbers[start..end], "width {width}, {start}..{end}");
            }
        }
    }
}
