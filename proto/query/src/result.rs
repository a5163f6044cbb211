//! Merges the partial aggregates of tablets into the result of a query.

use std::collections::BTreeSet;
use std::collections::btree_map::Entry;

use stela_types::code::{Code, Refusal};
use stela_types::row::Value;
use stela_types::schema::Column;

use super::aggregator::{self, BucketId, GroupKey, PartialResult, bucket_bytes};
use super::memory::{MAX_QUERY_BYTES, check_memory};
use super::partial::{self, PartialAggregate};
use super::window::{SlidingWindow, WindowLength};
use super::{Lookback, Query, QueryText};

/// The maximum number of buckets in a result, across all groups.
const MAX_BUCKETS: usize = 100_000;
/// The approximate memory overhead of a field in a result row, in addition to its name and value.
const FIELD_BYTES: usize = 48;

/// The result of a query, built by merging partial aggregates.
#[derive(Debug)]
pub struct QueryResult<'a> {
    query: &'a Query,
    columns: &'a [Column],
    pub(crate) partials: PartialResult,
    /// The groups with rows before the range, which are filled even if they have none within it.
    earlier_groups: BTreeSet<GroupKey>,
    window: Option<WindowLength>,
}

impl<'a> QueryResult<'a> {
    /// Creates an empty result for a query over rows with these columns.
    #[must_use]
    pub fn new(query: &'a Query, columns: &'a [Column]) -> Self {
        Self {
            query,
            columns,
            partials: PartialResult::default(),
            earlier_groups: BTreeSet::new(),
            window: None,
        }
    }

    /// Merges the partial aggregates of more rows.
    ///
    /// # Errors
    /// The result exceeds the bucket or memory limit.
    pub fn merge(&mut self, parts: PartialResult) -> Result<(), Refusal> {
        if self.partials.buckets.is_empty() {
            self.partials = parts;
            return self.check_limits();
        }

        for (id, new_parts) in parts.buckets {
            let PartialResult { buckets, bytes } = &mut self.partials;
            match buckets.entry(id) {
                Entry::Vacant(entry) => {
                    *bytes += bucket_bytes(entry.key(), &new_parts);
                    entry.insert(new_parts);
                }
                Entry::Occupied(entry) => {
                    let parts = entry.into_mut();
                    let bytes_before = partial::total_bytes(parts);
                    self.query.merge(parts, &new_parts)?;
                    *bytes = *bytes + partial::total_bytes(parts) - bytes_before;
                }
            }
            self.check_limits()?;
        }
        Ok(())
    }

    /// Continues each bucket from the values before it, after all rows have been merged. `earlier` has the rows before
    /// the range. Returns its results, as far as [`GapFill::after`](super::GapFill::after) needs them.
    ///
    /// # Errors
    /// See [`rows`](Self::rows).
    pub fn continue_from(
        &mut self,
        mut earlier: QueryResult<'_>,
        lookback: &Lookback<'_>,
    ) -> Result<Vec<(u64, Vec<Value>)>, Refusal> {
        lookback.connect(&mut earlier.partials, &mut self.partials);
        lookback.clear_unfilled(&mut earlier.partials);
        if lookback.adds_groups {
            self.earlier_groups = earlier.groups().into_iter().cloned().collect();
        }
        if lookback.needs_results { earlier.rows().collect() } else { Ok(Vec::new()) }
    }

    /// Returns the groups of the result.
    pub(crate) fn groups(&self) -> BTreeSet<&GroupKey> {
        self.partials.buckets.keys().map(|(group, _)| group).chain(&self.earlier_groups).collect()
    }

    /// Returns the buckets of a group, oldest first.
    pub(crate) fn buckets_of(&self, group: &GroupKey) -> impl Iterator<Item = &[PartialAggregate]> {
        let ids = (group.clone(), 0)..=(group.clone(), u64::MAX);
        self.partials.buckets.range(ids).map(|(_, parts)| &parts[..])
    }

    fn insert_bucket(&mut self, id: BucketId, parts: Vec<PartialAggregate>) -> Result<(), Refusal> {
        self.partials.bytes += bucket_bytes(&id, &parts);
        self.partials.buckets.insert(id, parts);
        self.check_limits()
    }

    fn check_limits(&self) -> Result<(), Refusal> {
        if self.partials.buckets.len() > MAX_BUCKETS {
            let text = format!(
                "the answer has more than {MAX_BUCKETS} buckets: choose longer ones, a shorter range or fewer groups"
            );
            return Err(Refusal::new(Code::TooLarge, text));
        }
        check_memory(self.partials.bytes)
    }

