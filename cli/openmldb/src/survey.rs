//! Which tables, partitions and copies there are in the directories of tablets.
//!
//! * Nothing is written, and [`survey`] reads only the beginnings and the ends of logs.
//! * What is left out is listed with the reason.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use crate::files::{self, Files};
use crate::find::{self, FoundPartitions};
use crate::gather;
use crate::history;
pub use crate::history::PassedOver;
use crate::log::Log;
use crate::meta::{Meta, MetaError};
use crate::problem::{Lost, Problem};
pub use crate::schema::{Column, Index, Kind, Ttl, TtlKind};

/// What the directories hold.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Survey {
    /// By database and name.
    pub tables: Vec<Table>,
    /// What holds no rows of users, or cannot be read.
    pub skipped: Vec<Skipped>,
    /// The numbers of the tables that no copy describes, so that their rows cannot be read.
    pub undescribed: Vec<u32>,
}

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

/// A table, as its partitions describe it.
#[derive(Clone, Debug, PartialEq)]
pub struct Table {
    /// The database. Tables from before there were databases have none.
    pub db: String,
    /// The name.
    pub name: String,
    /// The number of the table in its cluster.
    pub tid: u32,
    /// The columns; none: the table has only keys and values.
    pub columns: Vec<Column>,
    /// The names of the columns that have a default value.
    pub defaults: Vec<String>,
    /// How many columns there were when the table was created.
    pub first_columns: usize,
    /// The version of rows, and how many columns they have. Version 1 has the first ones.
    pub versions: Vec<(u8, usize)>,
    /// The indexes. Those that were dropped keep their places.
    pub indexes: Vec<Index>,
    /// Whether each value is compressed.
    pub compressed: bool,
    /// The number of partitions.
    pub partitions: u32,
    /// The number of copies of each partition when the table was created.
    pub replicas: u32,
    /// Why its rows cannot be read.
    pub unsupported: Option<String>,
    /// All partitions in their order, also those without any copy.
    pub parts: Vec<Part>,
    /// What the copies of `table_meta.txt` contradict each other in, and signs of damage in them: they have no
    /// checksums.
    pub differences: Vec<String>,
}

/// A partition.
#[derive(Clone, Debug, PartialEq)]
pub struct Part {
    /// Its number.
    pub pid: u32,
    /// Its copies; none: its rows are missing.
    pub copies: Vec<Copy>,
    /// The copy to read: the one with the latest history, of those that are not damaged at first sight.
    pub best: Option<usize>,
    /// The copy with the latest history, even if it is damaged.
    pub latest: Option<usize>,
    /// The copies that differ from the best one.
    pub passed_over: Vec<PassedOver>,
}

impl Part {
    /// Chooses another copy that is as far, if the best one is damaged and the other is not. Where there is such a choice,
    /// this reads whole logs.
    pub fn avoid_damage(&mut self) {
        let Some(best) = self.best.map(|at| &self.copies[at]) else { return };
        let is_as_far = |copy: &Copy| (copy.term, copy.last) == (best.term, best.last);
        let is_whole = |copy: &Copy| {
            Log::new(Files::find(&copy.dir, copy.pid).into()).all(|entry| entry.is_ok())
        };
        if best.problems.is_empty() && self.copies.iter().filter(|copy| is_as_far(copy)).count() > 1
        {
            self.best =
                self.copies.iter().position(|copy| is_as_far(copy) && is_whole(copy)).or(self.best);
        }
    }
}

/// A copy of a partition.
#[derive(Clone, Debug, PartialEq)]
pub struct Copy {
    /// Its directory.
    pub dir: PathBuf,
    /// The partition.
    pub pid: u32,
    /// The term of the last entry.
    pub term: u64,
    /// The log index of the last entry.
    pub last: u64,
    /// The size of its logs and its snapshot in bytes.
    pub bytes: u64,
    /// What shows at first sight. [`rows`](crate::rows::rows) tells it again, with all that shows while it reads.
    pub problems: Vec<Problem>,
    /// A sign that later entries may be missing, which a tablet that was killed or restarted leaves as well.
    pub odd_end: Option<OddEnd>,
}

impl Copy {
    /// The [fingerprint](crate::entry::Entry::fingerprint) of the last entry, unless a snapshot has dropped that entry.
    #[must_use]
    pub fn last_fingerprint(&self) -> Option<u64> {
        Files::find(&self.dir, self.pid).entry_at(self.last).map(|entry| entry.fingerprint)
    }
}

