//! Reports to the nameserver: all replicas at registration (R14), changed ones with each heartbeat.

use stela_proto::heartbeat as pb;
use stela_types::ids::{Offset, PartitionKey};

use crate::node::{Node, Shard};
use crate::replica::LocalReplica;

/// The maximum number of reports, of about 60 bytes each, in one heartbeat. The rest go with later heartbeats.
const MAX_REPORTS_PER_HEARTBEAT: usize = 16_384;

/// Lists the replicas on disk, for registration.
#[must_use]
pub fn inventory(node: &Node) -> Vec<pb::Inventory> {
    node.shards().flat_map(|shard| shard.inventory()).collect()
}

/// Takes the reports that have changed, up to the limit of one heartbeat.
#[must_use]
pub fn take_changed_reports(node: &Node) -> Vec<pb::ReplicaReport> {
    let mut reports = Vec::new();
    for mut shard in node.shards() {
        reports.extend(shard.take_reports(MAX_REPORTS_PER_HEARTBEAT - reports.len()));
    }
    reports
}

impl Shard {
    fn inventory(&self) -> Vec<pb::Inventory> {
        let replicas = self.partitions.iter().map(|(key, replica)| pb::Inventory {
            tid: key.tid.0,
            pid: key.pid.0,
            last_epoch: replica.entries.epochs.epoch_at(replica.last()).0,
            last_offset: replica.last().0,
            damaged: replica.health.quarantine().is_some()
                && !replica.health.has_more_than_leader(),
            created_index: replica.store.table().created_index,
            loading: replica.loading().is_some(),
        });

        // The table of an orphan is unknown, so it has no creation index.
        let orphans = self.orphans.iter().map(|(key, orphan)| pb::Inventory {
            tid: key.tid.0,
            pid: key.pid.0,
            last_epoch: orphan.epochs.epoch_at(orphan.last).0,
            last_offset: orphan.last.0,
            damaged: orphan.damage.is_some(),
            created_index: 0,
            loading: false,
        });
        replicas.chain(orphans).collect()
    }

    /// Marks all replicas as unreported, because a new nameserver has no reports yet.
    pub fn forget_reports(&mut self) {
        let keys: Vec<PartitionKey> = self.partitions.keys().copied().collect();
        for key in keys {
            if let Some(replica) = self.partitions.get_mut(&key) {
                replica.reported.last = None;
            }
            self.mark_report_changed(key);
        }
    }

    /// Takes up to `limit` changed reports.
    fn take_reports(&mut self, limit: usize) -> Vec<pb::ReplicaReport> {
        let mut reports = Vec::new();
        let deferred_keys = self.unreported.split_off(self.unreported.len().min(limit));
        for key in std::mem::replace(&mut self.unreported, deferred_keys) {
            let Some(replica) = self.partitions.get_mut(&key) else { continue };
            replica.reported.changed = false;

            let report = build_report(key, replica);
            if replica.reported.last.as_ref() != Some(&report) {
                replica.reported.last = Some(report);
                reports.push(report);
            }
        }
        reports
    }
}

/// Describes the current state of a replica.
fn build_report(key: PartitionKey, replica: &LocalReplica) -> pb::ReplicaReport {
    // While its log rejects writes, a replica cannot store a new epoch (R2). It is reported as quarantined,
    // because it would otherwise be elected again and again.
    let quarantined = replica.health.quarantine().is_some() || replica.health.is_suspended();
    let serving = replica.core.serving() && !replica.health.is_suspended();
    let start = replica
        .served
        .filter(|(epoch, _)| serving && *epoch == replica.core.epoch())
        .map(|(_, start)| start.0);

    // With `ack=leader`, more may be applied than is committed (R34).
    let committed = replica.applied.min(replica.core.commit()).max(replica.store.base());
    // A seed without the split point may end in entries that were never committed (S7).
    let knows_commit = replica.health.is_intact() && !replica.may_lack_split_point(key.pid);
    let commit = if knows_commit { committed } else { Offset(0) };

    let has_modulus = replica.store.table().split.is_some() && replica.loading().is_none();
    let prepared = replica.split_preparation.filter(|preparation| preparation.is_complete);

    let last = replica.last();
    pb::ReplicaReport {
        tid: key.tid.0,
        pid: key.pid.0,
        epoch: replica.core.epoch().0,
        serving,
        leading: replica.core.leads(),
        offset: last.0,
        commit: commit.0,
        commit_epoch: replica.entries.epochs.epoch_at(commit).0,
        unproven: !replica.core.has_caught_up(),
        record_cnt: replica.store.records(),
        key_cnt: replica.store.keys(),
        loading: replica.loading().is_some(),
        memory: replica.store.memory(),
        disk: replica.store.disk(),
        quarantined,
        set_aside: replica.health.has_more_than_leader() && !replica.health.is_suspended(),
        last_epoch: replica.entries.epochs.epoch_at(last).0,
        epoch_start: start,
        waits_for_others: replica.core.waits_for_others() && !replica.health.is_suspended(),
        surrendered: replica.core.surrendered().unwrap_or_default().0,
        data_bytes: replica.store.data_bytes(),
        eligible_version: replica.core.eligible_version().unwrap_or_default().0,
        modulus: if has_modulus { replica.store.key_space(key.pid).modulus } else { 0 },
        prepared_child: prepared.map_or(0, |preparation| preparation.child.0),
        created_index: replica.store.table().created_index,
        has_shared_runs: replica.store.has_shared_runs(),
    }
}
