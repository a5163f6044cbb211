//! An event of the timeline. Each of its fields has a size limit.

use std::collections::BTreeSet;
use std::fmt;

use serde::{Deserialize, Serialize};
use stela_types::ids::PartitionKey;
use stela_types::level::Level;

/// The format level from which events are recorded.
pub const TIMELINE_LEVEL: Level = Level(5);
/// The format level from which events name the user who has given a command, and leave out dropped tables.
pub const ATTRIBUTION_LEVEL: Level = Level(6);

/// The maximum size of a text, a reason or an address.
const MAX_TEXT_BYTES: usize = 400;
/// The maximum total size of the names in one list. The longest qualified table name fits.
const MAX_NAMES_BYTES: usize = 512;
/// The number of names that a formatted list shows.
const MAX_DISPLAYED_NAMES: usize = 3;

/// The category of an event. Each has its own retention.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum EventKind {
    /// A partition or the nameservers have a new leader.
    Election,
    /// An in-sync set has changed.
    InSync,
    /// A tablet or a nameserver has joined, gone or returned.
    Server,
    /// An operation or a job has moved replicas, or has failed.
    Move,
    /// A setting, a table option, a quota, the access policy or the format level has changed.
    Setting,
    /// The roles of a primary and its standbys have changed.
    Switchover,
    /// A table or a database was created, altered or dropped.
    Table,
    /// A drill has started or ended. Recorded from level 6 on.
    Drill,
}

impl EventKind {
    /// All kinds.
    pub const ALL: [Self; 8] = [
        Self::Election,
        Self::InSync,
        Self::Server,
        Self::Move,
        Self::Setting,
        Self::Switchover,
        Self::Table,
        Self::Drill,
    ];

    /// Returns the name that users see and filter by.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Election => "election",
            Self::InSync => "in-sync",
            Self::Server => "server",
            Self::Move => "move",
            Self::Setting => "setting",
            Self::Switchover => "switchover",
            Self::Table => "table",
            Self::Drill => "drill",
        }
    }
}

/// The partitions that an event concerns.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Partitions {
    /// All occurrences concern this partition.
    One(PartitionKey),
    /// The occurrences concern different partitions.
    Several,
}

/// A bounded set of names.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Names {
    /// The names that fit.
    pub listed: BTreeSet<String>,
    /// Whether there are further names.
    pub is_partial: bool,
}

impl Names {
    pub(crate) fn insert(&mut self, name: String) {
        if self.is_partial || self.listed.contains(&name) {
            return;
        }

        let used_bytes: usize = self.listed.iter().map(String::len).sum();
        if used_bytes + name.len() <= MAX_NAMES_BYTES {
            self.listed.insert(name);
        } else {
            self.is_partial = true;
        }
    }
}

impl fmt::Display for Names {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let displayed: Vec<&str> =
            self.listed.iter().take(MAX_DISPLAYED_NAMES).map(String::as_str).collect();
        f.write_str(&displayed.join(", "))?;
        match self.listed.len() - displayed.len() {
            _ if self.is_partial => f.write_str(" and others"),
            0 => Ok(()),
            omitted => write!(f, " and {omitted} more"),
        }
    }
}

/// A timeline entry, which describes one change or a group of similar changes.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Event {
    /// The category.
    pub kind: EventKind,
    /// Whether the event is a failure or the consequence of one.
    pub is_warning: bool,
    /// The time of the first occurrence, in the proposer's wall-clock milliseconds.
    pub first_time: u64,
    /// The time of the last occurrence.
    pub time: u64,
    /// The number of occurrences.
    pub count: u64,
    /// The description of the change, without its targets.
    pub text: String,
    /// The cause of the change.
    pub reason: String,
    /// The address of the server that the event is about, or an empty string.
    pub server: String,
    /// The addresses of the servers to which a leadership or a replica went.
    pub targets: Names,
    /// The tables, as `db/table`.
    pub tables: Names,
    /// The partitions, if the event is about any.
    pub partitions: Option<Partitions>,
}

impl Event {
    /// Returns a single occurrence, which gets its time when it is recorded.
    pub fn new(kind: EventKind, text: impl Into<String>, reason: impl Into<String>) -> Self {
        Self {
            kind,
            is_warning: false,
            first_time: 0,
            time: 0,
            count: 1,
            text: truncated(text.into()),
            reason: truncated(reason.into()),
            server: String::new(),
            targets: Names::default(),
            tables: Names::default(),
            partitions: None,
        }
    }

    /// Marks the event as a warning.
    pub fn warning(self) -> Self {
        self.warning_if(true)
    }

    pub(crate) fn warning_if(self, is_warning: bool) -> Self {
        Self { is_warning, ..self }
    }

    /// Names the user whose command has caused the event.
    pub(crate) fn by_user(self, user: &str) -> Self {
        Self { reason: truncated(format!("{} (user {user})", self.reason)), ..self }
    }

    /// Names the server that the event is about.
    pub fn with_server(self, endpoint: impl Into<String>) -> Self {
        Self { server: truncated(endpoint.into()), ..self }
    }

    /// Adds a server to which a leadership or a replica went.
    pub fn with_target(mut self, endpoint: String) -> Self {
        self.targets.insert(endpoint);
        self
    }

    /// Adds a table that the event is about.
    pub fn with_table(mut self, db: &str, name: &str) -> Self {
        self.tables.insert(if db.is_empty() { name.to_owned() } else { format!("{db}/{name}") });
        self
    }

    /// Names the partition that the event is about.
    pub fn with_partition(self, key: PartitionKey) -> Self {
        Self { partitions: Some(Partitions::One(key)), ..self }
    }

    /// Names the partition, the tables or the server that the event is about.
    #[must_use]
    pub fn subject(&self) -> String {
        match self.partitions {
            Some(Partitions::One(key)) => format!("{} partition {}", self.tables, key.pid),
            _ if !self.tables.listed.is_empty() => self.tables.to_string(),
            _ if !self.server.is_empty() => self.server.clone(),
            _ => "cluster".to_owned(),
        }
    }

    /// Describes the change with its targets and, for a group, its size and duration.
    #[must_use]
    pub fn summary(&self) -> String {
        let mut summary = self.text.clone();
        if !self.targets.listed.is_empty() {
            summary += &format!(" to {}", self.targets);
        }

        if self.count > 1 {
            let unit = if self.partitions == Some(Partitions::Several) {
                "partition changes"
            } else {
                "times"
            };
            let duration = format_duration(self.time.saturating_sub(self.first_time));
            summary += &format!(" ({} {unit} in {duration})", self.count);
        }
        summary
    }
}

/// Formats a duration, rounded up to seconds or minutes.
pub(crate) fn format_duration(duration_ms: u64) -> String {
    match duration_ms.div_ceil(1_000).max(1) {
        seconds @ ..120 => format!("{seconds} s"),
        seconds => format!("{} min", seconds.div_ceil(60)),
    }
}

fn truncated(text: String) -> String {
    if text.len() <= MAX_TEXT_BYTES {
        return text;
    }
    let end =
        (0..=MAX_TEXT_BYTES - "...".len()).rfind(|end| text.is_char_boundary(*end)).unwrap_or(0);
    format!("{}...", &text[..end])
}