    /// Returns the most [`bytes`](Self::bytes) that the result has after [`complete`](Self::complete).
    #[must_use]
    pub fn max_bytes_when_complete(
        &self,
        text: &QueryText,
        start: Option<u64>,
        end: Option<u64>,
    ) -> usize {
        let buckets_per_group = match text.every {
            Some(_) if !text.fill => return self.bytes(),
            Some(_) => {
                let starts = || self.partials.buckets.keys().map(|(_, start)| *start);
                let millis = |time| self.query.unit.to_millis(time);
                let first = start.map(millis).or_else(|| starts().min()).unwrap_or(0);
                let last = end.map(millis).or_else(|| starts().max()).unwrap_or(first);

                // Months and clock changes make some buckets shorter than their nominal length.
                let shortest = (self.query.every.length.nominal_ms() / 2).max(1);
                usize::try_from(last.saturating_sub(first) / shortest)
                    .unwrap_or(usize::MAX)
                    .saturating_add(2)
            }
            None => 1,
        };

        let groups = self.groups();
        let empty_bytes = partial::total_bytes(&self.query.empty_partials());
        let group_bytes: usize =
            groups.iter().map(|group| aggregator::values_bytes(&group.0)).sum();
        let added =
            (group_bytes + groups.len().max(1) * empty_bytes).saturating_mul(buckets_per_group);
        self.bytes().saturating_add(added).min(MAX_QUERY_BYTES)
    }

    /// Adds empty buckets and sets the sliding window, as far as the query requests them. Call this after all rows in
    /// `[start, end)` have been merged.
    ///
    /// # Errors
    /// The result exceeds the bucket or memory limit, or the window is invalid.
    pub fn complete(
        &mut self,
        text: &QueryText,
        start: Option<u64>,
        end: Option<u64>,
    ) -> Result<(), Refusal> {
        if text.every.is_none() {
            // A query without time buckets has its single bucket at time 0, even if no row matches.
            self.fill(Some(0), Some(1))?;
        } else if text.fill {
            let millis = |time| self.query.unit.to_millis(time);
            let end =
                end.map(|end| end.checked_sub(1).map_or(0, |last| millis(last).saturating_add(1)));
            self.fill(start.map(millis), end)?;
        }

        self.window = text.window(&self.query.every)?;
        Ok(())
    }

    /// Adds the missing buckets in a time range to every group. An open bound defaults to the first or last bucket of
    /// any group. Groups that have only earlier rows get at least the first bucket.
    fn fill(&mut self, start: Option<u64>, end: Option<u64>) -> Result<(), Refusal> {
        let starts = || self.partials.buckets.keys().map(|(_, start)| *start);
        let first = start.or_else(|| starts().min());
        let last = match end {
            Some(end) => end.checked_sub(1),
            None => starts().max().max(first.filter(|_| !self.earlier_groups.is_empty())),
        };
        let Some(first) = first else { return Ok(()) };
        let Some(last) = last else { return Ok(()) };

        // A query without grouping has one group, even if it has no rows.
        let mut groups: Vec<GroupKey> = self.groups().into_iter().cloned().collect();
        if self.query.group_by.is_empty() {
            groups = vec![GroupKey::default()];
        }

        for group in groups {
            let mut next = Some(first);
            while let Some(time) = next.filter(|time| *time <= last) {
                let times = self.query.every.bucket_containing(time);
                let id = (group.clone(), *times.start());
                if !self.partials.buckets.contains_key(&id) {
                    self.insert_bucket(id, self.query.empty_partials())?;
                }
                next = time.max(*times.end()).checked_add(1);
            }
        }
        Ok(())
    }

    /// Returns the approximate memory usage of the partial aggregates in bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.partials.bytes
    }

    /// Returns the most bytes that the values of the [`rows`](Self::rows) take, if there is no sliding window.
    #[must_use]
    pub fn max_row_bytes(&self) -> usize {
        let fields = self.partials.buckets.len() * self.query.result_columns.len();
        (self.bytes() + fields * size_of::<Value>()).min(MAX_QUERY_BYTES)
    }

    /// Returns the partial aggregates merged so far.
    #[must_use]
    pub fn into_partial_result(self) -> PartialResult {
        self.partials
    }

    /// Returns the result columns.
    #[must_use]
    pub fn columns(&self) -> &'a [Column] {
        &self.query.result_columns
    }

    /// Yields the start time and values of each bucket, ordered by group and then by time. Yields an error if a sum
    /// overflows or the result exceeds the memory limit.
    pub fn rows(self) -> impl Iterator<Item = Result<(u64, Vec<Value>), Refusal>> + 'a {
        let Self { query, columns, partials, window, .. } = self;
        let row_overhead_bytes: usize =
            query.result_columns.iter().map(|column| FIELD_BYTES + column.name.len()).sum();
        let mut bytes = row_overhead_bytes * partials.buckets.len();
        let mut group_window = None;

        partials.buckets.into_iter().map(move |((group, start), mut parts)| {
            if let Some(window) = window {
                // Each group starts with an empty window.
                group_window.take_if(|(window_group, _)| *window_group != group);
                let (_, sliding) = group_window
                    .get_or_insert_with(|| (group.clone(), SlidingWindow::new(query, window)));
                parts = sliding.advance(start, parts)?;
            }

            let GroupKey(mut values) = group;
            for (part, aggregate) in parts.into_iter().zip(&query.aggregates) {
                let column = aggregate.column.and_then(|index| columns.get(index));
                part.finalize(*aggregate, column, query.unit, &mut values)?;
            }

            bytes += aggregator::values_bytes(&values);
            check_memory(bytes).map(|()| (start, values))
        })
    }
}
