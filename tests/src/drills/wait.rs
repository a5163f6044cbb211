//! Waits until a check passes.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};

const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Repeats `check` until it succeeds, and returns its result. `condition` completes the sentence "waiting until".
///
/// # Errors
/// Returns the last error of `check` if it has not succeeded within `timeout`.
pub async fn until_ok<T>(
    condition: &str,
    timeout: Duration,
    mut check: impl AsyncFnMut() -> Result<T>,
) -> Result<T> {
    let deadline = Instant::now() + timeout;
    loop {
        let result = check().await;
        if result.is_ok() || Instant::now() >= deadline {
            return result
                .with_context(|| format!("timed out after {timeout:?} waiting until {condition}"));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
