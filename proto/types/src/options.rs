//! The options of a table.

use serde::{Deserialize, Serialize};

use crate::level::Level;
use crate::schema::Table;

/// When a replica counts a write as stored.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub enum Sync {
    /// After `fdatasync`, which covers several writes at a time.
    #[default]
    Commit,
    /// Once it is written. A sync follows at this interval, in ms.
    Interval(u32),
}

/// Which replicas must have a write before it is acknowledged.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub enum Ack {
    /// All replicas of the in-sync set.
    #[default]
    All,
    /// The leader alone. The guarantees for acknowledged writes do not apply (R34).
    Leader,
}

/// How a leader makes sure that no other leader is active when it answers a read.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub enum Read {
    /// Every other member of the commit set has given it a read permit for a limited time (R11).
    #[default]
    Permit,
    /// It asks all of them for each batch of reads. For machines whose clocks are not reliable (R38).
    Confirm,
}

impl Read {
    /// The variant for the boolean in messages.
    #[must_use]
    pub fn from_flag(confirm: bool) -> Self {
        if confirm { Self::Confirm } else { Self::Permit }
    }
}

/// What a row does to earlier rows of its key.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub enum Replace {
    /// Nothing: rows with equal keys and times are all kept.
    #[default]
    Nothing,
    /// It takes the place of the row with the same time.
    Time,
}

impl Replace {
    /// What a word says: `nothing` or `time`; `None`: it is another word.
    #[must_use]
    pub fn parse(word: &str) -> Option<Self> {
        match word {
            "nothing" => Some(Self::Nothing),
            "time" => Some(Self::Time),
            _ => None,
        }
    }

    /// Whether this is the default, which is left out of stored data.
    #[must_use]
    pub fn is_nothing(&self) -> bool {
        *self == Self::Nothing
    }
}

impl Table {
    /// Checks that a row which replaces others has one time, and all of its entries in one partition: only there can
    /// they change together.
    ///
    /// # Errors
    /// What is wrong, and the cure.
    pub(crate) fn check_replace(&self) -> Result<(), String> {
        let Some((_, first)) = self.live_indexes().next() else { return Ok(()) };
        if self.options.replace.is_nothing() {
            return Ok(());
        }
        let indexes = self.live_indexes().count();
        if self.partition_num > 1 && indexes > 1 {
            return Err(format!(
                "replace=time needs a single index or a single partition, but there are {indexes} indexes and {} partitions",
                self.partition_num
            ));
        }
        match self.live_indexes().find(|(_, index)| index.ts != first.ts) {
            None => Ok(()),
            Some((_, other)) => Err(format!(
                "replace=time needs the same time in all indexes, but {} and {} have different ones",
                first.name, other.name
            )),
        }
    }
}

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
    /// What a row does to earlier ones of its key. It is fixed when the table is created. From level 3 on.
    #[serde(default, skip_serializing_if = "Replace::is_nothing")]
    pub replace: Replace,
}

impl Default for Options {
    fn default() -> Self {
        let (ack, sync, read) = (Ack::default(), Sync::default(), Read::default());
        Self { ack, sync, min_insync: 1, read, replace: Replace::default() }
    }
}

impl Options {
    /// The format level that a process needs to know all options that are not at their defaults.
    #[must_use]
    pub fn level(&self) -> Level {
        let Self { ack: _, sync: _, min_insync: _, read: _, replace } = self;
        if replace.is_nothing() { Level::FIRST } else { Level(3) }
    }
}

/// Changes to the options of a table. Options that are `None` keep their values.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct OptionChanges {
    /// See [`Options::ack`].
    pub ack: Option<Ack>,
    /// See [`Options::sync`].
    pub sync: Option<Sync>,
    /// See [`Options::min_insync`].
    pub min_insync: Option<u32>,
    /// See [`Options::read`].
    #[serde(default)]
    pub read: Option<Read>,
}

impl OptionChanges {
    /// Returns the options with these changes.
    #[must_use]
    pub fn apply(&self, options: Options) -> Options {
        Options {
            ack: self.ack.unwrap_or(options.ack),
            sync: self.sync.unwrap_or(options.sync),
            min_insync: self.min_insync.unwrap_or(options.min_insync),
            read: self.read.unwrap_or(options.read),
            replace: options.replace,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::schema::{Column, ColumnType, Index};

    #[test]
    fn rows_that_replace_others_have_one_time_and_one_partition() {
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
        let told = table(8, &two).check().unwrap_err();
        assert!(told.contains("2 indexes and 8 partitions"), "{told}");
        let told = table(1, &[one[0], ("b", None)]).check().unwrap_err();
        assert!(told.contains("the same time in all indexes"), "{told}");
        let mut dropped = table(8, &two);
        dropped.indexes[1].deleted = true;
        assert_eq!(dropped.check(), Ok(()));
    }
}
