//! Functions that wait for a condition.

use std::time::{Duration, Instant};

const WAIT_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(2);
const MAX_PAUSE: Duration = Duration::from_millis(500);

/// Paces the attempts of a polling loop, and ends the loop after a timeout.
#[derive(Debug)]
pub struct Poller {
    deadline: Instant,
    interval: Duration,
}

impl Poller {
    /// Starts the timeout. Attempts will be `interval` apart.
    #[must_use]
    pub fn start(timeout: Duration, interval: Duration) -> Self {
        Self { deadline: Instant::now() + timeout, interval }
    }

    /// Sleeps until the next attempt. Returns `false` instead if the timeout has expired.
    #[must_use]
    pub fn next_attempt(&self) -> bool {
        if self.is_expired() {
            return false;
        }
        std::thread::sleep(self.interval);
        true
    }

    /// The async version of [`Self::next_attempt`].
    pub async fn next_attempt_async(&self) -> bool {
        if self.is_expired() {
            return false;
        }
        tokio::time::sleep(self.interval).await;
        true
    }

    /// Polls until a condition holds. After the timeout, the test fails with `description` in its message.
    ///
    /// A slow attempt is followed by an equally long pause. Attempts that run commands or send requests would
    /// otherwise take the CPU from the very servers that they wait for.
    #[track_caller]
    pub fn until(self, description: &str, mut holds: impl FnMut() -> bool) {
        loop {
            let started = Instant::now();
            if holds() {
                return;
            }

            assert!(!self.is_expired(), "timed out waiting for: {description}");
            std::thread::sleep(started.elapsed().min(MAX_PAUSE).max(self.interval));
        }
    }

    fn is_expired(&self) -> bool {
        Instant::now() >= self.deadline
    }
}

/// Calls [`Poller::until`] with the default timeout and interval.
#[track_caller]
pub fn until(description: &str, holds: impl FnMut() -> bool) {
    Poller::start(WAIT_TIMEOUT, POLL_INTERVAL).until(description, holds);
}

/// The async version of [`until`].
pub async fn until_async(description: &str, mut holds: impl FnMut() -> bool) {
    let poller = Poller::start(WAIT_TIMEOUT, POLL_INTERVAL);
    while !holds() {
        assert!(poller.next_attempt_async().await, "timed out waiting for: {description}");
    }
}
