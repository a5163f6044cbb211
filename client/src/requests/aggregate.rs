//! Questions that are answered where the rows are.

use std::collections::BTreeMap;
use std::future::IntoFuture;
use std::marker::PhantomData;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::{StreamExt as _, stream};
use serde::de::DeserializeOwned;
use stela_proto::tablet as pb;
use stela_query::{Answer, Condition, Function, Parts, QuestionText};
use stela_types::code::{Code, Refusal};
use stela_types::row;
use stela_types::schema::{Index, Table};

use super::super::read::{self, ReadFrom, aimed};
use super::super::{GivenKey, fields};
use super::{Place, Sending, placed};

placed!(AggregateRows<T>, conditions);

/// How many partitions or keys are asked about at a time.
const AT_ONCE: usize = 4;
/// The memory that a field of a converted row takes besides its value.
const FIELD_BYTES: usize = 96;
/// For how long rows of an answer are computed before other tasks get their turn.
const TURN: Duration = Duration::from_micros(500);

/// A question about rows: see [`TableHandle::aggregate`](super::super::TableHandle::aggregate).
#[must_use = "nothing is asked until it is awaited"]
pub struct AggregateRows<'a, T> {
    /// Its key does not count.
    at: Place<'a>,
    /// `None`: all of them.
    keys: Option<Vec<GivenKey>>,
    /// The first time of the range, and the first one behind it.
    pub(super) range: (Option<u64>, Option<u64>),
    text: QuestionText,
    /// A further filter for a query about all keys.
    matching: Option<Condition>,
    /// Is told of each growth of the memory that the query takes. An error ends the query.
    pub(crate) meter: Option<&'a Meter<'a>>,
    of: PhantomData<fn() -> T>,
}

pub(crate) type Meter<'a> = dyn Fn(usize) -> Result<(), Refusal> + Sync + 'a;

/// Rows of one partition.
struct Source {
    pid: u32,
    /// `None`: all keys.
    key: Option<Bytes>,
    /// Tells them from others that are stored under the same key.
    only: Option<Condition>,
}

impl<'a, T> AggregateRows<'a, T> {
    pub(super) fn new(at: Place<'a>, keys: Option<Vec<GivenKey>>) -> Self {
        Self {
            at,
            keys,
            range: (None, None),
            text: QuestionText::default(),
            matching: None,
            meter: None,
            of: PhantomData,
        }
    }

    /// Restricts a query about all keys to the rows that match a filter.
    pub(crate) fn matching(self, filter: Condition) -> Self {
        Self { matching: Some(filter), ..self }
    }

    /// Only rows that are not older than this time, in ms since 1970.
    pub fn start(mut self, time: u64) -> Self {
        self.at.times[0] = Some(time);
        self.range.0 = Some(time);
        self
    }

    /// Only rows that are older than this time, in ms since 1970.
    pub fn end(mut self, time: u64) -> Self {
        self.at.times[1] = Some(time);
        self.range.1 = Some(time);
        self
    }

    /// Only rows that are newer than this time, in ms since 1970.
    pub fn after(mut self, time: u64) -> Self {
        self.at.times[0] = Some(time);
        self.range.0 = Some(time.saturating_add(1));
        self
    }

    /// Only rows that are not newer than this time, in ms since 1970.
    pub fn until(mut self, time: u64) -> Self {
        self.at.times[1] = Some(time);
        self.range.1 = time.checked_add(1);
        self
    }

    /// An answer for each bucket of time with rows, such as `15m`, `1h`, `1d`, `1w` or `1mo`.
    pub fn every(mut self, length: impl Into<String>) -> Self {
        self.text.every = Some(length.into());
        self
    }

    /// The time zone of days, weeks, months and years, such as `Europe/Lisbon`. Without one it is UTC.
    pub fn zone(mut self, name: impl Into<String>) -> Self {
        self.text.zone = Some(name.into());
        self
    }

    /// Answers for the buckets without rows as well: from the first to the last one, or in the range.
    pub fn fill(mut self) -> Self {
        self.text.fill = true;
        self
    }

