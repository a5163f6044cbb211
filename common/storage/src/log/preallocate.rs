//! Zero-fills a segment that is already in use: the first segment of a new log, or one for which no filled spare was
//! ready. Appends do not have to wait for the allocation, and syncs soon become as fast as in other segments.
//!
//! **Invariant**: zeros are written only after the end of the log, under the append lock, in small steps.

use std::time::Instant;

use parking_lot::MutexGuard;

use super::shared::Shared;
use super::spare;
use crate::fs::SyncReason;

/// The number of bytes written per acquisition of the lock, which takes tens of microseconds.
const CHUNK_BYTES: u64 = 256 << 10;

impl Shared {
    /// Zero-fills the unused part of segment `number`. Stops early if the log rolls to the next segment.
    pub(super) fn preallocate(&self, number: u64) {
        let (mut at, mut unsynced) = (0, 0);
        let mut step_started = Instant::now();
        loop {
            let appender = self.append.lock();
            at = appender.at.max(at);
            if appender.closed || appender.segment.number != number || at >= self.length {
                return;
            }
            let end = self.length.min(at + CHUNK_BYTES);
            let file = appender.segment.clone();
            let written = spare::zero(&file.file, at..end, &|| false);
            MutexGuard::unlock_fair(appender);
            if let Err(error) = written {
                // Appends that need the space will report the error.
                tracing::warn!(dir = %self.dir.display(), %error, "cannot preallocate the segment");
                return;
            }
            unsynced += end - at;
            at = end;
            if unsynced >= spare::FILL_SYNC_BYTES || at == self.length {
                unsynced = 0;
                if let Err(error) = file.file.sync(SyncReason::Prepare) {
                    // The failed pages may also hold appended batches, so the error is fatal (H7).
                    return self.syncing.fail(error);
                }
                self.spares.pause_after_fill(step_started.elapsed());
                step_started = Instant::now();
            }
        }
    }
}
