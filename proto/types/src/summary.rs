//! The summary of a column in a block of rows. Runs provide it, and queries use it instead of reading the rows.

use crate::float_sum::ExactSum;
use crate::row::Field;

/// A minimum or a maximum. NaN is greater than any other number, and among equal values the first row counts.
#[derive(Clone, Copy, Debug)]
pub struct Extreme<'a> {
    /// The value, which is not null.
    pub value: Field<'a>,
    /// The time of the value's row.
    pub time: u64,
}

/// The exact sum of a column's values.
#[derive(Clone, Copy, Debug)]
pub enum ColumnSum {
    /// The sum of integers.
    Integer(i128),
    /// The sum of floating-point numbers.
    Float(ExactSum),
}

/// The count, sum, minimum and maximum of a column.
#[derive(Clone, Copy, Debug)]
pub struct ColumnSummary<'a> {
    /// The number of values that are not null.
    pub count: usize,
    /// Whether any row is null.
    pub has_nulls: bool,
    /// The minimum and the maximum, if they are known.
    pub extremes: Option<[Extreme<'a>; 2]>,
    /// The sum, if it is known.
    pub sum: Option<ColumnSum>,
}

impl ColumnSummary<'_> {
    /// Returns the summary of `rows` rows, of which it is only known that `count` are not null.
    #[inline]
    #[must_use]
    pub fn of_count(count: usize, rows: usize) -> Self {
        Self { count, has_nulls: count < rows, extremes: None, sum: None }
    }
}
