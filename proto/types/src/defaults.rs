//! The defaults that a database has for its new tables.
//!
//! Invariant: a default never overrides what the creator of a table has specified, and never makes a definition
//! invalid. Defaults are lowered to the size of the cluster, because a standby or a restored cluster may be smaller
//! than the one in which they were set.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use stela_proto::nameserver as pb;

use crate::code::{Code, Refusal};
use crate::level::Level;
pub use crate::options::REPLICAS;
use crate::options::{MAJORITY, REPLICA_COUNT_LEVEL, TableOption};
use crate::schema::{Table, Ttl, limits};

/// The format level from which databases have defaults.
pub const DEFAULTS_LEVEL: Level = Level(5);

/// The name of the default for the age limit of the TTL.
pub const TTL_MINUTES: &str = "ttl_minutes";
/// The name of the default for the row limit of the TTL.
pub const TTL_ROWS: &str = "ttl_rows";
/// The name of both limits in [`Unspecified`]. A table that specifies one of them inherits neither.
pub const TTL: &str = "ttl";
/// The name of the default for the number of partitions.
pub const PARTITIONS: &str = "partitions";
/// The number of replicas of a table for which neither its creator nor its database chooses one.
pub const DEFAULT_REPLICAS: u32 = 3;
/// The name of the default for the minimum number of in-sync replicas.
pub const MIN_INSYNC: &str = "min_insync";
const MIN_INSYNC_ZONES: &str = "min_insync_zones";
const SPLIT_SIZE_MB: &str = "split_size_mb";

/// Returns the names of the table options that can have a default. All nameservers must agree on this list, so it omits
/// options of later format levels. It also omits fixed options such as `replace`, which decide what writes mean.
fn option_names() -> impl Iterator<Item = &'static str> {
    TableOption::ALL
        .iter()
        .filter(|option| option.is_mutable() && option.level <= DEFAULTS_LEVEL)
        .map(|option| option.name)
}

fn is_option(name: &str) -> bool {
    option_names().any(|option| option == name)
}

/// The names of the settings that the creator of a table has left to the defaults of its database.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Unspecified(Vec<String>);

impl Unspecified {
    /// Returns all settings that can have a default.
    #[must_use]
    pub fn all() -> Self {
        Self(
            [TTL, PARTITIONS, REPLICAS]
                .into_iter()
                .chain(option_names())
                .map(str::to_owned)
                .collect(),
        )
    }

    /// Returns the known settings among the names in a request.
    #[must_use]
    pub fn from_names(names: &[String]) -> Self {
        Self(Self::all().0.into_iter().filter(|name| names.contains(name)).collect())
    }

    /// Returns the names for a request.
    #[must_use]
    pub fn names(&self) -> Vec<String> {
        self.0.clone()
    }

    /// Records that the creator has specified a setting.
    pub fn remove(&mut self, name: &str) {
        self.0.retain(|other| other != name);
    }

    /// Returns whether a setting is left to the defaults.
    #[must_use]
    pub fn contains(&self, name: &str) -> bool {
        self.0.iter().any(|other| other == name)
    }
}

/// The size of a cluster, including its offline tablets.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ClusterSize {
    /// The number of tablets that may receive replicas.
    pub tablets: u32,
    /// The number of zones of these tablets.
    pub zones: u32,
}

/// The defaults of one database, as values in text form by name.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub struct TableDefaults(BTreeMap<String, String>);

