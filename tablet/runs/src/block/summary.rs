//! The count, sum, minimum and maximum of each column of a block.
//!
//! ```text
//! summaries:  packed end byte of each column's summary | each summary, which may be empty
//! summary:    row of the minimum u8 | row of the maximum u8 | integers or floats
//! integers:   minimum | maximum - minimum | sum - count * minimum
//! floats:     minimum (float) | maximum (float) | if the sum is exact: sum
//! sum:        exponent of its unit | rounded sum (float) | remainder in units
//! float:      2 * nearest decimal, plus 1 if it differs | if so: the difference between their bits
//! ```
//!
//! Numbers are zigzag varints of up to 128 bits. A decimal has the exponent of its column, or 0. Anything that follows
//! from the column's encoding is not stored: the count, and the summary of a column that equals the time or the key.
//!
//! The summaries follow the last column, where a reader of level 4 ignores them. A run therefore stays readable
//! wherever a backup, a standby or a transfer takes it.

use stela_types::float_sum::{ExactSum, FloatSum};
use stela_types::row::Field;
use stela_types::schema::ColumnType;
use stela_types::summary::{ColumnSum, ColumnSummary, Extreme};

use super::{ALL_NULL, Block, DECIMALS, HAS_NULLS, INTEGERS, KEY, TIME, is_set, precision};
use crate::codec::decimals::POWERS_OF_TEN;
use crate::codec::input::{Input, put_signed, put_wide};
use crate::codec::packed::{PADDING_BYTES, Packed};
use crate::source::CHECKSUM_BYTES;

/// A block with fewer rows stores no summaries, because they would be large in relation to its values.
pub(super) const MIN_SUMMARIZED_ROWS: usize = 128;

/// The start of an encoded column, on which the encoding of its summary depends.
pub(super) struct ColumnHeader<'a> {
    kind: ColumnType,
    encoding: u8,
    rows: usize,
    nulls: &'a [u8],
    /// The divisor of a decimal.
    power: f64,
}

impl<'a> ColumnHeader<'a> {
    pub(super) fn parse(column: &'a [u8], kind: ColumnType, rows: usize) -> Option<Self> {
        let mut input = Input(column);
        let tag = input.byte()?;
        let encoding = tag & !HAS_NULLS;
        let nulls = input.take(if tag & HAS_NULLS == 0 { 0 } else { rows.div_ceil(8) })?;
        let exponent = if encoding == DECIMALS { input.byte()? } else { 0 };
        let power = *POWERS_OF_TEN.get(usize::from(exponent))?;
        Some(Self { kind, encoding, rows, nulls, power })
    }

    /// Returns the number of values that are not null.
    fn count(&self) -> Option<usize> {
        let nulls: u32 = self.nulls.iter().map(|byte| byte.count_ones()).sum();
        if self.encoding == ALL_NULL { Some(0) } else { self.rows.checked_sub(nulls as usize) }
    }

    /// Appends the summary of the column, if it needs one. `values` are those that are not null.
    pub(super) fn put_summary(&self, out: &mut Vec<u8>, values: &[u64]) {
        if !matches!(self.encoding, INTEGERS | DECIMALS) {
            return;
        }

        let converted = |convert: fn(&u64) -> u64| values.iter().map(convert).collect::<Vec<_>>();
        match self.kind {
            ColumnType::Double => self.put_floats(out, values),
            ColumnType::Float => {
                let doubles = converted(|bits| f64::from(f32::from_bits(*bits as u32)).to_bits());
                self.put_floats(out, &doubles);
            }
            ColumnType::Bool => self.put_integers(out, &converted(|byte| u64::from(*byte != 0))),
            _ => self.put_integers(out, values),
        }
    }

    /// Returns the row of the value with this index among those that are not null.
    fn row_of(&self, index: usize) -> u8 {
        if self.nulls.is_empty() {
            return index as u8;
        }
        (0..self.rows).filter(|row| !is_set(self.nulls, *row)).nth(index).unwrap_or(0) as u8
    }

