//! Partial aggregates: the state of an aggregate over a subset of the rows, which can be merged with that of other
//! subsets.

use std::cmp::Ordering;

use stela_types::code::Refusal;
use stela_types::float_sum::FloatSum;
use stela_types::row::{Field, Locator, RowError, Value};
use stela_types::schema::{Column, ColumnType, TimeUnit};
use stela_types::wire::Malformed;

use super::condition::compare;
use super::distinct::Distinct;
use super::distribution::Distribution;
use super::frequencies::Frequencies;
use super::function::{Accumulator, Selection};
use super::moments::Moments;
use super::ranking::{Order, Ranking};
use super::series::{Sample, Series};
use super::{Aggregate, Function, MAX_EXACT_VALUES, invalid_parameter};

/// The limits on the number of rows whose values a sum extracts in order to add them together.
const MIN_EXTRACTED_ROWS: usize = 4;
const MAX_EXTRACTED_ROWS: usize = 128;

/// A row's time and encoded bytes.
pub type TimedRow<'a> = (u64, &'a [u8]);

/// The state of one aggregate over a subset of the rows.
#[derive(Clone, Debug)]
pub(crate) enum PartialAggregate {
    /// The number of values.
    Count(u64),
    /// The sum and the number of the values.
    Sum(Sum),
    /// The selected value and the time of its row.
    Selected(Selection, Option<(u64, Value)>),
    Distinct(Distinct),
    Distribution(Distribution),
    Moments(Moments),
    Series(Option<Series>),
    Ranking(Ranking),
    Frequencies(Frequencies),
}

/// A sum that is exact for integers, and compensated for floating-point numbers.
#[derive(Clone, Copy, PartialEq, Debug, Default)]
pub(crate) struct Sum {
    pub(crate) count: u64,
    pub(crate) integer: i128,
    pub(crate) float: FloatSum,
}

impl Sum {
    /// Adds and counts a floating-point number.
    #[inline]
    pub(crate) fn add_float(&mut self, number: f64) {
        self.float.add(number);
        self.count += 1;
    }

    /// Adds and counts the values of a numeric column, each of which is an `i64` or the bits of an `f64`.
    #[inline]
    pub(crate) fn add_all(&mut self, values: &[u64], kind: ColumnType) {
        self.count += values.len() as u64;
        if is_floating_point(kind) {
            self.float.add_all(values);
        } else {
            self.integer +=
                values.iter().map(|value| i128::from(value.cast_signed())).sum::<i128>();
        }
    }

    /// Adds a column of encoded rows. `widen` converts the bytes of a value for [`add_all`](Self::add_all).
    #[inline(never)]
    fn add_column<const BYTES: usize>(
        &mut self,
        column: &Locator<'_>,
        rows: &[TimedRow<'_>],
        widen: impl Fn([u8; BYTES]) -> u64,
    ) -> Result<(), RowError> {
        let mut values = [0; MAX_EXTRACTED_ROWS];
        for rows in rows.chunks(MAX_EXTRACTED_ROWS) {
            // The rows that start like the first one need no search for the column.
            let mut count = 0;
            if let Some(offset) = column.known_offset(rows[0].1) {
                for (value, (_, row)) in values.iter_mut().zip(rows) {
                    let Some(bytes) = offset.value::<BYTES>(row) else { break };
                    *value = widen(bytes);
                    count += 1;
                }
            }

            let other_rows = &rows[count..];
            for (_, row) in other_rows {
                values[count] = match column.bytes(row).and_then(<[u8]>::first_chunk::<BYTES>) {
                    Some(bytes) => widen(*bytes),
                    None => match column.field(row)? {
                        Field::Whole(number) => number.cast_unsigned(),
                        Field::Real(number) => number.to_bits(),
                        _ => continue,
                    },
                };
                count += 1;
            }
            self.add_all(&values[..count], column.kind());
        }
        Ok(())
    }
}

impl PartialAggregate {
    /// Returns the initial state for `function`, which covers no rows.
    pub(crate) fn empty(function: Function) -> Self {
        Self::exact_up_to(function, MAX_EXACT_VALUES)
    }

