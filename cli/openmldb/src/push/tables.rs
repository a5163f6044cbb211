//! The messages in which a nameserver describes tables, and what they mean.

use crate::schema::SchemaVersion;
use crate::schema::{Column, Index, Kind, Ttl, TtlKind};
use crate::survey::Table;

/// The service of a nameserver.
pub const NAMESERVER: &str = "openmldb.nameserver.NameServer";
/// Asks for tables: [`ShowTable`], answered by [`Shown`].
pub const SHOW_TABLE: &str = "ShowTable";
/// The code in the answer of a nameserver that does not lead.
pub const NOT_LEADER: i32 = 300;

/// The databases of OpenMLDB itself.
const SYSTEM: [&str; 3] = ["__INTERNAL_DB", "INFORMATION_SCHEMA", "__PRE_AGG_DB"];

/// Which tables are wanted. Without a name, those without a database are among them.
#[derive(Clone, PartialEq, prost::Message)]
pub struct ShowTable {
    /// Only the table with this name.
    #[prost(string, optional, tag = "1")]
    pub name: Option<String>,
    /// Its database.
    #[prost(string, optional, tag = "2")]
    pub db: Option<String>,
    /// The tables of all databases.
    #[prost(bool, optional, tag = "3")]
    pub show_all: Option<bool>,
}

/// The answer to [`ShowTable`].
#[derive(Clone, PartialEq, prost::Message)]
pub struct Shown {
    /// The tables.
    #[prost(message, repeated, tag = "1")]
    pub tables: Vec<TableInfo>,
    /// 0, or [`NOT_LEADER`].
    #[prost(int32, required, tag = "2")]
    pub code: i32,
    /// The same in words.
    #[prost(string, tag = "3")]
    pub msg: String,
}

/// A table. Indexes that were dropped are left out.
#[derive(Clone, PartialEq, prost::Message)]
#[allow(missing_docs)] // they are explained where a table is described: `survey::Table`
pub struct TableInfo {
    #[prost(string, tag = "1")]
    pub name: String,
    #[prost(message, repeated, tag = "3")]
    pub partitions: Vec<PartitionInfo>,
    #[prost(uint32, tag = "4")]
    pub tid: u32,
    #[prost(uint32, tag = "6")]
    pub replicas: u32,
    #[prost(int32, tag = "7")]
    pub compress_type: i32,
    #[prost(message, repeated, tag = "9")]
    pub columns: Vec<ColumnInfo>,
    #[prost(message, repeated, tag = "10")]
    pub indexes: Vec<IndexInfo>,
    #[prost(message, repeated, tag = "11")]
    pub added_columns: Vec<ColumnInfo>,
    #[prost(string, tag = "13")]
    pub db: String,
    /// The columns that choose the partition of a row; none: the keys do.
    #[prost(string, repeated, tag = "14")]
    pub partition_key: Vec<String>,
    #[prost(message, repeated, tag = "15")]
    pub versions: Vec<VersionInfo>,
    /// 0 or 1: in memory.
    #[prost(int32, tag = "17")]
    pub storage_mode: i32,
    /// Not 0: the rows are derived from those of another table.
    #[prost(uint32, tag = "18")]
    pub base_table: u32,
}

/// A partition.
#[derive(Clone, PartialEq, prost::Message)]
pub struct PartitionInfo {
    /// Its number.
    #[prost(uint32, required, tag = "1")]
    pub pid: u32,
    /// Where it is.
    #[prost(message, repeated, tag = "2")]
    pub replicas: Vec<ReplicaInfo>,
    /// Its terms.
    #[prost(message, repeated, tag = "3")]
    pub terms: Vec<Term>,
}

/// A replica.
#[derive(Clone, PartialEq, prost::Message)]
pub struct ReplicaInfo {
    /// `host:port` of the tablet.
    #[prost(string, required, tag = "1")]
    pub endpoint: String,
    /// Whether it leads.
    #[prost(bool, required, tag = "2")]
    pub is_leader: bool,
    /// Whether it answers.
    #[prost(bool, optional, tag = "3")]
    pub is_alive: Option<bool>,
}

/// The time of one leader.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct Term {
    /// Its number. Later ones are higher.
    #[prost(uint64, required, tag = "1")]
    pub term: u64,
    /// The log index of its first entry; 0: it was the first leader.
    #[prost(uint64, required, tag = "2")]
    pub first: u64,
}

/// A column.
#[derive(Clone, PartialEq, prost::Message)]
pub struct ColumnInfo {
    /// The name.
    #[prost(string, required, tag = "1")]
    pub name: String,
    /// The number of its type.
    #[prost(int32, optional, tag = "2")]
    pub kind: Option<i32>,
    /// Whether it always has a value.
    #[prost(bool, tag = "3")]
    pub not_null: bool,
    /// The value that an insertion without this column stores.
    #[prost(bytes = "vec", optional, tag = "5")]
    pub default_value: Option<Vec<u8>>,
}

/// How many columns the rows of a version have.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct VersionInfo {
    /// The version.
    #[prost(int32, tag = "1")]
    pub id: i32,
    /// The number of columns.
    #[prost(int32, tag = "2")]
    pub columns: i32,
}

