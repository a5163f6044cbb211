//! [`Log`]: the handle to an open log.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread::JoinHandle;
use std::time::Duration;

use parking_lot::Mutex;
#[cfg(any(test, feature = "tokio"))]
use tokio::sync::watch;

use stela_types::clock::Millis;
use stela_types::histogram::Histogram;

use super::shared::Shared;
use super::{
    AppendError, Appended, BatchRecord, LogId, NewRecord, Position, ReadError, RecordRef,
    SegmentRef, VerifyStep, Walk,
};

/// An open log. Clones share the same log. If the last one is dropped without [`close`](Self::close), the log stops as
/// in a crash: records that are not synced yet may be lost.
#[derive(Clone)]
pub struct Log {
    running: Arc<Running>,
}

/// The disk space of a log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogSize {
    /// Bytes on disk, including spare segments.
    pub bytes: u64,
    /// The number of segments in use.
    pub segments: usize,
    /// The number of spare segments.
    pub spares: usize,
}

/// The log and its threads.
pub(super) struct Running {
    shared: Arc<Shared>,
    threads: Mutex<Vec<JoinHandle<()>>>,
}

impl Running {
    fn stop(&self) {
        self.shared.reject_appends();
        self.shared.syncing.stop();
        self.shared.spares.stop();

        for thread in self.threads.lock().drain(..) {
            // The last handle may be dropped on the sync thread itself, in the owner's callback for a failed sync.
            if thread.thread().id() != std::thread::current().id() && thread.join().is_err() {
                tracing::error!(dir = %self.shared.dir.display(), "a thread of the log panicked");
            }
        }
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        self.stop();
    }
}

impl Log {
    pub(super) fn new(shared: Arc<Shared>) -> Self {
        Self { running: Arc::new(Running { shared, threads: Mutex::default() }) }
    }

    /// Takes ownership of the log's threads, which stop when the log is dropped.
    pub(super) fn adopt_threads(&self, threads: Vec<JoinHandle<()>>) {
        self.running.threads.lock().extend(threads);
    }

    pub(super) fn shared(&self) -> &Shared {
        &self.running.shared
    }

