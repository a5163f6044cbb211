//! A compact encoding of buckets with [scalar partial aggregates](Query::has_scalar_partials). Unlike protobuf, it
//! needs no message for each bucket and aggregate, so a typical reply fits into a gateway's first allowance.
//!
//! ```text
//! buckets:   their number | each bucket, in any order
//! bucket:    start minus the previous start (zigzag) | each value of the group | each count, sum or selected
//! sum:       count | for integers: i128; otherwise: rounded sum f64 | remainder f64
//! selected:  value | unless it is null: time
//! value:     0 (null), 1 (false), 2 (true), 3 | integer (zigzag), 4 | f64, or 5 | length | UTF-8
//! ```
//!
//! Numbers without a type are varints, and the others are little-endian.

use stela_types::code::Refusal;
use stela_types::float_sum::FloatSum;
use stela_types::row::{Field, Value};
use stela_types::schema::{Column, ColumnType};
use stela_types::varint;
use stela_types::wire::Malformed;

use super::group::GroupKey;
use super::memory::{check_memory, limit_error};
use super::partial::{PartialAggregate, Sum, is_floating_point};
use super::partial_result::BucketId;
use super::{Aggregate, Aggregator, PartialResult, Query};

const NULL: u8 = 0;
const FALSE: u8 = 1;
const TRUE: u8 = 2;
const INTEGER: u8 = 3;
const FLOAT: u8 = 4;
const STRING: u8 = 5;

/// While a map is built, each entry is also in a list and in the buffer that sorts it.
const ENTRY_COPIES: usize = 3;

impl Aggregator<'_> {
    /// Returns the partial aggregates of all added rows, for [`Query::unpack_partials`].
    ///
    /// # Errors
    /// The result exceeds the memory limit, or a partial aggregate is not scalar.
    pub fn finish_packed(self) -> Result<Vec<u8>, Refusal> {
        if self.is_over_limit() {
            return Err(limit_error());
        }
        check_memory(self.bytes())?;

        let kinds = self.query.input_types(self.columns);
        let buckets = self.buckets.iter();
        let mut out = Vec::with_capacity(self.bytes());
        varint::write(&mut out, buckets.len() as u64);

        let mut previous_start = 0;
        for ((GroupKey(group), start), parts) in buckets {
            varint::write_signed(&mut out, start.wrapping_sub(previous_start).cast_signed());
            previous_start = *start;

            for value in group {
                put_value(&mut out, value);
            }
            for (part, kind) in parts.iter().zip(&kinds) {
                put_partial(&mut out, part, *kind)?;
            }
        }

        out.shrink_to_fit();
        Ok(out)
    }
}

impl Query {
    /// Returns the most memory that [`unpack_partials`](Self::unpack_partials) needs for these bytes.
    #[must_use]
    pub fn max_unpacked_bytes(&self, mut packed: &[u8]) -> usize {
        let buckets = self.read_bucket_count(&mut packed).unwrap_or(0);
        let bucket_bytes = ENTRY_COPIES * size_of::<(BucketId, Vec<PartialAggregate>)>()
            + self.group_by.len() * size_of::<Value>()
            + self.aggregates.len() * size_of::<PartialAggregate>();
        buckets * bucket_bytes + packed.len()
    }

    /// Decodes the packed partial aggregates of rows with these columns.
    ///
    /// # Errors
    /// The buckets do not match this query.
    pub fn unpack_partials(
        &self,
        mut packed: &[u8],
        columns: &[Column],
    ) -> Result<PartialResult, Malformed> {
        let partials = self.read_buckets(&mut packed, columns);
        partials.filter(|_| packed.is_empty()).ok_or(Malformed("packed_buckets"))
    }

    /// Returns the type of each aggregate's column. A count of rows has none, and gets an arbitrary one.
    fn input_types(&self, columns: &[Column]) -> Vec<ColumnType> {
        let input_type = |aggregate: &Aggregate| {
            let column = aggregate.column.and_then(|index| columns.get(index));
            column.map_or(ColumnType::Bool, |column| column.kind)
        };
        self.aggregates.iter().map(input_type).collect()
    }

    fn read_bucket_count(&self, input: &mut &[u8]) -> Option<usize> {
        let count = usize::try_from(varint::read::<u64>(input)?).ok()?;
        let min_bucket_bytes = 1 + self.group_by.len() + self.aggregates.len();
        (count <= input.len() / min_bucket_bytes).then_some(count)
    }

