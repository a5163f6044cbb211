//! Tables as users define them: columns, indexes, time to live, and options.
//!
//! These types are also stored, in the Raft state and beside each partition. So fields are only ever added, with a
//! default. [`Table`], [`Index`] and [`Options`] can grow: programs that use the client have their own types in
//! [`table`](crate::table). They share the others, so those need a copy there before they get a field.

mod validate;

use std::fmt;

use serde::{Deserialize, Serialize};

pub use self::validate::{InvalidName, SchemaError, check_name};
use crate::code::{Code, Refusal};
use crate::history::Before;
use crate::ids::TableId;
use crate::level::Level;
pub use crate::options::{Ack, OptionChanges, Options, Read, Replace, Sync};
use crate::row::Value;
pub use crate::time_unit::TimeUnit;
use crate::time_unit::{self, Retention};
pub use crate::ttl::{Ttl, TtlKind};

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
    /// `date`, a day
    Date,
    /// `timestamp`, milliseconds since 1970
    Timestamp,
}

impl ColumnType {
    /// The type with this name in the `create` command, or `None`.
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

    /// Whether a column of this type can be part of a key.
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

/// One column.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Column {
    /// Its name, unique in the table.
    pub name: String,
    /// Its type.
    pub kind: ColumnType,
    /// Whether a row without a value here is refused.
    #[serde(default)]
    pub not_null: bool,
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
    /// The index was deleted. It keeps its place, since dimensions refer to indexes by number, but nothing is stored or
    /// found in it.
    #[serde(default)]
    pub deleted: bool,
    /// How the index was added, if the table existed before.
    #[serde(default)]
    pub added: Added,
    /// Its keys have escapes, so that rows with other key columns have other [keys](crate::key). That is so in indexes
    /// that are created from level 3 on, and never changes.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub escaped: bool,
    /// The declared unit of a `bigint` time column, which never changes. From level 4 on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub time_unit: Option<TimeUnit>,
}

impl Index {
    /// An index over these columns, with the time of the request; its records do not expire.
    #[must_use]
    pub fn new(name: &str, columns: &[&str]) -> Self {
        Self {
            name: name.to_owned(),
            columns: columns.iter().map(|c| (*c).to_owned()).collect(),
            ts: None,
            ttl: Ttl::default(),
            deleted: false,
            added: Added::default(),
            escaped: false,
            time_unit: None,
        }
    }

    /// The ttl, with the unit of the times that it applies to.
    #[must_use]
    pub fn retention(&self) -> Retention {
        Retention { ttl: self.ttl, unit: self.time_unit.unwrap_or_default() }
    }

    /// Rejects a time that is clearly in another unit than the declared one.
    ///
    /// # Errors
    /// The message names both units.
    pub fn check_unit(&self, time: u64) -> Result<(), Refusal> {
        let Some((unit, other)) =
            self.time_unit.and_then(|unit| Some((unit, unit.mistaken_for(time)?)))
        else {
            return Ok(());
        };
        let text = format!(
            "{time} seems to be in {other}, and the times of index {} are in {unit}",
            self.name
        );
        Err(Refusal::new(Code::InvalidParameter, text))
    }

    /// The format level that is needed to create this index.
    #[must_use]
    pub fn level(&self) -> Level {
        if self.time_unit.is_some() { Level(4) } else { self.ttl.level() }
    }
}

/// An index that was added to a table.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Added {
    /// The [version](Table::version) of the table that added it; 0: it was created with the table.
    pub version: u32,
    /// Existing rows are still being added. The index serves no reads yet, and nothing can be deleted from the table.
    pub filling: bool,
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
    /// Why users do not see the table; `None`: they do.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hidden: Option<Hidden>,
    /// When it was created, wall time in ms; 0: not known. From level 3 on.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub created: u64,
    /// How it was defined before, the oldest first. From level 3 on.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub before: Vec<Before>,
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde passes a reference")]
fn is_zero(number: &u64) -> bool {
    *number == 0
}

/// Why users do not see a table. The times are wall times in ms.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Hidden {
    /// It was dropped then, and can be brought back for some time.
    Dropped(u64),
    /// Its rows are being restored from a backup since then.
    Restoring(u64),
}

/// Limits of keys, values, requests and tables.
pub mod limits {
    /// The longest key, in bytes.
    pub const KEY: usize = 64 << 10;
    /// The longest value, in bytes.
    pub const VALUE: usize = 8 << 20;
    /// The size of all rows of one request, in bytes.
    pub const REQUEST: usize = 15 << 20;
    /// The number of indexes of a table.
    pub const INDEXES: usize = 200;
    /// The number of partitions of a table.
    pub const PARTITIONS: u32 = 65_536;
    /// The longest name of a database, table, column or index, in bytes.
    pub const NAME: usize = 255;
    /// The longest interval of `sync=interval`, in ms.
    pub const SYNC_INTERVAL: u32 = crate::options::MAX_SYNC_INTERVAL_MS;
}

impl Table {
    /// The index of a table without a schema.
    pub const KEY: &str = "key";

