//! Finds the partition directories under the paths given by the user.
//!
//! * Each directory is found once, even if the paths overlap.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use crate::PartitionId;

/// The maximum search depth below a path: cluster, tablet, data root, partition.
const MAX_SEARCH_DEPTH: usize = 3;

/// A directory that is skipped.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Skipped {
    /// The directory.
    pub path: PathBuf,
    /// The reason for skipping it.
    pub reason: String,
}

/// An error that prevents a survey.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SurveyError {
    /// A directory cannot be read.
    #[error("cannot read {}", path.display())]
    Io {
        /// The directory.
        path: PathBuf,
        /// The underlying error.
        source: std::io::Error,
    },
}

#[derive(Default)]
pub(crate) struct FoundPartitions {
    /// The directories, with their table and partition ids.
    pub(crate) partitions: Vec<(PathBuf, PartitionId)>,
    pub(crate) skipped: Vec<Skipped>,
}

pub(crate) fn find_partitions(roots: &[PathBuf]) -> Result<FoundPartitions, SurveyError> {
    let mut partitions = FoundPartitions::default();
    let mut visited = BTreeSet::new();

    for root in roots {
        let io_error = |source| SurveyError::Io { path: root.clone(), source };
        let canonical = fs::canonicalize(root).map_err(io_error)?;
        match parse_partition_id(&canonical) {
            Some(id) => partitions.add(root.clone(), id, &mut visited),
            None => {
                fs::read_dir(&canonical).map_err(io_error)?;
                partitions.search(root, 0, &mut visited);
            }
        }
    }
    Ok(partitions)
}

/// Parses a directory name of the form `TID_PID`.
fn parse_partition_id(path: &Path) -> Option<PartitionId> {
    let (tid, pid) = path.file_name()?.to_str()?.split_once('_')?;
    if !tid.bytes().chain(pid.bytes()).all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    Some(PartitionId::new(tid.parse().ok()?, pid.parse().ok()?))
}

/// Whether the directory is left from a dropped table: `TID_PID_TIME` or `TID_PID_binlog_TIME`.
fn is_dropped(path: &Path) -> bool {
    let name = path.file_name().and_then(|name| name.to_str()).unwrap_or("");
    let parts = name.split('_').filter(|part| *part != "binlog");
    let leading_numbers = parts.take_while(|part| part.parse::<u64>().is_ok()).count();
    leading_numbers >= 3
}

/// Whether the path is a directory, or its type is hidden because its parent may be listed but not searched. The search
/// then reports the error, instead of omitting the path silently.
fn may_be_directory(path: &Path) -> bool {
    match fs::metadata(path) {
        Ok(metadata) => metadata.is_dir(),
        Err(error) => error.kind() == std::io::ErrorKind::PermissionDenied,
    }
}

impl FoundPartitions {
    /// Adds a directory that is named like a partition, unless it was visited before or holds no table.
    fn add(&mut self, path: PathBuf, id: PartitionId, visited: &mut BTreeSet<PathBuf>) {
        if fs::canonicalize(&path).is_ok_and(|canonical| !visited.insert(canonical)) {
            return;
        }

        for marker in ["table_meta.txt", "binlog", "snapshot"] {
            match path.join(marker).try_exists() {
                Ok(true) => return self.partitions.push((path, id)),
                Ok(false) => {}
                Err(error) => {
                    return self.skipped.push(Skipped { path, reason: error.to_string() });
                }
            }
        }
        self.skipped.push(Skipped { path, reason: "it holds no table".into() });
    }

    fn search(&mut self, dir: &Path, depth: usize, visited: &mut BTreeSet<PathBuf>) {
        let entries = match fs::read_dir(dir) {
            Ok(entries) => entries.flatten().map(|entry| entry.path()),
            Err(error) => {
                return self.skipped.push(Skipped { path: dir.into(), reason: error.to_string() });
            }
        };
        let mut subdirs: Vec<PathBuf> = entries.filter(|path| may_be_directory(path)).collect();
        subdirs.sort();

        let count = subdirs.len();
        subdirs.retain(|path| !is_dropped(path));
        if subdirs.len() < count {
            let reason = "dropped tables in it are left out".into();
            self.skipped.push(Skipped { path: dir.into(), reason });
        }

        for path in subdirs {
            // The remains of dropped indexes in the recycle bin are named like partitions.
            if path.ends_with("recycle") {
                let reason = "the recycle bin holds dropped tables".into();
                self.skipped.push(Skipped { path, reason });
                continue;
            }
            match parse_partition_id(&path) {
                Some(id) => self.add(path, id, visited),
                None if depth < MAX_SEARCH_DEPTH => self.search(&path, depth + 1, visited),
                None => {}
            }
        }
    }
}
