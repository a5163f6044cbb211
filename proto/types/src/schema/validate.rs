//! Validation of table definitions. The error messages are those of `ns_client`.

use std::collections::HashMap;

use super::{Ack, ColumnType, Index, Options, Sync, Table, TimeUnit, limits};
use crate::code::{Code, Refusal};

/// An invalid database, table or column name.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{kind} name '{name}' is not valid: 1 to {} bytes without blanks and '/'", limits::NAME)]
pub struct InvalidName {
    /// The kind of object: `database`, `table` or `column`.
    pub kind: &'static str,
    /// The rejected name.
    pub name: String,
}

/// The reason why a table definition is invalid.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SchemaError {
    /// The name of the table is invalid.
    #[error(transparent)]
    TableName(#[from] InvalidName),
    /// The table has no partition, or too many.
    #[error("partition_num must be between 1 and {}", limits::PARTITIONS)]
    PartitionCount,
    /// The table has no replica.
    #[error("replica_num should be large than zero")]
    NoReplicas,
    /// `min_insync` is 0, or greater than the number of replicas.
    #[error("min_insync must be between 1 and replica_num")]
    MinInsync,
    /// `min_insync_zones` is 0, or greater than the number of replicas.
    #[error("min_insync_zones must be between 1 and replica_num")]
    MinInsyncZones,
    /// `min_insync_zones` is combined with an option that acknowledges writes before they are durable.
    #[error("min_insync_zones above 1 requires ack=all and sync=commit")]
    ZonesWithoutDurability,
    /// The sync interval is out of range.
    #[error("sync=interval takes 1 to {} ms", limits::SYNC_INTERVAL)]
    SyncInterval,
    /// The name of a column is invalid.
    #[error("check column_desc name failed. name is {0}")]
    ColumnName(String),
    /// Two columns have this name.
    #[error("Duplicated column {0}")]
    DuplicateColumn(String),
    /// The table has no index.
    #[error("no index")]
    NoIndex,
    /// The table has too many indexes.
    #[error("a table has at most {} indexes, deleted ones included", limits::INDEXES)]
    TooManyIndexes,
    /// An index has no name.
    #[error("not set index_name in column_key")]
    UnnamedIndex,
    /// Two indexes have this name.
    #[error("duplicate index_name {0}")]
    DuplicateIndex(String),
    /// The TTL of this index is out of range.
    #[error("ttl of index {0} is too large: at most 30 years and 4294967295 records")]
    TtlTooLarge(String),
    /// This index has no key columns although the table has a schema, or the reverse.
    #[error("index {0} names no column")]
    KeyColumnCount(String),
    /// This key column does not exist.
    #[error("column :{0} is not member of columns")]
    UnknownKeyColumn(String),
    /// A key column has a floating-point type.
    #[error("float or double column can not be index")]
    FloatKeyColumn,
    /// Two indexes declare different units for the same time column.
    #[error(
        "the time column of index {index} is declared in both {unit} and {other}: a column has one time_unit"
    )]
    ConflictingTimeUnits {
        /// The name of the first index.
        index: String,
        /// The unit that the first index declares.
        unit: TimeUnit,
        /// The unit that the second index declares.
        other: TimeUnit,
    },
    /// This index declares a time unit, but has no `bigint` time column.
    #[error("index {0} has a time_unit, so its time must be a column of type bigint")]
    TimeUnitWithoutBigInt(String),
    /// This time column does not exist.
    #[error("invalid ts_name {0}")]
    UnknownTimeColumn(String),
    /// This time column is neither a `bigint` nor a `timestamp`.
    #[error("invalid ts type ts_name {0}")]
    TimeColumnType(String),
    /// With `replace=time`, the index entries of a row could lie in different partitions.
    #[error(
        "replace=time needs a single index or a single partition, but there are {indexes} indexes and {partitions} partitions"
    )]
    ReplaceAcrossPartitions {
        /// The number of indexes.
        indexes: usize,
        /// The number of partitions.
        partitions: u32,
    },
    /// With `replace=time`, these two indexes have different time columns.
    #[error("replace=time needs the same time in all indexes, but {0} and {1} have different ones")]
    ReplaceWithDifferentTimes(String, String),
    /// No sequence of splits leads from the initial partition count through the current one to the target.
    #[error(
        "partition_num must be between its initial and target values, whose ratio must be a power of two"
    )]
    SplitCounts,
}

