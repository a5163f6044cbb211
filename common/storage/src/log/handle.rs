//! [`Log`]: the handle to an open log.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread::JoinHandle;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;

use stela_types::clock::Millis;
use stela_types::histogram::Histogram;

use super::shared::Shared;
use super::{
    AppendError, Appended, LogId, NewRecord, Piece, Position, ReadError, RecordRef, SegmentRef,
    Verified, Walk,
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
        self.shared.shut();
        self.shared.syncing.stop();
        self.shared.spares.stop();
        for thread in self.threads.lock().drain(..) {
            // The last handle may be dropped on the sync thread, within the owner's reaction to a failed sync.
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

    /// Sets the threads of the log. Dropping the log ends them.
    pub(super) fn adopt(&self, threads: Vec<JoinHandle<()>>) {
        self.running.threads.lock().extend(threads);
    }

    pub(super) fn shared(&self) -> &Shared {
        &self.running.shared
    }

    /// Appends these records as one batch: all of them or, after an error, none. They are not synced yet.
    ///
    /// # Errors
    /// [`AppendError`] says whether the log stays usable.
    pub fn append(&self, records: &[NewRecord<'_>]) -> Result<Appended, AppendError> {
        let pieces: Vec<Piece<'_>> = records.iter().map(|record| Piece::New(*record)).collect();
        self.shared().append(&pieces, Duration::ZERO)
    }

    /// Like [`append`](Self::append), for records to encode and for records that arrive as bytes.
    ///
    /// # Errors
    /// [`AppendError`] says whether the log stays usable.
    pub fn append_mixed(&self, pieces: &[Piece<'_>]) -> Result<Appended, AppendError> {
        self.shared().append(pieces, Duration::ZERO)
    }

    /// Like [`append_mixed`](Self::append_mixed), for records whose sync may wait for `patience`. They are synced
    /// earlier if others are.
    ///
    /// # Errors
    /// [`AppendError`] says whether the log stays usable.
    pub fn append_within(
        &self,
        pieces: &[Piece<'_>],
        patience: Duration,
    ) -> Result<Appended, AppendError> {
        self.shared().append(pieces, patience)
    }

    /// The time in which a thread was the only one that could append, since the log was opened.
    #[must_use]
    pub fn appending(&self) -> Duration {
        Duration::from_nanos(self.shared().appending.load(Ordering::Relaxed))
    }

    /// Frees the space of a segment that was prepared and is not in use. Returns `false` if there is none.
    pub fn make_room(&self) -> bool {
        self.shared().spares.give_up()
    }

    /// How long its syncs took.
    #[must_use]
    pub fn sync_times(&self) -> Histogram {
        self.shared().syncing.took()
    }

    /// When the running sync began. `None`: no sync is running.
    #[must_use]
    pub fn syncing_since(&self) -> Option<Millis> {
        self.shared().syncing.since()
    }

    /// Reads the record at `at`, a position that an append or a walk has returned.
    ///
    /// # Errors
    /// The record was purged or is damaged, or there is none.
    #[inline]
    pub fn read(&self, at: Position) -> Result<RecordRef, ReadError> {
        self.shared().read(at)
    }

    /// The segment that contains `at`, to read from it directly.
    ///
    /// # Errors
    /// The record was purged or is damaged, or there is none.
    #[inline]
    pub fn hold(&self, at: Position) -> Result<SegmentRef, ReadError> {
        self.shared().hold(at)
    }

    /// Walks the records from `from`, or from the start of the log if that is later.
    #[must_use]
    pub fn walk(&self, from: Position) -> Walk {
        Walk::new(self.running.shared.clone(), from)
    }

    /// Verifies about `step` bytes from a position on, as the disk has them and not the page cache. `None`: there is no
    /// more that is synced.
    ///
    /// # Errors
    /// An I/O error that says nothing about the data.
    pub fn verify(&self, from: Position, step: u64) -> io::Result<Option<Verified>> {
        self.shared().verify(from, step)
    }

    /// The identity of the log.
    #[must_use]
    pub fn id(&self) -> LogId {
        self.shared().id
    }

    /// The end of the last appended record.
    #[must_use]
    pub fn end(&self) -> Position {
        self.shared().end()
    }

    /// The oldest position that is kept.
    #[must_use]
    pub fn start(&self) -> Position {
        self.shared().start()
    }

    /// Everything before this position survives a power loss.
    #[must_use]
    pub fn synced(&self) -> Position {
        self.shared().syncing.synced()
    }

    /// Reports [`synced`](Self::synced) as it grows. The channel closes when the log ends or a sync fails.
    #[must_use]
    pub fn watch_synced(&self) -> watch::Receiver<Position> {
        self.shared().syncing.watch()
    }

    /// Sets the checkpoint that each later segment begins with. It must have everything that the owner still needs from
    /// earlier records, so that their segments can be freed.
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

    /// The disk space that the log uses.
    #[must_use]
    pub fn size(&self) -> LogSize {
        let shared = self.shared();
        let (segments, spares) = (shared.segments.len(), shared.spares.count());
        LogSize { bytes: (segments + spares) as u64 * shared.length, segments, spares }
    }

    /// Stops the log cleanly: syncs all appends, writes the clean mark, syncs it, and ends the threads. Later appends
    /// fail, but reads still work. On a closed log, or after a failed sync, it does nothing.
    ///
    /// # Errors
    /// The mark could not be written. The next start treats the stop as unclean.
    pub fn close(&self) -> io::Result<()> {
        let shared = self.shared();
        if !shared.shut() {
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
