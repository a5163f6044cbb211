//! Stores the indexes in a [checkpoint](crate::store::checkpoint) at a clean shutdown.

use std::io;
use std::time::Instant;

use stela_shard::replica::Replica as _;

use super::Node;
use crate::replica::LocalReplica;
use crate::store::checkpoint::{self, ReplicaCheckpoint};

impl Node {
    /// Writes the checkpoint after the log has been closed, and returns its row count. Returns `None` without writing
    /// if a replica is corrupt, orphaned or not loaded, or has removed rows from its runs since its snapshot. A checkpoint
    /// holds only memtables.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub(crate) fn write_checkpoint(&self) -> io::Result<Option<u64>> {
        let mut shards: Vec<_> = self.shards().collect();
        for (key, p) in shards.iter_mut().flat_map(|shard| &mut shard.partitions) {
            // A partially applied entry must not be stored.
            loop {
                if let Some(read) = p.disk_wait.take_request() {
                    read.load();
                }
                p.disk_wait.finish();
                if !p.is_behind() {
                    break;
                }
                let applied = p.apply(&self.log, *key, Instant::now());
                applied.map_err(io::Error::other)?;
            }
        }
        let is_intact = |p: &LocalReplica| {
            let is_complete = p.health.is_intact() && p.loading().is_none() && !p.entries.released;
            is_complete && !p.store.has_changed_runs()
        };
        let partitions = || shards.iter().flat_map(|shard| &shard.partitions);
        if shards.iter().any(|s| !s.orphans.is_empty()) || !partitions().all(|(_, p)| is_intact(p))
        {
            return Ok(None);
        }
        let replicas = |to: &mut _| {
            let replica = |(key, p): (&_, &LocalReplica)| {
                let mut dedup = p.dedup.clone();
                dedup.truncated(p.applied);
                Ok(ReplicaCheckpoint {
                    key: *key,
                    snapshot: p.store.snapshot().map(|s| s.header().id),
                    replay_from: p.entries.replay_from(),
                    installed: p.entries.is_installed(),
                    epoch: p.entries.epoch,
                    epochs: p.entries.epochs.clone(),
                    last: p.last(),
                    applied: p.applied,
                    commit: p.applied.min(p.core.commit()),
                    dedup: dedup.to_snapshot(),
                    offset_index: p.entries.offset_index.clone(),
                    tail: p.entries.entries_after(p.applied),
                    grown: p.store.bytes_since_snapshot(),
                    indexes: p.store.write_checkpoint(to)?,
                    markers: p.store.markers().clone(),
                })
            };
            partitions().map(replica).collect()
        };
        checkpoint::write(self.files.disk(), self.files.dir(), &self.log, replicas).map(Some)
    }

    /// Removes the checkpoint once everything is loaded, because the next append invalidates it.
    pub(crate) fn discard_checkpoint(&self) {
        if let Err(error) = checkpoint::remove(self.files.disk(), self.files.dir()) {
            tracing::warn!(%error, "cannot remove the obsolete index checkpoint");
        }
    }
}
