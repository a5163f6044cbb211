//! Packs intervals into integers of 256 bits, so that DataFusion's `sum`, `min` and `max` can aggregate them.
//!
//! Its own aggregates compare intervals field by field, wrap around, and add the days of a duration to its hours.

use std::sync::Arc;

use datafusion::arrow::array::{
    ArrayRef, AsArray as _, Decimal256Array, IntervalMonthDayNanoArray,
};
use datafusion::arrow::datatypes::{
    DECIMAL256_MAX_PRECISION, DataType, Decimal256Type, IntervalMonthDayNano,
    IntervalMonthDayNanoType, i256,
};
use datafusion::common::{Result, internal_err};
use datafusion::logical_expr::function::AccumulatorArgs;
use datafusion::logical_expr::{
    Accumulator, AggregateUDF, AggregateUDFImpl, Signature, TypeSignature,
};

use crate::values::intervals::{
    self, INTERVAL, from_fields, is_interval, out_of_range, total_nanos,
};

/// The type of a packed interval.
pub(super) const PACKED: DataType = DataType::Decimal256(DECIMAL256_MAX_PRECISION, 0);

/// The widths of the signed fields, from the highest bits down. They hold the sums of billions of rows.
const FIELD_BITS: [u8; 4] = [96, 52, 52, 50];

/// Packs the nanoseconds, days and months, and a count of 1. The sum of such integers has the sum of each field.
pub(super) fn pack_addends(intervals: &ArrayRef) -> ArrayRef {
    pack(intervals, |interval| {
        [interval.nanoseconds.into(), interval.days.into(), interval.months.into(), 1]
    })
}

/// Packs the length before the days and months, so that the integers have the order of the intervals.
pub(super) fn pack_ordered(intervals: &ArrayRef) -> ArrayRef {
    pack(intervals, |interval| {
        [total_nanos(interval), interval.days.into(), interval.months.into(), 0]
    })
}

pub(super) fn unpack_sums(sums: &ArrayRef) -> Result<ArrayRef> {
    unpack(sums, |[nanos, days, months, _]| from_fields(months, days, nanos))
}

pub(super) fn unpack_means(sums: &ArrayRef) -> Result<ArrayRef> {
    unpack(sums, |[nanos, days, months, count]| {
        intervals::scale([months, days, nanos].map(|sum| sum as f64), |sum| sum / count as f64)
    })
}

pub(super) fn unpack_ordered(packed: &ArrayRef) -> Result<ArrayRef> {
    unpack(packed, |[length, days, months, _]| {
        let calendar_part = from_fields(months, days, 0)?;
        from_fields(months, days, length - total_nanos(calendar_part))
    })
}

fn pack(intervals: &ArrayRef, fields: fn(IntervalMonthDayNano) -> [i128; 4]) -> ArrayRef {
    let append = |packed: i256, (field, bits): (i128, u8)| {
        (packed << bits).wrapping_add(i256::from_i128(field))
    };
    let intervals = intervals.as_primitive::<IntervalMonthDayNanoType>();
    let packed: Decimal256Array = intervals
        .unary(|interval| fields(interval).into_iter().zip(FIELD_BITS).fold(i256::ZERO, append));
    Arc::new(packed.with_data_type(PACKED))
}

fn unpack(
    packed: &ArrayRef,
    interval: fn([i128; 4]) -> Option<IntervalMonthDayNano>,
) -> Result<ArrayRef> {
    let split = |mut packed: i256| {
        let mut fields = [0; 4];
        for (field, bits) in fields.iter_mut().zip(FIELD_BITS).rev() {
            let unused_bits = i128::BITS - u32::from(bits);
            *field = packed.as_i128() << unused_bits >> unused_bits;
            packed = packed.wrapping_sub(i256::from_i128(*field)) >> bits;
        }
        interval(fields).ok_or_else(out_of_range)
    };
    let intervals: IntervalMonthDayNanoArray =
        packed.as_primitive::<Decimal256Type>().try_unary(split)?;
    Ok(Arc::new(intervals))
}

/// Declares that `sum` or `avg` takes an interval or a duration, and then returns an interval. It only serves for
/// planning, because the analyzer replaces it with a [corrected](super::functions::corrected) function.
#[derive(Debug, PartialEq, Eq, Hash)]
pub(super) struct WithIntervals {
    pub(super) builtin: Arc<AggregateUDF>,
    signature: Signature,
}

impl WithIntervals {
    pub(super) fn declare(builtin: Arc<AggregateUDF>) -> Arc<AggregateUDF> {
        let Signature { type_signature, volatility, .. } = builtin.signature().clone();
        let signature = Signature::one_of(
            vec![type_signature, TypeSignature::Exact(vec![INTERVAL])],
            volatility,
        );
        Arc::new(Self { builtin, signature }.into())
    }
}

impl AggregateUDFImpl for WithIntervals {
    fn name(&self) -> &str {
        self.builtin.name()
    }

    fn aliases(&self) -> &[String] {
        self.builtin.aliases()
    }

    fn signature(&self) -> &Signature {
        &self.signature
    }

    fn return_type(&self, argument_types: &[DataType]) -> Result<DataType> {
        if is_interval(&argument_types[0]) {
            Ok(INTERVAL)
        } else {
            self.builtin.return_type(argument_types)
        }
    }

    fn accumulator(&self, _: AccumulatorArgs) -> Result<Box<dyn Accumulator>> {
        internal_err!("the analyzer has not replaced {}", self.name())
    }
}

#[cfg(test)]
mod tests {
    use datafusion::arrow::compute::{max, sum};
    use rand::rngs::StdRng;
    use rand::{RngExt as _, SeedableRng as _};

    use super::*;

    #[test]
    fn packed_intervals_add_up_and_keep_their_order() {
        let mut random = StdRng::seed_from_u64(0);
        for _ in 0..500 {
            let intervals = [(); 8].map(|()| {
                let [months, days] =
                    [(); 2].map(|()| random.random::<i32>() >> random.random_range(3..32));
                IntervalMonthDayNano::new(
                    months,
                    days,
                    random.random::<i64>() >> random.random_range(3..64),
                )
            });
            let array: ArrayRef = Arc::new(IntervalMonthDayNanoArray::from(intervals.to_vec()));
            let aggregate =
                |packed: ArrayRef, function: fn(&Decimal256Array) -> Option<i256>| -> ArrayRef {
                    Arc::new(Decimal256Array::from(vec![function(packed.as_primitive())]))
                };
            let only = |array: ArrayRef| array.as_primitive::<IntervalMonthDayNanoType>().value(0);

            let total = unpack_sums(&aggregate(pack_addends(&array), sum)).unwrap();
            assert_eq!(Some(only(total)), intervals.into_iter().reduce(|a, b| a + b));

            let longest = unpack_ordered(&aggregate(pack_ordered(&array), max)).unwrap();
            assert_eq!(
                Some(only(longest)),
                intervals.into_iter().max_by_key(|interval| total_nanos(*interval))
            );
        }
    }
}
