//! Group commit. One thread runs one sync at a time, and each sync covers all appends since the previous one. Under
//! concurrent load, a sync first [gathers](super::gather) records.
//!
//! **Invariants**
//! * A position is reported only if everything before it was synced. Before a position in a new segment is reported,
//!   the previous segment and the directory are synced too (R24, H36).
//! * A failed sync is fatal: the owner is notified once, the synced position stops advancing, and no sync is retried
//!   (H7).
//! * An append that allows a delayed sync never delays other appends. It is synced with the next urgent append, or at
//!   its deadline.
//! * Reported positions only increase. When the thread exits, the channel closes, which wakes its subscribers.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};
#[cfg(any(test, feature = "tokio"))]
use tokio::sync::watch;

use super::gather::Gathering;
use super::segment::Segment;
use super::shared::Shared;
use super::{Fatal, Position};
use crate::fs::{Disk, SyncReason};
use stela_types::clock::Millis;
use stela_types::histogram::Histogram;

/// An idle log writes a sync mark this long after its last sync. R24 allows one second.
const IDLE_MARK_DELAY: Duration = Duration::from_millis(500);

/// The owner's callback for a failed sync.
pub(super) type OnFatal = Box<dyn Fn(io::Error) + Send + Sync>;

/// Sends a synced position to the subscribers, which exist only with the `tokio` feature. Dropping it closes their
/// channel.
pub(super) type Reporter = Box<dyn Fn(Position) + Send>;

/// Tracks the synced position and the files that need a sync.
pub(super) struct Syncer {
    disk: Disk,
    dir: PathBuf,
    mark_idle: bool,
    on_fatal: OnFatal,
    state: Mutex<State>,
    /// Wakes the sync thread after an append, or when it must stop.
    work: Condvar,
    /// Wakes callers of [`wait`](Self::wait).
    done: Condvar,
    synced: AtomicU64,
    /// When the current sync started, in ms of `CLOCK_BOOTTIME`, or 0 if none is running.
    sync_started_ms: AtomicU64,
    failed: AtomicBool,
    /// A histogram of sync durations.
    durations: Mutex<Histogram>,
    #[cfg(any(test, feature = "tokio"))]
    reports: watch::Receiver<Position>,
}

struct State {
    active: Arc<Segment>,
    /// Previous segments that still have unsynced writes.
    rolled: Vec<Arc<Segment>>,
    /// The time until which the next sync may be delayed.
    deadline: Option<Instant>,
    /// The records that allow no such delay.
    gathering: Gathering,
    fatal: Option<Fatal>,
    stop: bool,
}

impl Syncer {
    /// Creates the state of a log that is synced up to `synced`. Pass the returned reporter to [`run`](Self::run).
    pub(super) fn new(
        disk: Disk,
        dir: PathBuf,
        mark_idle: bool,
        on_fatal: OnFatal,
        active: Arc<Segment>,
        synced: Position,
    ) -> (Self, Reporter) {
        #[cfg(any(test, feature = "tokio"))]
        let (sender, reports) = watch::channel(synced);
        #[cfg(any(test, feature = "tokio"))]
        let report: Reporter = Box::new(move |end| _ = sender.send_replace(end));
        #[cfg(not(any(test, feature = "tokio")))]
        let report: Reporter = Box::new(|_| {});

        let state = Mutex::new(State {
            active,
            rolled: Vec::new(),
            deadline: None,
            gathering: Gathering::default(),
            fatal: None,
            stop: false,
        });

        let syncing = Self {
            disk,
            dir,
            mark_idle,
            on_fatal,
            state,
            work: Condvar::new(),
            done: Condvar::new(),
            synced: AtomicU64::new(synced.0),
            sync_started_ms: AtomicU64::new(0),
            failed: AtomicBool::new(false),
            durations: Mutex::default(),
            #[cfg(any(test, feature = "tokio"))]
            reports,
        };
        (syncing, report)
    }

    #[inline]
    pub(super) fn synced(&self) -> Position {
        Position(self.synced.load(Ordering::Acquire))
    }

    #[cfg(any(test, feature = "tokio"))]
    pub(super) fn watch(&self) -> watch::Receiver<Position> {
        self.reports.clone()
    }

    /// Returns when the current sync started, or `None` if no sync is running.
    pub(super) fn running_since(&self) -> Option<Millis> {
        Some(Millis(self.sync_started_ms.load(Ordering::Acquire))).filter(|began| began.0 != 0)
    }

    /// Returns a histogram of sync durations.
    pub(super) fn durations(&self) -> Histogram {
        self.durations.lock().clone()
    }

    /// Requests a sync within `max_delay`, after an append of `records` records.
    #[inline]
    pub(super) fn wake(&self, records: usize, max_delay: Duration) {
        let deadline = Instant::now() + max_delay;

        // While we hold the lock, the thread has either not read the end yet or is already waiting, so no wakeup is
        // lost.
        let mut state = self.state.lock();
        let is_sooner = state.deadline.is_none_or(|current| deadline < current);
        if is_sooner {
            state.deadline = Some(deadline);
        }
        let ends_wait = max_delay.is_zero() && state.gathering.add(records);
        drop(state);

        if is_sooner || ends_wait {
            self.work.notify_one();
        }
    }

