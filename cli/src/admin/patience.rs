//! Waits for as long as something makes progress, and shows that progress.

use std::time::{Duration, Instant};

/// The interval between progress requests.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The state of a wait that gives up only after a period without progress.
pub(super) struct Patience {
    timeout: Duration,
    status: String,
    progressed_at: Instant,
}

impl Patience {
    pub(super) fn new(timeout: Duration) -> Self {
        Self { timeout, status: String::new(), progressed_at: Instant::now() }
    }

    /// Shows `status` if it has changed, and pauses until the next request is due. A new status counts as progress,
    /// and so does work that `is_under_way`. Returns `false` instead of pausing once the timeout has passed.
    pub(super) async fn wait(&mut self, status: String, is_under_way: bool) -> bool {
        if is_under_way || status != self.status {
            self.progressed_at = Instant::now();
        }
        if status != self.status {
            crate::eprint_status(&status);
            self.status = status;
        }
        if self.progressed_at.elapsed() >= self.timeout {
            return false;
        }

        tokio::time::sleep(POLL_INTERVAL).await;
        true
    }
}
