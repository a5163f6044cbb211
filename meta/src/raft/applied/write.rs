//! Writes the copy behind the state, on its own thread, which nothing waits for.
//!
//! **Invariant**: a batch has all changes up to the entry that it names, so the copy is always the state after that
//! entry.

use std::collections::{BTreeMap, HashSet};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, TrySendError, sync_channel};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use stela_common::failpoint;
use stela_common::fs::{self, Disk, Why};
use stela_meta_state::object::{Key, Object};

use super::error::CopyError;
use super::format::{META, Sums, encode_meta, piece_key, put};
use super::{Applied, DIR, Delta, FAILED, Stored};
use crate::error::StartError;
use crate::raft::types::{LogId, StoredMembership};

/// A call to sled that takes longer than this never returns.
const STUCK: Duration = Duration::from_secs(30);
/// A clean stop waits this long for the copy.
const CLOSES: Duration = Duration::from_secs(10);
/// The most batches that can wait. Beyond that the copy is rebuilt from the state when there is time.
pub(super) const QUEUE: usize = 1024;
/// Changes are gathered for this long, and then written and flushed: an object that has changed often is written once.
const FLUSH: Duration = Duration::from_millis(500);
/// The most changed objects that are gathered.
const GATHERED: usize = 16_384;
/// The interval when there is nothing to flush.
const IDLE: Duration = Duration::from_secs(3600);

enum Job {
    Delta(Delta),
    /// Everything, from the state at that time.
    All,
    Close(std::sync::mpsc::Sender<()>),
}

/// Whether sled still answers and works.
struct Health {
    dir: PathBuf,
    /// When the current call to sled began.
    calling: Mutex<Option<Instant>>,
    failed: AtomicBool,
}

impl Health {
    fn has_failed(&self) -> bool {
        if !self.failed.load(Ordering::Acquire)
            && self.calling.lock().is_some_and(|since| since.elapsed() > STUCK)
        {
            self.fail("sled does not answer");
        }
        self.failed.load(Ordering::Acquire)
    }

    /// Abandons the copy. Logged once.
    fn fail(&self, why: &str) {
        if self.failed.swap(true, Ordering::AcqRel) {
            return;
        }
        tracing::error!(
            why,
            "the copy of the applied state is abandoned: nothing depends on it, and it is rebuilt at the next start"
        );
        if let Err(error) = fs::write(self.dir.join(FAILED), why) {
            tracing::warn!(%error, "the next start may use the abandoned copy");
        }
    }
}

/// The writer behind the copy.
pub struct Copy {
    jobs: SyncSender<Job>,
    behind: Arc<AtomicBool>,
    health: Arc<Health>,
    thread: Mutex<Option<std::thread::JoinHandle<()>>>,
}

/// Returns the whole state when the copy must be rebuilt.
pub type Whole = Arc<dyn Fn() -> Applied + Send + Sync>;

impl Copy {
    /// Queues the changes of an apply. Never blocks.
    pub fn note(&self, delta: Delta) {
        if self.behind.load(Ordering::Acquire) || self.health.has_failed() {
            return; // everything is going to be copied, or nothing any more
        }
        if let Err(TrySendError::Full(_)) = self.jobs.try_send(Job::Delta(delta)) {
            self.behind.store(true, Ordering::Release);
        }
    }

    /// The whole state was replaced.
    pub fn note_all(&self) {
        self.behind.store(true, Ordering::Release);
        let _ = self.jobs.try_send(Job::All); // when the queue is full, its reader finds the mark
    }

    /// Writes and flushes what is queued, and ends the writer. A writer that does not answer is left running.
    pub fn close(&self) {
        self.close_within(CLOSES);
    }

    pub(super) fn close_within(&self, patience: Duration) {
        let Some(thread) = self.thread.lock().take() else { return };
        let deadline = Instant::now() + patience;
        let (done, wait) = std::sync::mpsc::channel();
        let mut close = Job::Close(done);
        while let Err(TrySendError::Full(back)) = self.jobs.try_send(close) {
            if Instant::now() > deadline {
                return self.health.fail("sled does not answer, and the nameserver stops");
            }
            close = back;
            std::thread::sleep(Duration::from_millis(5));
        }
        match wait.recv_timeout(deadline.saturating_duration_since(Instant::now())) {
            Err(RecvTimeoutError::Timeout) => {
                self.health.fail("sled does not answer, and the nameserver stops");
            }
            _ => drop(thread.join()),
        }
    }
}

/// Starts the writer. `fresh`: everything must be written. `keep`, the lock of the directory, lives as long as the
/// writer.
pub fn start(
    stored: Stored,
    dir: &Path,
    whole: Whole,
    fresh: bool,
    keep: Arc<dyn std::any::Any + Send + Sync>,
) -> Result<Copy, StartError> {
    let (jobs, queue) = sync_channel(QUEUE);
    let behind = Arc::new(AtomicBool::new(fresh));
    let (calling, failed) = (Mutex::default(), AtomicBool::new(false));
    let health = Arc::new(Health { dir: dir.join(DIR), calling, failed });
    let mut writer = Writer {
        db: Some(stored.db),
        sums: stored.sums,
        upto: None,
        gathered: None,
        whole,
        behind: behind.clone(),
        health: health.clone(),
    };
    let run = move || {
        writer.run(&queue);
        drop(writer);
        drop(keep);
    };
    let thread = std::thread::Builder::new()
        .name("applied".into())
        .spawn(run)
        .map_err(StartError::io(dir))?;
    Ok(Copy { jobs, behind, health, thread: Mutex::new(Some(thread)) })
}

