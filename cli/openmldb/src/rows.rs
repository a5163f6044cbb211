//! Reads the rows of a partition from the files of one replica.
//!
//! * A row is a put in the first index that has not been deleted there. Expired rows are included.
//! * The binlog is read twice: first for the deletes, then for the rows. Memory does not grow with the number of rows.
//! * Lost rows are reported as [`Problem`]s, and reading continues.
//!
//! A binlog entry is *covered* if `MANIFEST` says that the snapshot reaches it, but it comes after the last entry that
//! the snapshot contains. Either its row was deleted or had expired when the snapshot was made, or `MANIFEST` is wrong.

use std::collections::VecDeque;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;

use crate::deletes::{DeleteSet, MAX_DELETES};
use crate::files::ReplicaFiles;
use crate::log::{EntrySource, LogReader};
pub use crate::problem::{LostRange, Problem};
use crate::record::{self, Record};
pub use crate::row::{Row, RowError, Value, offset_width};
use crate::row_decoder::RowDecoder;
use crate::survey::{ReplicaSummary, Table};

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
    log: LogReader,
    decoder: Arc<RowDecoder>,
    /// The last entry that the snapshot covers.
    offset: u64,
    deletes: DeleteSet,
    /// A bitmap of the puts that were deleted in earlier passes. Several passes are needed if there are very many
    /// deletes.
    deleted_puts: Vec<u64>,
    /// The number of puts seen in this pass, which is the position of the next one in `deleted_puts`.
    puts: usize,
    /// Whether rows may legitimately be missing from the snapshot, because they expired or a delete without a key
    /// removed them from all indexes. Otherwise, missing rows prove that `MANIFEST` is wrong.
    trusts_snapshot: bool,
    /// Whether the wrong `MANIFEST` has been reported.
    reported_manifest: bool,
    /// The current sequence of rows that failed to decode with the same error.
    undecodable: Option<(LostRange, RowError)>,
    /// The items to return next.
    pending: VecDeque<Result<Row, Problem>>,
}

/// Returns the rows of a partition in insertion order.
///
/// # Errors
/// Returns [`ReadError::Unsupported`] if the table is unsupported.
pub fn rows(table: &Table, replica: &ReplicaSummary) -> Result<Rows, ReadError> {
    match &table.unsupported {
        Some(reason) => {
            Err(ReadError::Unsupported(format!("{}.{}", table.db, table.name), reason.clone()))
        }
        None => {
            let mut rows = open(table, &replica.dir, replica.pid, MAX_DELETES);
            let behind =
                replica.problems.iter().filter(|problem| matches!(problem, Problem::Behind { .. }));
            rows.log.add_problems(behind.cloned());
            Ok(rows)
        }
    }
}

/// Reads the rows of the replica in `dir`, holding at most `max_deletes` deletes in memory. [`rows`] uses a default
/// limit.
pub fn open(table: &Table, dir: &Path, pid: u32, max_deletes: usize) -> Rows {
    let files = Arc::new(ReplicaFiles::find(dir, pid));
    let decoder = Arc::new(RowDecoder::new(table));

    // Expiry and deletes without a key can explain rows that the snapshot lacks.
    let is_keyless = |(bytes, source): (Bytes, EntrySource)| {
        source == EntrySource::Covered
            && record::is_delete(&bytes)
            && Record::parse(&bytes).is_some_and(|record| !record.keyed)
    };
    let covered = LogReader::binlog_only(Arc::clone(&files)).flatten();
    let mut covered = covered.take_while(|(_, source)| *source != EntrySource::Binlog);
    let trusts_snapshot = !decoder.forever || covered.any(is_keyless);

    // Whenever the set is full, an extra pass reduces it to a bitmap of the deleted puts.
    let mut deletes = DeleteSet::new(max_deletes);
    let mut deleted_puts = Vec::new();
    for (bytes, _) in LogReader::binlog_only(Arc::clone(&files)).flatten() {
        if !record::is_delete(&bytes) {
            continue;
        }
        let Some(record) = Record::parse(&bytes) else { continue };
        if !decoder.collect_delete(&record, &mut deletes) {
            let full_set = std::mem::replace(&mut deletes, DeleteSet::new(max_deletes));
            let mut rows = Rows::new(&files, &decoder, full_set, deleted_puts, trusts_snapshot);
            rows.mark_deleted_puts();
            deleted_puts = rows.deleted_puts;
        }
    }

    Rows::new(&files, &decoder, deletes, deleted_puts, trusts_snapshot)
}

/// Returns the entries of the live rows, which a new snapshot would contain.
pub fn live_entries(table: &Table, dir: &Path, pid: u32) -> impl Iterator<Item = Bytes> {
    let mut rows = open(table, dir, pid, MAX_DELETES);
    std::iter::from_fn(move || {
        loop {
            if let Ok((bytes, source)) = rows.log.next()?
                && let EntryEffect::Live(_) = rows.classify(&bytes, source)
            {
                return Some(bytes);
            }
        }
    })
}

