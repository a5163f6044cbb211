//! The index checkpoint. A tablet writes it at a clean shutdown, so that the next start need not replay the log.
//!
//! ```text
//! index.checkpoint   the state of each replica except its values, with the indexes as they were in memory
//! ```
//!
//! The file is a [`checksummed_file`] with a JSON header. Its body holds the indexes in the snapshot format, except
//! that value positions refer to both the log and the snapshot.
//!
//! **Invariants**
//! * The checkpoint is written when the log is closed, and is valid only for a log that ends exactly there. Any later
//!   append invalidates it. Nothing depends on it, a stale one is harmless, and it never allows deleting the log.
//! * It is used for all replicas or for none. If any replica has no table here, or does not match the end of the log
//!   (R30) or its snapshot, all are loaded from the log.
//! * A tablet with a corrupt or unloaded replica writes no checkpoint, so that its replicas are verified again at the
//!   next start.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use stela_common::fs::{self, Disk};
use stela_common::log::{Log, Map, Position, Recovery};
use stela_replica::epochs::Epochs;
use stela_types::ids::{Epoch, Offset, PartitionKey};

use super::markers::Markers;
use super::offset_index::OffsetIndex;
use super::recover::{EntryLocation, RecoveredReplica};
use crate::checksummed_file::{self, PREAMBLE_BYTES, VerifiedFile, Writer};
use crate::snapshot::Snapshot;
use crate::snapshot::files::{self, FoundSnapshots};
use crate::snapshot::header::starts;
use crate::snapshot::keys::{Keys, Section};
use stela_shard::dedup::DedupSnapshot;

const MAGIC: [u8; 8] = *b"STELACKP";
const FORMAT: u32 = 1;
const FILE_NAME: &str = "index.checkpoint";

