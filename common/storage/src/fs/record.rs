//! The record of a disk's operations, for crash tests.
//!
//! **Invariants**
//! * The order of operations in the record is one in which the disk may have seen them: all but syncs run and are
//!   recorded under one lock.
//! * A sync is recorded at its start and at its end. Everything recorded before the start is on disk at the end;
//!   operations in between may or may not be.

use std::io;

use parking_lot::{Condvar, Mutex};

use super::{Handle, Hook, Op, Synced, Why};

/// A step to leave out, to check that a crash test detects the mistake.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Skip {
    /// The sync before the log reports records as synced.
    Commit,
    /// The sync of the full segment when the log continues in a new one.
    Roll,
    /// The sync of the directory when the log continues in a new segment.
    RollDir,
    /// Rewriting the tail at recovery. It is synced, but the pages are not dirty (H7).
    WriteAgain,
    /// The sync after recovery's writes.
    Recover,
    /// The sync of a file before it replaces another or takes effect: a snapshot, or one of the files beside the log.
    Replace,
}

impl Skip {
    fn sync(self, why: Why, dir: bool) -> bool {
        match self {
            Self::Commit => why == Why::Commit,
            Self::Roll => why == Why::Roll && !dir,
            Self::RollDir => why == Why::Roll && dir,
            Self::WriteAgain => false,
            Self::Recover => why == Why::Recover,
            Self::Replace => why == Why::Replace && !dir,
        }
    }
}

type Inject = Box<dyn FnMut(&Op) -> Option<io::Error> + Send>;

/// The record of a run.
pub struct Recorder {
    noted: Mutex<Noted>,
    slow: Mutex<bool>,
    quick: Condvar,
    skip: Option<Skip>,
    physical: bool,
}

#[derive(Default)]
struct Noted {
    ops: Vec<Op>,
    names: u64,
    inject: Option<Inject>,
}

impl Default for Recorder {
    fn default() -> Self {
        Self {
            noted: Mutex::default(),
            slow: Mutex::new(false),
            quick: Condvar::new(),
            skip: None,
            physical: true,
        }
    }
}

impl Recorder {
    /// An empty record.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Leaves out one step. The caller gets a success.
    #[must_use]
    pub fn skip(mut self, skip: Option<Skip>) -> Self {
        self.skip = skip;
        self
    }

    /// Records syncs without running them. The record alone decides what a crash leaves, and thousands of small
    /// recoveries take seconds instead of minutes.
    #[must_use]
    pub fn without_physical_sync(mut self) -> Self {
        self.physical = false;
        self
    }

    /// Passes each later operation to `inject` first, which may make it fail.
    pub fn inject(&self, inject: impl FnMut(&Op) -> Option<io::Error> + Send + 'static) {
        self.noted.lock().inject = Some(Box::new(inject));
    }

    /// Stops injecting errors.
    pub fn heal(&self) {
        self.noted.lock().inject = None;
    }

    /// Makes the disk slow: a sync of a log begins but does not end, and appends accumulate.
    pub fn slow(&self, slow: bool) {
        *self.slow.lock() = slow;
        self.quick.notify_all();
    }

    /// Adds a remark of the test.
    pub fn mark(&self, what: u32, value: u64) {
        self.noted.lock().ops.push(Op::Mark { what, value });
    }

    /// The number of recorded operations.
    pub fn len(&self) -> usize {
        self.noted.lock().ops.len()
    }

    /// Whether the record is empty.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// A copy of the record.
    pub fn ops(&self) -> Vec<Op> {
        self.noted.lock().ops.clone()
    }
}

impl Hook for Recorder {
    fn handle(&self) -> Handle {
        Handle(self.noted.lock().name())
    }

    /// Runs and records an operation under the lock. So a write that is recorded before the start of a sync has
    /// returned before it.
    fn run(&self, op: Op, run: &mut dyn FnMut() -> io::Result<()>) -> io::Result<()> {
        let mut noted = self.noted.lock();
        noted.refuse(&op)?;
        run()?;
        let left_out =
            self.skip == Some(Skip::WriteAgain) && matches!(op, Op::Write { again: true, .. });
        if !left_out {
            noted.ops.push(op);
        }
        Ok(())
    }

    fn sync(
        &self,
        of: Synced,
        why: Why,
        run: &mut dyn FnMut() -> io::Result<()>,
    ) -> io::Result<()> {
        let dir = matches!(of, Synced::Dir(_));
        let sync = {
            let mut noted = self.noted.lock();
            let sync = noted.name();
            let op = match of {
                Synced::File(handle) => Op::SyncStart { sync, handle, why },
                Synced::Dir(dir) => Op::SyncDirStart { sync, dir, why },
            };
            noted.refuse(&op)?;
            if self.skip.is_some_and(|skip| skip.sync(why, dir)) {
                return Ok(());
            }
            noted.ops.push(op);
            sync
        };
        if matches!(why, Why::Commit | Why::Roll) {
            self.quick.wait_while(&mut self.slow.lock(), |slow| *slow);
        }
        if self.physical {
            run()?;
        }
        self.noted.lock().ops.push(Op::SyncDone { sync });
        Ok(())
    }
}

impl Noted {
    fn name(&mut self) -> u64 {
        self.names += 1;
        self.names
    }

    fn refuse(&mut self, op: &Op) -> io::Result<()> {
        match self.inject.as_mut().and_then(|inject| inject(op)) {
            Some(error) => Err(error),
            None => Ok(()),
        }
    }
}
