//! Reads the values that precede the range of a query with `lookback`.

use std::collections::BTreeSet;
use std::ops::Range;
use std::slice;

use futures::{StreamExt as _, stream};
use stela_query::{Lookback, PartialResult, Query, QueryResult};
use stela_types::code::{Code, Refusal};

use super::{AggregateRows, MAX_CONCURRENT_SOURCES, Pass};
use crate::metering::Reserved;
use crate::{GivenKey, ScanRows};

/// A search before the start of `pass`, which has produced `result`.
pub(super) struct Search<'a, T> {
    pub(super) request: &'a AggregateRows<'a, T>,
    pub(super) query: &'a Query,
    pub(super) pass: Pass<'a>,
    pub(super) lookback: Lookback<'a>,
    pub(super) result: &'a QueryResult<'a>,
}

impl<T> Search<'_, T> {
    /// Merges the buckets from which the result continues into `earlier`, and resizes `reserved` to it.
    pub(super) async fn run(
        self,
        earlier: &mut QueryResult<'_>,
        reserved: &mut Reserved,
    ) -> Result<(), Refusal> {
        // The searches do not take turns for memory, so a server runs one at a time.
        let concurrency = if reserved.is_metered() { 1 } else { MAX_CONCURRENT_SOURCES };
        let searches = self.split_by_key()?;
        let read = |number: usize| searches[number].read_ranges();

        let mut finished = stream::iter(0..searches.len()).map(read).buffered(concurrency);
        while let Some(outcome) = finished.next().await {
            let (parts, search_memory) = outcome?;
            earlier.merge(parts)?;
            drop(search_memory);
            reserved.resize(earlier.bytes()).await?;
        }
        Ok(())
    }

    /// Gives each key its own search if it forms a group, so that a silent key does not prolong those of the others.
    fn split_by_key(self) -> Result<Vec<Self>, Refusal> {
        let Pass { schema, index, keys, .. } = self.pass;
        let Some((keys, index)) = keys.zip(schema.indexes.get(index as usize)) else {
            return Ok(vec![self]);
        };

        // An encoded key can stand for several combinations of values.
        let are_exact =
            index.columns.len() == 1 || keys.iter().all(|key| matches!(key, GivenKey::Columns(_)));
        let are_distinct = self.request.sources(Some(keys))?.len() == keys.len();
        if !are_exact || !are_distinct {
            return Ok(vec![self]);
        }
        let Some(lookback) = self.lookback.per_key(&index.columns, keys.len()) else {
            return Ok(vec![self]);
        };

        let passes = keys.iter().map(|key| Pass { keys: Some(slice::from_ref(key)), ..self.pass });
        Ok(passes.map(|pass| Self { pass, lookback, ..self }).collect())
    }

    /// Aggregates ever older ranges until no value is missing.
    async fn read_ranges(&self) -> Result<(PartialResult, Reserved), Refusal> {
        let Self { request, query, pass, lookback, result } = *self;
        let mut earlier = QueryResult::new(query, &pass.schema.columns);
        let mut reserved = Reserved::default();
        let mut ranges = lookback.ranges(pass.start);

        while let Some(Range { start, end }) = ranges.current() {
            let pass = Pass { start, end: Some(end), lookback: Some((lookback, result)), ..pass };
            let mut range_result = QueryResult::new(query, &pass.schema.columns);
            let mut range_memory = Reserved::default();
            match request.run_pass(pass, &mut range_result, &mut range_memory).await {
                Err(error) if error.code == Code::TooLarge && ranges.shorten() => continue,
                outcome => outcome?,
            }

            lookback.add_range(&mut earlier, range_result.into_partial_result())?;
            drop(range_memory);
            reserved.resize(earlier.bytes()).await?;
            ranges.advance();
            if ranges.current().is_none() || lookback.is_complete(&earlier, result) {
                break;
            }

            // For a single key, a scan can skip the ranges that have no rows.
            let Some([key]) = pass.keys else { continue };
            let missing_columns = lookback.missing_columns(&earlier);
            match self.newest_time(key, ranges.remaining(), missing_columns).await {
                Ok(Some(time)) => ranges.skip_to(time),
                Ok(None) => break,
                // The scan is only a shortcut, and its filter can exceed a limit that the query keeps.
                Err(error) if error.code == Code::InvalidParameter => {}
                Err(error) => return Err(error),
            }
        }
        Ok((earlier.into_partial_result(), reserved))
    }

    /// Returns the time of a key's newest matching row in a range. The row must have a value in one of `columns`.
    async fn newest_time(
        &self,
        key: &GivenKey,
        range: Range<u64>,
        columns: Option<BTreeSet<usize>>,
    ) -> Result<Option<u64>, Refusal> {
        let AggregateRows { selector, text, .. } = self.request;
        let Pass { schema, index, .. } = self.pass;
        let has_value = |column: usize| {
            format!("\"{}\" is not null", schema.columns[column].name.replace('"', "\"\""))
        };
        let has_any_value =
            columns.map(|columns| Vec::from_iter(columns.into_iter().map(has_value)).join(" or "));

        let scan: ScanRows<'_, ()> = selector
            .table
            .scan(key)
            .index(&schema.indexes[index as usize].name)
            .read_from(selector.replicas);
        let scan = text.conditions.iter().chain(&has_any_value).fold(scan, ScanRows::filter);

        let mut rest = Some(scan.start(range.start).until(range.end - 1).limit(1));
        while let Some(scan) = rest {
            let (page, more) = scan.fetch().await?;
            if let Some((time, _)) = page.first() {
                return Ok(Some(*time));
            }
            rest = more;
        }
        Ok(None)
    }
}