    fn read_buckets(&self, input: &mut &[u8], columns: &[Column]) -> Option<PartialResult> {
        let count = self.read_bucket_count(input)?;
        let kinds = self.input_types(columns);
        let empty_parts = self.empty_partials();

        let mut buckets = Vec::with_capacity(count);
        let mut start = 0u64;
        for _ in 0..count {
            start = start.wrapping_add_signed(varint::read_signed(input)?);

            let mut group = Vec::with_capacity(self.group_by.len());
            for column in &self.result_columns[..self.group_by.len()] {
                group.push(read_value(input, column.kind)?);
            }

            let mut parts = Vec::with_capacity(empty_parts.len());
            for (empty, kind) in empty_parts.iter().zip(&kinds) {
                parts.push(read_partial(input, empty, *kind)?);
            }
            buckets.push(((GroupKey(group), start), parts));
        }
        Some(PartialResult::new(buckets.into_iter().collect()))
    }
}

fn put_partial(
    out: &mut Vec<u8>,
    part: &PartialAggregate,
    kind: ColumnType,
) -> Result<(), Malformed> {
    match part {
        PartialAggregate::Count(count) => varint::write(out, *count),
        PartialAggregate::Sum(sum) => {
            varint::write(out, sum.count);
            if is_floating_point(kind) {
                out.extend_from_slice(&sum.float.rounded.to_le_bytes());
                out.extend_from_slice(&sum.float.remainder.to_le_bytes());
            } else {
                out.extend_from_slice(&sum.integer.to_le_bytes());
            }
        }
        PartialAggregate::Selected(_, None) => out.push(NULL),
        PartialAggregate::Selected(_, Some((time, value))) => {
            put_value(out, value);
            varint::write(out, *time);
        }
        _ => return Err(Malformed("function")),
    }
    Ok(())
}

/// Reads a partial aggregate of the same variant as `empty`.
fn read_partial(
    input: &mut &[u8],
    empty: &PartialAggregate,
    kind: ColumnType,
) -> Option<PartialAggregate> {
    Some(match empty {
        PartialAggregate::Count(_) => PartialAggregate::Count(varint::read(input)?),
        PartialAggregate::Sum(_) => {
            let mut sum = Sum { count: varint::read(input)?, ..Sum::default() };
            if is_floating_point(kind) {
                sum.float = FloatSum::new(read_float(input)?, read_float(input)?);
            } else {
                sum.integer = i128::from_le_bytes(read_array(input)?);
            }
            PartialAggregate::Sum(sum)
        }
        PartialAggregate::Selected(selection, _) => {
            let selected = match read_value(input, kind)? {
                Value::Null => None,
                value => Some((varint::read::<u64>(input)?, value)),
            };
            PartialAggregate::Selected(*selection, selected)
        }
        _ => return None,
    })
}

fn put_value(out: &mut Vec<u8>, value: &Value) {
    match Field::from(value) {
        Field::Null => out.push(NULL),
        Field::Bool(flag) => out.push(if flag { TRUE } else { FALSE }),
        Field::Whole(number) => {
            out.push(INTEGER);
            varint::write_signed(out, number);
        }
        Field::Real(number) => {
            out.push(FLOAT);
            out.extend_from_slice(&number.to_le_bytes());
        }
        Field::Text(text) => {
            out.push(STRING);
            varint::write(out, text.len() as u64);
            out.extend_from_slice(text.as_bytes());
        }
    }
}

fn read_value(input: &mut &[u8], kind: ColumnType) -> Option<Value> {
    let field = match *input.split_off_first()? {
        NULL => Field::Null,
        FALSE => Field::Bool(false),
        TRUE => Field::Bool(true),
        INTEGER => Field::Whole(varint::read_signed(input)?),
        FLOAT => Field::Real(read_float(input)?),
        STRING => {
            let len = usize::try_from(varint::read::<u64>(input)?).ok()?;
            Field::Text(std::str::from_utf8(input.split_off(..len)?).ok()?)
        }
        _ => return None,
    };
    field.value(kind)
}

fn read_float(input: &mut &[u8]) -> Option<f64> {
    read_array(input).map(f64::from_le_bytes)
}

fn read_array<const BYTES: usize>(input: &mut &[u8]) -> Option<[u8; BYTES]> {
    input.split_off(..BYTES)?.first_chunk().copied()
}
