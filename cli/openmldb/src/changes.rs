//! What the entries of a running table change, one after the other.
//!
//! As in [`rows`](crate::rows), only the first index counts.

use bytes::Bytes;
use prost::Message as _;

use crate::entry::Entry;
use crate::record::Record;
use crate::row::RowError;
use crate::rows::Row;
use crate::shape::Shape;
use crate::survey::Table;

/// What an entry changes.
#[derive(Clone, Debug, PartialEq)]
pub enum Change {
    /// A row more.
    Put(Row),
    /// Rows are gone that were put before.
    Delete(Range),
    /// It concerns other indexes only.
    Nothing,
}

/// Which rows are deleted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Range {
    /// The key under the first index, as OpenMLDB writes it; `None`: all keys of the partition.
    pub key: Option<Bytes>,
    /// The newest time, itself included; `None`: there is no upper end.
    pub newest: Option<u64>,
    /// The oldest time, itself excluded; `None`: there is no lower end.
    pub oldest: Option<u64>,
}

/// Reads the entries of a table.
pub struct Changes {
    shape: Shape,
    plain: bool,
    /// The time column of the first index.
    time: Option<String>,
}

impl Changes {
    /// For the columns and indexes that the table has now.
    #[must_use]
    pub fn new(table: &Table) -> Self {
        let time = table.indexes.first().and_then(|index| index.time.clone());
        Self { shape: Shape::new(table), plain: table.columns.is_empty(), time }
    }

    /// What an entry changes.
    ///
    /// # Errors
    /// It puts a row that cannot be read. With [`RowError::Version`], the table has got columns since.
    pub fn of(&self, entry: &Entry) -> Result<Change, RowError> {
        let bytes = Bytes::from(entry.encode_to_vec());
        let Some(record) = Record::parse(&bytes) else { return Err(RowError::Bytes) };
        let key = self.shape.key(&record);
        if !record.delete {
            let row = key.map(|_| self.shape.row(&bytes, &record));
            return Ok(row.transpose()?.map_or(Change::Nothing, Change::Put));
        }
        let all =
            !record.keyed && !self.plain && entry.time_column.as_deref() == self.time.as_deref();
        if key.is_none() && !all {
            return Ok(Change::Nothing);
        }
        let key = key.map(|key| bytes.slice_ref(key));
        Ok(Change::Delete(Range { key, newest: entry.time, oldest: entry.after }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::entry::{DELETE, Dimension};
    use crate::schema::{Column, Index, Kind, Ttl};

    fn changes() -> Changes {
        let column = |name: &str, kind| Column { name: name.into(), kind, not_null: false };
        let index = |name: &str, time: Option<&str>| Index {
            name: name.into(),
            columns: vec!["n".into()],
            time: time.map(str::to_owned),
            ttl: Ttl::default(),
            dropped: false,
        };
        Changes::new(&Table {
            db: String::new(),
            name: "t".into(),
            tid: 1,
            columns: vec![column("n", Kind::BigInt)],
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
        let Ok(Change::Put(put)) = changes.of(&entry(None, &[1, 0], &row(1))) else { panic!() };
        assert_eq!((put.log_index, put.put), (9, 50));
        assert_eq!(changes.of(&entry(None, &[1], &row(1))), Ok(Change::Nothing));
        assert_eq!(changes.of(&entry(None, &[0], &row(2))), Err(RowError::Version(2)));
        let range = Range { key: Some("7".into()), newest: Some(50), oldest: None };
        assert_eq!(changes.of(&entry(Some(DELETE), &[0], b"")), Ok(Change::Delete(range.clone())));
        assert_eq!(changes.of(&entry(Some(DELETE), &[1], b"")), Ok(Change::Nothing));
        // Without a key, it concerns the indexes with its time column.
        let all = |column: Option<&str>| Entry {
            time_column: column.map(str::to_owned),
            ..entry(Some(DELETE), &[], b"")
        };
        let whole = Range { key: None, ..range };
        assert_eq!(changes.of(&all(Some("n"))), Ok(Change::Delete(whole)));
        assert_eq!(changes.of(&all(None)), Ok(Change::Nothing));
    }
}
