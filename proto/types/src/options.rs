//! The options of a table.

use serde::{Deserialize, Serialize};

use crate::level::Level;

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
