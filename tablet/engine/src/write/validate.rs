//! Validates a write completely before anything changes, and encodes it as the body of a log entry.

use std::cell::LazyCell;

use bytes::Bytes;
use smallvec::SmallVec;
use stela_proto::tablet as pb;
use stela_types::code::{Code, Refusal};
use stela_types::idempotency::is_single_request;
use stela_types::level::Level;
use stela_types::point::Layout;
use stela_types::put_rows::{Dimension, Row, Rows};
use stela_types::row::{self, Field, Value};
use stela_types::schema::{ColumnType, Index, Table, limits};
use stela_types::wire::Malformed;

use crate::entry::{Expected, MergeTerms, PutCondition, RowSelector, Writer, hash};
use crate::format::{Format, LOGGED_EXPIRY_LEVEL, RUNS_LEVEL};

/// Validates and encodes a put that is accepted at the wall-clock time `now` (ms).
///
/// `ts_columns` holds the timestamp column of each index. With `expected`, the put is applied only if that is the
/// newest row of its first key. With `timed`, the entry always records `now`, which the first release cannot read.
///
/// # Errors
/// Fails if the request is invalid.
pub(crate) fn put(
    table: &Table,
    ts_columns: &[Option<usize>],
    request: &pb::PutRequest,
    expected: Option<&Expected>,
    format: Format,
    now: u64,
    timed: bool,
) -> Result<Bytes, Refusal> {
    if Rows::of(request).is_exhausted() {
        return Err(Malformed("rows").into());
    }
    check_id(request.session, request.seq, request.once)?;

    let replaces = !table.options.replace.is_nothing();
    let (row_count, mut size) = measure_rows(request)?;
    if replaces || request.merge.is_some() {
        size += CONDITION_BYTES + table.indexes.len() * TTL_BYTES;
    } else if request.if_absent || expected.is_some() {
        size += CONDITION_BYTES + row_count * TTL_BYTES;
    }

    let mut writer = match &request.merge {
        Some(_) if format == Format::Plain => return Err(old_data_format_error()),
        Some(_) if expected.is_some() => return Err(Malformed("merge").into()),
        Some(merge) => start_merging_put(table, request, merge, size, now)?,
        None => start_put(table, request, expected, format, size, now, timed)?,
    };

    let put = Put { table, ts_columns, request, replaces };
    let mut integers = Integers::new();

    // The condition refers only to the first row.
    let mut expected = expected;
    for row in Rows::of(request) {
        put.encode_row(&row, expected, &mut integers, &mut writer)?;
        expected = None;
    }
    Ok(writer.finish())
}

/// The value of each column of a row that could be a timestamp.
type Integers = SmallVec<[Option<i64>; 16]>;

/// A put whose rows are being validated and encoded.
struct Put<'a> {
    table: &'a Table,
    ts_columns: &'a [Option<usize>],
    request: &'a pb::PutRequest,
    /// Whether a row replaces the earlier one with its key and timestamp.
    replaces: bool,
}

