//! Writes the files of a snapshot at format level 4: the new runs, and then the manifest that lists them.

use std::cell::Cell;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use stela_engine::snapshot::manifest::{self, MAX_RUNS};
use stela_engine::snapshot::{Header, IndexRuns, RunFile, Snapshot, files, new_run_id};
use stela_engine::store::Store;

use super::snapshot::SnapshotError;
use super::snapshot_priority::MustStop;
use crate::background::Maintenance;

/// A flush checks whether it may continue whenever it has written this many bytes.
const CHECK_INTERVAL_BYTES: usize = 1 << 20;
/// The approximate maximum number of slices of a flush. Each adds a run, and too many runs slow down writers.
const MAX_SLICES: u64 = 8;

impl Maintenance {
    /// Returns the size at which a flush of a replica writes the rows that it has rebuilt so far, or `None` if it must
    /// write them all at once. Slices include rows that later entries delete, so they need more disk space.
    pub(crate) fn flush_slice_bytes(&self, store: &Store, free_bytes: u64) -> Option<u64> {
        let fits =
            store.max_flush_bytes() < free_bytes.saturating_sub(self.node.config.disk_reserve);
        fits.then(|| {
            self.node.config.runs.flush_slice_bytes.max(store.memtable_bytes() / MAX_SLICES)
        })
    }

    /// Writes the memtables of `store` to runs in `dir`, and returns the resulting runs. The path of every new file is
    /// added to `created`, even after a failure. The flush fails as soon as it must stop.
    pub(crate) fn flush_store(
        &self,
        store: &Store,
        dir: &Path,
        max_merged_bytes: u64,
        created: &mut Vec<PathBuf>,
        must_stop: MustStop<'_>,
    ) -> io::Result<Vec<IndexRuns>> {
        // The count begins at the interval, so that the first write is checked too.
        let check = self.write_check(|| self.flush_space_left());
        let unchecked_bytes = Cell::new(CHECK_INTERVAL_BYTES);
        let on_write = |bytes: usize| {
            if must_stop() {
                return Err(io::Error::other("the flush has stopped to change its priority"));
            }

            unchecked_bytes.set(unchecked_bytes.get() + bytes);
            if unchecked_bytes.get() < CHECK_INTERVAL_BYTES {
                return Ok(());
            }
            unchecked_bytes.set(0);
            check()
        };

        store.flush(&self.node.log, self.node.level(), max_merged_bytes, &mut |fill| {
            let id = new_run_id();
            let path = files::run(dir, id);
            created.push(path.clone());
            self.write_run(&path, id, &on_write, fill)
        })
    }

    /// Returns how many more bytes a flush may write. It may use most of the disk reserve, because it shortens the log
    /// and makes removals durable.
    pub(crate) fn flush_space_left(&self) -> u64 {
        self.node.free_disk_bytes().saturating_sub(self.node.config.disk_reserve / 4)
    }

    /// Returns a function that fails once the tablet is stopping, or `space_left` returns 0.
    pub(crate) fn write_check(&self, space_left: impl Fn() -> u64) -> impl Fn() -> io::Result<()> {
        move || {
            self.check_not_stopping().map_err(io::Error::other)?;
            match space_left() {
                0 => Err(io::Error::new(io::ErrorKind::StorageFull, "it does not fit on the disk")),
                _ => Ok(()),
            }
        }
    }

    /// Writes a run, syncs it and reads it back from disk.
    pub(crate) fn write_run(
        &self,
        path: &Path,
        id: u64,
        on_write: &dyn Fn(usize) -> io::Result<()>,
        fill: &mut dyn FnMut(&mut dyn Write) -> io::Result<()>,
    ) -> io::Result<RunFile> {
        let run = RunFile::write(self.node.files.disk(), path, id, on_write, fill)?;
        self.budget.lock().spend(run.file().bytes());
        Ok(run)
    }

    /// Makes the names of the runs durable, and then writes their manifest to `path`, which activates it.
    pub(crate) fn write_manifest(
        &self,
        header: &Header,
        runs: Vec<IndexRuns>,
        path: &Path,
    ) -> Result<Snapshot, SnapshotError> {
        if runs.iter().any(|runs| runs.layers().len() > MAX_RUNS) {
            return Err(SnapshotError::Aborted("an index has too many runs, because merges fail"));
        }

        let file = manifest::stage(self.node.files.disk(), path, header, &runs)?;
        Ok(Snapshot::new(self.publish(file, path)?, runs))
    }
}
