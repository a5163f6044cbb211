//! Records disk operations for crash tests.
//!
//! **Invariants**
//! * The recorded order is one in which the disk may have seen the operations, because all except syncs run and are
//!   recorded under one lock.
//! * A sync is recorded at its start and at its end. Everything recorded before the start is on disk at the end;
//!   operations in between may or may not be.

use std::io;

use parking_lot::{Condvar, Mutex};

use super::{Handle, Hook, Op, SyncReason, Synced};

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
    fn skips_sync(self, reason: SyncReason, is_dir: bool) -> bool {
        match self {
            Self::Commit => reason == SyncReason::Commit,
            Self::Roll => reason == SyncReason::Roll && !is_dir,
            Self::RollDir => reason == SyncReason::Roll && is_dir,
            Self::WriteAgain => false,
            Self::Recover => reason == SyncReason::Recover,
            Self::Replace => reason == SyncReason::Replace && !is_dir,
        }
    }
}

type FaultInjector = Box<dyn FnMut(&Op) -> Option<io::Error> + Send>;

/// A disk hook that records every operation.
pub struct Recorder {
    recording: Mutex<Recording>,
    slow: Mutex<bool>,
    resumed: Condvar,
    skip: Option<Skip>,
    physical_sync: bool,
}

#[derive(Default)]
struct Recording {
    ops: Vec<Op>,
    last_id: u64,
    inject: Option<FaultInjector>,
}

impl Default for Recorder {
    fn default() -> Self {
        Self {
            recording: Mutex::default(),
            slow: Mutex::new(false),
            resumed: Condvar::new(),
            skip: None,
            physical_sync: true,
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
        self.physical_sync = false;
        self
    }

    /// Passes each later operation to `inject` first, which may make it fail.
    pub fn inject(&self, inject: impl FnMut(&Op) -> Option<io::Error> + Send + 'static) {
        self.recording.lock().inject = Some(Box::new(inject));
    }

    /// Stops injecting errors.
    pub fn heal(&self) {
        self.recording.lock().inject = None;
    }

    /// Stalls or resumes the disk. While it is stalled, log syncs start but do not finish, so appends accumulate.
    pub fn slow(&self, slow: bool) {
        *self.slow.lock() = slow;
        self.resumed.notify_all();
    }

    /// Inserts a test marker into the recording.
    pub fn mark(&self, what: u32, value: u64) {
        self.recording.lock().ops.push(Op::Mark { what, value });
    }

    /// Returns the number of recorded operations.
    pub fn len(&self) -> usize {
        self.recording.lock().ops.len()
    }

    /// Returns whether nothing has been recorded.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns a copy of the recorded operations.
    pub fn ops(&self) -> Vec<Op> {
        self.recording.lock().ops.clone()
    }
}

impl Hook for Recorder {
    fn handle(&self) -> Handle {
        Handle(self.recording.lock().next_id())
    }

    /// Runs and records an operation under the lock, so a write recorded before the start of a sync has completed
    /// before that sync.
    fn run(&self, op: Op, run: &mut dyn FnMut() -> io::Result<()>) -> io::Result<()> {
        let mut recording = self.recording.lock();
        recording.inject_fault(&op)?;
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
        target: Synced,
        reason: SyncReason,
        run: &mut dyn FnMut() -> io::Result<()>,
    ) -> io::Result<()> {
        let is_dir = matches!(target, Synced::Dir(_));
        let sync = {
            let mut recording = self.recording.lock();
            let sync = recording.next_id();
            let op = match target {
                Synced::File(handle) => Op::SyncStart { sync, handle, why: reason },
                Synced::Dir(dir) => Op::SyncDirStart { sync, dir, why: reason },
            };

            recording.inject_fault(&op)?;
            if self.skip.is_some_and(|skip| skip.skips_sync(reason, is_dir)) {
                return Ok(());
            }
            recording.ops.push(op);
            sync
        };

        // The recording is unlocked here, so that other operations can overlap with the sync.
        if matches!(reason, SyncReason::Commit | SyncReason::Roll) {
            self.resumed.wait_while(&mut self.slow.lock(), |slow| *slow);
        }
        if self.physical_sync {
            run()?;
        }

        self.recording.lock().ops.push(Op::SyncDone { sync });
        Ok(())
    }
}

impl Recording {
    fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    fn inject_fault(&mut self, op: &Op) -> io::Result<()> {
        match self.inject.as_mut().and_then(|inject| inject(op)) {
            Some(error) => Err(error),
            None => Ok(()),
        }
    }
}