impl Put<'_> {
    /// Validates one row and appends it to the entry. `integers` is a buffer that all rows share.
    fn encode_row(
        &self,
        row: &Row<'_>,
        expected: Option<&Expected>,
        integers: &mut Integers,
        writer: &mut Writer,
    ) -> Result<(), Refusal> {
        let table = self.table;
        self.check_value(row.value, integers)?;
        if row.dimensions.is_empty() {
            return Err(Code::InvalidDimension.into());
        }

        // Only key escapes and `replace=time` need owned values, so they are decoded on first use.
        let values = LazyCell::new(|| row::decode(&table.columns, row.value).unwrap_or_default());
        let missing =
            if self.replaces { missing_dimensions(table, row, &values) } else { Vec::new() };

        // Keys for deleted indexes are dropped, and so is a row that has no others.
        let dimensions = row
            .dimensions
            .clone()
            .chain(missing.iter().map(Dimension::from))
            .filter(|dimension| !is_for_deleted_index(table, *dimension));
        let mut uncounted = dimensions.clone();
        let Some(first) = uncounted.next() else { return Ok(()) };
        let Ok(count) = u16::try_from(1 + uncounted.count()) else {
            return Err(Code::InvalidDimension.into());
        };
        if !self.request.escapes {
            check_omitted_keys(table, row, &values)?;
        }

        let ttl = table.indexes.get(first.index as usize).map(Index::retention).unwrap_or_default();
        writer.row(count, &ttl);

        let mut has_key = [false; limits::INDEXES];
        for dimension in dimensions {
            // A row has one key for each index.
            let index = check_dimension(table, dimension)?;
            match has_key.get_mut(usize::from(index)) {
                Some(has_key) if !*has_key => *has_key = true,
                _ => return Err(Code::InvalidDimension.into()),
            }
            if table.indexes[usize::from(index)].may_have_escapes(dimension.key) {
                check_escapes(table, dimension, &values)?;
            }

            let ts = self.timestamp_in(index, row, integers)?;
            if let Some(Expected::Row { ts: newest, .. }) = expected
                && ts < *newest
                && row.dimensions.clone().next().is_some_and(|sent| sent.index == dimension.index)
            {
                let text = "the row is older than the one that it should replace";
                return Err(Refusal::new(Code::InvalidParameter, text));
            }
            writer.dimension(index, ts, dimension.key);
        }

        writer.value(row.value);
        Ok(())
    }

    /// Checks the size of a value and, if the table has a schema, its [columns](check_row).
    fn check_value(&self, value: &[u8], integers: &mut Integers) -> Result<(), Refusal> {
        if value.len() > limits::VALUE {
            return Err(too_large("a value", value.len(), limits::VALUE));
        }
        if !self.table.has_schema() {
            return Ok(());
        }
        check_row(self.table, value, integers).map_err(|error| self.failure(&error))
    }

    /// Returns the timestamp of a row in an index.
    fn timestamp_in(
        &self,
        index: u16,
        row: &Row<'_>,
        integers: &[Option<i64>],
    ) -> Result<u64, Refusal> {
        let Some(&Some(column)) = self.ts_columns.get(usize::from(index)) else {
            return Ok(row.time);
        };
        timestamp_of(integers.get(column).copied().flatten())
            .map_err(|reason| self.failure(&reason))
    }

    fn failure(&self, reason: &dyn std::fmt::Display) -> Refusal {
        let target = self.request.target.unwrap_or_default();
        Refusal::new(Code::PutFailed, format!("{}.{}: {reason}", target.tid, target.pid))
    }
}

/// Rejects a row from a client that writes no escapes, if one of the keys that this put omits needs them.
fn check_omitted_keys(
    table: &Table,
    row: &Row<'_>,
    values: &LazyCell<Vec<Value>, impl FnOnce() -> Vec<Value>>,
) -> Result<(), Refusal> {
    let has_key = keyed_indexes(row);
    for (number, index) in table.live_indexes() {
        if has_key.get(number) != Some(&true) && table.needs_escapes(index, values) {
            return Err(missing_escapes_error(index));
        }
    }
    Ok(())
}

/// Starts the kind of entry that the table and the condition of a put require.
fn start_put(
    table: &Table,
    request: &pb::PutRequest,
    expected: Option<&Expected>,
    format: Format,
    size: usize,
    now: u64,
    timed: bool,
) -> Result<Writer, Refusal> {
    let session = request.session;
    let seq = request.seq;
    let replaces = !table.options.replace.is_nothing();

    Ok(match (format, request.if_absent, expected) {
        (Format::Summed, ..) if replaces => {
            let when = match (expected, request.if_absent) {
                (Some(row), _) => PutCondition::Newest(now, *row),
                (None, true) => PutCondition::Absent(now),
                (None, false) => PutCondition::Always,
            };
            let ttls = table.indexes.iter().map(Index::retention);
            Writer::replacing(session, seq, size, now, &when, ttls)
        }
        (Format::Summed, _, Some(row)) => Writer::put_if_newest(session, seq, size, now, row),
        (Format::Summed, false, None) if timed => Writer::put_at(session, seq, size, now),
        (Format::Summed, false, None) => Writer::put(session, seq, size),
        (Format::Summed, true, None) => Writer::put_if_absent(session, seq, size, now),
        (Format::Plain, false, None) => Writer::plain_put(session, seq, size),
        (Format::Plain, ..) => return Err(old_data_format_error()),
    })
}

