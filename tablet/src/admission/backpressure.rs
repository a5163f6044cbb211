//! Slows writes gradually while flushes or merges fall behind, so that memory and the number of runs stay bounded
//! without a sudden stall. The same applies to committed entries that are applied more slowly than they arrive.
//!
//! Writes pause for a share of every short period, which leaves that time to the flush or merge. Replicas whose
//! snapshots are paused or failing do not count, because waiting would not help them. The memory limit still applies to
//! those.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use stela_common::clock::Millis;
use tokio_util::sync::CancellationToken;

/// The length of the period of which writes pause for a share.
pub(crate) const PERIOD_MS: u64 = 20;

/// The current pause of writes.
#[derive(Default)]
pub(crate) struct Backpressure {
    pause_ms: AtomicU64,
}

impl Backpressure {
    /// Sets for how much of each period writes pause.
    pub(crate) fn set_pause(&self, pause_ms: u64) {
        self.pause_ms.store(pause_ms, Ordering::Relaxed);
    }

    /// Waits until the pause has ended, or until `stop` is cancelled.
    pub(crate) async fn wait(&self, stop: &CancellationToken) {
        // The pause is the first `pause_ms` of each period. If it fills the period, writes are stopped, and the loop
        // repeats until the pause is shortened.
        while let pause_ms @ 1.. = self.pause_ms.load(Ordering::Relaxed)
            && let remaining_ms @ 1.. = pause_ms.saturating_sub(Millis::now().0 % PERIOD_MS)
        {
            tokio::time::sleep(Duration::from_millis(remaining_ms)).await;
            if pause_ms < PERIOD_MS || stop.is_cancelled() {
                return;
            }
        }
    }

    /// Returns whether writes pause until further notice.
    pub(crate) fn has_stopped_writes(&self) -> bool {
        self.pause_ms.load(Ordering::Relaxed) == PERIOD_MS
    }

    /// Returns the share of the time for which writes pause.
    pub(crate) fn share(&self) -> f64 {
        self.pause_ms.load(Ordering::Relaxed) as f64 / PERIOD_MS as f64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn stopped_writes_wait_for_the_backlog_or_for_shutdown() {
        const TIMEOUT: Duration = Duration::from_secs(1);
        for is_shutdown in [false, true] {
            let backpressure = Backpressure { pause_ms: PERIOD_MS.into() };
            let stop = CancellationToken::new();
            let mut wait = std::pin::pin!(backpressure.wait(&stop));
            assert!(tokio::time::timeout(TIMEOUT, &mut wait).await.is_err());
            if is_shutdown {
                stop.cancel();
            } else {
                backpressure.pause_ms.store(0, Ordering::Relaxed);
            }
            assert!(tokio::time::timeout(TIMEOUT, wait).await.is_ok());
        }
    }
}