    /// Each answer is about the rows of this length of time before the end of its bucket: `every("1h").window("24h")` is a
    /// moving day. Rows before the start of the range do not count.
    pub fn window(mut self, length: impl Into<String>) -> Self {
        self.text.window = Some(length.into());
        self
    }

    /// Answers of their own for each value of this column, which they have as a field. It can be given several times.
    pub fn by(mut self, column: impl Into<String>) -> Self {
        self.text.by.push(column.into());
        self
    }

    /// The aggregates, groups and buckets of a question that a user has written, in the place of those so far.
    pub fn asking(self, text: QuestionText) -> Self {
        Self { text, ..self }
    }

    /// The number of rows: the field `count`.
    pub fn count(mut self) -> Self {
        self.text.aggregates.push((Function::Count, None));
        self
    }

    /// A function of a column. The field is called `avg_celsius` for the average of `celsius`.
    pub fn of(mut self, function: Function, column: impl Into<String>) -> Self {
        self.text.aggregates.push((function, Some(column.into())));
        self
    }

    /// The sum of a column: the field `sum_<column>`.
    pub fn sum(self, column: impl Into<String>) -> Self {
        self.of(Function::Sum, column)
    }

    /// The average of a column: the field `avg_<column>`.
    pub fn avg(self, column: impl Into<String>) -> Self {
        self.of(Function::Avg, column)
    }

    /// The smallest value of a column: the field `min_<column>`.
    pub fn min(self, column: impl Into<String>) -> Self {
        self.of(Function::Min, column)
    }

    /// The greatest value of a column: the field `max_<column>`.
    pub fn max(self, column: impl Into<String>) -> Self {
        self.of(Function::Max, column)
    }

    /// The value of a column in the oldest row: the field `first_<column>`.
    pub fn first(self, column: impl Into<String>) -> Self {
        self.of(Function::First, column)
    }

    /// The value of a column in the newest row: the field `last_<column>`.
    pub fn last(self, column: impl Into<String>) -> Self {
        self.of(Function::Last, column)
    }

    /// The number of different values of a column: the field `distinct_<column>`. Above 2,000 it is an estimate.
    pub fn distinct(self, column: impl Into<String>) -> Self {
        self.of(Function::Distinct, column)
    }

    /// The median of a column: the field `median_<column>`. Of more than 2,000 values it is an estimate.
    pub fn median(self, column: impl Into<String>) -> Self {
        self.of(Function::Median, column)
    }

    /// A percentile from 0 to 100: the field `p99_9_<column>` for 99.9. Of more than 2,000 values it is an estimate.
    pub fn percentile(self, percent: f64, column: impl Into<String>) -> Self {
        self.of(Function::percentile(percent), column)
    }

    fn meter(&self, more_bytes: usize) -> Result<(), Refusal> {
        self.meter.map_or(Ok(()), |meter| meter(more_bytes))
    }

    /// Where the rows are. A key that is given twice counts once.
    fn sources(&self) -> Result<Vec<Source>, Refusal> {
        let table = self.at.table;
        let Some(keys) = &self.keys else {
            let whole = |pid| Source { pid, key: None, only: self.matching.clone() };
            return Ok((0..table.schema().partition_num).map(whole).collect());
        };
        let mut stored = BTreeMap::<Bytes, Vec<Option<Condition>>>::new();
        for key in keys {
            let place = Place { key: key.clone(), ..self.at.clone() };
            let sought = place.sought()?;
            let (only, known) =
                (place.own_columns(&sought)?, stored.entry(sought.key).or_default());
            if !known.contains(&only) {
                known.push(only);
            }
        }
        let source = |(key, only): (Bytes, Vec<_>)| Source {
            pid: table.partition_of(&key),
            key: Some(key),
            only: only.into_iter().collect::<Option<_>>().map(Condition::Any),
        };
        Ok(stored.into_iter().map(source).collect())
    }

