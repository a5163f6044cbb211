//! Sums of floating-point numbers that do not depend on how the numbers are divided into blocks.
//!
//! A [`FloatSum`] has about 106 bits of precision, and only one representation for each value. As long as no addition
//! rounds, the order of the additions therefore leaves no trace. An [`ExactSum`] is the sum of a block, with the bounds
//! that prove this.
//!
//! **Invariant**: a block is added as a whole only if that yields the same bits as adding its numbers one by one.

/// The most numbers that an [`ExactSum`] covers.
const MAX_BLOCK_NUMBERS: usize = 256;
/// Fewer numbers than this are faster to add one by one.
const MIN_BLOCK_NUMBERS: usize = 8;
/// The number of independent accumulators in a loop, which lets the compiler use vector instructions.
const LANES: usize = 8;

const MANTISSA_BITS: u32 = 52;
const MANTISSA_MASK: u64 = (1 << MANTISSA_BITS) - 1;
const EXPONENT_BIAS: i64 = 1023;

/// A [`FloatSum`] does not round while all numbers are multiples of a unit, and total at most this many units.
const MAX_SUM_UNITS: f64 = power_of_two(100);
/// The same limit for an [`ExactSum`].
const MAX_BLOCK_UNITS: f64 = power_of_two(93);
/// Adding and subtracting this many units rounds a number to a multiple of 2^43 units. Within the limits of a block,
/// both the rounded numbers and their remainders then total less than 53 bits.
const SPLIT_UNITS: f64 = 1.5 * power_of_two(95);
/// A unit is derived from a number of at most this magnitude, so that nothing overflows.
const MAX_SMALLEST_MAGNITUDE: f64 = power_of_two(800);

/// Returns 2 to the power of an exponent from -1022 to 1023. For other exponents, the result is unspecified.
const fn power_of_two(exponent: i64) -> f64 {
    f64::from_bits(exponent.wrapping_add(EXPONENT_BIAS).cast_unsigned() << MANTISSA_BITS)
}

/// Returns the greatest power of two that divides a finite number, or infinity for zero.
fn lowest_bit(number: f64) -> f64 {
    let magnitude = number.abs();
    match magnitude.to_bits() {
        0 => f64::INFINITY,
        bits if bits & MANTISSA_MASK == 0 => magnitude,
        bits => magnitude - f64::from_bits(bits & (bits - 1)),
    }
}

/// A sum in double-double arithmetic.
#[derive(Clone, Copy, PartialEq, Debug, Default)]
pub struct FloatSum {
    /// The sum, rounded to the nearest `f64`.
    pub rounded: f64,
    /// The difference between the sum and `rounded`. It is 0 if the sum is not finite.
    pub remainder: f64,
}

impl FloatSum {
    /// Returns the sum of a number and a correction, which is ignored if the number is not finite.
    #[inline]
    #[must_use]
    pub fn new(number: f64, correction: f64) -> Self {
        let mut sum = Self { rounded: number, remainder: 0.0 };
        if number.is_finite() {
            sum.add(correction);
        }
        sum
    }

    /// Adds a number.
    #[inline]
    pub fn add(&mut self, number: f64) {
        // This is the 2Sum algorithm, which yields the exact error of an addition.
        let sum = self.rounded + number;
        let added = sum - self.rounded;
        let error = (self.rounded - (sum - added)) + (number - added);

        let correction = error + self.remainder;
        let rounded = sum + correction;
        *self = if rounded.is_finite() {
            Self { rounded, remainder: correction - (rounded - sum) }
        } else {
            // The error of an infinite sum is NaN.
            Self { rounded: if rounded.is_nan() { sum } else { rounded }, remainder: 0.0 }
        };
    }

    /// Adds another sum.
    #[inline]
    pub fn merge(&mut self, other: Self) {
        self.add(other.rounded);
        if other.remainder != 0.0 {
            self.add(other.remainder);
        }
    }

    /// Returns whether merging a block's sum has the same result as adding its numbers.
    #[must_use]
    pub fn can_merge(&self, block: &ExactSum) -> bool {
        let unit = block.unit().min(lowest_bit(self.rounded)).min(lowest_bit(self.remainder));
        self.rounded.abs() + block.magnitude <= unit * MAX_SUM_UNITS
    }

    /// Adds numbers, which are given as their bits.
    pub fn add_all(&mut self, numbers: &[u64]) {
        for block in numbers.chunks(MAX_BLOCK_NUMBERS) {
            if block.len() >= MIN_BLOCK_NUMBERS
                && let Some(exact) = ExactSum::of(block)
                && self.can_merge(&exact)
            {
                self.merge(exact.sum);
                continue;
            }

            for bits in block {
                self.add(f64::from_bits(*bits));
            }
        }
    }
}

/// The sum of a block of numbers, without any rounding error.
#[derive(Clone, Copy, PartialEq, Debug, Default)]
pub struct ExactSum {
    /// The sum.
    pub sum: FloatSum,
    /// The binary exponent of the [`unit`](Self::unit).
    pub unit_exponent: i64,
    /// An upper bound on the sum of the absolute values, apart from its own rounding.
    pub magnitude: f64,
}

