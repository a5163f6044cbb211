//! Aggregate queries. Each tablet computes partial aggregates over its own rows, and the client merges them.

mod lookback;

use std::future::IntoFuture;
use std::marker::PhantomData;
use std::sync::Arc;

use bytes::Bytes;
use futures::{StreamExt as _, stream};
use serde::de::DeserializeOwned;
use stela_proto::tablet as pb;
use stela_query::{
    Condition, Function, Lookback, PartialResult, Query, QueryResult, QueryText, values_bytes,
};
use stela_types::code::{Code, Refusal};
use stela_types::row::Value;
use stela_types::schema::{Index, Table, TimeUnit};
use stela_types::split::KeySpace;
use tokio::sync::watch;

use super::{RowSelector, selector_methods};
use crate::metering::{Pacer, Reserved};
use crate::read::{self, KeySpaceCursor, ReadFrom, Scope, with_epoch};
use crate::sending::Sending;
use crate::table::destination::Destination;
use crate::turn::Turn;
use crate::{GivenKey, fields};

selector_methods!(AggregateRows<T>, conditions);

/// The number of partitions or keys that are queried concurrently.
const MAX_CONCURRENT_SOURCES: usize = 4;
/// The memory of a bucket's entry in a map, and of a result row's vector, in addition to their values.
const ROW_OVERHEAD_BYTES: usize = 96;
/// The memory of result rows that are quick to compute is reserved this far ahead.
const RESERVATION_STEP_BYTES: usize = 4 << 10;

/// An aggregate query: see [`TableHandle::aggregate`](crate::TableHandle::aggregate).
#[must_use = "the query does not run until it is awaited"]
pub struct AggregateRows<'a, T> {
    /// The selector's own key is ignored in favor of `keys`.
    selector: RowSelector<'a>,
    /// The keys to aggregate, or `None` for the whole table.
    keys: Option<Vec<GivenKey>>,
    /// The time range that is queried, with an inclusive start and an exclusive end. `after` and `until` add 1 to fit
    /// this form, so `selector.times` also keeps the bounds as the application gave them, for validation.
    pub(super) range: (Option<u64>, Option<u64>),
    text: QueryText,
    /// An additional filter for a query over all keys.
    matching: Option<Condition>,
    row_type: PhantomData<fn() -> T>,
}

/// The rows in one partition that a single sequence of requests aggregates.
struct Source {
    /// The keys of the partition when the pass began.
    key_space: KeySpace,
    /// The encoded key, or `None` for all keys.
    key: Option<Bytes>,
    /// An additional filter, for example to exclude other rows with the same encoded key.
    filter: Option<Condition>,
}

/// A query and the schema that it was compiled for.
struct CompiledQuery {
    query: Query,
    schema: Arc<Table>,
    /// The time unit of the queried index.
    unit: TimeUnit,
}

/// One execution of a query over all of its sources.
#[derive(Clone, Copy)]
struct Pass<'a> {
    schema: &'a Table,
    index: u32,
    /// The keys to aggregate, or `None` for the whole table.
    keys: Option<&'a [GivenKey]>,
    /// The inclusive start of the time range.
    start: u64,
    /// The exclusive end of the time range.
    end: Option<u64>,
    /// The search that the pass belongs to and the result that it continues, if it covers rows before the query's
    /// range.
    lookback: Option<(Lookback<'a>, &'a QueryResult<'a>)>,
}

impl Pass<'_> {
    /// Merges partial aggregates of the pass into a result.
    fn merge(&self, answer: &mut QueryResult<'_>, parts: PartialResult) -> Result<(), Refusal> {
        match self.lookback {
            Some((lookback, result)) => lookback.add_rows(answer, parts, result),
            None => answer.merge(parts),
        }
    }
}

impl<'a, T> AggregateRows<'a, T> {
    pub(super) fn new(selector: RowSelector<'a>, keys: Option<Vec<GivenKey>>) -> Self {
        Self {
            selector,
            keys,
            range: (None, None),
            text: QueryText::default(),
            matching: None,
            row_type: PhantomData,
        }
    }

    /// Restricts a query about all keys to the rows that match a filter.
    pub(crate) fn matching(self, filter: Condition) -> Self {
        Self { matching: Some(filter), ..self }
    }

