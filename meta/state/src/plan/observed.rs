//! The inputs of the planner that are not part of the state.
//!
//! Invariant: none of it is replicated, and none of it can make an election unsafe. It selects among replicas that may
//! be elected, rules some of them out, and makes the planner wait.

use std::collections::{BTreeMap, BTreeSet};

use stela_types::ids::{Epoch, Incarnation, JobId, Offset, OpId, PartitionKey, TableId, TabletId};

use crate::state::{Partition, State};

/// The observations of all tablets, which are volatile state of the leading nameserver.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Observed {
    /// Signs of life. A tablet that is missing here is not judged.
    pub tablets: BTreeMap<TabletId, Seen>,
    /// The reports of replicas.
    pub replicas: BTreeMap<(PartitionKey, TabletId), Report>,
    /// The last entry of each partition that any replica has reported as committed, also one that is gone since.
    pub committed: BTreeMap<PartitionKey, (Epoch, Offset)>,
    /// The run of each tablet that was heard last, and the index up to which it has carried out all decisions.
    pub known: BTreeMap<TabletId, (Incarnation, u64)>,
    /// Tablets that have deleted everything of a dropped table.
    pub dropped: BTreeSet<(TabletId, TableId)>,
    /// Tablets that have deleted everything of a removed replica.
    pub removed: BTreeSet<(PartitionKey, TabletId)>,
    /// Operations that have taken too long by the local clock.
    pub overdue: BTreeSet<OpId>,
    /// Jobs without progress for some time by the local clock.
    pub standing: BTreeSet<JobId>,
    /// Tablets that have been offline for so long that their replicas must be rebuilt on others.
    pub gone: BTreeSet<TabletId>,
    /// Hidden tables that are not kept any longer.
    pub expired: BTreeSet<TableId>,
    /// Tablets for whose disks the writes of others wait.
    pub slow: BTreeSet<TabletId>,
    /// The load of each tablet since the last leader moved, in percent of the time of its threads.
    pub loads: BTreeMap<TabletId, u32>,
    /// The number of these threads.
    pub threads: BTreeMap<TabletId, u32>,
    /// An operation has failed recently.
    pub failed: bool,
    /// No tablet has come or gone, and no operation has failed, for some time.
    pub settled: bool,
    /// Epochs whose leader has not begun to serve in time (R23).
    pub stalled: BTreeSet<(PartitionKey, Epoch)>,
    /// Replicas that were elected and have not served since (R23).
    pub passed_over: BTreeMap<(PartitionKey, TabletId), PassedOver>,
}

impl Observed {
    /// Each partition with the report of its leader's tablet. Both maps are walked once, as a lookup for each partition
    /// would take most of the time of a pass.
    pub fn with_leaders<'o, 's>(
        &'o self,
        state: &'s State,
    ) -> impl Iterator<Item = (PartitionKey, &'s Partition, Option<&'o Report>)> {
        let mut reports = self.replicas.iter().peekable();
        state.partitions.iter().map(move |(key, partition)| {
            let wanted = (*key, partition.leader);
            while reports.next_if(|(at, _)| **at < wanted).is_some() {}
            let report = reports.peek().filter(|(at, _)| **at == wanted).map(|(_, report)| *report);
            (*key, partition, report)
        })
    }
}

/// R23: a replica that was elected and did not begin to serve.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct PassedOver {
    /// The run of its tablet.
    pub incarnation: Incarnation,
    /// The last epoch in which that happened.
    pub epoch: Epoch,
    /// Grows with each replica that is passed over. The one with the lowest number is tried next.
    pub turn: u64,
    /// How often that happened.
    pub times: u32,
}

/// The observations of one run of a tablet. If it is neither alive nor silent nor refused, nothing is known yet.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Seen {
    /// The run.
    pub incarnation: Incarnation,
    /// Its stream is open and it was heard recently, so it can be given a role. This outweighs the other two.
    pub alive: bool,
    /// Its lease and a tenth have passed by the local clock (R17).
    pub silent: bool,
    /// Its stream ended, and its port refuses or belongs to another run (R18).
    pub refused: bool,
}

/// The report of a replica. Only the last one is kept.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Report {
    /// The run of the tablet that reports.
    pub incarnation: Incarnation,
    /// The epoch of the replica.
    pub epoch: Epoch,
    /// It leads in that epoch.
    pub leading: bool,
    /// It serves in that epoch (R10).
    pub serving: bool,
    /// It leads and does not serve yet. It has done its own part and waits for other replicas (R10, R11, R23).
    pub waits_for_others: bool,
    /// It cannot prove that its copy is whole, and so cannot be elected.
    pub quarantined: bool,
    /// Its leader lacks what it knows as committed (R4), so it does not take part in this epoch. Its copy is whole, and
    /// it can lead in the next one.
    pub set_aside: bool,
    /// Its copy is being loaded. It is quarantined until then.
    pub loading: bool,
    /// The epoch in which it led and surrendered (R12); 0: none.
    pub surrendered: Epoch,
    /// The epoch of its last entry.
    pub last_epoch: Epoch,
    /// The offset of its last entry.
    pub offset: Offset,
    /// Its commit offset.
    pub commit: Offset,
    /// The epoch of that entry; 0: there is none, or the tablet does not report it.
    pub commit_epoch: Epoch,
    /// Since its tablet started, it has neither led nor had all that its leader had committed.
    pub unproven: bool,
    /// The leader's log end when its epoch began, if it reports that (R10).
    pub start: Option<Offset>,
    /// Entries of the first index; for display.
    pub records: u64,
    /// Keys of the first index; for display.
    pub keys: u64,
    /// Bytes in memory; for display.
    pub memory: u64,
    /// Bytes on disk; for display.
    pub disk: u64,
}
