//! Table definitions: columns, indexes, TTLs and options.
//!
//! These types are stored in the Raft state and next to each partition, so fields can only be added, and each new field
//! needs a default.
//!
//! [`Table`], [`Index`] and [`Options`] can gain fields, because client applications use separate types from
//! [`table`](crate::table). The other types are shared with applications, and must be copied to that module before they
//! gain a field.

mod signature;
mod validate;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde::{Deserialize, Serialize};

pub use self::signature::Signature;
pub use self::validate::{InvalidName, SchemaError, check_name};
use crate::code::{Code, Refusal};
use crate::ids::{StreamId, TableId};
use crate::level::Level;
pub use crate::options::{Ack, OptionChanges, Options, Read, Replace, Sync};
pub use crate::time_unit::TimeUnit;
use crate::time_unit::{self, Retention};
pub use crate::ttl::{Ttl, TtlKind};

/// The format level from which a table can gain many columns in one change, and can grow to [`limits::COLUMNS`].
pub const WIDE_TABLES_LEVEL: Level = Level(5);
/// The format level from which every table records [when a TTL has changed](Table::ttl_changed).
pub const TTL_HISTORY_LEVEL: Level = Level(6);

/// The type of a column.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum ColumnType {
    /// `bool`
    Bool,
    /// `smallint`, 16 bits
    SmallInt,
    /// `int`, 32 bits
    Int,
    /// `bigint`, 64 bits
    BigInt,
    /// `float`, 32 bits
    Float,
    /// `double`, 64 bits
    Double,
    /// `string`
    Varchar,
    /// `date`, a calendar day
    Date,
    /// `timestamp`, milliseconds since the Unix epoch
    Timestamp,
}

impl ColumnType {
    /// Parses a type name of the `create` command. Returns `None` if the name is unknown.
    #[must_use]
    pub fn parse(word: &str) -> Option<Self> {
        Some(match word {
            "bool" => Self::Bool,
            "smallint" | "uint16" | "int16" => Self::SmallInt,
            "int" | "int32" | "uint32" => Self::Int,
            "bigint" | "int64" | "uint64" => Self::BigInt,
            "float" => Self::Float,
            "double" => Self::Double,
            "varchar" | "string" => Self::Varchar,
            "date" => Self::Date,
            "timestamp" => Self::Timestamp,
            _ => return None,
        })
    }

    /// Returns whether a column of this type can be part of a key.
    #[must_use]
    pub fn is_key(self) -> bool {
        !matches!(self, Self::Float | Self::Double)
    }
}

impl fmt::Display for ColumnType {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

/// The definition of a column.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Column {
    /// The column name, which is unique in the table.
    pub name: String,
    /// The column type.
    pub kind: ColumnType,
    /// Whether null values are rejected.
    #[serde(default)]
    pub not_null: bool,
}

/// The tag or field of line protocol for which a column was created.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ColumnSource {
    /// The name in line protocol, which may differ from that of the column.
    pub name: String,
    /// Whether it is a tag.
    pub is_tag: bool,
}

/// The sources of columns, by the names of the columns.
pub type ColumnSources = BTreeMap<String, ColumnSource>;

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
    /// Whether the index was deleted. A deleted index keeps its position, because dimensions refer to indexes by
    /// number, but is neither written nor read.
    #[serde(default)]
    pub deleted: bool,
    /// The version and backfill state, if the index was added to an existing table.
    #[serde(default)]
    pub added: Added,
    /// Whether [keys](crate::key) are escaped, so that rows with different key columns have different keys. This is
    /// true for indexes created at format level 3 or later, and never changes.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub escaped: bool,
    /// The declared unit of a `bigint` time column, which never changes. Requires format level 4.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub time_unit: Option<TimeUnit>,
}

impl Index {
    /// Creates an index over these columns that uses the timestamp in the request and has no TTL.
    #[must_use]
    pub fn new(name: &str, columns: &[&str]) -> Self {
        Self {
            name: name.to_owned(),
            columns: columns.iter().map(|column| (*column).to_owned()).collect(),
            ts: None,
            ttl: Ttl::default(),
            deleted: false,
            added: Added::default(),
            escaped: false,
            time_unit: None,
        }
    }

    /// Returns the TTL together with the unit of the index's timestamps.
    #[must_use]
    pub fn retention(&self) -> Retention {
        Retention { ttl: self.ttl, unit: self.time_unit.unwrap_or_default() }
    }