    /// Includes only rows at or after `time`, in ms since 1970.
    pub fn start(mut self, time: u64) -> Self {
        self.selector.times[0] = Some(time);
        self.range.0 = Some(time);
        self
    }

    /// Includes only rows before `time`, in ms since 1970.
    pub fn end(mut self, time: u64) -> Self {
        self.selector.times[1] = Some(time);
        self.range.1 = Some(time);
        self
    }

    /// Includes only rows after `time`, in ms since 1970.
    pub fn after(mut self, time: u64) -> Self {
        self.selector.times[0] = Some(time);
        self.range.0 = Some(time.saturating_add(1));
        self
    }

    /// Includes only rows at or before `time`, in ms since 1970.
    pub fn until(mut self, time: u64) -> Self {
        self.selector.times[1] = Some(time);
        self.range.1 = time.checked_add(1);
        self
    }

    /// Groups rows into time buckets of this length, such as `15m`, `1h`, `1d`, `1w` or `1mo`. Each non-empty bucket
    /// yields a result row.
    pub fn every(mut self, length: impl Into<String>) -> Self {
        self.text.every = Some(length.into());
        self
    }

    /// Sets the time zone for day, week, month and year buckets, such as `Europe/Lisbon`. The default is UTC.
    pub fn zone(mut self, name: impl Into<String>) -> Self {
        self.text.zone = Some(name.into());
        self
    }

    /// Also returns empty buckets, within the time range if there is one, and otherwise between the first and the last
    /// bucket.
    pub fn fill(mut self) -> Self {
        self.text.fill = true;
        self
    }

    /// Like [`fill`](Self::fill), and replaces each null aggregate: with the group's `previous` value, by `linear`
    /// interpolation, or with a constant such as `0`.
    pub fn fill_with(mut self, method: impl Into<String>) -> Self {
        self.text.fill_with = Some(method.into());
        self.fill()
    }

    /// Continues each bucket from the values before it. `delta`, `increase` and `rate` then include the step from the
    /// previous value, and [`fill_with`](Self::fill_with) also fills the first buckets. Previous values are searched up
    /// to `length` before the start of the range, such as `1d`, or without a limit for `true`.
    pub fn lookback(mut self, length: impl Into<String>) -> Self {
        self.text.lookback = Some(length.into());
        self
    }

    /// Keeps the bucket boundaries on the zone's wall clock across a clock change, so that `6h` always starts at 0, 6,
    /// 12 and 18 o'clock.
    pub fn wall_clock(mut self) -> Self {
        self.text.wall_clock = true;
        self
    }

    /// Makes a bucket start at this time, such as `2026-04-06` or `2026-01-01T06:00:00Z`. It implies
    /// [`wall_clock`](Self::wall_clock).
    pub fn origin(mut self, time: impl Into<String>) -> Self {
        self.text.origin = Some(time.into());
        self
    }

    /// Moves all buckets by a length such as `15m` or `-1d`. It implies [`wall_clock`](Self::wall_clock).
    pub fn offset(mut self, length: impl Into<String>) -> Self {
        self.text.offset = Some(length.into());
        self
    }

    /// Aggregates over a moving window of this length that ends with each bucket. For example,
    /// `every("1h").window("24h")` returns the last day for every hour. Rows before the start of the range are
    /// excluded.
    pub fn window(mut self, length: impl Into<String>) -> Self {
        self.text.window = Some(length.into());
        self
    }

    /// Groups by a column, which becomes a field of the result rows. Call it repeatedly to group by several columns.
    pub fn by(mut self, column: impl Into<String>) -> Self {
        self.text.by.push(column.into());
        self
    }

    /// Replaces the aggregates, groups and buckets with those of a user-written query.
    pub fn with_query(self, text: QueryText) -> Self {
        Self { text, ..self }
    }

    /// Adds the number of rows, as the field `count`.
    pub fn count(mut self) -> Self {
        self.text.aggregates.push((Function::Count, None));
        self
    }

    /// Adds an aggregate function of a column. The field is named after both, such as `avg_celsius`.
    pub fn of(mut self, function: Function, column: impl Into<String>) -> Self {
        self.text.aggregates.push((function, Some(column.into())));
        self
    }

