//! Clean shutdown of the log.
//!
//! **Invariant**: the clean-shutdown record is written after everything else is synced, including the directory. No
//! file remains that the next start could mistake for a spare.

use std::io;

use super::shared::Shared;
use crate::fs::SyncReason;

impl Shared {
    /// Syncs the log and marks it as cleanly shut down. Appends must already be rejected, and the threads must still be
    /// running.
    pub(super) fn close(&self) -> io::Result<()> {
        let _no_purge = self.purge.lock();
        self.syncing.wait(self.end())?;

        // A start after a clean shutdown reuses spares, so each discarded one must be durably gone.
        if let Some(leftover) = self.spares.leftover() {
            let text = format!(
                "{} could not be removed: the log is not marked as cleanly stopped",
                leftover.display()
            );
            return Err(io::Error::other(text));
        }
        if let Err(error) = self.disk.sync_dir(&self.dir, SyncReason::Purge) {
            let reported = io::Error::new(error.kind(), error.to_string());
            self.syncing.fail(error);
            return Err(reported);
        }

        self.write_clean_shutdown_record().map_err(io::Error::other)?;
        Ok(self.syncing.wait(self.end())?)
    }
}
