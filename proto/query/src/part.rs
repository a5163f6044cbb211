//! What is known of an aggregate from some of the rows. Parts of other rows can be merged into it.

use std::cmp::Ordering;

use stela_types::code::Refusal;
use stela_types::row::{Field, Locator, RowError, Value};
use stela_types::schema::{Column, ColumnType};
use stela_types::wire::Malformed;

use super::condition::compare;
use super::distinct::Distinct;
use super::distribution::Distribution;
use super::function::{Accumulator, Selection};
use super::{Aggregate, Function, wrong};

/// The time and the bytes of a row.
pub type TimedRow<'a> = (u64, &'a [u8]);

/// What is known of an aggregate from some of the rows.
#[derive(Clone, Debug)]
pub(crate) enum Part {
    /// How many there are.
    Count(u64),
    /// Their sum and number.
    Sum(Sum),
    /// One of the values, with the time of its row.
    One(Selection, Option<(u64, Value)>),
    Distinct(Distinct),
    Distribution(Distribution),
}

/// A sum that loses nothing: of numbers with a fraction, it keeps what rounding has cut off (Neumaier).
#[derive(Clone, Copy, PartialEq, Debug, Default)]
pub(crate) struct Sum {
    pub(crate) count: u64,
    pub(crate) whole: i128,
    pub(crate) real: f64,
    pub(crate) lost: f64,
}

impl Sum {
    #[inline]
    fn add(&mut self, number: f64) {
        let sum = self.real + number;
        // If the sum is not finite, it stays so, and what is lost does not count.
        let is_larger = self.real.abs() >= number.abs();
        let (large, small) = if is_larger { (self.real, number) } else { (number, self.real) };
        self.lost += (large - sum) + small;
        self.real = sum;
    }

    /// Adds a column of numbers, up to the first row that takes more work. Returns how many rows that were.
    fn add_column(&mut self, column: &Locator<'_>, rows: &[TimedRow<'_>]) -> usize {
        let real = |sum: &mut Self, number| sum.add(number);
        let whole = |sum: &mut Self, number: i64| sum.whole += i128::from(number);
        match column.kind() {
            ColumnType::Double => {
                self.add_each(column, rows, |s, n| real(s, f64::from_le_bytes(n)))
            }
            ColumnType::Float => {
                self.add_each(column, rows, |s, n| real(s, f32::from_le_bytes(n).into()))
            }
            ColumnType::BigInt => {
                self.add_each(column, rows, |s, n| whole(s, i64::from_le_bytes(n)))
            }
            ColumnType::Int => {
                self.add_each(column, rows, |s, n| whole(s, i32::from_le_bytes(n).into()))
            }
            _ => 0,
        }
    }

    /// Each type gets a loop of its own, in which the sum stays in registers.
    #[inline(never)]
    fn add_each<const BYTES: usize>(
        &mut self,
        column: &Locator<'_>,
        rows: &[TimedRow<'_>],
        add: impl Fn(&mut Self, [u8; BYTES]),
    ) -> usize {
        let (mut sum, mut added) = (*self, 0);
        for (_, row) in rows {
            let Some(number) = column.bytes(row).and_then(<[u8]>::first_chunk) else { break };
            add(&mut sum, *number);
            added += 1;
        }
        *self = Self { count: sum.count + added as u64, ..sum };
        added
    }

    fn total(&self) -> f64 {
        if self.real.is_finite() { self.real + self.lost } else { self.real }
    }
}

impl Part {
    /// Of no rows.
    pub(crate) fn of(function: Function) -> Self {
        match function.definition().accumulator {
            Accumulator::Count => Self::Count(0),
            Accumulator::Sum | Accumulator::Mean => Self::Sum(Sum::default()),
            Accumulator::Select(selection) => Self::One(selection, None),
            Accumulator::Distinct => Self::Distinct(Distinct::default()),
            Accumulator::Quantile { .. } => Self::Distribution(Distribution::default()),
        }
    }

    /// About how many bytes it has.
    pub(crate) fn bytes(&self) -> usize {
        let heap = match self {
            Self::One(_, Some((_, Value::Varchar(text)))) => text.len(),
            Self::Distinct(distinct) => distinct.heap_bytes(),
            Self::Distribution(numbers) => numbers.heap_bytes(),
            Self::Count(_) | Self::Sum(_) | Self::One(..) => 0,
        };
        size_of::<Self>() + heap
    }

