//! Spare segments: prepared ahead by a thread of their own, or recycled.
//!
//! **Invariants**
//! * The content of a spare is never read: its name marks it as a spare, and its batches have lower numbers than any
//!   future segment (R25). A spare is removed if that is not certain: if it was partly written as a segment, and after
//!   an unclean stop, since a power failure may have left such bytes under a spare's name.
//! * An append never waits until a file is filled. If no filled spare is ready, it takes an empty one, and the thread
//!   fills the segment while it is in use.
//! * Every spare has its full length on disk. So a segment that is shorter is damaged, and not new.
//! * If the disk is full, the append that needs a segment fails, and the next one tries again. There are no other
//!   retries. A spare can be given up for files that are needed more.

use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex, MutexGuard};

use super::files;
use crate::fs::{Disk, File, Why};

const CHUNK: usize = 1 << 20;
/// A log that needs a segment more often than this is written as fast as the disk can.
const CALM: Duration = Duration::from_secs(1);
/// The bytes that are written between two syncs, so that the sync of an append does not have to wait for much else.
pub(super) const AT_ONCE: u64 = 1 << 20;

/// A file with the length of a segment that has no number yet.
#[derive(Debug)]
pub(super) struct Spare {
    pub(super) path: PathBuf,
    pub(super) file: File,
    /// Whether its blocks are written.
    pub(super) filled: bool,
}

/// The spares of a log.
pub(super) struct Spares {
    disk: Disk,
    dir: PathBuf,
    length: u64,
    target: usize,
    pool: Mutex<Pool>,
    changed: Condvar,
}

#[derive(Default)]
struct Pool {
    ready: Vec<Spare>,
    /// For an append that finds none ready.
    empty: Option<Spare>,
    /// The segment that is in use and was an empty spare.
    unfilled: Option<u64>,
    /// When an append took the last spare.
    taken: Option<Instant>,
    /// The number of names given so far.
    names: u64,
    /// The last spare could not be prepared. The next request clears this.
    failed: bool,
    /// A discarded spare that could not be removed.
    left: Option<PathBuf>,
    stop: bool,
}

impl Spares {
    pub(super) fn new(
        disk: Disk,
        dir: &Path,
        length: u64,
        target: usize,
        mut ready: Vec<Spare>,
        names: u64,
    ) -> Self {
        // Only one: some file systems store no zeros, so that all seem to be empty.
        let empty = ready.iter().position(|spare| !spare.filled).map(|at| ready.remove(at));
        let pool = Mutex::new(Pool { ready, empty, names, ..Pool::default() });
        Self { disk, dir: dir.to_owned(), length, target, pool, changed: Condvar::new() }
    }

    /// Takes a spare: a filled one if there is one.
    pub(super) fn take(&self) -> io::Result<Spare> {
        let mut pool = self.pool.lock();
        pool.failed = false;
        pool.taken = Some(Instant::now());
        self.changed.notify_all();
        if let Some(spare) = pool.ready.pop() {
            return Ok(spare);
        }
        self.check_space()?;
        if let Some(spare) = pool.empty.take() {
            return Ok(spare);
        }
        let path = pool.name(&self.dir);
        drop(pool);
        self.create(path)
    }

    /// The segment with this number is in use and has to be filled.
    pub(super) fn fill(&self, number: u64) {
        self.pool.lock().unfilled = Some(number);
        self.changed.notify_all();
    }

    /// Whether a freed segment should become a spare, and its name.
    pub(super) fn wanted(&self) -> Option<PathBuf> {
        let mut pool = self.pool.lock();
        (self.target > 0 && pool.ready.len() <= self.target).then(|| pool.name(&self.dir))
    }

    /// Adds a spare whose name is durable.
    pub(super) fn put(&self, spare: Spare) {
        self.pool.lock().ready.push(spare);
        self.changed.notify_all();
    }

    /// Removes a spare that was partly written: its content could be mistaken for that of a segment.
    pub(super) fn discard(&self, spare: Spare) {
        if let Err(error) = self.disk.remove_file(&spare.path) {
            tracing::warn!(path = %spare.path.display(), %error, "cannot remove a spare segment");
            self.pool.lock().left = Some(spare.path);
        }
    }

    /// A spare that could not be removed. A clean start would use it.
    pub(super) fn left(&self) -> Option<PathBuf> {
        self.pool.lock().left.clone()
    }

