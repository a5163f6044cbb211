//! The congestion window of one table in one shard: how many bytes may be between admission and acknowledgement.
//!
//! A fixed limit would be too high for a slow disk and too low for a distant follower, so the window adapts to the
//! queueing delay, as in FAST TCP. The lowest recent latency is the *base latency*. The window grows while writes take
//! less than a target slightly above it, and shrinks while they take longer.
//!
//! A standing queue would be mistaken for base latency, and the target would creep up. As in BBR, every window
//! therefore closes for one round trip per period. Periods follow the cluster time, so all tablets do this together.

use std::time::{Duration, Instant};

pub(super) const MIN_WINDOW_BYTES: usize = 64 << 10;
const MAX_WINDOW_BYTES: usize = 256 << 20;
/// Each round adds this much, which makes the windows of competing tables converge to the same size.
const ADDITIVE_INCREASE_BYTES: usize = 4 << 10;
const MAX_GROWTH_FACTOR: f64 = 1.5;
/// The queueing delay that is tolerated, in addition to half of the base latency.
const QUEUEING_DELAY: Duration = Duration::from_millis(5);
/// The length of a period, in milliseconds of cluster time.
pub(super) const PERIOD_MS: u64 = 10_000;

/// A window that adapts to the latency of acknowledged writes.
#[derive(Debug)]
pub(super) struct Window {
    bytes: usize,
    period: u64,
    /// The lowest latency in the current and in the previous period.
    lowest: [Option<Duration>; 2],
    /// The time since which the window is closed to measure the base latency.
    draining_since: Option<Instant>,
    round: Round,
}

/// The time between two adjustments. A round ends when a write that was admitted during it is acknowledged.
#[derive(Debug, Default)]
struct Round {
    started: Option<Instant>,
    /// The lowest latency in the round, which ignores outliers and slow partitions.
    lowest: Option<Duration>,
    /// Whether the window has held back a write.
    was_full: bool,
}

impl Default for Window {
    fn default() -> Self {
        Self {
            bytes: MIN_WINDOW_BYTES,
            period: 0,
            lowest: [None; 2],
            draining_since: None,
            round: Round::default(),
        }
    }
}

impl Window {
    /// Returns the bytes in flight from which no further write is admitted.
    pub(super) fn limit(&self) -> usize {
        if self.draining_since.is_some() { MIN_WINDOW_BYTES } else { self.bytes }
    }

    /// Returns the latency that the window aims for.
    pub(super) fn target_latency(&self) -> Duration {
        let base = self.lowest.into_iter().flatten().min().unwrap_or_default();
        base * 3 / 2 + QUEUEING_DELAY
    }

    /// Starts a new measurement of the base latency if the period has changed.
    pub(super) fn enter_period(&mut self, period: u64, now: Instant) {
        if std::mem::replace(&mut self.period, period) != period {
            self.lowest = [None, self.lowest[0]];
            self.draining_since = Some(now);
        }
    }

    /// Records that a write has to wait for the window.
    pub(super) fn mark_full(&mut self) {
        self.round.was_full = true;
    }

    pub(super) fn on_acknowledged(&mut self, admitted_at: Instant, now: Instant) {
        let latency = now.duration_since(admitted_at);
        let lower = |known: Option<Duration>| known.map_or(latency, |known| known.min(latency));
        self.lowest[0] = Some(lower(self.lowest[0]));
        let lowest_in_round = lower(self.round.lowest);
        self.round.lowest = Some(lowest_in_round);
        if self.draining_since.or(self.round.started).is_some_and(|since| admitted_at < since) {
            return;
        }
        if self.draining_since.take().is_none() {
            self.adjust(lowest_in_round);
        }
        self.round = Round { started: Some(now), ..Round::default() };
    }

    /// Moves halfway to the size that would meet the target. A full step would oscillate, because the latency reflects
    /// the size of the previous round.
    fn adjust(&mut self, latency: Duration) {
        let ratio = self.target_latency().as_secs_f64() / latency.as_secs_f64();
        let factor = f64::midpoint(1.0, ratio).min(MAX_GROWTH_FACTOR);
        let wanted = (self.bytes as f64 * factor) as usize + ADDITIVE_INCREASE_BYTES;
        // A window that is not used up has not shown that a larger one would be harmless.
        let max = if self.round.was_full { MAX_WINDOW_BYTES } else { self.bytes };
        self.bytes = wanted.clamp(MIN_WINDOW_BYTES, max);
    }
}

#[cfg(test)]
mod tests {
    use stela_common::clock::ms;

    use super::*;

    /// Sends one window per round trip for ten minutes, through a pipeline that takes `latency` for a window of the
    /// given bytes. Returns the largest window of the last period.
    fn settled_window(is_full: bool, latency: impl Fn(usize) -> Duration) -> usize {
        let (mut window, start) = (Window::default(), Instant::now());
        let (mut elapsed, mut largest) = (Duration::ZERO, 0);
        while elapsed < ms(60 * PERIOD_MS) {
            let (period, admitted_at) = (elapsed.as_millis() as u64 / PERIOD_MS, start + elapsed);
            window.enter_period(period, admitted_at);
            if period == 59 {
                largest = largest.max(window.limit());
            }
            if is_full {
                window.mark_full();
            }
            elapsed += latency(window.limit());
            window.on_acknowledged(admitted_at, start + elapsed);
        }
        largest
    }

    /// Returns how long `bytes` take at 100 MB/s.
    fn transfer_time(bytes: usize) -> Duration {
        Duration::from_nanos(bytes as u64 * 10)
    }

    #[test]
    fn the_queueing_delay_stays_short_and_does_not_creep_up() {
        let delay = transfer_time(settled_window(true, |bytes| ms(2) + transfer_time(bytes)));
        assert!(ms(4) < delay && delay < ms(10), "{delay:?}");
    }

    #[test]
    fn the_window_fills_a_link_with_high_latency() {
        let delay = transfer_time(settled_window(true, |bytes| ms(100).max(transfer_time(bytes))));
        assert!(ms(100) < delay && delay < ms(200), "{delay:?}");
    }

    #[test]
    fn an_unused_window_does_not_grow() {
        assert_eq!(settled_window(false, |_| ms(2)), MIN_WINDOW_BYTES);
    }
}
