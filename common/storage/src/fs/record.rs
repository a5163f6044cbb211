//! Records disk operations for crash tests.
//!
//! **Invariants**
//! * The recorded order is one in which the disk may have seen the operations, because all except syncs run and are
//!   recorded under one lock.
//! * A sync is recorded at its start and at its end. Everything recorded before the start is on disk at the end;
//!   operations in between may or may not be.

use std::io;

use parking_lot::{Condvar, Mutex};

use super::{Handle, Hook, Op, Synced, Why};

/// A step to skip, in order to check that a crash test detects the bug.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Skip {
    /// The sync before the log reports records as synced.
    Commit,
    /// The sync of the full segment when the log rolls to a new one.
    Roll,
    /// The sync of the directory when the log rolls to a new segment.
    RollDir,
    /// The rewrite of the tail during recovery. The tail is still synced, but its pages are not dirty (H7).
    WriteAgain,
    /// The sync after recovery's writes.
    Recover,
    /// The sync of a file before it replaces another or takes effect, such as a snapshot or a metadata file next to the
    /// log.
    Replace,
}

impl Skip {
    fn sync(self, reason: Why, dir: bool) -> bool {
        match self {
            Self::Commit => reason == Why::Commit,
            Self::Roll => reason == Why::Roll && !dir,
            Self::RollDir => reason == Why::Roll && dir,
            Self::WriteAgain => false,
            Self::Recover => reason == Why::Recover,
            Self::Replace => reason == Why::Replace && !dir,
        }
    }
}

type Inject = Box<dyn FnMut(&Op) -> Option<io::Error> + Send>;

/// A disk hook that records every operation.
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
    /// Creates an empty recorder.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Skips one step, while reporting success to the caller.
    #[must_use]
    pub fn skip(mut self, skip: Option<Skip>) -> Self {
        self.skip = skip;
        self
    }

    /// Records syncs without running them. The recording alone determines what survives a simulated crash, and
    /// thousands of small recoveries take seconds instead of minutes.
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

    /// Stalls or resumes the disk. While it is stalled, log syncs start but do not finish, so appends accumulate.
    pub fn slow(&self, slow: bool) {
        *self.slow.lock() = slow;
        self.quick.notify_all();
    }

    /// Inserts a test marker into the recording.
    pub fn mark(&self, what: u32, value: u64) {
        self.noted.lock().ops.push(Op::Mark { what, value });
    }

    /// Returns the number of recorded operations.
    pub fn len(&self) -> usize {
        self.noted.lock().ops.len()
    }

    /// Returns whether nothing has been recorded.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns a copy of the recorded operations.
    pub fn ops(&self) -> Vec<Op> {
        self.noted.lock().ops.clone()
    }
}

impl Hook for Recorder {
    fn handle(&self) -> Handle {
        Handle(self.noted.lock().name())
    }

    /// Runs and records an operation under the lock, so a write recorded before the start of a sync has completed
    /// before that sync.
    fn run(&self, op: Op, run: &mut dyn FnMut() -> io::Result<()>) -> io::Result<()> {
        let mut recording = self.noted.lock();
        recording.refuse(&op)?;
        run()?;
        let skipped =
            self.skip == Some(Skip::WriteAgain) && matches!(op, Op::Write { again: true, .. });
        if !skipped {
            recording.ops.push(op);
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
            let mut recording = self.noted.lock();
            let sync = recording.name();
            let op = match of {
                Synced::File(handle) => Op::SyncStart { sync, handle, why },
                Synced::Dir(dir) => Op::SyncDirStart { sync, dir, why },
            };
            recording.refuse(&op)?;
            if self.skip.is_some_and(|skip| skip.sync(why, dir)) {
                return Ok(());
            }
            recording.ops.push(op);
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
