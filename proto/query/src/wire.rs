//! Converts queries and partial aggregates to and from protobuf. All received messages are validated.

use std::sync::Arc;

use stela_proto::tablet as pb;
use stela_types::code::Refusal;
use stela_types::row::{Field, Value};
use stela_types::schema::{Column, ColumnType, Table};
use stela_types::wire::Malformed;

use super::condition::{Comparison, Condition, Test};
use super::distinct::Distinct;
use super::distribution::Distribution;
use super::every::{Every, Length};
use super::function::{Aggregate, Function};
use super::gather::{BucketId, Group};
use super::part::{Part, Sum};
use super::zone_rules::ZoneRules;
use super::{Parts, Question, RowFilter};

fn number(column: usize) -> u32 {
    u32::try_from(column).unwrap_or(u32::MAX)
}

fn scalar(value: &Value) -> pb::Scalar {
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

fn value(scalar: &pb::Scalar, kind: ColumnType) -> Result<Value, Malformed> {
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
        let (column, test) = match condition {
            Condition::All(all) => return Self { all: parts(all), ..Self::default() },
            Condition::Any(any) => return Self { any: parts(any), ..Self::default() },
            Condition::Column(column, test) => (number(*column), test),
        };
        let (comparison, values) = match test {
            Test::Is(comparison, value) => (pb::Comparison::from(*comparison), vec![scalar(value)]),
            Test::In(is, values) => {
                let comparison = if *is { pb::Comparison::In } else { pb::Comparison::NotIn };
                (comparison, values.iter().map(scalar).collect())
            }
            Test::Null(true) => (pb::Comparison::Null, Vec::new()),
            Test::Null(false) => (pb::Comparison::NotNull, Vec::new()),
            Test::Begins(text) => {
                (pb::Comparison::Begins, vec![scalar(&Value::Varchar(text.clone()))])
            }
        };
        Self { column, comparison: comparison.into(), values, ..Self::default() }
    }
}

/// Decodes a predicate. The recursion is bounded, because prost rejects messages nested more than 100 deep.
fn condition(message: &pb::Condition, columns: &[Column]) -> Result<Condition, Malformed> {
    let parts = |parts: &[pb::Condition]| {
        parts.iter().map(|part| condition(part, columns)).collect::<Result<Vec<_>, _>>()
    };
    if !message.all.is_empty() {
        return Ok(Condition::All(parts(&message.all)?));
    }
    if !message.any.is_empty() {
        return Ok(Condition::Any(parts(&message.any)?));
    }
    let at = message.column as usize;
    let kind = columns.get(at).ok_or(Malformed("column"))?.kind;
    let values = message.values.iter().map(|v| value(v, kind)).collect::<Result<Vec<_>, _>>()?;
    if values.contains(&Value::Null) {
        return Err(Malformed("values"));
    }
    let comparison =
        pb::Comparison::try_from(message.comparison).map_err(|_| Malformed("comparison"))?;
    let test = match (comparison, &values[..]) {
        (pb::Comparison::In, _) => Test::one_of(true, values),
        (pb::Comparison::NotIn, _) => Test::one_of(false, values),
        (pb::Comparison::Null, []) => Test::Null(true),
        (pb::Comparison::NotNull, []) => Test::Null(false),
        (pb::Comparison::Begins, [Value::Varchar(text)]) => Test::Begins(text.clone()),
        (_, [value]) => {
            Test::Is(binary_comparison(comparison).ok_or(Malformed("comparison"))?, value.clone())
        }
        _ => return Err(Malformed("values")),
    };
    Ok(Condition::Column(at, test))
}

impl RowFilter {
    /// Decodes a filter for rows of `table`.
    ///
    /// # Errors
    /// The filter does not match the table, or the message is malformed.
    pub fn read(message: &pb::RowFilter, table: Arc<Table>) -> Result<Self, Refusal> {
        let sent = message.condition.as_ref().ok_or(Malformed("condition"))?;
        Self::new(condition(sent, &table.columns)?, table)
    }

    /// Encodes the filter as a field of a request.
    #[must_use]
    pub fn write(&self) -> Box<pb::RowFilter> {
        let (condition, columns) =
            (Some((&self.condition).into()), number(self.table.columns.len()));
        Box::new(pb::RowFilter { condition, columns })
    }
}

impl From<&Aggregate> for pb::Aggregate {
    fn from(aggregate: &Aggregate) -> Self {
        let function = aggregate.function.definition().wire.into();
        let millionths = aggregate.function.millionths();
        Self { function, column: aggregate.column.map(number), millionths }
    }
}

