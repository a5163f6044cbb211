//! Statistics on write gaps: the periods in which a partition accepted no writes.

use std::fmt;
use std::time::Duration;

/// One write gap of one partition.
#[derive(Clone, Debug)]
struct Gap {
    length: Duration,
    cause: String,
}

/// A collection of write gaps. A gap lasts from a partition's last acknowledged write before a fault to its first one
/// after the fault.
#[derive(Clone, Default, Debug)]
pub struct Gaps(Vec<Gap>);

/// The exclusive upper bounds of the histogram buckets.
const BUCKET_BOUNDS_MS: [u64; 12] =
    [25, 50, 100, 200, 300, 400, 500, 750, 1000, 1500, 3000, 10_000];

impl Gaps {
    /// Records a gap and its cause.
    pub fn add(&mut self, length: Duration, cause: impl Into<String>) {
        self.0.push(Gap { length, cause: cause.into() });
    }

    /// Returns the number of gaps.
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Returns the length that `per_mille` out of 1000 gaps do not exceed, or zero if there are no gaps.
    pub fn quantile(&self, per_mille: usize) -> Duration {
        let mut lengths: Vec<Duration> = self.0.iter().map(|gap| gap.length).collect();
        lengths.sort_unstable();
        let index = (lengths.len() * per_mille).div_ceil(1000).saturating_sub(1);
        lengths.get(index).copied().unwrap_or_default()
    }

    /// Returns the median gap length.
    pub fn median(&self) -> Duration {
        self.quantile(500)
    }

    /// Returns the length of the longest gap.
    pub fn worst(&self) -> Duration {
        self.quantile(1000)
    }
}

/// Formats the percentiles, a histogram, and the longest gap with its cause.
impl fmt::Display for Gaps {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(
            f,
            "{} gaps: median {:.3?}, 95th percentile {:.3?}, worst {:.3?}",
            self.0.len(),
            self.median(),
            self.quantile(950),
            self.worst()
        )?;

        let mut from = 0;
        for bound in BUCKET_BOUNDS_MS.into_iter().chain([u64::MAX]) {
            let within = |gap: &&Gap| {
                (u128::from(from)..u128::from(bound)).contains(&gap.length.as_millis())
            };
            let count = self.0.iter().filter(within).count();
            if count > 0 {
                let stars = "*".repeat((count * 60).div_ceil(self.0.len().max(1)));
                let to = if bound == u64::MAX { "more".into() } else { format!("{bound}") };
                writeln!(f, "  {from:>5} to {to:>5} ms {count:>5} {stars}")?;
            }
            from = bound;
        }

        match self.0.iter().max_by_key(|gap| gap.length) {
            Some(worst) => write!(f, "  the worst: {:.3?}, {}", worst.length, worst.cause),
            None => write!(f, "  none"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantiles_are_computed_from_recorded_gaps() {
        let mut gaps = Gaps::default();
        assert_eq!(gaps.worst(), Duration::ZERO);
        for ms in 1..=20 {
            gaps.add(Duration::from_millis(ms * 10), format!("{ms}"));
        }
        assert_eq!(gaps.median(), Duration::from_millis(100));
        assert_eq!(gaps.quantile(950), Duration::from_millis(190));
        assert_eq!(gaps.worst(), Duration::from_millis(200));
        let text = gaps.to_string();
        assert!(
            text.contains("the worst: 200.000ms, 20") && text.contains("  100 to   200 ms"),
            "{text}"
        );
    }
}
