//! Decodes the entries of a table to rows, and selects the deletes that affect the first index.

use bytes::Bytes;

use crate::deletes::DeleteSet;
use crate::record::Record;
use crate::row::{self, Row, RowError, Value};
use crate::schema::Column;
use crate::table::Table;

/// The number of possible schema versions. A row stores its version in one byte.
const VERSION_COUNT: usize = 256;

pub(crate) struct RowDecoder {
    columns: Vec<Column>,
    /// The number of columns in each schema version.
    counts: Vec<Option<usize>>,
    compressed: bool,
    /// The time column of the first index.
    time: Option<String>,
    time_position: Option<usize>,
    /// Whether rows never expire in the first index.
    pub(crate) forever: bool,
}

impl RowDecoder {
    pub(crate) fn new(table: &Table) -> Self {
        let mut counts = vec![None; VERSION_COUNT];
        counts[1] = Some(table.first_columns);
        for version in &table.versions {
            counts[usize::from(version.id)] = Some(version.columns);
        }

        let first_index = table.indexes.first();
        let time = first_index.and_then(|index| index.time.clone());
        Self {
            columns: table.columns.clone(),
            counts,
            compressed: table.compressed,
            time_position: time
                .as_ref()
                .and_then(|name| table.columns.iter().position(|column| column.name == *name)),
            time,
            forever: first_index.is_some_and(|index| index.ttl.is_forever()),
        }
    }

    /// Creates a decoder for a table whose first index has no time column.
    #[cfg(any(test, feature = "fuzz"))]
    pub(crate) fn from_columns(columns: Vec<Column>, compressed: bool) -> Self {
        let counts = vec![Some(columns.len()); VERSION_COUNT];
        Self { columns, counts, compressed, time: None, time_position: None, forever: true }
    }

    /// Returns the key in the first index, or `None` if the entry is not in that index.
    pub(crate) fn key<'a>(&self, record: &Record<'a>) -> Option<&'a [u8]> {
        let is_schemaless = self.columns.is_empty() && !record.keyed;
        if is_schemaless { Some(record.key) } else { record.first_index_key }
    }

    /// Adds a delete if it affects the first index. Returns `false` if the set is full; see [`DeleteSet::add`].
    pub(crate) fn collect_delete(&self, record: &Record<'_>, deletes: &mut DeleteSet) -> bool {
        // The exclusive lower bound becomes an inclusive one. If that overflows, the delete selects nothing.
        let from = record.after.map_or(Some(0), |after| after.checked_add(1));
        let Some(from) = from else { return true };
        let until = record.time.unwrap_or(u64::MAX);

        // A delete without a key affects the first index only if it names that index's time column.
        let key = self.key(record);
        let covers_all_keys = !record.keyed
            && !self.columns.is_empty()
            && record.time_column == self.time.as_ref().map(String::as_bytes);
        if key.is_none() && !covers_all_keys {
            return true;
        }
        deletes.add(key, from, until, record.log_index)
    }

    /// Returns the time of a row in the first index.
    pub(crate) fn time(&self, row: &Row) -> u64 {
        match self.time_position.and_then(|i| row.values.get(i)) {
            Some(Value::BigInt(time) | Value::Timestamp(time)) => time.cast_unsigned(),
            Some(_) => 0,
            None => row.inserted_at,
        }
    }

    pub(crate) fn row(&self, bytes: &Bytes, record: &Record<'_>) -> Result<Row, RowError> {
        let value = if self.compressed {
            decompress_snappy(record.value)?
        } else {
            bytes.slice_ref(record.value)
        };

        let mut row = Row {
            log_index: record.log_index,
            inserted_at: record.time.unwrap_or(0),
            key: Bytes::new(),
            value: Bytes::new(),
            values: Vec::new(),
        };

        if self.columns.is_empty() {
            row.key = bytes.slice_ref(record.key);
            row.value = value;
        } else {
            let version = row::version(&value)?;
            let count = self.counts[usize::from(version)].ok_or(RowError::Version(version))?;
            row.values = row::decode(&self.columns, count, &value)?;
        }
        Ok(row)
    }
}

/// Decompresses Snappy data. Three bytes expand to at most 64, so a claimed size of more than 32 times the input is
/// corrupt, and is rejected before memory is allocated for it.
fn decompress_snappy(packed: &[u8]) -> Result<Bytes, RowError> {
    let len = snap::raw::decompress_len(packed).map_err(|_| RowError::Compressed)?;
    if len > packed.len().saturating_mul(32) {
        return Err(RowError::Compressed);
    }
    snap::raw::Decoder::new()
        .decompress_vec(packed)
        .map(Bytes::from)
        .map_err(|_| RowError::Compressed)
}
