//! The option `lookback`, with which a bucket continues from the values before it, even if they precede the range.
//!
//! The client runs the query again on growing ranges before its start, until it has found those values. Tablets see
//! ordinary queries.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use stela_types::code::Refusal;
use stela_types::row::Value;
use stela_types::schema::TimeUnit;

use super::function::{Accumulator, Selection};
use super::group::GroupKey;
use super::partial::PartialAggregate;
use super::partial_result::PartialResult;
use super::ranking::Order;
use super::series::{Change, Sample, Series};
use super::time_buckets::{BucketLength, parse_length};
use super::{Aggregate, Query, QueryResult, invalid_parameter};

/// The least length of the first range that is searched.
const MIN_SEARCH_MS: u64 = 60_000;
/// Each range is this many times as long as the one before.
const SEARCH_GROWTH: u64 = 8;
/// The lower factor after a range has had too many buckets.
const SLOW_SEARCH_GROWTH: u64 = 2;

/// The search for the values that precede the range of a query.
#[derive(Clone, Copy, Debug)]
pub struct Lookback<'a> {
    query: &'a Query,
    /// The greatest distance from the start of the range, if it is limited.
    limit: Option<Duration>,
    /// Whether gaps are filled from earlier results.
    needs_results: bool,
    /// Whether a group that has only earlier rows is part of the result.
    adds_groups: bool,
    /// Whether all searched rows belong to the same group.
    has_one_group: bool,
}

/// The time ranges of a search, newest first.
#[derive(Debug)]
pub struct SearchRanges<'a> {
    query: &'a Query,
    /// Whether ranges must not divide a bucket, because its result is needed.
    is_aligned: bool,
    remaining: Range<u64>,
    length_ms: u64,
    growth: u64,
}

impl SearchRanges<'_> {
    /// Returns the times that have not been searched.
    #[must_use]
    pub fn remaining(&self) -> Range<u64> {
        self.remaining.clone()
    }

    /// Returns the range to search, or `None` at the end.
    #[must_use]
    pub fn current(&self) -> Option<Range<u64>> {
        let Query { unit, every, .. } = self.query;
        let Range { start, end } = self.remaining;
        if start >= end {
            return None;
        }

        let mut millis = unit.to_millis(end - 1).saturating_sub(self.length_ms);
        if self.is_aligned {
            millis = *every.bucket_containing(millis).start();
        }
        Some(unit.ceil(Duration::from_millis(millis)).clamp(start, end - 1)..end)
    }

    /// Moves to the next range, which is longer.
    pub fn advance(&mut self) {
        self.remaining.end = self.current().map_or(0, |range| range.start);
        self.length_ms = self.length_ms.max(1).saturating_mul(self.growth);
    }

    /// Shortens the current range. Returns `false` if that is impossible.
    pub fn shorten(&mut self) -> bool {
        let too_long = self.current();
        self.growth = SLOW_SEARCH_GROWTH;
        while self.length_ms > 0 && self.current() == too_long {
            self.length_ms /= SEARCH_GROWTH;
        }
        self.current() != too_long
    }

    /// Skips the times after the newest row that is needed.
    pub fn skip_to(&mut self, mut time: u64) {
        let Query { unit, every, .. } = self.query;
        if self.is_aligned {
            time = *unit.range_of(&every.bucket_containing(unit.to_millis(time))).end();
        }
        self.remaining.end = self.remaining.end.min(time.saturating_add(1));
    }
}

impl<'a> Lookback<'a> {
    /// Parses `true` or a length of time, for a query with this `fill` method.
    pub(crate) fn parse(text: &str, fill: Option<&str>, query: &'a Query) -> Result<Self, Refusal> {
        let limit = match parse_length(text) {
            _ if text == "true" => None,
            Some(BucketLength::Months(_)) | None => {
                return Err(invalid_parameter(format!(
                    "lookback={text} must be true, false or a fixed length of time such as 15m, 1h or 30d"
                )));
            }
            Some(length) => Some(Duration::from_millis(length.nominal_ms())),
        };

        let needs_results = matches!(fill, Some("previous" | "linear"));
        Ok(Self {
            query,
            limit,
            needs_results,
            adds_groups: fill == Some("previous"),
            has_one_group: query.group_by.is_empty(),
        })
    }

