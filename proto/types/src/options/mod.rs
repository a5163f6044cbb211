//! Table options: their types, their text form ([`TableOption::ALL`]), their format level and their wire encoding.
//!
//! The CLI, SQL, the HTTP API and the clients look options up by name in [`TableOption::ALL`], so a new option is
//! defined only here and in the protobuf files.

#[cfg(test)]
mod tests;
mod text;

use serde::{Deserialize, Serialize};
use stela_proto::common as pb;
use stela_proto::nameserver::SetTableRequest;

use self::text::Parser;
pub use self::text::{OptionError, TableOption};
use crate::level::Level;
use crate::locality::Zone;
use crate::wire::Malformed;

/// The maximum interval of [`Sync::Interval`].
pub(crate) const MAX_SYNC_INTERVAL_MS: u32 = 60_000;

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
    /// The effect of a new row on existing rows with the same key. It is fixed when the table is created, and requires
    /// format level 3.
    #[serde(default, skip_serializing_if = "Replace::is_nothing")]
    pub replace: Replace,
    /// The minimum number of zones that must store a write before it is acknowledged, at least 1. Values above 1
    /// require format level 4.
    #[serde(default = "one", skip_serializing_if = "is_one")]
    pub min_insync_zones: u32,
    /// The preferred zone of the table's leaders. It requires format level 4.
    #[serde(default, skip_serializing_if = "Zone::is_none")]
    pub leader_zone: Zone,
}

