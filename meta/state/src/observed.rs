//! The inputs of the planner and the placement policy that are not part of the state.
//!
//! Invariant: these inputs are not replicated. They only choose among electable replicas, rule some of them out, or
//! make the planner wait. The exceptions are the log ends (R15, S3), and the proofs that a leader from outside the
//! in-sync set needs (R48, R50).

use std::collections::{BTreeMap, BTreeSet};

use stela_types::ids::{
    Epoch, Incarnation, JobId, Offset, OpId, PartitionId, PartitionKey, TableId, TabletId, Version,
};
use stela_types::locality::Locality;

use crate::state::{Partition, State};

/// The observations of all tablets, which are volatile state of the leading nameserver.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Observed {
    /// The liveness of each tablet. The planner does not change the health of a tablet that is missing from this map.
    pub tablets: BTreeMap<TabletId, TabletLiveness>,
    /// The reports of replicas.
    pub replicas: BTreeMap<(PartitionKey, TabletId), Report>,
    /// The reports of intact or loading copies on tablets that have no replica of the partition, for example because a
    /// disk was rolled back to before a move.
    pub unassigned: BTreeMap<(PartitionKey, TabletId), Report>,
    /// The last entry of each partition that any replica has reported as committed, even if that replica has since
    /// gone.
    pub committed: BTreeMap<PartitionKey, (Epoch, Offset)>,
    /// For each tablet, the most recently seen incarnation and the Raft index up to which it has applied all decisions.
    pub known: BTreeMap<TabletId, (Incarnation, u64)>,
    /// The tablets that have deleted all data of a dropped table.
    pub dropped: BTreeSet<(TabletId, TableId)>,
    /// The tablets that have deleted all data of a removed replica.
    pub removed: BTreeSet<(PartitionKey, TabletId)>,
    /// The operations that have timed out, by the local clock.
    pub overdue: BTreeSet<OpId>,
    /// For each tablet, the received bytes of the snapshots that it is fetching.
    pub snapshots: BTreeMap<TabletId, BTreeMap<PartitionKey, u64>>,
    /// The partitions with a replica that is loading or catching up, and makes progress. They are tracked only while a
    /// job is open.
    pub catching_up: BTreeSet<PartitionKey>,
    /// The jobs that have made no progress for some time, by the local clock.
    pub stalled_jobs: BTreeSet<JobId>,
    /// Tablets that have been offline for so long that their replicas must be rebuilt on others.
    pub gone: BTreeSet<TabletId>,
    /// The tablets that have only just gone offline, so that copies to them wait instead of failing (R19c).
    pub briefly_offline: BTreeSet<TabletId>,
    /// The hidden tables that are to be purged.
    pub expired: BTreeSet<TableId>,
    /// The tablets whose slow disks delay writes.
    pub slow: BTreeSet<TabletId>,
    /// The tablets that keep falling behind the others, because they stall or lose packets (R7b).
    pub flapping: BTreeSet<TabletId>,
    /// The failure domains that each tablet last reported, and the reporting incarnation.
    pub localities: BTreeMap<TabletId, (Incarnation, Locality)>,
    /// The tablets that are joining or stopping, and the incarnation that reported it.
    pub phases: BTreeMap<TabletId, (Incarnation, Phase)>,
    /// The memory and disk usage of the tablets that report it.
    pub resources: BTreeMap<TabletId, Resources>,
    /// The tablets that are running out of memory or disk space.
    pub low_on_space: BTreeSet<TabletId>,
    /// The tablets that have been low on space for so long that replicas must leave them.
    pub exhausted: BTreeSet<TabletId>,
    /// The load of each tablet, as a percentage of its threads' time.
    pub loads: BTreeMap<TabletId, u32>,
    /// The number of threads on which each tablet's load is measured.
    pub threads: BTreeMap<TabletId, u32>,
    /// For each tablet, the shares of its load that its busiest partitions cause, in thousandths.
    pub load_shares: BTreeMap<TabletId, BTreeMap<PartitionKey, u32>>,
    /// Whether leaders have moved since the loads were measured.
    pub loads_are_stale: bool,
    /// The partitions that a tablet has shed because of its load, and does not get back while it stays busy.
    pub shed: BTreeSet<(PartitionKey, TabletId)>,
    /// Whether a healthy tablet has not sent a heartbeat to this controller yet, so that sizes and free space are
    /// unknown.
    pub awaits_reports: bool,
    /// The partitions whose automatic move an operator has recently canceled.
    pub paused: BTreeSet<PartitionKey>,
    /// The tablets that have recently run out of space during a copy of a partition.
    pub failed_copies: BTreeSet<(PartitionKey, TabletId)>,
    /// Whether an automatic leader switch has failed recently.
    pub switch_failed: bool,
    /// Whether the cluster is stable: for some time, no tablet has come or gone and no operation has failed.
    pub settled: bool,
    /// Whether no operation has started since the planner last found nothing to move.
    pub at_rest: bool,
    /// The epochs whose leader has not started serving in time (R23).
    pub stalled: BTreeSet<(PartitionKey, Epoch)>,
    /// The epochs whose leader has been isolated for so long that it must be replaced (R49).
    pub isolated: BTreeSet<(PartitionKey, Epoch)>,
    /// For each tablet, the peers from which it has recently received replication messages.
    pub links: BTreeMap<TabletId, BTreeSet<TabletId>>,
    /// Replicas that were elected and have not served since (R23).
    pub passed_over: BTreeMap<(PartitionKey, TabletId), PassedOver>,
    /// The splits by which a standby follows its primary (S13).
    pub split_requests: BTreeMap<TableId, SplitRequest>,
}

