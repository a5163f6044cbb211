//! Writes the sled copy asynchronously on a dedicated thread.
//!
//! **Invariant**: a batch contains all changes up to the entry that it records as applied, so the copy always equals
//! the state after that entry.

use std::collections::{BTreeMap, HashSet};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, TrySendError, sync_channel};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use stela_common::failpoint;
use stela_common::fs::{self, Disk, SyncReason};
use stela_meta_state::object::{Key, Object};

use super::error::CopyError;
use super::format::{META, ObjectHashes, chunk_key, encode_meta, put};
use super::{Applied, DIR, Delta, FAILURE_MARKER_FILE, OpenCopy};
use crate::error::StartError;
use crate::raft::types::{LogId, StoredMembership};

/// A sled call that takes longer than this is assumed to hang forever.
const HANG_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a clean shutdown waits for the writer.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(10);
/// The maximum number of queued deltas. If the queue overflows, the copy is later rewritten from the full state.
pub(super) const QUEUE_CAPACITY: usize = 1024;
/// Changes are batched for this long before they are written and flushed, so that a frequently changed object is
/// written only once.
const FLUSH_INTERVAL: Duration = Duration::from_millis(500);
/// The number of pending objects above which a batch is written early.
const MAX_PENDING_OBJECTS: usize = 16_384;
/// The wakeup interval when there is nothing to flush.
const IDLE_TIMEOUT: Duration = Duration::from_secs(3600);

enum Job {
    Delta(Delta),
    /// Rewrite the copy from the full current state.
    All,
    Close(std::sync::mpsc::Sender<()>),
}

/// Tracks whether sled has failed or is hanging.
struct Health {
    dir: PathBuf,
    /// The start time of the sled call in progress.
    call_started: Mutex<Option<Instant>>,
    failed: AtomicBool,
}

impl Health {
    fn has_failed(&self) -> bool {
        if !self.failed.load(Ordering::Acquire)
            && self.call_started.lock().is_some_and(|since| since.elapsed() > HANG_TIMEOUT)
        {
            self.fail("sled does not answer");
        }
        self.failed.load(Ordering::Acquire)
    }

    /// Abandons the copy, and logs the first failure.
    fn fail(&self, reason: &str) {
        if self.failed.swap(true, Ordering::AcqRel) {
            return;
        }
        tracing::error!(
            why = reason,
            "the copy of the applied state is abandoned: nothing depends on it, and it is rebuilt at the next start"
        );
        if let Err(error) = fs::write(self.dir.join(FAILURE_MARKER_FILE), reason) {
            tracing::warn!(%error, "the next start may use the abandoned copy");
        }
    }
}

/// A handle to the thread that writes the copy.
pub struct CopyWriter {
    jobs: SyncSender<Job>,
    needs_rewrite: Arc<AtomicBool>,
    health: Arc<Health>,
    thread: Mutex<Option<std::thread::JoinHandle<()>>>,
}

/// A callback that returns the full state when the copy must be rewritten.
pub type StateProvider = Arc<dyn Fn() -> Applied + Send + Sync>;

impl CopyWriter {
    /// Returns a writer that discards all changes.
    #[must_use]
    pub fn abandoned() -> Self {
        let failed = AtomicBool::new(true);
        let health = Health { dir: PathBuf::new(), call_started: Mutex::default(), failed };
        let (jobs, _) = sync_channel(0);
        Self {
            jobs,
            needs_rewrite: Arc::default(),
            health: Arc::new(health),
            thread: Mutex::default(),
        }
    }

    /// Queues the changes of an apply. Never blocks.
    pub fn enqueue(&self, delta: Delta) {
        if self.needs_rewrite.load(Ordering::Acquire) || self.health.has_failed() {
            return; // a full rewrite is pending, or the copy is abandoned
        }
        if let Err(TrySendError::Full(_)) = self.jobs.try_send(Job::Delta(delta)) {
            self.needs_rewrite.store(true, Ordering::Release);
        }
    }

