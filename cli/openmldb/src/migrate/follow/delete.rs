//! Applies OpenMLDB deletes to a Stela table.

use std::collections::BTreeSet;

use crate::changes::DeleteRange;
use anyhow::{Result, bail, ensure};
use bytes::Bytes;
use chrono::{Datelike as _, NaiveDate, TimeDelta};
use stela_client::{Client, Deletion, Range as Times, ReadFrom, TableHandle};
use stela_types::route::partition_of;
use stela_types::row::Value;
use stela_types::schema::{ColumnType, Table};

use super::super::compare::{Tally, row_checksum};
use super::super::strings::{self, FallbackEncoding};

/// OpenMLDB's markers for null and for the empty string in a key.
const NULL_MARKER: &str = "!N@U#L$L%";
const EMPTY_MARKER: &str = "!@#$%";
/// The maximum number of ways in which a key may split into columns.
const MAX_KEY_SPLITS: usize = 1000;
/// The number of rows fetched per request.
const PAGE_ROWS: u32 = 1000;

/// Returns the Stela keys that correspond to the key of a delete. OpenMLDB joins columns with `|` without escaping, so
/// one of its keys can map to several.
///
/// # Errors
/// Fails if the delete cannot be reproduced in Stela.
pub(super) fn matching_keys(
    schema: &Table,
    range: &DeleteRange,
    fallback: FallbackEncoding,
) -> Result<Vec<Bytes>> {
    // A scan treats an upper bound of 0 as unlimited, so the affected rows could not be tallied.
    if range.newest == Some(0) {
        bail!("it deletes rows with the time 0: delete them in Stela, too");
    }

    let Some(key) = &range.key else { return Ok(vec![]) };
    let Some(index) = schema.first_index().map(|i| &schema.indexes[i]) else { return Ok(vec![]) };
    if index.columns.is_empty() {
        return Ok(vec![key.clone()]);
    }

    let kinds =
        index.columns.iter().filter_map(|name| Some(schema.columns[schema.column(name)?].kind));
    let kinds: Vec<ColumnType> = kinds.collect();
    let mut splits = Vec::new();
    split_key(&kinds, key, fallback, &mut Vec::new(), &mut splits);
    if splits.is_empty() && strings::decode_text(key, fallback).is_none() {
        bail!("its key is {}", strings::decode_error_text(fallback));
    }
    if splits.len() > MAX_KEY_SPLITS {
        bail!("its key can be split into columns in too many ways");
    }

    Ok(splits.iter().map(|texts| schema.key_of(index, texts).0).collect())
}

/// Collects every way to split `key` into columns of the given types. With two string columns, `a|b|c` is either `a`
/// and `b|c`, or `a|b` and `c`. `prefix` holds the columns that the recursion has already split off.
fn split_key(
    kinds: &[ColumnType],
    key: &[u8],
    fallback: FallbackEncoding,
    prefix: &mut Vec<Option<String>>,
    splits: &mut Vec<Vec<Option<String>>>,
) {
    let Some((kind, rest)) = kinds.split_first() else { return };
    if splits.len() > MAX_KEY_SPLITS {
        return;
    }

    // The last column takes the rest of the key.
    if rest.is_empty() {
        if let Some(value) =
            strings::decode_text(key, fallback).and_then(|text| parse_key_column(*kind, &text))
        {
            splits.push(prefix.iter().cloned().chain([value]).collect());
        }
        return;
    }

    // Each `|` may be the end of this column or a part of its value.
    for (i, _) in key.iter().enumerate().filter(|(_, byte)| **byte == b'|') {
        let text = strings::decode_text(&key[..i], fallback);
        let Some(value) = text.and_then(|text| parse_key_column(*kind, &text)) else { continue };
        prefix.push(value);
        split_key(rest, &key[i + 1..], fallback, prefix, splits);
        prefix.pop();
    }
}