impl Observed {
    /// Returns a tablet's failure domains as its registered incarnation reports them, or else as they were recorded.
    #[must_use]
    pub fn locality<'a>(&'a self, state: &'a State, id: TabletId) -> Option<&'a Locality> {
        let tablet = state.tablets.get(&id)?;
        let reported =
            self.localities.get(&id).filter(|(incarnation, _)| *incarnation == tablet.incarnation);
        Some(reported.map_or(&tablet.locality, |(_, locality)| locality))
    }

    /// Returns the unassigned copies of a partition that registered incarnations have reported.
    pub fn unassigned_copies<'a>(
        &'a self,
        state: &'a State,
        key: PartitionKey,
    ) -> impl Iterator<Item = (TabletId, &'a Report)> {
        let reports = self.unassigned.range((key, TabletId(0))..=(key, TabletId(u32::MAX)));
        reports.map(|((_, tablet), report)| (*tablet, report)).filter(move |(id, report)| {
            let incarnation = state.tablets.get(id).map(|tablet| tablet.incarnation);
            let replica = state.partitions.get(&key).and_then(|partition| partition.replica(*id));
            incarnation == Some(report.incarnation) && replica.is_none()
        })
    }

    /// Returns the size of each database that has a quota. A partition counts with its largest in-sync replica, and dropped
    /// tables do not count.
    #[must_use]
    pub fn stored_bytes<'a>(&self, state: &'a State) -> BTreeMap<&'a str, u64> {
        let mut stored: BTreeMap<&str, u64> = state.quotas().map(|(db, _)| (db, 0)).collect();
        for table in state.tables.values().filter(|table| table.hidden.is_none()) {
            let Some(total) = stored.get_mut(table.db.as_str()) else { continue };
            for (pid, partition) in state.partitions_of(table.tid) {
                let key = PartitionKey { tid: table.tid, pid };
                let reports = partition
                    .in_sync
                    .iter()
                    .filter_map(|member| self.replicas.get(&(key, member.tablet)));
                let largest = reports.map(|report| report.data_bytes).max().unwrap_or(0);
                *total = total.saturating_add(largest);
            }
        }
        stored
    }

    /// Returns the received bytes of the snapshot that a replica is fetching, or `None` if it fetches none.
    #[must_use]
    pub fn snapshot_bytes(&self, key: PartitionKey, tablet: TabletId) -> Option<u64> {
        self.snapshots.get(&tablet)?.get(&key).copied()
    }

    /// Returns whether a tablet's registered incarnation is joining or stopping.
    #[must_use]
    pub fn phase(&self, state: &State, id: TabletId) -> Option<Phase> {
        let (incarnation, phase) = self.phases.get(&id)?;
        (state.tablets.get(&id)?.incarnation == *incarnation).then_some(*phase)
    }

    /// Iterates over the partitions with their leaders' reports. It walks both maps once, because a lookup per
    /// partition would dominate the time of a pass.
    pub fn with_leaders<'o, 's>(
        &'o self,
        state: &'s State,
    ) -> impl Iterator<Item = (PartitionKey, &'s Partition, Option<&'o Report>)> {
        let mut reports = self.replicas.iter().peekable();
        state.partitions.iter().map(move |(key, partition)| {
            let leader = (*key, partition.leader);
            while reports.next_if(|(replica, _)| **replica < leader).is_some() {}
            let report = reports
                .peek()
                .filter(|(replica, _)| **replica == leader)
                .map(|(_, report)| *report);
            (*key, partition, report)
        })
    }
}

/// The split that a standby's table needs before it can receive further entries (S13).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SplitRequest {
    /// The missing partition. The request is ignored unless it is the table's next one.
    pub child: PartitionId,
    /// The number of partitions at the end of the primary's split.
    pub target: u32,
}

/// The phase of a tablet that waits for other tablets.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Phase {
    /// The tablet has started, and is not ready until its replicas are back in their in-sync sets.
    Joining,
    /// The tablet is about to stop, and waits until other tablets lead its partitions.
    Stopping,
}

/// The memory and disk usage that a tablet reports, in bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Resources {
    /// The limit of the index memory.
    pub memory_limit: u64,
    /// The size of all indexes.
    pub memory_used: u64,
    /// The size of the file system.
    pub disk_total: u64,
    /// The free space of the file system.
    pub disk_free: u64,
    /// The free space below which the tablet rejects puts.
    pub disk_reserve: u64,
}