    /// Adds the sum of a column, as the field `sum_<column>`.
    pub fn sum(self, column: impl Into<String>) -> Self {
        self.of(Function::Sum, column)
    }

    /// Adds the average of a column, as the field `avg_<column>`.
    pub fn avg(self, column: impl Into<String>) -> Self {
        self.of(Function::Avg, column)
    }

    /// Adds the minimum of a column, as the field `min_<column>`.
    pub fn min(self, column: impl Into<String>) -> Self {
        self.of(Function::Min, column)
    }

    /// Adds the maximum of a column, as the field `max_<column>`.
    pub fn max(self, column: impl Into<String>) -> Self {
        self.of(Function::Max, column)
    }

    /// Adds a column's value in the oldest row, as the field `first_<column>`.
    pub fn first(self, column: impl Into<String>) -> Self {
        self.of(Function::First, column)
    }

    /// Adds a column's value in the newest row, as the field `last_<column>`.
    pub fn last(self, column: impl Into<String>) -> Self {
        self.of(Function::Last, column)
    }

    /// Adds the number of distinct values of a column, as the field `distinct_<column>`. Counts above 2,000 are
    /// estimates.
    pub fn distinct(self, column: impl Into<String>) -> Self {
        self.of(Function::Distinct, column)
    }

    /// Adds the median of a column, as the field `median_<column>`. With more than 2,000 values, it is an estimate.
    pub fn median(self, column: impl Into<String>) -> Self {
        self.of(Function::Median, column)
    }

    /// Adds a percentile from 0 to 100, as a field such as `p99_9_<column>` for 99.9. With more than 2,000 values, it
    /// is an estimate.
    pub fn percentile(self, percent: f64, column: impl Into<String>) -> Self {
        self.of(Function::percentile(percent), column)
    }

    /// Returns the sources to query. Duplicate keys count once.
    fn sources(&self, keys: Option<&[GivenKey]>) -> Result<Vec<Source>, Refusal> {
        let table = self.selector.table;
        let Some(keys) = keys else {
            let all_keys =
                |key_space| Source { key_space, key: None, filter: self.matching.clone() };
            return Ok(table.routes.key_spaces().into_iter().map(all_keys).collect());
        };

        let partitioning = table.routes.partitioning();
        let source = |(key, filter): (Bytes, _)| Source {
            key_space: Destination::of_key(partitioning, &key).key_space(),
            key: Some(key),
            filter,
        };
        Ok(self.selector.resolve_keys(keys)?.into_iter().map(source).collect())
    }

    /// Fetches and merges the partial aggregates of one source, page by page.
    async fn aggregate_source(
        &self,
        pass: Pass<'_>,
        source: Source,
        mut turn: Turn,
    ) -> Result<(PartialResult, Reserved), Refusal> {
        let mut reserved = Reserved::default();
        let Pass { schema, index, start, end, .. } = pass;
        let RowSelector { table, replicas, .. } = self.selector;
        let query = self.text.to_query(&schema.columns, source.filter)?;
        let mut answer = QueryResult::new(&query, &schema.columns);

        let mut request = pb::AggregateRequest {
            index,
            key: source.key.clone(),
            start,
            end,
            question: Some(Box::new((&query).into())),
            columns: u32::try_from(schema.columns.len()).unwrap_or(u32::MAX),
            accepts_packed: true,
            ..read::aggregate_request(replicas)
        };

        let mut position = KeySpaceCursor::new(source.key_space);
        while let Some((key_space, cursor)) = position.next_page() {
            let scope = source.key.as_deref().map_or(Scope::KeySpace(key_space), Scope::Key);
            let partition = read::ReadTarget { table, scope, index, size: 0 };
            request.target = Some(partition.target());
            request.cursor = cursor;

            let call = |epoch| {
                pb::call::Kind::Aggregate(with_epoch(&request, epoch, |copy| &mut copy.target))
            };
            let reply: pb::AggregateReply =
                match table.client.send_read(&partition, replicas, call).await {
                    Err(error) if error.code == Code::PartitionSplit => {
                        position.split();
                        continue;
                    }
                    reply => reply?,
                };

            // The reply's allowance also covers its decoded copy, unless the buckets are packed.
            let packed = &reply.packed_buckets;
            let partials = if packed.is_empty() {
                query.decode_partials(&reply.buckets, &schema.columns)?
            } else {
                reserved.add(query.max_unpacked_bytes(packed)).await?;
                query.unpack_partials(packed, &schema.columns)?
            };

            pass.merge(&mut answer, partials)?;
            reserved.resize(answer.bytes()).await?;

            position.advance(&reply.cursor);
            drop(reply);
            if reserved.is_metered() && !position.is_finished() {
                turn.wait_if_large(answer.bytes()).await;
            }
        }
        Ok((answer.into_partial_result(), reserved))
    }

