//! The file of a sorted run: a [`checksummed_file`] whose body is a [run](stela_runs) and whose header is `null`.
//!
//! Reads rely on the run's own checksums. The checksums of the file serve scrubs, transfers and backups.

use std::io;
use std::ops::Range;
use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use stela_runs::{DiskAccess, RowBuffer, Run, RunBytes, RunError};
use stela_storage::fs::{self, Disk};
use stela_types::route::murmur64;
use stela_types::split::KeySpace;

use super::checksummed_file::{self, FileCorruption, PREAMBLE_BYTES};
use super::mapped_file::{FileKind, MappedFile};
use super::masks::{MaskResult, Masks};
use super::residency::Residency;

const KIND: FileKind =
    FileKind { magic: *b"STELARUN", version: 1, problem: "is not an intact run" };
/// A run of up to this size is verified entirely when it is opened, because that costs about one disk read.
const MAX_VERIFIED_ON_OPEN_BYTES: u64 = 1 << 20;
/// The number of rows in a sample of a run's timestamps.
const TIME_SAMPLE_ROWS: u64 = 64;
/// A smaller difference between two shares may be an error of the samples.
const MIN_SIGNIFICANT_SHARE: f64 = 0.125;
/// Rows count as larger than average if their share of the bytes exceeds their share of the rows by this factor.
const LARGER_ROWS_FACTOR: f64 = 1.5;

/// An open run. Its content never changes, so its random ID identifies it on every tablet and in every backup.
pub struct RunFile {
    id: u64,
    body: Body,
    run: Run,
    time_sample: OnceLock<TimeSample>,
    masks: Masks,
}

/// The numbers and timestamps of some rows of a run.
#[derive(Debug)]
pub struct TimeSample {
    /// Rows that were all equally likely to be chosen.
    by_rows: Vec<(u64, u64)>,
    /// Rows that were chosen in proportion to their size.
    by_bytes: Vec<(u64, u64)>,
}

impl TimeSample {
    /// Estimates the share of the run's rows that a predicate of their number and timestamp selects.
    pub(crate) fn share_of_rows(&self, is_selected: impl Fn(u64, u64) -> bool) -> f64 {
        share(&self.by_rows, is_selected)
    }

    /// Returns the share of the run's bytes that the selected rows have, if it is clearly higher than `share_of_rows`,
    /// and otherwise that more precise figure.
    pub(crate) fn weighted(
        &self,
        share_of_rows: f64,
        is_selected: impl Fn(u64, u64) -> bool,
    ) -> f64 {
        let share_of_bytes = share(&self.by_bytes, is_selected);
        let are_larger =
            share_of_bytes > LARGER_ROWS_FACTOR * share_of_rows + MIN_SIGNIFICANT_SHARE;
        if are_larger { share_of_bytes } else { share_of_rows }
    }
}

fn share(sample: &[(u64, u64)], is_selected: impl Fn(u64, u64) -> bool) -> f64 {
    let selected = sample.iter().filter(|(row, ts)| is_selected(*row, *ts)).count();
    selected as f64 / sample.len().max(1) as f64
}

/// The part of a file that is the run.
#[derive(Clone)]
struct Body {
    file: Arc<MappedFile>,
    end: usize,
    residency: Arc<Residency>,
}

impl Body {
    fn new(file: Arc<MappedFile>, end: usize) -> Self {
        Self { file, end, residency: Arc::new(Residency::new(end, Instant::now())) }
    }
}

/// Translates a byte range of the run into one of its file.
fn in_file(range: Range<usize>) -> Range<usize> {
    range.start + PREAMBLE_BYTES..range.end + PREAMBLE_BYTES
}

impl RunBytes for Body {
    fn bytes(&self) -> &[u8] {
        self.file.map().get(PREAMBLE_BYTES..self.end).unwrap_or_default()
    }