/// Converts one column of an OpenMLDB key to its text in a Stela key. Returns `None` if it is not a valid value of the
/// type, and `Some(None)` for null.
fn parse_key_column(kind: ColumnType, text: &str) -> Option<Option<String>> {
    if text == NULL_MARKER {
        return Some(None);
    }

    let text = match kind {
        ColumnType::Varchar if text == EMPTY_MARKER => String::new(),
        ColumnType::Varchar => text.to_owned(),
        ColumnType::Date => {
            // OpenMLDB packs a date as `(year - 1900) << 16 | (month - 1) << 8 | day`.
            let date: u32 = text.parse().ok()?;
            let year = i32::try_from(date >> 16).ok()? + 1900;
            let date = NaiveDate::from_ymd_opt(year, (date >> 8 & 0xff) + 1, date & 0xff)?;
            let days = date.signed_duration_since(NaiveDate::default()).num_days();
            Value::Date(i32::try_from(days).ok()?).text()
        }
        // Only a string can contain the separator.
        _ if text.contains('|') => return None,
        ColumnType::Bool
        | ColumnType::SmallInt
        | ColumnType::Int
        | ColumnType::BigInt
        | ColumnType::Float
        | ColumnType::Double
        | ColumnType::Timestamp => text.to_owned(),
    };
    Some(Some(text))
}

/// Returns the keys that have rows in the time range and belong to OpenMLDB partition `pid`.
pub(super) async fn keys_of_partition(
    client: &Client,
    table: &TableHandle,
    range: &DeleteRange,
    pid: u32,
) -> Result<Vec<Bytes>> {
    // The table was created with the partitions of OpenMLDB, but may have split since.
    let source_partitions = table.schema().partitioning().initial();
    let mut keys = BTreeSet::new();
    for part in 0..table.schema().partition_num {
        let mut cursor = Bytes::new();
        loop {
            let page = client.traverse(table, part, table.first_index(), PAGE_ROWS, cursor).await?;
            for (key, time, value) in page.rows {
                let is_in_range = range.newest.is_none_or(|newest| time <= newest)
                    && range.oldest.is_none_or(|oldest| time > oldest);
                if !is_in_range || keys.contains(&key) {
                    continue;
                }

                // OpenMLDB encodes keys differently, so a row may be in another partition there.
                let source_key = openmldb_key(table.schema(), &table.decode(&value)?);
                if partition_of(&source_key, source_partitions).0 == pid {
                    keys.insert(key);
                }
            }

            match page.next {
                Some(next) => cursor = next,
                None => break,
            }
        }
    }
    Ok(keys.into_iter().collect())
}

/// Returns the key that OpenMLDB uses for a row in the first index.
fn openmldb_key(schema: &Table, row: &[Value]) -> Vec<u8> {
    let index = schema.first_index().map(|i| &schema.indexes[i]);
    let columns = index.into_iter().flat_map(|index| &index.columns);
    let values = columns.filter_map(|name| row.get(schema.column(name)?));

    let text = |value: &Value| match value {
        Value::Null => NULL_MARKER.to_owned(),
        Value::Varchar(text) if text.is_empty() => EMPTY_MARKER.to_owned(),
        Value::Date(days) => {
            let date = NaiveDate::default() + TimeDelta::days((*days).into());
            let year = u32::try_from(date.year() - 1900).unwrap_or(0);
            (year << 16 | date.month0() << 8 | date.day()).to_string()
        }
        other => other.text(),
    };
    values.map(text).collect::<Vec<_>>().join("|").into_bytes()
}