    /// Like [`empty`](Self::empty), with the number of values beyond which percentiles and distinct counts are
    /// estimated.
    pub(crate) fn exact_up_to(function: Function, max_values: usize) -> Self {
        match function.definition().accumulator {
            Accumulator::Count => Self::Count(0),
            Accumulator::Sum | Accumulator::Mean => Self::Sum(Sum::default()),
            Accumulator::Select(selection) => Self::Selected(selection, None),
            Accumulator::Distinct => Self::Distinct(Distinct::new(max_values)),
            Accumulator::Quantile { .. } => Self::Distribution(Distribution::new(max_values)),
            Accumulator::Variance { .. } => Self::Moments(Moments::default()),
            Accumulator::Series(_) => Self::Series(None),
            Accumulator::Rank(order, capacity) => Self::Ranking(Ranking::new(order, capacity)),
            Accumulator::Frequent(_) => Self::Frequencies(Frequencies::default()),
        }
    }

    /// Returns the approximate memory usage in bytes.
    pub(crate) fn bytes(&self) -> usize {
        let heap = match self {
            Self::Selected(_, Some((_, Value::Varchar(text)))) => text.len(),
            Self::Distinct(distinct) => distinct.heap_bytes(),
            Self::Distribution(numbers) => numbers.heap_bytes(),
            Self::Ranking(ranking) => ranking.heap_bytes(),
            Self::Frequencies(frequencies) => frequencies.heap_bytes(),
            Self::Count(_)
            | Self::Sum(_)
            | Self::Selected(..)
            | Self::Moments(_)
            | Self::Series(_) => 0,
        };
        size_of::<Self>() + heap
    }

    /// Returns whether no value has been added.
    pub(crate) fn is_empty(&self) -> bool {
        match self {
            Self::Count(count)
            | Self::Sum(Sum { count, .. })
            | Self::Moments(Moments { count, .. }) => *count == 0,
            Self::Selected(_, selected) => selected.is_none(),
            Self::Distinct(distinct) => distinct.count() == 0,
            Self::Distribution(numbers) => numbers.count() == 0,
            Self::Series(series) => series.is_none(),
            Self::Ranking(ranking) => ranking.entries.is_empty(),
            Self::Frequencies(frequencies) => frequencies.iter().next().is_none(),
        }
    }

    /// Returns whether adding values of this type can allocate memory.
    pub(crate) fn may_grow(&self, kind: Option<ColumnType>) -> bool {
        match self {
            Self::Count(_) | Self::Sum(_) | Self::Moments(_) | Self::Series(_) => false,
            Self::Selected(..) => kind == Some(ColumnType::Varchar),
            _ => true,
        }
    }

    /// Adds a value. Among rows with the same time, the newest insert must come first.
    #[inline]
    pub(crate) fn add(&mut self, time: u64, field: Field<'_>, kind: ColumnType) {
        match (self, field) {
            (Self::Ranking(ranking), field) => ranking.add(time, field, kind),
            (_, Field::Null) => {}
            (Self::Count(count), _) => *count += 1,
            (Self::Sum(sum), Field::Whole(number)) => {
                sum.count += 1;
                sum.integer += i128::from(number);
            }
            (Self::Sum(sum), Field::Real(number)) => sum.add_float(number),
            (Self::Distinct(distinct), field) => distinct.add(field),
            (Self::Frequencies(frequencies), field) => {
                frequencies.add(field.value(kind).unwrap_or(Value::Null), 1)
            }
            (Self::Distribution(numbers), Field::Whole(number)) => numbers.add(number as f64),
            (Self::Distribution(numbers), Field::Real(number)) => numbers.add(number),
            (Self::Moments(moments), Field::Whole(number)) => moments.add(number as f64),
            (Self::Moments(moments), Field::Real(number)) => moments.add(number),
            (Self::Series(series), Field::Whole(number)) => {
                join(series, Series::of(Sample::of_integer(time, number)))
            }
            (Self::Series(series), Field::Real(value)) => {
                join(series, Series::of(Sample { time, value, remainder: 0.0 }))
            }
            (Self::Sum(_) | Self::Distribution(_) | Self::Moments(_) | Self::Series(_), _) => {}
            (Self::Selected(selection, selected), field) => {
                if selected.as_ref().is_none_or(|old| replaces(*selection, old, time, field)) {
                    *selected = field.value(kind).map(|value| (time, value));
                }
            }
        }
    }

