//! A congestion limit: how many bytes may be between admission and acknowledgement. Each table has one in each shard,
//! and so do the copies to each follower.
//!
//! A fixed limit would be too high for a slow disk and too low for a distant follower, so the limit adapts to the
//! queueing delay, as in FAST TCP. The typical latency without a queue is the *base latency*. The limit grows while
//! writes take less than a target slightly above it, and shrinks while they take longer.
//!
//! The limit is adjusted once per *round*, which lasts until a write that was admitted during it is acknowledged.
//!
//! A standing queue would be mistaken for base latency, and the target would creep up. As in BBR, every limit
//! therefore drops to its minimum for a few round trips per period. Periods follow the cluster time, so all tablets do
//! this together. Only rounds with the smallest limit raise the base latency. Any series of faster rounds lowers it,
//! because other senders may have kept the pipeline full during the measurement. Each acknowledgement level has its own
//! base latency.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use stela_types::schema::Ack;

/// The smallest limit of a table, which determines its base latency. It admits only one bulk request of a few hundred
/// rows, because each request in flight delays the writes of other tables by the CPU time that its replicas need.
pub(super) const MIN_LIMIT_BYTES: usize = 16 << 10;
const MAX_LIMIT_BYTES: usize = 256 << 20;
/// Each round adds the smallest limit divided by this, which makes competing limits converge to the same size.
const ADDITIVE_INCREASE_DIVISOR: usize = 32;
/// The fraction of the relative error in latency that one round corrects.
const GAIN: f64 = 0.5;
const MIN_SHRINK_FACTOR: f64 = 0.5;
/// The queueing delay that is tolerated, in addition to a tenth of the base latency.
const QUEUEING_DELAY: Duration = Duration::from_millis(1);
/// The length of a period, in milliseconds of cluster time.
pub(crate) const PERIOD_MS: u64 = 10_000;
/// The number of round trips for which the limit drops to its minimum in each period.
const DRAIN_ROUNDS: u8 = 3;
/// A new limit stays at its minimum for this many rounds, and at least for `FIRST_DRAIN_DURATION`. Its first writes
/// wait behind those that were admitted before limits applied, and must not determine the base latency.
const FIRST_DRAIN_ROUNDS: u8 = 8;
const FIRST_DRAIN_DURATION: Duration = Duration::from_millis(400);
/// The number of rounds in a [`MedianLatency`].
const MEDIAN_ROUNDS: usize = 5;

/// The median latency of the last few rounds, which one unusually fast or slow round does not change.
#[derive(Clone, Debug, Default)]
struct MedianLatency {
    samples: VecDeque<Duration>,
    median: Duration,
}

impl MedianLatency {
    fn add(&mut self, latency: Duration) {
        self.samples.truncate(MEDIAN_ROUNDS - 1);
        self.samples.push_front(latency);
        let mut sorted = Vec::from(self.samples.clone());
        sorted.sort_unstable();
        self.median = sorted[(sorted.len() - 1) / 2];
    }

    fn target(&self) -> Duration {
        self.median * 11 / 10 + QUEUEING_DELAY
    }
}

/// A limit that adapts to the latency of acknowledged writes.
#[derive(Debug)]
pub(crate) struct CongestionLimit {
    bytes: usize,
    min_bytes: usize,
    period: u64,
    /// The base latencies of `ack=all` and `ack=leader`.
    bases: [MedianLatency; 2],
    /// The latencies of the last rounds, whether or not the limit was at its minimum.
    recent: [MedianLatency; 2],
    /// The time of the last acknowledgement with `ack=all`.
    last_replicated: Option<Instant>,
    /// The number of rounds for which the limit stays at its minimum to measure the base latency.
    drain_rounds: u8,
    /// The time of the first acknowledgement.
    first_acknowledged: Option<Instant>,
    round: Round,
}