/// Returns the count and checksum of the rows that a delete will remove.
pub(super) async fn tally_rows(
    client: &Client,
    table: &TableHandle,
    keys: &[Bytes],
    range: &DeleteRange,
) -> Result<Tally> {
    let mut tally = Tally::default();
    for key in keys {
        let newest = range.newest.unwrap_or(0);
        let oldest = range.oldest.unwrap_or(0);
        let mut times = Times { st: newest, et: oldest, limit: PAGE_ROWS, ..Times::default() };
        loop {
            let page =
                client.scan(table, table.first_index(), key, times, ReadFrom::Leader).await?;
            for (time, value) in &page.rows {
                tally.rows += 1;
                tally.sum = tally.sum.wrapping_add(row_checksum(table, key, *time, value));
            }

            // The next page starts at the last time, and skips the rows of that time that are already counted.
            let Some((last, _)) = page.rows.last().filter(|_| !page.finished) else { break };
            ensure!(*last > 0, "there are too many rows with the time 0");
            let same_time = page.rows.iter().rev().take_while(|(time, _)| time == last).count();
            let skipped = if times.st == *last { times.skip } else { 0 };
            times = Times { st: *last, skip: skipped + u32::try_from(same_time)?, ..times };
        }
    }
    Ok(tally)
}

/// Deletes the rows of `keys` in the time range.
pub(super) async fn delete_rows(
    client: &Client,
    table: &TableHandle,
    keys: &[Bytes],
    range: &DeleteRange,
) -> Result<()> {
    let deletion = Deletion { newest: range.newest, oldest: range.oldest, only_there: false };
    for key in keys {
        client.delete(table, table.first_index(), key, deletion).await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use stela_types::schema::{Column, Index};

    use super::*;

    fn schema(kinds: &[ColumnType]) -> Table {
        let names: Vec<String> = (0..kinds.len()).map(|at| format!("c{at}")).collect();
        let names: Vec<&str> = names.iter().map(String::as_str).collect();
        let column = |(name, kind): (&&str, &_)| Column {
            name: (*name).into(),
            kind: *kind,
            not_null: false,
        };
        Table {
            columns: names.iter().zip(kinds).map(column).collect(),
            indexes: vec![Index { escaped: true, ..Index::new("i", &names) }],
            ..Table::new("t", 1, 1)
        }
    }

    fn found(kinds: &[ColumnType], key: impl Into<Bytes>) -> Vec<String> {
        let schema = schema(kinds);
        let range = DeleteRange { key: Some(key.into()), newest: None, oldest: None };
        let keys = matching_keys(&schema, &range, Some(encoding_rs::GBK)).unwrap();
        keys.iter().map(|key| String::from_utf8_lossy(key).into_owned()).collect()
    }

    #[test]
    fn every_split_of_a_key_is_found() {
        use ColumnType::{BigInt, Date, Varchar};
        assert_eq!(found(&[Varchar], "a|b"), ["a|b"]);
        assert_eq!(found(&[Varchar], "!N@U#L$L%"), ["-"]);
        assert_eq!(found(&[Varchar], "!@#$%"), [r"\"]);
        assert_eq!(found(&[Varchar, BigInt], "a|b|7"), [r"a\|b|7"]);
        assert_eq!(found(&[Varchar, Varchar], "a|b|c"), [r"a|b\|c", r"a\|b|c"]);
        assert_eq!(found(&[Date], "8126749"), ["2024-02-29"]);
        assert!(found(&[Date], "2024-2-29").is_empty());
        // In GBK, the second byte of some characters equals `|`.
        assert_eq!(found(&[Varchar, BigInt], &b"\x81|\xb1\xb1|7"[..]), ["\u{4e85}\u{5317}|7"]);
    }

    #[test]
    fn the_key_of_openmldb_is_made_from_a_row() {
        let kinds =
            [ColumnType::Varchar, ColumnType::Date, ColumnType::BigInt, ColumnType::Varchar];
        let row = [
            Value::Varchar("a|b".into()),
            Value::Date(19782),
            Value::Null,
            Value::Varchar(String::new()),
        ];
        assert_eq!(openmldb_key(&schema(&kinds), &row), b"a|b|8126749|!N@U#L$L%|!@#$%");
    }
}
