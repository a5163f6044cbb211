//! Reads the rows of a partition from the files of one replica.
//!
//! * A row is a put in the first index that has not been deleted there. Expired rows are included.
//! * The binlog is read twice: first for the deletes, then for the rows. Memory does not grow with the number of rows.
//! * Lost rows are reported as [`Problem`]s, and reading continues.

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

/// The reason why a partition cannot be read at all.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ReadError {
    /// The table is unsupported, for the reason in [`Table::unsupported`].
    #[error("table {0} cannot be read: {1}")]
    Unsupported(String, String),
}

/// An iterator over the rows of a partition, in insertion order.
pub struct Rows {
    log: Log,
    shape: Arc<Shape>,
    /// The last entry that the snapshot covers.
    offset: u64,
    deletes: Deletes,
    /// A bitmap of the puts that were deleted in earlier passes. Several passes are needed if there are very many
    /// deletes.
    gone: Vec<u64>,
    puts: usize,
    /// Whether rows may legitimately be missing from the snapshot, because they expired or a delete without a key
    /// removed them from all indexes. Otherwise, missing rows prove that `MANIFEST` is wrong.
    trusts_snapshot: bool,
    /// Whether the wrong `MANIFEST` has been reported.
    told: bool,
    /// The current run of rows that failed to decode with the same error.
    unread: Option<(Lost, RowError)>,
    /// The items to return next.
    held: VecDeque<Result<Row, Problem>>,
}

/// Returns the rows of a partition in insertion order.
///
/// # Errors
/// Returns [`ReadError::Unsupported`] if the table is unsupported.
pub fn rows(table: &Table, replica: &Copy) -> Result<Rows, ReadError> {
    match &table.unsupported {
        Some(why) => {
            Err(ReadError::Unsupported(format!("{}.{}", table.db, table.name), why.clone()))
        }
        None => {
            let mut rows = open(table, &replica.dir, replica.pid, MOST);
            let behind = replica.problems.iter().filter(|p| matches!(p, Problem::Behind { .. }));
            rows.log.tell(behind.cloned());
            Ok(rows)
        }
    }
}

/// Reads the rows of the replica in `dir`, holding at most `max_deletes` deletes in memory. [`rows`] uses a default
/// limit.
pub fn open(table: &Table, dir: &Path, pid: u32, max_deletes: usize) -> Rows {
    let files = Arc::new(Files::find(dir, pid));
    let shape = Arc::new(Shape::new(table));
    let (mut deletes, mut deleted_puts) = (Deletes::new(max_deletes), Vec::new());
    let is_keyless = |(bytes, source): (Bytes, Place)| {
        source == Place::Covered
            && record::is_delete(&bytes)
            && Record::parse(&bytes).is_some_and(|record| !record.keyed)
    };
    let covered = Log::binlog(Arc::clone(&files)).flatten();
    let mut covered = covered.take_while(|(_, source)| *source != Place::Binlog);
    let trusts = !shape.forever || covered.any(is_keyless);
    for (bytes, _) in Log::binlog(Arc::clone(&files)).flatten() {
        if !record::is_delete(&bytes) {
            continue;
        }
        let Some(record) = Record::parse(&bytes) else { continue };
        if !shape.delete(&record, &mut deletes) {
            let full = std::mem::replace(&mut deletes, Deletes::new(max_deletes));
            let mut rows = Rows::new(&files, &shape, full, deleted_puts, trusts);
            rows.mark();
            deleted_puts = rows.gone;
        }
    }
    Rows::new(&files, &shape, deletes, deleted_puts, trusts)
}

/// Returns the entries of the live rows, which a new snapshot would contain.
pub fn standing(table: &Table, dir: &Path, pid: u32) -> impl Iterator<Item = Bytes> {
    let mut rows = open(table, dir, pid, MOST);
    std::iter::from_fn(move || {
        loop {
            if let Ok((bytes, source)) = rows.log.next()?
                && let Fate::Stands(_) = rows.fate(&bytes, source)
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
        deleted_puts: Vec<u64>,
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
            gone: deleted_puts,
            puts: 0,
            trusts_snapshot,
            told: false,
            unread,
            held,
        }
    }

    /// Runs one pass that records which puts the current deletes remove.
    fn mark(&mut self) {
        while let Some(found) = self.log.next() {
            let Ok((bytes, source)) = found else { continue };
            if let Fate::Gone = self.fate(&bytes, source) {
                let put = self.puts - 1;
                if self.gone.len() <= put / 64 {
                    self.gone.resize(put / 64 + 1, 0);
                }
                self.gone[put / 64] |= 1 << (put % 64);
            }
        }
    }

    /// Records an undecodable row. A run of rows with the same error is reported once.
    fn lost(&mut self, log_index: u64, error: RowError) {
        match &mut self.unread {
            Some((lost, reason)) if *reason == error => lost.last = Some(log_index),
            _ => {
                self.tell_unread();
                self.unread = Some((Lost::new(log_index, log_index), error));
            }
        }
    }

    fn tell_unread(&mut self) {
        let problem = self.unread.take().map(|(lost, why)| Err(self.log.rows_problem(lost, why)));
        self.held.extend(problem);
    }

    fn fate(&mut self, bytes: &Bytes, source: Place) -> Fate {
        let Some(record) = Record::parse(bytes) else {
            let log_index = record::log_index(bytes).unwrap_or(0);
            return Fate::Lost(log_index, RowError::Entry);
        };
        let Some(key) = self.shape.key(&record).filter(|_| !record.delete) else {
            return Fate::Other;
        };
        if source == Place::Covered && self.trusts_snapshot {
            return Fate::Other;
        }
        let put = self.puts;
        self.puts += 1;
        if self.gone.get(put / 64).is_some_and(|bits| bits >> (put % 64) & 1 == 1) {
            return Fate::Gone;
        }
        let log_index = record.log_index;
        // The snapshot already reflects all deletes up to its offset, so only later ones apply.
        let since = if source == Place::Snapshot { self.offset.max(log_index) } else { log_index };
        match self.shape.row(bytes, &record) {
            Ok(row) if self.deletes.hits(key, || self.shape.time(&row), since) => Fate::Gone,
            Ok(row) => Fate::Stands(row),
            Err(_) if self.deletes.hits(key, || record.time.unwrap_or(0), since) => Fate::Gone,
            Err(why) => Fate::Lost(log_index, why),
        }
    }
}

/// The effect of an entry on the rows.
enum Fate {
    /// The entry puts no row in the first index.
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
                Some(Ok((bytes, source))) => match self.fate(&bytes, source) {
                    Fate::Other | Fate::Gone => continue,
                    Fate::Lost(log_index, why) => {
                        self.lost(log_index, why);
                        continue;
                    }
                    Fate::Stands(row) => {
                        if source == Place::Covered && !self.told {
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