    /// Appends the records atomically as one batch. They are not synced yet when this returns.
    ///
    /// # Errors
    /// See [`AppendError`] for whether the log stays usable.
    pub fn append(&self, records: &[NewRecord<'_>]) -> Result<Appended, AppendError> {
        let batch: Vec<BatchRecord<'_>> =
            records.iter().map(|record| BatchRecord::New(*record)).collect();
        self.shared().append(&batch, Duration::ZERO)
    }

    /// Like [`append`](Self::append), but also accepts records that are already encoded.
    ///
    /// # Errors
    /// See [`AppendError`] for whether the log stays usable.
    pub fn append_mixed(&self, records: &[BatchRecord<'_>]) -> Result<Appended, AppendError> {
        self.shared().append(records, Duration::ZERO)
    }

    /// Like [`append_mixed`](Self::append_mixed), but allows the sync to be delayed by up to `max_sync_delay`. The
    /// records are synced earlier if another append triggers a sync.
    ///
    /// # Errors
    /// See [`AppendError`] for whether the log stays usable.
    pub fn append_within(
        &self,
        records: &[BatchRecord<'_>],
        max_sync_delay: Duration,
    ) -> Result<Appended, AppendError> {
        self.shared().append(records, max_sync_delay)
    }

    /// Starts the sync of all appended records, including those whose sync may be delayed.
    pub fn request_sync(&self) {
        self.shared().syncing.sync_now();
    }

    /// Returns the total time for which appends have held the append lock since the log was opened.
    #[must_use]
    pub fn append_lock_time(&self) -> Duration {
        Duration::from_nanos(self.shared().append_lock_nanos.load(Ordering::Relaxed))
    }

    /// Deletes one spare segment to free disk space. Returns `false` if there is none.
    pub fn release_spare(&self) -> bool {
        self.shared().spares.release_one()
    }

    /// Returns a histogram of sync durations.
    #[must_use]
    pub fn sync_times(&self) -> Histogram {
        self.shared().syncing.durations()
    }

    /// Returns when the current sync started, or `None` if no sync is running.
    #[must_use]
    pub fn syncing_since(&self) -> Option<Millis> {
        self.shared().syncing.running_since()
    }

    /// Reads the record at `position`, a position that an append or a walk has returned.
    ///
    /// # Errors
    /// The record was purged, is corrupt, or does not exist.
    #[inline]
    pub fn read(&self, position: Position) -> Result<RecordRef, ReadError> {
        self.shared().read(position)
    }

    /// Returns the segment that contains `position`, for reading from it directly.
    ///
    /// # Errors
    /// The record was purged, is corrupt, or does not exist.
    #[inline]
    pub fn hold(&self, position: Position) -> Result<SegmentRef, ReadError> {
        self.shared().hold(position)
    }

    /// Iterates over the records from `from`, or from the start of the log if that is later.
    #[must_use]
    pub fn walk(&self, from: Position) -> Walk {
        Walk::new(self.running.shared.clone(), from)
    }

    /// Verifies about `step` bytes starting at `from`, reading from the disk rather than the page cache. Returns `None`
    /// when no synced data is left.
    ///
    /// # Errors
    /// An I/O error that does not imply corruption.
    pub fn verify(&self, from: Position, step: u64) -> io::Result<Option<VerifyStep>> {
        self.shared().verify(from, step)
    }

    /// Returns the id of the log.
    #[must_use]
    pub fn id(&self) -> LogId {
        self.shared().id
    }

    /// Returns the end of the last appended record.
    #[must_use]
    pub fn end(&self) -> Position {
        self.shared().end()
    }

    /// Returns the oldest retained position.
    #[must_use]
    pub fn start(&self) -> Position {
        self.shared().start()
    }

    /// Returns the synced position. Everything before it survives a power loss.
    #[must_use]
    pub fn synced(&self) -> Position {
        self.shared().syncing.synced()
    }

    /// Subscribes to changes of [`synced`](Self::synced). The channel closes when the log stops or a sync fails.
    #[cfg(any(test, feature = "tokio"))]
    #[must_use]
    pub fn watch_synced(&self) -> watch::Receiver<Position> {
        self.shared().syncing.watch()
    }

    /// Sets the checkpoint that is written at the start of each later segment. It must contain everything that the
    /// owner still needs from earlier records, so that their segments can be freed.
    pub fn set_checkpoint(&self, checkpoint: Vec<u8>) {
        *self.shared().checkpoint.lock() = Some(checkpoint);
    }

    /// Frees the segments that are entirely below `upto`, if the following segment is synced.
    ///
    /// # Errors
    /// An I/O error. Segments that could not be freed are still there.
    pub fn purge(&self, upto: Position) -> io::Result<()> {
        self.shared().purge(upto)
    }

    /// Returns the disk space that the log uses.
    #[must_use]
    pub fn size(&self) -> LogSize {
        let shared = self.shared();
        let segments = shared.segments.len();
        let spares = shared.spares.count();
        LogSize { bytes: (segments + spares) as u64 * shared.length, segments, spares }
    }

    /// Shuts the log down cleanly: syncs all appends, writes and syncs the clean-shutdown record, and stops the
    /// threads. Later appends fail, but reads still work. Writes nothing if the log is already closed or a sync has
    /// failed.
    ///
    /// # Errors
    /// The clean-shutdown record could not be written. The next start treats the shutdown as unclean.
    pub fn close(&self) -> io::Result<()> {
        let shared = self.shared();
        if !shared.reject_appends() {
            return Ok(());
        }

        let closed = shared.close();
        self.running.stop();
        closed
    }
}

impl std::fmt::Debug for Log {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Log({}, {}..{})", self.shared().dir.display(), self.start(), self.end())
    }
}
