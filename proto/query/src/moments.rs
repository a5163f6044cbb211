//! The state of a variance or a standard deviation.

/// The count, the mean, and the sum of squared deviations from the mean. Updating these three (Welford, Chan et al.)
/// stays accurate for large values with a small spread, where a sum of squares would cancel out.
#[derive(Clone, Copy, PartialEq, Debug, Default)]
pub(crate) struct Moments {
    pub(crate) count: u64,
    pub(crate) mean: f64,
    pub(crate) squared_deviations: f64,
}

impl Moments {
    #[inline]
    pub(crate) fn add(&mut self, number: f64) {
        self.count += 1;
        let deviation = number - self.mean;
        self.mean += deviation / self.count as f64;
        self.squared_deviations += deviation * (number - self.mean);
    }

    pub(crate) fn merge(&mut self, other: &Self) {
        if self.count == 0 {
            *self = *other;
        } else if other.count > 0 {
            let count = self.count.saturating_add(other.count);
            let distance = other.mean - self.mean;
            let share = other.count as f64 / count as f64;

            self.squared_deviations +=
                other.squared_deviations + distance * distance * self.count as f64 * share;
            self.mean += distance * share;
            self.count = count;
        }
    }

    /// Returns the variance of a sample, which needs two values, or of a population, which needs one.
    pub(crate) fn variance(&self, is_sample: bool) -> Option<f64> {
        let divisor = if is_sample { self.count.saturating_sub(1) } else { self.count };
        if divisor == 0 {
            return None;
        }
        Some(self.squared_deviations / divisor as f64)
    }
}
