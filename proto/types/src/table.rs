//! Table definitions in the public client API.
//!
//! Applications written for released versions construct these types field by field, so the types must never gain a
//! field. Stela itself uses the types in [`schema`], which can be extended.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::ids::TableId;
use crate::row::Value;
use crate::schema;
pub use crate::schema::{Ack, Added, Column, ColumnType, Read, Sync, Ttl, TtlKind, limits};

/// The options of a table.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Options {
    /// The replicas that must have a write before it is acknowledged.
    #[serde(default)]
    pub ack: Ack,
    /// The point at which a replica counts a write as stored.
    #[serde(default)]
    pub sync: Sync,
    /// The minimum number of in-sync replicas, at least 1. Writes are rejected while fewer are in sync.
    pub min_insync: u32,
    /// The method by which the leader keeps reads linearizable.
    #[serde(default)]
    pub read: Read,
}

/// An index, which finds rows by key and timestamp.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Index {
    /// The index name, which is unique in the table.
    pub name: String,
    /// The key columns. The list is empty in a schemaless table, where each request supplies the key.
    pub columns: Vec<String>,
    /// The timestamp column, or `None` if the index uses the timestamp in the request.
    pub ts: Option<String>,
    /// The TTL of the rows in this index.
    #[serde(default)]
    pub ttl: Ttl,
    /// Whether the index was deleted. A deleted index keeps its position, but is neither written nor read.
    #[serde(default)]
    pub deleted: bool,
    /// The version and backfill state, if the index was added to an existing table.
    #[serde(default)]
    pub added: Added,
}

/// The definition of a table. A table without columns is schemaless: it stores opaque values with one key each.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Table {
    /// The table ID, which never changes.
    pub tid: TableId,
    /// The name of the database, or an empty string.
    pub db: String,
    /// The table name, which is unique in its database.
    pub name: String,
    /// The columns. The list is empty in a schemaless table.
    pub columns: Vec<Column>,
    /// The indexes. A table has at least one.
    pub indexes: Vec<Index>,
    /// The number of partitions over which the keys are distributed.
    pub partition_num: u32,
    /// The number of replicas of each partition, including the leader.
    pub replica_num: u32,
    /// The table options.
    #[serde(default)]
    pub options: Options,
    /// The Raft index at which the table was created, which identifies the creation (R20).
    #[serde(default)]
    pub created_index: u64,
    /// The number of trailing columns that were added after the table was created. Older rows lack these columns.
    #[serde(default)]
    pub added_columns: u32,
}

impl Default for Options {
    fn default() -> Self {
        (&schema::Options::default()).into()
    }
}

impl Index {
    /// Creates an index over these columns that uses the timestamp in the request and has no TTL.
    #[must_use]
    pub fn new(name: &str, columns: &[&str]) -> Self {
        (&schema::Index::new(name, columns)).into()
    }
}

/// Defines methods that delegate to [`schema::Table`].
macro_rules! delegate {
    ($($name:ident($($arg:ident: $type:ty),*) -> $result:ty;)*) => {$(
        #[doc = concat!("See [`schema::Table::", stringify!($name), "`].")]
        pub fn $name(&self, $($arg: $type),*) -> $result {
            schema::Table::from(self).$name($($arg),*)
        }
    )*};
}

impl Table {
    /// The name of the index of a schemaless table.
    pub const KEY: &str = schema::Table::KEY;

    delegate! {
        has_schema() -> bool;
        first_columns() -> usize;
        column(name: &str) -> Option<usize>;
        first_index() -> Option<usize>;
        version() -> u32;
        index(name: &str) -> Option<usize>;
        time_from_request() -> bool;
        check() -> Result<(), String>;
    }

    /// Creates the definition of a schemaless table. The nameserver assigns the table ID later.
    #[must_use]
    pub fn new(name: &str, partition_num: u32, replica_num: u32) -> Self {
        (&schema::Table::new(name, partition_num, replica_num)).into()
    }

    /// Returns the unescaped key of a row in an index, because this type does not record whether the index is escaped.
    /// Keys that an application passes to an opened table are handled correctly in either case.
    #[must_use]
    pub fn key(&self, index: &Index, values: &[Value]) -> Bytes {
        schema::Table::from(self).key(&index.into(), values)
    }

    /// Returns the indexes that are not deleted, with their positions.
    pub fn live_indexes(&self) -> impl Iterator<Item = (usize, &Index)> {
        self.indexes.iter().enumerate().filter(|(_, index)| !index.deleted)
    }