/// The changes of several applies.
#[derive(Default)]
struct Gathered {
    membership: StoredMembership,
    objects: BTreeMap<Key, Option<Object>>,
}

struct Writer {
    db: Option<sled::Db>,
    sums: Sums,
    /// The last entry whose changes were written or gathered. Older changes in the queue are obsolete.
    upto: Option<LogId>,
    /// What is not written yet.
    gathered: Option<Gathered>,
    whole: Whole,
    behind: Arc<AtomicBool>,
    health: Arc<Health>,
}

impl Writer {
    fn run(&mut self, queue: &Receiver<Job>) {
        // When the changes since the last flush must be written and flushed.
        let mut due: Option<Instant> = None;
        loop {
            if self.behind.load(Ordering::Acquire) {
                // Changes in the queue are older than the state that is copied now.
                let mut closing = None;
                while let Ok(job) = queue.try_recv() {
                    if let Job::Close(done) = job {
                        closing = Some(done);
                        break;
                    }
                }
                self.behind.store(false, Ordering::Release);
                self.gathered = None;
                let all = (self.whole)();
                self.attempt(|w| w.write_all(&all));
                self.attempt(Self::flush);
                if let Some(done) = closing {
                    self.db = None;
                    let _ = done.send(());
                    return;
                }
            }
            let wait = due.map_or(IDLE, |due| due.saturating_duration_since(Instant::now()));
            if wait.is_zero() {
                due = None;
                self.attempt(Self::write);
                self.attempt(Self::flush);
                continue;
            }
            match queue.recv_timeout(wait) {
                Ok(Job::Delta(delta)) => {
                    self.gather(delta);
                    due.get_or_insert_with(|| Instant::now() + FLUSH);
                }
                Ok(Job::All) | Err(RecvTimeoutError::Timeout) => {}
                Ok(Job::Close(done)) => {
                    self.attempt(Self::write);
                    self.attempt(Self::flush);
                    self.db = None; // D8: closed here, on a thread that may block
                    let _ = done.send(());
                    return;
                }
                Err(RecvTimeoutError::Disconnected) => return,
            }
        }
    }

    /// After an error nothing is written any more.
    fn attempt(&mut self, what: impl FnOnce(&mut Self) -> Result<(), CopyError>) {
        if self.db.is_none() {
            return;
        }
        *self.health.calling.lock() = Some(Instant::now());
        let done = catch_unwind(AssertUnwindSafe(|| what(self)));
        *self.health.calling.lock() = None;
        if let Err(error) = done.unwrap_or(Err(CopyError::WritePanicked)) {
            self.health.fail(&error.to_string());
        }
        if self.health.has_failed() {
            // Not dropped: that would flush, and wait for a thread that has ended.
            std::mem::forget(self.db.take());
        }
    }

    fn gather(&mut self, delta: Delta) {
        if delta.last <= self.upto {
            return; // in the copy already, since it was made again from a later state
        }
        self.upto = delta.last;
        let gathered = self.gathered.get_or_insert_default();
        gathered.membership = delta.membership;
        gathered.objects.extend(delta.objects);
        if gathered.objects.len() > GATHERED {
            self.attempt(Self::write);
        }
    }

    /// Writes what was gathered.
    fn write(&mut self) -> Result<(), CopyError> {
        let Some(Gathered { membership, objects }) = self.gathered.take() else { return Ok(()) };
        let mut batch = sled::Batch::default();
        for (key, object) in objects {
            let key = rmp_serde::to_vec(&key)?;
            let value = object.as_ref().map(rmp_serde::to_vec_named).transpose();
            self.put(&mut batch, &key, value?.as_deref());
        }
        batch.insert(META, encode_meta(self.upto, &membership, self.sums.sum));
        self.apply(batch)
    }

    fn write_all(&mut self, all: &Applied) -> Result<(), CopyError> {
        let mut batch = sled::Batch::default();
        let mut gone: HashSet<Vec<u8>> = self.sums.objects.keys().cloned().collect();
        self.upto = all.last;
        for key in all.state.keys() {
            let Some(object) = all.state.get(&key) else { continue };
            let key = rmp_serde::to_vec(&key)?;
            let value = rmp_serde::to_vec_named(&object)?;
            self.put(&mut batch, &key, Some(&value));
            gone.remove(&key);
        }
        gone.iter().for_each(|key| self.put(&mut batch, key, None));
        batch.insert(META, encode_meta(all.last, &all.membership, self.sums.sum));
        self.apply(batch)
    }

    /// Adds the pieces of an object to the batch, replacing its old ones.
    fn put(&mut self, batch: &mut sled::Batch, key: &[u8], value: Option<&[u8]>) {
        let count = value.map_or(0, |value| put(batch, key, value));
        for piece in count..self.sums.set(key, value) {
            batch.remove(piece_key(key, piece));
        }
    }

    fn apply(&self, batch: sled::Batch) -> Result<(), CopyError> {
        let Some(db) = &self.db else { return Ok(()) };
        db.apply_batch(batch)?;
        failpoint::pass(|| Some("raft.copy.written".into()));
        Ok(())
    }

    fn flush(&mut self) -> Result<(), CopyError> {
        let Some(db) = &self.db else { return Ok(()) };
        db.flush()?;
        failpoint::pass(|| Some("raft.copy.flushed".into()));
        let synced =
            Disk::real().open(&self.health.dir.join("db")).and_then(|f| f.sync(Why::Replace)); // D1
        synced?;
        failpoint::pass(|| Some("raft.copy.synced".into()));
        Ok(())
    }
}
