//! Spare segment files, which a background thread preallocates or a purge recycles.
//!
//! **Invariants**
//! * The contents of a spare are never read as log data. Its name marks it as a spare, and its batches belong to lower
//!   segment numbers than any future segment (R25). A spare is removed if this is not certain: after it was partly
//!   written as a segment, and after an unclean shutdown, because a power failure may have left such bytes under a
//!   spare's name.
//! * An append never waits for a file to be zero-filled. If no filled spare is ready, it takes a sparse one, and the
//!   thread fills the segment while it is in use.
//! * Zero-filling pauses after each sync, because the syncs of appends would otherwise queue behind it all the time.
//! * Every spare has its full length on disk, so a shorter segment is corrupt rather than new.
//! * If the disk is full, the append that needs a segment fails, and the next append tries again. There are no other
//!   retries. A spare can be deleted to make space for more important files.

use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex, MutexGuard};

use super::files;
use crate::fs::{Disk, File, SyncReason};

const CHUNK_BYTES: usize = 1 << 20;
/// Zero-filling starts only this long after the last roll. A log that rolls more often is already limited by the disk.
const FILL_DELAY: Duration = Duration::from_secs(1);
/// The number of zeros written between two syncs. It is small, so that the sync of an append is not delayed by much.
pub(super) const FILL_SYNC_BYTES: u64 = 1 << 20;
/// Each step of zero-filling is followed by a pause this many times as long, up to a limit.
const FILL_PAUSE_FACTOR: u32 = 4;
const MAX_FILL_PAUSE: Duration = Duration::from_millis(50);

/// A segment-sized file that has no segment number yet.
#[derive(Debug)]
pub(super) struct Spare {
    pub(super) path: PathBuf,
    pub(super) file: File,
    /// Whether the file's blocks are allocated.
    pub(super) filled: bool,
}

/// The spares of a log.
pub(super) struct Spares {
    disk: Disk,
    dir: PathBuf,
    length: u64,
    /// The number of filled spares to keep ready. Recycling may add one more.
    target: usize,
    pool: Mutex<Pool>,
    changed: Condvar,
}

#[derive(Default)]
struct Pool {
    ready: Vec<Spare>,
    /// A sparse spare, for an append that finds no filled one.
    empty: Option<Spare>,
    /// The number of the active segment, if it came from a sparse spare and still needs filling.
    unfilled: Option<u64>,
    /// When an append last took a spare.
    last_taken: Option<Instant>,
    /// The number in the most recently assigned file name.
    last_spare_id: u64,
    /// Whether preparing the last spare failed. The next request for a spare clears this.
    failed: bool,
    /// A discarded spare that could not be removed.
    leftover: Option<PathBuf>,
    stop: bool,
}

impl Spares {
    pub(super) fn new(
        disk: Disk,
        dir: &Path,
        length: u64,
        target: usize,
        mut ready: Vec<Spare>,
        last_spare_id: u64,
    ) -> Self {
        // Treat at most one spare as empty. Some file systems do not store zeros, so all spares look sparse.
        let empty = ready.iter().position(|spare| !spare.filled).map(|index| ready.remove(index));
        let pool = Mutex::new(Pool { ready, empty, last_spare_id, ..Pool::default() });
        Self { disk, dir: dir.to_owned(), length, target, pool, changed: Condvar::new() }
    }

    /// Takes a spare, preferring a filled one.
    pub(super) fn take(&self) -> io::Result<Spare> {
        let mut pool = self.pool.lock();
        pool.failed = false;
        pool.last_taken = Some(Instant::now());
        self.changed.notify_all();

        if let Some(spare) = pool.ready.pop() {
            return Ok(spare);
        }

        // A sparse spare has no blocks yet, so it is useful only if the disk has space for them.
        self.check_space()?;
        if let Some(spare) = pool.empty.take() {
            return Ok(spare);
        }

        let path = pool.next_path(&self.dir);
        drop(pool);
        self.create_sparse(path)
    }

    /// Asks the thread to zero-fill segment `number`, which is already in use.
    pub(super) fn request_fill(&self, number: u64) {
        self.pool.lock().unfilled = Some(number);
        self.changed.notify_all();
    }

    /// Returns the path under which to recycle a freed segment, or `None` if there are enough spares.
    pub(super) fn recycle_path(&self) -> Option<PathBuf> {
        let mut pool = self.pool.lock();
        (self.target > 0 && pool.ready.len() <= self.target).then(|| pool.next_path(&self.dir))
    }

    /// Adds a spare whose name is durable.
    pub(super) fn put(&self, spare: Spare) {
        self.pool.lock().ready.push(spare);
        self.changed.notify_all();
    }

    /// Removes a partly written spare, whose contents could be mistaken for those of a segment.
    pub(super) fn discard(&self, spare: Spare) {
        if let Err(error) = self.disk.remove_file(&spare.path) {
            tracing::warn!(path = %spare.path.display(), %error, "cannot remove a spare segment");
            self.pool.lock().leftover = Some(spare.path);
        }
    }

    /// Returns a discarded spare that could not be removed. A start after a clean shutdown would wrongly reuse it.
    pub(super) fn leftover(&self) -> Option<PathBuf> {
        self.pool.lock().leftover.clone()
    }

    /// Deletes a spare to free space for small files on a full disk. Returns `false` if there is none.
    pub(super) fn release_one(&self) -> bool {
        let mut pool = self.pool.lock();
        let Some(spare) = pool.ready.pop() else { return false };

        // Keep the thread from immediately preparing a replacement.
        pool.failed = true;
        drop(pool);
        self.discard(spare);
        true
    }