/// What is odd about the end of a binlog.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct OddEnd {
    /// What it is, with the file.
    pub text: String,
    /// An entry has begun and cannot be read, or a snapshot lacks its folder of binlogs. Otherwise nothing may be missing at all.
    pub is_torn: bool,
}

/// Looks at the data roots of tablets, at directories that contain some, or at single partitions.
///
/// # Errors
/// [`SurveyError::Io`]: one of the paths cannot be read.
pub fn survey(roots: &[PathBuf]) -> Result<Survey, SurveyError> {
    let FoundPartitions { partitions, mut skipped } = find::partitions(roots)?;
    let mut tables: BTreeMap<u32, Vec<gather::Told>> = BTreeMap::new();
    for (path, tid, pid) in partitions {
        let file = path.join("table_meta.txt");
        let meta = read_meta(&file)
            .map_err(|error| skipped.push(Skipped { path: file, reason: error.to_string() }))
            .ok();
        let system = ["__INTERNAL_DB", "INFORMATION_SCHEMA", "__PRE_AGG_DB"];
        let reason = match &meta {
            Some(meta) if system.contains(&meta.db.as_str()) => {
                format!("the database {} holds no data of users", meta.db)
            }
            Some(meta) if meta.derived => "it holds aggregations of another table".into(),
            _ => {
                tables.entry(tid).or_default().push((path, pid, meta));
                continue;
            }
        };
        skipped.push(Skipped { path, reason });
    }
    let undescribed =
        tables.iter().filter(|(_, copies)| copies.iter().all(|(.., meta)| meta.is_none()));
    let undescribed = undescribed.map(|(tid, _)| *tid).collect();
    // Numbers of tables only grow, so of two with one name the first was dropped while its tablet was away.
    let mut found = BTreeMap::new();
    for (tid, copies) in tables {
        for copies in gather::separate(copies) {
            let Some(table) = gather::table(tid, &copies, &mut skipped) else { continue };
            let Some(old) = found.insert((table.db.clone(), table.name.clone()), table) else {
                continue;
            };
            let reason = format!(
                "table {} was dropped and created again as number {tid}; to read number {}, name only its directories",
                old.name, old.tid
            );
            let dirs = old.parts.into_iter().flat_map(|part| part.copies);
            skipped.extend(dirs.map(|copy| Skipped { path: copy.dir, reason: reason.clone() }));
        }
    }
    Ok(Survey { tables: found.into_values().collect(), skipped, undescribed })
}

fn read_meta(file: &Path) -> Result<Meta, MetaError> {
    Meta::parse(&files::read(file)?.ok_or(MetaError::Missing)?)
}

pub(crate) fn copy(dir: &Path, pid: u32) -> Copy {
    let files = Files::find(dir, pid);
    let (term, last) = files.last();
    let bytes = files.binlogs.iter().chain(&files.snapshot).map(|file| file.len).sum();
    let gap = files.gap();
    Copy {
        dir: dir.into(),
        pid,
        term,
        last,
        bytes,
        odd_end: files.odd_end(),
        problems: files.problems.into_iter().chain(gap).collect(),
    }
}

pub(crate) fn part(pid: u32, mut copies: Vec<Copy>) -> Part {
    let first = history::latest(&copies, 0..copies.len());
    // What is left of a damaged copy is more than an empty one has.
    let is_whole = |at: &usize| copies[*at].problems.is_empty() && copies[*at].last > 0;
    let whole = || history::latest(&copies, (0..copies.len()).filter(is_whole));
    let best = first.filter(is_whole).or_else(whole).or(first);
    let passed_over = first
        .filter(|_| first == best)
        .map(|at| history::passed_over(&copies, &copies[at]))
        .unwrap_or_default();
    if let (Some(first), Some(best)) = (first, best)
        && (copies[best].term, copies[best].last) != (copies[first].term, copies[first].last)
    {
        let (dir, other) = (copies[best].dir.clone(), copies[first].dir.clone());
        // After a change of leader, a longer log may still have other entries in the end.
        let last = copies[first].last;
        let lost = Lost::new(last.min(copies[best].last + 1), last);
        copies[best].problems.push(Problem::Behind { pid, dir, other, lost });
    }
    Part { pid, copies, best, latest: first, passed_over }
}
