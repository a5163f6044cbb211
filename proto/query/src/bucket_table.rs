//! A hash table from groups and time buckets to their partial aggregates.

use std::collections::HashMap;
use std::ops::RangeInclusive;

use stela_types::row::{Field, Value};
use stela_types::schema::Column;

use super::Query;
use super::group::{GroupKey, values_bytes};
use super::partial::{self, PartialAggregate};
use super::partial_result::{BucketId, PartialResult};

/// The buckets of a running query, numbered in the order of their creation.
pub(crate) struct BucketTable<'a> {
    query: &'a Query,
    columns: &'a [Column],
    /// The number of each bucket, by its encoded start time and group. Without grouping, it omits the first buckets for
    /// as long as their times descend, as those of one key do.
    numbers: HashMap<Box<[u8]>, usize>,
    ids: Vec<BucketId>,
    /// The partial aggregates of all buckets, one after the other.
    partials: Vec<PartialAggregate>,
    /// The partial aggregates with which a bucket starts.
    empty_partials: Vec<PartialAggregate>,
    /// The start of the current time bucket in ms, and its time range in the unit of the index.
    start: u64,
    times: RangeInclusive<u64>,
    /// The encoding of the bucket that was found last. The next row often belongs to it too.
    last_encoded: Vec<u8>,
    /// The number of that bucket.
    last_number: usize,
    /// The buffer in which the next bucket is encoded.
    encoded: Vec<u8>,
    bytes: usize,
    /// Whether any partial aggregate allocates memory as rows are added.
    may_grow: bool,
    /// The bucket that was updated last, and its size as counted in `bytes`.
    updated: Option<(usize, usize)>,
}

impl<'a> BucketTable<'a> {
    pub(crate) fn new(query: &'a Query, columns: &'a [Column]) -> Self {
        let empty_partials = query.empty_partials();
        let may_grow = empty_partials.iter().zip(&query.aggregates).any(|(partial, aggregate)| {
            partial.may_grow(aggregate.column.map(|column| columns[column].kind))
        });

        Self {
            query,
            columns,
            numbers: HashMap::new(),
            ids: Vec::new(),
            partials: Vec::new(),
            start: 0,
            // The range is empty, so that the first row enters a new time bucket.
            times: RangeInclusive::new(1, 0),
            last_encoded: Vec::new(),
            last_number: 0,
            encoded: Vec::new(),
            bytes: 0,
            may_grow,
            empty_partials,
            updated: None,
        }
    }

    /// Makes the time bucket that contains `time` the current one, and returns its start.
    #[inline]
    pub(crate) fn enter(&mut self, time: u64) -> u64 {
        if !self.times.contains(&time) {
            let Query { every, unit, .. } = self.query;
            let millis = every.bucket_containing(unit.to_millis(time));
            self.start = *millis.start();
            self.times = unit.range_of(&millis);
        }
        self.start
    }

    /// Returns the time range of the current time bucket.
    pub(crate) fn current_times(&self) -> RangeInclusive<u64> {
        self.times.clone()
    }

