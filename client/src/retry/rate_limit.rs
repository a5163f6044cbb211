//! Decides whether a put that a write rate quota has rejected waits and is sent again.

use std::time::{Duration, Instant};

use stela_types::quota::retry_after;

use crate::backoff::backoff;
use crate::{Shared, WriteError};

/// The time that must remain for a retry. If it timed out, a definite rejection would become an unknown outcome.
const MIN_RETRY_TIMEOUT: Duration = Duration::from_secs(1);

/// The retry state of one rate-limited write.
pub(crate) struct RateLimitRetries<'a> {
    shared: &'a Shared,
    deadline: Instant,
    first_rejection: Option<Instant>,
    tries: u32,
}

impl<'a> RateLimitRetries<'a> {
    pub(crate) fn new(shared: &'a Shared, deadline: Instant) -> Self {
        Self { shared, deadline, first_rejection: None, tries: 0 }
    }

    /// Waits for the delay that the tablet has stated. Returns `false` immediately if the write must fail instead.
    /// `is_partly_stored` is set if failing would leave the request incomplete or its outcome unknown.
    pub(crate) async fn wait(&mut self, delay: Duration, is_partly_stored: bool) -> bool {
        let now = Instant::now();
        let timeout = self.shared.timeout;
        let waited = now - *self.first_rejection.get_or_insert(now);
        let remaining = self.deadline.saturating_duration_since(now);
        let remaining = remaining.saturating_sub(MIN_RETRY_TIMEOUT.min(timeout / 4));

        // An application waits as long as its deadline allows. A server sets a completion timeout and leaves the
        // waiting to its own callers, except to complete a partly stored request.
        let allowed = match self.shared.completion_timeout.get() {
            None => remaining,
            Some(limit) if is_partly_stored => remaining.min(limit.saturating_sub(waited)),
            Some(_) => return false,
        };
        if delay > allowed {
            return false;
        }

        // The backoff keeps many writers with short delays from resending their rows in lockstep.
        self.shared.driver.sleep(delay.max(backoff(self.tries)).min(allowed)).await;
        self.tries += 1;
        true
    }
}

/// Returns the longest stated delay if some parts of a write have failed, and all of them only because of the rate.
pub(crate) fn longest_delay<T>(results: &[Result<T, WriteError>]) -> Option<Duration> {
    let mut longest = None;
    for error in results.iter().filter_map(|result| result.as_ref().err()) {
        let WriteError::Refused(refusal) = error else { return None };
        let delay = retry_after(refusal)?;
        longest = Some(delay.max(longest.unwrap_or(Duration::ZERO)));
    }
    longest
}
