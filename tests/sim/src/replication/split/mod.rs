//! Partition splits of the permanent table, in the profiles that ask for them.
//!
//! The [`operator`] orders the split, which the production planner carries out. Tablets follow the decisions of
//! [`stela_shard::split`] in [`seeding`] and [`requests`]. The [`oracle`] and the [`invariants`] check the keys and
//! rows, while all other checks treat a child as a partition whose history begins with its parent's.
//!
//! A seed is a copy of the parent's log. A replica's rows are those of its applied entries that its split entries have
//! not given away. Logs are never compacted, so a leader rebuilds a stale child from its log, and not from a snapshot.

mod invariants;
mod operator;
pub mod oracle;
mod requests;
pub mod seeding;

use stela_types::ids::{PartitionKey, TableId};
use stela_types::split::Partitioning;

use super::fault::Fault;
use super::point::{FaultTarget, FaultTrigger, Point};

/// The table that splits. All others have one partition.
pub const TABLE: TableId = TableId(1);

/// The faults at the steps of a split, which are added to those of the profile.
pub const TRIGGERS: &[FaultTrigger] = &[
    FaultTrigger::new(Point::Prepared, Fault::PowerCut, 20),
    FaultTrigger::new(Point::Prepared, Fault::NameserverFailover, 15).delayed(50),
    FaultTrigger::new(Point::Switched, Fault::PowerCut, 100),
    FaultTrigger::new(Point::Switched, Fault::Blackout, 50),
    FaultTrigger::new(Point::Switched, Fault::Kill, 30),
    FaultTrigger::new(Point::Switched, Fault::FullDisk, 50),
    FaultTrigger::new(Point::Switched, Fault::WrongSuspicion, 50),
    FaultTrigger::new(Point::Switched, Fault::NameserverFailover, 50),
    FaultTrigger::new(Point::Switched, Fault::CutOff, 150).targeting(FaultTarget::Other),
    FaultTrigger::new(Point::Seeded, Fault::PowerCut, 40),
    FaultTrigger::new(Point::SplitAppended, Fault::PowerCut, 100),
    FaultTrigger::new(Point::SplitApplied, Fault::PowerCut, 30),
];

/// A deliberate violation of a rule for splits by the simulated tablets.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SplitMistake {
    /// A leader accepts writes while it owes a split entry (violates S4).
    WriteBeforeSplitEntry,
    /// A seed includes the parent's entries after the split point (violates S5).
    SeedFromLogEnd,
    /// A parent applies the split entry before the child is seeded (violates S6).
    ApplyBeforeSeed,
    /// A replica serves all keys that its store has (violates S9).
    IgnoreDefinition,
    /// A replica serves a scan whatever count has routed it (violates S10).
    IgnoreRoutedCount,
    /// A leader rejects a retry with a moved key without looking for its first attempt (violates S11).
    RejectRetries,
}

/// Returns the parent of a partition, if the table was created with `initial` partitions and not with this one.
pub fn parent_of(key: PartitionKey, initial: u32) -> Option<PartitionKey> {
    let pid = Partitioning::new(initial, initial).parent_of(key.pid)?;
    Some(PartitionKey { pid, ..key })
}