    /// Merges the partial aggregates of all sources into `answer`, and resizes `reserved` to it.
    async fn run_pass(
        &self,
        pass: Pass<'_>,
        answer: &mut QueryResult<'_>,
        reserved: &mut Reserved,
    ) -> Result<(), Refusal> {
        let merged_sources = watch::Sender::new(0);
        let aggregate = |(number, source): (usize, Source)| {
            self.aggregate_source(pass, source, Turn::new(&merged_sources, number))
        };

        // The sources are merged in order, so that the result does not depend on the timing of the replies.
        let mut partials = stream::iter(self.sources(pass.keys)?.into_iter().enumerate())
            .map(aggregate)
            .buffered(MAX_CONCURRENT_SOURCES);
        while let Some(finished) = partials.next().await {
            let (parts, source_memory) = finished?;
            pass.merge(answer, parts)?;
            drop(source_memory);
            reserved.resize(answer.bytes()).await?;
            merged_sources.send_modify(|count| *count += 1);
        }
        Ok(())
    }

    /// Runs the query. Returns the result's schema as a table definition, and the time and values of each result row.
    pub(crate) async fn execute(self) -> Result<(Table, Vec<(u64, Vec<Value>)>), Refusal> {
        self.execute_within(&mut Reserved::default()).await
    }

    /// Like [`execute`](Self::execute). `reserved` grows to cover the result.
    pub(crate) async fn execute_within(
        mut self,
        reserved: &mut Reserved,
    ) -> Result<(Table, Vec<(u64, Vec<Value>)>), Refusal> {
        let index = self.selector.resolve().await?.index;
        let (start, end) = self.range;
        if let Some((start, end)) = start.zip(end).filter(|(start, end)| start > end) {
            let text = format!("the start of the range, {start}, must not be after its end, {end}");
            return Err(Refusal::new(Code::InvalidParameter, text));
        }

        self.text.conditions.append(&mut self.selector.conditions);
        let CompiledQuery { query, schema, unit } = self.compile(index).await?;

        let pass = Pass {
            schema: &schema,
            index,
            keys: self.keys.as_deref(),
            start: start.unwrap_or(0),
            end,
            lookback: None,
        };
        let mut answer = QueryResult::new(&query, &schema.columns);
        self.run_pass(pass, &mut answer, reserved).await?;

        // The rows before the range are needed to fill gaps, so their memory stays reserved until the end.
        let mut earlier_memory = Reserved::default();
        let earlier_rows =
            self.apply_lookback(&query, pass, &mut answer, &mut earlier_memory).await?;

        // Completing the result can add buckets, so their memory is reserved first.
        reserved.resize(answer.max_bytes_when_complete(&self.text, start, end)).await?;
        answer.complete(&self.text, start, end)?;

        let fixed_time = unit.to_millis(start.unwrap_or(0));
        let columns = answer.columns().to_vec();
        let rows = self.finalize(&query, answer, earlier_rows, fixed_time, reserved).await?;

        let indexes = vec![Index::new("time", &[])];
        Ok((Table { columns, indexes, ..Table::new(&schema.name, 1, 1) }, rows))
    }

    /// Compiles the query for an index, and checks that the cluster and the selected keys support it.
    async fn compile(&self, index: u32) -> Result<CompiledQuery, Refusal> {
        let table = self.selector.table;
        let compile = |schema: Arc<Table>| {
            super::filters::check_time_units(&self.text.conditions, &schema)?;
            Ok((self.text.to_query(&schema.columns, None)?, schema))
        };
        let (query, schema) = table.prepare(compile).await?;
        let definition = schema.indexes.get(index as usize);
        let unit = definition.and_then(|index| index.time_unit).unwrap_or_default();
        let query = query.in_unit(unit);

        table.require_level(query.level(), "these aggregates and bucket options").await?;
        let has_several_keys = self.keys.as_ref().is_none_or(|keys| keys.len() > 1);
        if has_several_keys && let Some(definition) = definition {
            query.check_several_keys(&definition.columns)?;
        }
        Ok(CompiledQuery { query, schema, unit })
    }