    /// Requests a full rewrite after the entire state was replaced.
    pub fn request_rewrite(&self) {
        self.needs_rewrite.store(true, Ordering::Release);
        let _ = self.jobs.try_send(Job::All); // if the queue is full, the writer will see the flag
    }

    /// Writes and flushes the queued changes, then stops the writer. A hung writer is left running.
    pub fn close(&self) {
        self.close_within(CLOSE_TIMEOUT);
    }

    pub(super) fn close_within(&self, timeout: Duration) {
        let Some(thread) = self.thread.lock().take() else { return };
        let deadline = Instant::now() + timeout;

        // The queue may be full, and a blocking send would never return if the writer hangs.
        let (done, closed) = std::sync::mpsc::channel();
        let mut close = Job::Close(done);
        while let Err(TrySendError::Full(unsent)) = self.jobs.try_send(close) {
            if Instant::now() > deadline {
                return self.health.fail("sled does not answer, and the nameserver stops");
            }
            close = unsent;
            std::thread::sleep(Duration::from_millis(5));
        }

        match closed.recv_timeout(deadline.saturating_duration_since(Instant::now())) {
            Err(RecvTimeoutError::Timeout) => {
                self.health.fail("sled does not answer, and the nameserver stops");
            }
            _ => drop(thread.join()),
        }
    }
}

/// Starts the writer thread. If `fresh` is set, the full state is written first. `keep` holds the directory lock for as
/// long as the writer runs.
pub fn start(
    stored: OpenCopy,
    dir: &Path,
    full_state: StateProvider,
    fresh: bool,
    keep: Arc<dyn std::any::Any + Send + Sync>,
) -> Result<CopyWriter, StartError> {
    let (jobs, queue) = sync_channel(QUEUE_CAPACITY);
    let needs_rewrite = Arc::new(AtomicBool::new(fresh));
    let health = Arc::new(Health {
        dir: dir.join(DIR),
        call_started: Mutex::default(),
        failed: AtomicBool::new(false),
    });
    let mut writer = Writer {
        db: Some(stored.db),
        sums: stored.sums,
        upto: None,
        pending: None,
        full_state,
        needs_rewrite: needs_rewrite.clone(),
        health: health.clone(),
    };

    let run = move || {
        // Only the next start reads the copy, so its writer yields the CPU to Raft and to requests.
        stela_common::priority::lower_current_thread();
        writer.run(&queue);
        drop(writer);
        drop(keep);
    };
    let thread = std::thread::Builder::new()
        .name("applied".into())
        .spawn(run)
        .map_err(StartError::io(dir))?;
    Ok(CopyWriter { jobs, needs_rewrite, health, thread: Mutex::new(Some(thread)) })
}

/// The merged changes of several applies.
#[derive(Default)]
struct PendingChanges {
    membership: StoredMembership,
    objects: BTreeMap<Key, Option<Object>>,
}

struct Writer {
    db: Option<sled::Db>,
    sums: ObjectHashes,
    /// The last entry whose changes are written or pending. Older deltas in the queue are obsolete.
    upto: Option<LogId>,
    /// The changes that are not written yet.
    pending: Option<PendingChanges>,
    full_state: StateProvider,
    needs_rewrite: Arc<AtomicBool>,
    health: Arc<Health>,
}

