//! Adapters that encode the input of an accumulator and decode its result. The intermediate state stays encoded.

use std::sync::Arc;

use datafusion::arrow::array::{ArrayRef, BooleanArray, Decimal128Array, Float64Array, Int64Array};
use datafusion::arrow::compute::cast;
use datafusion::arrow::datatypes::{DECIMAL128_MAX_PRECISION, DataType};
use datafusion::common::cast::{as_decimal128_array, as_float64_array, as_int64_array};
use datafusion::common::{Result, ScalarValue};
use datafusion::logical_expr::{Accumulator, EmitTo, GroupsAccumulator};

use super::arithmetic::overflow_error;
use super::intervals;

/// The representation in which values are aggregated.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) enum Encoding {
    /// Integers of 128 bits, so that a sum fails only if its final value overflows, whatever the order of the rows.
    WideInteger,
    /// Unchanged floats, whose result is made [`canonical`].
    Float,
    /// Integers that sort like the floats of this type. DataFusion's grouped `min` and `max` start at the greatest
    /// finite float, and forget all values before a NaN.
    OrderedBits(DataType),
    /// Packed [`intervals`] that sort by their length.
    OrderedInterval,
    /// Packed intervals that are added.
    IntervalSum,
    /// Packed intervals that are added, and then divided by their count.
    IntervalMean,
}

impl Encoding {
    pub(super) fn data_type(&self) -> DataType {
        match self {
            Self::WideInteger => DataType::Decimal128(DECIMAL128_MAX_PRECISION, 0),
            Self::Float => DataType::Float64,
            Self::OrderedBits(_) => DataType::Int64,
            Self::OrderedInterval | Self::IntervalSum | Self::IntervalMean => intervals::PACKED,
        }
    }

    fn encode(&self, values: &ArrayRef) -> Result<ArrayRef> {
        match self {
            Self::WideInteger => {
                let wide: Decimal128Array = as_int64_array(values)?.unary(i128::from);
                Ok(Arc::new(wide.with_data_type(self.data_type())))
            }
            Self::Float => Ok(Arc::clone(values)),
            Self::OrderedBits(_) => {
                let doubles = cast(values, &DataType::Float64)?;
                let to_bits = |number| reverse_negatives(canonical(number).to_bits().cast_signed());
                let bits: Int64Array = as_float64_array(&doubles)?.unary(to_bits);
                Ok(Arc::new(bits))
            }
            Self::OrderedInterval => Ok(intervals::pack_ordered(values)),
            Self::IntervalSum | Self::IntervalMean => Ok(intervals::pack_addends(values)),
        }
    }

    fn decode(&self, results: &ArrayRef) -> Result<ArrayRef> {
        match self {
            Self::WideInteger => {
                let narrow = |sum: i128| {
                    i64::try_from(sum).map_err(|_| overflow_error(&format!("the sum is {sum}")))
                };
                let sums: Int64Array = as_decimal128_array(results)?.try_unary(narrow)?;
                Ok(Arc::new(sums))
            }
            Self::Float => {
                let doubles: Float64Array = as_float64_array(results)?.unary(canonical);
                Ok(Arc::new(doubles))
            }
            Self::OrderedBits(float_type) => {
                let from_bits = |bits| f64::from_bits(reverse_negatives(bits).cast_unsigned());
                let doubles: Float64Array = as_int64_array(results)?.unary(from_bits);
                Ok(cast(&doubles, float_type)?)
            }
            Self::OrderedInterval => intervals::unpack_ordered(results),
            Self::IntervalSum => intervals::unpack_sums(results),
            Self::IntervalMean => intervals::unpack_means(results),
        }
    }
}

/// Removes the sign of zero and of NaN. Arrow would sort a negative NaN, such as `inf - inf`, below all numbers.
pub(super) fn canonical(number: f64) -> f64 {
    if number.is_nan() { f64::NAN } else { number + 0.0 }
}

/// Converts between the bits of a float and an integer with the same order. The conversion is its own inverse.
fn reverse_negatives(bits: i64) -> i64 {
    if bits < 0 { bits ^ i64::MAX } else { bits }
}

/// The accumulator of a function with one argument, running on encoded values.
#[derive(Debug)]
pub(super) struct Encoded<T> {
    pub(super) inner: T,
    pub(super) encoding: Encoding,
}

impl Accumulator for Encoded<Box<dyn Accumulator>> {
    fn update_batch(&mut self, arguments: &[ArrayRef]) -> Result<()> {
        self.inner.update_batch(&[self.encoding.encode(&arguments[0])?])
    }

    fn retract_batch(&mut self, arguments: &[ArrayRef]) -> Result<()> {
        self.inner.retract_batch(&[self.encoding.encode(&arguments[0])?])
    }

    fn supports_retract_batch(&self) -> bool {
        self.inner.supports_retract_batch()
    }

    fn evaluate(&mut self) -> Result<ScalarValue> {
        let encoded = self.inner.evaluate()?.to_array()?;
        ScalarValue::try_from_array(&self.encoding.decode(&encoded)?, 0)
    }

    fn state(&mut self) -> Result<Vec<ScalarValue>> {
        self.inner.state()
    }

    fn merge_batch(&mut self, states: &[ArrayRef]) -> Result<()> {
        self.inner.merge_batch(states)
    }

    fn size(&self) -> usize {
        size_of::<Self>() + self.inner.size()
    }
}

impl GroupsAccumulator for Encoded<Box<dyn GroupsAccumulator>> {
    fn update_batch(
        &mut self,
        arguments: &[ArrayRef],
        groups: &[usize],
        filter: Option<&BooleanArray>,
        group_count: usize,
    ) -> Result<()> {
        self.inner.update_batch(
            &[self.encoding.encode(&arguments[0])?],
            groups,
            filter,
            group_count,
        )
    }

    fn convert_to_state(
        &self,
        arguments: &[ArrayRef],
        filter: Option<&BooleanArray>,
    ) -> Result<Vec<ArrayRef>> {
        self.inner.convert_to_state(&[self.encoding.encode(&arguments[0])?], filter)
    }

    fn evaluate(&mut self, emit_to: EmitTo) -> Result<ArrayRef> {
        self.encoding.decode(&self.inner.evaluate(emit_to)?)
    }

    fn state(&mut self, emit_to: EmitTo) -> Result<Vec<ArrayRef>> {
        self.inner.state(emit_to)
    }

    fn merge_batch(
        &mut self,
        states: &[ArrayRef],
        groups: &[usize],
        group_count: usize,
    ) -> Result<()> {
        self.inner.merge_batch(states, groups, group_count)
    }

    fn size(&self) -> usize {
        self.inner.size()
    }
}