    /// Resumes preparing spares after an error, because space may have been freed.
    pub(super) fn retry(&self) {
        self.pool.lock().failed = false;
        self.changed.notify_all();
    }

    pub(super) fn count(&self) -> usize {
        self.pool.lock().ready.len()
    }

    pub(super) fn stop(&self) {
        self.pool.lock().stop = true;
        self.changed.notify_all();
    }

    /// Runs the background thread, which keeps one sparse spare and the target number of filled ones ready. `fill`
    /// zero-fills a segment that is in use.
    pub(super) fn run(&self, fill: impl Fn(u64)) {
        let mut pool = self.pool.lock();
        while !pool.stop {
            // The sparse spare comes first, because it is cheap and saves the next roll from creating a file.
            let prepare = self.target > 0 && !pool.failed;
            if prepare && pool.empty.is_none() {
                let path = pool.next_path(&self.dir);
                let created = MutexGuard::unlocked(&mut pool, || self.create_sparse(path));
                pool.empty = self.record_failure(&mut pool, created);
            } else if let Some(delay) = pool.remaining_fill_delay() {
                self.changed.wait_for(&mut pool, delay);
            } else if let Some(number) = pool.unfilled.take() {
                MutexGuard::unlocked(&mut pool, || fill(number));
            } else if prepare && pool.ready.len() < self.target {
                let path = pool.next_path(&self.dir);
                let created = MutexGuard::unlocked(&mut pool, || self.create_filled(path));
                let created = self.record_failure(&mut pool, created).flatten();
                pool.ready.extend(created);
            } else {
                self.changed.wait(&mut pool);
            }
        }
    }

    /// Pauses after a step of zero-filling that took `step`. Returns early if the log is stopping.
    pub(super) fn pause_after_fill(&self, step: Duration) {
        let pause = MAX_FILL_PAUSE.min(step * FILL_PAUSE_FACTOR);
        let mut pool = self.pool.lock();
        self.changed.wait_while_for(&mut pool, |pool| !pool.stop, pause);
    }

    /// Returns what was created. After an error, it stops the thread from preparing further spares.
    fn record_failure<T>(&self, pool: &mut Pool, created: io::Result<T>) -> Option<T> {
        if let Err(error) = &created {
            tracing::warn!(dir = %self.dir.display(), %error, "cannot prepare a spare segment");
            pool.failed = true;
        }
        created.ok()
    }

    /// Fails if the disk has no space for another segment. Writing until the disk is full would take a long time.
    fn check_space(&self) -> io::Result<()> {
        let free = crate::fs::free_bytes(&self.dir)?.available;
        if free < self.length { Err(io::ErrorKind::StorageFull.into()) } else { Ok(()) }
    }

    /// Creates a sparse spare.
    fn create_sparse(&self, path: PathBuf) -> io::Result<Spare> {
        self.check_space()?;
        let spare = Spare { file: self.disk.create_new(&path)?, path, filled: false };

        match spare.file.set_len(self.length).and_then(|()| spare.file.sync(SyncReason::Prepare)) {
            Ok(()) => Ok(spare),
            Err(error) => {
                self.discard(spare);
                Err(error)
            }
        }
    }

    /// Creates a zero-filled spare, so that later writes change no file metadata. Returns `None` if the log is
    /// stopping.
    fn create_filled(&self, path: PathBuf) -> io::Result<Option<Spare>> {
        self.check_space()?;
        let spare = Spare { file: self.disk.create_new(&path)?, path, filled: true };

        match self.fill(&spare.file) {
            Ok(true) => Ok(Some(spare)),
            other => {
                self.discard(spare);
                other.map(|_| None)
            }
        }
    }

    /// Zero-fills a spare. Returns `false` if the log is stopping.
    fn fill(&self, file: &File) -> io::Result<bool> {
        let is_stopping = || self.pool.lock().stop;
        let mut offset = 0;
        while offset < self.length {
            let started = Instant::now();
            let end = self.length.min(offset + FILL_SYNC_BYTES);
            zero(file, offset..end, &is_stopping)?;
            if is_stopping() {
                return Ok(false);
            }

            file.sync(SyncReason::Prepare)?;
            offset = end;

            if offset < self.length {
                self.pause_after_fill(started.elapsed());
            }
        }
        Ok(true)
    }
}

impl Pool {
    /// Returns how much longer to delay zero-filling. A log that rolls in quick succession is limited by the disk, and
    /// filling would make the disk write everything twice.
    fn remaining_fill_delay(&self) -> Option<Duration> {
        FILL_DELAY.checked_sub(self.last_taken?.elapsed()).filter(|delay| !delay.is_zero())
    }

    fn next_path(&mut self, dir: &Path) -> PathBuf {
        self.last_spare_id += 1;
        files::spare(dir, self.last_spare_id)
    }
}

/// Writes zeros to `range`, and returns early if `stop` returns `true`.
pub(super) fn zero(
    file: &File,
    range: std::ops::Range<u64>,
    stop: &impl Fn() -> bool,
) -> io::Result<()> {
    let zeroes = vec![0; CHUNK_BYTES];
    let mut offset = range.start;
    while offset < range.end && !stop() {
        // The cast is lossless, because the length is at most one chunk.
        let len = (range.end - offset).min(CHUNK_BYTES as u64) as usize;
        file.write_at(&zeroes[..len], offset)?;
        offset += len as u64;
    }
    Ok(())
}
