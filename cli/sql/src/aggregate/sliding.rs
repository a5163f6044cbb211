//! Aggregates of floats over a sliding window.
//!
//! DataFusion subtracts the values that leave the window, so a NaN, an infinity or a huge value corrupts all later
//! results. A queue of two stacks needs no subtraction, and takes amortized constant time per row.

use std::fmt::Debug;

use datafusion::arrow::array::ArrayRef;
use datafusion::arrow::compute::cast;
use datafusion::arrow::datatypes::DataType;
use datafusion::common::cast::as_float64_array;
use datafusion::common::{Result, ScalarValue, internal_err};
use datafusion::logical_expr::Accumulator;

use super::accumulators::canonical;

/// The partial aggregate of consecutive rows. The default is that of no rows.
pub(super) trait Summary: Copy + Debug + Default + Send + Sync + 'static {
    /// Summarizes one row, given the function's first and last argument.
    fn of(first: f64, last: f64) -> Self;

    fn merge(self, other: Self) -> Self;
}

/// A plain float is a sum.
impl Summary for f64 {
    fn of(value: f64, _: f64) -> Self {
        value
    }

    fn merge(self, other: Self) -> Self {
        self + other
    }
}

/// Computes a result from the summary and the number of rows, which is not zero.
pub(super) type Formula<S> = fn(S, f64) -> Option<f64>;

/// The rows in a window that have no null argument, divided into an older and a newer part.
#[derive(Debug)]
pub(super) struct Sliding<S> {
    formula: Formula<S>,
    is_boolean: bool,
    /// The running totals of the older part, from its newest to its oldest row.
    older_totals: Vec<S>,
    newer_rows: Vec<S>,
    newer_total: S,
}

impl<S: Summary> Sliding<S> {
    pub(super) fn new(formula: Formula<S>, result_type: &DataType) -> Self {
        let is_boolean = *result_type == DataType::Boolean;
        Self {
            formula,
            is_boolean,
            older_totals: Vec::new(),
            newer_rows: Vec::new(),
            newer_total: S::default(),
        }
    }

    fn for_each_row(arguments: &[ArrayRef], visit: impl FnMut(S)) -> Result<()> {
        let first = match arguments[0].data_type() {
            DataType::Float64 => arguments[0].clone(),
            _ => cast(&arguments[0], &DataType::Float64)?,
        };
        let last = arguments.get(1).unwrap_or(&first);
        let rows = as_float64_array(&first)?.iter().zip(as_float64_array(last)?);
        rows.filter_map(|(first, last)| Some(S::of(first?, last?))).for_each(visit);
        Ok(())
    }

    fn remove_oldest(&mut self) {
        if self.older_totals.is_empty() {
            let mut total = S::default();
            for row in self.newer_rows.drain(..).rev() {
                total = total.merge(row);
                self.older_totals.push(total);
            }
            self.newer_total = S::default();
        }
        self.older_totals.pop();
    }
}

impl<S: Summary> Accumulator for Sliding<S> {
    fn update_batch(&mut self, arguments: &[ArrayRef]) -> Result<()> {
        Self::for_each_row(arguments, |row| {
            self.newer_rows.push(row);
            self.newer_total = self.newer_total.merge(row);
        })
    }

    fn retract_batch(&mut self, arguments: &[ArrayRef]) -> Result<()> {
        Self::for_each_row(arguments, |_| self.remove_oldest())
    }

    fn supports_retract_batch(&self) -> bool {
        true
    }

    fn evaluate(&mut self) -> Result<ScalarValue> {
        let count = self.older_totals.len() + self.newer_rows.len();
        let total = self.older_totals.last().copied().unwrap_or_default().merge(self.newer_total);
        let result = if count > 0 { (self.formula)(total, count as f64) } else { None };
        Ok(if self.is_boolean {
            ScalarValue::Boolean(result.map(|value| value != 0.0))
        } else {
            ScalarValue::Float64(result.map(canonical))
        })
    }

    fn state(&mut self) -> Result<Vec<ScalarValue>> {
        internal_err!("a sliding window has no partial state")
    }

    fn merge_batch(&mut self, _: &[ArrayRef]) -> Result<()> {
        internal_err!("a sliding window has no partial state")
    }

    fn size(&self) -> usize {
        size_of::<Self>()
            + (self.older_totals.capacity() + self.newer_rows.capacity()) * size_of::<S>()
    }
}
