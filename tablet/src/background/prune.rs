//! Deletes [obsolete runs](stela_engine::store::Store::obsolete_runs) when the disk may be too full for a flush.
//!
//! This writes only a manifest, at the offset of the active one, which may use the disk reserve.

use std::path::Path;
use std::sync::Arc;

use stela_engine::expiry::index_expiry::IndexExpiry;
use stela_engine::format::EXPIRY_RULES_LEVEL;
use stela_engine::snapshot::{Header, IndexRuns, Snapshot};
use stela_types::ids::PartitionKey;

use super::snapshot::{SnapshotError, SnapshotKind};
use crate::background::Maintenance;
use crate::replica::LocalReplica;

impl Maintenance {
    /// Returns the IDs of the runs that a replica can delete without a flush.
    pub(crate) fn prunable_runs(&self, replica: &LocalReplica) -> Vec<u64> {
        // With `ack=leader`, the entry that removed their rows may be uncommitted (R28).
        let is_committed = replica.applied <= replica.core.commit();
        if self.node.level() < EXPIRY_RULES_LEVEL || !is_committed {
            return Vec::new();
        }
        replica.store.obsolete_runs()
    }

    /// Deletes the obsolete runs of all replicas, if disk space is low, and otherwise of those whose flush has failed.
    pub(crate) async fn prune_runs(self: &Arc<Self>) {
        let is_due = |replica: &LocalReplica| {
            (self.node.resources.is_disk_low() || replica.snapshots.has_failed)
                && replica.may_snapshot()
                && !self.prunable_runs(replica).is_empty()
        };
        let mut keys: Vec<PartitionKey> = Vec::new();
        for shard in self.node.shards() {
            let due = shard.partitions.iter().filter(|(_, replica)| is_due(replica));
            keys.extend(due.map(|(key, _)| *key));
        }

        for key in keys {
            let prune = move |maintenance: &Self| maintenance.snapshot(key, &SnapshotKind::Prune);
            match self.with_snapshot_lock(prune).await {
                Ok(_) => tracing::info!(%key, "deleted runs whose rows have all been removed"),
                // The next round retries, and the full disk has been logged.
                Err(error) => tracing::debug!(%key, %error, "cannot delete obsolete runs"),
            }
        }
    }

    /// Writes the manifest that follows `active` and lacks the runs with these IDs.
    pub(crate) fn write_pruned_manifest(
        &self,
        active: &Snapshot,
        obsolete: &[u64],
        header: &Header,
        path: &Path,
    ) -> Result<Snapshot, SnapshotError> {
        let mut header = header.with_state_of(active.header());
        header.expiry.resize_with(active.runs().len(), IndexExpiry::default);

        let mut remaining = Vec::new();
        for (runs, expiry) in active.runs().iter().zip(&mut header.expiry) {
            let mut layers = runs.layers().to_vec();
            layers.retain(|layer| !obsolete.contains(&layer.file.id()));
            expiry.has_stale_key_count |= layers.len() < runs.layers().len();

            // The remaining keys are not counted again, but there cannot be more keys than rows.
            let mut pruned = IndexRuns::new(layers, runs.keys);
            pruned.keys = pruned.keys.min(pruned.rows());
            remaining.push(pruned);
        }
        self.write_manifest(&header, remaining, path)
    }
}
