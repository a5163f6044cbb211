//! The record of the latest drill or rolling restart, which the nameservers store as JSON in a setting.
//!
//! The record has three purposes. It is a lock, so that only one procedure stops servers at a time. It lists what the
//! procedure has changed, so that the changes can be undone if its process is killed. And it supplies the events of
//! the timeline.

use serde::{Deserialize, Serialize};

use crate::level::Level;

/// The setting that holds the [`DrillRecord`].
pub const DRILL: &str = "drill";
/// The format level from which the record can be stored.
pub const DRILL_LEVEL: Level = Level(6);
/// A procedure counts as abandoned if it has not renewed its record for this long.
pub const DRILL_LEASE_MS: u64 = 15_000;

/// The start of the name of a drill's table, which eight hexadecimal digits follow.
const TABLE_PREFIX: &str = "stela_drill_temporary_";

/// Returns the name of a drill's temporary table.
#[must_use]
pub fn table_name(number: u32) -> String {
    format!("{TABLE_PREFIX}{number:08x}")
}

/// Returns whether a table is the temporary one of a drill.
#[must_use]
pub fn is_temporary_table(db: &str, name: &str) -> bool {
    let digits = name.strip_prefix(TABLE_PREFIX);
    let number = digits.and_then(|digits| u32::from_str_radix(digits, 16).ok());
    db.is_empty() && number.is_some_and(|number| table_name(number) == name)
}

/// The result of a drill.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Verdict {
    /// Every step met the guarantees and the limits.
    Passed,
    /// The cluster broke a guarantee or exceeded a limit, or a server did not stop or return.
    Failed,
    /// The drill was refused or interrupted, and proves nothing.
    CouldNotRun,
}

impl Verdict {
    /// Returns the words that follow the name of a drill.
    #[must_use]
    pub fn phrase(self) -> &'static str {
        match self {
            Self::Passed => "passed",
            Self::Failed => "failed",
            Self::CouldNotRun => "could not run",
        }
    }
}

/// The changes that a procedure must undo before it ends. Each is recorded before it is made.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Changes {
    /// The temporary table, which belongs to no database.
    pub table: Option<String>,
    /// Whether `auto_failover` was on, and has been turned off.
    pub disabled_auto_failover: bool,
    /// The nameservers that may be stopped.
    pub nameservers: Vec<String>,
    /// The tablets that may be stopped, or may not have their replicas and leaders back.
    pub tablets: Vec<String>,
}

impl Changes {
    /// Returns whether nothing is left to undo.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Describes each change.
    #[must_use]
    pub fn describe(&self) -> Vec<String> {
        let nameservers = self.nameservers.iter().map(|endpoint| ("nameserver", endpoint));
        let tablets = self.tablets.iter().map(|endpoint| ("tablet", endpoint));
        let mut descriptions: Vec<String> = nameservers
            .chain(tablets)
            .map(|(role, endpoint)| format!("{role} {endpoint} may be stopped"))
            .collect();

        if self.disabled_auto_failover {
            descriptions.push("auto_failover is turned off".to_owned());
        }
        if let Some(table) = &self.table {
            descriptions.push(format!("the temporary table {table} exists"));
        }
        descriptions
    }
}

/// The state of a drill or a rolling restart.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct DrillRecord {
    /// A random number that identifies the process which writes the record.
    pub owner: u64,
    /// The number of the owner's earlier writes. Revision 0 acquires the lock.
    pub revision: u64,
    /// The time of the last write in Unix milliseconds, which the nameservers set.
    pub updated_ms: u64,
    /// The scenario of a drill, or `None` for `stela cluster restart`.
    pub scenario: Option<String>,
    /// What is left to undo.
    pub changes: Changes,
    /// The result, once the procedure has ended.
    pub verdict: Option<Verdict>,
    /// The figures or the cause that explain the verdict.
    pub summary: String,
}

impl DrillRecord {
    /// Returns the name of the procedure, such as `drill kill-all`.
    #[must_use]
    pub fn title(&self) -> String {
        match &self.scenario {
            Some(scenario) => format!("drill {scenario}"),
            None => "rolling restart".to_owned(),
        }
    }

    /// Returns whether the owner holds the lock at this time. A time that is far ahead comes from a wrong clock, and
    /// must not block others until the clock has caught up.
    #[must_use]
    pub fn is_running(&self, now_ms: u64) -> bool {
        self.verdict.is_none() && now_ms.abs_diff(self.updated_ms) < DRILL_LEASE_MS
    }

    /// Returns whether the procedure has ended, and has undone all of its changes.
    #[must_use]
    pub fn is_closed(&self) -> bool {
        self.verdict.is_some() && self.changes.is_empty()
    }
}