impl ExactSum {
    /// Sums up to 256 numbers, which are given as their bits. Returns `None` if one is not finite, or if their
    /// magnitudes are extreme or differ too much.
    #[must_use]
    pub fn of(numbers: &[u64]) -> Option<Self> {
        // The last group is padded with zeros, which affect nothing.
        let (groups, rest) = numbers.as_chunks::<LANES>();
        let last_group = [std::array::from_fn(|lane| rest.get(lane).copied().unwrap_or(0))];

        let mut magnitudes = [0.0; LANES];
        let mut smallest = [MAX_SMALLEST_MAGNITUDE; LANES];
        measure(groups, &mut magnitudes, &mut smallest);
        measure(&last_group, &mut magnitudes, &mut smallest);

        let magnitude: f64 = magnitudes.iter().sum();
        let smallest_bits = smallest.iter().map(|number| number.to_bits()).min()?;
        let biased_exponent = (smallest_bits >> MANTISSA_BITS).cast_signed();
        let unit_exponent = biased_exponent - EXPONENT_BIAS - i64::from(MANTISSA_BITS);
        let unit = power_of_two(unit_exponent);
        let is_exact = numbers.len() <= MAX_BLOCK_NUMBERS
            && unit_exponent > -EXPONENT_BIAS
            && magnitude <= unit * MAX_BLOCK_UNITS;
        if !is_exact {
            return None;
        }

        let mut upper = [0.0; LANES];
        let mut lower = [0.0; LANES];
        add_halves(groups, unit * SPLIT_UNITS, &mut upper, &mut lower);
        add_halves(&last_group, unit * SPLIT_UNITS, &mut upper, &mut lower);

        let sum = FloatSum::new(upper.iter().sum(), lower.iter().sum());
        Some(Self { sum, unit_exponent, magnitude })
    }

    /// Returns a power of two of which every number is a multiple.
    #[inline]
    #[must_use]
    pub fn unit(&self) -> f64 {
        power_of_two(self.unit_exponent)
    }
}

/// Adds the absolute values to `magnitudes`, and lowers `smallest` to just below each that is not zero.
#[inline(never)]
fn measure(groups: &[[u64; LANES]], magnitudes: &mut [f64; LANES], smallest: &mut [f64; LANES]) {
    for group in groups {
        for (lane, bits) in group.iter().enumerate() {
            let magnitude = f64::from_bits(*bits).abs();
            magnitudes[lane] += magnitude;

            // Zero wraps around to NaN, which the comparison ignores.
            let below = f64::from_bits(magnitude.to_bits().wrapping_sub(1));
            smallest[lane] = if below < smallest[lane] { below } else { smallest[lane] };
        }
    }
}

/// Splits each number at the lowest bit of `offset`, and adds the two halves separately.
#[inline(never)]
fn add_halves(
    groups: &[[u64; LANES]],
    offset: f64,
    upper: &mut [f64; LANES],
    lower: &mut [f64; LANES],
) {
    for group in groups {
        for (lane, bits) in group.iter().enumerate() {
            let number = f64::from_bits(*bits);
            let rounded = (number + offset) - offset;
            upper[lane] += rounded;
            lower[lane] += number - rounded;
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn one_by_one(numbers: &[f64]) -> FloatSum {
        let mut sum = FloatSum::default();
        for number in numbers {
            sum.add(*number);
        }
        sum
    }

    fn bits(numbers: &[f64]) -> Vec<u64> {
        numbers.iter().map(|number| number.to_bits()).collect()
    }

    #[test]
    fn small_numbers_survive_cancellation_and_overflow_is_infinite() {
        assert_eq!(one_by_one(&[1e100, 1.0, -1e100]).rounded, 1.0);
        assert_eq!(one_by_one(&[f64::MAX, f64::MAX, -1.0]).rounded, f64::INFINITY);
        assert!(one_by_one(&[f64::INFINITY, 1.0, f64::NEG_INFINITY]).rounded.is_nan());
        assert_eq!(FloatSum::new(f64::INFINITY, f64::NAN).rounded, f64::INFINITY);
    }

    #[test]
    fn only_finite_numbers_of_similar_magnitude_have_an_exact_sum() {
        let prices = [0.01, 0.0, -0.0, 19.99, -1e6];
        assert_eq!(ExactSum::of(&bits(&prices)).unwrap().sum, one_by_one(&prices));

        for outlier in [f64::NAN, f64::INFINITY, f64::MAX, 1e20, 1e-20, 5e-324] {
            assert_eq!(ExactSum::of(&bits(&[1.0, outlier])), None, "{outlier}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig {
            rng_seed: proptest::test_runner::RngSeed::Fixed(1),
            ..ProptestConfig::default()
        })]
        #[test]
        fn blocks_give_the_same_bits_as_single_numbers(
            parts in prop::collection::vec((-0.5..1.0f64, 0..1000i64), 0..300),
            lowest in prop_oneof![-1022..-900i64, -60..0i64, 700..900i64],
            spread in 1..50i64,
            first_exponent in 0..120i64,
            step in 1..300usize,
        ) {
            let scale = |(factor, exponent): &(f64, i64)| factor * power_of_two(lowest + exponent % spread);
            let mut numbers = vec![0.7 * power_of_two(lowest + first_exponent)];
            numbers.extend(parts.iter().map(scale));

            let mut sum = one_by_one(&numbers[..1]);
            for block in numbers[1..].chunks(step) {
                sum.add_all(&bits(block));
            }

            prop_assert_eq!(sum, one_by_one(&numbers));
        }
    }
}
