//! Converts queries and partial aggregates to and from protobuf. All received messages are validated.

use std::sync::Arc;

use stela_proto::tablet as pb;
use stela_types::code::Refusal;
use stela_types::float_sum::FloatSum;
use stela_types::row::{Field, Value};
use stela_types::schema::{Column, ColumnType, Table};
use stela_types::wire::Malformed;

use super::condition::{ColumnPredicate, Comparison, Condition};
use super::distinct::Distinct;
use super::distribution::Distribution;
use super::function::{Aggregate, Function};
use super::group::GroupKey;
use super::moments::Moments;
use super::partial::{PartialAggregate, Sum};
use super::partial_result::BucketId;
use super::series::{Sample, Series};
use super::time_buckets::wall_clock::WallClock;
use super::time_buckets::{BucketLength, TimeBuckets};
use super::zone_rules::ZoneRules;
use super::{PartialResult, Query, RowFilter};

fn to_u32(column: usize) -> u32 {
    u32::try_from(column).unwrap_or(u32::MAX)
}

fn encode_scalar(value: &Value) -> pb::Scalar {
    use pb::scalar::Kind;
    let kind = match Field::from(value) {
        Field::Null => None,
        Field::Bool(truth) => Some(Kind::Truth(truth)),
        Field::Whole(whole) => Some(Kind::Whole(whole)),
        Field::Real(real) => Some(Kind::Real(real)),
        Field::Text(text) => Some(Kind::Text(text.into())),
    };
    pb::Scalar { kind }
}

fn decode_scalar(scalar: &pb::Scalar, kind: ColumnType) -> Result<Value, Malformed> {
    use pb::scalar::Kind;
    let field = match &scalar.kind {
        None => Field::Null,
        Some(Kind::Truth(truth)) => Field::Bool(*truth),
        Some(Kind::Whole(whole)) => Field::Whole(*whole),
        Some(Kind::Real(real)) => Field::Real(*real),
        Some(Kind::Text(text)) => Field::Text(text),
    };
    field.value(kind).ok_or(Malformed("value"))
}

impl From<Comparison> for pb::Comparison {
    fn from(comparison: Comparison) -> Self {
        match comparison {
            Comparison::Equal => Self::Equal,
            Comparison::Unequal => Self::Unequal,
            Comparison::Less => Self::Less,
            Comparison::LessOrEqual => Self::LessOrEqual,
            Comparison::Greater => Self::Greater,
            Comparison::GreaterOrEqual => Self::GreaterOrEqual,
        }
    }
}

/// Decodes a comparison with one value. Returns `None` for the other tests that the message can express.
fn binary_comparison(comparison: pb::Comparison) -> Option<Comparison> {
    use pb::Comparison as Wire;
    match comparison {
        Wire::Equal => Some(Comparison::Equal),
        Wire::Unequal => Some(Comparison::Unequal),
        Wire::Less => Some(Comparison::Less),
        Wire::LessOrEqual => Some(Comparison::LessOrEqual),
        Wire::Greater => Some(Comparison::Greater),
        Wire::GreaterOrEqual => Some(Comparison::GreaterOrEqual),
        Wire::In | Wire::NotIn | Wire::Null | Wire::NotNull | Wire::Begins => None,
    }
}

impl From<&Condition> for pb::Condition {
    fn from(condition: &Condition) -> Self {
        let parts = |parts: &[Condition]| parts.iter().map(Into::into).collect();
        let (column, predicate) = match condition {
            Condition::All(all) => return Self { all: parts(all), ..Self::default() },
            Condition::Any(any) => return Self { any: parts(any), ..Self::default() },
            Condition::Column(column, predicate) => (to_u32(*column), predicate),
        };

        let (comparison, values) = match predicate {
            ColumnPredicate::Is(comparison, value) => {
                (pb::Comparison::from(*comparison), vec![encode_scalar(value)])
            }
            ColumnPredicate::In(is_in, values) => {
                let comparison = if *is_in { pb::Comparison::In } else { pb::Comparison::NotIn };
                (comparison, values.iter().map(encode_scalar).collect())
            }
            ColumnPredicate::Null(true) => (pb::Comparison::Null, Vec::new()),
            ColumnPredicate::Null(false) => (pb::Comparison::NotNull, Vec::new()),
            ColumnPredicate::Begins(text) => {
                (pb::Comparison::Begins, vec![encode_scalar(&Value::Varchar(text.clone()))])
            }
        };
        Self { column, comparison: comparison.into(), values, ..Self::default() }
    }
}

