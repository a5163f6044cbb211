//! Converts saved rows for a table whose columns and indexes may differ from the saved ones.

use anyhow::{Result, ensure};
use bytes::Bytes;
use stela_engine::entry::hash;
use stela_types::row::{self, Value};
use stela_types::schema::{Index, Table, limits};

use crate::admin::lost::replay::{IndexEntry, RowKey, SavedRow};

/// A row as the target table stores it.
pub(super) struct MappedRow {
    /// The time in the indexes that have no time column.
    pub time: u64,
    pub value: Bytes,
    /// The row's entry in each index, with the number of copies that the index must have.
    pub entries: Vec<(IndexEntry, u64)>,
    /// The entries that it would have in the dropped indexes, through which it may have been deleted.
    pub dropped_entries: Vec<IndexEntry>,
}

/// Matches columns by name, and indexes by their columns.
pub(super) struct Mapping<'a> {
    source: &'a Table,
    target: &'a Table,
    /// For each index of the target, the saved index with the same keys and times.
    source_indexes: Vec<Option<u32>>,
    /// For each saved column, the target's column, if it has one.
    target_columns: Vec<Option<usize>>,
    /// Whether the saved columns are a prefix of the target's, so that rows need no conversion.
    is_prefix: bool,
}

impl<'a> Mapping<'a> {
    /// Fails if the target cannot take rows of the source without losing some of them.
    pub(super) fn new(source: &'a Table, target: &'a Table) -> Result<Self> {
        let source_indexes: Vec<_> =
            target.indexes.iter().map(|index| source_index(source, index)).collect();

        let name = target.full_name();
        let remedy = "use a new table with --table NAME --create, or stela lost export";
        ensure!(
            source.has_schema() == target.has_schema(),
            "only one of table {name} and the saved table has a schema: {remedy}"
        );
        let replaces_alike = source.options.replace == target.options.replace
            && source_indexes.first() == Some(&Some(0));
        ensure!(
            target.options.replace.is_nothing() || replaces_alike,
            "table {name} would replace rows that the saved table kept apart: {remedy}"
        );

        let columns: Vec<_> = source
            .columns
            .iter()
            .map(|column| target_column(source, target, &column.name))
            .collect();
        let is_prefix = target.columns.starts_with(&source.columns)
            && (0..).zip(&columns).all(|(position, column)| *column == Some(position));
        Ok(Self { source, target, source_indexes, target_columns: columns, is_prefix })
    }

    /// Converts a row, and adds the keys that the file lacks. Returns `None` if the row does not fit the target.
    pub(super) fn map(&self, row: &SavedRow) -> Option<MappedRow> {
        let (value, values) = self.convert(&row.value)?;
        let value_hash = content_hash(self.target, &value);
        let request_time = self.request_time(row);
        let least_copies = row.surviving_keys().map(|key| key.copies).min()?;

        let mut entries = Vec::new();
        for (number, index) in self.target.live_indexes() {
            let source_key =
                row.keys.iter().find(|key| Some(key.entry.index) == self.source_indexes[number]);
            if source_key.is_some_and(|key| key.is_deleted) {
                continue;
            }

            // An index omits a row that has no valid key or no time in it.
            let saved = source_key.filter(|key| key.is_saved);
            let Some(key) = self.key_in(index, saved, &values) else { continue };
            if !(1..=limits::KEY).contains(&key.len()) {
                continue;
            }
            let ts =
                if index.ts.is_some() { self.target.time(index, &values) } else { request_time };
            let Some(ts) = ts else { continue };

            let Ok(number) = u32::try_from(number) else { continue };
            let copies = saved.map_or(least_copies, |key| key.copies);
            entries.push((IndexEntry { index: number, key, ts, value_hash }, copies));
        }

        if entries.is_empty() {
            return None;
        }

        let dropped = (0..)
            .zip(&self.target.indexes)
            .filter(|(_, index)| index.deleted && self.target.has_schema());
        let dropped_entries = dropped.filter_map(|(number, index)| {
            let ts =
                if index.ts.is_some() { self.target.time(index, &values) } else { request_time }?;
            Some(IndexEntry { index: number, key: self.target.key(index, &values), ts, value_hash })
        });
        let dropped_entries = dropped_entries.collect();
        Some(MappedRow { time: request_time.unwrap_or(0), value, entries, dropped_entries })
    }

