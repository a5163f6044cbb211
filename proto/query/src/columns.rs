//! Aggregates rows that are stored by column, without encoding them as rows.
//!
//! An *interval* is one of the time ranges into which the query divides its rows. A *bucket* holds the partial
//! aggregates of one group in one interval, and is identified by a number.
//!
//! **Invariant**: the result is the same, bit for bit, as if [`Aggregator::add`] had received the rows in this order.

use std::ops::Range;

use stela_types::row::Field;
use stela_types::schema::ColumnType;

use super::filter::Fields;
use super::function::Accumulator;
use super::memory::MAX_QUERY_BYTES;
use super::partial::PartialAggregate;
use super::{Aggregate, Aggregator};

/// The number of recent values of an integer group-by column whose buckets are cached. It is prime, so that round
/// numbers spread evenly.
const CACHED_INTEGERS: u64 = 251;

/// The result of the last bucket lookup for a group. It is valid only within one interval.
#[derive(Clone, Copy, Debug)]
struct CachedBucket {
    interval_start: u64,
    bucket: usize,
}

impl CachedBucket {
    /// Marks a group whose bucket has not been looked up yet.
    const UNKNOWN: Self = Self { interval_start: 0, bucket: usize::MAX };

    /// Returns the group's bucket in an interval. Calls `find` only if that bucket is not cached.
    #[inline]
    fn get_or_find(&mut self, interval_start: u64, find: impl FnOnce() -> usize) -> usize {
        if self.interval_start != interval_start || self.bucket == Self::UNKNOWN.bucket {
            *self = Self { interval_start, bucket: find() };
        }
        self.bucket
    }
}

/// The values of one column of a [`ColumnBatch`]. The default is a column of nulls.
#[derive(Clone, Debug, Default)]
pub struct BatchColumn {
    /// For each row: an integer or boolean, the bits of an `f64`, or the number of a string. The value of a null is
    /// ignored, and rows beyond the end are null.
    pub values: Vec<u64>,
    /// Whether each row is null. It is empty if the column has no nulls.
    pub nulls: Vec<bool>,
    /// All strings, concatenated.
    text: String,
    /// The offset in `text` at which each string ends, by its number.
    string_ends: Vec<usize>,
    longest_string: usize,
    /// The most recent bucket of each string, by the string's number. Only a group-by column has these.
    string_buckets: Vec<CachedBucket>,
}

impl BatchColumn {
    /// Removes the strings. No row may refer to them any more.
    pub fn clear_strings(&mut self) {
        self.text.clear();
        self.string_ends.clear();
        self.string_buckets.clear();
        self.longest_string = 0;
    }

    /// Returns the number of strings.
    #[must_use]
    pub fn string_count(&self) -> usize {
        self.string_ends.len()
    }

    /// Returns the total length of the strings.
    #[must_use]
    pub fn string_bytes(&self) -> usize {
        self.text.len()
    }

    /// Stores a string that rows can refer to, and returns its number.
    pub fn add_string(&mut self, string: &str) -> u64 {
        self.text.push_str(string);
        self.longest_string = self.longest_string.max(string.len());
        self.string_ends.push(self.text.len());
        self.string_ends.len() as u64 - 1
    }

    #[inline]
    pub(crate) fn field(&self, row: usize, kind: ColumnType) -> Field<'_> {
        let value = self.values.get(row).filter(|_| self.nulls.get(row) != Some(&true));
        let Some(&value) = value else { return Field::Null };

        match kind {
            ColumnType::Bool => Field::Bool(value != 0),
            ColumnType::Float | ColumnType::Double => Field::Real(f64::from_bits(value)),
            ColumnType::Varchar => {
                let number = value as usize;
                let start = number.checked_sub(1).map_or(0, |before| self.string_ends[before]);
                Field::Text(&self.text[start..self.string_ends[number]])
            }
            _ => Field::Whole(value.cast_signed()),
        }
    }

    /// Returns the values of these rows, unless any row of the column is null.
    fn without_nulls(&self, rows: &Range<usize>) -> Option<&[u64]> {
        self.values.get(rows.clone()).filter(|_| self.nulls.is_empty())
    }
}

/// Rows by column. A batch must be used with only one aggregator, because it remembers the buckets of its groups.
#[derive(Clone, Debug, Default)]
pub struct ColumnBatch {
    /// The time of each row.
    pub times: Vec<u64>,
    /// Whether the times are known to descend, as those of one key do.
    pub is_newest_first: bool,
    /// One entry for each element of the query's [`column_mask`](super::Query::column_mask).
    pub columns: Vec<BatchColumn>,
    /// A buffer for the number of each row's bucket.
    row_buckets: Vec<usize>,
    /// Recent values of an integer group-by column and their buckets, by the value modulo [`CACHED_INTEGERS`].
    integer_buckets: Vec<(u64, CachedBucket)>,
}

