//! Partial aggregates: the state of an aggregate over a subset of the rows, which can be merged with that of other
//! subsets.

use std::cmp::Ordering;

use stela_types::code::Refusal;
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

/// A sum that is exact for integers, and uses Neumaier's compensated summation for floating-point numbers.
#[derive(Clone, Copy, PartialEq, Debug, Default)]
pub(crate) struct Sum {
    pub(crate) count: u64,
    pub(crate) integer: i128,
    pub(crate) float: f64,
    /// The accumulated rounding error of `float`, which is added back at the end.
    pub(crate) compensation: f64,
}

impl Sum {
    #[inline]
    fn add(&mut self, number: f64) {
        let sum = self.float + number;
        // A sum that is not finite stays so, and its compensation is then ignored.
        let is_larger = self.float.abs() >= number.abs();
        let (large, small) = if is_larger { (self.float, number) } else { (number, self.float) };
        self.compensation += (large - sum) + small;
        self.float = sum;
    }

    /// Adds and counts a floating-point number.
    #[inline]
    pub(crate) fn add_float(&mut self, number: f64) {
        self.add(number);
        self.count += 1;
    }

    /// Adds and counts floating-point numbers.
    #[inline]
    pub(crate) fn add_floats(&mut self, numbers: impl IntoIterator<Item = f64>) {
        // A local copy can stay in registers.
        let mut sum = *self;
        for number in numbers {
            sum.add_float(number);
        }

        self.count = sum.count;
        self.float = sum.float;
        self.compensation = sum.compensation;
    }

    /// The fast path for a numeric column. Adds rows up to the first that needs full decoding, and returns how many it
    /// added.
    fn add_column(&mut self, column: &Locator<'_>, rows: &[TimedRow<'_>]) -> usize {
        let add_float = |sum: &mut Self, number| sum.add(number);
        let add_integer = |sum: &mut Self, number: i64| sum.integer += i128::from(number);

        match column.kind() {
            ColumnType::Double => {
                self.add_each(column, rows, |sum, bytes| add_float(sum, f64::from_le_bytes(bytes)))
            }
            ColumnType::Float => self.add_each(column, rows, |sum, bytes| {
                add_float(sum, f32::from_le_bytes(bytes).into())
            }),
            ColumnType::BigInt => self
                .add_each(column, rows, |sum, bytes| add_integer(sum, i64::from_le_bytes(bytes))),
            ColumnType::Int => self.add_each(column, rows, |sum, bytes| {
                add_integer(sum, i32::from_le_bytes(bytes).into())
            }),
            _ => 0,
        }
    }

    /// Monomorphized for each type, so that the sum stays in registers.
    #[inline(never)]
    fn add_each<const BYTES: usize>(
        &mut self,
        column: &Locator<'_>,
        rows: &[TimedRow<'_>],
        add: impl Fn(&mut Self, [u8; BYTES]),
    ) -> usize {
        let mut sum = *self;
        let mut added = 0;
        for (_, row) in rows {
            let Some(number) = column.bytes(row).and_then(<[u8]>::first_chunk) else { break };
            add(&mut sum, *number);
            added += 1;
        }

        *self = Self { count: sum.count + added as u64, ..sum };
        added
    }

    fn total(&self) -> f64 {
        if self.float.is_finite() { self.float + self.compensation } else { self.float }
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

    /// Returns whether adding values can allocate memory.
    pub(crate) fn may_grow(&self) -> bool {
        !matches!(self, Self::Count(_) | Self::Sum(_) | Self::Moments(_) | Self::Series(_))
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
        mut rows: &[TimedRow<'_>],
    ) -> Result<(), RowError> {
        loop {
            if let Self::Sum(sum) = self
                && let Some(column) = column
            {
                rows = &rows[sum.add_column(column, rows)..];
            }

            // The general path takes one row, after which a sum returns to its fast path.
            let Some(((time, row), rest)) = rows.split_first() else { return Ok(()) };
            match column {
                Some(column) => self.add(*time, column.field(row)?, column.kind()),
                None => self.add(*time, Field::Bool(true), ColumnType::Bool),
            }
            rows = rest;
        }
    }

    /// Merges the state of other rows. Among rows with the same time, those in `self` count as newer inserts.
    pub(crate) fn merge(&mut self, other: &Self) -> Result<(), Malformed> {
        match (self, other) {
            (Self::Count(count), Self::Count(other)) => *count += other,
            (Self::Sum(sum), Self::Sum(other)) => {
                sum.count += other.count;
                sum.integer += other.integer;
                sum.add(other.float);
                sum.compensation += other.compensation;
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
                let total = if is_float { sum.total() } else { sum.integer as f64 };
                Value::Double(total / sum.count as f64)
            }
            Self::Sum(sum) if is_float => Value::Double(sum.total()),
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

fn is_floating_point(kind: ColumnType) -> bool {
    matches!(kind, ColumnType::Float | ColumnType::Double)
}

/// Returns the approximate memory usage of a bucket's partial aggregates in bytes.
pub(crate) fn total_bytes(parts: &[PartialAggregate]) -> usize {
    parts.iter().map(PartialAggregate::bytes).sum()
}