    /// Rejects a timestamp that is clearly not in the declared unit.
    ///
    /// # Errors
    /// The message names both units.
    pub fn check_unit(&self, time: u64) -> Result<(), Refusal> {
        let Some(unit) = self.time_unit else { return Ok(()) };
        let Some(other) = unit.mistaken_for(time) else { return Ok(()) };

        let text = format!(
            "{time} seems to be in {other}, and the times of index {} are in {unit}",
            self.name
        );
        Err(Refusal::new(Code::InvalidParameter, text))
    }

    /// Returns the format level that is required to create this index.
    #[must_use]
    pub fn level(&self) -> Level {
        if self.time_unit.is_some() { Level(4) } else { self.ttl.level() }
    }
}

/// The state of an index that was added to an existing table.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Added {
    /// The table [version](Table::version) that added the index, or 0 if the index was created with the table.
    pub version: u32,
    /// Whether existing rows are still being backfilled. Until that finishes, the index serves no reads and the table
    /// rejects deletes.
    pub filling: bool,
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
    /// The reason why the table is hidden from users, or `None` if it is visible.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hidden: Option<Hidden>,
    /// The wall-clock creation time in ms, or 0 if it is unknown. Recorded from format level 3.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub created: u64,
    /// The earlier definitions of the table, oldest first. Recorded from format level 3.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub before: Vec<Before>,
    /// The ID of the table in replication between clusters, if it is replicated. Set from format level 4.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stream: Option<StreamId>,
    /// The wall-clock time in ms at which a TTL last changed, or 0. It tells a TTL that was lost and set again from one
    /// that has always applied. Set from format level 5 for replicated tables, and from level 6 for all.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub ttl_changed: u64,
    /// The sources of the columns that line protocol has created. Set from format level 5.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub column_sources: ColumnSources,
    /// The state of [splits](crate::split), or `None` until the first partition has split. Set from format level 5.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub split: Option<SplitCounts>,
    /// The number of replicas that the table should have, or 0 if that is unknown. It exceeds `replica_num` while the
    /// cluster has too few tablets (R22d). Set from format level 6.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub declared_replicas: u32,
}

/// The partition counts between which a table splits or has split.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SplitCounts {
    /// The number of partitions with which the table was created.
    pub initial: u32,
    /// The number of partitions at the end of the latest split, which is unfinished while the table has fewer.
    pub target: u32,
}

impl SplitCounts {
    /// Returns whether the target is the initial count multiplied by a power of two, and within the limit.
    #[must_use]
    pub fn is_valid(self) -> bool {
        self.target <= limits::PARTITIONS
            && self.target.checked_rem(self.initial) == Some(0)
            && (self.target / self.initial).is_power_of_two()
    }
}

fn is_zero<T: From<u8> + PartialEq>(number: &T) -> bool {
    *number == T::from(0)
}

/// The reason why a table is hidden from users. Times are wall-clock times in ms.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Hidden {
    /// The table was dropped at this time, and can be undropped for a limited period.
    Dropped(u64),
    /// The table is being restored from a backup. The restore started at this time.
    Restoring(u64),
}

/// An earlier definition of a table.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Before {
    /// The wall-clock time at which this definition was replaced, in ms.
    pub until: u64,
    /// The name of the table.
    pub name: String,
    /// The time at which the table was dropped, in ms, if it was later undropped. The value is 0 if the table was not
    /// dropped.
    pub dropped: u64,
    /// The number of columns.
    pub columns: u32,
    /// The mutable state of each index, in index order.
    pub indexes: Vec<IndexBefore>,
}

/// An index in an earlier definition.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct IndexBefore {
    /// The TTL of the index.
    pub ttl: Ttl,
    /// Whether the index had already been deleted.
    pub deleted: bool,
    /// Whether the index was still being backfilled.
    pub filling: bool,
}