/// Validates the conditions of a put of points, and starts its entry.
fn start_merging_put(
    table: &Table,
    request: &pb::PutRequest,
    merge: &pb::Merge,
    size: usize,
    now: u64,
) -> Result<Writer, Refusal> {
    let mode = pb::MergeMode::try_from(merge.mode).map_err(|_| Malformed("mode"))?;
    if !table.has_schema()
        || merge.layout.len() > usize::from(u16::MAX)
        || merge.expected.len() > Rows::of(request).count()
    {
        return Err(Malformed("merge").into());
    }

    // The reply refers to rows by position, so none may be omitted.
    for mut row in Rows::of(request) {
        let dimension = row.dimensions.next().ok_or(Code::InvalidDimension)?;
        if row.dimensions.next().is_some() {
            return Err(Code::InvalidDimension.into());
        }
        if is_for_deleted_index(table, dimension) {
            return Err(Code::IndexNotFound.into());
        }
    }

    let expected: Vec<u8> =
        merge.expected.iter().flat_map(|version| version.to_le_bytes()).collect();
    let replaces = !table.options.replace.is_nothing();
    let terms = MergeTerms { mode, replaces, layout: Layout(&merge.layout), expected: &expected };
    let size = size + merge.layout.len() + expected.len();
    let ttls = table.indexes.iter().map(Index::retention);
    Ok(Writer::merging(request.session, request.seq, size, now, &terms, ttls))
}

/// Validates and encodes a deletion that is accepted at the wall-clock time `now` (ms). From format level 2, the entry
/// records the TTL of every affected index.
///
/// # Errors
/// Fails if the request is invalid.
pub(crate) fn delete(
    table: &Table,
    request: &pb::DeleteRequest,
    format: Format,
    now: u64,
    level: Level,
) -> Result<Bytes, Refusal> {
    check_id(request.session, request.seq, request.once)?;
    let keys = request.dimensions.iter().map(|dimension| dimension.key.len() + ITEM_OVERHEAD_BYTES);
    let rows = request.rows.iter().map(|row| row.key.len() + row.value.len() + ITEM_OVERHEAD_BYTES);
    let size: usize = keys.chain(rows).sum();
    if size > limits::REQUEST {
        return Err(too_large("a request", size, limits::REQUEST));
    }

    let invalid = |text: String| Refusal::new(Code::InvalidDeletion, text);
    let times = match (request.ts, request.end_ts) {
        (None, None) => None,
        (newest, oldest) => Some((newest.unwrap_or(u64::MAX), oldest)),
    };
    if let Some((newest, Some(oldest))) = times
        && newest < oldest
    {
        return Err(invalid(format!("invalid args: ts {newest} is before end_ts {oldest}")));
    }

    let session = request.session;
    let seq = request.seq;
    let everywhere = !request.only_there && request.rows.is_empty();
    let mut writer = match format {
        Format::Summed if everywhere && level >= RUNS_LEVEL => {
            Writer::delete_by_value(session, seq, now)
        }
        Format::Summed => Writer::delete(session, seq, now, everywhere),
        Format::Plain if times.is_none() && request.rows.is_empty() => {
            Writer::plain_delete(session, seq)
        }
        Format::Plain => return Err(old_data_format_error()),
    };

    encode_key_deletions(table, request, times, &mut writer)?;
    encode_row_deletions(table, request, &mut writer)?;
    if request.dimensions.is_empty() && request.rows.is_empty() {
        if times.is_none() {
            return Err(invalid("invalid args".into()));
        }
        encode_time_deletions(table, request, times, &mut writer)?;
    }

    // Every replica must use the same TTLs when it removes the rows from the other indexes.
    if level >= LOGGED_EXPIRY_LEVEL && everywhere && format == Format::Summed && table.has_schema()
    {
        for (index, definition) in (0..).zip(&table.indexes) {
            writer.deletion(index, RowSelector::Nothing, &definition.retention());
        }
    }
    Ok(writer.finish())
}

