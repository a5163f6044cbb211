//! Computes the partial aggregates of a query over a tablet's rows.
//!
//! **Invariant**: the state exceeds the memory limit by at most one value. Rows that could take it further are added
//! value by value, and the aggregator ignores everything after the value that has exceeded the limit.

use stela_types::code::Refusal;
use stela_types::row::{self, Field, Locator, RowError};
use stela_types::schema::{Column, ColumnType};

use super::bucket_table::BucketTable;
use super::filter::Fields;
use super::memory::{GROUP_COPIES, Growth, MAX_QUERY_BYTES, check_memory, limit_error};
use super::partial::TimedRow;
use super::partial_result::PartialResult;
use super::{Aggregate, Query};

/// Accumulates rows into partial aggregates.
pub struct Aggregator<'a> {
    pub(crate) query: &'a Query,
    pub(crate) columns: &'a [Column],
    /// The column of each aggregate.
    locators: Vec<Option<Locator<'a>>>,
    pub(crate) buckets: BucketTable<'a>,
    pub(crate) growth: Growth,
    is_over_limit: bool,
}

impl<'a> Aggregator<'a> {
    /// Creates an aggregator for rows with these columns.
    #[must_use]
    pub fn new(query: &'a Query, columns: &'a [Column]) -> Self {
        let locator =
            |aggregate: &Aggregate| aggregate.column.map(|column| Locator::new(columns, column));
        let locators = query.aggregates.iter().map(locator).collect();
        let buckets = BucketTable::new(query, columns);
        let growth = Growth::of(query, columns);
        Self { query, columns, locators, buckets, growth, is_over_limit: false }
    }

    /// Returns the most [`bytes`](Self::bytes) that the aggregator has after these rows are added.
    #[must_use]
    #[inline]
    pub fn max_bytes_after(&self, rows: &[TimedRow<'_>]) -> usize {
        let string_bytes = match self.growth.string_copies {
            0 => 0,
            _ => rows.iter().map(|(_, row)| row.len()).sum(),
        };
        self.growth.bound(self.bytes(), rows.len(), string_bytes)
    }

    /// Returns whether the state has exceeded the memory limit, so that [`finish`](Self::finish) will fail.
    #[inline]
    pub(crate) fn is_over_limit(&self) -> bool {
        self.is_over_limit
    }

    /// Adds rows. Among rows with the same key and time, the newest insert must come first.
    ///
    /// # Errors
    /// A row is malformed.
    pub fn add(&mut self, mut rows: &[TimedRow<'_>]) -> Result<(), RowError> {
        if self.is_over_limit || self.max_bytes_after(rows) > MAX_QUERY_BYTES {
            for (time, bytes) in rows {
                self.add_near_limit(*time, &self.decode(bytes)?);
            }
            return Ok(());
        }

        let query = self.query;
        if query.condition.is_some() || !query.group_by.is_empty() {
            return rows.iter().try_for_each(|(time, bytes)| self.add_row(*time, bytes));
        }

        // Without a filter or grouping, the time alone determines a row's bucket, so each bucket's rows are added
        // column by column.
        while let Some((time, _)) = rows.first() {
            let bucket = self.buckets.find(*time, &[]);
            let times = self.buckets.current_times();
            let following = rows[1..].iter().take_while(|(time, _)| times.contains(time)).count();
            let (bucket_rows, rest) = rows.split_at(1 + following);

            for (part, column) in self.buckets.partials(bucket).iter_mut().zip(&self.locators) {
                part.add_column(column.as_ref(), bucket_rows)?;
            }
            rows = rest;
        }
        Ok(())
    }

    fn add_row(&mut self, time: u64, bytes: &[u8]) -> Result<(), RowError> {
        let mut fields = Fields::new();
        row::first(self.columns, &self.query.column_mask, bytes, |field| fields.push(field))?;
        self.add_fields(time, &fields);
        Ok(())
    }

    fn decode<'r>(&self, bytes: &'r [u8]) -> Result<Fields<'r>, RowError> {
        let mut fields = Fields::new();
        row::first(self.columns, &self.query.column_mask, bytes, |field| fields.push(field))?;
        Ok(fields)
    }

    /// Like [`add_fields`](Self::add_fields), but checks the memory limit after every string.
    #[cold]
    pub(crate) fn add_near_limit(&mut self, time: u64, fields: &[Field<'_>]) {
        let query = self.query;
        if self.is_over_limit
            || query.condition.as_ref().is_some_and(|filter| !filter.holds(fields))
        {
            return;
        }

        let string_bytes =
            |field: Field<'_>| if let Field::Text(text) = field { text.len() } else { 0 };

        // A group that alone exceeds the limit is rejected before its strings are copied.
        let group_bytes: usize =
            query.group_by.iter().map(|column| string_bytes(fields[*column])).sum();
        if group_bytes * GROUP_COPIES > MAX_QUERY_BYTES {
            self.is_over_limit = true;
            return;
        }
        let bucket = self.buckets.find(time, fields);

        for (number, aggregate) in query.aggregates.iter().enumerate() {
            let (field, kind) = input_of(aggregate, self.columns, fields);
            if string_bytes(field) > 0 && self.bytes() > MAX_QUERY_BYTES {
                break;
            }
            self.buckets.partials(bucket)[number].add(time, field, kind);
        }
        self.is_over_limit = self.bytes() > MAX_QUERY_BYTES;
    }

    /// Adds a row by its time alone, for a query that [needs no column values](Query::needs_only_times).
    pub fn add_time(&mut self, time: u64) {
        self.accumulate(time, &[]);
    }

    /// Adds a decoded row if it passes the filter.
    #[inline]
    pub(crate) fn add_fields(&mut self, time: u64, fields: &[Field<'_>]) {
        if self.query.condition.as_ref().is_none_or(|condition| condition.holds(fields)) {
            self.accumulate(time, fields);
        }
    }

    #[inline]
    fn accumulate(&mut self, time: u64, fields: &[Field<'_>]) {
        let bucket = self.buckets.find(time, fields);
        for (part, aggregate) in
            self.buckets.partials(bucket).iter_mut().zip(&self.query.aggregates)
        {
            let (field, kind) = input_of(aggregate, self.columns, fields);
            part.add(time, field, kind);
        }
    }

    /// Returns the approximate memory usage of the partial aggregates in bytes.
    #[must_use]
    #[inline]
    pub fn bytes(&self) -> usize {
        self.buckets.bytes()
    }

    /// Returns the partial aggregates of all added rows.
    ///
    /// # Errors
    /// The result exceeds the memory limit.
    pub fn finish(self) -> Result<PartialResult, Refusal> {
        if self.is_over_limit {
            return Err(limit_error());
        }
        let result = self.buckets.into_result();
        check_memory(result.bytes).map(|()| result)
    }
}

/// Returns the input of an aggregate for a row. An aggregate without a column counts every row.
#[inline]
fn input_of<'r>(
    aggregate: &Aggregate,
    columns: &[Column],
    fields: &[Field<'r>],
) -> (Field<'r>, ColumnType) {
    match aggregate.column {
        Some(column) => (fields[column], columns[column].kind),
        None => (Field::Bool(true), ColumnType::Bool),
    }
}