/// Size limits for keys, values, requests and tables.
pub mod limits {
    /// The maximum length of a key, in bytes.
    pub const KEY: usize = 64 << 10;
    /// The maximum length of a value, in bytes.
    pub const VALUE: usize = 8 << 20;
    /// The maximum total size of the rows in one request, in bytes.
    pub const REQUEST: usize = 15 << 20;
    /// The maximum number of indexes per table.
    pub const INDEXES: usize = 200;
    /// The number of columns that any table can gain after its creation, at any format level.
    pub const ADDED_COLUMNS: usize = 63;
    /// The total number of columns to which any table can grow from format level 5 on.
    pub const COLUMNS: usize = 4096;
    /// The maximum number of partitions per table.
    pub const PARTITIONS: u32 = 65_536;
    /// The maximum length of a database, table, column or index name, in bytes.
    pub const NAME: usize = 255;
    /// The maximum age limit of a TTL, which is 30 years.
    pub const TTL_MINUTES: u64 = 30 * 365 * 24 * 60;
    /// The maximum interval of `sync=interval`, in ms.
    pub const SYNC_INTERVAL: u32 = crate::options::MAX_SYNC_INTERVAL_MS;
}

impl Table {
    /// The name of the index of a schemaless table.
    pub const KEY: &str = "key";

    /// Creates the definition of a schemaless table. The nameserver assigns the table ID later.
    #[must_use]
    pub fn new(name: &str, partition_num: u32, replica_num: u32) -> Self {
        Self {
            tid: TableId(0),
            db: String::new(),
            name: name.to_owned(),
            columns: vec![],
            indexes: vec![Index::new(Self::KEY, &[])],
            partition_num,
            replica_num,
            options: Options::default(),
            created_index: 0,
            added_columns: 0,
            hidden: None,
            created: 0,
            before: vec![],
            stream: None,
            ttl_changed: 0,
            split: None,
            column_sources: ColumnSources::new(),
            declared_replicas: 0,
        }
    }

    /// Returns whether the table has a schema.
    #[must_use]
    pub fn has_schema(&self) -> bool {
        !self.columns.is_empty()
    }

    /// Returns whether the table replaces rows in several indexes, which is atomic only within one partition.
    #[must_use]
    pub fn needs_single_partition(&self) -> bool {
        !self.options.replace.is_nothing() && self.live_indexes().count() > 1
    }

    /// Returns the number of columns that the table was created with.
    #[must_use]
    pub fn first_columns(&self) -> usize {
        self.columns.len().saturating_sub(self.added_columns as usize)
    }

    /// Returns the total number of columns to which the table can grow at a format level.
    #[must_use]
    pub fn max_columns(&self, level: Level) -> usize {
        let guaranteed = self.first_columns() + limits::ADDED_COLUMNS;
        if level >= WIDE_TABLES_LEVEL { guaranteed.max(limits::COLUMNS) } else { guaranteed }
    }

    /// Appends the columns whose names the table lacks, and returns them. Of several with one name, the first counts.
    ///
    /// # Errors
    /// Fails without a change if the table is schemaless, or would exceed its limit at this format level.
    pub fn add_missing_columns(
        &mut self,
        columns: &[Column],
        level: Level,
    ) -> Result<Vec<Column>, Refusal> {
        if !self.has_schema() {
            return Err(Refusal::new(Code::InvalidParameter, "the table has no schema"));
        }

        let mut names: BTreeSet<&str> =
            self.columns.iter().map(|column| column.name.as_str()).collect();
        let missing: Vec<Column> =
            columns.iter().filter(|&column| names.insert(column.name.as_str())).cloned().collect();
        if !missing.is_empty() && self.columns.len() + missing.len() > self.max_columns(level) {
            return Err(self.too_many_columns(missing.len(), level));
        }

        // In logs of earlier versions the counter may have any value, so it must wrap as it did then.
        let count = u32::try_from(missing.len()).unwrap_or(u32::MAX);
        self.added_columns = self.added_columns.wrapping_add(count);
        self.columns.extend_from_slice(&missing);
        Ok(missing)
    }

    /// Records the sources of the columns from position `first` on, and ignores those of any other names.
    pub fn record_sources(&mut self, first: usize, sources: &ColumnSources) {
        for column in self.columns.iter().skip(first) {
            if let Some(source) = sources.get(&column.name) {
                self.column_sources.insert(column.name.clone(), source.clone());
            }
        }
    }

    fn too_many_columns(&self, added: usize, level: Level) -> Refusal {
        let total = self.columns.len() + added;
        let remedy = if total <= self.max_columns(WIDE_TABLES_LEVEL) {
            format!(
                "a table can gain only {} columns below format level {WIDE_TABLES_LEVEL}, so upgrade all servers",
                limits::ADDED_COLUMNS
            )
        } else {
            "use another table for the new columns, or store names that vary as values".to_owned()
        };

        let name = self.full_name();
        let limit = self.max_columns(level);
        Refusal::new(
            Code::TooManyColumns,
            format!("table {name} would have {total} columns, but its limit is {limit}: {remedy}"),
        )
    }