/// The newest timestamp that a deletion selects, and its exclusive lower bound, if any.
type TimeRange = (u64, Option<u64>);

/// Adds an item for each key that a deletion names.
fn encode_key_deletions(
    table: &Table,
    request: &pb::DeleteRequest,
    times: Option<TimeRange>,
    writer: &mut Writer,
) -> Result<(), Refusal> {
    for dimension in &request.dimensions {
        let index = check_dimension(table, dimension.into())?;
        let definition = &table.indexes[usize::from(index)];
        if definition.deleted {
            return Err(Code::IndexNotFound.into());
        }

        definition.check_key(&dimension.key)?;
        writer.deletion(index, row_selector(Some(&dimension.key), times), &definition.retention());
    }
    Ok(())
}

/// Adds an item for each single row that a deletion names, unless its index is deleted.
fn encode_row_deletions(
    table: &Table,
    request: &pb::DeleteRequest,
    writer: &mut Writer,
) -> Result<(), Refusal> {
    for row in &request.rows {
        let dimension = Dimension { index: row.index, key: &row.key };
        let index = check_dimension(table, dimension)?;
        let definition = &table.indexes[usize::from(index)];
        if definition.deleted {
            continue;
        }

        if definition.may_have_escapes(&row.key) {
            let values = row::decode(&table.columns, &row.value).unwrap_or_default();
            check_escapes(table, dimension, &values)?;
        }

        let selector = RowSelector::Row { key: &row.key, ts: row.ts, hash: hash(&row.value) };
        writer.deletion(index, selector, &definition.retention());
    }
    Ok(())
}

/// Adds an item for all keys of each index that has the timestamp column which a deletion names.
fn encode_time_deletions(
    table: &Table,
    request: &pb::DeleteRequest,
    times: Option<TimeRange>,
    writer: &mut Writer,
) -> Result<(), Refusal> {
    let column = Some(&request.ts_name).filter(|name| !name.is_empty());
    let mut has_index = false;
    for (number, definition) in table.live_indexes() {
        if definition.ts.as_ref() == column
            && let Ok(index) = u16::try_from(number)
        {
            writer.deletion(index, row_selector(None, times), &definition.retention());
            has_index = true;
        }
    }

    if !has_index {
        return Err(Refusal::new(Code::TsNotFound, Code::TsNotFound.text()));
    }
    Ok(())
}

/// Rejects a row key from a client that does not escape keys as the index requires.
fn check_escapes(table: &Table, dimension: Dimension<'_>, values: &[Value]) -> Result<(), Refusal> {
    match table.indexes.get(dimension.index as usize) {
        Some(index) if table.key(index, values) != dimension.key => {
            Err(missing_escapes_error(index))
        }
        _ => Ok(()),
    }
}

fn missing_escapes_error(index: &Index) -> Refusal {
    let text = format!(
        r"index {} needs escapes for '|', '\' or a text '-' in a key of this row, which the client does not write: upgrade the client",
        index.name
    );
    Refusal::new(Code::InvalidDimension, text)
}

/// Returns the keys that a row omits, if the table has only one partition. A client may send the key for a backfilling
/// index in a separate put, and the row could be replaced in between.
fn missing_dimensions(
    table: &Table,
    row: &Row<'_>,
    values: &LazyCell<Vec<Value>, impl FnOnce() -> Vec<Value>>,
) -> Vec<pb::Dimension> {
    let mut dimensions = Vec::new();
    let has_key = keyed_indexes(row);
    if table.partition_num != 1 || !table.has_schema() || !has_key[0] {
        return dimensions;
    }

    for ((number, index), has_key) in (0..).zip(&table.indexes).zip(has_key) {
        if index.deleted || has_key {
            continue;
        }
        let key = table.key(index, values);
        if (1..=limits::KEY).contains(&key.len()) {
            dimensions.push(pb::Dimension { index: number, key });
        }
    }
    dimensions
}

