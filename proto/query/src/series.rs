//! The state of the functions that compare consecutive values of one key: `delta`, `increase`, `rate` and `twa`.
//!
//! **Invariant**: two states that are merged cover time ranges that at most touch. That holds for the rows of one key,
//! so the client rejects these functions for a group with several keys.

use stela_types::schema::TimeUnit;

/// A function of a series.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Change {
    Delta,
    Increase,
    Rate,
    TimeWeightedAverage,
}

/// A time in the unit of the index, and a value.
pub(crate) type Sample = (u64, f64);

/// A summary of one or more consecutive samples.
#[derive(Clone, Copy, PartialEq, Debug)]
pub(crate) struct Series {
    pub(crate) count: u64,
    pub(crate) oldest: Sample,
    pub(crate) newest: Sample,
    /// The sum of the values that were followed by a smaller one, which a counter has lost in its resets.
    pub(crate) reset_sum: f64,
    /// The integral over time of the linearly interpolated values.
    pub(crate) area: f64,
}

impl Series {
    pub(crate) fn of(sample: Sample) -> Self {
        Self { count: 1, oldest: sample, newest: sample, reset_sum: 0.0, area: 0.0 }
    }

    /// Joins two series. Among samples with the same time, those in `self` count as newer inserts.
    pub(crate) fn join(self, other: Self) -> Self {
        let (older, newer) =
            if other.newest.0 > self.oldest.0 { (self, other) } else { (other, self) };
        let ((from_time, from), (to_time, to)) = (older.newest, newer.oldest);
        Self {
            count: older.count.saturating_add(newer.count),
            oldest: older.oldest,
            newest: newer.newest,
            reset_sum: older.reset_sum + newer.reset_sum + if to < from { from } else { 0.0 },
            area: older.area
                + newer.area
                + from.midpoint(to) * to_time.saturating_sub(from_time) as f64,
        }
    }

    /// Computes a function. All need two samples, and those that divide by the time need two different times.
    pub(crate) fn finalize(&self, change: Change, unit: TimeUnit) -> Option<f64> {
        let delta = (self.count > 1).then_some(self.newest.1 - self.oldest.1)?;
        let duration = self.newest.0.saturating_sub(self.oldest.0) as f64;
        let per_second = unit.ceil(std::time::Duration::from_secs(1)) as f64;
        match change {
            Change::Delta => Some(delta),
            Change::Increase => Some(delta + self.reset_sum),
            Change::Rate => {
                (duration > 0.0).then(|| (delta + self.reset_sum) * per_second / duration)
            }
            Change::TimeWeightedAverage => (duration > 0.0).then(|| self.area / duration),
        }
    }
}
