//! The names of snapshot files, in one directory for each partition:
//!
//! ```text
//! snapshots/<tid>_<pid>/<position>_<offset>.snap   made here: in force from its name on, the highest position first
//! snapshots/<tid>_<pid>/<id>.installed             a leader's: in force where the log says so (`Installed`, R26)
//! snapshots/<tid>_<pid>/*.tmp                      in the making: removed at the next start
//! ```
//!
//! A file gets its name when it is completely on disk. It is removed when the one that replaces it has been verified
//! and is in force. After a crash in between there are two, and each is right with the log behind it.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use stela_common::fs::{self, Disk, Why};
use stela_common::log::Position;
use stela_types::ids::{Offset, PartitionKey};

use super::Snapshot;

const LOCAL: &str = "snap";
const INSTALLED: &str = "installed";

/// The path of a snapshot that is made here.
#[must_use]
pub fn local(dir: &Path, replay_from: Position, offset: Offset) -> PathBuf {
    dir.join(format!("{:020}_{offset}.{LOCAL}", replay_from.0))
}

/// The path of a leader's snapshot.
#[must_use]
pub fn installed(dir: &Path, id: u64) -> PathBuf {
    dir.join(format!("{id:016x}.{INSTALLED}"))
}

/// The temporary path under which a file is written.
#[must_use]
pub fn aside(path: &Path) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(".tmp");
    name.into()
}

/// Renames a file that is on disk, durably, and replaces what has that name.
///
/// # Errors
/// The disk refused.
pub fn publish(disk: &Disk, from: &Path, to: &Path) -> io::Result<()> {
    disk.rename(from, to)?;
    match to.parent() {
        Some(dir) => disk.sync_dir(dir, Why::Replace),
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
    /// The newest undamaged one that was made here.
    pub local: Option<Arc<Snapshot>>,
    /// The leaders' snapshots, by id.
    pub installed: BTreeMap<u64, Result<Arc<Snapshot>, OpenError>>,
    /// What is wrong with newer ones that were made here, or with all of them.
    pub wrong: Option<String>,
}

/// The files of each partition, by name.
///
/// # Errors
/// A directory cannot be read.
pub fn list(dir: &Path) -> io::Result<BTreeMap<PartitionKey, Vec<PathBuf>>> {
    let mut found = BTreeMap::new();
    if !fs::exists(dir) {
        return Ok(found);
    }
    for path in fs::read_dir(dir)? {
        let name = path.file_name().and_then(|n| n.to_str()).and_then(|n| n.split_once('_'));
        let Some((Ok(tid), Ok(pid))) = name.map(|(tid, pid)| (tid.parse(), pid.parse())) else {
            continue;
        };
        found.insert(PartitionKey::new(tid, pid), fs::read_dir(&path)?);
    }
    Ok(found)
}

impl FoundSnapshots {
    /// Opens those of a partition's files that are needed.
    #[must_use]
    pub fn open(disk: &Disk, key: PartitionKey, files: &[PathBuf]) -> Self {
        let mut found = Self::default();
        let with = |extension: &'static str| {
            files.iter().filter(move |p| p.extension().is_some_and(|e| e == extension))
        };
        for path in with(LOCAL).rev() {
            match open(disk, key, path) {
                Ok(snapshot) => {
                    found.local = Some(snapshot);
                    break;
                }
                Err(why) => {
                    tracing::error!(%key, %why, "a snapshot cannot be used");
                    found.wrong.get_or_insert_with(|| why.to_string());
                }
            }
        }
        for path in with(INSTALLED) {
            let id = path.file_stem().and_then(|s| s.to_str());
            if let Some(Ok(id)) = id.map(|id| u64::from_str_radix(id, 16)) {
                found.installed.insert(id, open(disk, key, path));
            }
        }
        found
    }
}

fn open(disk: &Disk, key: PartitionKey, path: &Path) -> Result<Arc<Snapshot>, OpenError> {
    let snapshot = Snapshot::open(disk, path)?;
    match snapshot.header().key {
        found if found == key => Ok(Arc::new(snapshot)),
        found => Err(OpenError::OtherPartition { path: path.to_owned(), found }),
    }
}

/// Whether it is the name of a snapshot, or of one in the making.
fn is_ours(path: &Path) -> bool {
    let name = path.file_name().and_then(|n| n.to_str()).unwrap_or_default();
    let name = name.strip_suffix(".tmp").unwrap_or(name);
    name.rsplit_once('.').is_some_and(|(_, extension)| [LOCAL, INSTALLED].contains(&extension))
}

/// All snapshots in a partition's directory except `keep`, and remains of unfinished ones.
///
/// # Errors
/// The directory cannot be read.
pub fn others(dir: &Path, keep: Option<&Path>) -> io::Result<Vec<PathBuf>> {
    if !fs::exists(dir) {
        return Ok(Vec::new());
    }
    let mut paths = fs::read_dir(dir)?;
    paths.retain(|path| is_ours(path) && Some(path.as_path()) != keep);
    Ok(paths)
}
