//! The names of snapshot files, in one directory for each partition:
//!
//! ```text
//! snapshots/<tid>_<pid>/<position>_<offset>.snap   made locally: active once renamed; the highest position wins
//! snapshots/<tid>_<pid>/<position>_<offset>_<sequence>.snap   likewise, for a manifest
//! snapshots/<tid>_<pid>/<id>.run                   a run: obsolete unless the active manifest lists it
//! snapshots/<tid>_<pid>/<id>.merging               the output of a running merge: removed at the next start
//! snapshots/<tid>_<pid>/<id>.installed             from a leader: activated by an `Installed` log record (R26)
//! snapshots/<tid>_<pid>/*.tmp                      being written: removed at the next start
//! ```
//!
//! A snapshot gets its final name once it is durable, and is removed once its replacement has been verified and
//! activated. A crash in between leaves two snapshots, each of which is valid together with the subsequent log.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use stela_storage::fs::{self, Disk, SyncReason};
use stela_types::ids::PartitionKey;

use super::{Header, Snapshot};
use crate::LOG_TARGET;

const LOCAL: &str = "snap";
const INSTALLED: &str = "installed";
const RUN: &str = "run";
const MERGING: &str = "merging";

/// Returns the path of a locally made snapshot.
#[must_use]
pub fn local(dir: &Path, header: &Header) -> PathBuf {
    // A manifest must not replace its predecessor, which stays active if the manifest is abandoned.
    let sequence = header.manifest.as_ref().map(|manifest| format!("_{:010}", manifest.sequence));
    let position = header.replay_from.0;
    let offset = header.offset;
    dir.join(format!("{position:020}_{offset}{}.{LOCAL}", sequence.unwrap_or_default()))
}

/// Returns the path of a run.
#[must_use]
pub fn run(dir: &Path, id: u64) -> PathBuf {
    dir.join(format!("{id:016x}.{RUN}"))
}

/// Returns the path of a run in a directory that all partitions share, such as that of incoming files.
#[must_use]
pub fn run_of_partition(dir: &Path, key: PartitionKey, id: u64) -> PathBuf {
    dir.join(format!("{key}_{id:016x}.{RUN}"))
}

/// Returns the path to which a merge writes its run.
#[must_use]
pub fn merge_output(dir: &Path, id: u64) -> PathBuf {
    run(dir, id).with_extension(MERGING)
}

/// Returns whether the path names a run.
#[must_use]
pub fn is_run(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == RUN)
}

/// Returns whether the path names the output of a merge that has not finished.
#[must_use]
pub fn is_merge_output(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == MERGING)
}

/// The path of a leader's snapshot.
#[must_use]
pub fn installed(dir: &Path, id: u64) -> PathBuf {
    dir.join(format!("{id:016x}.{INSTALLED}"))
}

/// Returns the temporary path under which a file is written.
#[must_use]
pub fn temp_path_for(path: &Path) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(".tmp");
    name.into()
}

/// Durably renames a synced file, replacing any file at `to`.
///
/// # Errors
/// Fails on an I/O error.
pub fn publish(disk: &Disk, from: &Path, to: &Path) -> io::Result<()> {
    disk.rename(from, to)?;
    match to.parent() {
        Some(dir) => disk.sync_dir(dir, SyncReason::Replace),
        None => Ok(()),
    }
}

/// The reason why a snapshot file cannot be used for a partition.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// The file is unreadable or corrupt.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// The file belongs to another partition.
    #[error("{} is of partition {found}", path.display())]
    OtherPartition {
        /// The path of the file.
        path: PathBuf,
        /// The partition that the header names.
        found: PartitionKey,
    },
}

/// The snapshots of one partition that were found.
#[derive(Debug, Default)]
pub struct FoundSnapshots {
    /// The newest intact snapshot that was made locally.
    pub local: Option<Arc<Snapshot>>,
    /// The leaders' snapshots, by id.
    pub installed: BTreeMap<u64, Result<Arc<Snapshot>, OpenError>>,
    /// The error of the newest local snapshot, if it could not be used.
    pub local_error: Option<String>,
}

/// Lists the snapshot files of each partition, sorted by name.
///
/// # Errors
/// A directory cannot be read.
pub fn list(dir: &Path) -> io::Result<BTreeMap<PartitionKey, Vec<PathBuf>>> {
    let mut by_partition = BTreeMap::new();
    if !fs::exists(dir) {
        return Ok(by_partition);
    }

    for path in fs::read_dir(dir)? {
        if let Some(key) = partition_of(&path) {
            by_partition.insert(key, fs::read_dir(&path)?);
        }
    }
    Ok(by_partition)
}

/// Returns the partition of a directory named `<tid>_<pid>`, or `None` for any other name.
fn partition_of(dir: &Path) -> Option<PartitionKey> {
    let name = dir.file_name()?.to_str()?;
    let (tid, pid) = name.split_once('_')?;
    Some(PartitionKey::new(tid.parse().ok()?, pid.parse().ok()?))
}

impl FoundSnapshots {
    /// Opens a partition's newest usable local snapshot, and all installed ones.
    #[must_use]
    pub fn open(disk: &Disk, key: PartitionKey, files: &[PathBuf]) -> Self {
        let mut snapshots = Self::default();
        let with_extension = |extension: &'static str| {
            files
                .iter()
                .filter(move |path| path.extension().is_some_and(|actual| actual == extension))
        };

        // The names sort by log position, so the newest snapshot is tried first.
        for path in with_extension(LOCAL).rev() {
            match open(disk, key, path) {
                Ok(snapshot) => {
                    snapshots.local = Some(snapshot);
                    break;
                }
                Err(reason) => {
                    tracing::error!(target: LOG_TARGET, %key, why = %reason, "a snapshot cannot be used");
                    snapshots.local_error.get_or_insert_with(|| reason.to_string());
                }
            }
        }

        for path in with_extension(INSTALLED) {
            let id = path.file_stem().and_then(|stem| stem.to_str());
            if let Some(Ok(id)) = id.map(|id| u64::from_str_radix(id, 16)) {
                snapshots.installed.insert(id, open(disk, key, path));
            }
        }
        snapshots
    }
}

fn open(disk: &Disk, key: PartitionKey, path: &Path) -> Result<Arc<Snapshot>, OpenError> {
    let snapshot = Snapshot::open(disk, path)?;
    match snapshot.header().key {
        found if found == key => Ok(Arc::new(snapshot)),
        found => Err(OpenError::OtherPartition { path: path.to_owned(), found }),
    }
}

/// Returns whether the path names a finished or temporary snapshot file.
fn is_snapshot_file(path: &Path) -> bool {
    let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
    let name = name.strip_suffix(".tmp").unwrap_or(name);
    name.rsplit_once('.').is_some_and(|(_, extension)| [LOCAL, INSTALLED].contains(&extension))
}

/// Lists the finished and temporary snapshot files in a partition's directory, and its runs. The files of `keep` are
/// omitted.
///
/// # Errors
/// The directory cannot be read.
pub fn list_except(
    dir: &Path,
    keep: Option<&Snapshot>,
) -> io::Result<(Vec<PathBuf>, Vec<PathBuf>)> {
    let mut paths = if fs::exists(dir) { fs::read_dir(dir)? } else { Vec::new() };
    let kept: BTreeSet<&Path> =
        keep.iter().flat_map(|snapshot| snapshot.files()).map(|file| file.path()).collect();
    paths.retain(|path| (is_snapshot_file(path) || is_run(path)) && !kept.contains(path.as_path()));
    Ok(paths.into_iter().partition(|path| !is_run(path)))
}
