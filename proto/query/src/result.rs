//! Merges the partial aggregates of tablets into the result of a query.

use std::collections::BTreeSet;
use std::collections::btree_map::Entry;

use stela_types::code::{Code, Refusal};
use stela_types::row::Value;
use stela_types::schema::Column;

use super::Query;
use super::group::{GroupKey, values_bytes};
use super::memory::{MAX_QUERY_BYTES, check_memory};
use super::partial::{self, PartialAggregate};
use super::partial_result::{PartialResult, bucket_bytes};
use super::window::{SlidingWindow, WindowLength};

/// The maximum number of buckets in a result, across all groups.
const MAX_BUCKETS: usize = 100_000;
/// The approximate memory overhead of a field in a result row, in addition to its name and value.
const FIELD_BYTES: usize = 48;

/// The result of a query, built by merging partial aggregates.
#[derive(Debug)]
pub struct QueryResult<'a> {
    pub(crate) query: &'a Query,
    columns: &'a [Column],
    pub(crate) partials: PartialResult,
    /// The groups with rows before the range, which are filled even if they have none within it.
    pub(crate) earlier_groups: BTreeSet<GroupKey>,
    pub(crate) window: Option<WindowLength>,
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

    /// Returns the groups of the result.
    pub(crate) fn groups(&self) -> BTreeSet<&GroupKey> {
        self.partials.buckets.keys().map(|(group, _)| group).chain(&self.earlier_groups).collect()
    }

    /// Returns the buckets of a group, oldest first.
    pub(crate) fn buckets_of(&self, group: &GroupKey) -> impl Iterator<Item = &[PartialAggregate]> {
        let ids = (group.clone(), 0)..=(group.clone(), u64::MAX);
        self.partials.buckets.range(ids).map(|(_, parts)| &parts[..])
    }

    pub(crate) fn check_limits(&self) -> Result<(), Refusal> {
        if self.partials.buckets.len() > MAX_BUCKETS {
            let text = format!(
                "the answer has more than {MAX_BUCKETS} buckets: choose longer ones, a shorter range or fewer groups"
            );
            return Err(Refusal::new(Code::TooLarge, text));
        }
        check_memory(self.partials.bytes)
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
            values.reserve_exact(query.result_columns.len() - values.len());
            for (part, aggregate) in parts.into_iter().zip(&query.aggregates) {
                let column = aggregate.column.and_then(|index| columns.get(index));
                part.finalize(*aggregate, column, query.unit, &mut values)?;
            }

            bytes += values_bytes(&values);
            check_memory(bytes).map(|()| (start, values))
        })
    }
}