    /// Returns the position of the column with this name.
    #[must_use]
    pub fn column(&self, name: &str) -> Option<usize> {
        self.columns.iter().position(|column| column.name == name)
    }

    /// Returns the indexes that are not deleted, with their positions.
    pub fn live_indexes(&self) -> impl Iterator<Item = (usize, &Index)> {
        self.indexes.iter().enumerate().filter(|(_, index)| !index.deleted)
    }

    /// Returns the position of the default index, which is the first one that is not deleted.
    #[must_use]
    pub fn first_index(&self) -> Option<usize> {
        self.live_indexes().next().map(|(position, _)| position)
    }

    /// Returns the version of the table. It increases with each added index, because writers must know all indexes.
    #[must_use]
    pub fn version(&self) -> u32 {
        self.indexes.iter().map(|index| index.added.version).max().unwrap_or(0)
    }

    /// Returns the version up to which all added indexes have been backfilled.
    #[must_use]
    pub fn filled_version(&self) -> u32 {
        self.filling().map_or(self.version(), |(_, index)| index.added.version.saturating_sub(1))
    }

    /// Returns the format level that the table's options, indexes and key encoding require.
    #[must_use]
    pub fn level(&self) -> Level {
        let escaped = self.indexes.iter().any(|index| index.escaped);
        self.declared_level().max(if escaped { Level(3) } else { Level::FIRST })
    }

    /// Returns the format level that the table's options, TTLs, time units and splits require.
    #[must_use]
    pub fn declared_level(&self) -> Level {
        let split_level = if self.split.is_some() { Level(5) } else { Level::FIRST };
        self.indexes
            .iter()
            .map(Index::level)
            .fold(self.options.level().max(split_level), Level::max)
    }

    /// Returns `index` with the unit that another index declares for the same time column, unless it declares its own.
    #[must_use]
    pub fn with_declared_unit(&self, index: Index) -> Index {
        let mut same_column = self.live_indexes().filter(|(_, other)| other.ts == index.ts);
        let declared = same_column.find_map(|(_, other)| other.time_unit);
        Index { time_unit: index.time_unit.or(declared), ..index }
    }

    /// Gives `min_insync=majority` the number for the table's replica count.
    pub fn resolve_majority(&mut self) {
        if self.options.min_insync_majority {
            self.options = self.options.for_replicas(self.replica_num);
        }
    }

    /// Gives every index the unit that any index declares for its time column.
    pub fn share_time_units(&mut self) {
        self.indexes =
            self.indexes.iter().map(|index| self.with_declared_unit(index.clone())).collect();
    }

    /// Returns whether the timestamps of an index are integers with no declared unit.
    #[must_use]
    pub fn has_unknown_unit(&self, index: &Index) -> bool {
        let column = index.ts.as_ref().and_then(|ts| self.column(ts));
        index.time_unit.is_none()
            && column.is_some_and(|position| self.columns[position].kind == ColumnType::BigInt)
    }

    /// Rejects an operation that interprets the timestamps of an index as ms, if the index declares no unit and `time`
    /// is clearly in a different one.
    ///
    /// # Errors
    /// The message names the operation and the remedy.
    pub fn check_millis(&self, index: &Index, time: u64, operation: &str) -> Result<(), Refusal> {
        let Some(unit) = time_unit::of_row(time) else { return Ok(()) };
        let Some(column) = &index.ts else { return Ok(()) };
        if !self.has_unknown_unit(index) {
            return Ok(());
        }

        let text = format!(
            "{operation} needs the unit of column {column}, whose value {time} seems to be in {unit}, not in ms: add an index that declares its time_unit"
        );
        Err(Refusal::new(Code::InvalidParameter, text))
    }

    /// Returns the table name qualified with its database, in the form that commands accept.
    #[must_use]
    pub fn full_name(&self) -> String {
        if self.db.is_empty() { self.name.clone() } else { format!("{}/{}", self.db, self.name) }
    }

    /// Returns the index that is being backfilled, with its position. Only a lagging standby can have several, and then
    /// this is the oldest.
    #[must_use]
    pub fn filling(&self) -> Option<(usize, &Index)> {
        self.live_indexes().find(|(_, index)| index.added.filling)
    }

