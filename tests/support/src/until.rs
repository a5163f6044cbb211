//! Functions that wait for a condition.

use std::time::{Duration, Instant};

const WAIT_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Waits until a condition holds. After a timeout, the test fails with `description` in its message.
#[track_caller]
pub fn until(description: &str, mut holds: impl FnMut() -> bool) {
    let deadline = Instant::now() + WAIT_TIMEOUT;
    while !holds() {
        assert!(Instant::now() < deadline, "timed out waiting for: {description}");
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// The async version of [`until`].
pub async fn until_async(description: &str, mut holds: impl FnMut() -> bool) {
    let deadline = Instant::now() + WAIT_TIMEOUT;
    while !holds() {
        assert!(Instant::now() < deadline, "timed out waiting for: {description}");
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
