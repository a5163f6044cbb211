//! Reports to the nameserver: all replicas at registration (R14), changed ones with each heartbeat.

use stela_proto::heartbeat as pb;
use stela_types::ids::{Offset, PartitionKey};

use crate::node::{Node, Shard};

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
        let known = self.partitions.iter().map(|(key, p)| {
            let (last, epoch) = (p.last(), p.entries.epochs.epoch_at(p.last()));
            let created = p.store.table().created_index;
            let corrupt = p.health.quarantine().is_some() && !p.health.has_more_than_leader();
            (*key, last, epoch, corrupt, created, p.loading().is_some())
        });
        let orphans = self.orphans.iter().map(|(key, l)| {
            (*key, l.last, l.epochs.epoch_at(l.last), l.damage.is_some(), 0, false)
        });
        known
            .chain(orphans)
            .map(|(key, last, epoch, corrupt, created_index, loading)| pb::Inventory {
                tid: key.tid.0,
                pid: key.pid.0,
                last_epoch: epoch.0,
                last_offset: last.0,
                damaged: corrupt,
                created_index,
                loading,
            })
            .collect()
    }

    /// Marks all replicas as unreported, because a new nameserver has no reports yet.
    pub fn forget_reports(&mut self) {
        let keys: Vec<PartitionKey> = self.partitions.keys().copied().collect();
        for key in keys {
            if let Some(p) = self.partitions.get_mut(&key) {
                p.reported.last = None;
            }
            self.mark_report_changed(key);
        }
    }

    /// Takes up to `limit` changed reports.
    fn take_reports(&mut self, limit: usize) -> Vec<pb::ReplicaReport> {
        let mut reports = Vec::new();
        let later = self.unreported.split_off(self.unreported.len().min(limit));
        for key in std::mem::replace(&mut self.unreported, later) {
            let Some(p) = self.partitions.get_mut(&key) else { continue };
            p.reported.changed = false;
            let last = p.last();
            // While its log rejects writes, a replica cannot store a new epoch (R2). It is reported as quarantined,
            // because it would otherwise be elected again and again.
            let quarantined = p.health.quarantine().is_some() || p.health.is_suspended();
            let serving = p.core.serving() && !p.health.is_suspended();
            let start = p
                .served
                .filter(|(epoch, _)| serving && *epoch == p.core.epoch())
                .map(|(_, start)| start.0);
            // With `ack=leader`, more may be applied than is committed (R34).
            let committed = p.applied.min(p.core.commit()).max(p.store.base());
            let commit = if p.health.is_intact() { committed } else { Offset(0) };
            let report = pb::ReplicaReport {
                tid: key.tid.0,
                pid: key.pid.0,
                epoch: p.core.epoch().0,
                serving,
                leading: p.core.leads(),
                offset: last.0,
                commit: commit.0,
                commit_epoch: p.entries.epochs.epoch_at(commit).0,
                unproven: !p.core.has_caught_up(),
                record_cnt: p.store.records(),
                key_cnt: p.store.keys(),
                loading: p.loading().is_some(),
                memory: p.store.memory(),
                disk: p.store.disk(),
                quarantined,
                set_aside: p.health.has_more_than_leader() && !p.health.is_suspended(),
                last_epoch: p.entries.epochs.epoch_at(last).0,
                epoch_start: start,
                waits_for_others: p.core.waits_for_others() && !p.health.is_suspended(),
                surrendered: p.core.surrendered().unwrap_or_default().0,
                data_bytes: p.store.data_bytes(),
                eligible_version: p.core.eligible_version().unwrap_or_default().0,
            };
            if p.reported.last.as_ref() != Some(&report) {
                p.reported.last = Some(report);
                reports.push(report);
            }
        }
        reports
    }
}