/// The time between two adjustments. A round ends when a write that was admitted during it is acknowledged.
#[derive(Debug, Default)]
struct Round {
    started: Option<Instant>,
    /// The total latency and the number of the acknowledgements of each level.
    acknowledged: [(Duration, u32); 2],
    /// Whether the limit has held back a write.
    was_full: bool,
}

impl Default for CongestionLimit {
    fn default() -> Self {
        Self::new(MIN_LIMIT_BYTES, MIN_LIMIT_BYTES)
    }
}

impl CongestionLimit {
    /// Creates a limit that never shrinks below `min_bytes`. It starts there, and continues at `initial_bytes` once it
    /// has measured the base latency.
    pub(crate) fn new(min_bytes: usize, initial_bytes: usize) -> Self {
        Self {
            bytes: initial_bytes,
            min_bytes,
            period: 0,
            bases: Default::default(),
            recent: Default::default(),
            last_replicated: None,
            drain_rounds: FIRST_DRAIN_ROUNDS,
            first_acknowledged: None,
            round: Round::default(),
        }
    }

    /// Returns the bytes in flight from which no further write is admitted.
    pub(crate) fn limit(&self) -> usize {
        if self.drain_rounds > 0 { self.min_bytes } else { self.bytes }
    }

    /// Returns the latency that the limit aims for.
    pub(crate) fn target_latency(&self) -> Duration {
        self.bases[0].target().max(self.bases[1].target())
    }

    /// Starts a new measurement of the base latency if the period has changed.
    pub(crate) fn enter_period(&mut self, period: u64, now: Instant) {
        if std::mem::replace(&mut self.period, period) != period {
            self.drain_rounds = self.drain_rounds.max(DRAIN_ROUNDS);
            self.round = Round { started: Some(now), ..Round::default() };
        }
    }

    /// Records that the limit holds back a write.
    pub(crate) fn mark_full(&mut self) {
        self.round.was_full = true;
    }

    /// Records the latency of a write, and ends the round if the write was admitted during it.
    pub(crate) fn on_acknowledged(&mut self, level: Ack, accepted_at: Instant, now: Instant) {
        // Replicated writes measure the whole pipeline, so the faster ones must not end their rounds.
        let is_recent = |time: Instant| now.duration_since(time) < self.bases[0].target() * 2;
        if level == Ack::All {
            self.last_replicated = Some(now);
        } else if self.last_replicated.is_some_and(is_recent) {
            return;
        }

        let level_index = usize::from(level == Ack::Leader);
        let (total, count) = &mut self.round.acknowledged[level_index];
        *total += now.duration_since(accepted_at);
        *count += 1;
        let mean_latency = *total / *count;

        if self.round.started.is_none_or(|started| accepted_at >= started) {
            self.end_round(level_index, mean_latency, now);
        }
    }

    /// Updates the base latency from a round's mean `latency`, and adjusts the limit unless the pipeline is draining.
    fn end_round(&mut self, level_index: usize, latency: Duration, now: Instant) {
        self.recent[level_index].add(latency);

        // A round that drains the pipeline measures the base latency, as does the first round of each level. A new
        // limit keeps one drain round outstanding until `FIRST_DRAIN_DURATION` has passed.
        if self.drain_rounds > 0 || self.bases[level_index].samples.is_empty() {
            let first_acknowledged = *self.first_acknowledged.get_or_insert(now);
            let is_new = now.duration_since(first_acknowledged) < FIRST_DRAIN_DURATION;
            let min_drain_rounds = if is_new { 1 } else { 0 };
            self.drain_rounds = self.drain_rounds.saturating_sub(1).max(min_drain_rounds);
            self.bases[level_index].add(latency);
        } else {
            // Above the smallest limit, the latency may include queueing, so it may lower the base but not raise it.
            if self.bytes == self.min_bytes {
                self.bases[level_index].add(latency);
            } else if self.recent[level_index].median < self.bases[level_index].median {
                self.bases[level_index] = self.recent[level_index].clone();
            }
            self.adjust(self.bases[level_index].target(), latency);
        }

        self.round = Round { started: Some(now), ..Round::default() };
    }

