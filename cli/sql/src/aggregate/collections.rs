//! Makes ordered and distinct `array_agg` and `string_agg` take linear time.
//!
//! DataFusion asks an accumulator for its size around every update, and these accumulators visit all of their values
//! to answer. They also sort their own values here, because sorting the input would reorder it for other aggregates.

use std::sync::Arc;

use datafusion::arrow::array::ArrayRef;
use datafusion::arrow::datatypes::{DataType, FieldRef};
use datafusion::common::{Result, ScalarValue};
use datafusion::logical_expr::expr::AggregateFunction;
use datafusion::logical_expr::function::{AccumulatorArgs, StateFieldsArgs};
use datafusion::logical_expr::utils::AggregateOrderSensitivity;
use datafusion::logical_expr::{
    Accumulator, AggregateUDF, AggregateUDFImpl, ReversedUDAF, Signature,
};

/// The size is measured again once the input since the last measurement exceeds the size divided by this number.
const GROWTH_DIVISOR: usize = 8;

/// Replaces the function of a call with a [`Collection`] if its size is expensive to measure.
pub(super) fn cache_size(call: &mut AggregateFunction) {
    let is_affected = matches!(call.func.name(), "array_agg" | "string_agg")
        && (call.params.distinct || !call.params.order_by.is_empty());
    if is_affected && !call.func.inner().is::<Collection>() {
        call.func = Arc::new(Collection(call.func.clone()).into());
    }
}

/// A built-in function whose accumulators have a [`CachedSize`].
#[derive(Debug, PartialEq, Eq, Hash)]
struct Collection(Arc<AggregateUDF>);

impl AggregateUDFImpl for Collection {
    fn name(&self) -> &str {
        self.0.name()
    }

    fn signature(&self) -> &Signature {
        self.0.signature()
    }

    fn return_type(&self, argument_types: &[DataType]) -> Result<DataType> {
        self.0.return_type(argument_types)
    }

    fn state_fields(&self, args: StateFieldsArgs) -> Result<Vec<FieldRef>> {
        self.0.state_fields(args)
    }

    fn accumulator(&self, args: AccumulatorArgs) -> Result<Box<dyn Accumulator>> {
        Ok(Box::new(CachedSize::new(self.0.accumulator(args)?)))
    }

    fn order_sensitivity(&self) -> AggregateOrderSensitivity {
        AggregateOrderSensitivity::Beneficial
    }

    fn with_beneficial_ordering(
        self: Arc<Self>,
        is_ordered: bool,
    ) -> Result<Option<Arc<dyn AggregateUDFImpl>>> {
        let builtin = self.0.as_ref().clone().with_beneficial_ordering(is_ordered)?;
        Ok(Some(builtin.map_or(self, |builtin| Arc::new(Self(Arc::new(builtin))))))
    }

    fn reverse_expr(&self) -> ReversedUDAF {
        match self.0.reverse_udf() {
            ReversedUDAF::Reversed(builtin) => {
                ReversedUDAF::Reversed(Arc::new(Self(builtin).into()))
            }
            other => other,
        }
    }
}

/// An accumulator that estimates its growth between measurements.
#[derive(Debug)]
struct CachedSize {
    inner: Box<dyn Accumulator>,
    measured_bytes: usize,
    added_bytes: usize,
}

impl CachedSize {
    fn new(inner: Box<dyn Accumulator>) -> Self {
        Self { measured_bytes: inner.size(), added_bytes: 0, inner }
    }

    fn record(&mut self, input: &[ArrayRef]) -> Result<()> {
        for array in input {
            self.added_bytes += array.to_data().get_slice_memory_size()?;
            self.added_bytes += array.len() * size_of::<ScalarValue>();
        }

        if self.added_bytes > self.measured_bytes / GROWTH_DIVISOR {
            self.measured_bytes = self.inner.size();
            self.added_bytes = 0;
        }
        Ok(())
    }
}

impl Accumulator for CachedSize {
    fn update_batch(&mut self, arguments: &[ArrayRef]) -> Result<()> {
        self.inner.update_batch(arguments)?;
        self.record(arguments)
    }

    fn merge_batch(&mut self, states: &[ArrayRef]) -> Result<()> {
        self.inner.merge_batch(states)?;
        self.record(states)
    }

    fn evaluate(&mut self) -> Result<ScalarValue> {
        self.inner.evaluate()
    }

    fn state(&mut self) -> Result<Vec<ScalarValue>> {
        self.inner.state()
    }

    fn size(&self) -> usize {
        self.measured_bytes + self.added_bytes
    }
}

#[cfg(test)]
mod tests {
    use datafusion::arrow::array::StringArray;
    use datafusion::functions_aggregate::array_agg::DistinctArrayAggAccumulator;

    use super::*;

    #[test]
    fn few_measurements_keep_the_estimate_close() {
        let inner = DistinctArrayAggAccumulator::try_new(&DataType::Utf8, None, false).unwrap();
        let mut cached = CachedSize::new(Box::new(inner));
        let mut measurements = 0;

        for number in 0..2000 {
            let value = StringArray::from(vec![format!("{number:100}")]);
            cached.update_batch(&[Arc::new(value)]).unwrap();
            measurements += usize::from(cached.added_bytes == 0);

            let exact = cached.inner.size();
            assert!(
                (exact / 2..exact * 2).contains(&cached.size()),
                "{} for {exact}",
                cached.size()
            );
        }
        assert!(measurements < 100, "{measurements}");
    }
}
