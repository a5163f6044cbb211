//! The option `lookback`, with which a bucket continues from the values before it, even if they precede the range.
//!
//! The client runs the query again on growing ranges before its start, until it has found those values. Tablets see
//! ordinary queries.

use std::collections::BTreeMap;
use std::time::Duration;

use stela_types::code::Refusal;
use stela_types::row::Value;
use stela_types::schema::TimeUnit;

use super::aggregator::{GroupKey, PartialResult};
use super::function::Accumulator;
use super::partial::PartialAggregate;
use super::series::{Change, Sample, Series};
use super::time_buckets::{BucketLength, parse_length};
use super::{Aggregate, Query, QueryResult, invalid_parameter};

/// The least length of the first range that is searched.
const MIN_SEARCH_MS: u64 = 60_000;
/// Each range reaches this many times as far back as the one before.
const SEARCH_GROWTH: u64 = 16;

/// The search for the values that precede the range of a query.
#[derive(Clone, Copy, Debug)]
pub struct Lookback<'a> {
    query: &'a Query,
    /// The greatest distance from the start of the range, if it is limited.
    limit: Option<Duration>,
    /// Whether gaps are filled from earlier results.
    pub(crate) needs_results: bool,
    /// Whether a group that has only earlier rows is part of the result.
    pub(crate) adds_groups: bool,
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
        Ok(Self { query, limit, needs_results, adds_groups: fill == Some("previous") })
    }

    /// Returns the start of the next range to search, which ends at `searched`. The query itself begins at `start`.
    #[must_use]
    pub fn next_start(&self, start: u64, searched: u64) -> Option<u64> {
        let Query { unit, every, .. } = self.query;
        let oldest = self.limit.map_or(0, |limit| start.saturating_sub(unit.floor(limit)));
        if searched <= oldest {
            return None;
        }

        let distance = unit.to_millis(start - searched).saturating_mul(SEARCH_GROWTH);
        let mut millis = unit.to_millis(start).saturating_sub(distance.max(MIN_SEARCH_MS));
        // The search may end with any range, and a result needs all rows of its bucket.
        if self.needs_results {
            millis = *every.bucket_containing(millis).start();
        }
        Some(unit.ceil(Duration::from_millis(millis)).clamp(oldest, searched - 1))
    }

    /// Removes the earlier buckets that newer ones supersede, so that a long search needs little memory.
    pub fn prune(&self, earlier: &mut QueryResult<'_>) {
        let mut kept = BTreeMap::new();
        let mut current_group = None;
        let mut missing = Vec::new();

        for (id, parts) in std::mem::take(&mut earlier.partials.buckets).into_iter().rev() {
            if current_group.as_ref() != Some(&id.0) {
                current_group = Some(id.0.clone());
                missing = self.needed_buckets();
            }
            if self.take_bucket(&parts, &mut missing) {
                kept.insert(id, parts);
            }
        }
        earlier.partials = PartialResult::new(kept);
    }

    /// Returns whether rows that are older than those of `earlier` cannot change `result`.
    #[must_use]
    pub fn is_complete(&self, earlier: &QueryResult<'_>, result: &QueryResult<'_>) -> bool {
        let is_group_complete = |group: &GroupKey| {
            let mut missing = self.needed_buckets();
            let ids = (group.clone(), 0)..=(group.clone(), u64::MAX);
            for (_, parts) in earlier.partials.buckets.range(ids) {
                self.take_bucket(parts, &mut missing);
            }
            missing.iter().all(|count| *count == 0)
        };

        if self.query.group_by.is_empty() {
            return is_group_complete(&GroupKey::default());
        }
        !self.adds_groups && result.groups().into_iter().all(is_group_complete)
    }

    /// Returns how many earlier buckets with a value each aggregate needs.
    fn needed_buckets(&self) -> Vec<u8> {
        let needed = |aggregate: &Aggregate| match aggregate.function.definition().accumulator {
            Accumulator::Count | Accumulator::Distinct => 0,
            // The earlier result of a counter in turn continues from the bucket before it.
            _ => u8::from(self.needs_results) + u8::from(spans_buckets(aggregate)),
        };
        self.query.aggregates.iter().map(needed).collect()
    }

    /// Counts a bucket for the aggregates that still miss one. Returns whether it has rows for any of them.
    fn take_bucket(&self, parts: &[PartialAggregate], missing: &mut [u8]) -> bool {
        let mut is_needed = false;
        for ((aggregate, part), missing) in self.query.aggregates.iter().zip(parts).zip(missing) {
            if *missing > 0 && !part.is_empty() {
                is_needed = true;
                *missing -= u8::from(spans_buckets(aggregate) || has_result(aggregate, part));
            }
        }
        is_needed
    }

    /// Extends each bucket's series back to the newest value before it. `earlier` has the rows before those of `result`.
    pub(crate) fn connect(&self, earlier: &mut PartialResult, result: &mut PartialResult) {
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
