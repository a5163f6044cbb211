//! The gate through which all goes that is deleted of a partition: its copy, the tail of its log, its snapshots.
//!
//! **Invariant**: what is deleted is elsewhere, or a user has dropped the table. The callers see to that, and
//! [`Kept::check`] checks it, also in production: it ends the process rather than delete what nobody else may have.
//! (The log itself is only shortened where snapshots have its entries: [`retain`](super::retain).)

use std::io;

use stela_common::fs::{self, Why};
use stela_shard::batch::Record;
use stela_types::code::Code;
use stela_types::ids::{Offset, PartitionKey};

use super::{Node, Section, Shard};
use crate::callers::refuse;
use crate::reaper;
use crate::snapshot::files;

/// Where everything is that a copy has.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Kept {
    /// Nowhere: a user has dropped the table.
    Dropped,
    /// Up to this entry, the leader has it, or it is in `lost+found`.
    Upto(Offset),
}

impl Kept {
    /// Ends the process if entries would be lost.
    pub(super) fn check(self, shard: &Shard, key: PartitionKey) {
        let last = shard.last(key).unwrap_or_default();
        assert!(
            matches!(self, Self::Dropped) || matches!(self, Self::Upto(to) if last <= to),
            "partition {key} was to be deleted up to entry {last}, and is kept elsewhere only as {self:?}: nothing was deleted"
        );
    }
}

/// Deletes a copy: it is not served any more, and its records in the log become void. Its snapshots go when that is synced.
pub(crate) fn discard(section: &mut Section<'_>, key: PartitionKey, kept: Kept) {
    let shard = &mut *section.shard;
    kept.check(shard, key);
    shard.leaving.remove(&key);
    shard.proposals.remove(&key);
    reaper::free(shard.orphans.remove(&key));
    if let Some(mut p) = shard.partitions.remove(&key) {
        refuse(p.waiting.take(), &Code::TableNotFound.into(), "", p.core.epoch());
        p.wake_waiting();
        reaper::free(p);
    }
    shard.stop_shipping(key);
    shard.purging.insert(key, None);
    section.work.write(key, Record::Purge);
    tracing::info!(%key, "replica is dropped");
}

/// Makes the records of deleted copies void that the log did not take before.
pub(crate) fn purge_again(section: &mut Section<'_>) {
    let left = section.shard.purging.iter().filter(|(_, end)| end.is_none());
    left.for_each(|(key, _)| section.work.write(*key, Record::Purge));
}

impl Node {
    /// Removes the snapshots that the one in force has replaced; if there is no copy any more, all of them. Those of a
    /// copy that is not whole stay: one of them may have what that lacks.
    ///
    /// The caller holds [`Node::snapshots`].
    ///
    /// # Errors
    /// The disk did not remove one.
    pub(crate) fn remove_snapshots(&self, key: PartitionKey) -> io::Result<()> {
        let (disk, dir) = (self.files.disk(), self.files.snapshots_of(key));
        let keep = {
            let shard = self.shard(key);
            match shard.partitions.get(&key) {
                Some(p) if !p.health.is_whole() || p.loading().is_some() => return Ok(()),
                Some(p) => Some(p.store.snapshot().map(|s| s.path().to_owned())),
                None if shard.orphans.contains_key(&key) => return Ok(()),
                None => {
                    // Until the log says durably that the copy is gone, a crash would bring it back.
                    let synced = self.log.synced();
                    let void = |end: &Option<_>| end.is_some_and(|end| end <= synced);
                    if !shard.purging.get(&key).is_none_or(void) {
                        return Ok(());
                    }
                    None
                }
            }
        };
        let Some(keep) = keep else {
            if !fs::exists(&dir) {
                return Ok(());
            }
            fs::remove_dir_all(&dir)?;
            return disk.sync_dir(&self.files.snapshots(), Why::Replace);
        };
        let others = files::others(&dir, keep.as_deref())?;
        others.iter().try_for_each(|path| disk.remove_file(path))?;
        if others.is_empty() { Ok(()) } else { disk.sync_dir(&dir, Why::Replace) }
    }

    /// Removes the snapshots that are not in force any more.
    pub(crate) fn retire(&self, key: PartitionKey) {
        if let Err(error) = self.remove_snapshots(key) {
            tracing::warn!(%key, %error, "an old snapshot cannot be removed; the next one tries again");
        }
    }
}
