//! Reports the progress of a backup, a verification or a restore.

use std::time::{Duration, Instant};

use parking_lot::Mutex;
use stela_backup::create::BackupProgress;

use crate::print::Cell;

/// The minimum interval between progress messages.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

/// Prints progress to standard error, at a limited rate.
pub(super) struct ProgressReporter {
    action: &'static str,
    last: Mutex<Instant>,
}

impl ProgressReporter {
    pub(super) fn new(action: &'static str) -> Self {
        Self { action, last: Mutex::new(Instant::now()) }
    }

    pub(super) fn progress(&self, progress: BackupProgress) {
        let mut last = self.last.lock();
        if last.elapsed() >= PROGRESS_INTERVAL {
            *last = Instant::now();
            let bytes = Cell::size(progress.bytes).text;
            crate::eprint_status(&format!(
                "{} {} of {}, {bytes}",
                self.action, progress.done, progress.partitions
            ));
        }
    }
}
