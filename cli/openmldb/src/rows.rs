//! The rows of one partition, from the files of one copy.
//!
//! * A row is what was put under the first index and is not deleted there. Expired rows come out as well.
//! * The binlog is read twice: first for the deletes, then for the rows. Memory does not grow with the number of
//!   rows.
//! * Rows that are lost are told as [`Problem`]s, and reading goes on.

use std::collections::VecDeque;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;

use crate::deletes::{Deletes, MOST};
use crate::files::Files;
use crate::log::{Log, Place};
pub use crate::problem::{Lost, Problem};
use crate::record::{self, Record};
pub use crate::row::{Row, RowError, Value, width};
use crate::shape::Shape;
use crate::survey::{Copy, Table};

/// Why a partition cannot be read at all.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ReadError {
    /// What [`Table::unsupported`] says.
    #[error("table {0} cannot be read: {1}")]
    Unsupported(String, String),
}

/// The rows of a partition in the order in which they were put.
pub struct Rows {
    log: Log,
    shape: Arc<Shape>,
    /// The last entry that the snapshot covers.
    offset: u64,
    deletes: Deletes,
    /// Of each put, whether earlier deletes hit it. They are applied in several runs if there are very many.
    gone: Vec<u64>,
    puts: usize,
    /// Whether rows may be missing from the snapshot for a reason that is not known here: they have expired, or a delete
    /// without a key has removed them under all indexes. Otherwise such rows show that `MANIFEST` is wrong.
    trusts_snapshot: bool,
    /// Whether it was told that `MANIFEST` is wrong.
    told: bool,
    /// The last rows that cannot be read, for the same reason.
    unread: Option<(Lost, RowError)>,
    /// What comes out next.
    held: VecDeque<Result<Row, Problem>>,
}

/// The rows of a partition in the order in which they were put.
///
/// # Errors
/// [`ReadError::Unsupported`]
pub fn rows(table: &Table, copy: &Copy) -> Result<Rows, ReadError> {
    match &table.unsupported {
        Some(why) => {
            Err(ReadError::Unsupported(format!("{}.{}", table.db, table.name), why.clone()))
        }
        None => {
            let mut rows = open(table, &copy.dir, copy.pid, MOST);
            let behind = copy.problems.iter().filter(|p| matches!(p, Problem::Behind { .. }));
            rows.log.tell(behind.cloned());
            Ok(rows)
        }
    }
}

/// Reads the rows of the replica in `dir`, holding at most `most` deletes in memory. [`rows`] uses a default limit.
pub fn open(table: &Table, dir: &Path, pid: u32, most: usize) -> Rows {
    let files = Arc::new(Files::find(dir, pid));
    let shape = Arc::new(Shape::new(table));
    let (mut deletes, mut gone) = (Deletes::new(most), Vec::new());
    let is_keyless = |(bytes, place): (Bytes, Place)| {
        place == Place::Covered
            && record::is_delete(&bytes)
            && Record::parse(&bytes).is_some_and(|record| !record.keyed)
    };
    let covered = Log::binlog(Arc::clone(&files)).flatten();
    let mut covered = covered.take_while(|(_, place)| *place != Place::Binlog);
    let trusts = !shape.forever || covered.any(is_keyless);
    for (bytes, _) in Log::binlog(Arc::clone(&files)).flatten() {
        if !record::is_delete(&bytes) {
            continue;
        }
        let Some(record) = Record::parse(&bytes) else { continue };
        if !shape.delete(&record, &mut deletes) {
            let full = std::mem::replace(&mut deletes, Deletes::new(most));
            let mut rows = Rows::new(&files, &shape, full, gone, trusts);
            rows.mark();
            gone = rows.gone;
        }
    }
    Rows::new(&files, &shape, deletes, gone, trusts)
}

/// The entries of the rows, which a new snapshot would have.
pub fn standing(table: &Table, dir: &Path, pid: u32) -> impl Iterator<Item = Bytes> {
    let mut rows = open(table, dir, pid, MOST);
    std::iter::from_fn(move || {
        loop {
            if let Ok((bytes, place)) = rows.log.next()?
                && let Fate::Stands(_) = rows.fate(&bytes, place)
            {
                return Some(bytes);
            }
        }
    })
}