    /// Returns the number of a row's bucket, which is created if necessary.
    #[inline]
    pub(crate) fn find(&mut self, time: u64, fields: &[Field<'_>]) -> usize {
        // Without grouping, the time alone identifies a bucket. Its start is compared too, because `enter` may have
        // changed the current time bucket since the last lookup.
        if self.query.group_by.is_empty() && !self.ids.is_empty() && self.times.contains(&time) {
            let number = self.last_number;
            if self.ids[number].1 == self.start {
                return number;
            }
        }
        self.look_up(time, fields)
    }

    fn look_up(&mut self, time: u64, fields: &[Field<'_>]) -> usize {
        let start = self.enter(time);
        self.encoded.clear();
        self.encoded.extend_from_slice(&start.to_le_bytes());
        for column in &self.query.group_by {
            encode(fields[*column], &mut self.encoded);
        }

        // Consecutive rows of one bucket skip the hash table.
        if self.encoded != self.last_encoded {
            self.last_number = self.find_or_create(fields);
            std::mem::swap(&mut self.last_encoded, &mut self.encoded);
        }
        self.last_number
    }

    /// Returns the number of the bucket whose key is in `encoded`.
    fn find_or_create(&mut self, fields: &[Field<'_>]) -> usize {
        if self.query.group_by.is_empty() {
            let descending = &self.ids[..self.ids.len() - self.numbers.len()];
            if self.numbers.is_empty()
                && descending.last().is_none_or(|(_, last)| self.start < *last)
            {
                return self.create(fields);
            }
            if let Ok(number) = descending.binary_search_by(|(_, start)| self.start.cmp(start)) {
                return number;
            }
        }

        if let Some(number) = self.numbers.get(&self.encoded[..]) {
            return *number;
        }
        let number = self.create(fields);
        self.numbers.insert(self.encoded[..].into(), number);
        number
    }

    /// Creates the bucket of a row's group at the current time, and returns its number.
    fn create(&mut self, fields: &[Field<'_>]) -> usize {
        let value = |column: &usize| {
            fields[*column].value(self.columns[*column].kind).unwrap_or(Value::Null)
        };
        let group = GroupKey(self.query.group_by.iter().map(value).collect());
        let number = self.ids.len();

        self.bytes += values_bytes(&group.0) + partial::total_bytes(&self.empty_partials);
        self.ids.push((group, self.start));
        self.partials.extend_from_slice(&self.empty_partials);
        number
    }

    /// Returns the partial aggregates of a bucket, for an update.
    #[inline(always)]
    pub(crate) fn partials(&mut self, bucket: usize) -> &mut [PartialAggregate] {
        if self.may_grow && self.updated.is_none_or(|(updated, _)| updated != bucket) {
            self.account_for_growth(bucket);
        }
        let width = self.query.aggregates.len();
        &mut self.partials[bucket * width..][..width]
    }

    /// Adds each of `floats`, the bits of an `f64`, to its element of `buckets`. The aggregate must be a sum or a mean.
    pub(crate) fn add_to_sums(&mut self, aggregate: usize, buckets: &[usize], floats: &[u64]) {
        let width = self.query.aggregates.len();
        let partials = &mut self.partials[..];
        for (bucket, bits) in buckets.iter().zip(floats) {
            if let PartialAggregate::Sum(sum) = &mut partials[bucket * width + aggregate] {
                sum.add_float(f64::from_bits(*bits));
            }
        }
    }

    /// Counts the growth of the bucket that was updated last, before `next` is updated.
    #[inline(never)]
    fn account_for_growth(&mut self, next: usize) {
        let width = self.query.aggregates.len();
        let size = |bucket: usize| partial::total_bytes(&self.partials[bucket * width..][..width]);
        if let Some((bucket, counted)) = self.updated.replace((next, size(next))) {
            self.bytes = self.bytes + size(bucket) - counted;
        }
    }

    /// Returns the approximate memory usage of all buckets in bytes.
    #[inline]
    pub(crate) fn bytes(&self) -> usize {
        let Some((bucket, counted)) = self.updated else { return self.bytes };
        let width = self.query.aggregates.len();
        self.bytes + partial::total_bytes(&self.partials[bucket * width..][..width]) - counted
    }

    /// Returns the buckets in the order of their creation.
    pub(crate) fn iter(&self) -> impl ExactSizeIterator<Item = (&BucketId, &[PartialAggregate])> {
        self.ids.iter().zip(self.partials.chunks(self.query.aggregates.len()))
    }

    /// Sorts the buckets by group and time.
    pub(crate) fn into_result(self) -> PartialResult {
        let width = self.query.aggregates.len();
        let mut partials = self.partials.into_iter();
        let buckets = self.ids.into_iter().map(|id| (id, partials.by_ref().take(width).collect()));
        // Time buckets were created in descending order, from which `collect` builds the map in linear time.
        PartialResult::new(buckets.collect())
    }
}

/// Appends an encoding of a field that is equal exactly for the fields that compare as equal.
#[inline]
fn encode(field: Field<'_>, buffer: &mut Vec<u8>) {
    buffer.push(u8::from(field != Field::Null));

    let number = match field {
        Field::Null => return,
        Field::Bool(value) => value.into(),
        Field::Whole(number) => number.cast_unsigned(),
        Field::Real(number) if number.is_nan() => f64::NAN.to_bits(),
        // Adding zero turns a negative zero into a positive one.
        Field::Real(number) => (number + 0.0).to_bits(),
        Field::Text(text) => text.len() as u64,
    };
    buffer.extend_from_slice(&number.to_le_bytes());

    if let Field::Text(text) = field {
        buffer.extend_from_slice(text.as_bytes());
    }
}