/// Decodes a predicate. The recursion is bounded, because prost rejects messages nested more than 100 deep.
fn decode_condition(message: &pb::Condition, columns: &[Column]) -> Result<Condition, Malformed> {
    let parts = |parts: &[pb::Condition]| {
        parts.iter().map(|part| decode_condition(part, columns)).collect::<Result<Vec<_>, _>>()
    };
    if !message.all.is_empty() {
        return Ok(Condition::All(parts(&message.all)?));
    }
    if !message.any.is_empty() {
        return Ok(Condition::Any(parts(&message.any)?));
    }

    let column = message.column as usize;
    let kind = columns.get(column).ok_or(Malformed("column"))?.kind;
    let values = message
        .values
        .iter()
        .map(|value| decode_scalar(value, kind))
        .collect::<Result<Vec<_>, _>>()?;
    if values.contains(&Value::Null) {
        return Err(Malformed("values"));
    }

    let comparison =
        pb::Comparison::try_from(message.comparison).map_err(|_| Malformed("comparison"))?;
    let predicate = match (comparison, &values[..]) {
        (pb::Comparison::In, _) => ColumnPredicate::one_of(true, values),
        (pb::Comparison::NotIn, _) => ColumnPredicate::one_of(false, values),
        (pb::Comparison::Null, []) => ColumnPredicate::Null(true),
        (pb::Comparison::NotNull, []) => ColumnPredicate::Null(false),
        (pb::Comparison::Begins, [Value::Varchar(text)]) => ColumnPredicate::Begins(text.clone()),
        (_, [value]) => ColumnPredicate::Is(
            binary_comparison(comparison).ok_or(Malformed("comparison"))?,
            value.clone(),
        ),
        _ => return Err(Malformed("values")),
    };
    Ok(Condition::Column(column, predicate))
}

impl RowFilter {
    /// Decodes a filter for rows of `table`.
    ///
    /// # Errors
    /// The filter does not match the table, or the message is malformed.
    pub fn from_wire(message: &pb::RowFilter, table: Arc<Table>) -> Result<Self, Refusal> {
        let condition = message.condition.as_ref().ok_or(Malformed("condition"))?;
        Self::new(decode_condition(condition, &table.columns)?, table)
    }

    /// Encodes the filter as a field of a request.
    #[must_use]
    pub fn to_wire(&self) -> Box<pb::RowFilter> {
        let condition = Some((&self.condition).into());
        let columns = to_u32(self.table.columns.len());
        Box::new(pb::RowFilter { condition, columns })
    }
}

impl From<&Aggregate> for pb::Aggregate {
    fn from(aggregate: &Aggregate) -> Self {
        let function = aggregate.function.definition().wire.into();
        let millionths = aggregate.function.millionths();
        let n = match aggregate.function {
            // `mode` is sent as `frequent1`.
            Function::Mode => 1,
            function => function.n().unwrap_or(0),
        };
        Self { function, column: aggregate.column.map(to_u32), millionths, n }
    }
}

impl From<&Query> for pb::Question {
    fn from(query: &Query) -> Self {
        let zone = query.every.zone.as_deref();
        let mut message = Self {
            aggregates: query.aggregates.iter().map(Into::into).collect(),
            by: query.group_by.iter().copied().map(to_u32).collect(),
            condition: query.condition.as_ref().map(Into::into),
            zone: zone.map_or("UTC", |zone| &zone.name).into(),
            wall_clock: query.every.wall_clock.map(|WallClock { shift_ms, shift_months }| {
                pb::WallClock { shift_ms, shift_months }
            }),
            zone_rules: zone.map(ZoneRules::to_wire),
            ..Self::default()
        };

        match query.every.length {
            BucketLength::Unbounded => {}
            BucketLength::Millis(length) => message.every_ms = length,
            BucketLength::Days(length) => message.every_days = length,
            BucketLength::Months(length) => message.every_months = length,
        }
        message
    }
}

