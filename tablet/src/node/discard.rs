//! The only path by which partition data is deleted: replicas, log tails and snapshots.
//!
//! **Invariant**: deleted data exists elsewhere, unless a user dropped the table. Callers ensure this, and
//! [`DeletionProof::check`] asserts it even in production: the process exits rather than delete what may be the only
//! copy. (The log itself is only trimmed, in the [background](crate::background), where snapshots cover its entries.)

use std::io;

use stela_common::fs::{self, SyncReason};
use stela_engine::reaper;
use stela_engine::snapshot::{Snapshot, files};
use stela_shard::batch::Record;
use stela_types::code::Code;
use stela_types::ids::{Offset, PartitionKey};

use super::{Node, Shard, ShardContext};
use crate::admission::waiters::fail_waiters;

/// The evidence that a replica's data may be deleted.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum DeletionProof {
    /// A user dropped the table, so nothing has to be preserved.
    Dropped,
    /// All entries up to this offset are on the leader or in `lost+found`.
    PreservedUpTo(Offset),
}

impl DeletionProof {
    /// Panics if deleting the replica would lose entries.
    pub(crate) fn check(self, shard: &Shard, key: PartitionKey) {
        let last = shard.last(key).unwrap_or_default();
        assert!(
            matches!(self, Self::Dropped) || matches!(self, Self::PreservedUpTo(to) if last <= to),
            "partition {key} was to be deleted up to entry {last}, and is kept elsewhere only as {self:?}: nothing was deleted"
        );
    }
}

/// Deletes a replica: stops serving it and writes a purge record that invalidates its log records. Its snapshots are
/// removed once that record is synced.
pub(crate) fn discard_replica(
    context: &mut ShardContext<'_>,
    key: PartitionKey,
    proof: DeletionProof,
) {
    let shard = &mut *context.shard;
    proof.check(shard, key);

    context.node.splits.remove(key);
    shard.leaving.remove(&key);
    shard.proposals.remove(&key);
    reaper::free(shard.orphans.remove(&key));
    if let Some(mut replica) = shard.partitions.remove(&key) {
        fail_waiters(replica.waiting.take(), &Code::TableNotFound.into(), "", replica.core.epoch());
        replica.wake_waiting();
        reaper::free(replica);
    }
    shard.stop_shipping(key);

    shard.purging.insert(key, None);
    context.work.write(key, Record::Purge);
    tracing::info!(%key, "replica is dropped");
}

/// Retries the purge records that could not be appended earlier.
pub(crate) fn retry_pending_purges(context: &mut ShardContext<'_>) {
    for (key, end) in &context.shard.purging {
        if end.is_none() {
            context.work.write(*key, Record::Purge);
        }
    }
}

impl Node {
    /// Returns whether a replica must be neither removed nor rewound, because a child may need its rows (S6).
    pub(crate) fn keeps_rows_for_child(&self, key: PartitionKey) -> bool {
        let shard = self.shard(key);
        shard
            .partitions
            .get(&key)
            .is_some_and(|replica| !self.splits.may_replace(key, &replica.store, &[]))
    }

    /// Removes the files that the active snapshot has replaced, or all of them if the replica is gone. The snapshots of
    /// a corrupt replica are kept, because they may hold data that it lacks.
    ///
    /// The caller holds the snapshot lock, unless the replica has yet to be seeded.
    ///
    /// # Errors
    /// Fails if a file cannot be removed.
    pub(crate) fn remove_snapshots(&self, key: PartitionKey) -> io::Result<()> {
        let shard = self.shard(key);
        if let Some(replica) = shard.partitions.get(&key) {
            if !replica.health.is_intact() || replica.loading().is_some() {
                return Ok(());
            }
            // A seed may be linking the replaced runs. The flush after the split removes them.
            if self.splits.is_seeding_from(key) {
                return Ok(());
            }
            let active = replica.store.snapshot().cloned();
            drop(shard);
            return self.remove_replaced_files(key, active.as_deref());
        }
        if shard.orphans.contains_key(&key) {
            return Ok(());
        }

        // Until the purge record is synced, a crash would bring the replica back.
        let synced = self.log.synced();
        if let Some(purge_end) = shard.purging.get(&key)
            && purge_end.is_none_or(|end| end > synced)
        {
            return Ok(());
        }
        drop(shard);

        // The replica is gone for good, so its entire directory is removed.
        let dir = self.files.snapshots_of(key);
        if !fs::exists(&dir) {
            return Ok(());
        }
        fs::remove_dir_all(&dir)?;
        self.files.disk().sync_dir(&self.files.snapshots(), SyncReason::Replace)
    }

    /// Durably removes the snapshots and runs of a partition, except for the files of `active`.
    fn remove_replaced_files(
        &self,
        key: PartitionKey,
        active: Option<&Snapshot>,
    ) -> io::Result<()> {
        let disk = self.files.disk();
        let dir = self.files.snapshots_of(key);
        let (snapshots, runs) = files::list_except(&dir, active)?;

        // In this order, a crash cannot leave a manifest without its runs.
        for paths in [snapshots, runs] {
            for path in &paths {
                disk.remove_file(path)?;
            }
            if !paths.is_empty() {
                disk.sync_dir(&dir, SyncReason::Replace)?;
            }
        }
        Ok(())
    }

    /// Removes obsolete snapshots, logging any failure.
    pub(crate) fn remove_obsolete_snapshots(&self, key: PartitionKey) {
        if let Err(error) = self.remove_snapshots(key) {
            tracing::warn!(%key, %error, "cannot remove an obsolete snapshot; will retry after the next snapshot");
        }
    }
}
