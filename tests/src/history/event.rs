//! The lines of a history.

use serde::{Deserialize, Serialize};

/// The first line of a history, which identifies the run.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Head {
    /// The drill.
    pub drill: String,
    /// The seed of the drill's random numbers.
    pub seed: u64,
    /// The commit that was tested, if known.
    pub commit: String,
    /// The start time of the run, in seconds since the Unix epoch.
    pub started: u64,
}

/// The requested operation.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(tag = "op", rename_all = "lowercase")]
pub enum Op {
    /// Writes a row. Each row is written only once, and is identified by its table, key and timestamp.
    Put {
        /// The table name.
        table: String,
        /// The row's key.
        key: String,
        /// The row's timestamp.
        ts: u64,
        /// The row's value.
        value: String,
    },
    /// Reads the newest rows of a key.
    Scan {
        /// The table name.
        table: String,
        /// The key to scan.
        key: String,
        /// The maximum number of rows, or 0 for no limit.
        limit: usize,
        /// The address of the replica to read, used once the cluster is fully replicated and writes have stopped.
        /// `None` reads at the leader, which must not miss any acknowledged row.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        at: Option<String>,
    },
    /// Sets a register.
    Write {
        /// The register.
        key: String,
        /// The new value.
        value: String,
    },
    /// Reads a register.
    Read {
        /// The register.
        key: String,
    },
    /// Sets a register if it has the expected value.
    Cas {
        /// The register.
        key: String,
        /// The expected value.
        from: String,
        /// The new value.
        to: String,
    },
}

/// The outcome of an operation.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Completion {
    /// The operation took effect.
    Ok,
    /// The operation had no effect, and never will.
    Fail,
    /// The outcome is unknown.
    Info,
}

/// The response to an operation. Fields that do not apply are omitted.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Answer {
    /// For a scan: times and values, newest first.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rows: Option<Vec<(u64, String)>>,
    /// For a read: the value.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub got: Option<String>,
    /// For a compare-and-set: whether the register had the expected value.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub swapped: Option<bool>,
    /// For a put: the partition.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pid: Option<u32>,
    /// For a put: the epoch in which it was acknowledged.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub epoch: Option<u64>,
    /// The reason why the operation failed, or why its outcome is unknown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub why: Option<String>,
}

/// A line after the first one.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(untagged)]
pub(super) enum Line {
    Event(Event),
    Note { t: u64, note: String },
}

/// The start or the end of an operation.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct Event {
    /// Nanoseconds since the start of the run.
    pub t: u64,
    /// The logical operation.
    pub id: u64,
    /// The client, which has one operation at a time.
    pub p: u64,
    #[serde(rename = "type")]
    pub what: EventType,
    #[serde(flatten)]
    pub op: Op,
    #[serde(flatten)]
    pub answer: Answer,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum EventType {
    Invoke,
    #[serde(untagged)]
    End(Completion),
}
