//! The only path by which partition data is deleted: replicas, log tails and snapshots.
//!
//! **Invariant**: deleted data exists elsewhere, unless a user dropped the table. Callers ensure this, and
//! [`DeletionProof::check`] asserts it even in production: the process exits rather than delete what may be the only
//! copy. (The log itself is only trimmed, in the [background](crate::background), where snapshots cover its entries.)

use std::io;

use stela_common::fs::{self, SyncReason};
use stela_engine::reaper;
use stela_engine::snapshot::files;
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
    /// Removes the files that the active snapshot has replaced, or all of them if the replica is gone. The snapshots of
    /// a corrupt replica are kept, because they may hold data that it lacks.
    ///
    /// The caller holds the snapshot lock.
    ///
    /// # Errors
    /// Fails if a file cannot be removed.
    pub(crate) fn remove_snapshots(&self, key: PartitionKey) -> io::Result<()> {
        let disk = self.files.disk();
        let dir = self.files.snapshots_of(key);

        let keep = {
            let shard = self.shard(key);
            match shard.partitions.get(&key) {
                Some(replica) if !replica.health.is_intact() || replica.loading().is_some() => {
                    return Ok(());
                }
                Some(replica) => Some(replica.store.snapshot().cloned()),
                None if shard.orphans.contains_key(&key) => return Ok(()),
                None => {
                    // Until the purge record is synced, a crash would bring the replica back.
                    let synced = self.log.synced();
                    let is_synced = |end: &Option<_>| end.is_some_and(|end| end <= synced);
                    if !shard.purging.get(&key).is_none_or(is_synced) {
                        return Ok(());
                    }
                    None
                }
            }
        };

        // The replica is gone for good, so its entire directory is removed.
        let Some(keep) = keep else {
            if !fs::exists(&dir) {
                return Ok(());
            }
            fs::remove_dir_all(&dir)?;
            return disk.sync_dir(&self.files.snapshots(), SyncReason::Replace);
        };

        let remove = |paths: &[std::path::PathBuf]| {
            paths.iter().try_for_each(|path| disk.remove_file(path))?;
            if paths.is_empty() { Ok(()) } else { disk.sync_dir(&dir, SyncReason::Replace) }
        };
        // In this order, a crash cannot leave a manifest without its runs.
        let (snapshots, runs) = files::list_except(&dir, keep.as_deref())?;
        remove(&snapshots).and_then(|()| remove(&runs))
    }

    /// Removes obsolete snapshots, logging any failure.
    pub(crate) fn remove_obsolete_snapshots(&self, key: PartitionKey) {
        if let Err(error) = self.remove_snapshots(key) {
            tracing::warn!(%key, %error, "cannot remove an obsolete snapshot; will retry after the next snapshot");
        }
    }
}
