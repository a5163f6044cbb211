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
        let mut offset = 0;
        let mut unsynced_bytes = 0;
        let mut step_started = Instant::now();

        loop {
            let appender = self.append.lock();
            offset = appender.next_byte.max(offset);
            if appender.closed || appender.segment.number != number || offset >= self.length {
                return;
            }

            // The fair unlock lets a waiting append go before the next chunk.
            let end = self.length.min(offset + CHUNK_BYTES);
            let segment = appender.segment.clone();
            let written = spare::zero(&segment.file, offset..end, &|| false);
            MutexGuard::unlock_fair(appender);
            if let Err(error) = written {
                // Appends that need the space will report the error.
                tracing::warn!(dir = %self.dir.display(), %error, "cannot preallocate the segment");
                return;
            }

            unsynced_bytes += end - offset;
            offset = end;
            if unsynced_bytes >= spare::FILL_SYNC_BYTES || offset == self.length {
                unsynced_bytes = 0;
                if let Err(error) = segment.file.sync(SyncReason::Prepare) {
                    // The failed pages may also hold appended batches, so the error is fatal (H7).
                    return self.syncing.fail(error);
                }
                self.spares.pause_after_fill(step_started.elapsed());
                step_started = Instant::now();
            }
        }
    }
}
