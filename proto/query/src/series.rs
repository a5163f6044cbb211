//! The state of the functions that compare consecutive values of one key: `delta`, `increase`, `rate` and `twa`.
//!
//! **Invariant**: two states that are merged cover time ranges that at most touch. That holds for the rows of one key,
//! so clients and tablets reject these functions for a group with several keys.

use stela_types::schema::TimeUnit;

/// A function of a series.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Change {
    Delta,
    Increase,
    Rate,
    TimeWeightedAverage,
}

/// A value at a time in the unit of the index.
#[derive(Clone, Copy, PartialEq, Debug)]
pub(crate) struct Sample {
    pub(crate) time: u64,
    pub(crate) value: f64,
    /// The rounding error of `value` for an integer above 2^53. It keeps the difference of large counters exact.
    pub(crate) remainder: f64,
}

impl Sample {
    pub(crate) fn of_integer(time: u64, number: i64) -> Self {
        let value = number as f64;
        Self { time, value, remainder: (i128::from(number) - value as i128) as f64 }
    }

    fn minus(self, other: Self) -> f64 {
        (self.value - other.value) + (self.remainder - other.remainder)
    }
}

/// A summary of one or more consecutive samples.
#[derive(Clone, Copy, PartialEq, Debug)]
pub(crate) struct Series {
    pub(crate) count: u64,
    pub(crate) oldest: Sample,
    pub(crate) newest: Sample,
    /// The sum of the steps between the samples, in which a counter restarts from 0 wherever it falls.
    pub(crate) increase: f64,
    /// The integral over time of the linearly interpolated values.
    pub(crate) area: f64,
}

impl Series {
    pub(crate) fn of(sample: Sample) -> Self {
        Self { count: 1, oldest: sample, newest: sample, increase: 0.0, area: 0.0 }
    }

    /// Joins two series. Among samples with the same time, those in `self` count as newer inserts.
    pub(crate) fn join(self, other: Self) -> Self {
        let (older, newer) =
            if other.newest.time > self.oldest.time { (self, other) } else { (other, self) };

        // The step between the two series is in neither summary. If the value falls, the counter has restarted.
        let from = older.newest;
        let to = newer.oldest;
        let step = if to.minus(from) < 0.0 { to.value } else { to.minus(from) };
        let step_area = from.value.midpoint(to.value) * to.time.saturating_sub(from.time) as f64;

        Self {
            count: older.count.saturating_add(newer.count),
            oldest: older.oldest,
            newest: newer.newest,
            increase: older.increase + newer.increase + step,
            area: older.area + newer.area + step_area,
        }
    }

    /// Computes a function. All need two samples, and those that divide by the time need two different times.
    pub(crate) fn finalize(&self, change: Change, unit: TimeUnit) -> Option<f64> {
        let duration = self.newest.time.saturating_sub(self.oldest.time) as f64;
        let per_second = unit.ceil(std::time::Duration::from_secs(1)) as f64;
        match change {
            Change::Delta => (self.count > 1).then(|| self.newest.minus(self.oldest)),
            Change::Increase => (self.count > 1).then_some(self.increase),
            Change::Rate => (duration > 0.0).then(|| self.increase * per_second / duration),
            Change::TimeWeightedAverage => (duration > 0.0).then(|| self.area / duration),
        }
    }
}