/// Decodes the length, the alignment and the time zone of a query's buckets.
fn decode_time_buckets(message: &pb::Question) -> Result<TimeBuckets, Refusal> {
    let length = match (message.every_ms, message.every_days, message.every_months) {
        (0, 0, 0) => BucketLength::Unbounded,
        (length, 0, 0) => BucketLength::Millis(length),
        (0, length, 0) => BucketLength::Days(length),
        (0, 0, length) => BucketLength::Months(length),
        _ => return Err(Malformed("every_ms").into()),
    };

    let wall_clock = message.wall_clock.filter(|_| length != BucketLength::Unbounded);
    let wall_clock = wall_clock
        .map(|pb::WallClock { shift_ms, shift_months }| WallClock { shift_ms, shift_months });
    let every = TimeBuckets { length, wall_clock, zone: None };

    // The sender's rules take precedence over the local database, so that all tablets use the same boundaries.
    match &message.zone_rules {
        Some(rules) => {
            let rules = ZoneRules::from_wire(&message.zone, rules)?;
            Ok(TimeBuckets { zone: Some(Arc::new(rules)), ..every })
        }
        None if message.zone.is_empty() => Ok(every),
        None => every.zone(&message.zone),
    }
}

impl Query {
    /// Decodes a query over rows with these columns.
    ///
    /// # Errors
    /// The query does not match the columns, or the message is malformed.
    pub fn from_wire(message: &pb::Question, columns: &[Column]) -> Result<Self, Refusal> {
        let aggregates = message.aggregates.iter().map(|aggregate| {
            let function = Function::from_wire(aggregate).ok_or(Malformed("function"))?;
            Ok(Aggregate { function, column: aggregate.column.map(|index| index as usize) })
        });
        let every = decode_time_buckets(message)?;

        let condition = message
            .condition
            .as_ref()
            .map(|filter| decode_condition(filter, columns))
            .transpose()?;
        let by = message.by.iter().map(|index| *index as usize).collect();
        Self::new(columns, aggregates.collect::<Result<_, Malformed>>()?, by, every, condition)
    }

    /// Encodes partial aggregates.
    ///
    /// # Errors
    /// A sketch has more values than its format can count.
    pub fn encode_partials(parts: PartialResult) -> Result<Vec<pb::Bucket>, Malformed> {
        let bucket = |((GroupKey(values), start), parts): (BucketId, Vec<PartialAggregate>)| {
            let parts = parts.into_iter().map(encode_partial).collect::<Result<_, _>>()?;
            Ok(pb::Bucket { start, parts, group: values.iter().map(encode_scalar).collect() })
        };
        parts.buckets.into_iter().map(bucket).collect()
    }

    /// Decodes the partial aggregates of rows with these columns.
    ///
    /// # Errors
    /// The buckets do not match this query.
    pub fn decode_partials(
        &self,
        buckets: &[pb::Bucket],
        columns: &[Column],
    ) -> Result<PartialResult, Malformed> {
        let mut decoded = Vec::with_capacity(buckets.len());
        for bucket in buckets {
            if bucket.parts.len() != self.aggregates.len()
                || bucket.group.len() != self.group_by.len()
            {
                return Err(Malformed("parts"));
            }

            // The result columns start with the grouping columns, so they give the types of the group's values.
            let group = bucket
                .group
                .iter()
                .zip(&self.result_columns)
                .map(|(scalar, column)| decode_scalar(scalar, column.kind));
            let id = (GroupKey(group.collect::<Result<_, _>>()?), bucket.start);

            let parts = self.aggregates.iter().zip(&bucket.parts);
            let parts = parts.map(|(aggregate, part)| decode_partial(*aggregate, part, columns));
            decoded.push((id, parts.collect::<Result<_, _>>()?));
        }
        Ok(PartialResult::new(decoded.into_iter().collect()))
    }
}

