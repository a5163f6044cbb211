//! Computes the partial aggregates of a query over a tablet's rows.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use stela_types::code::Refusal;
use stela_types::row::{self, Field, Locator, RowError, Value};
use stela_types::schema::{Column, ColumnType};

use super::condition::compare;
use super::filter::Fields;
use super::memory::check_memory;
use super::partial::{self, PartialAggregate, TimedRow};
use super::{Aggregate, Query};

/// The values of the group-by columns. Nulls sort last.
#[derive(Clone, Debug, Default)]
pub(crate) struct GroupKey(pub(crate) Vec<Value>);

fn compare_nulls_last(one: Field<'_>, other: Field<'_>) -> Ordering {
    compare(one, other).unwrap_or_else(|| (one == Field::Null).cmp(&(other == Field::Null)))
}

impl Ord for GroupKey {
    fn cmp(&self, other: &Self) -> Ordering {
        let mut each =
            self.0.iter().zip(&other.0).map(|(a, b)| compare_nulls_last(a.into(), b.into()));
        each.find(|ordering| ordering.is_ne()).unwrap_or(Ordering::Equal)
    }
}

impl PartialOrd for GroupKey {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for GroupKey {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for GroupKey {}

/// Returns the approximate memory usage of these values in bytes.
pub(crate) fn values_bytes(values: &[Value]) -> usize {
    let text = |value: &Value| if let Value::Varchar(text) = value { text.len() } else { 0 };
    values.iter().map(|value| size_of::<Value>() + text(value)).sum()
}

/// A group and the start time of one of its buckets.
pub(crate) type BucketId = (GroupKey, u64);

/// The partial aggregates of each bucket, over a subset of the rows.
#[derive(Debug, Default)]
pub struct PartialResult {
    pub(crate) buckets: BTreeMap<BucketId, Vec<PartialAggregate>>,
    /// The approximate memory usage of `buckets` in bytes.
    pub(crate) bytes: usize,
}

impl PartialResult {
    /// Removes a bucket, so that the caller can update and reinsert it.
    pub(crate) fn take(&mut self, id: &BucketId) -> Option<Vec<PartialAggregate>> {
        let parts = self.buckets.remove(id)?;
        self.bytes -= values_bytes(&id.0.0) + partial::total_bytes(&parts);
        Some(parts)
    }

    pub(crate) fn put(&mut self, id: BucketId, parts: Vec<PartialAggregate>) {
        self.bytes += values_bytes(&id.0.0) + partial::total_bytes(&parts);
        self.buckets.insert(id, parts);
    }
}

/// The bucket of the previous row, cached because the next row usually belongs to it too.
struct OpenBucket {
    group: GroupKey,
    /// The start of the bucket in ms, and its time range in the unit of the index.
    start: u64,
    times: RangeInclusive<u64>,
    partials: Vec<PartialAggregate>,
}

/// Accumulates rows into partial aggregates.
pub struct Aggregator<'a> {
    query: &'a Query,
    columns: &'a [Column],
    /// The column of each aggregate.
    locators: Vec<Option<Locator<'a>>>,
    open: Option<OpenBucket>,
    closed: PartialResult,
}

impl<'a> Aggregator<'a> {
    /// Creates an aggregator for rows with these columns.
    #[must_use]
    pub fn new(query: &'a Query, columns: &'a [Column]) -> Self {
        let locator = |aggregate: &Aggregate| aggregate.column.map(|at| Locator::new(columns, at));
        let locators = query.aggregates.iter().map(locator).collect();
        Self { query, columns, locators, open: None, closed: PartialResult::default() }
    }