/// Returns for each index whether the row has a key in it.
fn keyed_indexes(row: &Row<'_>) -> [bool; limits::INDEXES] {
    let mut has_key = [false; limits::INDEXES];
    for dimension in row.dimensions.clone() {
        if let Some(has_key) = has_key.get_mut(dimension.index as usize) {
            *has_key = true;
        }
    }
    has_key
}

fn old_data_format_error() -> Refusal {
    Refusal::new(Code::InvalidParameter, "not while tablets run with --data_format=1")
}

/// Returns the selector for a key, or for all keys. A key whose range of time is unbounded is selected as a whole.
fn row_selector(key: Option<&[u8]>, times: Option<TimeRange>) -> RowSelector<'_> {
    match (key, times) {
        (Some(key), None | Some((u64::MAX, None))) => RowSelector::Key(key),
        (key, times) => {
            let (newest, oldest) = times.unwrap_or((u64::MAX, None));
            RowSelector::Times { key, newest, oldest }
        }
    }
}

/// The size that a key or a deleted row adds to its content in the limit on requests.
const ITEM_OVERHEAD_BYTES: usize = 16;

// The sizes of the fields of an entry. A body that fills its buffer exactly becomes `Bytes` without an allocation.
const ROW_FIELD_BYTES: usize = 10;
const DIMENSION_FIELD_BYTES: usize = 14;
const TTL_BYTES: usize = 17;
/// An upper bound for the fixed fields of a put that has a condition or replaces rows.
const CONDITION_BYTES: usize = 64;

/// Checks the framing and the total size of a put's rows. Returns their number, and their size in an entry.
fn measure_rows(request: &pb::PutRequest) -> Result<(usize, usize), Refusal> {
    let mut row_count = 0;
    let mut key_count = 0;
    let mut content_bytes = 0;
    let mut rows = Rows::of(request);
    for row in rows.by_ref() {
        row_count += 1;
        content_bytes += row.value.len();
        for dimension in row.dimensions {
            key_count += 1;
            content_bytes += dimension.key.len();
        }
    }
    if !rows.is_exhausted() {
        return Err(Malformed("packed_rows").into());
    }

    let size = content_bytes + key_count * ITEM_OVERHEAD_BYTES;
    if size > limits::REQUEST {
        return Err(too_large("a request", size, limits::REQUEST));
    }
    Ok((row_count, content_bytes + row_count * ROW_FIELD_BYTES + key_count * DIMENSION_FIELD_BYTES))
}

/// Validates a request ID. Sequence numbers start at 1, except in a single-request session, which has 0 or a fingerprint (R32).
fn check_id(session: u64, seq: u64, once: bool) -> Result<(), Refusal> {
    let is_single_request_id = session != 0 && is_single_request(seq);
    if once && !is_single_request_id {
        return Err(Malformed("session").into());
    }
    if !once && is_single_request_id {
        return Err(Malformed("seq").into());
    }
    Ok(())
}

fn too_large(subject: &str, len: usize, limit: usize) -> Refusal {
    Refusal::new(Code::TooLarge, format!("{subject} of {len} bytes is too large: at most {limit}"))
}

/// Returns whether a dimension belongs to a deleted index. Clients with an outdated schema still send these.
fn is_for_deleted_index(table: &Table, dimension: Dimension<'_>) -> bool {
    table.indexes.get(dimension.index as usize).is_some_and(|index| index.deleted)
}

/// Checks the key and the index of a dimension, and returns the number of the index.
fn check_dimension(table: &Table, dimension: Dimension<'_>) -> Result<u16, Refusal> {
    if dimension.key.len() > limits::KEY {
        return Err(too_large("a key", dimension.key.len(), limits::KEY));
    }
    match u16::try_from(dimension.index) {
        Ok(index) if usize::from(index) < table.indexes.len() && !dimension.key.is_empty() => {
            Ok(index)
        }
        _ => Err(Code::InvalidDimension.into()),
    }
}