impl Rows {
    /// Returns whether the deletes exceeded the limit of [`open`], so that they were applied in several passes.
    pub fn needed_several_passes(&self) -> bool {
        !self.deleted_puts.is_empty()
    }

    fn new(
        files: &Arc<ReplicaFiles>,
        decoder: &Arc<RowDecoder>,
        mut deletes: DeleteSet,
        deleted_puts: Vec<u64>,
        trusts_snapshot: bool,
    ) -> Self {
        deletes.finish();
        Self {
            log: LogReader::new(Arc::clone(files)),
            decoder: Arc::clone(decoder),
            offset: files.snapshot_offset(),
            deletes,
            deleted_puts,
            puts: 0,
            trusts_snapshot,
            reported_manifest: false,
            undecodable: None,
            pending: VecDeque::new(),
        }
    }

    /// Runs one pass that records which puts the current deletes remove.
    fn mark_deleted_puts(&mut self) {
        while let Some(entry) = self.log.next() {
            let Ok((bytes, source)) = entry else { continue };
            if let EntryEffect::Deleted = self.classify(&bytes, source) {
                let put = self.puts - 1;
                if self.deleted_puts.len() <= put / 64 {
                    self.deleted_puts.resize(put / 64 + 1, 0);
                }
                self.deleted_puts[put / 64] |= 1 << (put % 64);
            }
        }
    }

    /// Records an undecodable row. Consecutive rows with the same error are reported once.
    fn note_undecodable(&mut self, log_index: u64, error: RowError) {
        match &mut self.undecodable {
            Some((lost, reason)) if *reason == error => lost.last = Some(log_index),
            _ => {
                self.report_undecodable();
                self.undecodable = Some((LostRange::new(log_index, log_index), error));
            }
        }
    }

    fn report_undecodable(&mut self) {
        if let Some((lost, reason)) = self.undecodable.take() {
            self.pending.push_back(Err(self.log.rows_problem(lost, reason)));
        }
    }

    fn classify(&mut self, bytes: &Bytes, source: EntrySource) -> EntryEffect {
        let Some(record) = Record::parse(bytes) else {
            let log_index = record::log_index(bytes).unwrap_or(0);
            return EntryEffect::Lost(log_index, RowError::Entry);
        };
        let Some(key) = self.decoder.key(&record).filter(|_| !record.delete) else {
            return EntryEffect::Other;
        };
        if source == EntrySource::Covered && self.trusts_snapshot {
            return EntryEffect::Other;
        }

        // Every pass numbers the puts in the same way, so the bitmap of earlier passes applies.
        let put = self.puts;
        self.puts += 1;
        if self.deleted_puts.get(put / 64).is_some_and(|bits| bits >> (put % 64) & 1 == 1) {
            return EntryEffect::Deleted;
        }

        let log_index = record.log_index;
        // The snapshot already reflects all deletes up to its offset, so only later ones apply.
        let since =
            if source == EntrySource::Snapshot { self.offset.max(log_index) } else { log_index };
        match self.decoder.row(bytes, &record) {
            Ok(row) if self.deletes.is_deleted(key, || self.decoder.time(&row), since) => {
                EntryEffect::Deleted
            }
            Ok(row) => EntryEffect::Live(row),
            // An undecodable row is no loss if it was deleted. Its insertion time stands in for its time column.
            Err(_) if self.deletes.is_deleted(key, || record.time.unwrap_or(0), since) => {
                EntryEffect::Deleted
            }
            Err(reason) => EntryEffect::Lost(log_index, reason),
        }
    }
}

/// The effect of an entry on the rows.
enum EntryEffect {
    /// The entry puts no row in the first index.
    Other,
    Deleted,
    Live(Row),
    /// The entry with this log index cannot be decoded.
    Lost(u64, RowError),
}

impl Iterator for Rows {
    type Item = Result<Row, Problem>;

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            if let Some(item) = self.pending.pop_front() {
                return Some(item);
            }

            let next = match self.log.next() {
                Some(Ok((bytes, source))) => match self.classify(&bytes, source) {
                    EntryEffect::Other | EntryEffect::Deleted => continue,
                    EntryEffect::Lost(log_index, reason) => {
                        self.note_undecodable(log_index, reason);
                        continue;
                    }
                    EntryEffect::Live(row) => {
                        if source == EntrySource::Covered && !self.reported_manifest {
                            self.reported_manifest = true;
                            let reason = format!(
                                "that lacks entry {}, which was never deleted",
                                row.log_index
                            );
                            self.pending.push_back(Err(self.log.offset_problem(reason)));
                        }
                        Some(Ok(row))
                    }
                },
                Some(Err(problem)) => Some(Err(problem)),
                None => None,
            };

            // Problems that were found earlier are returned before this item.
            if self.undecodable.is_none() && self.pending.is_empty() {
                return next;
            }
            self.report_undecodable();
            self.pending.extend(next);
        }
    }
}