    /// Adds rows. Among rows with the same key and time, the newest insert must come first.
    ///
    /// # Errors
    /// A row is malformed.
    pub fn add(&mut self, mut rows: &[TimedRow<'_>]) -> Result<(), RowError> {
        let query = self.query;
        if query.condition.is_some() || !query.group_by.is_empty() {
            return rows.iter().try_for_each(|(time, bytes)| self.add_row(*time, bytes));
        }
        // Without a filter or grouping, the time alone determines a row's bucket, so each bucket's rows are added
        // column by column.
        while let Some((time, _)) = rows.first() {
            if !self.open.as_ref().is_some_and(|open| open.times.contains(time)) {
                self.open_bucket(*time, &[]);
            }
            let Some(OpenBucket { times, partials: parts, .. }) = &mut self.open else { break };
            let more = rows[1..].iter().take_while(|(time, _)| times.contains(time)).count();
            let (inside, rest) = rows.split_at(1 + more);
            for (part, column) in parts.iter_mut().zip(&self.locators) {
                part.add_column(column.as_ref(), inside)?;
            }
            rows = rest;
        }
        Ok(())
    }

    fn add_row(&mut self, time: u64, bytes: &[u8]) -> Result<(), RowError> {
        let mut fields = Fields::new();
        row::first(self.columns, &self.query.column_mask, bytes, |field| fields.push(field))?;
        if self.query.condition.as_ref().is_none_or(|condition| condition.holds(&fields)) {
            self.accumulate(time, &fields);
        }
        Ok(())
    }

    /// Adds a row by its time alone, for a query that [needs no column values](Query::needs_only_times).
    pub fn add_time(&mut self, time: u64) {
        self.accumulate(time, &[]);
    }

    #[inline]
    fn accumulate(&mut self, time: u64, fields: &[Field<'_>]) {
        let Self { query, columns, .. } = *self;
        let is_in = |GroupKey(values): &GroupKey| {
            values
                .iter()
                .zip(&query.group_by)
                .all(|(one, at)| compare_nulls_last(one.into(), fields[*at]).is_eq())
        };
        let open = match &mut self.open {
            Some(open) if open.times.contains(&time) && is_in(&open.group) => open,
            _ => self.open_bucket(time, fields),
        };
        for (part, aggregate) in open.partials.iter_mut().zip(&query.aggregates) {
            let (field, kind) = match aggregate.column {
                Some(at) => (fields[at], columns[at].kind),
                None => (Field::Bool(true), ColumnType::Bool),
            };
            part.add(time, field, kind);
        }
    }

    /// Opens the bucket of a row.
    #[inline(never)]
    fn open_bucket(&mut self, time: u64, fields: &[Field<'_>]) -> &mut OpenBucket {
        let same = self.close().filter(|(_, times)| times.contains(&time));
        let (start, times) = same.unwrap_or_else(|| {
            let Query { every, unit, .. } = self.query;
            let millis = every.bucket_containing(unit.to_millis(time));
            (*millis.start(), unit.range_of(&millis))
        });
        let value = |at: &usize| fields[*at].value(self.columns[*at].kind).unwrap_or(Value::Null);
        let id = (GroupKey(self.query.group_by.iter().map(value).collect()), start);
        let parts = self.closed.take(&id).unwrap_or_else(|| self.query.empty_partials());
        self.open.insert(OpenBucket { group: id.0, start, times, partials: parts })
    }

    /// Closes the open bucket and returns its start and time range.
    fn close(&mut self) -> Option<(u64, RangeInclusive<u64>)> {
        let OpenBucket { group, start, times, partials: parts } = self.open.take()?;
        self.closed.put((group, start), parts);
        Some((start, times))
    }

    /// Returns the approximate memory usage of the partial aggregates in bytes, excluding the open bucket.
    #[must_use]
    #[inline]
    pub fn bytes(&self) -> usize {
        self.closed.bytes
    }

    /// Returns the partial aggregates of all added rows.
    ///
    /// # Errors
    /// The result exceeds the memory limit.
    pub fn finish(mut self) -> Result<PartialResult, Refusal> {
        self.close();
        check_memory(self.closed.bytes).map(|()| self.closed)
    }
}