    /// Returns a row's key in an index of the target. Without a schema, only a saved key can be used.
    fn key_in(&self, index: &Index, saved: Option<&RowKey>, values: &[Value]) -> Option<Bytes> {
        if !self.target.has_schema() {
            return saved.map(|key| key.entry.key.clone());
        }

        // The saved key is reused unless the target escapes keys differently.
        if let Some(RowKey { entry, .. }) = saved
            && self.source.indexes[entry.index as usize].escaped == index.escaped
        {
            return Some(entry.key.clone());
        }
        Some(self.target.key(index, values))
    }

    /// Returns the time for the indexes without a time column, or `None` if only another saved entry has it.
    fn request_time(&self, row: &SavedRow) -> Option<u64> {
        let mut untimed =
            self.source.live_indexes().filter(|(_, index)| index.ts.is_none()).peekable();
        let key_in = |number| row.keys.iter().find(|key| key.entry.index as usize == number);
        if untimed.peek().is_some() {
            return untimed.find_map(|(number, _)| key_in(number)).map(|key| key.entry.ts);
        }

        let (number, first) = self.source.live_indexes().next()?;
        let key = key_in(number)?;
        Some(first.retention().unit.to_millis(key.entry.ts))
    }

    /// Returns the bytes and the values of a row in the target, or `None` if a value would be lost or rejected.
    fn convert(&self, saved: &Bytes) -> Option<(Bytes, Vec<Value>)> {
        let columns = &self.target.columns;
        if columns.is_empty() {
            return Some((saved.clone(), Vec::new()));
        }

        if self.is_prefix {
            let values = row::decode(columns, saved).ok()?;
            let lacks_value = columns
                .iter()
                .zip(&values)
                .any(|(column, value)| column.not_null && *value == Value::Null);
            let is_too_wide = row::columns_of(saved).is_some_and(|count| count > columns.len());
            if lacks_value || is_too_wide {
                return None;
            }
            return Some((saved.clone(), values));
        }

        // The target may lack a column only if the row has no value in it.
        let saved_values = row::decode(&self.source.columns, saved).ok()?;
        let mut values = vec![Value::Null; columns.len()];
        for (value, &column) in saved_values.into_iter().zip(&self.target_columns) {
            if value != Value::Null {
                let position = column?;
                values[position] = value;
            }
        }

        let bytes = row::encode(columns, &values).ok()?;
        Some((bytes.into(), values))
    }
}

/// Returns the saved index with the keys and times of `index`. It prefers a live one, and then one of the same name.
fn source_index(source: &Table, index: &Index) -> Option<u32> {
    let equivalent = (0..)
        .zip(&source.indexes)
        .filter(|(_, saved)| saved.columns == index.columns && saved.ts == index.ts);
    let best = equivalent.max_by_key(|(_, saved)| (!saved.deleted, saved.name == index.name));
    best.map(|(number, _)| number)
}

/// Returns the target's column for a saved one. Two tables may have different names for the column of a tag or a field.
fn target_column(saved: &Table, target: &Table, name: &str) -> Option<usize> {
    let Some(source) = saved.column_sources.get(name) else { return target.column(name) };
    match target.column_sources.iter().find(|(_, other)| *other == source) {
        Some((name, _)) => target.column(name),
        None => target.column(name).filter(|_| !target.column_sources.contains_key(name)),
    }
}

/// Hashes a row so that it does not matter how many columns the table had when the row was written.
pub(super) fn content_hash(table: &Table, value: &[u8]) -> u64 {
    let columns = &table.columns;
    if columns.is_empty() || row::columns_of(value).is_some_and(|count| count >= columns.len()) {
        return hash(value);
    }
    let widened = row::decode(columns, value).and_then(|values| row::encode(columns, &values));
    hash(widened.as_deref().unwrap_or(value))
}
