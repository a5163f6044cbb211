//! Floating-point numbers with few decimal places, stored as integers.
//!
//! ```text
//! decimals:  exponent u8 | exceptions (varint) | if any: their packed positions, their packed bits | integers
//! ```
//!
//! A number is its integer divided by 10 to the power of the exponent. Numbers that this does not reproduce exactly,
//! such as NaN or a negative zero, are exceptions. The idea is that of ALP (Afroozeh et al., SIGMOD 2024). A single
//! division replaces its two multiplications, because IEEE 754 rounds it exactly as a parser rounds the decimal.

use std::ops::Range;

use super::input::{Input, put_varint};
use super::integers::{IntegerEncoder, read_integers};
use super::packed::{Packed, put_packed};

pub(crate) const POWERS_OF_TEN: [f64; 16] =
    [1e0, 1e1, 1e2, 1e3, 1e4, 1e5, 1e6, 1e7, 1e8, 1e9, 1e10, 1e11, 1e12, 1e13, 1e14, 1e15];
/// Adding and subtracting this number rounds to the nearest integer, without a call to the math library.
const ROUNDING_OFFSET: f64 = (3u64 << 51) as f64;
/// The number of values from which the exponent is first estimated.
const SAMPLE_VALUES: usize = 8;
/// A higher exponent is tried if more than one in this many numbers is an exception.
const RETRY_SHARE: usize = 24;
const MAX_ATTEMPTS: usize = 3;
/// The encoding is given up if more than one in this many numbers is an exception.
const GIVE_UP_SHARE: usize = 4;

/// The width of the floating-point numbers in a column.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Precision {
    Single,
    Double,
}

impl Precision {
    /// Returns the bits of a decimal. Those of an `f32` are sign-extended, like every 4-byte field.
    #[inline(always)]
    fn decode(self, integer: u64, power: f64) -> u64 {
        let number = integer.cast_signed() as f64 / power;
        match self {
            Self::Single => i64::from((number as f32).to_bits().cast_signed()).cast_unsigned(),
            Self::Double => number.to_bits(),
        }
    }

    /// Returns the integer that reproduces a number exactly at this power of ten, or `None` for an exception.
    #[inline(always)]
    fn encode(self, bits: u64, power: f64) -> Option<u64> {
        let number = match self {
            Self::Single => f32::from_bits(bits as u32).into(),
            Self::Double => f64::from_bits(bits),
        };
        let integer = ((number * power + ROUNDING_OFFSET - ROUNDING_OFFSET) as i64).cast_unsigned();
        (self.decode(integer, power) == bits).then_some(integer)
    }

    fn smallest_exponent(self, bits: u64) -> Option<usize> {
        POWERS_OF_TEN.iter().position(|power| self.encode(bits, *power).is_some())
    }
}

/// Encodes decimals. It keeps its buffers between calls.
#[derive(Default)]
pub(crate) struct DecimalEncoder {
    exponent: usize,
    integers: Vec<u64>,
    exception_positions: Vec<u64>,
    exception_bits: Vec<u64>,
}

impl DecimalEncoder {
    /// Converts numbers for [`put`](Self::put). Returns `false` if too few of them are decimals.
    pub(crate) fn convert(&mut self, precision: Precision, numbers: &[u64]) -> bool {
        let sample = numbers.iter().step_by(numbers.len().div_ceil(SAMPLE_VALUES).max(1));
        let mut exponents: Vec<usize> =
            sample.filter_map(|bits| precision.smallest_exponent(*bits)).collect();
        exponents.sort_unstable();

        // The second highest exponent is robust against one outlier.
        let Some(&estimate) = exponents.get(exponents.len().saturating_sub(2)) else {
            return false;
        };
        self.convert_with(estimate, precision, numbers);

        // The sample may have missed numbers with more decimal places, which then appear as exceptions.
        for _ in 1..MAX_ATTEMPTS {
            if self.exception_bits.len() * RETRY_SHARE <= numbers.len() {
                break;
            }
            let candidates = self.exception_bits.iter().take(SAMPLE_VALUES);
            let candidates = candidates.filter_map(|bits| precision.smallest_exponent(*bits));
            let Some(higher) = candidates.filter(|exponent| *exponent > self.exponent).min() else {
                break;
            };
            self.convert_with(higher, precision, numbers);
        }

        self.exception_bits.len() * GIVE_UP_SHARE <= numbers.len()
    }

    fn convert_with(&mut self, exponent: usize, precision: Precision, numbers: &[u64]) {
        let power = POWERS_OF_TEN[exponent];
        self.exponent = exponent;
        self.integers.clear();
        self.exception_positions.clear();
        self.exception_bits.clear();

        // An exception repeats a neighbor's integer, so that it does not widen the range.
        let mut last = numbers.iter().find_map(|bits| precision.encode(*bits, power)).unwrap_or(0);
        for (position, &bits) in (0..).zip(numbers) {
            match precision.encode(bits, power) {
                Some(integer) => last = integer,
                None => {
                    self.exception_positions.push(position);
                    self.exception_bits.push(bits);
                }
            }
            self.integers.push(last);
        }
    }

    /// Appends the numbers that were converted last.
    pub(crate) fn put(
        &self,
        out: &mut Vec<u8>,
        integers: &mut IntegerEncoder,
        segment_ends: &[usize],
    ) {
        out.push(self.exponent as u8);
        put_varint(out, self.exception_bits.len() as u64);
        if !self.exception_bits.is_empty() {
            put_packed(out, &self.exception_positions);
            put_packed(out, &self.exception_bits);
        }
        integers.put(out, &self.integers, segment_ends);
    }
}

/// Like [`read_integers`], but yields the bits of floating-point numbers.
pub(crate) fn read_decimals(
    input: &mut Input<'_>,
    precision: Precision,
    segment_ends: &[usize],
    range: Range<usize>,
    out: &mut [u64],
) -> Option<()> {
    let power = *POWERS_OF_TEN.get(usize::from(input.byte()?))?;
    let exceptions = input.size().filter(|count| *count <= out.len())?;
    let mut positions = Packed::default();
    let mut bits = Packed::default();
    if exceptions > 0 {
        positions = Packed::read(input, exceptions)?;
        bits = Packed::read(input, exceptions)?;
    }

    read_integers(input, segment_ends, range.clone(), out)?;
    let numbers = out[range].iter_mut();
    // Each loop is compiled for one precision, so that it has no branch.
    match precision {
        Precision::Single => {
            for number in numbers {
                *number = Precision::Single.decode(*number, power);
            }
        }
        Precision::Double => {
            for number in numbers {
                *number = Precision::Double.decode(*number, power);
            }
        }
    }

    // The exceptions overwrite their placeholders.
    for exception in 0..exceptions {
        *out.get_mut(positions.get(exception) as usize)? = bits.get(exception);
    }
    Some(())
}
