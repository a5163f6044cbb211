//! A disk that fails on request, and records what it has not synced.

use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rustix::io::Errno;
use stela_common::fs::{DiskSpace, Handle, Hook, Op, SyncReason, Synced};

use super::plan::Disk;
use super::undo::UndoLog;

/// How often a stalled sync checks whether it may continue.
const STALL_POLL_INTERVAL: Duration = Duration::from_millis(2);

/// The disk of a server in a drill.
pub struct FaultyDisk {
    faults: Mutex<Disk>,
    handles: AtomicU64,
    undo: Option<Mutex<UndoLog>>,
}

impl FaultyDisk {
    /// Creates a disk without faults. If `undo` is given, unsynced changes are recorded in that directory.
    pub fn new(undo: Option<&Path>) -> io::Result<Self> {
        let undo = undo.map(UndoLog::begin).transpose()?.map(Mutex::new);
        Ok(Self { faults: Mutex::new(Disk::default()), handles: AtomicU64::new(1), undo })
    }

    /// Sets the faults.
    pub fn set(&self, faults: Disk) {
        *self.faults.lock() = faults;
    }

    fn faults(&self) -> Disk {
        *self.faults.lock()
    }

    /// Delays a sync for as long as the drill requires.
    fn stall(&self) {
        let started = Instant::now();
        while started.elapsed() < Duration::from_millis(self.faults().stall_ms) {
            std::thread::sleep(STALL_POLL_INTERVAL);
        }
    }
}

impl Hook for FaultyDisk {
    fn handle(&self) -> Handle {
        Handle(self.handles.fetch_add(1, Ordering::Relaxed))
    }

    fn run(&self, op: Op, run: &mut dyn FnMut() -> io::Result<()>) -> io::Result<()> {
        if self.faults().full && matches!(op, Op::Write { again: false, .. } | Op::SetLen { .. }) {
            return Err(Errno::NOSPC.into());
        }
        match &self.undo {
            None => run(),
            Some(undo) => undo.lock().run(&op, run),
        }
    }

    fn sync(
        &self,
        target: Synced,
        _: SyncReason,
        run: &mut dyn FnMut() -> io::Result<()>,
    ) -> io::Result<()> {
        // A sync covers only the changes that precede its start.
        let started = self.undo.as_ref().map(|undo| undo.lock().next_record_number());
        self.stall();
        if self.faults().sync_fails {
            return Err(Errno::IO.into());
        }

        run()?;
        if let (Some(undo), Some(started)) = (&self.undo, started) {
            undo.lock().synced(&target, started)?;
        }
        Ok(())
    }

    fn free_bytes(&self, real: DiskSpace) -> DiskSpace {
        if self.faults().full { DiskSpace { available: 0, ..real } } else { real }
    }
}
