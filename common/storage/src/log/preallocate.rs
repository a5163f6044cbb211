//! Writes the blocks of a segment that is already in use: the first one of a new log, or one for which no filled spare
//! was ready. So no append waits for it, and syncs soon get as fast as in other segments.
//!
//! **Invariant**: zeroes are written only after the end, under the append lock, in small steps.

use parking_lot::MutexGuard;

use super::shared::Shared;
use super::spare;
use crate::fs::Why;

/// The bytes written while the lock is held once. It takes tens of microseconds.
const CHUNK: u64 = 256 << 10;

impl Shared {
    /// Fills the segment with this number after its end, until the log moves on to the next one.
    pub(super) fn preallocate(&self, number: u64) {
        let (mut at, mut unsynced) = (0, 0);
        loop {
            let appender = self.append.lock();
            at = appender.at.max(at);
            if appender.closed || appender.segment.number != number || at >= self.length {
                return;
            }
            let end = self.length.min(at + CHUNK);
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
            if unsynced >= spare::AT_ONCE || at == self.length {
                unsynced = 0;
                if let Err(error) = file.file.sync(Why::Prepare) {
                    // These pages may also have appended batches (H7).
                    return self.syncing.fail(error);
                }
            }
        }
    }
}