    /// Changes the size in proportion to the relative error, so that the mean latency meets the target however much the
    /// latency varies. A full step would oscillate, because the latency reflects the size of the previous round.
    fn adjust(&mut self, target: Duration, latency: Duration) {
        let error = 1.0 - latency.as_secs_f64() / target.as_secs_f64();
        let factor = (1.0 + GAIN * error).max(MIN_SHRINK_FACTOR);
        let new_bytes =
            (self.bytes as f64 * factor) as usize + self.min_bytes / ADDITIVE_INCREASE_DIVISOR;

        // A limit that is not used up has not shown that a larger one would be harmless.
        let max = if self.round.was_full { MAX_LIMIT_BYTES } else { self.bytes };
        self.bytes = new_bytes.clamp(self.min_bytes, max);
    }
}

#[cfg(test)]
mod tests {
    use stela_common::clock::ms;

    use super::*;

    /// Sends one limit per round trip for ten minutes, through a pipeline that takes `latency` for a limit of the
    /// given bytes. Returns the largest limit of the last period.
    fn settled_limit(is_full: bool, latency: impl Fn(usize) -> Duration) -> usize {
        let mut congestion = CongestionLimit::default();
        let start = Instant::now();
        let mut elapsed = Duration::ZERO;
        let mut largest = 0;

        while elapsed < ms(60 * PERIOD_MS) {
            let period = elapsed.as_millis() as u64 / PERIOD_MS;
            let accepted_at = start + elapsed;
            congestion.enter_period(period, accepted_at);
            if period == 59 {
                largest = largest.max(congestion.limit());
            }
            if is_full {
                congestion.mark_full();
            }

            elapsed += latency(congestion.limit());
            // An occasional write that only the leader acknowledges must make no difference.
            if elapsed.as_millis().is_multiple_of(7) {
                congestion.on_acknowledged(Ack::Leader, accepted_at, accepted_at + ms(1));
            }
            congestion.on_acknowledged(Ack::All, accepted_at, start + elapsed);
        }

        largest
    }

    /// Returns how long `bytes` take at 100 MB/s.
    fn transfer_time(bytes: usize) -> Duration {
        Duration::from_nanos(bytes as u64 * 10)
    }

    #[test]
    fn the_queueing_delay_stays_short_and_does_not_creep_up() {
        let delay = transfer_time(settled_limit(true, |bytes| ms(2) + transfer_time(bytes)));
        assert!(ms(1) < delay && delay < ms(3), "{delay:?}");
    }

    #[test]
    fn the_limit_fills_a_path_with_high_latency() {
        let delay = transfer_time(settled_limit(true, |bytes| ms(100).max(transfer_time(bytes))));
        assert!(ms(100) < delay && delay < ms(200), "{delay:?}");
    }

    #[test]
    fn occasional_fast_syncs_do_not_shrink_the_limit() {
        let syncs = std::cell::Cell::new(0_u32);
        let sync =
            || if syncs.replace(syncs.get() + 1).is_multiple_of(20) { ms(2) } else { ms(15) };
        let delay = transfer_time(settled_limit(true, |bytes| sync() + transfer_time(bytes)));
        assert!(ms(2) < delay && delay < ms(8), "{delay:?}");
    }

    #[test]
    fn an_unused_limit_does_not_grow() {
        assert_eq!(settled_limit(false, |_| ms(2)), MIN_LIMIT_BYTES);
    }

    #[test]
    fn a_backlog_from_before_the_limit_does_not_raise_the_base_latency() {
        let mut congestion = CongestionLimit::default();
        let start = Instant::now();
        let mut now = start;
        while congestion.drain_rounds > 0 {
            let accepted_at = now;
            now += if now < start + ms(250) { ms(40) } else { ms(4) };
            congestion.on_acknowledged(Ack::All, accepted_at, now);
        }
        assert_eq!(congestion.target_latency(), Duration::from_micros(5_400));
    }
}
