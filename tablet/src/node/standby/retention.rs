//! Decides how much log a primary keeps for its standbys.
//!
//! The nameserver announces the time before which all standbys have every write, and each tablet translates that time
//! into a position in its own log. Followers therefore keep the log too, and can continue the stream after an election.

use std::collections::VecDeque;

use stela_common::log::Position;

/// The minimum time between two samples, in milliseconds.
const SAMPLE_INTERVAL_MS: u64 = 1000;
/// Entries that were appended this long before the announced time are kept, because they may have been committed later.
const COMMIT_DELAY_MS: u64 = 30_000;
/// Every other sample is dropped when there are more than this many.
const MAX_SAMPLES: usize = 4096;

/// The end of the log at earlier times, and the progress of the standbys.
pub(crate) struct LogRetention {
    /// Cluster times in milliseconds and the end of the log at each, in ascending order.
    samples: VecDeque<(u64, Position)>,
    /// The time before which all standbys have every write, or `None` if there are no standbys.
    complete_until_ms: Option<u64>,
}

impl Default for LogRetention {
    /// Until a nameserver has answered, the cluster may have a standby that needs the entire log.
    fn default() -> Self {
        Self { samples: VecDeque::new(), complete_until_ms: Some(0) }
    }
}

impl LogRetention {
    pub(crate) fn set_complete_until(&mut self, time_ms: Option<u64>) {
        self.complete_until_ms = time_ms;
    }

    /// Records where the log starts and ends at the cluster time `now_ms`.
    pub(crate) fn sample(&mut self, now_ms: u64, start: Position, end: Position) {
        self.samples.drain(..self.samples.partition_point(|(_, position)| *position < start));

        let has_advanced = |(time, position): &(u64, Position)| {
            *position < end && time + SAMPLE_INTERVAL_MS <= now_ms
        };
        if self.samples.back().is_none_or(has_advanced) {
            self.samples.push_back((now_ms, end));
        }

        if self.samples.len() > MAX_SAMPLES {
            self.samples = self.samples.iter().copied().step_by(2).collect();
        }
    }

    /// Returns the position from which the standbys may need the log.
    pub(crate) fn needed(&self) -> Option<Position> {
        let safe_time = self.complete_until_ms?.saturating_sub(COMMIT_DELAY_MS);

        // The log is needed from the last sample before `safe_time`, or entirely if there is no such sample.
        let earlier = self.samples.partition_point(|(time, _)| *time < safe_time);
        Some(earlier.checked_sub(1).map_or(Position(0), |last| self.samples[last].1))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_is_kept_from_before_the_standbys_time() {
        let mut retention = LogRetention::default();
        for second in 100..10_000 {
            retention.sample(second * 1000, Position(0), Position(second));
        }
        assert!(retention.samples.len() <= MAX_SAMPLES);
        assert_eq!(retention.needed(), Some(Position(0)));
        retention.set_complete_until(Some(9_990_500));
        assert_eq!(retention.needed(), Some(Position(9960)));
        retention.set_complete_until(Some(120_000));
        assert_eq!(
            retention.needed(),
            Some(Position(0)),
            "no sample is old enough after a restart"
        );
        retention.set_complete_until(None);
        assert_eq!(retention.needed(), None);
    }
}