impl TableDefaults {
    /// Returns whether no default is set.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the name and the value of each default, ordered by name.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &str)> {
        self.0.iter().map(|(name, value)| (name.as_str(), value.as_str()))
    }

    /// Returns whether this default is set.
    #[must_use]
    pub fn contains(&self, name: &str) -> bool {
        self.0.contains_key(name)
    }

    /// Returns a default if it is set and numeric. The name of a zone is a string even if it consists of digits.
    #[must_use]
    pub fn number(&self, name: &str) -> Option<u32> {
        let is_numeric = TableOption::named(name).is_none_or(TableOption::is_numeric);
        if !is_numeric {
            return None;
        }
        self.0.get(name)?.parse().ok()
    }

    /// Returns these defaults with `changes` applied. An empty value removes a default.
    ///
    /// # Errors
    /// A name is unknown, a value is invalid, or the resulting defaults contradict each other.
    pub fn changed(&self, changes: &BTreeMap<String, String>) -> Result<Self, Refusal> {
        let mut changed = self.clone();
        for (name, value) in changes {
            check_change(name, value)?;
            if value.is_empty() {
                changed.0.remove(name);
            } else {
                changed.0.insert(name.clone(), value.clone());
            }
        }

        // A sample table reveals invalid option values, and defaults that contradict each other.
        // Without a default for the replicas, no in-sync minimum is too high.
        let replicas = changed.number(REPLICAS).unwrap_or(u32::MAX);
        let mut sample = Table::new("sample", 1, replicas);
        for (name, value) in changed.iter().filter(|(name, _)| is_option(name)) {
            sample.options.set(name, value).map_err(|error| invalid(error.to_string()))?;
        }
        sample.validate()?;
        Ok(changed)
    }

    /// Returns these defaults without the values that a cluster at this format level cannot store.
    #[must_use]
    pub fn at_level(mut self, level: Level) -> Self {
        self.0.retain(|name, value| {
            level >= REPLICA_COUNT_LEVEL || name != MIN_INSYNC || value != MAJORITY
        });
        self
    }

    /// Gives a new table the defaults for its unspecified settings.
    pub fn apply_to(&self, table: &mut Table, unspecified: &Unspecified, cluster: ClusterSize) {
        if unspecified.contains(TTL) {
            let limit = |name: &str| u64::from(self.number(name).unwrap_or(0));
            let ttl = Ttl::either(limit(TTL_MINUTES), limit(TTL_ROWS));
            for index in &mut table.indexes {
                index.ttl = ttl;
            }
        }

        let inherited =
            |name: &str| if unspecified.contains(name) { self.number(name) } else { None };

        // An inherited replica count must satisfy the in-sync minimums, as far as the cluster has enough tablets.
        if unspecified.contains(REPLICAS) {
            let own_minimum = table.options.min_insync.max(table.options.min_insync_zones);
            let replicas =
                inherited(REPLICAS).map_or(table.replica_num, |count| count.max(own_minimum));
            // `None` is less than any number, so this is the higher of the minimums that are inherited.
            let inherited_minimum = inherited(MIN_INSYNC).max(inherited(MIN_INSYNC_ZONES));
            table.replica_num =
                replicas.max(inherited_minimum.unwrap_or(1)).min(cluster.tablets.max(1));
        }

        if let Some(partitions) = inherited(PARTITIONS)
            && !table.needs_single_partition()
        {
            table.partition_num = partitions;
        }

        for name in option_names().filter(|name| unspecified.contains(name)) {
            let is_moot = name == SPLIT_SIZE_MB && table.reason_against_splits().is_some();
            if !is_moot {
                self.apply_option(table, name, cluster);
            }
        }
    }

    /// Returns the number of replicas that a new table would get if the cluster had enough tablets.
    #[must_use]
    pub fn declared_replicas(&self, table: &Table, unspecified: &Unspecified) -> u32 {
        if !unspecified.contains(REPLICAS) {
            return table.replica_num;
        }

        let replica_num = table.replica_num.max(DEFAULT_REPLICAS);
        let mut ideal = Table { replica_num, ..table.clone() };
        self.apply_to(&mut ideal, unspecified, ClusterSize { tablets: u32::MAX, zones: 1 });
        ideal.replica_num
    }

    /// Sets an option to its default, unless that contradicts the table's other options.
    fn apply_option(&self, table: &mut Table, name: &str, cluster: ClusterSize) {
        let Some(value) = self.0.get(name) else { return };
        let value = match (name, self.number(name)) {
            (MIN_INSYNC, Some(replicas)) => replicas.min(table.replica_num).to_string(),
            (MIN_INSYNC_ZONES, Some(zones)) => {
                zones.min(table.replica_num).min(cluster.zones).to_string()
            }
            _ => value.clone(),
        };

        let previous = table.options;
        if table.options.set(name, &value).is_err() || table.validate().is_err() {
            table.options = previous;
        }
    }
}