    fn is_resident(&self, range: Range<usize>) -> bool {
        #[cfg(test)]
        if crate::tests::simulates_page_fault() {
            return false;
        }
        let ask_kernel = |range| self.file.map().is_resident(in_file(range));
        self.residency.contains(range, Instant::now(), ask_kernel)
    }

    fn read_ahead(&self, range: Range<usize>) {
        self.file.map().read_ahead(in_file(range));
    }
}

/// Returns a random ID for a new run. It is never 0, which means "no run" in wire messages.
#[must_use]
pub fn new_run_id() -> u64 {
    rand::random::<u64>().max(1)
}

impl RunFile {
    /// Writes the run that `fill` produces to a new file, syncs it and reads it back from disk. `on_write` gets the
    /// size of each write, and can delay or fail it.
    ///
    /// # Errors
    /// Fails on an I/O error, or if a callback fails. The caller must then remove the file.
    pub fn write(
        disk: &Disk,
        path: &Path,
        id: u64,
        on_write: &dyn Fn(usize) -> io::Result<()>,
        fill: &mut dyn FnMut(&mut dyn io::Write) -> io::Result<()>,
    ) -> io::Result<Self> {
        let mut sink = RunSink::create(disk, path, on_write)?;
        fill(&mut sink)?;
        sink.finish()?;

        let run = Self::open(disk, path, id)?;
        run.file().read_back(disk)?;
        Ok(run)
    }

    /// Maps a run and verifies its footer.
    ///
    /// # Errors
    /// Fails on an I/O error or if the file is corrupt. The message names the file.
    pub fn open(disk: &Disk, path: &Path, id: u64) -> io::Result<Self> {
        let file = Arc::new(MappedFile::open(disk, path, &KIND)?);
        let is_small = file.bytes() <= MAX_VERIFIED_ON_OPEN_BYTES;
        let verified = if is_small { file.check()? } else { file.check_frame()? };
        let end = verified.header_at;
        Self::from_body(id, Body::new(file, end))
    }

    /// Maps a run without verifying its blocks, so that the intact ones can still be read.
    ///
    /// # Errors
    /// Fails on an I/O error or if the footer is corrupt.
    pub fn open_corrupt(disk: &Disk, path: &Path, id: u64) -> io::Result<Self> {
        let file = Arc::new(MappedFile::open(disk, path, &KIND)?);
        let end = file.check_frame()?.header_at;
        Self::from_body(id, Body::new(file, end))
    }

    /// Opens the run under a second name, which replaces any file at `path`. The run is read only if it must be copied,
    /// because the file system has no hard links or the first name is gone.
    pub(crate) fn link(&self, disk: &Disk, path: &Path) -> io::Result<Self> {
        if fs::exists(path) {
            disk.remove_file(path)?;
        }
        if disk.link(self.file().path(), path).is_ok() {
            let file = Arc::new(MappedFile::open(disk, path, &KIND)?);
            return Self::from_body(self.id, Body::new(file, self.body.end));
        }

        self.file().copy_to(disk, path)?;
        let copy = Self::open(disk, path, self.id)?;
        copy.file().read_back(disk)?;
        Ok(copy)
    }

    fn from_body(id: u64, body: Body) -> io::Result<Self> {
        let run = Run::open(body.clone());
        let run = run.map_err(|error| body.file.corrupt(FileCorruption(error.to_string())))?;
        Ok(Self { id, body, run, time_sample: OnceLock::new(), masks: Masks::default() })
    }

    /// Returns the ID.
    #[must_use]
    pub fn id(&self) -> u64 {
        self.id
    }

    /// Returns the run.
    #[must_use]
    pub fn run(&self) -> &Run {
        &self.run
    }

    /// Returns the file.
    #[must_use]
    pub fn file(&self) -> &Arc<MappedFile> {
        &self.body.file
    }

    /// Returns the heap usage in bytes, which includes the file if it was copied instead of mapped.
    pub(super) fn heap_bytes(&self) -> usize {
        self.run.heap_bytes()
            + self.body.residency.heap_bytes()
            + self.body.file.map().heap_bytes()
            + self.masks.heap_bytes()
    }

