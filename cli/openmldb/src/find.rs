//! Finds the directories of partitions below the paths that a user names.
//!
//! * Each is found once, also if the paths overlap.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use crate::PartitionId;

/// How far below a path data are looked for: cluster, tablet, root, partition.
const DEEPEST: usize = 3;

/// A directory that is left out.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Skipped {
    /// The directory.
    pub path: PathBuf,
    /// Why it is left out.
    pub reason: String,
}

/// Why there is no survey.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SurveyError {
    /// A directory cannot be read.
    #[error("cannot read {}", path.display())]
    Io {
        /// The directory.
        path: PathBuf,
        /// The reason.
        source: std::io::Error,
    },
}

#[derive(Default)]
pub(crate) struct FoundPartitions {
    /// The directories, with the numbers of table and partition.
    pub(crate) partitions: Vec<(PathBuf, PartitionId)>,
    pub(crate) skipped: Vec<Skipped>,
}

pub(crate) fn partitions(roots: &[PathBuf]) -> Result<FoundPartitions, SurveyError> {
    let mut found = FoundPartitions::default();
    let mut known = BTreeSet::new();
    for root in roots {
        let failed = |source| SurveyError::Io { path: root.clone(), source };
        let whole = fs::canonicalize(root).map_err(failed)?;
        match numbers(&whole) {
            Some(id) => found.add(root.clone(), id, &mut known),
            None => {
                fs::read_dir(&whole).map_err(failed)?;
                found.search(root, 0, &mut known);
            }
        }
    }
    Ok(found)
}

/// The numbers in `TID_PID`.
fn numbers(path: &Path) -> Option<PartitionId> {
    let (tid, pid) = path.file_name()?.to_str()?.split_once('_')?;
    let number =
        |text: &str| text.bytes().all(|b| b.is_ascii_digit()).then(|| text.parse().ok())?;
    Some(PartitionId::new(number(tid)?, number(pid)?))
}

/// Whether it is a dropped table, or a part of one: `TID_PID_TIME` or `TID_PID_binlog_TIME`.
fn is_dropped(path: &Path) -> bool {
    let name = path.file_name().and_then(|name| name.to_str()).unwrap_or("");
    let mut parts = name.split('_').filter(|part| *part != "binlog");
    let mut digits = || parts.next().is_some_and(|part| part.parse::<u64>().is_ok());
    digits() && digits() && digits()
}

impl FoundPartitions {
    fn add(&mut self, path: PathBuf, id: PartitionId, known: &mut BTreeSet<PathBuf>) {
        if fs::canonicalize(&path).is_ok_and(|whole| !known.insert(whole)) {
            return;
        }
        if ["table_meta.txt", "binlog", "snapshot"].iter().any(|name| path.join(name).exists()) {
            self.partitions.push((path, id));
        } else {
            self.skipped.push(Skipped { path, reason: "it holds no table".into() });
        }
    }

    fn search(&mut self, dir: &Path, depth: usize, known: &mut BTreeSet<PathBuf>) {
        let entries = match fs::read_dir(dir) {
            Ok(entries) => entries.flatten().map(|entry| entry.path()),
            Err(error) => {
                return self.skipped.push(Skipped { path: dir.into(), reason: error.to_string() });
            }
        };
        let mut inner: Vec<PathBuf> = entries.filter(|path| path.is_dir()).collect();
        inner.sort();
        let count = inner.len();
        inner.retain(|path| !is_dropped(path));
        if inner.len() < count {
            let reason = "dropped tables in it are left out".into();
            self.skipped.push(Skipped { path: dir.into(), reason });
        }
        for path in inner {
            // What is left of dropped indexes has the names of partitions.
            if path.ends_with("recycle") {
                let reason = "the recycle bin holds dropped tables".into();
                self.skipped.push(Skipped { path, reason });
                continue;
            }
            match numbers(&path) {
                Some(id) => self.add(path, id, known),
                None if depth < DEEPEST => self.search(&path, depth + 1, known),
                None => {}
            }
        }
    }
}
