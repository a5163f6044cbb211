//! Saves the data that a replica has and its leader lacks in `lost+found`, before the replica is deleted or replaced.
//!
//! Entries that are still in the log are saved as records, each file with its [`Origin`]. If the divergence starts
//! before the log does, the snapshot is saved too, as a hard link, so that the replica stays intact until it is
//! deleted. When in doubt, more is saved: for a corrupt replica, everything that the leader is not known to have.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use stela_common::fs::{self, SyncReason};
use stela_common::log::{Kind, Position};
use stela_engine::recovery::offset_index::{OffsetIndex, read_entries};
use stela_engine::snapshot::skipped_puts::SkippedPuts;
use stela_engine::snapshot::{Snapshot, SnapshotFile, files};
use stela_replica::epochs::Epochs;
use stela_types::ids::{Epoch, Offset, PartitionKey};
use stela_types::schema::Table;

use crate::background::Maintenance;
use crate::directory::lost_found::{ORIGIN_LEVEL, Origin, SavedName};
use crate::replica::LocalReplica;

/// Approximate size of one file of saved records.
pub(crate) const SAVED_FILE_BYTES: usize = 16 << 20;

/// A summary of the entries that another replica has.
#[derive(Clone, Debug, Default)]
pub(crate) struct PeerLog {
    /// The other replica has all local entries up to this offset.
    pub common: Offset,
    /// The epoch history of the other replica's log.
    pub epochs: Epochs,
    /// The last offset in the other replica's log.
    pub last: Offset,
    /// The other replica's runs that have just been added to the partition's directory.
    pub own_runs: Vec<PathBuf>,
}

impl PeerLog {
    /// Returns whether the other replica has an entry. Equal offset and epoch imply equal logs up to that entry.
    fn has(&self, offset: Offset, epoch: Epoch) -> bool {
        let same = || offset <= self.last && self.epochs.epoch_at(offset) == epoch;
        offset <= self.common || same()
    }
}

/// The state of an intact replica, captured under the shard lock.
struct IntactReplica {
    last: Offset,
    epochs: Epochs,
    offset_index: OffsetIndex,
    snapshot: Option<Arc<Snapshot>>,
}

impl IntactReplica {
    fn of(replica: &LocalReplica) -> Self {
        Self {
            last: replica.last(),
            epochs: replica.entries.epochs.clone(),
            offset_index: replica.entries.offset_index.clone(),
            snapshot: replica.store.snapshot().cloned(),
        }
    }

    /// Returns whether the snapshot shows that no entry up to `common` has rows. An offset of 0 proves nothing, because
    /// it also stands for an unknown point of divergence.
    fn has_only_markers_up_to(&self, common: Offset, table: &Table) -> bool {
        let Some(snapshot) = &self.snapshot else { return false };
        let Some(stream) = table.stream else { return false };

        let markers =
            snapshot.header().markers.of(stream).partition_point(|(offset, _)| *offset <= common);
        markers > 0 && markers as u64 == common.0
    }
}

/// Returns whether an error means that the file system has no hard links.
pub(crate) fn lacks_hard_links(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::Unsupported | io::ErrorKind::PermissionDenied)
}

/// A batch of records that is saved as one file.
struct RecordBatch {
    first: Offset,
    last: Offset,
    epoch: Epoch,
    raw: Vec<u8>,
}