impl From<SchemaError> for Refusal {
    fn from(error: SchemaError) -> Self {
        Self::new(Code::InvalidParameter, error.to_string())
    }
}

/// Validates the name of a new database, table or column. `kind` names the kind of object in the error message.
///
/// # Errors
/// The name is empty or too long, or contains whitespace, a control character or `/`.
pub fn check_name(kind: &'static str, name: &str) -> Result<(), InvalidName> {
    let is_forbidden = |c: char| c.is_whitespace() || c.is_control() || c == '/';
    if name.is_empty() || name.len() > limits::NAME || name.contains(is_forbidden) {
        return Err(InvalidName { kind, name: name.to_owned() });
    }
    Ok(())
}

impl Table {
    /// Like [`validate`](Self::validate), with the error as a string. Released applications call this method.
    ///
    /// # Errors
    /// The message of the first [`SchemaError`].
    pub fn check(&self) -> Result<(), String> {
        self.validate().map_err(|error| error.to_string())
    }

    /// Validates the definition.
    ///
    /// # Errors
    /// The first rule that the definition violates.
    pub fn validate(&self) -> Result<(), SchemaError> {
        check_name("table", &self.name)?;
        if self.partition_num == 0 || self.partition_num > limits::PARTITIONS {
            return Err(SchemaError::PartitionCount);
        }
        if let Some(split) = self.split
            && !(split.is_valid() && (split.initial..=split.target).contains(&self.partition_num))
        {
            return Err(SchemaError::SplitCounts);
        }
        if self.replica_num == 0 {
            return Err(SchemaError::NoReplicas);
        }

        self.validate_options()?;
        let column_types = self.validate_columns()?;
        self.validate_indexes(&column_types)?;
        self.validate_replace()
    }

    /// Checks that the durability options fit each other and the number of replicas.
    fn validate_options(&self) -> Result<(), SchemaError> {
        let Options { ack, sync, min_insync, min_insync_zones, .. } = self.options;
        if min_insync == 0 || min_insync > self.replica_num {
            return Err(SchemaError::MinInsync);
        }

        if min_insync_zones == 0 || min_insync_zones > self.replica_num {
            return Err(SchemaError::MinInsyncZones);
        }
        if min_insync_zones > 1 && (ack, sync) != (Ack::All, Sync::Commit) {
            return Err(SchemaError::ZonesWithoutDurability);
        }

        if let Sync::Interval(ms) = sync
            && !(1..=limits::SYNC_INTERVAL).contains(&ms)
        {
            return Err(SchemaError::SyncInterval);
        }
        Ok(())
    }

    /// Checks that the column names are valid and unique. Returns the column types by name.
    fn validate_columns(&self) -> Result<HashMap<&str, ColumnType>, SchemaError> {
        let mut columns = HashMap::with_capacity(self.columns.len());
        for column in &self.columns {
            if check_name("column", &column.name).is_err() {
                return Err(SchemaError::ColumnName(column.name.clone()));
            }
            if columns.insert(column.name.as_str(), column.kind).is_some() {
                return Err(SchemaError::DuplicateColumn(column.name.clone()));
            }
        }
        Ok(columns)
    }

    /// Checks the number of indexes, and the name, TTL and columns of each.
    fn validate_indexes(&self, columns: &HashMap<&str, ColumnType>) -> Result<(), SchemaError> {
        if self.first_index().is_none() {
            return Err(SchemaError::NoIndex);
        }
        if self.indexes.len() > limits::INDEXES {
            return Err(SchemaError::TooManyIndexes);
        }

        // Deleted indexes are not validated, and their names can be reused.
        for (position, index) in self.live_indexes() {
            if index.name.is_empty() {
                return Err(SchemaError::UnnamedIndex);
            }
            if self.index(&index.name) != Some(position) {
                return Err(SchemaError::DuplicateIndex(index.name.clone()));
            }
            if index.ttl.abs > limits::TTL_MINUTES || index.ttl.lat > u32::MAX.into() {
                return Err(SchemaError::TtlTooLarge(index.name.clone()));
            }

            self.validate_key_columns(index, columns)?;
            self.validate_time_column(index, columns)?;
        }
        Ok(())
    }