    /// Removes a spare, so that small files find room on a full disk. Returns `false` if there is none.
    pub(super) fn give_up(&self) -> bool {
        let mut pool = self.pool.lock();
        let Some(spare) = pool.ready.pop() else { return false };
        // Another one is not prepared at once.
        pool.failed = true;
        drop(pool);
        self.discard(spare);
        true
    }

    /// Prepares spares again after an error, since space may have become free.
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

    /// The thread: keeps an empty spare and the wanted number of filled ones ready. `fill` fills a segment that is in
    /// use.
    pub(super) fn run(&self, fill: impl Fn(u64)) {
        let mut pool = self.pool.lock();
        while !pool.stop {
            let prepare = self.target > 0 && !pool.failed;
            if prepare && pool.empty.is_none() {
                let path = pool.name(&self.dir);
                let made = MutexGuard::unlocked(&mut pool, || self.create(path));
                pool.empty = self.note(&mut pool, made);
            } else if let Some(left) = pool.restless() {
                self.changed.wait_for(&mut pool, left);
            } else if let Some(number) = pool.unfilled.take() {
                MutexGuard::unlocked(&mut pool, || fill(number));
            } else if prepare && pool.ready.len() < self.target {
                let path = pool.name(&self.dir);
                let made = MutexGuard::unlocked(&mut pool, || self.make(path));
                let made = self.note(&mut pool, made).flatten();
                pool.ready.extend(made);
            } else {
                self.changed.wait(&mut pool);
            }
        }
    }

    fn note<T>(&self, pool: &mut Pool, made: io::Result<T>) -> Option<T> {
        made.inspect_err(|error| {
            tracing::warn!(dir = %self.dir.display(), %error, "cannot prepare a spare segment");
            pool.failed = true;
        })
        .ok()
    }

    /// Fails if the disk has no space for another segment. Filling its last bytes would take long.
    fn check_space(&self) -> io::Result<()> {
        let free = crate::fs::free_bytes(&self.dir)?.available;
        if free < self.length { Err(io::ErrorKind::StorageFull.into()) } else { Ok(()) }
    }

    /// Creates an empty spare.
    fn create(&self, path: PathBuf) -> io::Result<Spare> {
        self.check_space()?;
        let spare = Spare { file: self.disk.create_new(&path)?, path, filled: false };
        match spare.file.set_len(self.length).and_then(|()| spare.file.sync(Why::Prepare)) {
            Ok(()) => Ok(spare),
            Err(error) => {
                self.discard(spare);
                Err(error)
            }
        }
    }

    /// Writes a file full of zeroes, so that later writes change no metadata. `None`: the log is stopping.
    fn make(&self, path: PathBuf) -> io::Result<Option<Spare>> {
        self.check_space()?;
        let spare = Spare { file: self.disk.create_new(&path)?, path, filled: true };
        match fill(&spare.file, self.length, || self.pool.lock().stop) {
            Ok(true) => Ok(Some(spare)),
            other => {
                self.discard(spare);
                other.map(|_| None)
            }
        }
    }
}

impl Pool {
    /// How long the log has to go on with its segment until blocks are written ahead of it. While it takes one segment after
    /// another, it is limited by the disk, which would have to write everything twice.
    fn restless(&self) -> Option<Duration> {
        CALM.checked_sub(self.taken?.elapsed()).filter(|left| !left.is_zero())
    }

    fn name(&mut self, dir: &Path) -> PathBuf {
        self.names += 1;
        files::spare(dir, self.names)
    }
}

fn fill(file: &File, length: u64, stop: impl Fn() -> bool) -> io::Result<bool> {
    let mut at = 0;
    while at < length {
        let end = length.min(at + AT_ONCE);
        zero(file, at..end, &stop)?;
        if stop() {
            return Ok(false);
        }
        file.sync(Why::Prepare)?;
        at = end;
    }
    Ok(true)
}

/// Writes zeroes until `stop`.
pub(super) fn zero(
    file: &File,
    range: std::ops::Range<u64>,
    stop: &impl Fn() -> bool,
) -> io::Result<()> {
    let zeroes = vec![0; CHUNK];
    let mut at = range.start;
    while at < range.end && !stop() {
        // At most CHUNK: no truncation.
        let len = (range.end - at).min(CHUNK as u64) as usize;
        file.write_at(&zeroes[..len], at)?;
        at += len as u64;
    }
    Ok(())
}