impl ColumnBatch {
    /// Removes the rows, and gives the batch `columns` columns of nulls. The strings stay, for the next rows.
    pub fn reset(&mut self, columns: usize) {
        self.times.clear();
        self.is_newest_first = false;
        self.columns.resize_with(columns, BatchColumn::default);
        for column in &mut self.columns {
            column.values.clear();
            column.nulls.clear();
        }
    }
}

impl Aggregator<'_> {
    /// Returns the most [`bytes`](Self::bytes) that the aggregator has after this many rows of a batch are added.
    #[must_use]
    #[inline]
    pub fn max_bytes_after_columns(&self, batch: &ColumnBatch, rows: usize) -> usize {
        let longest = batch.columns.iter().map(|column| column.longest_string).max().unwrap_or(0);
        self.growth.bound(self.bytes(), rows, rows * longest)
    }

    /// Adds a range of the rows in a batch. Among rows with the same key and time, the newest insert must come first.
    pub fn add_columns(&mut self, batch: &mut ColumnBatch, rows: Range<usize>) {
        if self.is_over_limit() || self.max_bytes_after_columns(batch, rows.len()) > MAX_QUERY_BYTES
        {
            for row in rows {
                self.add_near_limit(batch.times[row], &self.fields(batch, row));
            }
            return;
        }

        match (&self.query.condition, &self.query.group_by[..]) {
            (None, []) => self.add_by_time(batch, rows),
            (None, &[group]) if batch.columns[group].without_nulls(&rows).is_some() => {
                match self.columns[group].kind {
                    ColumnType::Varchar => self.add_by_string(batch, group, rows),
                    _ => self.add_by_integer(batch, group, rows),
                }
            }
            _ => {
                for row in rows {
                    self.add_fields(batch.times[row], &self.fields(batch, row));
                }
            }
        }
    }

    fn fields<'b>(&self, batch: &'b ColumnBatch, row: usize) -> Fields<'b> {
        let columns = batch.columns.iter().zip(self.columns);
        columns.map(|(values, column)| values.field(row, column.kind)).collect()
    }

    /// Returns the leading rows that are in the current interval, and at least one.
    fn rows_in_interval(&self, batch: &ColumnBatch, rows: &Range<usize>) -> Range<usize> {
        let times = self.buckets.current_times();
        if times == (0..=u64::MAX) {
            return rows.clone();
        }
        let later = &batch.times[rows.start + 1..rows.end];
        let following = if batch.is_newest_first {
            later.partition_point(|time| time >= times.start())
        } else {
            later.iter().take_while(|time| times.contains(time)).count()
        };
        rows.start..rows.start + 1 + following
    }

    fn add_by_time(&mut self, batch: &ColumnBatch, mut rows: Range<usize>) {
        while !rows.is_empty() {
            let bucket = self.buckets.find(batch.times[rows.start], &[]);
            let interval_rows = self.rows_in_interval(batch, &rows);
            rows.start = interval_rows.end;
            self.add_to_bucket(batch, bucket, interval_rows);
        }
    }

    /// Groups by one string column. Each string's bucket is looked up only once per interval.
    fn add_by_string(&mut self, batch: &mut ColumnBatch, group: usize, mut rows: Range<usize>) {
        // The buffers are taken out of the batch, so that they can change while its columns are borrowed.
        let mut string_buckets = std::mem::take(&mut batch.columns[group].string_buckets);
        let mut row_buckets = std::mem::take(&mut batch.row_buckets);
        string_buckets.resize(batch.columns[group].string_ends.len(), CachedBucket::UNKNOWN);

        let string_numbers = &batch.columns[group].values;
        while !rows.is_empty() {
            // Take the leading rows that share an interval. Among them, the string alone determines the bucket.
            let interval_start = self.buckets.enter(batch.times[rows.start]);
            let interval_rows = self.rows_in_interval(batch, &rows);
            rows.start = interval_rows.end;

            let mut bucket_of = |row: usize| {
                let cached = &mut string_buckets[string_numbers[row] as usize];
                cached.get_or_find(interval_start, || self.look_up_bucket(batch, group, row))
            };

            // If all of these rows have the same string, they share a bucket and are added together.
            if is_uniform(&string_numbers[interval_rows.clone()]) {
                let bucket = bucket_of(interval_rows.start);
                self.add_to_bucket(batch, bucket, interval_rows);
                continue;
            }

            // Otherwise, find each row's bucket first, so that each aggregate can read its column in one loop.
            row_buckets.clear();
            row_buckets.extend(interval_rows.clone().map(bucket_of));
            self.add_to_buckets(batch, &row_buckets, interval_rows);
        }

        // The next call reuses the cached buckets and the allocation.
        batch.columns[group].string_buckets = string_buckets;
        batch.row_buckets = row_buckets;
    }

    /// Groups by one column of another type than string, whose values are cached as integers.
    fn add_by_integer(&mut self, batch: &mut ColumnBatch, group: usize, rows: Range<usize>) {
        let mut integer_buckets = std::mem::take(&mut batch.integer_buckets);
        let mut row_buckets = std::mem::take(&mut batch.row_buckets);
        integer_buckets.resize(CACHED_INTEGERS as usize, (0, CachedBucket::UNKNOWN));

        row_buckets.clear();
        for row in rows.clone() {
            let value = batch.columns[group].values[row];
            let (cached_value, cached) = &mut integer_buckets[(value % CACHED_INTEGERS) as usize];
            if *cached_value != value {
                *cached_value = value;
                *cached = CachedBucket::UNKNOWN;
            }

            let interval_start = self.buckets.enter(batch.times[row]);
            row_buckets.push(
                cached.get_or_find(interval_start, || self.look_up_bucket(batch, group, row)),
            );
        }
        self.add_to_buckets(batch, &row_buckets, rows);

        batch.integer_buckets = integer_buckets;
        batch.row_buckets = row_buckets;
    }

    /// Looks up the bucket of a row after a cache miss. The lookup needs only the field of the group-by column.
    #[inline(never)]
    fn look_up_bucket(&mut self, batch: &ColumnBatch, group: usize, row: usize) -> usize {
        let mut fields = Fields::from_elem(Field::Null, group + 1);
        fields[group] = batch.columns[group].field(row, self.columns[group].kind);
        self.buckets.find(batch.times[row], &fields)
    }

    /// Adds each row to its element of `buckets`, one aggregate at a time.
    fn add_to_buckets(&mut self, batch: &ColumnBatch, buckets: &[usize], rows: Range<usize>) {
        for (number, aggregate) in self.query.aggregates.iter().enumerate() {
            let column =
                aggregate.column.map(|index| (&batch.columns[index], self.columns[index].kind));
            let floats = column
                .filter(|(_, kind)| matches!(kind, ColumnType::Float | ColumnType::Double))
                .and_then(|(column, _)| column.without_nulls(&rows));
            if is_sum(aggregate)
                && let Some(floats) = floats
            {
                self.buckets.add_to_sums(number, buckets, floats);
                continue;
            }

            for (bucket, row) in buckets.iter().zip(rows.clone()) {
                let (field, kind) = field_of(column, row);
                self.buckets.partials(*bucket)[number].add(batch.times[row], field, kind);
            }
        }
    }

    fn add_to_bucket(&mut self, batch: &ColumnBatch, bucket: usize, rows: Range<usize>) {
        for (part, aggregate) in
            self.buckets.partials(bucket).iter_mut().zip(&self.query.aggregates)
        {
            let column =
                aggregate.column.map(|index| (&batch.columns[index], self.columns[index].kind));
            let dense =
                column.and_then(|(column, kind)| Some((column.without_nulls(&rows)?, kind)));

            match (part, dense) {
                (PartialAggregate::Count(count), _) if column.is_none() || dense.is_some() => {
                    *count += rows.len() as u64;
                }
                (PartialAggregate::Sum(sum), Some((values, kind))) => sum.add_all(values, kind),
                (part, _) => {
                    for row in rows.clone() {
                        let (field, kind) = field_of(column, row);
                        part.add(batch.times[row], field, kind);
                    }
                }
            }
        }
    }
}

/// Returns the input of an aggregate for a row. An aggregate without a column counts every row.
#[inline]
fn field_of(column: Option<(&BatchColumn, ColumnType)>, row: usize) -> (Field<'_>, ColumnType) {
    column.map_or((Field::Bool(true), ColumnType::Bool), |(column, kind)| {
        (column.field(row, kind), kind)
    })
}

fn is_sum(aggregate: &Aggregate) -> bool {
    matches!(aggregate.function.definition().accumulator, Accumulator::Sum | Accumulator::Mean)
}

/// Returns whether all values are equal. Comparing the slice with itself, shifted by one, is a fast `memcmp`.
#[inline]
#[must_use]
pub fn is_uniform(values: &[u64]) -> bool {
    values.split_first().is_none_or(|(_, later)| *later == values[..later.len()])
}
