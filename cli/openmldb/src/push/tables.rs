//! The messages in which a nameserver describes tables, and their conversion to table definitions.

use crate::schema::SchemaVersion;
use crate::schema::{Column, DataType, Index, Ttl, TtlKind};
use crate::survey::Table;

/// The name of the nameserver service.
pub const NAMESERVER: &str = "openmldb.nameserver.NameServer";
/// Asks for tables: [`ShowTable`], answered by [`ShowTableResponse`].
pub const SHOW_TABLE: &str = "ShowTable";
/// The status code of a nameserver that is not the leader.
pub const NOT_LEADER: i32 = 300;

/// OpenMLDB's system databases.
const SYSTEM_DATABASES: [&str; 3] = ["__INTERNAL_DB", "INFORMATION_SCHEMA", "__PRE_AGG_DB"];

/// Selects the tables to list. Without a name, tables without a database are included.
#[derive(Clone, PartialEq, prost::Message)]
pub struct ShowTable {
    /// Only the table with this name.
    #[prost(string, optional, tag = "1")]
    pub name: Option<String>,
    /// The table's database.
    #[prost(string, optional, tag = "2")]
    pub db: Option<String>,
    /// Whether to list the tables of all databases.
    #[prost(bool, optional, tag = "3")]
    pub show_all: Option<bool>,
}

/// The response to [`ShowTable`].
#[derive(Clone, PartialEq, prost::Message)]
pub struct ShowTableResponse {
    /// The tables.
    #[prost(message, repeated, tag = "1")]
    pub tables: Vec<TableInfo>,
    /// 0, or [`NOT_LEADER`].
    #[prost(int32, required, tag = "2")]
    pub code: i32,
    /// The status message.
    #[prost(string, tag = "3")]
    pub msg: String,
}

/// A table. Dropped indexes are omitted.
#[derive(Clone, PartialEq, prost::Message)]
#[allow(missing_docs)] // the fields are documented in `survey::Table`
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
    /// The columns that determine a row's partition. If empty, the index keys do.
    #[prost(string, repeated, tag = "14")]
    pub partition_key: Vec<String>,
    #[prost(message, repeated, tag = "15")]
    pub versions: Vec<VersionInfo>,
    /// The storage engine; 0 and 1 mean in memory.
    #[prost(int32, tag = "17")]
    pub storage_mode: i32,
    /// The id of the table from which this one is derived, or 0.
    #[prost(uint32, tag = "18")]
    pub base_table: u32,
}

/// A partition.
#[derive(Clone, PartialEq, prost::Message)]
pub struct PartitionInfo {
    /// The partition id.
    #[prost(uint32, required, tag = "1")]
    pub pid: u32,
    /// The replicas of the partition.
    #[prost(message, repeated, tag = "2")]
    pub replicas: Vec<ReplicaInfo>,
    /// The history of the partition's terms.
    #[prost(message, repeated, tag = "3")]
    pub terms: Vec<Term>,
}

/// A replica.
#[derive(Clone, PartialEq, prost::Message)]
pub struct ReplicaInfo {
    /// `host:port` of the tablet.
    #[prost(string, required, tag = "1")]
    pub endpoint: String,
    /// Whether this replica is the leader.
    #[prost(bool, required, tag = "2")]
    pub is_leader: bool,
    /// Whether the replica is reachable.
    #[prost(bool, optional, tag = "3")]
    pub is_alive: Option<bool>,
}

/// The term of one leader.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct Term {
    /// The term number, which increases with each election.
    #[prost(uint64, required, tag = "1")]
    pub term: u64,
    /// The log index of the term's first entry, or 0 for the first leader.
    #[prost(uint64, required, tag = "2")]
    pub first: u64,
}

/// A column.
#[derive(Clone, PartialEq, prost::Message)]
pub struct ColumnInfo {
    /// The name.
    #[prost(string, required, tag = "1")]
    pub name: String,
    /// OpenMLDB's numeric type code.
    #[prost(int32, optional, tag = "2")]
    pub kind: Option<i32>,
    /// Whether the column is `NOT NULL`.
    #[prost(bool, tag = "3")]
    pub not_null: bool,
    /// The value that an insertion without this column stores.
    #[prost(bytes = "vec", optional, tag = "5")]
    pub default_value: Option<Vec<u8>>,
}

/// The number of columns in one schema version.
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
    /// The time column.
    #[prost(string, optional, tag = "3")]
    pub time: Option<String>,
    /// Nonzero if the index was dropped.
    #[prost(uint32, tag = "4")]
    pub flag: u32,
    /// The TTL of the index.
    #[prost(message, optional, tag = "5")]
    pub ttl: Option<TtlInfo>,
    /// The index type; 0 is a regular index.
    #[prost(int32, tag = "6")]
    pub kind: i32,
}

/// The TTL of an index.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct TtlInfo {
    /// The TTL type, which selects the limits that apply.
    #[prost(int32, optional, tag = "1")]
    pub kind: Option<i32>,
    /// The maximum age in minutes.
    #[prost(uint64, tag = "2")]
    pub minutes: u64,
    /// The maximum number of rows per key.
    #[prost(uint64, tag = "3")]
    pub rows: u64,
}

impl TableInfo {
    /// Whether this is a user table, rather than a system or derived table.
    #[must_use]
    pub fn is_user_table(&self) -> bool {
        self.base_table == 0 && !SYSTEM_DATABASES.contains(&self.db.as_str())
    }

    /// Converts the message to a table definition without replicas.
    #[must_use]
    pub fn table(&self) -> Table {
        // Added columns are null in earlier rows, whatever their declaration says.
        let added_columns =
            self.added_columns.iter().map(|added| Column { not_null: false, ..added.column() });
        let columns = self.columns.iter().map(ColumnInfo::column).chain(added_columns);

        let versions = self.versions.iter();
        let versions = versions.filter_map(|version| {
            Some(SchemaVersion {
                id: u8::try_from(version.id).ok()?,
                columns: usize::try_from(version.columns).ok()?,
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
        table.unsupported = self.unsupported_reason(&table);
        table
    }

    /// Returns the reason why the table's rows cannot be read, if any.
    fn unsupported_reason(&self, table: &Table) -> Option<String> {
        if self.storage_mode > 1 {
            return Some("it is kept on disk by RocksDB".into());
        }

        let has_unknown_type = |column: &&Column| matches!(column.kind, DataType::Other(_));
        if let Some(column) = table.columns.iter().find(has_unknown_type) {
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
    /// Returns the leader's address, or `None` if there is currently no live leader.
    #[must_use]
    pub fn leader(&self) -> Option<&str> {
        let leads = |replica: &&ReplicaInfo| replica.is_leader && replica.is_alive != Some(false);
        self.replicas.iter().find(leads).map(|replica| replica.endpoint.as_str())
    }
}

impl ColumnInfo {
    fn column(&self) -> Column {
        let kind = match self.kind {
            Some(1) => DataType::Bool,
            Some(2) => DataType::SmallInt,
            Some(3) => DataType::Int,
            Some(4) => DataType::BigInt,
            Some(5) => DataType::Float,
            Some(6) => DataType::Double,
            Some(7) => DataType::Date,
            Some(8) => DataType::Timestamp,
            Some(13 | 14) => DataType::Text,
            other => DataType::Other(other.map_or_else(|| "none".into(), |kind| kind.to_string())),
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