fn one() -> u32 {
    1
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde passes a reference")]
fn is_one(number: &u32) -> bool {
    *number == 1
}

impl Default for Options {
    fn default() -> Self {
        let (ack, sync, read) = (Ack::default(), Sync::default(), Read::default());
        Self {
            ack,
            sync,
            min_insync: 1,
            read,
            replace: Replace::default(),
            min_insync_zones: 1,
            leader_zone: Zone::NONE,
        }
    }
}

impl Options {
    /// Returns the lowest format level that supports all options with non-default values.
    #[must_use]
    pub fn level(&self) -> Level {
        let Self {
            ack: _,
            sync: _,
            min_insync: _,
            read: _,
            replace,
            min_insync_zones,
            leader_zone,
        } = self;
        if *min_insync_zones != 1 || !leader_zone.is_none() {
            Level(4)
        } else if replace.is_nothing() {
            Level::FIRST
        } else {
            Level(3)
        }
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
    /// See [`Options::min_insync_zones`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub min_insync_zones: Option<u32>,
    /// See [`Options::leader_zone`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub leader_zone: Option<Zone>,
}

impl OptionChanges {
    /// Returns the lowest format level at which every nameserver understands these changes.
    #[must_use]
    pub fn level(&self) -> Level {
        let has_zones = self.min_insync_zones.is_some() || self.leader_zone.is_some();
        if has_zones { Level(4) } else { Level::FIRST }
    }

    /// Returns `options` with these changes applied.
    #[must_use]
    pub fn apply(&self, options: Options) -> Options {
        Options {
            ack: self.ack.unwrap_or(options.ack),
            sync: self.sync.unwrap_or(options.sync),
            min_insync: self.min_insync.unwrap_or(options.min_insync),
            read: self.read.unwrap_or(options.read),
            replace: options.replace,
            min_insync_zones: self.min_insync_zones.unwrap_or(options.min_insync_zones),
            leader_zone: self.leader_zone.unwrap_or(options.leader_zone),
        }
    }
}

impl TableOption {
    /// All table options, in the order in which they are displayed.
    pub const ALL: &[Self] = &[
        Self {
            name: "ack",
            syntax: "all|leader",
            help: &[
                ("all", "acknowledge a write once all in-sync replicas have it (the default)"),
                (
                    "leader",
                    "acknowledge once the leader has it; a failover may lose acknowledged writes",
                ),
            ],
            is_displayed_at_default: true,
            format: |options| match options.ack {
                Ack::All => "all".into(),
                Ack::Leader => "leader".into(),
            },
            parser: Parser::Mutable(|changes, value| {
                changes.ack = Some(match value {
                    "all" => Ack::All,
                    "leader" => Ack::Leader,
                    _ => return Err("ack=all or ack=leader"),
                });
                Ok(())
            }),
        },
        Self {
            name: "sync",
            syntax: "commit|interval:MS",
            help: &[
                ("commit", "each replica syncs a write to disk before confirming it (the default)"),
                (
                    "interval:MS",
                    "sync every MS ms; recent writes may be lost if all replicas lose power",
                ),
            ],
            is_displayed_at_default: true,
            format: |options| match options.sync {
                Sync::Commit => "commit".into(),
                Sync::Interval(ms) => format!("interval:{ms}"),
            },
            parser: Parser::Mutable(|changes, value| {
                changes.sync = Some(match value.strip_prefix("interval:").map(str::parse) {
                    Some(Ok(ms @ 1..=MAX_SYNC_INTERVAL_MS)) => Sync::Interval(ms),
                    Some(_) => return Err("sync=interval:MS with 1 to 60000 ms"),
                    None if value == "commit" => Sync::Commit,
                    None => return Err("sync=commit or sync=interval:MS"),
                });
                Ok(())
            }),
        },
        Self {
            name: "min_insync",
            syntax: "N",
            help: &[("N", "reject writes while fewer than N replicas are in sync")],
            is_displayed_at_default: true,
            format: |options| options.min_insync.to_string(),
            parser: Parser::Mutable(|changes, value| {
                changes.min_insync = Some(match value.parse() {
                    Ok(replicas @ 1..) => replicas,
                    _ => return Err("min_insync=N with a number of replicas from 1"),
                });
                Ok(())
            }),
        },
        Self {
            name: "read",
            syntax: "permit|confirm",
            help: &[
                (
                    "permit",
                    "the leader reads under 300 ms permits from the in-sync set (the default)",
                ),
                (
                    "confirm",
                    "the in-sync set confirms each batch of reads; use with unreliable clocks",
                ),
            ],
            is_displayed_at_default: true,
            format: |options| match options.read {
                Read::Permit => "permit".into(),
                Read::Confirm => "confirm".into(),
            },
            parser: Parser::Mutable(|changes, value| {
                changes.read = Some(match value {
                    "permit" => Read::Permit,
                    "confirm" => Read::Confirm,
                    _ => return Err("read=permit or read=confirm"),
                });
                Ok(())
            }),
        },
        Self {
            name: "replace",
            syntax: "nothing|time",
            help: &[(
                "time",
                "a row replaces the one with the same key and time; fixed at table creation",
            )],
            is_displayed_at_default: false,
            format: |options| match options.replace {
                Replace::Nothing => "nothing".into(),
                Replace::Time => "time".into(),
            },
            parser: Parser::Fixed(|options, value| {
                options.replace = Replace::parse(value).ok_or("replace=nothing or replace=time")?;
                Ok(())
            }),
        },
        Self {
            name: "min_insync_zones",
            syntax: "N",
            help: &[("N", "acknowledge a write only once it is durable in N zones")],
            is_displayed_at_default: false,
            format: |options| options.min_insync_zones.to_string(),
            parser: Parser::Mutable(|changes, value| {
                changes.min_insync_zones = Some(match value.parse() {
                    Ok(zones @ 1..) => zones,
                    _ => return Err("min_insync_zones=N with a number of zones from 1"),
                });
                Ok(())
            }),
        },
        Self {
            name: "leader_zone",
            syntax: "ZONE",
            help: &[("ZONE", "prefer leaders in this zone; an empty value removes the preference")],
            is_displayed_at_default: false,
            format: |options| options.leader_zone.to_string(),
            parser: Parser::Mutable(|changes, value| {
                let expected = "leader_zone=ZONE with at most 63 letters, digits, '-', '_' or '.'";
                changes.leader_zone = Some(value.parse().map_err(|_| expected)?);
                Ok(())
            }),
        },
    ];
}

impl Options {
    /// Encodes the options as a table message whose other fields are empty.
    pub(crate) fn to_wire(self) -> pb::Table {
        let Self { ack, sync, min_insync, read, replace, min_insync_zones, leader_zone } = self;
        pb::Table {
            ack_leader: ack == Ack::Leader,
            sync_interval_ms: sync.to_wire(),
            min_insync,
            read_confirm: read == Read::Confirm,
            replace_time: replace == Replace::Time,
            min_insync_zones: if min_insync_zones == 1 { 0 } else { min_insync_zones },
            leader_zone: leader_zone.into(),
            ..pb::Table::default()
        }
    }

    /// Decodes the options of a table message.
    pub(crate) fn from_wire(table: &pb::Table) -> Result<Self, Malformed> {
        Ok(Self {
            ack: Ack::from_flag(table.ack_leader),
            sync: Sync::from_wire(table.sync_interval_ms),
            min_insync: table.min_insync.max(1),
            read: Read::from_flag(table.read_confirm),
            replace: if table.replace_time { Replace::Time } else { Replace::Nothing },
            min_insync_zones: table.min_insync_zones.max(1),
            leader_zone: parse_leader_zone(&table.leader_zone)?,
        })
    }
}

/// Encodes the changes as a request. The name of the table and the request ID are left empty.
impl From<&OptionChanges> for SetTableRequest {
    fn from(changes: &OptionChanges) -> Self {
        let OptionChanges { ack, sync, min_insync, read, min_insync_zones, leader_zone } = *changes;
        Self {
            ack_leader: ack.map(|ack| ack == Ack::Leader),
            sync_interval_ms: sync.map(Sync::to_wire),
            min_insync,
            read_confirm: read.map(|read| read == Read::Confirm),
            min_insync_zones,
            leader_zone: leader_zone.map(Into::into),
            ..Self::default()
        }
    }
}

impl TryFrom<&SetTableRequest> for OptionChanges {
    type Error = Malformed;

    fn try_from(request: &SetTableRequest) -> Result<Self, Malformed> {
        Ok(Self {
            ack: request.ack_leader.map(Ack::from_flag),
            sync: request.sync_interval_ms.map(Sync::from_wire),
            min_insync: request.min_insync,
            read: request.read_confirm.map(Read::from_flag),
            min_insync_zones: request.min_insync_zones,
            leader_zone: request.leader_zone.as_deref().map(parse_leader_zone).transpose()?,
        })
    }
}

fn parse_leader_zone(name: &str) -> Result<Zone, Malformed> {
    name.parse().map_err(|_| Malformed("leader_zone"))
}
