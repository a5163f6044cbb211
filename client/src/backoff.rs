//! The timing of retries, both at tablets and at nameservers.

use std::time::Duration;

use stela_types::backoff::Backoff;

const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(10), Duration::from_millis(200));
/// How long access denials are retried. New users and secrets reach every server within this time.
pub(super) const DENIAL_RETRY_PERIOD: Duration = Duration::from_secs(1);

/// Returns the delay before a retry. The delay doubles from 10 ms to 200 ms, and half of it is jitter so that callers
/// do not retry in lockstep.
pub(super) fn backoff(tries: u32) -> Duration {
    let max_ms = RETRY_BACKOFF.delay_after(tries).as_millis() as u64;
    Duration::from_millis(rand::random_range(max_ms / 2..=max_ms))
}
