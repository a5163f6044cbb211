//! Tables as programs define and read them through the client.
//!
//! Programs for released versions build these types field by field, so none of them ever gets another field. Stela
//! itself uses [`schema`], whose types can grow.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::ids::TableId;
use crate::row::Value;
use crate::schema;
pub use crate::schema::{Ack, Added, Column, ColumnType, Read, Sync, Ttl, TtlKind, limits};

/// The options of a table.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Options {
    /// Which replicas must have a write before it is acknowledged.
    #[serde(default)]
    pub ack: Ack,
    /// When a replica counts a write as stored.
    #[serde(default)]
    pub sync: Sync,
    /// The number of replicas that must be in sync, at least 1. With fewer, writes are refused.
    pub min_insync: u32,
    /// How the leader makes sure that its reads are linearizable.
    #[serde(default)]
    pub read: Read,
}

/// An index: it finds rows by key and time.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Index {
    /// Its name, unique in the table.
    pub name: String,
    /// Its key columns. Empty in a table without a schema, where each request has the key.
    pub columns: Vec<String>,
    /// The column with the time. `None`: the time of the request.
    pub ts: Option<String>,
    /// When its records expire.
    #[serde(default)]
    pub ttl: Ttl,
    /// The index was deleted. It keeps its place, but nothing is stored or found in it.
    #[serde(default)]
    pub deleted: bool,
    /// How the index was added, if the table existed before.
    #[serde(default)]
    pub added: Added,
}

/// The definition of a table. Without columns, the table has opaque values with one key each.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Table {
    /// Its number, which never changes.
    pub tid: TableId,
    /// Its database, or an empty string.
    pub db: String,
    /// Its name, unique in its database.
    pub name: String,
    /// Its columns. Empty: the table has no schema.
    pub columns: Vec<Column>,
    /// Its indexes, at least one.
    pub indexes: Vec<Index>,
    /// The number of partitions that its keys are distributed over.
    pub partition_num: u32,
    /// The number of replicas of each partition, including the leader.
    pub replica_num: u32,
    /// Its options.
    #[serde(default)]
    pub options: Options,
    /// The Raft index that created it, which identifies the creation (R20).
    #[serde(default)]
    pub created_index: u64,
    /// The number of columns at the end that were added after the table was created. Older rows end before them.
    #[serde(default)]
    pub added_columns: u32,
}

impl Default for Options {
    fn default() -> Self {
        (&schema::Options::default()).into()
    }
}

impl Index {
    /// An index over these columns, with the time of the request; its records do not expire.
    #[must_use]
    pub fn new(name: &str, columns: &[&str]) -> Self {
        (&schema::Index::new(name, columns)).into()
    }
}

/// Methods that [`schema::Table`] implements.
macro_rules! same {
    ($($name:ident($($arg:ident: $type:ty),*) -> $result:ty;)*) => {$(
        #[doc = concat!("See [`schema::Table::", stringify!($name), "`].")]
        pub fn $name(&self, $($arg: $type),*) -> $result {
            schema::Table::from(self).$name($($arg),*)
        }
    )*};
}

impl Table {
    /// The index of a table without a schema.
    pub const KEY: &str = schema::Table::KEY;

    same! {
        has_schema() -> bool;
        first_columns() -> usize;
        column(name: &str) -> Option<usize>;
        first_index() -> Option<usize>;
        version() -> u32;
        index(name: &str) -> Option<usize>;
        time_from_request() -> bool;
        check() -> Result<(), String>;
    }

    /// A table without a schema, as the nameserver gets it: its number comes later.
    #[must_use]
    pub fn new(name: &str, partition_num: u32, replica_num: u32) -> Self {
        (&schema::Table::new(name, partition_num, replica_num)).into()
    }

    /// The key of a row in an index, without escapes: this type does not say whether the index has them. Keys that a
    /// program gives to a table that it has opened are right in either case.
    #[must_use]
    pub fn key(&self, index: &Index, values: &[Value]) -> Bytes {
        schema::Table::from(self).key(&index.into(), values)
    }

    /// The indexes that are not deleted, each with its position.
    pub fn live_indexes(&self) -> impl Iterator<Item = (usize, &Index)> {
        self.indexes.iter().enumerate().filter(|(_, i)| !i.deleted)
    }

    /// The index that is being filled, with its position. There is at most one.
    #[must_use]
    pub fn filling(&self) -> Option<(usize, &Index)> {
        self.live_indexes().find(|(_, i)| i.added.filling)
    }

    /// The time of a row in an index, from its values. `None`: the index uses the time of the request, or the value is
    /// null.
    #[must_use]
    pub fn time(&self, index: &Index, values: &[Value]) -> Option<u64> {
        schema::Table::from(self).time(&index.into(), values)
    }

    /// The time of a row in an index, if the row was found in another index with the time that it has there.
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
    fn from(o: &Options) -> Self {
        Self { ack: o.ack, sync: o.sync, min_insync: o.min_insync, read: o.read, ..Self::default() }
    }
}

impl From<&schema::Options> for Options {
    fn from(o: &schema::Options) -> Self {
        Self { ack: o.ack, sync: o.sync, min_insync: o.min_insync, read: o.read }
    }
}

impl From<&Index> for schema::Index {
    fn from(i: &Index) -> Self {
        Self {
            name: i.name.clone(),
            columns: i.columns.clone(),
            ts: i.ts.clone(),
            ttl: i.ttl,
            deleted: i.deleted,
            added: i.added,
            escaped: false,
            time_unit: None,
        }
    }
}

impl From<&schema::Index> for Index {
    fn from(i: &schema::Index) -> Self {
        Self {
            name: i.name.clone(),
            columns: i.columns.clone(),
            ts: i.ts.clone(),
            ttl: i.ttl,
            deleted: i.deleted,
            added: i.added,
        }
    }
}

impl From<&Table> for schema::Table {
    fn from(t: &Table) -> Self {
        Self {
            tid: t.tid,
            db: t.db.clone(),
            name: t.name.clone(),
            columns: t.columns.clone(),
            indexes: t.indexes.iter().map(Into::into).collect(),
            partition_num: t.partition_num,
            replica_num: t.replica_num,
            options: (&t.options).into(),
            created_index: t.created_index,
            added_columns: t.added_columns,
            hidden: None,
            created: 0,
            before: vec![],
        }
    }
}

impl From<&schema::Table> for Table {
    fn from(t: &schema::Table) -> Self {
        Self {
            tid: t.tid,
            db: t.db.clone(),
            name: t.name.clone(),
            columns: t.columns.clone(),
            indexes: t.indexes.iter().map(Into::into).collect(),
            partition_num: t.partition_num,
            replica_num: t.replica_num,
            options: (&t.options).into(),
            created_index: t.created_index,
            added_columns: t.added_columns,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_definition_is_the_same_for_programs_and_for_stela() {
        let time = Column { name: "t".into(), kind: ColumnType::Timestamp, not_null: true };
        let ttl = Ttl { kind: TtlKind::AbsOrLat, abs: 1, lat: 2 };
        let added = Added { version: 3, filling: true };
        let index = Index { ts: Some("t".into()), ttl, added, ..Index::new("i", &["t"]) };
        let gone = Index { deleted: true, ..index.clone() };
        let (sync, read) = (Sync::Interval(4), Read::Confirm);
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