impl From<&Question> for pb::Question {
    fn from(query: &Question) -> Self {
        let zone = query.every.zone.as_deref();
        let mut message = Self {
            aggregates: query.aggregates.iter().map(Into::into).collect(),
            by: query.by.iter().copied().map(number).collect(),
            condition: query.condition.as_ref().map(Into::into),
            zone: zone.map_or("UTC", |zone| &zone.name).into(),
            zone_rules: zone.map(ZoneRules::write),
            ..Self::default()
        };
        match query.every.length {
            Length::Whole => {}
            Length::Millis(length) => message.every_ms = length,
            Length::Days(length) => message.every_days = length,
            Length::Months(length) => message.every_months = length,
        }
        message
    }
}

impl Question {
    /// Decodes a query over rows with these columns.
    ///
    /// # Errors
    /// The query does not match the columns, or the message is malformed.
    pub fn read(message: &pb::Question, columns: &[Column]) -> Result<Self, Refusal> {
        let aggregates = message.aggregates.iter().map(|aggregate| {
            let function = Function::from_wire(aggregate).ok_or(Malformed("function"))?;
            Ok(Aggregate { function, column: aggregate.column.map(|at| at as usize) })
        });
        let length = match (message.every_ms, message.every_days, message.every_months) {
            (0, 0, 0) => Length::Whole,
            (length, 0, 0) => Length::Millis(length),
            (0, length, 0) => Length::Days(length),
            (0, 0, length) => Length::Months(length),
            _ => return Err(Malformed("every_ms").into()),
        };
        let every = Every { length, ..Every::default() };
        let every = match &message.zone_rules {
            Some(rules) => {
                Every { zone: Some(Arc::new(ZoneRules::read(&message.zone, rules)?)), ..every }
            }
            None if message.zone.is_empty() => every,
            None => every.zone(&message.zone)?,
        };
        let condition = message.condition.as_ref().map(|c| condition(c, columns)).transpose()?;
        let by = message.by.iter().map(|at| *at as usize).collect();
        Self::new(columns, aggregates.collect::<Result<_, Malformed>>()?, by, every, condition)
    }

    /// Encodes partial aggregates.
    ///
    /// # Errors
    /// A sketch has more values than its format can count.
    pub fn write_parts(parts: Parts) -> Result<Vec<pb::Bucket>, Malformed> {
        let bucket = |((Group(values), start), parts): (BucketId, Vec<Part>)| {
            let parts = parts.into_iter().map(write_part).collect::<Result<_, _>>()?;
            Ok(pb::Bucket { start, parts, group: values.iter().map(scalar).collect() })
        };
        parts.buckets.into_iter().map(bucket).collect()
    }

    /// Decodes the partial aggregates of rows with these columns.
    ///
    /// # Errors
    /// The buckets do not match this query.
    pub fn read_parts(
        &self,
        buckets: &[pb::Bucket],
        columns: &[Column],
    ) -> Result<Parts, Malformed> {
        let mut decoded = Parts::default();
        for bucket in buckets {
            if (bucket.parts.len(), bucket.group.len()) != (self.aggregates.len(), self.by.len()) {
                return Err(Malformed("parts"));
            }
            let group = bucket.group.iter().zip(&self.answer).map(|(one, of)| value(one, of.kind));
            let id = (Group(group.collect::<Result<_, _>>()?), bucket.start);
            let parts = self.aggregates.iter().zip(&bucket.parts);
            let parts = parts.map(|(aggregate, part)| read_part(*aggregate, part, columns));
            decoded.put(id, parts.collect::<Result<_, _>>()?);
        }
        Ok(decoded)
    }
}

fn write_part(part: Part) -> Result<pb::Part, Malformed> {
    let none = pb::Part::default();
    Ok(match part {
        Part::Count(count) => pb::Part { count, ..none },
        Part::Sum(Sum { count, whole, real, lost }) => {
            pb::Part { count, high: (whole >> 64) as i64, low: whole as u64, real, lost, ..none }
        }
        Part::One(_, None) => none,
        Part::One(_, Some((time, value))) => pb::Part { value: Some(scalar(&value)), time, ..none },
        Part::Distinct(distinct) => distinct.write(),
        Part::Distribution(numbers) => numbers.write()?,
    })
}

fn read_part(aggregate: Aggregate, part: &pb::Part, columns: &[Column]) -> Result<Part, Malformed> {
    Ok(match Part::of(aggregate.function) {
        Part::Count(_) => Part::Count(part.count),
        Part::Sum(_) => Part::Sum(Sum {
            count: part.count,
            whole: i128::from(part.high) << 64 | i128::from(part.low),
            real: part.real,
            lost: part.lost,
        }),
        Part::Distinct(_) => Part::Distinct(Distinct::read(part)?),
        Part::Distribution(_) => Part::Distribution(Distribution::read(part)?),
        Part::One(selection, _) => {
            let column =
                aggregate.column.and_then(|at| columns.get(at)).ok_or(Malformed("column"))?;
            let one = part.value.as_ref().map(|v| Ok((part.time, value(v, column.kind)?)));
            Part::One(selection, one.transpose()?)
        }
    })
}
