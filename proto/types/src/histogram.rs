//! A histogram of durations, as monitoring systems read it.

use std::fmt::Write as _;
use std::time::Duration;

/// The upper limits of the buckets, in µs.
const LIMITS: [u64; 10] =
    [10, 100, 1_000, 2_500, 5_000, 10_000, 25_000, 100_000, 250_000, 1_000_000];

/// How many durations there were of which length.
#[derive(Clone, Default, Debug)]
pub struct Histogram {
    buckets: [u64; LIMITS.len() + 1],
    sum: Duration,
}

impl Histogram {
    /// Adds a duration.
    pub fn add(&mut self, took: Duration) {
        self.add_many(took, 1);
    }

    /// Adds a duration that many times.
    pub fn add_many(&mut self, took: Duration, times: u32) {
        let micros = u64::try_from(took.as_micros()).unwrap_or(u64::MAX);
        let bucket = LIMITS.iter().take_while(|limit| micros > **limit).count();
        self.buckets[bucket] += u64::from(times);
        self.sum += took * times;
    }

    /// Adds everything that another one has.
    pub fn merge(&mut self, other: &Self) {
        self.buckets.iter_mut().zip(other.buckets).for_each(|(mine, more)| *mine += more);
        self.sum += other.sum;
    }

    /// Writes its lines in the text format of Prometheus, in seconds. `label` is empty or one like `kind="put"`.
    pub fn write(&self, name: &str, label: &str, to: &mut String) {
        let limits = LIMITS.iter().map(|limit| (*limit as f64 / 1e6).to_string());
        let (more, alone) = match label {
            "" => (String::new(), String::new()),
            label => (format!("{label},"), format!("{{{label}}}")),
        };
        let mut count = 0;
        for (limit, in_it) in limits.chain(["+Inf".into()]).zip(self.buckets) {
            count += in_it;
            // Writing to a string does not fail.
            let _ = writeln!(to, "{name}_bucket{{{more}le=\"{limit}\"}} {count}");
        }
        let sum = self.sum.as_secs_f64();
        let _ = writeln!(to, "{name}_sum{alone} {sum}\n{name}_count{alone} {count}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_bucket_has_everything_up_to_its_limit() {
        let (mut one, mut other) = (Histogram::default(), Histogram::default());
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
