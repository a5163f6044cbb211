//! An aggregate query, validated against a table's columns.

use stela_types::code::Refusal;
use stela_types::level::Level;
use stela_types::schema::{Column, TimeUnit};
use stela_types::wire::Malformed;

use super::filter::column_mask;
use super::function::Accumulator;
use super::partial::PartialAggregate;
use super::time_buckets::BucketLength;
use super::{Aggregate, Condition, Function, MAX_EXACT_VALUES, TimeBuckets, invalid_parameter};

/// Limits on the number of aggregates and of group-by columns in a query.
pub(crate) const MAX_AGGREGATES: usize = 64;
const MAX_GROUP_COLUMNS: usize = 8;

/// A query that computes aggregates over the rows that match a predicate, for each group and time bucket.
#[derive(Clone, PartialEq, Debug)]
pub struct Query {
    pub(crate) aggregates: Vec<Aggregate>,
    /// The indexes of the group-by columns.
    pub(crate) group_by: Vec<usize>,
    pub(crate) every: TimeBuckets,
    /// The unit of the rows' times. Buckets are always in ms.
    pub(crate) unit: TimeUnit,
    pub(crate) condition: Option<Condition>,
    /// A mask of the columns that the query reads.
    pub(crate) column_mask: Vec<bool>,
    /// The result columns: first the group-by columns, then the aggregates.
    pub(crate) result_columns: Vec<Column>,
    /// Percentiles and distinct counts are estimated beyond this many values. The limit is not sent to tablets.
    pub(crate) max_exact_values: usize,
}

impl Query {
    /// Creates a query over rows with these columns.
    ///
    /// # Errors
    /// The query refers to an unknown column, applies a function to an unsupported type, or is too large.
    pub fn new(
        columns: &[Column],
        aggregates: Vec<Aggregate>,
        by: Vec<usize>,
        every: TimeBuckets,
        condition: Option<Condition>,
    ) -> Result<Self, Refusal> {
        if aggregates.is_empty() || aggregates.len() > MAX_AGGREGATES {
            return Err(invalid_parameter(format!(
                "a query must have 1 to {MAX_AGGREGATES} aggregates, such as count or avg"
            )));
        }
        if by.len() > MAX_GROUP_COLUMNS {
            return Err(invalid_parameter(format!(
                "'by' takes at most {MAX_GROUP_COLUMNS} columns"
            )));
        }

        // Building the mask also checks that every column exists.
        let mut read_columns =
            condition.as_ref().map_or(Ok(Vec::new()), Condition::checked_columns)?;
        read_columns.extend(aggregates.iter().filter_map(|aggregate| aggregate.column));
        read_columns.extend(&by);
        let column_mask = column_mask(&read_columns, columns)?;

        let mut result_columns: Vec<Column> =
            by.iter().map(|column| columns[*column].clone()).collect();
        for aggregate in &aggregates {
            result_columns.extend(aggregate.result_columns(columns)?);
        }

        Ok(Self {
            aggregates,
            group_by: by,
            every,
            unit: TimeUnit::default(),
            condition,
            column_mask,
            result_columns,
            max_exact_values: MAX_EXACT_VALUES,
        })
    }

    /// Sets the time unit of the index that the query runs on.
    #[must_use]
    pub fn in_unit(self, unit: TimeUnit) -> Self {
        Self { unit, ..self }
    }

    /// Returns whether the query groups rows by time.
    #[must_use]
    pub fn has_buckets(&self) -> bool {
        self.every.length != BucketLength::Unbounded
    }

    /// Returns whether the result depends on the unit of the rows' times.
    #[must_use]
    pub fn needs_time_unit(&self) -> bool {
        self.has_buckets() || self.series_function().is_some()
    }

    /// Returns a function that compares consecutive values, if the query has one.
    fn series_function(&self) -> Option<Function> {
        let mut functions = self.aggregates.iter().map(|aggregate| aggregate.function);
        functions
            .find(|function| matches!(function.definition().accumulator, Accumulator::Series(_)))
    }

    /// Checks that the query can run on several keys of an index with these key columns.
    ///
    /// # Errors
    /// A function compares consecutive values, and a group could mix the rows of several keys.
    pub fn check_several_keys(&self, key_columns: &[String]) -> Result<(), Refusal> {
        let groups = &self.result_columns[..self.group_by.len()];
        let ungrouped =
            key_columns.iter().find(|name| groups.iter().all(|group| group.name != **name));
        match self.series_function().zip(ungrouped) {
            Some((function, column)) => Err(invalid_parameter(format!(
                "{function} compares the rows of one key: select one key, or add by={column}"
            ))),
            None => Ok(()),
        }
    }

    /// Returns the format level at which all tablets understand the query.
    #[must_use]
    pub fn level(&self) -> Level {
        let is_later = |aggregate: &Aggregate| aggregate.function.needs_level_4();
        let needs_level_4 = self.every.wall_clock.is_some() || self.aggregates.iter().any(is_later);
        Level(if needs_level_4 { 4 } else { 3 })
    }

    /// Returns whether the query needs only the times of rows, so that no values have to be read.
    #[must_use]
    #[inline]
    pub fn needs_only_times(&self) -> bool {
        self.column_mask.is_empty()
    }

    /// Returns whether the query reads each column, up to the last one that it reads.
    #[must_use]
    pub fn column_mask(&self) -> &[bool] {
        &self.column_mask
    }

    /// Returns the filter, if the query has one.
    #[must_use]
    pub fn condition(&self) -> Option<&Condition> {
        self.condition.as_ref()
    }

    /// Returns whether each partial aggregate is a count, a sum or a single value.
    #[must_use]
    pub fn has_scalar_partials(&self) -> bool {
        self.aggregates.iter().all(|aggregate| {
            matches!(
                aggregate.function.definition().accumulator,
                Accumulator::Count | Accumulator::Sum | Accumulator::Mean | Accumulator::Select(_)
            )
        })
    }

    /// Returns the cost per row as the number of result columns and comparisons, which is at least 1.
    #[must_use]
    pub fn steps_per_row(&self) -> usize {
        self.result_columns.len()
            + self.condition.as_ref().map_or(0, |condition| condition.size().comparisons)
    }

    /// Returns the initial partial aggregates of a bucket.
    pub(crate) fn empty_partials(&self) -> Vec<PartialAggregate> {
        self.aggregates
            .iter()
            .map(|aggregate| {
                PartialAggregate::exact_up_to(aggregate.function, self.max_exact_values)
            })
            .collect()
    }

    /// Merges `other` into the partial aggregates of a bucket.
    pub(crate) fn merge(
        &self,
        parts: &mut [PartialAggregate],
        other: &[PartialAggregate],
    ) -> Result<(), Malformed> {
        parts.iter_mut().zip(other).try_for_each(|(part, other)| part.merge(other))
    }
}