/// An index.
#[derive(Clone, PartialEq, prost::Message)]
pub struct IndexInfo {
    /// The name.
    #[prost(string, tag = "1")]
    pub name: String,
    /// The columns of the key.
    #[prost(string, repeated, tag = "2")]
    pub columns: Vec<String>,
    /// The column with the time.
    #[prost(string, optional, tag = "3")]
    pub time: Option<String>,
    /// Not 0: it was dropped.
    #[prost(uint32, tag = "4")]
    pub flag: u32,
    /// When rows expire.
    #[prost(message, optional, tag = "5")]
    pub ttl: Option<TtlInfo>,
    /// 0: an index of the usual kind.
    #[prost(int32, tag = "6")]
    pub kind: i32,
}

/// When rows expire.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct TtlInfo {
    /// Which limits count.
    #[prost(int32, optional, tag = "1")]
    pub kind: Option<i32>,
    /// The limit for the age in minutes.
    #[prost(uint64, tag = "2")]
    pub minutes: u64,
    /// The limit for the number of rows of a key.
    #[prost(uint64, tag = "3")]
    pub rows: u64,
}

impl TableInfo {
    /// Whether it has rows of users that are not derived from others.
    #[must_use]
    pub fn is_of_users(&self) -> bool {
        self.base_table == 0 && !SYSTEM.contains(&self.db.as_str())
    }

    /// The table, as its files would describe it. It has no copies.
    #[must_use]
    pub fn table(&self) -> Table {
        let columns = self.columns.iter().chain(&self.added_columns).map(ColumnInfo::column);
        let versions = self.versions.iter();
        let versions = versions.filter_map(|v| {
            Some(SchemaVersion {
                id: u8::try_from(v.id).ok()?,
                columns: usize::try_from(v.columns).ok()?,
            })
        });
        let mut table = Table {
            db: self.db.clone(),
            name: self.name.clone(),
            tid: self.tid,
            columns: columns.collect(),
            defaults: self
                .columns
                .iter()
                .chain(&self.added_columns)
                .filter(|column| column.default_value.is_some())
                .map(|column| column.name.clone())
                .collect(),
            first_columns: self.columns.len(),
            versions: versions.collect(),
            indexes: self.indexes.iter().map(IndexInfo::index).collect(),
            compressed: self.compress_type == 1,
            partitions: u32::try_from(self.partitions.len()).unwrap_or(u32::MAX),
            replicas: self.replicas,
            unsupported: None,
            parts: vec![],
            differences: vec![],
        };
        table.unsupported = self.obstacle(&table);
        table
    }

    /// Why its rows cannot be read.
    fn obstacle(&self, table: &Table) -> Option<String> {
        if self.storage_mode > 1 {
            return Some("it is kept on disk by RocksDB".into());
        }
        let other = |column: &&Column| matches!(column.kind, Kind::Other(_));
        if let Some(column) = table.columns.iter().find(other) {
            return Some(format!("column `{}` has a type that is not supported", column.name));
        }
        if let Some(index) = self.indexes.iter().find(|index| index.kind != 0) {
            return Some(format!("index `{}` is clustered or secondary", index.name));
        }
        match table.indexes.first() {
            None => Some("it has no index".into()),
            Some(first) if first.dropped => Some("its first index is dropped".into()),
            Some(_) if table.columns.is_empty() => Some("it has no columns".into()),
            Some(_) => None,
        }
    }
}

impl PartitionInfo {
    /// The address of its leader; `None`: it has none at present.
    #[must_use]
    pub fn leader(&self) -> Option<&str> {
        let leads = |replica: &&ReplicaInfo| replica.is_leader && replica.is_alive != Some(false);
        self.replicas.iter().find(leads).map(|replica| replica.endpoint.as_str())
    }
}

impl ColumnInfo {
    fn column(&self) -> Column {
        let kind = match self.kind {
            Some(1) => Kind::Bool,
            Some(2) => Kind::SmallInt,
            Some(3) => Kind::Int,
            Some(4) => Kind::BigInt,
            Some(5) => Kind::Float,
            Some(6) => Kind::Double,
            Some(7) => Kind::Date,
            Some(8) => Kind::Timestamp,
            Some(13 | 14) => Kind::Text,
            other => Kind::Other(other.map_or_else(|| "none".into(), |kind| kind.to_string())),
        };
        Column { name: self.name.clone(), kind, not_null: self.not_null }
    }
}

impl IndexInfo {
    fn index(&self) -> Index {
        let ttl = self.ttl.unwrap_or_default();
        let kind = match ttl.kind {
            Some(3) => TtlKind::Latest,
            Some(4) => TtlKind::AbsAndLat,
            Some(5) => TtlKind::AbsOrLat,
            _ => TtlKind::Absolute,
        };
        Index {
            name: self.name.clone(),
            columns: self.columns.clone(),
            time: self.time.clone().filter(|time| !time.is_empty()),
            ttl: Ttl { kind, minutes: ttl.minutes, rows: ttl.rows },
            dropped: self.flag != 0,
        }
    }
}
