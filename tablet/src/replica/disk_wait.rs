//! Tracks the disk read for which a replica's next entry is waiting.

use stela_runs::DiskAccess;

use crate::store::error::PendingRead;

/// The number of consecutive reads after which a step waits for the disk itself. This guarantees progress if pages are
/// evicted as fast as they are loaded, or if the kernel does not report them as resident.
const MAX_READS_PER_STEP: u32 = 1024;

/// The state of a replica's background reads.
#[derive(Default)]
pub struct DiskWait {
    requested: Option<Box<PendingRead>>,
    is_waiting: bool,
    /// The number of reads since a step last finished without one.
    reads: u32,
}

impl DiskWait {
    /// Returns whether the next entry cannot continue until a read has finished.
    #[must_use]
    pub fn is_waiting(&self) -> bool {
        self.is_waiting
    }

    /// Returns the mode of the next step. A step runs during a wait only if the backlog must not grow any further.
    pub(super) fn access(&self) -> DiskAccess {
        let must_wait = self.is_waiting || self.reads >= MAX_READS_PER_STEP;
        if must_wait { DiskAccess::Wait } else { DiskAccess::NoWait }
    }

    /// Records the end of a step, and the read that it needs.
    pub(super) fn on_step(&mut self, read: Option<Box<PendingRead>>) {
        self.reads = if read.is_some() { self.reads + 1 } else { 0 };
        if read.is_some() {
            (self.requested, self.is_waiting) = (read, true);
        }
    }

    /// Returns the read that must be started. The caller must call [`finish`](Self::finish) after it.
    pub fn take_request(&mut self) -> Option<Box<PendingRead>> {
        self.requested.take()
    }

    /// Records that the read has finished.
    pub fn finish(&mut self) {
        self.is_waiting = false;
    }
}