    /// Requests a sync that is neither delayed nor waits for more records.
    pub(super) fn sync_now(&self) {
        let mut state = self.state.lock();
        state.deadline = Some(Instant::now());
        state.gathering.cancel_wait();
        self.work.notify_one();
    }

    /// Notes that the log has rolled to `next`. Must be called before the end of the log advances into it.
    pub(super) fn rolled(&self, full: Arc<Segment>, next: Arc<Segment>) {
        let mut state = self.state.lock();
        state.rolled.push(full);
        state.active = next;
    }

    #[inline]
    pub(super) fn fatal(&self) -> Option<Fatal> {
        if self.failed.load(Ordering::Acquire) { self.state.lock().fatal.clone() } else { None }
    }

    /// Records a fatal sync failure from any part of the log. Only the first call has an effect.
    pub(super) fn fail(&self, error: io::Error) {
        {
            let mut state = self.state.lock();
            if state.fatal.is_some() {
                return;
            }
            state.fatal = Some(Fatal(error.to_string().into()));
            self.failed.store(true, Ordering::Release);
        }

        // The owner's callback runs without the lock, because it may drop the log.
        (self.on_fatal)(error);
        self.work.notify_all();
        self.done.notify_all();
    }

    /// Waits until the log is synced up to `to`.
    pub(super) fn wait(&self, to: Position) -> Result<(), Fatal> {
        let mut state = self.state.lock();
        // Cancel any delay and sync immediately.
        state.deadline = None;
        state.gathering.cancel_wait();
        self.work.notify_one();

        while self.synced() < to {
            if let Some(fatal) = &state.fatal {
                return Err(fatal.clone());
            }
            if state.stop {
                return Err(Fatal("it was already closed".into()));
            }
            self.done.wait(&mut state);
        }
        Ok(())
    }

    pub(super) fn stop(&self) {
        self.state.lock().stop = true;
        self.work.notify_all();
        self.done.notify_all();
    }

    /// Runs the sync thread until the log stops or a sync fails.
    pub(super) fn run(&self, log: &Shared, report: &Reporter) {
        // The position of the last idle sync mark, or of the last attempt to write one. Recovery also writes a mark.
        let mut marked = self.synced();
        let mut state = self.state.lock();

        while !state.stop && state.fatal.is_none() {
            let end = log.end();
            if end > self.synced() {
                let now = Instant::now();
                let delayed_until = state.deadline.filter(|deadline| *deadline > now);
                if let Some(deadline) = delayed_until.or_else(|| state.gathering.wait_until(now)) {
                    self.work.wait_until(&mut state, deadline);
                    continue;
                }

                state.deadline = None;
                let covered = state.gathering.take();
                // Take the list after reading the end, so that it includes all segments completed before that end.
                let rolled = std::mem::take(&mut state.rolled);
                let active = state.active.clone();

                // Appends need the lock to request the next sync, so it is released during this one.
                drop(state);
                match self.timed_sync(&rolled, &active) {
                    Ok(duration) => {
                        // This precedes the report, after which the same writers append their next records.
                        self.state.lock().gathering.on_synced(covered, duration);
                        self.report(end, report);
                    }
                    Err(error) => self.fail(error),
                }
                drop((rolled, active));
                state = self.state.lock();
                continue;
            }

            // A late wakeup for records that are already synced must not set a deadline for the next sync.
            state.deadline = None;
            state.gathering.take();
            if !self.mark_idle || marked == end {
                self.work.wait(&mut state);
            } else if self.work.wait_for(&mut state, IDLE_MARK_DELAY).timed_out() {
                drop(state);
                marked = log.mark_idle().unwrap_or(end);
                state = self.state.lock();
            }
        }
    }

    /// Runs a sync, and records its start and its duration. Returns the duration.
    fn timed_sync(&self, rolled: &[Arc<Segment>], active: &Segment) -> io::Result<Duration> {
        self.sync_started_ms.store(Millis::now().0, Ordering::Release);
        let started = Instant::now();
        let result = self.sync(rolled, active);
        let duration = started.elapsed();
        self.durations.lock().add(duration);
        self.sync_started_ms.store(0, Ordering::Release);
        result.map(|()| duration)
    }

    fn sync(&self, rolled: &[Arc<Segment>], active: &Segment) -> io::Result<()> {
        for full in rolled {
            full.file.sync(SyncReason::Roll)?;
        }
        if !rolled.is_empty() {
            self.disk.sync_dir(&self.dir, SyncReason::Roll)?;
        }
        active.file.sync(SyncReason::Commit)
    }

    fn report(&self, end: Position, report: &Reporter) {
        // The lock keeps a waiter from missing the wakeup between its check and its wait.
        {
            let _state = self.state.lock();
            self.synced.store(end.0, Ordering::Release);
        }
        self.done.notify_all();
        report(end);
    }
}