    /// Returns the position of the index with this name, ignoring deleted indexes.
    #[must_use]
    pub fn index(&self, name: &str) -> Option<usize> {
        self.live_indexes().find(|(_, index)| index.name == name).map(|(position, _)| position)
    }

    /// Returns the positions of the other indexes that may keep a row which has expired in the one at `position`.
    #[must_use]
    pub fn indexes_with_more_history(&self, position: usize) -> Vec<usize> {
        let Some(index) = self.indexes.get(position) else { return Vec::new() };

        // A TTL by count (`lat`) can expire a row that another index keeps, because each index counts per key. A TTL by
        // age (`abs`) can do so only if the TTLs or the time columns differ.
        let has_more_history = |other: &Index| {
            let is_age_different =
                index.ttl.abs != 0 && (index.ttl != other.ttl || index.ts != other.ts);
            !other.added.filling && (index.ttl.lat != 0 || is_age_different)
        };
        let others = self.live_indexes().filter(|(other, _)| *other != position);
        others.filter(|(_, other)| has_more_history(other)).map(|(other, _)| other).collect()
    }

    /// Returns the positions of the other indexes that may have a row which the one at `position` lacks, whether because
    /// of its TTL, an earlier TTL or its backfill. `has_ttl_changed` stands for a change that this definition lacks.
    #[must_use]
    pub fn indexes_with_other_rows(&self, position: usize, has_ttl_changed: bool) -> Vec<usize> {
        let Some(index) = self.indexes.get(position) else { return Vec::new() };
        let longer = self.indexes_with_more_history(position);

        // A backfill copies the rows of the first index that have a time in the new one.
        let source = self.first_index().unwrap_or_default();
        let source_lacks = self.indexes_with_more_history(source);
        let was_omitted = |other: usize| {
            index.added.version > 0
                && (index.ts != self.indexes[other].ts || source_lacks.contains(&other))
        };

        let has_ttl_changed = has_ttl_changed || self.ttl_changed != 0;
        let others = self.live_indexes().filter(|(_, other)| !other.added.filling);
        let others = others.map(|(other, _)| other).filter(|other| *other != position);
        others
            .filter(|other| has_ttl_changed || longer.contains(other) || was_omitted(*other))
            .collect()
    }

    /// Returns whether all indexes use the timestamp in the request instead of a column.
    #[must_use]
    pub fn time_from_request(&self) -> bool {
        self.live_indexes().all(|(_, index)| index.ts.is_none())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Regression test: validation took quadratic time, because it compared each column with all others.
    #[test]
    fn table_with_many_columns_is_validated_quickly() {
        let column = |at| Column { name: format!("c{at}"), kind: ColumnType::Int, not_null: false };
        let mut table = Table::new("t", 1, 1);
        table.columns = (0..100_000).map(column).collect();
        let names = table.columns.iter().map(|c| c.name.clone());
        table.indexes[0].columns = names.collect();
        assert_eq!(table.check(), Ok(()));
        table.columns.push(column(7));
        assert_eq!(table.check(), Err("Duplicated column c7".into()));
    }

    #[test]
    fn deleted_index_keeps_its_position_but_is_not_found() {
        let index = |name: &str, ts: Option<&str>, deleted| Index {
            ts: ts.map(Into::into),
            deleted,
            ..Index::new(name, &["a"])
        };
        let column = |name: &str, kind| Column { name: name.into(), kind, not_null: false };
        let mut table = Table {
            columns: vec![column("a", ColumnType::Varchar), column("t", ColumnType::BigInt)],
            indexes: vec![
                index("x", Some("t"), true),
                index("y", None, false),
                index("x", None, false),
            ],
            ..Table::new("t", 1, 1)
        };

        assert_eq!(table.check(), Ok(()));
        assert_eq!((table.index("x"), table.first_index()), (Some(2), Some(1)));
        assert!(table.time_from_request());

        let again = Table::try_from(&stela_proto::common::Table::from(&table)).unwrap();
        assert_eq!(again, table);

        table.indexes[1].name = "x".into();
        assert_eq!(table.check(), Err("duplicate index_name x".into()));

        table.indexes.iter_mut().for_each(|i| i.deleted = true);
        assert_eq!((table.check(), table.index("x")), (Err("no index".into()), None));
    }
}