fn encode_partial(part: PartialAggregate) -> Result<pb::Part, Malformed> {
    let empty = pb::Part::default();
    Ok(match part {
        PartialAggregate::Count(count) => pb::Part { count, ..empty },
        PartialAggregate::Sum(Sum { count, integer: whole, float }) => {
            let FloatSum { rounded: real, remainder: lost } = float;
            pb::Part { count, high: (whole >> 64) as i64, low: whole as u64, real, lost, ..empty }
        }
        PartialAggregate::Selected(_, None) | PartialAggregate::Series(None) => empty,
        PartialAggregate::Selected(_, Some((time, value))) => {
            pb::Part { value: Some(encode_scalar(&value)), time, ..empty }
        }
        PartialAggregate::Distinct(distinct) => distinct.to_wire(),
        PartialAggregate::Distribution(numbers) => numbers.into_wire()?,
        PartialAggregate::Moments(Moments { count, mean, squared_deviations }) => {
            pb::Part { count, numbers: vec![mean, squared_deviations], ..empty }
        }
        PartialAggregate::Series(Some(Series { count, oldest, newest, increase, area })) => {
            let numbers = vec![
                oldest.value,
                oldest.remainder,
                newest.value,
                newest.remainder,
                increase,
                area,
            ];
            pb::Part { count, times: vec![oldest.time, newest.time], numbers, ..empty }
        }
        PartialAggregate::Ranking(ranking) => {
            let (times, values) =
                ranking.entries.iter().map(|(time, value)| (*time, encode_scalar(value))).unzip();
            pb::Part { values, times, ..empty }
        }
        PartialAggregate::Frequencies(frequencies) => {
            let (counts, values) =
                frequencies.iter().map(|(count, value)| (count, encode_scalar(value))).unzip();
            pb::Part { values, counts, ..empty }
        }
    })
}

fn decode_partial(
    aggregate: Aggregate,
    part: &pb::Part,
    columns: &[Column],
) -> Result<PartialAggregate, Malformed> {
    let column = aggregate.column.and_then(|index| columns.get(index));

    Ok(match PartialAggregate::empty(aggregate.function) {
        PartialAggregate::Moments(_) => {
            let [mean, squared_deviations] = part.numbers[..] else {
                return Err(Malformed("numbers"));
            };
            PartialAggregate::Moments(Moments { count: part.count, mean, squared_deviations })
        }
        PartialAggregate::Series(_) => PartialAggregate::Series(decode_series(part)?),
        PartialAggregate::Ranking(mut ranking) => {
            ranking.merge(&decode_pairs(&part.times, &part.values, column)?);
            PartialAggregate::Ranking(ranking)
        }
        PartialAggregate::Frequencies(mut frequencies) => {
            for (count, value) in decode_pairs(&part.counts, &part.values, column)? {
                frequencies.add(value, count);
            }
            PartialAggregate::Frequencies(frequencies)
        }
        PartialAggregate::Count(_) => PartialAggregate::Count(part.count),
        PartialAggregate::Sum(_) => PartialAggregate::Sum(Sum {
            count: part.count,
            integer: i128::from(part.high) << 64 | i128::from(part.low),
            float: FloatSum::new(part.real, part.lost),
        }),
        PartialAggregate::Distinct(_) => PartialAggregate::Distinct(Distinct::from_wire(part)?),
        PartialAggregate::Distribution(_) => {
            PartialAggregate::Distribution(Distribution::from_wire(part)?)
        }
        PartialAggregate::Selected(selection, _) => {
            let selected = match &part.value {
                Some(value) => Some((part.time, decode_value(value, column)?)),
                None => None,
            };
            PartialAggregate::Selected(selection, selected)
        }
    })
}

/// Decodes a value of the aggregated column. An aggregate without a column must have no values.
fn decode_value(value: &pb::Scalar, column: Option<&Column>) -> Result<Value, Malformed> {
    let column = column.ok_or(Malformed("column"))?;
    decode_scalar(value, column.kind)
}

/// Decodes values, and pairs each with its time or count in `numbers`.
fn decode_pairs(
    numbers: &[u64],
    values: &[pb::Scalar],
    column: Option<&Column>,
) -> Result<Vec<(u64, Value)>, Malformed> {
    if numbers.len() != values.len() {
        return Err(Malformed("values"));
    }

    let mut pairs = Vec::with_capacity(values.len());
    for (number, value) in numbers.iter().zip(values) {
        pairs.push((*number, decode_value(value, column)?));
    }
    Ok(pairs)
}

/// Decodes the summary of a series, which is `None` if it has no samples.
fn decode_series(part: &pb::Part) -> Result<Option<Series>, Malformed> {
    match (&part.times[..], &part.numbers[..]) {
        ([], []) => Ok(None),
        (&[start, end], &[first, first_remainder, last, last_remainder, increase, area]) => {
            let oldest = Sample { time: start, value: first, remainder: first_remainder };
            let newest = Sample { time: end, value: last, remainder: last_remainder };
            Ok(Some(Series { count: part.count, oldest, newest, increase, area }))
        }
        _ => Err(Malformed("numbers")),
    }
}