    /// Returns the index that is being backfilled, with its position. There is at most one.
    #[must_use]
    pub fn filling(&self) -> Option<(usize, &Index)> {
        self.live_indexes().find(|(_, index)| index.added.filling)
    }

    /// Returns the timestamp of a row in an index. Returns `None` if the index uses the timestamp in the request, or if
    /// the value is null or negative.
    #[must_use]
    pub fn time(&self, index: &Index, values: &[Value]) -> Option<u64> {
        schema::Table::from(self).time(&index.into(), values)
    }

    /// Returns the timestamp of a row in `index`, given that the row was found in the index `other` with timestamp
    /// `ts`. Returns `None` if it cannot be derived.
    #[must_use]
    pub fn time_beside(
        &self,
        index: &Index,
        values: &[Value],
        (other, ts): (&Index, u64),
    ) -> Option<u64> {
        schema::Table::from(self).time_beside(&index.into(), values, (&other.into(), ts))
    }
}

impl From<&Options> for schema::Options {
    fn from(options: &Options) -> Self {
        Self {
            ack: options.ack,
            sync: options.sync,
            min_insync: options.min_insync,
            read: options.read,
            ..Self::default()
        }
    }
}

impl From<&schema::Options> for Options {
    fn from(options: &schema::Options) -> Self {
        Self {
            ack: options.ack,
            sync: options.sync,
            min_insync: options.min_insync,
            read: options.read,
        }
    }
}

impl From<&Index> for schema::Index {
    fn from(index: &Index) -> Self {
        Self {
            name: index.name.clone(),
            columns: index.columns.clone(),
            ts: index.ts.clone(),
            ttl: index.ttl,
            deleted: index.deleted,
            added: index.added,
            escaped: false,
            time_unit: None,
        }
    }
}

impl From<&schema::Index> for Index {
    fn from(index: &schema::Index) -> Self {
        Self {
            name: index.name.clone(),
            columns: index.columns.clone(),
            ts: index.ts.clone(),
            ttl: index.ttl,
            deleted: index.deleted,
            added: index.added,
        }
    }
}

impl From<&Table> for schema::Table {
    fn from(table: &Table) -> Self {
        Self {
            stream: None,
            ttl_changed: 0,
            split: None,
            column_sources: schema::ColumnSources::new(),
            tid: table.tid,
            db: table.db.clone(),
            name: table.name.clone(),
            columns: table.columns.clone(),
            indexes: table.indexes.iter().map(Into::into).collect(),
            partition_num: table.partition_num,
            replica_num: table.replica_num,
            options: (&table.options).into(),
            created_index: table.created_index,
            added_columns: table.added_columns,
            hidden: None,
            created: 0,
            before: vec![],
            declared_replicas: 0,
        }
    }
}

impl From<&schema::Table> for Table {
    fn from(table: &schema::Table) -> Self {
        Self {
            tid: table.tid,
            db: table.db.clone(),
            name: table.name.clone(),
            columns: table.columns.clone(),
            indexes: table.indexes.iter().map(Into::into).collect(),
            partition_num: table.partition_num,
            replica_num: table.replica_num,
            options: (&table.options).into(),
            created_index: table.created_index,
            added_columns: table.added_columns,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn client_definition_round_trips_through_the_internal_one() {
        let time = Column { name: "t".into(), kind: ColumnType::Timestamp, not_null: true };
        let ttl = Ttl { kind: TtlKind::AbsOrLat, abs: 1, lat: 2 };
        let added = Added { version: 3, filling: true };
        let index = Index { ts: Some("t".into()), ttl, added, ..Index::new("i", &["t"]) };
        let gone = Index { deleted: true, ..index.clone() };
        let sync = Sync::Interval(4);
        let read = Read::Confirm;
        let table = Table {
            tid: TableId(5),
            db: "db".into(),
            columns: vec![time],
            indexes: vec![gone, index],
            options: Options { ack: Ack::Leader, sync, min_insync: 6, read },
            created_index: 7,
            added_columns: 1,
            ..Table::new("name", 8, 9)
        };

        let schema = schema::Table::from(&table);
        assert_eq!(Table::from(&schema), table);
        assert_eq!((table.index("i"), table.version()), (Some(1), 3));
        assert_eq!(table.time(&table.indexes[1], &[Value::Timestamp(10)]), Some(10));
    }
}