/// The reason why the checkpoint cannot be used, so that the replicas are loaded from the log.
#[derive(Debug, thiserror::Error)]
enum CheckpointError {
    #[error(transparent)]
    Io(#[from] io::Error),
    /// The framing or the checksum of the file is invalid.
    #[error("{0}")]
    Corrupt(String),
    #[error(transparent)]
    InvalidHeader(#[from] serde_json::Error),
    #[error("{0}")]
    InvalidSection(&'static str),
    #[error("the index sections do not match the file length")]
    LengthMismatch,
    #[error("it belongs to another log, or the log has continued since")]
    Stale,
    #[error("no table here names {0}")]
    UnknownTable(PartitionKey),
    #[error("partition {0} is missing from the checkpoint")]
    MissingPartition(PartitionKey),
    #[error("{key}: {cause}")]
    Replica { key: PartitionKey, cause: ReplicaError },
}

/// The reason why the saved state of one replica is inconsistent with itself, the log or the snapshots.
#[derive(Debug, thiserror::Error)]
enum ReplicaError {
    #[error("{0}")]
    InvalidRequestIds(&'static str),
    #[error("entries are missing")]
    MissingEntries,
    #[error("entries are not in order")]
    UnorderedEntries,
    #[error("its snapshot is missing")]
    MissingSnapshot,
    #[error("required log entries have been deleted")]
    LogPurged,
    #[error("its last entry does not match the log")]
    EndMismatch,
}

/// Identifies the log that the checkpoint belongs to, and describes the replicas.
#[derive(PartialEq, Debug, Serialize, Deserialize)]
struct Header {
    /// The id of the log.
    log: String,
    /// The end of the log.
    end: Position,
    replicas: Vec<ReplicaCheckpoint>,
}

/// The saved state of one replica.
#[derive(PartialEq, Debug, Serialize, Deserialize)]
pub(crate) struct ReplicaCheckpoint {
    pub(crate) key: PartitionKey,
    /// The id of the snapshot with the rows that are not in the log.
    pub(crate) snapshot: Option<u64>,
    pub(crate) replay_from: Position,
    pub(crate) installed: bool,
    pub(crate) epoch: Epoch,
    #[serde(with = "starts")]
    pub(crate) epochs: Epochs,
    /// The offset of the last entry.
    pub(crate) last: Offset,
    /// The offset of the last entry in the indexes.
    pub(crate) applied: Offset,
    pub(crate) commit: Offset,
    /// The request ids at `applied`.
    pub(crate) dedup: DedupSnapshot,
    #[serde(rename = "places")]
    pub(crate) offset_index: OffsetIndex,
    /// The entries after `applied`.
    pub(crate) tail: Vec<EntryLocation>,
    /// The size of the entries applied since the snapshot.
    pub(crate) grown: u64,
    pub(crate) indexes: Vec<Section>,
    /// The markers up to `applied`. There are none below format level 4.
    #[serde(default, skip_serializing_if = "Markers::is_empty")]
    pub(crate) markers: Markers,
}

/// The indexes of one replica in a checkpoint.
#[derive(Clone)]
pub struct SavedIndexes {
    file: Arc<CheckpointFile>,
    at: usize,
}

struct CheckpointFile {
    map: Map,
    header: Header,
}

impl SavedIndexes {
    fn replica(&self) -> &ReplicaCheckpoint {
        &self.file.header.replicas[self.at]
    }

    /// Returns the offset of the last entry in the indexes.
    #[must_use]
    pub fn applied(&self) -> Offset {
        self.replica().applied
    }

    /// Returns the markers among the entries in the indexes.
    #[must_use]
    pub fn markers(&self) -> &Markers {
        &self.replica().markers
    }

    /// Returns the size of the entries that are in the indexes but not in the snapshot.
    #[must_use]
    pub fn bytes_since_snapshot(&self) -> u64 {
        self.replica().grown
    }

    /// Returns the total number of rows in all indexes.
    #[must_use]
    pub fn rows(&self) -> u64 {
        self.replica().indexes.iter().map(|i| i.rows).sum()
    }

    /// Returns the indexes in table order, each with its row count.
    pub fn indexes(&self) -> impl Iterator<Item = (Keys<'_>, u64)> {
        let keys = |s: &Section| Keys::new(self.file.map.get(s.range()).unwrap_or_default());
        self.replica().indexes.iter().map(move |s| (keys(s), s.rows))
    }
}

impl std::fmt::Debug for SavedIndexes {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Saved({}, up to {})", self.replica().key, self.applied())
    }
}

fn path(dir: &Path) -> PathBuf {
    dir.join(FILE_NAME)
}

/// Writes the checkpoint under a temporary name and renames it. `replicas` writes the indexes and returns the state of
/// each replica. Returns the number of rows.
///
/// # Errors
/// Fails on an I/O error, after removing the temporary file.
pub(crate) fn write(
    disk: &Disk,
    dir: &Path,
    log: &Log,
    replicas: impl FnOnce(&mut Writer) -> io::Result<Vec<ReplicaCheckpoint>>,
) -> io::Result<u64> {
    let path = path(dir);
    let diverged = files::temp_path_for(&path);
    if fs::exists(&diverged) {
        disk.remove_file(&diverged)?;
    }
    let written = || {
        let mut to = Writer::create(disk, &diverged, MAGIC, FORMAT)?;
        let replicas = replicas(&mut to)?;
        let rows = replicas.iter().flat_map(|r| &r.indexes).map(|i| i.rows).sum();
        to.finish(&Header { log: log.id().to_string(), end: log.end(), replicas })?;
        files::publish(disk, &diverged, &path)?;
        Ok(rows)
    };
    let written = written();
    if written.is_err() && fs::exists(&diverged) {
        disk.remove_file(&diverged)?;
    }
    written
}

/// Removes the checkpoint, if there is one.
///
/// # Errors
/// Fails on an I/O error.
pub(crate) fn remove(disk: &Disk, dir: &Path) -> io::Result<()> {
    let path = path(dir);
    if fs::exists(&path) { disk.remove_file(&path) } else { Ok(()) }
}

/// Loads the replicas from the checkpoint. Returns `None` unless it is valid for this log and these snapshots, and
/// `has_table` is true for every replica.
#[must_use]
pub(crate) fn restore(
    disk: &Disk,
    dir: &Path,
    has_table: impl Fn(PartitionKey) -> bool,
    log: &Log,
    recovery: &Recovery,
    found: &BTreeMap<PartitionKey, FoundSnapshots>,
) -> Option<BTreeMap<PartitionKey, RecoveredReplica>> {
    let path = path(dir);
    if !fs::exists(&path) || !recovery.clean || !recovery.corruption.is_empty() {
        return None;
    }
    let restored = open(disk, &path).and_then(|file| {
        match file.header.replicas.iter().find(|r| !has_table(r.key)) {
            Some(orphan) => Err(CheckpointError::UnknownTable(orphan.key)),
            None => file.load_replicas(log, recovery, found),
        }
    });
    restored
        .inspect_err(
            |reason| tracing::info!(why = %reason, "the index checkpoint is not valid; replaying the log"),
        )
        .ok()
}

/// Returns the path and a description of the checkpoint in a tablet's directory, if there is one.
pub(crate) fn inspect(disk: &Disk, dir: &Path) -> Option<(PathBuf, io::Result<String>)> {
    let path = path(dir);
    fs::exists(&path).then(|| {
        let description = open(disk, &path).map_err(io::Error::other).map(|file| {
            let Header { end, replicas, .. } = &file.header;
            let rows: u64 = replicas.iter().flat_map(|r| &r.indexes).map(|i| i.rows).sum();
            format!(
                "of {} partitions, {rows} index entries, for a log that ends at {end}",
                replicas.len()
            )
        });
        (path, description)
    })
}

fn open(disk: &Disk, path: &Path) -> Result<Arc<CheckpointFile>, CheckpointError> {
    let map = disk.open(path).and_then(|file| Map::new(&file))?;
    map.sequential(true);
    let VerifiedFile { header, header_at, .. } = checksummed_file::check(map.all(), MAGIC, FORMAT)
        .map_err(|invalid| CheckpointError::Corrupt(invalid.into_message(&map)))?;
    let header: Header = serde_json::from_slice(header)?;
    let sections = header.replicas.iter().flat_map(|r| &r.indexes);
    let end = sections
        .into_iter()
        .try_fold(PREAMBLE_BYTES as u64, |end, section| section.check(end))
        .map_err(CheckpointError::InvalidSection)?;
    if end != header_at as u64 {
        return Err(CheckpointError::LengthMismatch);
    }
    Ok(Arc::new(CheckpointFile { map, header }))
}

impl CheckpointFile {
    fn load_replicas(
        self: Arc<Self>,
        log: &Log,
        recovery: &Recovery,
        found: &BTreeMap<PartitionKey, FoundSnapshots>,
    ) -> Result<BTreeMap<PartitionKey, RecoveredReplica>, CheckpointError> {
        let end = self.header.end;
        let same = self.header.log == log.id().to_string() && end <= log.end();
        if !same || log.walk(end).next().is_some() {
            return Err(CheckpointError::Stale);
        }
        let saved_replicas: BTreeMap<_, _> =
            self.header.replicas.iter().map(|r| (r.key, r)).collect();
        let unknown =
            recovery.ends.keys().chain(found.keys()).find(|key| !saved_replicas.contains_key(key));
        if let Some(key) = unknown {
            return Err(CheckpointError::MissingPartition(*key));
        }
        (0..self.header.replicas.len())
            .map(|at| {
                let saved = SavedIndexes { file: self.clone(), at };
                let key = saved.replica().key;
                let loaded = saved
                    .clone()
                    .load_replica(log, recovery, found.get(&key))
                    .map_err(|cause| CheckpointError::Replica { key, cause })?;
                Ok((key, loaded))
            })
            .collect()
    }
}

impl SavedIndexes {
    fn load_replica(
        self,
        log: &Log,
        recovery: &Recovery,
        found: Option<&FoundSnapshots>,
    ) -> Result<RecoveredReplica, ReplicaError> {
        let r = self.replica();
        r.dedup.check(r.applied).map_err(ReplicaError::InvalidRequestIds)?;
        if !r.markers.are_within(r.applied) {
            return Err(ReplicaError::UnorderedEntries);
        }
        if r.last.0 != r.applied.0 + r.tail.len() as u64 || r.commit > r.last {
            return Err(ReplicaError::MissingEntries);
        }
        for (offset, entry) in (r.applied.0 + 1..).zip(&r.tail) {
            if entry.offset.0 != offset {
                return Err(ReplicaError::UnorderedEntries);
            }
        }
        let end = recovery.ends.get(&r.key).copied().unwrap_or_default();
        let snapshot =
            r.snapshot.map(|id| find_snapshot(found, id).ok_or(ReplicaError::MissingSnapshot));
        let snapshot = snapshot.transpose()?;
        let base = snapshot.as_ref().map_or(Offset(0), |s| s.header().offset);
        if r.last > base && r.replay_from < log.start() {
            return Err(ReplicaError::LogPurged);
        }
        if (r.last, r.epochs.epoch_at(r.last)) != (end.offset, end.epoch)
            || r.epoch < end.acted
            || r.applied < base
        {
            return Err(ReplicaError::EndMismatch);
        }
        let mut loaded = RecoveredReplica::default();
        (loaded.snapshot, loaded.replay_from, loaded.installed) =
            (snapshot, r.replay_from, r.installed);
        (loaded.epoch, loaded.epochs) = (r.epoch, r.epochs.clone());
        (loaded.last, loaded.commit) = (r.last, r.commit);
        (loaded.dedup, loaded.offset_index, loaded.entries) =
            ((&r.dedup).into(), r.offset_index.clone(), r.tail.clone());
        loaded.saved = Some(self);
        Ok(loaded)
    }
}

/// Returns the local or installed snapshot with this ID.
fn find_snapshot(found: Option<&FoundSnapshots>, id: u64) -> Option<Arc<Snapshot>> {
    let found = found?;
    let installed = || found.installed.get(&id)?.as_ref().ok();
    found.local.as_ref().filter(|s| s.header().id == id).or_else(installed).cloned()
}

#[cfg(test)]
mod tests {
    use stela_golden::assert_golden_round_trip;

    use super::*;
    use crate::released::{markers, requests};
    use crate::store::list::RowPointer;

    /// Nothing depends on the file, but after a downgrade the old version should start as fast as before.
    #[test]
    fn the_checkpoint_of_a_release() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(FILE_NAME);
        let replica = |level| ReplicaCheckpoint {
            key: PartitionKey::new(5, 7),
            snapshot: Some(u64::MAX - 1),
            replay_from: Position(70_000),
            markers: markers(level),
            installed: true,
            epoch: Epoch(6),
            epochs: [(Epoch(2), Offset(1)), (Epoch(4), Offset(8))].into_iter().collect(),
            last: Offset(10),
            applied: Offset(9),
            commit: Offset(9),
            dedup: requests(level),
            offset_index: serde_json::from_str("[[9,70000]]").unwrap(),
            tail: vec![EntryLocation { offset: Offset(10), epoch: Epoch(4), at: Position(70_100) }],
            grown: 300,
            indexes: Vec::new(),
        };
        let sample = |level| {
            let replicas = vec![replica(level)];
            vec![("file".into(), Header { log: "0123".into(), end: Position(80_000), replicas })]
        };
        let write = |header: &Header| {
            let _ = Disk::real().remove_file(&path);
            let mut to = Writer::create(&Disk::real(), &path, MAGIC, FORMAT).unwrap();
            let mut section = Section::begin(&to);
            let row = RowPointer { ts: 17, position: 70_050 };
            section.key(&mut to, b"c1", 1, [row].into_iter()).unwrap();
            // The bytes do not depend on whether the sample was written or read.
            let mut header: Header =
                serde_json::from_value(serde_json::to_value(header).unwrap()).unwrap();
            header.replicas[0].indexes = vec![section];
            to.finish(&header).unwrap();
            fs::read(&path).unwrap()
        };
        let read = |bytes: &[u8]| {
            fs::write(&path, bytes).unwrap();
            let file = open(&Disk::real(), &path).map_err(|e| e.to_string())?;
            let mut header = Arc::into_inner(file).ok_or("it is still open")?.header;
            assert_eq!(header.replicas[0].indexes.drain(..).map(|i| i.rows).sum::<u64>(), 1);
            Ok::<_, String>(header)
        };
        assert_golden_round_trip("tablet.txt", "index.checkpoint", sample, write, read);
    }
}
