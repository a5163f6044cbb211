//! Writes the memtables of a store to sorted runs.
//!
//! 1. [`Store::trim_memtable_keys`] drops the rows that count as removed.
//! 2. [`Store::flush`] produces a run for each memtable that has rows, and [`RunFile::write`] makes it durable.
//! 3. [`stage`](crate::snapshot::manifest::stage) writes the manifest, and
//!    [`publish`](crate::snapshot::SnapshotFile::publish) activates it. Until then, the previous snapshot stays active.

use std::io::{self, Write};

use stela_storage::log::Log;
use stela_types::level::Level;

use crate::memtable::table::Memtable;
use crate::rows::run_writer::write_run;
use crate::rows::values::ValueFiles;
use crate::snapshot::{IndexRuns, Layer, RunFile};
use crate::store::Store;
use crate::store::key_count::count_new_keys;

/// Writes one run, whose content `fill` produces, and opens it.
pub type CreateRun<'a> =
    dyn FnMut(&mut dyn FnMut(&mut dyn Write) -> io::Result<()>) -> io::Result<RunFile> + 'a;

impl Store {
    /// Writes each memtable to a new run, and returns the resulting runs of each index. Runs without live rows are
    /// dropped. The newest runs are merged into the new one as long as they total at most `max_merged_bytes`.
    ///
    /// # Errors
    /// Fails on an I/O error, or if rows cannot be [read](crate::rows::error::ReadError::is_cause_of).
    pub fn flush(
        &self,
        log: &Log,
        level: Level,
        max_merged_bytes: u64,
        create_run: &mut CreateRun<'_>,
    ) -> io::Result<Vec<IndexRuns>> {
        let indexes = self.memtables.iter().zip(&self.runs);
        indexes
            .map(|(memtable, runs)| {
                self.flush_index(log, level, memtable, runs, max_merged_bytes, create_run)
            })
            .collect()
    }

    /// Writes one memtable to a run, unless it is empty, and returns the resulting runs of its index.
    fn flush_index(
        &self,
        log: &Log,
        level: Level,
        memtable: &Memtable,
        runs: &IndexRuns,
        max_merged_bytes: u64,
        create_run: &mut CreateRun<'_>,
    ) -> io::Result<IndexRuns> {
        let mut layers = runs.layers().to_vec();
        layers.retain(|layer| layer.live_rows() > 0);
        if memtable.rows() == 0 {
            return Ok(IndexRuns::new(layers, runs.keys));
        }

        let new_keys = count_new_keys(memtable.iter_from(b"").map(|(key, _)| key), runs)?;

        // The new run absorbs the newest runs, so that small ones do not accumulate.
        let merged_runs = count_runs_within(&layers, max_merged_bytes);

        let pointers = memtable.iter_from(b"").flat_map(|(_, list)| list.iter_from(0));
        let values =
            ValueFiles::new(log, self.snapshot.as_ref(), pointers.map(|pointer| pointer.position));
        let file = create_run(&mut |sink| {
            write_run(sink, &self.table, level, Some((memtable, &values)), &layers[..merged_runs])
        })?;

        layers.splice(..merged_runs, [Layer::new(file)]);
        Ok(IndexRuns::new(layers, runs.keys + new_keys))
    }

    /// Returns the approximate size of the runs that a flush writes if the rows cannot be compressed.
    #[must_use]
    pub fn max_flush_bytes(&self) -> u64 {
        let unflushed =
            if self.has_full_snapshot() { self.disk() } else { self.bytes_since_snapshot };
        unflushed.saturating_mul(self.table.indexes.len() as u64)
    }

    /// Empties the memtables and continues with `runs`, which a [flush](Self::flush) of this store has just returned.
    pub fn adopt_flushed_runs(&mut self, runs: Vec<IndexRuns>) {
        debug_assert_eq!(runs.len(), self.memtables.len(), "every index must have been flushed");

        self.memtables.fill_with(Memtable::default);
        self.runs = runs.into();
        self.same_time_rows = None;
    }
}

/// Returns how many of the newest runs total at most `max_bytes`.
fn count_runs_within(layers: &[Layer], max_bytes: u64) -> usize {
    let mut total_bytes = 0;
    for (i, layer) in layers.iter().enumerate() {
        total_bytes += layer.file.file().bytes();
        if total_bytes > max_bytes {
            return i;
        }
    }
    layers.len()
}