    /// Adds the values of a column, or the rows themselves if `column` is `None`.
    pub(crate) fn add_column(
        &mut self,
        column: Option<&Locator<'_>>,
        rows: &[TimedRow<'_>],
    ) -> Result<(), RowError> {
        if let Self::Sum(sum) = self
            && let Some(column) = column
            && rows.len() >= MIN_EXTRACTED_ROWS
        {
            let widen_float = |bytes: [u8; 4]| f64::from(f32::from_le_bytes(bytes)).to_bits();
            let widen_int = |bytes: [u8; 4]| i64::from(i32::from_le_bytes(bytes)).cast_unsigned();
            match column.kind() {
                ColumnType::Double | ColumnType::BigInt => {
                    return sum.add_column(column, rows, u64::from_le_bytes);
                }
                ColumnType::Float => return sum.add_column(column, rows, widen_float),
                ColumnType::Int => return sum.add_column(column, rows, widen_int),
                _ => {}
            }
        }

        for (time, row) in rows {
            match column {
                Some(column) => self.add(*time, column.field(row)?, column.kind()),
                None => self.add(*time, Field::Bool(true), ColumnType::Bool),
            }
        }
        Ok(())
    }

    /// Merges the state of other rows. Among rows with the same time, those in `self` count as newer inserts.
    pub(crate) fn merge(&mut self, other: &Self) -> Result<(), Malformed> {
        match (self, other) {
            (Self::Count(count), Self::Count(other)) => *count += other,
            (Self::Sum(sum), Self::Sum(other)) => {
                sum.count += other.count;
                sum.integer += other.integer;
                sum.float.merge(other.float);
            }
            (Self::Selected(selection, selected), Self::Selected(_, Some((time, value))))
                if selected
                    .as_ref()
                    .is_none_or(|old| replaces(*selection, old, *time, value.into())) =>
            {
                *selected = Some((*time, value.clone()));
            }
            (Self::Distinct(distinct), Self::Distinct(other)) => distinct.merge(other),
            (Self::Distribution(numbers), Self::Distribution(other)) => numbers.merge(other)?,
            (Self::Moments(moments), Self::Moments(other)) => moments.merge(other),
            (Self::Series(series), Self::Series(Some(other))) => join(series, *other),
            (Self::Ranking(ranking), Self::Ranking(other)) => ranking.merge(&other.entries),
            (Self::Frequencies(frequencies), Self::Frequencies(other)) => {
                for (count, value) in other.iter() {
                    frequencies.add(value.clone(), count);
                }
            }
            // The variants are listed so that a new one fails to compile until it is handled above.
            (
                Self::Count(_)
                | Self::Sum(_)
                | Self::Selected(..)
                | Self::Distinct(_)
                | Self::Distribution(_)
                | Self::Moments(_)
                | Self::Series(_)
                | Self::Ranking(_)
                | Self::Frequencies(_),
                _,
            ) => {}
        }
        Ok(())
    }

    /// Appends the final values of the aggregate, one for each of its result columns.
    ///
    /// # Errors
    /// An integer sum does not fit into 64 bits.
    pub(crate) fn finalize(
        self,
        aggregate: Aggregate,
        column: Option<&Column>,
        unit: TimeUnit,
        values: &mut Vec<Value>,
    ) -> Result<(), Refusal> {
        let accumulator = aggregate.function.definition().accumulator;
        let double = |number: Option<f64>| number.map_or(Value::Null, Value::Double);

        match (self, accumulator) {
            (Self::Moments(moments), Accumulator::Variance { is_sample, is_root }) => {
                let variance = moments.variance(is_sample);
                values.push(double(if is_root { variance.map(f64::sqrt) } else { variance }));
            }
            (Self::Series(series), Accumulator::Series(change)) => {
                values.push(double(series.and_then(|series| series.finalize(change, unit))));
            }
            (Self::Ranking(ranking), Accumulator::Rank(Order::Newest, _)) => {
                values.extend(ranking.into_values().last())
            }
            (Self::Ranking(ranking), _) => values.extend(ranking.into_values()),
            (Self::Frequencies(frequencies), Accumulator::Frequent(n)) => {
                values.extend(frequencies.most_frequent(n))
            }
            (part, _) => values.push(part.into_value(aggregate, column)?),
        }
        Ok(())
    }

    /// Computes the final value of a count, a sum, a selection or a percentile.
    fn into_value(self, aggregate: Aggregate, column: Option<&Column>) -> Result<Value, Refusal> {
        let is_float = column.is_some_and(|column| is_floating_point(column.kind));

        Ok(match self {
            Self::Count(count) => Value::BigInt(i64::try_from(count).unwrap_or(i64::MAX)),
            Self::Sum(sum) if sum.count == 0 => Value::Null,
            #[allow(clippy::cast_precision_loss)]
            Self::Sum(sum) if aggregate.function.definition().accumulator == Accumulator::Mean => {
                let total = if is_float { sum.float.rounded } else { sum.integer as f64 };
                Value::Double(total / sum.count as f64)
            }
            Self::Sum(sum) if is_float => Value::Double(sum.float.rounded),
            Self::Sum(sum) => Value::BigInt(i64::try_from(sum.integer).map_err(|_| {
                let name = column.map_or("", |column| &column.name);
                invalid_parameter(format!(
                    "the sum of {name} does not fit into 64 bits: ask for its average"
                ))
            })?),
            Self::Selected(_, selected) => selected.map_or(Value::Null, |(_, value)| value),
            Self::Distinct(distinct) => {
                Self::Count(distinct.count()).into_value(aggregate, column)?
            }
            Self::Distribution(numbers) => {
                let millionths = aggregate.function.millionths();
                numbers.percentile(millionths).map_or(Value::Null, Value::Double)
            }
            Self::Moments(_) | Self::Series(_) | Self::Ranking(_) | Self::Frequencies(_) => {
                Value::Null
            }
        })
    }
}

fn join(series: &mut Option<Series>, other: Series) {
    *series = Some(series.map_or(other, |series| series.join(other)));
}

/// Returns whether `new` replaces the currently selected value.
fn replaces(
    selection: Selection,
    (old_time, old): &(u64, Value),
    time: u64,
    new: Field<'_>,
) -> bool {
    match selection {
        Selection::Smallest => compare(new, old.into()) == Some(Ordering::Less),
        Selection::Greatest => compare(new, old.into()) == Some(Ordering::Greater),
        // Rows with the same time arrive newest insert first, so on a tie the arriving row is the older one.
        Selection::Oldest => time <= *old_time,
        Selection::Newest => time > *old_time,
    }
}

pub(crate) fn is_floating_point(kind: ColumnType) -> bool {
    matches!(kind, ColumnType::Float | ColumnType::Double)
}

/// Returns the approximate memory usage of a bucket's partial aggregates in bytes.
pub(crate) fn total_bytes(parts: &[PartialAggregate]) -> usize {
    parts.iter().map(PartialAggregate::bytes).sum()
}
