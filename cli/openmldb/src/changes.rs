//! Converts the log entries of a live table to row changes.
//!
//! As in [`rows`](crate::rows), only the first index is considered.

use bytes::Bytes;
use prost::Message as _;

use crate::entry::Entry;
use crate::record::Record;
use crate::row::RowError;
use crate::row_decoder::RowDecoder;
use crate::rows::Row;
use crate::survey::Table;

/// The effect of one log entry.
#[derive(Clone, Debug, PartialEq)]
pub enum Change {
    /// A row is inserted.
    Put(Row),
    /// Rows that were inserted earlier are deleted.
    Delete(DeleteRange),
    /// The entry affects only other indexes.
    Nothing,
}

/// The rows that a delete removes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeleteRange {
    /// The key in the first index, in OpenMLDB's encoding. `None` means all keys of the partition.
    pub key: Option<Bytes>,
    /// The inclusive upper bound on the time, if any.
    pub newest: Option<u64>,
    /// The exclusive lower bound on the time, if any.
    pub oldest: Option<u64>,
}

/// Decodes the log entries of one table.
pub struct ChangeDecoder {
    decoder: RowDecoder,
    is_schemaless: bool,
    /// The time column of the first index.
    time: Option<String>,
}

impl ChangeDecoder {
    /// Creates a decoder for the table's current columns and indexes.
    #[must_use]
    pub fn new(table: &Table) -> Self {
        let time = table.indexes.first().and_then(|index| index.time.clone());
        Self { decoder: RowDecoder::new(table), is_schemaless: table.columns.is_empty(), time }
    }

    /// Returns the change that `entry` makes.
    ///
    /// # Errors
    /// Fails if the entry puts a row that cannot be decoded. [`RowError::Version`] means that columns were added after
    /// the decoder was created.
    pub fn decode_entry(&self, entry: &Entry) -> Result<Change, RowError> {
        let bytes = Bytes::from(entry.encode_to_vec());
        let Some(record) = Record::parse(&bytes) else { return Err(RowError::Bytes) };
        let key = self.decoder.key(&record);

        if !record.delete {
            if key.is_none() {
                return Ok(Change::Nothing);
            }
            return self.decoder.row(&bytes, &record).map(Change::Put);
        }

        // A delete without a key affects the first index only if it names that index's time column.
        let covers_all_keys = !record.keyed
            && !self.is_schemaless
            && entry.time_column.as_deref() == self.time.as_deref();
        if key.is_none() && !covers_all_keys {
            return Ok(Change::Nothing);
        }

        let key = key.map(|key| bytes.slice_ref(key));
        Ok(Change::Delete(DeleteRange { key, newest: entry.time, oldest: entry.after }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::entry::{DELETE, Dimension};
    use crate::schema::{Column, DataType, Index, Ttl};

    fn changes() -> ChangeDecoder {
        let column = |name: &str, kind| Column { name: name.into(), kind, not_null: false };
        let index = |name: &str, time: Option<&str>| Index {
            name: name.into(),
            columns: vec!["n".into()],
            time: time.map(str::to_owned),
            ttl: Ttl::default(),
            dropped: false,
        };
        ChangeDecoder::new(&Table {
            db: String::new(),
            name: "t".into(),
            tid: 1,
            columns: vec![column("n", DataType::BigInt)],
            first_columns: 1,
            versions: vec![],
            indexes: vec![index("first", Some("n")), index("second", None)],
            compressed: false,
            partitions: 1,
            replicas: 1,
            unsupported: None,
            parts: vec![],
            differences: vec![],
            defaults: vec![],
        })
    }

    fn entry(method: Option<u32>, indexes: &[u32], value: &[u8]) -> Entry {
        let dimension = |index: &u32| Dimension { key: "7".into(), index: *index };
        Entry {
            log_index: 9,
            value: value.to_vec().into(),
            time: Some(50),
            dimensions: indexes.iter().map(dimension).collect(),
            method,
            ..Entry::default()
        }
    }

    #[test]
    fn only_the_first_index_counts() {
        let row = |version| [&[1, version, 15, 0, 0, 0, 0xfe, 7][..], &[0; 7]].concat();
        let changes = changes();

        let Ok(Change::Put(put)) = changes.decode_entry(&entry(None, &[1, 0], &row(1))) else {
            panic!()
        };
        assert_eq!((put.log_index, put.inserted_at), (9, 50));
        assert_eq!(changes.decode_entry(&entry(None, &[1], &row(1))), Ok(Change::Nothing));
        assert_eq!(changes.decode_entry(&entry(None, &[0], &row(2))), Err(RowError::Version(2)));

        let range = DeleteRange { key: Some("7".into()), newest: Some(50), oldest: None };
        assert_eq!(
            changes.decode_entry(&entry(Some(DELETE), &[0], b"")),
            Ok(Change::Delete(range.clone()))
        );
        assert_eq!(changes.decode_entry(&entry(Some(DELETE), &[1], b"")), Ok(Change::Nothing));

        // A delete without a key applies to the indexes with its time column.
        let keyless_delete = |column: Option<&str>| Entry {
            time_column: column.map(str::to_owned),
            ..entry(Some(DELETE), &[], b"")
        };
        let all_keys = DeleteRange { key: None, ..range };
        assert_eq!(changes.decode_entry(&keyless_delete(Some("n"))), Ok(Change::Delete(all_keys)));
        assert_eq!(changes.decode_entry(&keyless_delete(None)), Ok(Change::Nothing));
    }
}