/// Checks the name of a change, and its value unless that belongs to a table option.
fn check_change(name: &str, value: &str) -> Result<(), Refusal> {
    if name.len().max(value.len()) > limits::NAME {
        let limit = limits::NAME;
        return Err(invalid(format!(
            "the name and the value of a default must not exceed {limit} bytes"
        )));
    }

    let range = match name {
        TTL_MINUTES => 0..=limits::TTL_MINUTES,
        TTL_ROWS => 0..=u64::from(u32::MAX),
        PARTITIONS => 1..=u64::from(limits::PARTITIONS),
        REPLICAS => 1..=u64::from(u32::MAX),
        _ if is_option(name) => return Ok(()),
        _ => {
            let options = option_names().collect::<Vec<_>>().join(", ");
            return Err(invalid(format!(
                "'{name}' cannot have a default: use one of {TTL_MINUTES}, {TTL_ROWS}, {PARTITIONS}, {REPLICAS}, {options}"
            )));
        }
    };
    if value.is_empty() || value.parse::<u64>().is_ok_and(|number| range.contains(&number)) {
        return Ok(());
    }

    Err(invalid(format!(
        "invalid {name} '{value}': it must be an integer from {} to {}",
        range.start(),
        range.end()
    )))
}

fn invalid(text: String) -> Refusal {
    Refusal::new(Code::InvalidParameter, text)
}

impl From<TableDefaults> for pb::TableDefaults {
    fn from(defaults: TableDefaults) -> Self {
        Self { values: defaults.0.into_iter().collect() }
    }
}

impl From<pb::TableDefaults> for TableDefaults {
    fn from(message: pb::TableDefaults) -> Self {
        Self(message.values.into_iter().collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::schema::{Ack, Index, Replace, Sync};

    const LARGE: ClusterSize = ClusterSize { tablets: 9, zones: 3 };

    fn parse(assignments: &str) -> Result<TableDefaults, Refusal> {
        let pairs = assignments.split(' ').map(|word| word.split_once('=').unwrap());
        let changes = pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).collect();
        TableDefaults::default().changed(&changes)
    }

    fn applied(
        defaults: &str,
        mut table: Table,
        specified: &[&str],
        cluster: ClusterSize,
    ) -> Table {
        let mut unspecified = Unspecified::all();
        specified.iter().for_each(|name| unspecified.remove(name));
        parse(defaults).unwrap().apply_to(&mut table, &unspecified, cluster);
        assert_eq!(table.check(), Ok(()));
        table
    }

    #[test]
    fn invalid_defaults_are_rejected() {
        for (assignments, text) in [
            ("replace=time", "'replace' cannot have a default"),
            ("color=", "'color' cannot have a default"),
            ("ttl_minutes=1d", "from 0 to 15768000"),
            ("partitions=0", "from 1 to 65536"),
            ("ack=some", "ack=all or ack=leader"),
            ("replicas=2 min_insync=3", "min_insync must be"),
            ("ack=leader min_insync_zones=2", "requires ack=all"),
        ] {
            let error = parse(assignments).unwrap_err();
            assert!(error.text.contains(text), "{assignments}: {error}");
        }
    }

    #[test]
    fn only_unspecified_settings_are_inherited() {
        let defaults = "ttl_minutes=60 ttl_rows=5 partitions=2 replicas=5 sync=interval:9";
        let plain = Table::new("t", 8, 3);

        let table = applied(defaults, plain.clone(), &[], LARGE);
        assert_eq!((table.partition_num, table.replica_num), (2, 5));
        assert_eq!(table.indexes[0].ttl, Ttl::either(60, 5));
        assert_eq!(table.options.sync, Sync::Interval(9));

        let specified = [TTL, PARTITIONS, REPLICAS, "sync"];
        assert_eq!(applied(defaults, plain.clone(), &specified, LARGE), plain);
    }

    #[test]
    fn defaults_yield_to_the_definition() {
        let mut table = Table::new("t", 1, 2);
        table.indexes.push(Index::new("second", &[]));
        table.options.replace = Replace::Time;
        table.options.ack = Ack::Leader;

        let defaults = "partitions=4 min_insync=3 min_insync_zones=2";
        let table = applied(defaults, table, &[REPLICAS, "ack"], LARGE);
        assert_eq!(table.partition_num, 1);
        assert_eq!((table.options.min_insync, table.options.min_insync_zones), (2, 1));
    }

    #[test]
    fn defaults_are_lowered_to_the_size_of_the_cluster() {
        let defaults = "replicas=5 min_insync=3 min_insync_zones=3";
        let table =
            applied(defaults, Table::new("t", 8, 2), &[], ClusterSize { tablets: 2, zones: 1 });
        assert_eq!(table.replica_num, 2);
        assert_eq!((table.options.min_insync, table.options.min_insync_zones), (2, 1));
    }
}