    fn put_integers(&self, out: &mut Vec<u8>, values: &[u64]) {
        let indexes = extreme_indexes(values, u64::cast_signed);
        let [min, max] = indexes.map(|index| i128::from(values[index].cast_signed()));
        let sum: i128 = values.iter().map(|value| i128::from(value.cast_signed())).sum();

        out.extend(indexes.map(|index| self.row_of(index)));
        for number in [min, max - min, sum - values.len() as i128 * min] {
            put_wide(out, number);
        }
    }

    fn put_floats(&self, out: &mut Vec<u8>, values: &[u64]) {
        let indexes = extreme_indexes(values, float_rank);
        out.extend(indexes.map(|index| self.row_of(index)));
        for index in indexes {
            self.put_float(out, f64::from_bits(values[index]));
        }

        if let Some(exact) = ExactSum::of(values) {
            put_signed(out, exact.unit_exponent);
            self.put_float(out, exact.sum.rounded);
            put_signed(out, (exact.sum.remainder / exact.unit()) as i64);
        }
    }

    /// Returns the bits of the `f64` that a decimal stands for.
    fn decimal_bits(&self, decimal: i64) -> u64 {
        let number = decimal as f64 / self.power;
        let number = if self.kind == ColumnType::Float { f64::from(number as f32) } else { number };
        number.to_bits()
    }

    fn put_float(&self, out: &mut Vec<u8>, number: f64) {
        let decimal = (number * self.power).round() as i64;
        let difference = number.to_bits().wrapping_sub(self.decimal_bits(decimal));
        put_wide(out, 2 * i128::from(decimal) + i128::from(difference != 0));
        if difference != 0 {
            put_signed(out, difference.cast_signed());
        }
    }

    fn read_float(&self, input: &mut Input<'_>) -> Option<f64> {
        let tagged = input.wide()?;
        let difference = if tagged & 1 == 1 { input.signed()? } else { 0 };
        Some(f64::from_bits(
            self.decimal_bits((tagged >> 1) as i64).wrapping_add_signed(difference),
        ))
    }

    fn read_floats(&self, mut input: Input<'_>, count: usize) -> Option<StoredValues> {
        let min = self.read_float(&mut input)?;
        let max = self.read_float(&mut input)?;
        let extremes = [min, max].map(Field::Real);
        if input.0.is_empty() {
            return Some(StoredValues { extremes, sum: None });
        }

        let magnitude = min.abs().max(max.abs()) * count as f64;
        let bounds = ExactSum { unit_exponent: input.signed()?, magnitude, ..ExactSum::default() };
        let rounded = self.read_float(&mut input)?;
        let remainder = input.signed()? as f64 * bounds.unit();
        let exact = ExactSum { sum: FloatSum { rounded, remainder }, ..bounds };
        Some(StoredValues { extremes, sum: Some(ColumnSum::Float(exact)) })
    }

    fn read_integers(&self, mut input: Input<'_>, count: usize) -> Option<StoredValues> {
        let min = input.signed()?;
        let spread = input.wide()?;
        let max = min.checked_add_unsigned(u64::try_from(spread).ok()?)?;

        // This bound keeps a malformed sum from overflowing a query's total.
        let count = count as i128;
        let excess = input.wide().filter(|excess| (0..=count * spread).contains(excess))?;
        let sum = Some(ColumnSum::Integer(count * i128::from(min) + excess));

        let field = |number: i64| match self.kind {
            ColumnType::Bool => Field::Bool(number != 0),
            _ => Field::Whole(number),
        };
        Some(StoredValues { extremes: [min, max].map(field), sum })
    }
}