    /// Adds a value. Of rows with the same time, the newest insert comes first.
    #[inline]
    pub(crate) fn add(&mut self, time: u64, field: Field<'_>, kind: ColumnType) {
        match (self, field) {
            (_, Field::Null) => {}
            (Self::Count(count), _) => *count += 1,
            (Self::Sum(sum), Field::Whole(number)) => {
                sum.count += 1;
                sum.whole += i128::from(number);
            }
            (Self::Sum(sum), Field::Real(number)) => {
                sum.count += 1;
                sum.add(number);
            }
            (Self::Distinct(distinct), field) => distinct.add(field),
            (Self::Distribution(numbers), Field::Whole(number)) => numbers.add(number as f64),
            (Self::Distribution(numbers), Field::Real(number)) => numbers.add(number),
            (Self::Sum(_) | Self::Distribution(_), _) => {}
            (Self::One(selection, one), field) => {
                if one.as_ref().is_none_or(|old| replaces(*selection, old, time, field)) {
                    *one = field.value(kind).map(|value| (time, value));
                }
            }
        }
    }

    /// Adds a column of some rows, or without one the rows themselves.
    pub(crate) fn add_column(
        &mut self,
        column: Option<&Locator<'_>>,
        mut rows: &[TimedRow<'_>],
    ) -> Result<(), RowError> {
        loop {
            if let (Self::Sum(sum), Some(column)) = (&mut *self, column) {
                rows = &rows[sum.add_column(column, rows)..];
            }
            let Some(((time, row), rest)) = rows.split_first() else { return Ok(()) };
            match column {
                Some(column) => self.add(*time, column.field(row)?, column.kind()),
                None => self.add(*time, Field::Bool(true), ColumnType::Bool),
            }
            rows = rest;
        }
    }

    /// Adds what other rows have given. Of rows with the same time, those of this part are newer inserts.
    pub(crate) fn merge(&mut self, other: &Self) -> Result<(), Malformed> {
        match (self, other) {
            (Self::Count(count), Self::Count(more)) => *count += more,
            (Self::Sum(sum), Self::Sum(more)) => {
                sum.count += more.count;
                sum.whole += more.whole;
                sum.add(more.real);
                sum.lost += more.lost;
            }
            (Self::One(selection, one), Self::One(_, Some((time, value))))
                if one
                    .as_ref()
                    .is_none_or(|old| replaces(*selection, old, *time, value.into())) =>
            {
                *one = Some((*time, value.clone()));
            }
            (Self::Distinct(distinct), Self::Distinct(more)) => distinct.merge(more),
            (Self::Distribution(numbers), Self::Distribution(more)) => numbers.merge(more)?,
            // The accumulators are named so that a new one cannot be omitted above.
            (
                Self::Count(_)
                | Self::Sum(_)
                | Self::One(..)
                | Self::Distinct(_)
                | Self::Distribution(_),
                _,
            ) => {}
        }
        Ok(())
    }

    /// The value of the aggregate.
    ///
    /// # Errors
    /// A sum does not fit into 64 bits.
    pub(crate) fn value(
        self,
        aggregate: Aggregate,
        column: Option<&Column>,
    ) -> Result<Value, Refusal> {
        let reals = column.is_some_and(|column| is_real(column.kind));
        Ok(match self {
            Self::Count(count) => Value::BigInt(i64::try_from(count).unwrap_or(i64::MAX)),
            Self::Sum(sum) if sum.count == 0 => Value::Null,
            #[allow(clippy::cast_precision_loss)]
            Self::Sum(sum) if aggregate.function.definition().accumulator == Accumulator::Mean => {
                let total = if reals { sum.total() } else { sum.whole as f64 };
                Value::Double(total / sum.count as f64)
            }
            Self::Sum(sum) if reals => Value::Double(sum.total()),
            Self::Sum(sum) => Value::BigInt(i64::try_from(sum.whole).map_err(|_| {
                let name = column.map_or("", |column| &column.name);
                wrong(format!("the sum of {name} does not fit into 64 bits: ask for its average"))
            })?),
            Self::One(_, one) => one.map_or(Value::Null, |(_, value)| value),
            Self::Distinct(distinct) => Self::Count(distinct.count()).value(aggregate, column)?,
            Self::Distribution(numbers) => {
                let millionths = aggregate.function.millionths();
                numbers.percentile(millionths).map_or(Value::Null, Value::Double)
            }
        })
    }
}

/// Whether another value takes the place of the one that is kept.
fn replaces(
    selection: Selection,
    (old_time, old): &(u64, Value),
    time: u64,
    new: Field<'_>,
) -> bool {
    match selection {
        Selection::Smallest => compare(new, old.into()) == Some(Ordering::Less),
        Selection::Greatest => compare(new, old.into()) == Some(Ordering::Greater),
        Selection::Oldest => time <= *old_time,
        Selection::Newest => time > *old_time,
    }
}

fn is_real(kind: ColumnType) -> bool {
    matches!(kind, ColumnType::Float | ColumnType::Double)
}

/// About how many bytes the parts of a bucket have.
pub(crate) fn bytes(parts: &[Part]) -> usize {
    parts.iter().map(Part::bytes).sum()
}