    /// Checks that the key columns of an index exist, and have types that a key allows.
    fn validate_key_columns(
        &self,
        index: &Index,
        columns: &HashMap<&str, ColumnType>,
    ) -> Result<(), SchemaError> {
        // An index has key columns exactly if its table has a schema.
        if self.has_schema() == index.columns.is_empty() {
            return Err(SchemaError::KeyColumnCount(index.name.clone()));
        }

        for name in &index.columns {
            match columns.get(name.as_str()) {
                None => return Err(SchemaError::UnknownKeyColumn(name.clone())),
                Some(kind) if !kind.is_key() => return Err(SchemaError::FloatKeyColumn),
                Some(_) => {}
            }
        }
        Ok(())
    }

    /// Checks the type of an index's time column, and that all indexes agree on its unit.
    fn validate_time_column(
        &self,
        index: &Index,
        columns: &HashMap<&str, ColumnType>,
    ) -> Result<(), SchemaError> {
        let same_column = self.live_indexes().filter(|(_, other)| other.ts == index.ts);
        if let Some(unit) = index.time_unit
            && let Some(other) =
                same_column.filter_map(|(_, other)| other.time_unit).find(|other| *other != unit)
        {
            return Err(SchemaError::ConflictingTimeUnits {
                index: index.name.clone(),
                unit,
                other,
            });
        }

        let time_kind = index.ts.as_ref().and_then(|ts| columns.get(ts.as_str()));
        if index.time_unit.is_some() && time_kind != Some(&ColumnType::BigInt) {
            return Err(SchemaError::TimeUnitWithoutBigInt(index.name.clone()));
        }

        if let Some(ts) = &index.ts {
            match time_kind {
                None => return Err(SchemaError::UnknownTimeColumn(ts.clone())),
                Some(ColumnType::BigInt | ColumnType::Timestamp) => {}
                Some(_) => return Err(SchemaError::TimeColumnType(ts.clone())),
            }
        }
        Ok(())
    }

    /// Checks that in a table with `replace=time`, each row has a single timestamp and all of its index entries are in
    /// one partition. Only entries within one partition can change atomically.
    fn validate_replace(&self) -> Result<(), SchemaError> {
        let Some((_, first)) = self.live_indexes().next() else { return Ok(()) };
        if self.options.replace.is_nothing() {
            return Ok(());
        }

        let indexes = self.live_indexes().count();
        let partitions = self.partition_num;
        if partitions > 1 && indexes > 1 {
            return Err(SchemaError::ReplaceAcrossPartitions { indexes, partitions });
        }

        match self.live_indexes().find(|(_, index)| index.ts != first.ts) {
            None => Ok(()),
            Some((_, other)) => {
                Err(SchemaError::ReplaceWithDifferentTimes(first.name.clone(), other.name.clone()))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::schema::{Column, Options, Replace};

    #[test]
    fn replace_requires_one_timestamp_and_one_partition() {
        let column = |name: &str, kind| Column { name: name.into(), kind, not_null: false };
        let table = |partitions, indexes: &[(&str, Option<&str>)]| {
            let index = |(name, ts): &(&str, Option<&str>)| Index {
                ts: ts.map(Into::into),
                ..Index::new(name, &[name])
            };
            let options = Options { replace: Replace::Time, ..Options::default() };
            let kinds = [("a", ColumnType::Varchar), ("b", ColumnType::Varchar)];
            let columns = kinds.into_iter().chain([("at", ColumnType::Timestamp)]);
            let columns = columns.map(|(name, kind)| column(name, kind)).collect();
            let indexes = indexes.iter().map(index).collect();
            Table { columns, indexes, options, ..Table::new("t", partitions, 1) }
        };

        let one = [("a", Some("at"))];
        let two = [("a", Some("at")), ("b", Some("at"))];
        assert_eq!(table(8, &one).check(), Ok(()));
        assert_eq!(table(1, &two).check(), Ok(()));

        let error = table(8, &two).check().unwrap_err();
        assert!(error.contains("2 indexes and 8 partitions"), "{error}");
        let error = table(1, &[one[0], ("b", None)]).check().unwrap_err();
        assert!(error.contains("the same time in all indexes"), "{error}");

        // A deleted index does not count.
        let mut dropped = table(8, &two);
        dropped.indexes[1].deleted = true;
        assert_eq!(dropped.check(), Ok(()));
    }
}