impl Rows {
    /// Returns whether the deletes exceeded the limit of [`open`], so that they were applied in several passes.
    pub fn needed_several_passes(&self) -> bool {
        !self.gone.is_empty()
    }

    fn new(
        files: &Arc<Files>,
        shape: &Arc<Shape>,
        mut deletes: Deletes,
        gone: Vec<u64>,
        trusts_snapshot: bool,
    ) -> Self {
        deletes.finish();
        let (log, shape, offset) = (Log::new(Arc::clone(files)), Arc::clone(shape), files.offset());
        let (unread, held) = (None, VecDeque::new());
        Self {
            log,
            shape,
            offset,
            deletes,
            gone,
            puts: 0,
            trusts_snapshot,
            told: false,
            unread,
            held,
        }
    }

    /// Applies the deletes to all rows.
    fn mark(&mut self) {
        while let Some(found) = self.log.next() {
            let Ok((bytes, place)) = found else { continue };
            if let Fate::Gone = self.fate(&bytes, place) {
                let put = self.puts - 1;
                if self.gone.len() <= put / 64 {
                    self.gone.resize(put / 64 + 1, 0);
                }
                self.gone[put / 64] |= 1 << (put % 64);
            }
        }
    }

    /// Many rows may be lost for the same reason, which is told once.
    fn lost(&mut self, log_index: u64, why: RowError) {
        match &mut self.unread {
            Some((lost, reason)) if *reason == why => lost.last = Some(log_index),
            _ => {
                self.tell_unread();
                self.unread = Some((Lost::new(log_index, log_index), why));
            }
        }
    }

    fn tell_unread(&mut self) {
        let problem = self.unread.take().map(|(lost, why)| Err(self.log.rows_problem(lost, why)));
        self.held.extend(problem);
    }

    fn fate(&mut self, bytes: &Bytes, place: Place) -> Fate {
        let Some(record) = Record::parse(bytes) else {
            let log_index = record::log_index(bytes).unwrap_or(0);
            return Fate::Lost(log_index, RowError::Entry);
        };
        let Some(key) = self.shape.key(&record).filter(|_| !record.delete) else {
            return Fate::Other;
        };
        if place == Place::Covered && self.trusts_snapshot {
            return Fate::Other;
        }
        let put = self.puts;
        self.puts += 1;
        if self.gone.get(put / 64).is_some_and(|bits| bits >> (put % 64) & 1 == 1) {
            return Fate::Gone;
        }
        let log_index = record.log_index;
        // The snapshot is as of its last entry: no delete up to there counts.
        let since = if place == Place::Snapshot { self.offset.max(log_index) } else { log_index };
        match self.shape.row(bytes, &record) {
            Ok(row) if self.deletes.hits(key, || self.shape.time(&row), since) => Fate::Gone,
            Ok(row) => Fate::Stands(row),
            Err(_) if self.deletes.hits(key, || record.time.unwrap_or(0), since) => Fate::Gone,
            Err(why) => Fate::Lost(log_index, why),
        }
    }
}

/// What an entry means for the rows.
enum Fate {
    /// It puts nothing under the first index.
    Other,
    Gone,
    Stands(Row),
    Lost(u64, RowError),
}

impl Iterator for Rows {
    type Item = Result<Row, Problem>;

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            if let Some(held) = self.held.pop_front() {
                return Some(held);
            }
            let next = match self.log.next() {
                Some(Ok((bytes, place))) => match self.fate(&bytes, place) {
                    Fate::Other | Fate::Gone => continue,
                    Fate::Lost(log_index, why) => {
                        self.lost(log_index, why);
                        continue;
                    }
                    Fate::Stands(row) => {
                        if place == Place::Covered && !self.told {
                            self.told = true;
                            let why = format!(
                                "that lacks entry {}, which was never deleted",
                                row.log_index
                            );
                            self.held.push_back(Err(self.log.wrong_offset(why)));
                        }
                        Some(Ok(row))
                    }
                },
                Some(Err(problem)) => Some(Err(problem)),
                None => None,
            };
            if self.unread.is_none() && self.held.is_empty() {
                return next;
            }
            self.tell_unread();
            self.held.extend(next);
        }
    }
}
