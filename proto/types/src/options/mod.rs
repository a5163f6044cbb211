//! Table options: the types of their values, and one declaration for each option.
//!
//! The declarations generate [`Options`], [`OptionChanges`], their protobuf conversions and [`TableOption::ALL`]. Table
//! files, SQL, the CLI, the HTTP API, the clients, the level check and standbys all work from that list.

mod generate;
mod propagation;
#[cfg(test)]
mod tests;
mod text;

use serde::{Deserialize, Serialize};
use stela_proto::common as pb;
use stela_proto::nameserver::SetTableRequest;

use self::generate::{option_changes, option_parser, table_options};
pub use self::propagation::Scope;
use self::text::{Expected, Parser};
pub use self::text::{OptionError, TableOption};
use crate::code::Malformed;
use crate::level::Level;
use crate::locality::Zone;

/// The maximum interval of [`Sync::Interval`].
pub(crate) const MAX_SYNC_INTERVAL_MS: u32 = 60_000;

/// The name of the number of replicas, among changes and defaults.
pub const REPLICAS: &str = "replicas";
/// The value of `min_insync` that follows the number of replicas of each partition.
pub const MAJORITY: &str = "majority";
/// The format level from which tables store [`MAJORITY`] and a declared replica count.
pub const REPLICA_COUNT_LEVEL: Level = Level(6);

/// Returns the number that [`MAJORITY`] stands for. It is 1 for two replicas, because any failure would otherwise stop
/// writes.
#[must_use]
pub fn majority_of(replicas: usize) -> usize {
    if replicas >= 3 { replicas / 2 + 1 } else { 1 }
}

/// The point at which a replica counts a write as stored.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub enum Sync {
    /// A write counts after `fdatasync`. One sync covers several writes (group commit).
    #[default]
    Commit,
    /// A write counts as soon as it is written. The log is synced at this interval, in ms.
    Interval(u32),
}

impl Sync {
    fn from_wire(interval_ms: u32) -> Self {
        if interval_ms == 0 { Self::Commit } else { Self::Interval(interval_ms) }
    }

    fn to_wire(self) -> u32 {
        match self {
            Self::Commit => 0,
            Self::Interval(ms) => ms,
        }
    }
}

/// The replicas that must have a write before it is acknowledged.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub enum Ack {
    /// All replicas of the in-sync set.
    #[default]
    All,
    /// Only the leader. The guarantees for acknowledged writes do not apply (R34).
    Leader,
}

impl Ack {
    fn from_flag(leader: bool) -> Self {
        if leader { Self::Leader } else { Self::All }
    }
}

/// The method by which a leader verifies that no other leader is active when it serves a read.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub enum Read {
    /// The leader holds a time-limited read permit from every other member of the commit set (R11).
    #[default]
    Permit,
    /// The leader asks every other member for confirmation for each batch of reads. Use this on machines with
    /// unreliable clocks (R38).
    Confirm,
}

impl Read {
    /// Decodes the boolean that represents this option in messages.
    #[must_use]
    pub fn from_flag(confirm: bool) -> Self {
        if confirm { Self::Confirm } else { Self::Permit }
    }
}

/// The effect of a new row on existing rows with the same key.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub enum Replace {
    /// No row is replaced. Rows with the same key and timestamp are all kept.
    #[default]
    Nothing,
    /// The new row replaces the row with the same timestamp.
    Time,
}

impl Replace {
    /// Parses `nothing` or `time`. Returns `None` for any other string.
    #[must_use]
    pub fn parse(word: &str) -> Option<Self> {
        match word {
            "nothing" => Some(Self::Nothing),
            "time" => Some(Self::Time),
            _ => None,
        }
    }

    /// Returns whether this is the default, which is omitted from stored data.
    #[must_use]
    pub fn is_nothing(&self) -> bool {
        *self == Self::Nothing
    }
}