    /// Returns the search for a single key, if each of this many keys forms a group of its own.
    #[must_use]
    pub fn per_key(self, key_columns: &[String], keys: usize) -> Option<Self> {
        let groups = &self.query.result_columns[..self.query.group_by.len()];
        let has_one_group = groups.iter().all(|group| key_columns.contains(&group.name));
        let separates_keys = keys == 1 || groups.len() == key_columns.len();
        (has_one_group && separates_keys && !groups.is_empty())
            .then_some(Self { has_one_group, ..self })
    }

    /// Returns the ranges to search for a query that begins at `start`.
    #[must_use]
    pub fn ranges(&self, start: u64) -> SearchRanges<'a> {
        let query = self.query;
        let oldest = self.limit.map_or(0, |limit| start.saturating_sub(query.unit.floor(limit)));
        SearchRanges {
            query,
            is_aligned: self.needs_results && query.has_buckets(),
            remaining: oldest..start,
            length_ms: MIN_SEARCH_MS,
            growth: SEARCH_GROWTH,
        }
    }

    /// Merges some rows of a range into `range_result`, as far as they can affect `result`.
    ///
    /// # Errors
    /// The range exceeds the bucket or memory limit.
    pub fn add_rows(
        &self,
        range_result: &mut QueryResult<'_>,
        mut parts: PartialResult,
        result: &QueryResult<'_>,
    ) -> Result<(), Refusal> {
        if !self.adds_groups && !self.has_one_group {
            parts.buckets.retain(|(group, _), _| result.buckets_of(group).next().is_some());
        }

        // More rows of this range may follow, so its buckets can still change.
        let is_final = false;
        self.prune(&mut parts, is_final);
        range_result.merge(parts)?;
        self.prune(&mut range_result.partials, is_final);
        Ok(())
    }

    /// Merges a range that has been read completely into `earlier`.
    ///
    /// # Errors
    /// The needed buckets exceed the bucket or memory limit.
    pub fn add_range(
        &self,
        earlier: &mut QueryResult<'_>,
        mut range_result: PartialResult,
    ) -> Result<(), Refusal> {
        let is_final = true;
        self.prune(&mut range_result, is_final);
        earlier.merge(range_result)?;
        self.prune(&mut earlier.partials, is_final);
        Ok(())
    }

    /// Removes the buckets that no aggregate needs, except for the newest of each group. Unless the buckets are final,
    /// further rows can still give them a result.
    fn prune(&self, earlier: &mut PartialResult, is_final: bool) {
        let mut kept_buckets = BTreeMap::new();
        let mut current_group = None;
        let mut missing = Vec::new();

        for (id, parts) in std::mem::take(&mut earlier.buckets).into_iter().rev() {
            let is_newest = current_group.as_ref() != Some(&id.0);
            if is_newest {
                current_group = Some(id.0.clone());
                missing = self.needed_buckets();
            }

            if self.take_bucket(&parts, &mut missing, is_final) || is_newest {
                kept_buckets.insert(id, parts);
            }
        }

        *earlier = PartialResult::new(kept_buckets);
    }

    /// Returns whether rows that are older than those of `earlier` cannot change `result`.
    #[must_use]
    pub fn is_complete(&self, earlier: &QueryResult<'_>, result: &QueryResult<'_>) -> bool {
        let is_group_complete =
            |group: &GroupKey| self.missing_buckets(earlier, group).iter().all(|count| *count == 0);
        if self.has_one_group {
            return earlier.groups().into_iter().any(is_group_complete);
        }
        !self.adds_groups && result.groups().into_iter().all(is_group_complete)
    }

    /// Returns the columns of which an older bucket needs a value to affect the result, or `None` if any row can.
    #[must_use]
    pub fn missing_columns(&self, earlier: &QueryResult<'_>) -> Option<BTreeSet<usize>> {
        if !self.has_one_group {
            return None;
        }
        let (group, _) = earlier.partials.buckets.keys().next()?;

        // An aggregate without a column makes the whole result `None`.
        let aggregates = self.query.aggregates.iter().zip(self.missing_buckets(earlier, group));
        aggregates.filter(|(_, count)| *count > 0).map(|(aggregate, _)| aggregate.column).collect()
    }

    /// Returns how many more buckets of a group each aggregate needs.
    fn missing_buckets(&self, earlier: &QueryResult<'_>, group: &GroupKey) -> Vec<u8> {
        let mut missing = self.needed_buckets();
        let is_final = true;
        for parts in earlier.buckets_of(group) {
            self.take_bucket(parts, &mut missing, is_final);
        }
        missing
    }

    /// Returns whether an earlier result fills an aggregate's gaps. Without buckets, only `last` has an earlier result
    /// that does not depend on the length of the search.
    fn is_filled(&self, aggregate: &Aggregate) -> bool {
        match aggregate.function.definition().accumulator {
            Accumulator::Count | Accumulator::Distinct => false,
            Accumulator::Select(Selection::Newest) => self.needs_results,
            _ => self.needs_results && self.query.has_buckets(),
        }
    }

    /// Returns how many earlier buckets with a value each aggregate needs.
    fn needed_buckets(&self) -> Vec<u8> {
        // The earlier result of a counter in turn continues from the bucket before it.
        let needed = |aggregate: &Aggregate| {
            u8::from(self.is_filled(aggregate)) + u8::from(spans_buckets(aggregate))
        };
        self.query.aggregates.iter().map(needed).collect()
    }

    /// Counts a bucket for the aggregates that still miss one. Returns whether any of them may need it.
    fn take_bucket(&self, parts: &[PartialAggregate], missing: &mut [u8], is_final: bool) -> bool {
        let mut is_needed = false;
        for ((aggregate, part), missing) in self.query.aggregates.iter().zip(parts).zip(missing) {
            if *missing == 0 || part.is_empty() {
                continue;
            }

            // Further rows can make the result of `lag` null again.
            let is_lag = matches!(
                aggregate.function.definition().accumulator,
                Accumulator::Rank(Order::Newest, _)
            );
            let keeps_result = is_final || !is_lag;
            let is_counted =
                spans_buckets(aggregate) || (keeps_result && has_result(aggregate, part));
            is_needed |= is_counted || !is_final;
            *missing -= u8::from(is_counted);
        }
        is_needed
    }

    /// Empties the earlier aggregates that must not fill a gap.
    fn clear_unfilled(&self, earlier: &mut PartialResult) {
        for parts in earlier.buckets.values_mut() {
            for (aggregate, part) in self.query.aggregates.iter().zip(parts) {
                if !self.is_filled(aggregate) {
                    *part = PartialAggregate::empty(aggregate.function);
                }
            }
        }
    }

    /// Extends each bucket's series back to the newest value before it. `earlier` has the rows before those of
    /// `result`.
    fn connect(&self, earlier: &mut PartialResult, result: &mut PartialResult) {
        let aggregates = self.query.aggregates.iter().enumerate();
        for (number, _) in aggregates.filter(|(_, aggregate)| spans_buckets(aggregate)) {
            let mut newest = BTreeMap::<&GroupKey, Sample>::new();
            for ((group, _), parts) in earlier.buckets.iter_mut().chain(&mut result.buckets) {
                if let PartialAggregate::Series(Some(series)) = &mut parts[number]
                    && let Some(previous) = newest.insert(group, series.newest)
                {
                    *series = series.join(Series::of(previous));
                }
            }
        }
    }
}

impl QueryResult<'_> {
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
}

/// Returns whether an aggregate includes the step from the previous bucket.
fn spans_buckets(aggregate: &Aggregate) -> bool {
    matches!(
        aggregate.function.definition().accumulator,
        Accumulator::Series(Change::Delta | Change::Increase | Change::Rate)
    )
}

/// Returns whether the result is not null. Some functions, such as `stddev`, need more than one value for that.
fn has_result(aggregate: &Aggregate, part: &PartialAggregate) -> bool {
    use PartialAggregate::{Moments, Ranking, Series};
    if !matches!(part, Moments(_) | Ranking(_) | Series(_)) {
        return !part.is_empty();
    }

    let mut values = Vec::new();
    part.clone().finalize(*aggregate, None, TimeUnit::default(), &mut values).is_ok()
        && values.first() != Some(&Value::Null)
}
