//! Makes the log durable: one thread runs one sync at a time, and each covers all appends since the last one.
//!
//! **Invariants**
//! * A position is reported only if everything before it was synced. Before a position in a new segment is reported,
//!   the previous segment and the directory are synced too (R24, H36).
//! * A failed sync is fatal: the owner is told once, nothing is reported afterwards, and no sync is retried (H7).
//! * An append that may wait does not delay others: it is synced with the next one that may not wait, or when its time
//!   is over.
//! * Reported positions only grow. When the thread ends, waiting callers are woken because their channel closes.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};
use tokio::sync::watch;

use super::segment::Segment;
use super::shared::Shared;
use super::{Fatal, Position};
use crate::fs::{Disk, Why};
use stela_types::clock::Millis;
use stela_types::histogram::Histogram;

/// The time after the last sync at which an idle log writes a mark. R24 allows a second.
const IDLE: Duration = Duration::from_millis(500);

/// The owner's reaction to a failed sync.
pub(super) type OnFatal = Box<dyn Fn(io::Error) + Send + Sync>;

/// How far the log is synced, and what to sync next.
pub(super) struct Syncing {
    disk: Disk,
    dir: PathBuf,
    mark_idle: bool,
    on_fatal: OnFatal,
    state: Mutex<State>,
    /// Wakes the thread: something was appended, or it must stop.
    work: Condvar,
    /// Wakes callers of [`wait`](Self::wait).
    done: Condvar,
    synced: AtomicU64,
    /// When the running sync began, in ms of `CLOCK_BOOTTIME`. 0: none is running.
    began: AtomicU64,
    failed: AtomicBool,
    /// How long syncs took.
    took: Mutex<Histogram>,
    reports: watch::Receiver<Position>,
}

struct State {
    active: Arc<Segment>,
    /// Previous segments that were not synced since they were written to.
    rolled: Vec<Arc<Segment>>,
    /// The next sync may wait until then.
    due: Option<Instant>,
    fatal: Option<Fatal>,
    stop: bool,
}

impl Syncing {
    /// The state of a log that is synced up to `synced`. The sender belongs to [`run`](Self::run).
    pub(super) fn new(
        disk: Disk,
        dir: PathBuf,
        mark_idle: bool,
        on_fatal: OnFatal,
        active: Arc<Segment>,
        synced: Position,
    ) -> (Self, watch::Sender<Position>) {
        let (report, reports) = watch::channel(synced);
        let state =
            Mutex::new(State { active, rolled: Vec::new(), due: None, fatal: None, stop: false });
        let syncing = Self {
            disk,
            dir,
            mark_idle,
            on_fatal,
            state,
            work: Condvar::new(),
            done: Condvar::new(),
            synced: AtomicU64::new(synced.0),
            began: AtomicU64::new(0),
            failed: AtomicBool::new(false),
            took: Mutex::default(),
            reports,
        };
        (syncing, report)
    }

    #[inline]
    pub(super) fn synced(&self) -> Position {
        Position(self.synced.load(Ordering::Acquire))
    }

    pub(super) fn watch(&self) -> watch::Receiver<Position> {
        self.reports.clone()
    }

    /// When the running sync began. `None`: no sync is running.
    pub(super) fn since(&self) -> Option<Millis> {
        Some(Millis(self.began.load(Ordering::Acquire))).filter(|began| began.0 != 0)
    }

    /// How long syncs took.
    pub(super) fn took(&self) -> Histogram {
        self.took.lock().clone()
    }

    /// Something was appended that must be synced within `patience`.
    #[inline]
    pub(super) fn wake(&self, patience: Duration) {
        let due = Instant::now() + patience;
        // With the lock held, the thread either has not read the end yet or is already waiting.
        let sooner = {
            let mut state = self.state.lock();
            let sooner = state.due.is_none_or(|known| due < known);
            if sooner {
                state.due = Some(due);
            }
            sooner
        };
        if sooner {
            self.work.notify_one();
        }
    }

    /// The log continues in `next`. Called before its end moves there.
    pub(super) fn rolled(&self, full: Arc<Segment>, next: Arc<Segment>) {
        let mut state = self.state.lock();
        state.rolled.push(full);
        state.active = next;
    }

    #[inline]
    pub(super) fn fatal(&self) -> Option<Fatal> {
        if self.failed.load(Ordering::Acquire) { self.state.lock().fatal.clone() } else { None }
    }

    /// A sync failed, here or elsewhere in the log. Only the first call has an effect.
    pub(super) fn fail(&self, error: io::Error) {
        {
            let mut state = self.state.lock();
            if state.fatal.is_some() {
                return;
            }
            state.fatal = Some(Fatal(error.to_string().into()));
            self.failed.store(true, Ordering::Release);
        }
        (self.on_fatal)(error);
        self.work.notify_all();
        self.done.notify_all();
    }

    /// Waits until the log is synced up to `to`.
    pub(super) fn wait(&self, to: Position) -> Result<(), Fatal> {
        let mut state = self.state.lock();
        // Without patience: sync at once.
        state.due = None;
        self.work.notify_one();
        while self.synced() < to {
            if let Some(fatal) = &state.fatal {
                return Err(fatal.clone());
            }
            if state.stop {
                return Err(Fatal("it was closed before".into()));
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

    /// The thread.
    pub(super) fn run(&self, log: &Shared, report: &watch::Sender<Position>) {
        // The last mark of the idle log, or the last attempt at one. Recovery writes one too.
        let mut marked = self.synced();
        let mut state = self.state.lock();
        while !state.stop && state.fatal.is_none() {
            let end = log.end();
            if end > self.synced() {
                if let Some(due) = state.due.filter(|due| *due > Instant::now()) {
                    self.work.wait_until(&mut state, due);
                    continue;
                }
                state.due = None;
                // Taken after the end was read, so that it has all segments that were completed before that end.
                let (rolled, active) = (std::mem::take(&mut state.rolled), state.active.clone());
                drop(state);
                self.began.store(Millis::now().0, Ordering::Release);
                let begun = Instant::now();
                let synced = self.sync(&rolled, &active);
                self.took.lock().add(begun.elapsed());
                self.began.store(0, Ordering::Release);
                match synced {
                    Ok(()) => self.report(end, report),
                    Err(error) => self.fail(error),
                }
                drop((rolled, active));
                state = self.state.lock();
                continue;
            }
            // A late notice about records that are already synced must not make the next sync due.
            state.due = None;
            if !self.mark_idle || marked == end {
                self.work.wait(&mut state);
            } else if self.work.wait_for(&mut state, IDLE).timed_out() {
                drop(state);
                marked = log.mark_idle().unwrap_or(end);
                state = self.state.lock();
            }
        }
    }

    fn sync(&self, rolled: &[Arc<Segment>], active: &Segment) -> io::Result<()> {
        for full in rolled {
            full.file.sync(Why::Roll)?;
        }
        if !rolled.is_empty() {
            self.disk.sync_dir(&self.dir, Why::Roll)?;
        }
        active.file.sync(Why::Commit)
    }

    fn report(&self, end: Position, report: &watch::Sender<Position>) {
        {
            let _state = self.state.lock();
            self.synced.store(end.0, Ordering::Release);
        }
        self.done.notify_all();
        report.send_replace(end);
    }
}