    /// Asks about all rows of a source, some at a time.
    async fn gather(&self, schema: &Table, index: u32, source: Source) -> Result<Parts, Refusal> {
        let Place { table, replicas, .. } = self.at;
        let question = self.text.question(&schema.columns, source.only)?;
        let mut answer = Answer::new(&question, &schema.columns);
        let q = read::Question { table, pid: source.pid, index, size: 0 };
        let mut request = pb::AggregateRequest {
            target: Some(q.target()),
            index,
            key: source.key,
            start: self.range.0.unwrap_or(0),
            end: self.range.1,
            question: Some(Box::new((&question).into())),
            columns: u32::try_from(schema.columns.len()).unwrap_or(u32::MAX),
            ..read::aggregate_request(replicas)
        };
        loop {
            let call = |epoch| pb::call::Kind::Aggregate(aimed(&request, epoch, |r| &mut r.target));
            let reply: pb::AggregateReply =
                table.client.ask_for(&q, replicas, Duration::ZERO, call).await?;
            let before = answer.bytes();
            answer.merge(question.read_parts(&reply.buckets, &schema.columns)?)?;
            self.meter(answer.bytes().saturating_sub(before))?;
            if reply.cursor.is_empty() {
                return Ok(answer.into_parts());
            }
            request.cursor = reply.cursor;
        }
    }

    /// The columns of the answer as those of a table, and the time and the bytes of its rows.
    pub(crate) async fn ask(mut self) -> Result<(Table, Vec<(u64, Bytes)>), Refusal> {
        let (index, (start, end)) = (self.at.locate().await?.index, self.range);
        if let Some((start, end)) = start.zip(end).filter(|(start, end)| start > end) {
            let text = format!("the start of the range, {start}, must not be after its end, {end}");
            return Err(Refusal::new(Code::InvalidParameter, text));
        }
        self.text.conditions.append(&mut self.at.conditions);
        let make = |schema: Arc<Table>| Ok((self.text.question(&schema.columns, None)?, schema));
        let (question, schema) = self.at.table.prepare(make).await?;
        let unit = schema
            .indexes
            .get(index as usize)
            .and_then(|index| index.time_unit)
            .unwrap_or_default();
        let question = question.in_unit(unit);
        let mut answer = Answer::new(&question, &schema.columns);
        let gather = |source| self.gather(&schema, index, source);
        let mut gathered = stream::iter(self.sources()?).map(gather).buffered(AT_ONCE);
        while let Some(parts) = gathered.next().await {
            answer.merge(parts?)?;
        }
        let before = answer.bytes();
        answer.complete(&self.text, start, end)?;
        self.meter(answer.bytes().saturating_sub(before))?;
        let (columns, mut rows) = (answer.columns().to_vec(), Vec::new());
        let mut turn = Instant::now();
        for bucket in answer.rows() {
            let (time, values) = bucket?;
            let time =
                if self.text.every.is_some() { time } else { unit.to_millis(start.unwrap_or(0)) };
            let value = row::encode(&columns, &values)
                .map_err(|e| Refusal::new(Code::InvalidParameter, e.to_string()))?;
            // A row exists encoded, converted, and in the form in which it is passed on.
            self.meter(3 * value.len() + FIELD_BYTES * (columns.len() + 1))?;
            rows.push((time, value.into()));
            if turn.elapsed() > TURN {
                tokio::task::yield_now().await;
                turn = Instant::now();
            }
        }
        let indexes = vec![Index::new("time", &[])];
        Ok((Table { columns, indexes, ..Table::new(&schema.name, 1, 1) }, rows))
    }
}

impl<T: DeserializeOwned> AggregateRows<'_, T> {
    /// The answer with its columns, which are those of the returned table: for programs that do not know them before.
    ///
    /// # Errors
    /// The same as without them.
    pub async fn with_columns(self) -> Result<(Table, Vec<T>), Refusal> {
        let (table, rows) = self.ask().await?;
        let rows = rows.iter().map(|(time, value)| fields::write(&table, &[], *time, value));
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