    /// Continues the first buckets of `answer` from the values before the range, if the query has a lookback. Returns
    /// the result rows before the range, and grows `reserved` to cover them.
    async fn apply_lookback(
        &self,
        query: &Query,
        pass: Pass<'_>,
        answer: &mut QueryResult<'_>,
        reserved: &mut Reserved,
    ) -> Result<Vec<(u64, Vec<Value>)>, Refusal> {
        let Some(lookback) = self.text.lookback(query)? else { return Ok(Vec::new()) };

        let search = lookback::Search { request: self, query, pass, lookback, result: answer };
        let mut earlier = QueryResult::new(query, &pass.schema.columns);
        search.run(&mut earlier, reserved).await?;

        reserved.add(earlier.max_row_bytes()).await?;
        answer.continue_from(earlier, &lookback)
    }

    /// Computes the result rows, and resizes `reserved` to them. Without buckets, each has the time `fixed_time`.
    async fn finalize(
        &self,
        query: &Query,
        answer: QueryResult<'_>,
        earlier_rows: Vec<(u64, Vec<Value>)>,
        fixed_time: u64,
        reserved: &mut Reserved,
    ) -> Result<Vec<(u64, Vec<Value>)>, Refusal> {
        // A sliding window keeps merged copies of some buckets.
        let state_bytes = answer.bytes() * if self.text.window.is_some() { 2 } else { 1 };
        let mut rows = Vec::new();
        let mut row_bytes = 0;

        // For a plain sum, reserving memory and reading the clock would cost more than the row itself.
        let is_quick = self.text.window.is_none() && query.has_scalar_partials();
        let step_bytes = if is_quick { RESERVATION_STEP_BYTES } else { 0 };
        let mut reserved_row_bytes = 0;
        let mut pacer = Pacer::default();

        reserved.resize(state_bytes).await?;
        for bucket in answer.rows() {
            let (time, values) = bucket?;
            row_bytes += ROW_OVERHEAD_BYTES + values_bytes(&values);
            if row_bytes > reserved_row_bytes {
                reserved_row_bytes = row_bytes + step_bytes;
                reserved.resize(state_bytes + reserved_row_bytes).await?;
                pacer.tick().await;
            }
            rows.push((if self.text.every.is_some() { time } else { fixed_time }, values));
        }

        if let Some(gap_fill) = self.text.gap_fill(query)? {
            let gap_fill = gap_fill.after(earlier_rows);
            reserved.resize(row_bytes + gap_fill.max_added_bytes(&rows)).await?;
            row_bytes += gap_fill.apply(&mut rows)?;
        }
        reserved.resize(row_bytes).await?;
        Ok(rows)
    }
}

impl<T: DeserializeOwned> AggregateRows<'_, T> {
    /// Runs the query and also returns the result's columns as a table definition, for applications that do not know
    /// them in advance.
    ///
    /// # Errors
    /// Fails in the same cases as awaiting the query.
    pub async fn with_columns(self) -> Result<(Table, Vec<T>), Refusal> {
        let (table, rows) = self.execute().await?;
        let rows =
            rows.into_iter().map(|(time, values)| fields::deserialize_values(&table, time, values));
        let rows = rows.collect::<Result<_, _>>()?;
        Ok((table, rows))
    }
}

impl<'a, T: DeserializeOwned + 'a> IntoFuture for AggregateRows<'a, T> {
    type Output = Result<Vec<T>, Refusal>;
    type IntoFuture = Sending<'a, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move { Ok(self.with_columns().await?.1) })
    }
}

impl<T> AggregateRows<'_, T> {
    /// The former name of [`with_query`](Self::with_query).
    #[doc(hidden)]
    pub fn asking(self, text: stela_query::QuestionText) -> Self {
        self.with_query(text)
    }
}
