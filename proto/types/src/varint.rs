//! Varints (unsigned LEB128): seven bits per byte, lowest first, with the high bit set in every byte but the last.
//!
//! Unlike prost, the reader ignores bits that do not fit the result. Stela's own protobuf messages therefore use prost.

use std::ops::{BitOrAssign, Shl, ShrAssign};

/// The length of the largest `u64`. A varint of this length holds 70 bits.
const MAX_BYTES: u32 = 10;
const CONTINUATION_BIT: u8 = 0x80;

/// An integer type that can be encoded as a varint.
pub trait Unsigned:
    Copy + Ord + From<u8> + BitOrAssign + Shl<u32, Output = Self> + ShrAssign<u32>
{
    /// Returns the lowest eight bits.
    fn low_byte(self) -> u8;
}

impl Unsigned for u64 {
    #[inline]
    fn low_byte(self) -> u8 {
        self as u8
    }
}

impl Unsigned for u128 {
    #[inline]
    fn low_byte(self) -> u8 {
        self as u8
    }
}

/// Appends a number. [`read`] accepts only numbers of up to 70 bits.
#[inline]
pub fn write<T: Unsigned>(out: &mut Vec<u8>, mut number: T) {
    while number >= T::from(CONTINUATION_BIT) {
        out.push(number.low_byte() | CONTINUATION_BIT);
        number >>= 7;
    }
    out.push(number.low_byte());
}

/// Consumes a varint of at most ten bytes. If it is longer or truncated, returns `None` and consumes nothing.
#[inline]
pub fn read<T: Unsigned>(input: &mut &[u8]) -> Option<T> {
    read_at_most(input, MAX_BYTES)
}

/// Works like [`read`], with a lower limit on the length.
#[inline]
pub fn read_at_most<T: Unsigned>(input: &mut &[u8], max_bytes: u32) -> Option<T> {
    let mut rest = *input;
    let mut number = T::from(0);

    for index in 0..max_bytes.min(MAX_BYTES) {
        let byte = *rest.split_off_first()?;
        number |= T::from(byte & !CONTINUATION_BIT) << (7 * index);
        if byte < CONTINUATION_BIT {
            *input = rest;
            return Some(number);
        }
    }
    None
}

/// Appends a signed number as a zigzag-encoded varint.
#[inline]
pub fn write_signed(out: &mut Vec<u8>, number: i64) {
    write(out, ((number << 1) ^ (number >> 63)).cast_unsigned());
}

/// Consumes a zigzag-encoded varint.
#[inline]
pub fn read_signed(input: &mut &[u8]) -> Option<i64> {
    let number = read::<u64>(input)?;
    Some((number >> 1).cast_signed() ^ -(number & 1).cast_signed())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn encode(number: u128) -> Vec<u8> {
        let mut bytes = Vec::new();
        write(&mut bytes, number);
        bytes
    }

    #[test]
    fn numbers_keep_the_bits_that_fit_the_result() {
        assert_eq!(encode(300), [0xac, 0x02]);
        for bits in 0..=70 {
            let number = (1_u128 << bits) - 1;
            assert_eq!(read::<u128>(&mut &encode(number)[..]), Some(number));
            assert_eq!(read::<u64>(&mut &encode(number)[..]), Some(number as u64));
        }
    }

    #[test]
    fn a_varint_must_end_within_the_limit_and_the_input() {
        assert_eq!(read_at_most::<u64>(&mut &[0x81, 0][..], 2), Some(1));
        assert_eq!(read_at_most::<u64>(&mut &[0x81, 0][..], 1), None);
        assert_eq!(read::<u128>(&mut &encode(1 << 70)[..]), None);
        assert_eq!(read::<u64>(&mut &[0x81][..]), None);
    }
}