    /// A table without a schema, as the nameserver gets it: its number comes later.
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
        }
    }

    /// Whether the table has a schema.
    #[must_use]
    pub fn has_schema(&self) -> bool {
        !self.columns.is_empty()
    }

    /// The number of columns that it was created with.
    #[must_use]
    pub fn first_columns(&self) -> usize {
        self.columns.len().saturating_sub(self.added_columns as usize)
    }

    /// The position of the column with this name.
    #[must_use]
    pub fn column(&self, name: &str) -> Option<usize> {
        self.columns.iter().position(|c| c.name == name)
    }

    /// The indexes that are not deleted, each with its position.
    pub fn live_indexes(&self) -> impl Iterator<Item = (usize, &Index)> {
        self.indexes.iter().enumerate().filter(|(_, i)| !i.deleted)
    }

    /// The position of the default index: the first that is not deleted.
    #[must_use]
    pub fn first_index(&self) -> Option<usize> {
        self.live_indexes().next().map(|(at, _)| at)
    }

    /// The version of the table. It grows with each added index, since writers have to know all indexes.
    #[must_use]
    pub fn version(&self) -> u32 {
        self.indexes.iter().map(|i| i.added.version).max().unwrap_or(0)
    }

    /// The format level to which its options and the keys of its rows belong.
    #[must_use]
    pub fn level(&self) -> Level {
        let escaped = self.indexes.iter().any(|index| index.escaped);
        self.declared_level().max(if escaped { Level(3) } else { Level::FIRST })
    }

    /// The format level that its options and time units need.
    #[must_use]
    pub fn declared_level(&self) -> Level {
        self.indexes.iter().map(Index::level).fold(self.options.level(), Level::max)
    }

    /// Gives a new index without a unit the unit that another index declares for the same time column.
    #[must_use]
    pub fn with_declared_unit(&self, index: Index) -> Index {
        let mut same_column = self.live_indexes().filter(|(_, other)| other.ts == index.ts);
        let declared = same_column.find_map(|(_, other)| other.time_unit);
        Index { time_unit: index.time_unit.or(declared), ..index }
    }

    /// Gives every index the unit that any index declares for its time column.
    pub fn share_time_units(&mut self) {
        self.indexes =
            self.indexes.iter().map(|index| self.with_declared_unit(index.clone())).collect();
    }

    /// Whether the times of an index are integers whose unit has not been declared.
    #[must_use]
    pub fn has_unknown_unit(&self, index: &Index) -> bool {
        let column = index.ts.as_ref().and_then(|ts| self.column(ts));
        index.time_unit.is_none()
            && column.is_some_and(|at| self.columns[at].kind == ColumnType::BigInt)
    }

    /// Rejects a row whose time in an index is clearly in another unit than the declared one, or than a ttl assumes.
    ///
    /// # Errors
    /// The message names the column and the remedy.
    pub fn check_time_units(&self, values: &[Value]) -> Result<(), Refusal> {
        for (_, index) in self.live_indexes() {
            let Some(time) = self.time(index, values) else { continue };
            index.check_unit(time)?;
            if index.retention().limits_age() {
                self.check_millis(index, time, "the ttl")?;
            }
        }
        Ok(())
    }

    /// Rejects an operation that takes the times of an index for ms, if the index declares no unit and `time` is clearly in
    /// another one.
    ///
    /// # Errors
    /// The message names the operation and the remedy.
    pub fn check_millis(&self, index: &Index, time: u64, operation: &str) -> Result<(), Refusal> {
        let unit = time_unit::of_row(time).filter(|_| self.has_unknown_unit(index));
        let Some((unit, column)) = unit.zip(index.ts.as_ref()) else { return Ok(()) };
        let text = format!(
            "{operation} needs the unit of column {column}, whose value {time} seems to be in {unit}, not in ms: add an index that declares its time_unit"
        );
        Err(Refusal::new(Code::InvalidParameter, text))
    }

    /// Its name with its database, as commands take it.
    #[must_use]
    pub fn full_name(&self) -> String {
        if self.db.is_empty() { self.name.clone() } else { format!("{}/{}", self.db, self.name) }
    }

    /// The index that is being filled, with its position. There is at most one.
    #[must_use]
    pub fn filling(&self) -> Option<(usize, &Index)> {
        self.live_indexes().find(|(_, i)| i.added.filling)
    }

    /// The position of the index with this name.
    #[must_use]
    pub fn index(&self, name: &str) -> Option<usize> {
        self.live_indexes().find(|(_, i)| i.name == name).map(|(at, _)| at)
    }

    /// The time of a row in an index, from its values. `None`: the index uses the time of the request, or the value is
    /// null.
    #[must_use]
    pub fn time(&self, index: &Index, values: &[Value]) -> Option<u64> {
        match values.get(self.column(index.ts.as_ref()?)?) {
            Some(Value::BigInt(ts) | Value::Timestamp(ts)) => u64::try_from(*ts).ok(),
            _ => None,
        }
    }

    /// Whether a row is too old for all indexes already when it is stored. `time`: the time of the request.
    #[must_use]
    pub fn expired(&self, values: &[Value], time: u64, now: u64) -> bool {
        let ts = |index: &Index| self.time(index, values).unwrap_or(time);
        self.live_indexes().all(|(_, index)| index.retention().expired(ts(index), 0, now))
    }

    /// The time of a row in an index, if the row was found in another index with the time that it has there.
    #[must_use]
    pub fn time_beside(
        &self,
        index: &Index,
        values: &[Value],
        (other, ts): (&Index, u64),
    ) -> Option<u64> {
        match index.ts {
            Some(_) => self.time(index, values),
            // An index with a time column does not know the time of the request.
            None => other.ts.is_none().then_some(ts),
        }
    }

    /// Whether all indexes use the time of the request instead of a column.
    #[must_use]
    pub fn time_from_request(&self) -> bool {
        self.live_indexes().all(|(_, i)| i.ts.is_none())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Found while the fuzz target `wire` was written: each column was compared with all others.
    #[test]
    fn a_table_of_many_columns_is_checked_in_time() {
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
    fn a_deleted_index_keeps_its_place_and_is_found_by_nobody() {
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
