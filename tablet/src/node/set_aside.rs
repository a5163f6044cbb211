//! Saves in `lost+found` what a copy has and its leader does not, before the copy is deleted or replaced.
//!
//! Entries are saved as records, as far as the log still has them: `stela lost` shows these. Of a copy whose log begins
//! later, the snapshot is saved as well. It gets a second name there, so the copy stays as it is until it is deleted.
//! In doubt more is saved: of a copy that is not whole, everything that the leader is not known to have.

use std::io;
use std::path::Path;
use std::sync::Arc;

use stela_common::fs::{self, Why};
use stela_replica::epochs::Epochs;
use stela_types::ids::{Epoch, Offset, PartitionKey};

use super::Node;
use crate::snapshot::{Snapshot, files};
use crate::store::places::{Places, read_entries};

/// About how many bytes of records go into one file.
pub(super) const PIECE: usize = 16 << 20;

/// The entries that another replica has.
#[derive(Clone, Debug, Default)]
pub(crate) struct Elsewhere {
    /// Up to this one, it has all entries of the copy here.
    pub common: Offset,
    /// The epochs of its entries.
    pub epochs: Epochs,
    /// Its last entry.
    pub last: Offset,
}

impl Elsewhere {
    /// Entries with the same offset and epoch are the same, and so is all before them.
    fn has(&self, offset: Offset, epoch: Epoch) -> bool {
        let same = || offset <= self.last && self.epochs.epoch_at(offset) == epoch;
        offset <= self.common || same()
    }
}

/// A copy that can be read.
struct Whole {
    last: Offset,
    epochs: Epochs,
    places: Places,
    snapshot: Option<Arc<Snapshot>>,
}

impl Node {
    /// Saves what a copy has and the other replica does not. Returns the last entry of the copy. The caller holds
    /// [`Node::snapshots`], and nothing is written to the copy.
    ///
    /// # Errors
    /// The disk refused, or has no room: the copy must stay. An attempt that is repeated saves nothing twice.
    pub(crate) fn set_aside(&self, key: PartitionKey, there: &Elsewhere) -> io::Result<Offset> {
        let _pin = self.pin(self.log.start());
        let (last, whole) = {
            let shard = self.shard(key);
            let p = shard.partitions.get(&key);
            if let Some(loading) = p.and_then(|p| p.loading()) {
                return Err(io::Error::other(loading.refusal().text));
            }
            let whole = p.filter(|p| p.health.is_whole()).map(|p| Whole {
                last: p.last(),
                epochs: p.entries.epochs.clone(),
                places: p.entries.places.clone(),
                snapshot: p.store.snapshot().cloned(),
            });
            (shard.last(key).unwrap_or_default(), whole)
        };
        match whole {
            Some(copy) => match self.save_entries(key, &copy, there) {
                Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                    tracing::error!(%key, %error, "a copy that is given up cannot be read: all that is left of it is saved");
                    self.save_remains(key, there)?;
                }
                saved => saved?,
            },
            None => self.save_remains(key, there)?,
        }
        Ok(last)
    }

    /// Saves the entries of a copy behind the last one that both have.
    fn save_entries(&self, key: PartitionKey, copy: &Whole, there: &Elsewhere) -> io::Result<()> {
        let common = copy.epochs.common_point(copy.last, &there.epochs, there.last);
        let first = common.max(there.common).next();
        if first > copy.last {
            return Ok(());
        }
        let readable = copy.places.first().unwrap_or(copy.last.next());
        if let Some(snapshot) = copy.snapshot.as_ref().filter(|_| readable > first) {
            self.save_snapshot(key, snapshot.path())?;
        }
        let mut next = first.max(readable);
        while next <= copy.last {
            let damaged = |e| io::Error::new(io::ErrorKind::InvalidData, e);
            let found = read_entries(&self.log, &copy.places, key, next, copy.last, PIECE);
            let found = found.map_err(damaged)?;
            let Some(end) = found.last() else { break };
            let raw: Vec<u8> = found.iter().flat_map(|r| r.raw().iter().copied()).collect();
            self.save_records(key, end.epoch(), (next, end.offset()), &raw)?;
            next = end.offset().next();
        }
        Ok(())
    }

    /// Saves all records and snapshots of a copy that is not whole, except what the other replica has.
    fn save_remains(&self, key: PartitionKey, there: &Elsewhere) -> io::Result<()> {
        self.move_out(key, self.log.start(), |offset, epoch| !there.has(offset, epoch))?;
        for path in files::others(&self.files.snapshots_of(key), None)? {
            let unfinished = path.extension().is_some_and(|extension| extension == "tmp");
            // One that cannot be read may have entries that are nowhere else.
            let known = Snapshot::open(self.files.disk(), &path)
                .is_ok_and(|s| there.has(s.header().offset, s.header().last_epoch));
            if !unfinished && !known {
                self.save_snapshot(key, &path)?;
            }
        }
        Ok(())
    }

    /// Saves some records of a partition: the first and the last have these offsets.
    pub(super) fn save_records(
        &self,
        key: PartitionKey,
        epoch: Epoch,
        (first, last): (Offset, Offset),
        raw: &[u8],
    ) -> io::Result<()> {
        // Puts are refused before the disk is as full as that. Other files may still need what is left then.
        if self.free() < self.config.disk_reserve / 4 + raw.len() as u64 {
            let text =
                "lost+found has no room for entries that only this copy has: free disk space";
            return Err(io::Error::new(io::ErrorKind::StorageFull, text));
        }
        let path = self.files.save_tail(key, epoch, first, last, raw)?;
        tracing::warn!(%key, %first, %last, file = %path.display(), "entries were set aside");
        Ok(())
    }

    /// Gives a snapshot a second name in `lost+found`.
    fn save_snapshot(&self, key: PartitionKey, path: &Path) -> io::Result<()> {
        let (disk, dir) = (self.files.disk(), self.files.lost_and_found());
        let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        let kept = dir.join(format!("{key}_{name}"));
        fs::create_dir_all(disk, &dir)?;
        match disk.link(path, &kept) {
            // An earlier attempt has done it: the names of snapshots are not used again.
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
            // Some file systems have no second names. If the process ends before the copy is deleted, that lacks its
            // snapshot then, and is damaged.
            Err(error)
                if matches!(
                    error.kind(),
                    io::ErrorKind::Unsupported | io::ErrorKind::PermissionDenied
                ) =>
            {
                disk.rename(path, &kept)?;
            }
            linked => linked?,
        }
        disk.sync_dir(&dir, Why::Replace)?;
        tracing::warn!(%key, file = %kept.display(), "a snapshot with entries that the leader does not have was set aside");
        Ok(())
    }
}
