//! The sum and the average of floats over a sliding window.
//!
//! DataFusion subtracts the values that leave the window, so a NaN, an infinity or a huge value corrupts all later
//! results. A queue of two stacks needs no subtraction, and takes amortized constant time per row.

use datafusion::arrow::array::{Array as _, ArrayRef};
use datafusion::common::cast::as_float64_array;
use datafusion::common::{Result, ScalarValue, internal_err};
use datafusion::logical_expr::Accumulator;

use super::accumulators::canonical;

/// The values in a window that are not null, divided into an older and a newer part.
#[derive(Debug, Default)]
pub(super) struct SlidingFloatSum {
    is_average: bool,
    /// The running sums of the older part, from its newest to its oldest value.
    older_sums: Vec<f64>,
    newer_values: Vec<f64>,
    newer_sum: f64,
}

impl SlidingFloatSum {
    pub(super) fn new(is_average: bool) -> Self {
        Self { is_average, ..Self::default() }
    }

    fn remove_oldest(&mut self) {
        if self.older_sums.is_empty() {
            let mut sum = 0.0;
            for value in self.newer_values.drain(..).rev() {
                sum += value;
                self.older_sums.push(sum);
            }
            self.newer_sum = 0.0;
        }
        self.older_sums.pop();
    }
}

impl Accumulator for SlidingFloatSum {
    fn update_batch(&mut self, arguments: &[ArrayRef]) -> Result<()> {
        for value in as_float64_array(&arguments[0])?.iter().flatten() {
            self.newer_values.push(value);
            self.newer_sum += value;
        }
        Ok(())
    }

    fn retract_batch(&mut self, arguments: &[ArrayRef]) -> Result<()> {
        let values = as_float64_array(&arguments[0])?;
        for _ in 0..values.len() - values.null_count() {
            self.remove_oldest();
        }
        Ok(())
    }

    fn supports_retract_batch(&self) -> bool {
        true
    }

    fn evaluate(&mut self) -> Result<ScalarValue> {
        let count = self.older_sums.len() + self.newer_values.len();
        let sum = self.older_sums.last().unwrap_or(&0.0) + self.newer_sum;
        let result = if self.is_average { sum / count as f64 } else { sum };
        Ok(ScalarValue::Float64((count > 0).then_some(canonical(result))))
    }

    fn state(&mut self) -> Result<Vec<ScalarValue>> {
        internal_err!("a sliding window has no partial state")
    }

    fn merge_batch(&mut self, _: &[ArrayRef]) -> Result<()> {
        internal_err!("a sliding window has no partial state")
    }

    fn size(&self) -> usize {
        size_of::<Self>()
            + (self.older_sums.capacity() + self.newer_values.capacity()) * size_of::<f64>()
    }
}