    /// Returns the rows whose keys belong to a key space. Unless they are cached, this reads all keys.
    pub(crate) fn mask(&self, key_space: KeySpace) -> MaskResult {
        self.masks.get_or_compute(&self.run, key_space)
    }

    /// Returns the [mask](Self::mask) for a key space, if it is cached.
    pub(crate) fn cached_mask(&self, key_space: KeySpace) -> Option<MaskResult> {
        self.masks.get(key_space)
    }

    /// Returns the sample of timestamps, if it has been [taken](Self::sample_times).
    #[must_use]
    pub(crate) fn time_sample(&self) -> Option<&TimeSample> {
        self.time_sample.get()
    }

    /// Samples the timestamps, unless that has been done. This may wait for the disk.
    pub fn sample_times(&self) {
        // A sample need not be complete, and the next read of a corrupt block quarantines the replica.
        self.time_sample.get_or_init(|| TimeSample {
            by_rows: self.sample_by_rows(),
            by_bytes: self.sample_by_bytes(),
        });
    }

    fn sample_by_rows(&self) -> Vec<(u64, u64)> {
        let rows = self.run.rows();
        let count = rows.min(TIME_SAMPLE_ROWS);
        let mut reader = self.run.reader(DiskAccess::Wait);

        // One row comes from each of `count` equal ranges. Its place there is random, because timestamps repeat by key.
        let sample = |range: u64| {
            let first = range * rows / count;
            let len = (range + 1) * rows / count - first;
            let row = first + murmur64(&range.to_le_bytes(), self.id) % len;
            Some((row, reader.time_of(row).ok()?))
        };
        (0..count).filter_map(sample).collect()
    }

    fn sample_by_bytes(&self) -> Vec<(u64, u64)> {
        let mut reader = self.run.reader(DiskAccess::Wait);
        let mut values = RowBuffer::default();

        let sample = |range: u64| {
            let jitter = murmur64(&range.to_le_bytes(), self.id) as f64 / u64::MAX as f64;
            let fraction = (range as f64 + jitter) / TIME_SAMPLE_ROWS as f64;
            let row = reader.row_at_fraction(fraction, &mut values).ok()?;
            Some((row, reader.time_of(row).ok()?))
        };
        (0..TIME_SAMPLE_ROWS).filter_map(sample).collect()
    }

    /// Reads a range of the run into memory, and waits for the disk.
    pub(crate) fn load(&self, range: Range<usize>) {
        self.body.file.map().load(in_file(range));
    }

    /// Returns a message that names the file and the corruption.
    pub(crate) fn describe(&self, error: &RunError) -> String {
        self.body.file.corrupt(FileCorruption(error.to_string())).to_string()
    }
}

impl std::fmt::Debug for RunFile {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:?} in {}", self.run, self.file().path().display())
    }
}

/// The destination of a [`RunWriter`](stela_runs::RunWriter).
pub struct RunSink<'a> {
    file: checksummed_file::Writer,
    on_write: &'a dyn Fn(usize) -> io::Result<()>,
}

impl<'a> RunSink<'a> {
    /// Creates the file, which must not exist yet. `on_write` gets the size of each write, and can delay or fail it.
    ///
    /// # Errors
    /// Fails if the file cannot be created.
    pub fn create(
        disk: &Disk,
        path: &Path,
        on_write: &'a dyn Fn(usize) -> io::Result<()>,
    ) -> io::Result<Self> {
        let file = checksummed_file::Writer::create(disk, path, KIND.magic, KIND.version)?;
        Ok(Self { file, on_write })
    }

    /// Completes the file and syncs it.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn finish(self) -> io::Result<()> {
        self.file.finish(&())
    }
}

impl io::Write for RunSink<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        (self.on_write)(bytes.len())?;
        self.file.extend(bytes);
        self.file.flush_if_full().map(|()| bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