impl Writer {
    fn run(&mut self, queue: &Receiver<Job>) {
        // The deadline for writing and flushing the pending changes.
        let mut flush_at: Option<Instant> = None;
        loop {
            if self.needs_rewrite.load(Ordering::Acquire) {
                let closing = self.rewrite(queue);
                if let Some(done) = closing {
                    self.db = None;
                    let _ = done.send(());
                    return;
                }
            }

            let wait = flush_at.map_or(IDLE_TIMEOUT, |flush_at| {
                flush_at.saturating_duration_since(Instant::now())
            });
            if wait.is_zero() {
                flush_at = None;
                self.attempt(Self::write);
                self.attempt(Self::flush);
                continue;
            }

            match queue.recv_timeout(wait) {
                Ok(Job::Delta(delta)) => {
                    self.merge_delta(delta);
                    flush_at.get_or_insert_with(|| Instant::now() + FLUSH_INTERVAL);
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

    /// Rewrites the copy from the full state. If a request to close was queued, returns the sender that confirms it.
    fn rewrite(&mut self, queue: &Receiver<Job>) -> Option<std::sync::mpsc::Sender<()>> {
        // The queued deltas are older than the state that is about to be copied.
        let mut closing = None;
        while let Ok(job) = queue.try_recv() {
            if let Job::Close(done) = job {
                closing = Some(done);
                break;
            }
        }
        self.needs_rewrite.store(false, Ordering::Release);
        self.pending = None;

        let applied = (self.full_state)();
        self.attempt(|writer| writer.write_all(&applied));
        self.attempt(Self::flush);
        closing
    }

    /// Runs a sled operation and catches errors and panics. After a failure, nothing more is written.
    fn attempt(&mut self, operation: impl FnOnce(&mut Self) -> Result<(), CopyError>) {
        if self.db.is_none() {
            return;
        }

        *self.health.call_started.lock() = Some(Instant::now());
        let outcome = catch_unwind(AssertUnwindSafe(|| operation(self)));
        *self.health.call_started.lock() = None;

        if let Err(error) = outcome.unwrap_or(Err(CopyError::WritePanicked)) {
            self.health.fail(&error.to_string());
        }
        if self.health.has_failed() {
            // Leak the database, because dropping it would flush and wait for a thread that has exited.
            std::mem::forget(self.db.take());
        }
    }

    fn merge_delta(&mut self, delta: Delta) {
        if delta.last <= self.upto {
            return; // already included by a rewrite from a later state
        }

        self.upto = delta.last;
        let pending = self.pending.get_or_insert_default();
        pending.membership = delta.membership;
        pending.objects.extend(delta.objects);
        if pending.objects.len() > MAX_PENDING_OBJECTS {
            self.attempt(Self::write);
        }
    }

    /// Writes the pending changes.
    fn write(&mut self) -> Result<(), CopyError> {
        let Some(PendingChanges { membership, objects }) = self.pending.take() else {
            return Ok(());
        };

        let mut batch = sled::Batch::default();
        for (key, object) in objects {
            let key = rmp_serde::to_vec(&key)?;
            let value = object.as_ref().map(rmp_serde::to_vec_named).transpose()?;
            self.put(&mut batch, &key, value.as_deref());
        }

        batch.insert(META, encode_meta(self.upto, &membership, self.sums.sum));
        self.apply(batch)
    }

    fn write_all(&mut self, applied: &Applied) -> Result<(), CopyError> {
        let mut batch = sled::Batch::default();
        let mut obsolete_keys: HashSet<Vec<u8>> = self.sums.objects.keys().cloned().collect();
        self.upto = applied.last;

        for key in applied.state.keys() {
            let Some(object) = applied.state.get(&key) else { continue };
            let key = rmp_serde::to_vec(&key)?;
            let value = rmp_serde::to_vec_named(&object)?;
            self.put(&mut batch, &key, Some(&value));
            obsolete_keys.remove(&key);
        }
        for key in &obsolete_keys {
            self.put(&mut batch, key, None);
        }

        batch.insert(META, encode_meta(applied.last, &applied.membership, self.sums.sum));
        self.apply(batch)
    }

    /// Adds the chunks of an object to the batch, replacing its old chunks.
    fn put(&mut self, batch: &mut sled::Batch, key: &[u8], value: Option<&[u8]>) {
        let new_chunks = match value {
            Some(value) => put(batch, key, value),
            None => 0,
        };
        let old_chunks = self.sums.set(key, value);
        for chunk_index in new_chunks..old_chunks {
            batch.remove(chunk_key(key, chunk_index));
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

        // sled's flush does not sync the file (D1).
        Disk::real().open(&self.health.dir.join("db"))?.sync(SyncReason::Replace)?;
        failpoint::pass(|| Some("raft.copy.synced".into()));
        Ok(())
    }
}
