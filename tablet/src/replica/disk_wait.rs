//! Tracks the disk read for which a replica's next entry is waiting.
//!
//! An entry is applied in *steps*, under the shard lock. A step that needs data from the disk requests a background
//! read instead of blocking, and the next step follows when that read has finished.

use std::collections::HashSet;

use stela_engine::rows::error::PendingRead;
use stela_runs::DiskAccess;

/// The number of repeated reads after which a step waits for the disk itself. This guarantees progress if pages are
/// evicted as fast as they are loaded, or if the kernel does not report them as resident.
const MAX_REPEATED_READS: u32 = 64;
/// The number of reads that are remembered, which is far more than one step needs.
const MAX_REMEMBERED_READS: usize = 1 << 16;

/// The state of a replica's background reads.
#[derive(Default)]
pub struct DiskWait {
    requested: Option<Box<PendingRead>>,
    is_waiting: bool,
    /// The fingerprints of the reads since a step last finished without one.
    reads: HashSet<u64>,
    /// The number of those reads that loaded the same data again.
    repeated_reads: u32,
}

impl DiskWait {
    /// Returns whether the next entry cannot continue until a read has finished.
    #[must_use]
    pub fn is_waiting(&self) -> bool {
        self.is_waiting
    }

    /// Returns the mode of the next step.
    pub(super) fn access(&self) -> DiskAccess {
        if self.repeated_reads >= MAX_REPEATED_READS {
            DiskAccess::Wait
        } else {
            DiskAccess::NoWait
        }
    }

    /// Records the end of a step, and the read that it needs.
    pub(super) fn on_step(&mut self, read: Option<Box<PendingRead>>) {
        let must_forget = read.is_none() || self.reads.len() == MAX_REMEMBERED_READS;
        if must_forget && !self.reads.is_empty() {
            self.reads = HashSet::new();
            self.repeated_reads = 0;
        }

        if let Some(read) = read {
            let is_new = self.reads.insert(read.fingerprint());
            if !is_new {
                self.repeated_reads += 1;
            }
            self.requested = Some(read);
            self.is_waiting = true;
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

#[cfg(test)]
mod tests {
    use super::*;
    use stela_engine::rows::values::ValueFiles;

    fn read(wait: &mut DiskWait, position: u64) {
        wait.on_step(Some(Box::new(PendingRead::Values(ValueFiles::default(), vec![position]))));
        assert!(wait.is_waiting() && wait.take_request().is_some());
        wait.finish();
    }

    #[test]
    fn steps_never_block_while_their_reads_make_progress() {
        let mut wait = DiskWait::default();
        for position in 0..100_000 {
            read(&mut wait, position);
            assert_eq!(wait.access(), DiskAccess::NoWait);
        }
        assert!(wait.reads.len() <= MAX_REMEMBERED_READS);
    }

    #[test]
    fn one_step_blocks_if_loaded_pages_keep_being_evicted() {
        let mut wait = DiskWait::default();
        (0..u64::from(MAX_REPEATED_READS) + 3).for_each(|n| read(&mut wait, n % 3));
        assert_eq!(wait.access(), DiskAccess::Wait);
        wait.on_step(None);
        assert_eq!(wait.access(), DiskAccess::NoWait);
    }
}