/// Validates an encoded row. Sets `integers` to the value of each column that could be a timestamp.
fn check_row(table: &Table, value: &[u8], integers: &mut Integers) -> Result<(), row::RowError> {
    integers.clear();
    let mut null_column = None;

    row::decode_with(&table.columns, value, |column, field| {
        if column.not_null && field == Field::Null {
            null_column.get_or_insert_with(|| column.name.clone());
        }
        integers.push(match (column.kind, field) {
            (ColumnType::BigInt | ColumnType::Timestamp, Field::Whole(integer)) => Some(integer),
            _ => None,
        });
        Ok(())
    })?;

    null_column.map_or(Ok(()), |column| Err(row::RowError::Null(column)))
}

fn timestamp_of(integer: Option<i64>) -> Result<u64, &'static str> {
    let integer = integer.ok_or("get ts failed")?;
    u64::try_from(integer).map_err(|_| "ts is negative")
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use rand::rngs::StdRng;
    use rand::{RngExt as _, SeedableRng as _};
    use stela_types::put_rows::unpack;
    use stela_types::schema::Replace;

    use super::*;
    use crate::entry::{Content, Entry};
    use crate::fixtures::{schemaless_table, table_with_ts_index};

    fn dimension(index: u32, key: &'static [u8]) -> pb::Dimension {
        pb::Dimension { index, key: Bytes::from_static(key) }
    }

    fn request(dimensions: Vec<pb::Dimension>, value: impl Into<Bytes>) -> pb::PutRequest {
        let target = Some(pb::Target {
            tid: 7,
            pid: 1,
            epoch: 0,
            partition_num: 0,
            created: 0,
            signature: 0,
        });
        let rows = vec![pb::Row { time: 5, dimensions, value: value.into() }];
        pb::PutRequest { target, rows, ..Default::default() }
    }

    fn rejection(table: &Table, request: &pb::PutRequest) -> (Code, String) {
        let times: Vec<_> =
            table.indexes.iter().map(|i| i.ts.as_ref().and_then(|c| table.column(c))).collect();
        let refusal = put(table, &times, request, None, Format::Summed, 0, false).unwrap_err();
        (refusal.code, refusal.text)
    }

    #[test]
    fn invalid_requests_get_openmldb_codes_and_messages() {
        let table = schemaless_table();
        let invalid = (Code::InvalidDimension, "invalid dimension parameter".to_owned());
        assert_eq!(rejection(&table, &request(vec![], "v")), invalid);
        assert_eq!(rejection(&table, &request(vec![dimension(1, b"k")], "v")), invalid);
        assert_eq!(rejection(&table, &request(vec![dimension(u32::MAX, b"k")], "v")), invalid);
        assert_eq!(rejection(&table, &request(vec![dimension(0, b"")], "v")), invalid);
        assert_eq!(
            rejection(&table, &request(vec![dimension(0, b"k"), dimension(0, b"l")], "v")),
            invalid
        );

        let mut without_rows = request(vec![], "v");
        without_rows.rows.clear();
        assert_eq!(rejection(&table, &without_rows).0, Code::Malformed);

        let mut unnumbered = request(vec![dimension(0, b"k")], "v");
        unnumbered.session = 3;
        assert_eq!(rejection(&table, &unnumbered).0, Code::Malformed);
    }

    #[test]
    fn size_errors_state_the_limit() {
        let table = schemaless_table();
        let large = request(vec![dimension(0, b"k")], vec![0; limits::VALUE + 1]);
        assert_eq!(
            rejection(&table, &large),
            (Code::TooLarge, "a value of 8388609 bytes is too large: at most 8388608".into())
        );
        let mut key = request(vec![dimension(0, b"k")], "v");
        key.rows[0].dimensions[0].key = vec![1; limits::KEY + 1].into();
        assert_eq!(rejection(&table, &key).0, Code::TooLarge);
        let mut many = request(vec![dimension(0, b"k")], vec![0; limits::VALUE]);
        many.rows.push(many.rows[0].clone());
        assert_eq!(
            rejection(&table, &many).1,
            "a request of 16777250 bytes is too large: at most 15728640"
        );
    }

    #[test]
    fn each_dimension_has_the_time_of_its_index() {
        let table = table_with_ts_index();
        let times: Vec<_> =
            table.indexes.iter().map(|i| i.ts.as_ref().and_then(|c| table.column(c))).collect();
        let row = |ts| row::encode(&table.columns, &[Value::Varchar("a".into()), ts]).unwrap();
        let good = request(vec![dimension(0, b"a"), dimension(1, b"b")], row(Value::BigInt(77)));
        let body = put(&table, &times, &good, None, Format::Summed, 0, false).unwrap();
        let Content::Rows(mut rows) = Entry::parse(&body).unwrap().content() else {
            panic!("not a put")
        };
        let times_of: Vec<_> = rows.next().unwrap().dimensions.map(|d| d.ts).collect();
        assert_eq!(times_of, [5, 77]);

        let dimensions = || vec![dimension(1, b"b")];
        let failed = |reason: &str| (Code::PutFailed, format!("7.1: {reason}"));
        assert_eq!(
            rejection(&table, &request(dimensions(), row(Value::BigInt(-1)))),
            failed("ts is negative")
        );
        assert_eq!(
            rejection(&table, &request(dimensions(), row(Value::Null))),
            failed("get ts failed")
        );
        assert_eq!(rejection(&table, &request(dimensions(), "x")), failed("invalid value"));
        let nameless = row::encode(&[], &[]).unwrap();
        assert_eq!(rejection(&table, &request(dimensions(), nameless)), failed("invalid value"));
    }

    #[test]
    fn key_for_a_deleted_index_is_skipped() {
        let mut table = table_with_ts_index();
        table.indexes[1].deleted = true;
        let times: Vec<_> = table.indexes.iter().map(|_| None).collect();
        let row = || row::encode(&table.columns, &[Value::Varchar("a".into()), Value::Null]);

        let both = request(vec![dimension(0, b"a"), dimension(1, b"b")], row().unwrap());
        let body = put(&table, &times, &both, None, Format::Summed, 0, false).unwrap();
        let Content::Rows(mut rows) = Entry::parse(&body).unwrap().content() else {
            panic!("not a put")
        };
        let indexes: Vec<_> = rows.next().unwrap().dimensions.map(|d| d.index).collect();
        assert_eq!(indexes, [0]);

        // This partition's share of a row may have no other dimension. Rejecting it would leave the outcome of the
        // entire row unknown.
        let only = request(vec![dimension(1, b"b")], row().unwrap());
        let body = put(&table, &times, &only, None, Format::Summed, 0, false).unwrap();
        let Content::Rows(rows) = Entry::parse(&body).unwrap().content() else {
            panic!("not a put")
        };
        assert_eq!(rows.count(), 0);
        assert_eq!(rejection(&table, &request(vec![], row().unwrap())).0, Code::InvalidDimension);

        let dimensions = vec![dimension(1, b"b")];
        let deletion = pb::DeleteRequest { dimensions, ..Default::default() };
        assert_eq!(
            delete(&table, &deletion, Format::Summed, 0, Level::KNOWN).unwrap_err().code,
            Code::IndexNotFound
        );
    }

    #[test]
    fn a_row_may_have_fewer_columns_than_the_table_or_more() {
        let mut table = table_with_ts_index();
        let values = [Value::Varchar("a".into()), Value::BigInt(7)];
        let row = row::encode(&table.columns, &values).unwrap();
        let before = request(vec![dimension(0, b"a")], row);
        let added = |name: &str, not_null| stela_types::schema::Column {
            name: name.into(),
            kind: stela_types::schema::ColumnType::Int,
            not_null,
        };

        table.columns.push(added("c", false));
        let times = [None, Some(1)];
        assert!(put(&table, &times, &before, None, Format::Summed, 0, false).is_ok());

        let wide: Vec<Value> = values.into_iter().chain([Value::Int(3)]).collect();
        let wide = row::encode(&table.columns, &wide).unwrap();
        assert!(
            put(
                &table_with_ts_index(),
                &times,
                &request(vec![dimension(0, b"a")], wide),
                None,
                Format::Summed,
                0,
                false
            )
            .is_ok()
        );

        // A row must not omit a column that is `NOT NULL`.
        table.columns.push(added("d", true));
        assert!(put(&table, &times, &before, None, Format::Summed, 0, false).is_err());
    }

    /// Returns a row for [`table_with_ts_index`] that is usually valid.
    fn random_row(rng: &mut StdRng) -> pb::Row {
        let text = ["a", "a", "b|c", "-"][rng.random_range(0..4_usize)];
        let values = [Value::Varchar(text.into()), Value::BigInt(rng.random_range(-1..20))];
        let mut value = row::encode(&table_with_ts_index().columns, &values).unwrap();
        if rng.random_bool(0.05) {
            value.truncate(rng.random_range(0..value.len()));
        }

        let mut dimensions = Vec::new();
        for (index, probability) in [(1, 0.03), (0, 0.9), (1, 0.5), (1 << 16, 0.03)] {
            if rng.random_bool(probability) {
                let key = if rng.random_bool(0.03) { "" } else { text };
                dimensions.push(dimension(index, key.as_bytes()));
            }
        }
        pb::Row { time: rng.random(), dimensions, value: value.into() }
    }

    fn random_table(rng: &mut StdRng) -> Table {
        let mut table =
            if rng.random_bool(0.8) { table_with_ts_index() } else { schemaless_table() };
        table.partition_num = rng.random_range(1..3);
        if rng.random_bool(0.3) {
            table.options.replace = Replace::Time;
        }
        for index in &mut table.indexes {
            index.deleted = rng.random_bool(0.15);
            index.escaped = rng.random();
        }
        table
    }

    #[test]
    fn packed_rows_are_accepted_rejected_and_stored_like_messages() {
        let mut outcomes = BTreeSet::new();
        for seed in 0..3000 {
            let rng = &mut StdRng::seed_from_u64(seed);
            let table = random_table(rng);
            let expected = rng.random_bool(0.2).then_some(Expected::Row { ts: 10, hash: 1 });
            let format = if rng.random_bool(0.1) { Format::Plain } else { Format::Summed };
            let encode = |request: &pb::PutRequest| {
                put(&table, &[None, Some(1)], request, expected.as_ref(), format, 9, true)
            };

            let row_count = rng.random_range(0..4_usize);
            let merge = pb::Merge { expected: vec![1, 2], ..Default::default() };
            let messages = pb::PutRequest {
                rows: (0..row_count).map(|_| random_row(rng)).collect(),
                if_absent: rng.random(),
                escapes: rng.random(),
                merge: rng.random_bool(0.2).then(|| Box::new(merge)),
                ..Default::default()
            };
            let outcome = encode(&messages);

            // Any suffix of the rows may be packed.
            for first_packed in 0..row_count {
                let mut packed = messages.clone();
                let suffix = packed.rows.split_off(first_packed);
                packed.packed_rows = Rows::new(&suffix, &[]).pack();
                assert_eq!(unpack(&packed.packed_rows), suffix, "seed {seed}");
                assert_eq!(encode(&packed), outcome, "seed {seed}");
                assert_eq!(Rows::of(&packed).packed_bytes(), Rows::of(&messages).packed_bytes());

                let length = packed.packed_rows.len() - rng.random_range(1..16_usize);
                packed.packed_rows.truncate(length);
                assert_eq!(encode(&packed), Err(Malformed("packed_rows").into()), "seed {seed}");
            }
            outcomes.insert(outcome.map(|body| body[0]).map_err(|refusal| refusal.code as i32));
        }

        // The cases cover six kinds of entries and five error codes.
        assert_eq!(outcomes.len(), 11, "{outcomes:?}");
    }
}