/// A replica that was elected but did not start serving (R23).
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct PassedOver {
    /// The incarnation of the replica's tablet.
    pub incarnation: Incarnation,
    /// The last epoch in which the replica was passed over.
    pub epoch: Epoch,
    /// A sequence number that increases with each replica that is passed over. The replica with the lowest number is
    /// tried next.
    pub turn: u64,
    /// How often the replica was passed over.
    pub times: u32,
}

/// The liveness of one tablet incarnation. If no flag is set, nothing is known yet.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct TabletLiveness {
    /// The incarnation.
    pub incarnation: Incarnation,
    /// Whether the tablet's stream is open and it sent a heartbeat recently, so that it can be given a role. This
    /// overrides the other flags.
    pub alive: bool,
    /// Whether the tablet has been silent for its lease plus 10%, by the local clock (R17).
    pub silent: bool,
    /// Whether the tablet's stream has ended, and its port refuses connections or belongs to another incarnation (R18).
    pub refused: bool,
    /// Whether the nameserver and the tablet's peers all find it silent. Its lease may still be valid (R18b).
    pub suspected: bool,
    /// The incarnations of the tablet that may have a valid lease.
    pub lease_holders: LeaseHolders,
}

/// The incarnations of a tablet that may have a valid lease. Unlike a suspicion, this follows from timeouts alone, and
/// is never wrong.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum LeaseHolders {
    /// Any incarnation may have one.
    #[default]
    Any,
    /// The leases of all earlier incarnations have expired.
    OnlyRegistered,
    /// All leases have expired.
    AllExpired,
}

impl TabletLiveness {
    /// Returns whether the incarnation may still be running with a valid lease.
    #[must_use]
    pub fn may_hold_lease(&self) -> bool {
        !self.silent && !self.refused
    }
}

/// The status that a replica reports. Only the latest report is kept.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Report {
    /// The incarnation of the reporting tablet.
    pub incarnation: Incarnation,
    /// The Raft index at which the replica's table was created, or 0 if the tablet does not report it.
    pub created_index: u64,
    /// The epoch of the replica.
    pub epoch: Epoch,
    /// Whether the replica leads in that epoch.
    pub leading: bool,
    /// Whether the replica serves in that epoch (R10).
    pub serving: bool,
    /// Whether the replica leads but does not serve yet, only because it is waiting for other replicas (R10, R11, R23).
    pub waits_for_others: bool,
    /// Whether the replica cannot prove that it is intact, and so cannot be elected.
    pub quarantined: bool,
    /// Whether the replica has diverged: its leader lacks entries that it knows to be committed (R4). It takes no part
    /// in this epoch, but is intact and can lead in the next one.
    pub set_aside: bool,
    /// Whether the replica is still loading. It is quarantined until loading completes.
    pub loading: bool,
    /// The epoch in which the replica surrendered its leadership (R12), or 0 if it has not.
    pub surrendered: Epoch,
    /// The epoch of the last entry.
    pub last_epoch: Epoch,
    /// The offset of the last entry.
    pub offset: Offset,
    /// The commit offset.
    pub commit: Offset,
    /// The epoch of the entry at the commit offset, or 0 if there is none or the tablet does not report it.
    pub commit_epoch: Epoch,
    /// Whether the replica has neither led nor caught up with a leader's commit offset since its tablet started.
    pub unproven: bool,
    /// The leader's log end at the start of its epoch, if reported (R10).
    pub start: Option<Offset>,
    /// The version of the partition in which the replica is eligible and has the entry at the commit limit (R48), or 0.
    pub eligible_version: Version,
    /// The modulus of the keys in the replica's store (S1), or 0 if the table has not split.
    pub modulus: u32,
    /// The child for whose split the replica is prepared (S2), or 0.
    pub prepared_child: u32,
    /// Whether the replica has yet to rewrite a run that a split has shared (S2).
    pub has_shared_runs: bool,
    /// Entries of the first index; for display.
    pub records: u64,
    /// Keys of the first index; for display.
    pub keys: u64,
    /// Bytes in memory.
    pub memory: u64,
    /// Bytes on disk.
    pub disk: u64,
    /// The estimated size of the live rows, which counts towards the database's quota.
    pub data_bytes: u64,
}

impl Report {
    /// Returns whether the replica has led or caught up since its tablet started. The leader of an idle partition
    /// reports neither, because its commit offset does not advance.
    pub(crate) fn is_proven(&self) -> bool {
        !self.unproven || self.serving
    }

    /// Returns the size of the live rows. Unlike `disk`, it does not rise and fall with each snapshot. Tablets of
    /// earlier versions report only `disk`.
    #[must_use]
    pub fn live_bytes(&self) -> u64 {
        if self.data_bytes == 0 && self.records > 0 { self.disk } else { self.data_bytes }
    }
}