// The macro documents the keys. Append new options, because the order determines stored bytes and output.
table_options! {
    /// The replicas that must have a write before it is acknowledged.
    #[serde(default)]
    ack: Ack = Ack::All => {
        level: Level(1),
        scope: Scope::Replicated,
        syntax: "all|leader",
        help: &[
            ("all", "acknowledge a write once all in-sync replicas have it (the default)"),
            ("leader", "acknowledge once the leader has it; a failover may lose acknowledged writes"),
        ],
        example: "leader",
        is_case_sensitive: false,
        parse: |text| match text {
            "all" => Ok(Ack::All),
            "leader" => Ok(Ack::Leader),
            _ => Err("ack=all or ack=leader"),
        },
        format: |ack| match ack {
            Ack::All => "all".into(),
            Ack::Leader => "leader".into(),
        },
        encode: |ack| ack == Ack::Leader,
        decode: |&leader| Some(Ack::from_flag(leader)),
        table_field: ack_leader,
        change_field: ack_leader,
    }

    /// The point at which a replica counts a write as stored.
    #[serde(default)]
    sync: Sync = Sync::Commit => {
        level: Level(1),
        scope: Scope::Replicated,
        syntax: "commit|interval:MS",
        help: &[
            ("commit", "each replica syncs a write to disk before confirming it (the default)"),
            ("interval:MS", "sync every MS ms; recent writes may be lost if all replicas lose power"),
        ],
        example: "interval:50",
        is_case_sensitive: false,
        parse: |text| match text.strip_prefix("interval:").map(str::parse) {
            Some(Ok(ms @ 1..=MAX_SYNC_INTERVAL_MS)) => Ok(Sync::Interval(ms)),
            Some(_) => Err("sync=interval:MS with 1 to 60000 ms"),
            None if text == "commit" => Ok(Sync::Commit),
            None => Err("sync=commit or sync=interval:MS"),
        },
        format: |sync| match sync {
            Sync::Commit => "commit".into(),
            Sync::Interval(ms) => format!("interval:{ms}"),
        },
        encode: Sync::to_wire,
        decode: |&ms| Some(Sync::from_wire(ms)),
        table_field: sync_interval_ms,
        change_field: sync_interval_ms,
    }

    /// The minimum number of in-sync replicas, at least 1. Writes are rejected while fewer are in sync. With
    /// [`MAJORITY`], this is only the number for the table's replica count: see [`Options::min_insync_of`].
    min_insync: u32 = 1 => {
        level: Level(1),
        scope: Scope::Replicated,
        syntax: "N",
        help: &[
            ("N", "reject writes while fewer than N replicas are in sync"),
            (MAJORITY, "reject writes without a majority of a partition's three or more replicas"),
        ],
        example: "2",
        is_case_sensitive: false,
        parse: |text| {
            parse_positive(text).ok_or("min_insync=N with a number of replicas from 1, or min_insync=majority")
        },
        format: |replicas| replicas.to_string(),
        encode: |replicas| replicas,
        decode: |&replicas| Some(replicas),
        keyword: MAJORITY => min_insync_majority,
        table_field: min_insync,
        change_field: min_insync,
    }

    /// The method by which the leader keeps reads linearizable.
    #[serde(default)]
    read: Read = Read::Permit => {
        level: Level(1),
        scope: Scope::Replicated,
        syntax: "permit|confirm",
        help: &[
            ("permit", "the leader reads under 300 ms permits from the in-sync set (the default)"),
            ("confirm", "the in-sync set confirms each batch of reads; use with unreliable clocks"),
        ],
        example: "confirm",
        is_case_sensitive: false,
        parse: |text| match text {
            "permit" => Ok(Read::Permit),
            "confirm" => Ok(Read::Confirm),
            _ => Err("read=permit or read=confirm"),
        },
        format: |read| match read {
            Read::Permit => "permit".into(),
            Read::Confirm => "confirm".into(),
        },
        encode: |read| read == Read::Confirm,
        decode: |&confirm| Some(Read::from_flag(confirm)),
        table_field: read_confirm,
        #[serde(default)]
        change_field: read_confirm,
    }

    /// The effect of a new row on existing rows with the same key. It is fixed when the table is created, and requires
    /// format level 3.
    #[serde(default, skip_serializing_if = "Replace::is_nothing")]
    replace: Replace = Replace::Nothing => {
        level: Level(3),
        scope: Scope::Replicated,
        syntax: "nothing|time",
        help: &[("time", "a row replaces the one with the same key and time; fixed at table creation")],
        example: "time",
        is_case_sensitive: false,
        parse: |text| Replace::parse(text).ok_or("replace=nothing or replace=time"),
        format: |replace| match replace {
            Replace::Nothing => "nothing".into(),
            Replace::Time => "time".into(),
        },
        encode: |replace| replace == Replace::Time,
        decode: |&time| Some(if time { Replace::Time } else { Replace::Nothing }),
        table_field: replace_time,
    }

    /// The minimum number of zones that must store a write before it is acknowledged, at least 1. Values above 1
    /// require format level 4.
    #[serde(default = "one", skip_serializing_if = "is_one")]
    min_insync_zones: u32 = 1 => {
        level: Level(4),
        scope: Scope::Cluster,
        syntax: "N",
        help: &[("N", "acknowledge a write only once it is durable in N zones")],
        example: "2",
        is_case_sensitive: false,
        parse: |text| parse_positive(text).ok_or("min_insync_zones=N with a number of zones from 1"),
        format: |zones| zones.to_string(),
        encode: |zones| zones,
        decode: |&zones| Some(zones),
        table_field: min_insync_zones,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        change_field: min_insync_zones,
    }

    /// The preferred zone of the table's leaders. It requires format level 4.
    #[serde(default, skip_serializing_if = "Zone::is_none")]
    leader_zone: Zone = Zone::NONE => {
        level: Level(4),
        scope: Scope::Cluster,
        syntax: "ZONE",
        help: &[("ZONE", "prefer leaders in this zone; an empty value removes the preference")],
        example: "EU-1a",
        is_case_sensitive: true,
        parse: |text| text.parse().map_err(|_| "leader_zone=ZONE with at most 63 letters, digits, '-', '_' or '.'"),
        format: |zone| zone.to_string(),
        encode: String::from,
        decode: |name| name.parse().ok(),
        table_field: leader_zone,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        change_field: leader_zone,
    }

    /// The table doubles its partitions once most of them exceed this size in MiB, or never if it is 0. Other values
    /// require format level 5.
    #[serde(default, skip_serializing_if = "is_default")]
    split_size_mb: u32 = 0 => {
        level: Level(5),
        scope: Scope::Replicated,
        syntax: "N",
        help: &[("N", "double the partitions once most of them exceed N MiB; 0 (the default) never does")],
        example: "4096",
        is_case_sensitive: false,
        parse: |text| text.parse().map_err(|_| "split_size_mb=N with a size in MiB, or 0 for no automatic splits"),
        format: |size| size.to_string(),
        encode: |size| size,
        decode: |&size| Some(size),
        table_field: split_size_mb,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        change_field: split_size_mb,
    }
}

impl Options {
    /// Returns how many replicas must be in sync in a partition of which this many replicas count (R36c).
    #[must_use]
    pub fn min_insync_of(&self, replicas: usize) -> usize {
        if self.min_insync_majority { majority_of(replicas) } else { self.min_insync as usize }
    }

    /// Returns these options for a table with this many replicas: a majority gets its number, for readers that do not
    /// know the keyword, and any other `min_insync` is lowered to the replica count.
    #[must_use]
    pub fn for_replicas(self, replicas: u32) -> Self {
        let min_insync = u32::try_from(self.min_insync_of(replicas as usize)).unwrap_or(u32::MAX);
        Self { min_insync: min_insync.min(replicas), ..self }
    }
}

fn one() -> u32 {
    1
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde passes a reference")]
fn is_one(number: &u32) -> bool {
    *number == 1
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

fn parse_positive(text: &str) -> Option<u32> {
    text.parse().ok().filter(|number| *number > 0)
}

/// Decodes a field of a message. The error names the field.
fn decode_field<Encoded, Value>(
    name: &'static str,
    encoded: &Encoded,
    decode: impl Fn(&Encoded) -> Option<Value>,
) -> Result<Value, Malformed> {
    decode(encoded).ok_or(Malformed(name))
}
