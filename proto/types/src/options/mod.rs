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

/// The longest interval of [`Sync::Interval`].
pub(crate) const MAX_SYNC_INTERVAL_MS: u32 = 60_000;

/// When a replica counts a write as stored.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub enum Sync {
    /// After `fdatasync`, which covers several writes at a time.
    #[default]
    Commit,
    /// Once it is written. A sync follows at this interval, in ms.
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

/// Which replicas must have a write before it is acknowledged.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub enum Ack {
    /// All replicas of the in-sync set.
    #[default]
    All,
    /// The leader alone. The guarantees for acknowledged writes do not apply (R34).
    Leader,
}

impl Ack {
    fn from_flag(leader: bool) -> Self {
        if leader { Self::Leader } else { Self::All }
    }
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

impl TableOption {
    /// All table options, in the order in which they are displayed.
    pub const ALL: &[Self] = &[
        Self {
            name: "ack",
            syntax: "all|leader",
            help: &[
                ("all", "a write is acknowledged when the whole in-sync set has it (the default)"),
                ("leader", "when the leader has it: a failover may lose acknowledged writes"),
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
                ("commit", "each replica syncs before it counts (the default)"),
                (
                    "interval:MS",
                    "each replica syncs every MS ms: a power cut of all may lose the last writes",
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
            help: &[("N", "writes are refused while fewer than N replicas are in sync")],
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
                    "a leader reads while the in-sync set permits it, 300 ms at a time (the default)",
                ),
                (
                    "confirm",
                    "it asks the set for each batch of reads: for clocks that cannot be trusted",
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
                "is fixed when the table is created: a row takes the place of the one with its key and time",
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
    ];
}

impl Options {
    /// Encodes the options as a table message whose other fields are empty.
    pub(crate) fn to_wire(self) -> pb::Table {
        let Self { ack, sync, min_insync, read, replace } = self;
        pb::Table {
            ack_leader: ack == Ack::Leader,
            sync_interval_ms: sync.to_wire(),
            min_insync,
            read_confirm: read == Read::Confirm,
            replace_time: replace == Replace::Time,
            ..pb::Table::default()
        }
    }

    /// Decodes the options of a table message.
    pub(crate) fn from_wire(table: &pb::Table) -> Self {
        Self {
            ack: Ack::from_flag(table.ack_leader),
            sync: Sync::from_wire(table.sync_interval_ms),
            min_insync: table.min_insync.max(1),
            read: Read::from_flag(table.read_confirm),
            replace: if table.replace_time { Replace::Time } else { Replace::Nothing },
        }
    }
}

/// Encodes the changes as a request. The name of the table and the request ID are left empty.
impl From<&OptionChanges> for SetTableRequest {
    fn from(changes: &OptionChanges) -> Self {
        let OptionChanges { ack, sync, min_insync, read } = *changes;
        Self {
            ack_leader: ack.map(|ack| ack == Ack::Leader),
            sync_interval_ms: sync.map(Sync::to_wire),
            min_insync,
            read_confirm: read.map(|read| read == Read::Confirm),
            ..Self::default()
        }
    }
}

impl From<&SetTableRequest> for OptionChanges {
    fn from(request: &SetTableRequest) -> Self {
        Self {
            ack: request.ack_leader.map(Ack::from_flag),
            sync: request.sync_interval_ms.map(Sync::from_wire),
            min_insync: request.min_insync,
            read: request.read_confirm.map(Read::from_flag),
        }
    }
}
