//! The memory limit of an aggregate query, and how much its state can grow before that is checked.

use stela_types::code::{Code, Refusal};
use stela_types::schema::{Column, ColumnType, limits};

use super::Query;
use super::function::Accumulator;
use super::partial::PartialAggregate;

/// The limit for the partial aggregates of a query and the result rows that are computed from them.
pub(crate) const MAX_QUERY_BYTES: usize = 64 << 20;
/// An aggregator stops with the value that takes it over the limit.
const MAX_STATE_BYTES: usize = MAX_QUERY_BYTES + limits::VALUE;
/// The most bytes that one value adds to a partial aggregate, without its string. Sketches grow by less on average.
const VALUE_OVERHEAD_BYTES: usize = 128;
/// The number of copies of a group's values: in its bucket, in the key of the hash table, and in two buffers.
pub(crate) const GROUP_COPIES: usize = 4;

/// Rejects a query that needs more memory than the limit.
pub(crate) fn check_memory(bytes: usize) -> Result<(), Refusal> {
    if bytes <= MAX_QUERY_BYTES { Ok(()) } else { Err(limit_error()) }
}

/// Returns the error of a query that needs more memory than the limit.
pub(crate) fn limit_error() -> Refusal {
    let text = format!(
        "the answer needs more than {} MiB: choose longer buckets, a shorter range or fewer aggregates",
        MAX_QUERY_BYTES >> 20
    );
    Refusal::new(Code::TooLarge, text)
}

/// An upper bound on the growth of a query's partial aggregates.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Growth {
    /// The size of an empty bucket, without the strings of its group.
    bucket_bytes: usize,
    /// The bytes per row, without its strings.
    row_bytes: usize,
    /// The number of times that a row's strings may be copied.
    pub(crate) string_copies: usize,
}

impl Growth {
    pub(crate) fn of(query: &Query, columns: &[Column]) -> Self {
        let is_string = |column: usize| columns[column].kind == ColumnType::Varchar;
        let bucket_bytes = query.aggregates.len() * size_of::<PartialAggregate>()
            + (query.group_by.len() + 1) * VALUE_OVERHEAD_BYTES;
        let mut growth = Self { bucket_bytes, row_bytes: 0, string_copies: 0 };

        // Every row may begin a bucket.
        if query.has_buckets() || !query.group_by.is_empty() {
            growth.row_bytes += bucket_bytes;
        }
        growth.string_copies +=
            query.group_by.iter().filter(|column| is_string(**column)).count() * GROUP_COPIES;

        for aggregate in &query.aggregates {
            let keeps_values = matches!(
                aggregate.function.definition().accumulator,
                Accumulator::Select(_) | Accumulator::Rank(..) | Accumulator::Frequent(_)
            );
            if keeps_values && aggregate.column.is_some_and(is_string) {
                growth.string_copies += 1;
            }
            let kind = aggregate.column.map(|column| columns[column].kind);
            if PartialAggregate::empty(aggregate.function).may_grow(kind) {
                growth.row_bytes += VALUE_OVERHEAD_BYTES;
            }
        }
        growth
    }

    /// Returns the most bytes that a state of `bytes` has after `rows` rows whose strings total `string_bytes`.
    #[inline]
    pub(crate) fn bound(self, bytes: usize, rows: usize, string_bytes: usize) -> usize {
        let strings = self.string_copies.saturating_mul(string_bytes);
        let growth = self.bucket_bytes + rows * self.row_bytes + strings;
        bytes.saturating_add(growth).min(MAX_STATE_BYTES)
    }
}
