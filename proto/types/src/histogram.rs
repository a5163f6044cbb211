//! A histogram of durations that is exported in the Prometheus format.

use std::fmt::Write as _;
use std::time::Duration;

/// The inclusive upper bounds of the buckets, in µs.
const BUCKET_BOUNDS_MICROS: [u64; 10] =
    [10, 100, 1_000, 2_500, 5_000, 10_000, 25_000, 100_000, 250_000, 1_000_000];

/// A histogram of durations with fixed buckets.
#[derive(Clone, Default, Debug)]
pub struct Histogram {
    buckets: [u64; BUCKET_BOUNDS_MICROS.len() + 1],
    sum: Duration,
}

impl Histogram {
    /// Records a duration.
    pub fn add(&mut self, duration: Duration) {
        self.add_many(duration, 1);
    }

    /// Records the same duration `count` times.
    pub fn add_many(&mut self, duration: Duration, count: u32) {
        let micros = u64::try_from(duration.as_micros()).unwrap_or(u64::MAX);
        let bucket = BUCKET_BOUNDS_MICROS.iter().take_while(|limit| micros > **limit).count();
        self.buckets[bucket] += u64::from(count);
        self.sum += duration * count;
    }

    /// Returns the number of samples.
    #[must_use]
    pub fn count(&self) -> u64 {
        self.buckets.iter().sum()
    }

    /// Returns the sum of all samples.
    #[must_use]
    pub fn sum(&self) -> Duration {
        self.sum
    }

    /// Adds all samples of `other` to this histogram.
    pub fn merge(&mut self, other: &Self) {
        for (count, added) in self.buckets.iter_mut().zip(other.buckets) {
            *count += added;
        }
        self.sum += other.sum;
    }

    /// Appends the histogram to `out` in the Prometheus text format, in seconds. `label` is either empty or a single
    /// label such as `kind="put"`.
    pub fn write(&self, name: &str, label: &str, out: &mut String) {
        let limits = BUCKET_BOUNDS_MICROS.iter().map(|limit| (*limit as f64 / 1e6).to_string());
        let (label_prefix, label_set) = match label {
            "" => (String::new(), String::new()),
            label => (format!("{label},"), format!("{{{label}}}")),
        };

        // Prometheus buckets are cumulative.
        let mut count = 0;
        for (limit, samples) in limits.chain(["+Inf".into()]).zip(self.buckets) {
            count += samples;
            // Writing to a string cannot fail.
            let _ = writeln!(out, "{name}_bucket{{{label_prefix}le=\"{limit}\"}} {count}");
        }

        let sum = self.sum.as_secs_f64();
        let _ = writeln!(out, "{name}_sum{label_set} {sum}\n{name}_count{label_set} {count}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buckets_are_cumulative() {
        let mut one = Histogram::default();
        let mut other = Histogram::default();
        for micros in [0, 10, 11, 250_000] {
            one.add(Duration::from_micros(micros));
        }
        other.add(Duration::from_secs(2));
        one.merge(&other);
        let mut text = String::new();
        one.write("t_seconds", "", &mut text);
        one.write("t_seconds", "kind=\"a\"", &mut text);
        for line in [
            "t_seconds_bucket{le=\"0.00001\"} 2",
            "t_seconds_bucket{le=\"0.0001\"} 3",
            "t_seconds_bucket{le=\"0.1\"} 3",
            "t_seconds_bucket{le=\"0.25\"} 4",
            "t_seconds_bucket{le=\"1\"} 4",
            "t_seconds_bucket{le=\"+Inf\"} 5",
            "t_seconds_sum 2.250021",
            "t_seconds_count 5",
            "t_seconds_bucket{kind=\"a\",le=\"1\"} 4",
            "t_seconds_count{kind=\"a\"} 5",
        ] {
            assert!(text.lines().any(|l| l == line), "{line} is not in\n{text}");
        }
    }
}