/// The minimum, the maximum and the sum in a stored summary.
struct StoredValues {
    extremes: [Field<'static>; 2],
    sum: Option<ColumnSum>,
}

/// Returns the indexes of the first minimum and of the first maximum.
fn extreme_indexes(values: &[u64], rank_of: impl Fn(u64) -> i64) -> [usize; 2] {
    let mut min = (i64::MAX, 0);
    let mut max = (i64::MIN, 0);
    for (index, value) in values.iter().enumerate() {
        let rank = rank_of(*value);
        if rank < min.0 {
            min = (rank, index);
        }
        if rank > max.0 {
            max = (rank, index);
        }
    }
    [min.1, max.1]
}

/// Maps the bits of an `f64` to an integer with the order of queries: both zeros are equal, and NaN is the greatest.
fn float_rank(bits: u64) -> i64 {
    let number = f64::from_bits(bits);
    if number.is_nan() {
        return i64::MAX;
    }

    let magnitude = number.abs().to_bits().cast_signed();
    if number.is_sign_negative() { -magnitude } else { magnitude }
}

impl<'a> Block<'a> {
    /// Returns what is known about a column without decoding it, or `None` if the block is opaque or malformed.
    pub(crate) fn summary(&self, index: usize, kind: ColumnType) -> Option<ColumnSummary<'a>> {
        let times = self.times();
        if index >= self.columns {
            return self.has_columns().then(|| ColumnSummary::of_count(0, times.len()));
        }

        let column = self.body.get(self.column_ends.range(index))?;
        let header = ColumnHeader::parse(column, kind, times.len())?;
        let mut summary = ColumnSummary::of_count(header.count()?, times.len());

        match (header.encoding, kind) {
            (KEY, ColumnType::Varchar) if self.has_one_key() => {
                let value = Field::Text(std::str::from_utf8(self.key(0)).ok()?);
                summary.extremes = Some([Extreme { value, time: *times.first()? }; 2]);
            }
            (TIME, ColumnType::Timestamp | ColumnType::BigInt) => {
                let extreme =
                    |time: u64| Some(Extreme { value: Field::Whole(time.try_into().ok()?), time });
                let (oldest, newest) = self.time_range().into_inner();
                summary.extremes = Some([extreme(oldest)?, extreme(newest)?]);
            }
            (INTEGERS | DECIMALS, _) => {
                let Some([min_row, max_row, numbers @ ..]) = self.stored_summary(index) else {
                    return Some(summary);
                };
                let StoredValues { extremes: [min, max], sum } = match precision(kind) {
                    Some(_) => header.read_floats(Input(numbers), summary.count)?,
                    None => header.read_integers(Input(numbers), summary.count)?,
                };

                let min = Extreme { value: min, time: *times.get(usize::from(*min_row))? };
                let max = Extreme { value: max, time: *times.get(usize::from(*max_row))? };
                summary.extremes = Some([min, max]);
                summary.sum = sum;
            }
            _ => {}
        }
        Some(summary)
    }

    /// Returns whether the block stores summaries, or `None` if it would have none at any format level.
    pub(crate) fn has_summaries(&self) -> Option<bool> {
        if self.times().len() < MIN_SUMMARIZED_ROWS {
            return None;
        }

        let is_numeric = |index: &usize| {
            let tag = self.body.get(self.column_ends.range(*index).start);
            tag.is_some_and(|tag| matches!(tag & !HAS_NULLS, INTEGERS | DECIMALS))
        };
        let index = (0..self.columns).find(is_numeric)?;
        Some(self.stored_summary(index).is_some())
    }

    /// Returns the bytes of the summary of one of the block's columns, if the block stores summaries.
    fn stored_summary(&self, index: usize) -> Option<&'a [u8]> {
        let mut input = Input(self.body.get(self.column_ends.get(self.columns - 1) as usize..)?);
        if input.0.len() <= CHECKSUM_BYTES + PADDING_BYTES {
            return None;
        }

        let ends = Packed::read(&mut input, self.columns)?;
        input.0.get(ends.range(index))
    }
}