impl Maintenance {
    /// Saves the local entries that the other replica lacks, and returns the last local offset. The caller must hold
    /// the snapshot lock, and nothing may write to the replica.
    ///
    /// # Errors
    /// Fails on an I/O error or if the disk is full; the replica must then be kept. A retry saves nothing twice.
    pub(crate) fn save_divergent_data(
        &self,
        key: PartitionKey,
        peer: &PeerLog,
    ) -> io::Result<Offset> {
        let _pin = self.pin(self.node.log.start());

        let shard = self.node.shard(key);
        let replica = shard.partitions.get(&key);
        if let Some(loading) = replica.and_then(|replica| replica.loading()) {
            return Err(io::Error::other(loading.refusal().text));
        }
        let intact = replica.filter(|replica| replica.health.is_intact()).map(IntactReplica::of);
        let last = shard.last(key).unwrap_or_default();
        let origin = replica.and_then(|replica| self.node.origin_of(replica));
        drop(shard);

        let Some(intact) = intact else {
            self.save_corrupt_replica(key, peer, origin.as_ref())?;
            return Ok(last);
        };

        // Reading the entries may reveal corruption that nobody has noticed yet.
        match self.save_entries(key, &intact, peer, origin.clone()) {
            Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                tracing::error!(%key, %error, "cannot read the replica being discarded; saving all of its remaining data");
                self.save_corrupt_replica(key, peer, origin.as_ref())?;
            }
            saved => saved?,
        }
        Ok(last)
    }

    /// Saves the entries of an intact replica after the last one that both replicas share.
    fn save_entries(
        &self,
        key: PartitionKey,
        replica: &IntactReplica,
        peer: &PeerLog,
        mut origin: Option<Origin>,
    ) -> io::Result<()> {
        let common = replica.epochs.common_point(replica.last, &peer.epochs, peer.last);
        let common = common.max(peer.common);
        let first = common.next();
        if first > replica.last {
            return Ok(());
        }

        if let Some(origin) = &mut origin {
            self.node.record_divergence(origin, key, &replica.offset_index, common);
            origin.shares_no_rows = replica.has_only_markers_up_to(common, &origin.table);
        }

        // Divergent entries that the log no longer has exist only in the snapshot.
        let first_in_log = replica.offset_index.first().unwrap_or(replica.last.next());
        let mut next = first.max(first_in_log);
        if first_in_log > first
            && let Some(snapshot) = &replica.snapshot
        {
            self.save_snapshot_files(
                key,
                snapshot.files().map(|file| file.path()),
                origin.as_ref(),
            )?;

            // A child's log lacks the entries before its split point (S5), so its snapshot is saved even after a recent
            // divergence. The entries that follow a known divergence are still only this replica's.
            if let Some(origin) = &mut origin {
                let is_child = origin.table.partitioning().parent_of(key.pid).is_some();
                origin.shares_no_rows |= is_child && common > Offset(0);
            }

            // Each row is saved once, unless the tablet may return to a version that reads only the records.
            if self.node.level() >= ORIGIN_LEVEL {
                next = next.max(snapshot.header().offset.next());
            }
        }

        while next <= replica.last {
            let corrupt = |error| io::Error::new(io::ErrorKind::InvalidData, error);
            let records = read_entries(
                &self.node.log,
                &replica.offset_index,
                key,
                next,
                replica.last,
                SAVED_FILE_BYTES,
            );
            let records = records.map_err(corrupt)?;
            let Some(last_record) = records.last() else { break };

            let raw: Vec<u8> =
                records.iter().flat_map(|record| record.raw().iter().copied()).collect();
            self.save_records(
                key,
                last_record.epoch(),
                (next, last_record.offset()),
                &raw,
                origin.as_ref(),
            )?;
            next = last_record.offset().next();
        }
        Ok(())
    }

    /// Saves all records and snapshots of a corrupt replica, except those that the other replica has.
    fn save_corrupt_replica(
        &self,
        key: PartitionKey,
        peer: &PeerLog,
        origin: Option<&Origin>,
    ) -> io::Result<()> {
        self.save_matching_entries(key, self.node.log.start(), origin, |offset, epoch| {
            !peer.has(offset, epoch)
        })?;

        let (mut snapshots, runs) = files::list_except(&self.node.files.snapshots_of(key), None)?;
        snapshots.retain(|path| {
            let is_unfinished = path.extension().is_some_and(|extension| extension == "tmp");
            // An unreadable snapshot may hold entries that exist nowhere else.
            let peer_has_it = SnapshotFile::open(self.node.files.disk(), path)
                .is_ok_and(|file| peer.has(file.header().offset, file.header().last_epoch));
            !is_unfinished && !peer_has_it
        });
        if snapshots.is_empty() {
            return Ok(());
        }

        let runs = runs.iter().filter(|run| !peer.own_runs.contains(run));
        self.save_snapshot_files(key, runs.chain(&snapshots).map(PathBuf::as_path), origin)
    }

    /// Copies the entries of a partition that match `should_save` from the log to `lost+found`, and syncs them.
    pub(crate) fn save_matching_entries(
        &self,
        key: PartitionKey,
        from: Position,
        origin: Option<&Origin>,
        should_save: impl Fn(Offset, Epoch) -> bool,
    ) -> io::Result<()> {
        let mut walk = self.node.log.walk(from.max(self.node.log.start()));
        let mut batch: Option<RecordBatch> = None;
        loop {
            let record = walk.next();
            let is_full = batch.as_ref().is_some_and(|batch| batch.raw.len() >= SAVED_FILE_BYTES);
            if let Some(batch) = batch.take_if(|_| record.is_none() || is_full) {
                self.save_records(key, batch.epoch, (batch.first, batch.last), &batch.raw, origin)?;
            }

            let Some(record) = record else { return Ok(()) };
            if record.partition == key
                && record.kind == Kind::Entry
                && should_save(record.offset, record.epoch)
            {
                let batch = batch.get_or_insert_with(|| RecordBatch {
                    first: record.offset,
                    last: record.offset,
                    epoch: record.epoch,
                    raw: Vec::new(),
                });
                batch.last = record.offset;
                batch.epoch = record.epoch;
                batch.raw.extend_from_slice(record.raw);
            }
        }
    }

    /// Saves the raw records from offset `first` to `last` as one file.
    pub(crate) fn save_records(
        &self,
        key: PartitionKey,
        epoch: Epoch,
        (first, last): (Offset, Offset),
        raw: &[u8],
        origin: Option<&Origin>,
    ) -> io::Result<()> {
        // Leave a quarter of the disk reserve for other files. Puts are rejected well before this point.
        if self.node.free_disk_bytes() < self.node.config.disk_reserve / 4 + raw.len() as u64 {
            let text =
                "lost+found has no space for entries that only this copy has: free disk space";
            return Err(io::Error::new(io::ErrorKind::StorageFull, text));
        }

        let path = self.node.files.save_tail(key, epoch, first, last, raw, origin)?;
        tracing::warn!(%key, %first, %last, file = %path.display(), "entries were saved in lost+found");
        Ok(())
    }

    /// Saves runs and the snapshots that follow them. A run gets an origin too, because it may outlive its manifest.
    fn save_snapshot_files<'a>(
        &self,
        key: PartitionKey,
        mut paths: impl Iterator<Item = &'a Path>,
        origin: Option<&Origin>,
    ) -> io::Result<()> {
        // A snapshot has only rows that were stored, so the outcomes of puts would merely take space.
        let origin = origin.map(|origin| Origin {
            skipped_puts: SkippedPuts::after(origin.applied),
            ..origin.clone()
        });
        let _incomplete = self.node.files.lock_saved_runs();
        paths.try_for_each(|path| self.save_snapshot(key, path, origin.as_ref()))
    }

    /// Hard-links a snapshot or a run into `lost+found`.
    fn save_snapshot(
        &self,
        key: PartitionKey,
        path: &Path,
        origin: Option<&Origin>,
    ) -> io::Result<()> {
        let disk = self.node.files.disk();
        let dir = self.node.files.lost_and_found();
        let name = format!("{key}_{}", path.file_name().unwrap_or_default().to_string_lossy());
        let saved_path = dir.join(&name);

        fs::create_dir_all(disk, &dir)?;
        if let Some((name, origin)) = SavedName::parse(&name).zip(origin) {
            self.node.files.set_origin(&name, origin)?;
        }

        // A serving leader still needs its files, so they must not be moved.
        let is_serving =
            |replica: &LocalReplica| replica.core.serving() && !replica.health.is_suspended();
        let may_move = !self.node.shard(key).partitions.get(&key).is_some_and(is_serving);
        match disk.link(path, &saved_path) {
            // An earlier attempt created the link; snapshot names are never reused.
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
            // Some file systems have no hard links. After a rename, a crash before the replica is deleted leaves it
            // without its snapshot, and thus corrupt.
            Err(error) if may_move && lacks_hard_links(&error) => {
                disk.rename(path, &saved_path)?;
            }
            linked => linked?,
        }

        disk.sync_dir(&dir, SyncReason::Replace)?;
        tracing::warn!(%key, file = %saved_path.display(), "a snapshot with entries that the leader does not have was saved in lost+found");
        Ok(())
    }
}
