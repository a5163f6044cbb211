//! Runs batches of seeds, and reports their invariant violations and whether their coverage is sufficient.

use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use super::coverage::Coverage;
use super::point::Point;
use super::profile::Profile;
use super::run::{Violation, run};
use super::world::SeedResult;

/// A per-seed metric whose median over a batch must lie in a given range.
#[derive(Clone, Copy, Debug)]
struct Metric {
    name: &'static str,
    value: fn(&SeedMetrics) -> u64,
    /// The inclusive range of medians that counts as sufficient coverage.
    required_range: (u64, u64),
}

/// The metrics that a batch must satisfy.
const METRICS: [Metric; 6] = [
    Metric { name: "partitions", value: |metrics| metrics.partitions, required_range: (2, 4) },
    Metric { name: "replicas", value: |metrics| metrics.replicas, required_range: (3, 3) },
    Metric { name: "steps", value: |metrics| metrics.steps, required_range: (300, u64::MAX) },
    Metric {
        name: "changes of leader",
        value: |metrics| metrics.leader_changes,
        required_range: (2, u64::MAX),
    },
    Metric { name: "crashes", value: |metrics| metrics.crashes, required_range: (1, u64::MAX) },
    Metric {
        name: "acknowledged writes",
        value: |metrics| metrics.acknowledged,
        required_range: (20, u64::MAX),
    },
];

/// The metrics of one execution.
#[derive(Clone, Copy, Debug)]
struct SeedMetrics {
    partitions: u64,
    replicas: u64,
    steps: u64,
    leader_changes: u64,
    crashes: u64,
    acknowledged: u64,
}

/// The results of a batch of executions.
#[derive(Clone, Default, Debug)]
pub struct Report {
    metrics: Vec<SeedMetrics>,
    /// The combined coverage of all executions.
    pub coverage: Coverage,
    /// The longest time that a cluster took to recover after the faults, in milliseconds.
    pub max_recovery_ms: u64,
    /// The invariant violations, ordered by seed.
    pub violations: Vec<Violation>,
    /// The wall-clock duration of the batch.
    pub elapsed: Duration,
}

impl Report {
    fn add(&mut self, seed: u64, profile: Profile, result: SeedResult) {
        let coverage = &result.coverage;
        self.metrics.push(SeedMetrics {
            partitions: u64::from(profile.split_target.unwrap_or(profile.partitions)),
            replicas: profile.replicas as u64,
            steps: coverage.steps,
            leader_changes: coverage.leader_changes,
            crashes: coverage.crashes(),
            acknowledged: coverage.acknowledged,
        });

        self.coverage.add(coverage);
        self.max_recovery_ms = self.max_recovery_ms.max(result.recovery_ms);
        self.violations.extend(result.violation.map(|description| Violation {
            seed,
            profile: profile.name,
            description,
        }));
    }

    fn merge(&mut self, other: Self) {
        self.metrics.extend(other.metrics);
        self.coverage.add(&other.coverage);
        self.max_recovery_ms = self.max_recovery_ms.max(other.max_recovery_ms);
        self.violations.extend(other.violations);
        self.violations.sort_by_key(|violation| violation.seed);
    }

    /// Returns the number of executions.
    pub fn seeds(&self) -> usize {
        self.metrics.len()
    }

    fn median(&self, metric: &Metric) -> u64 {
        let mut values: Vec<u64> = self.metrics.iter().map(metric.value).collect();
        values.sort_unstable();
        values.get(values.len() / 2).copied().unwrap_or(0)
    }

    /// Describes everything that the batch did not cover sufficiently. A batch with splits only has to cover those.
    pub fn coverage_gaps(&self) -> Vec<String> {
        let missing = if self.coverage.splits > 0 {
            self.coverage.missing_in_splits()
        } else {
            self.coverage.missing()
        };
        let out_of_range = METRICS.iter().filter(|metric| {
            let median = self.median(metric);
            median < metric.required_range.0 || median > metric.required_range.1
        });
        let out_of_range = out_of_range
            .map(|metric| format!("{} {} in the median", self.median(metric), metric.name));

        out_of_range
            .chain(missing.into_iter().map(|gap| format!("never happened: {gap}")))
            .collect()
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let coverage = &self.coverage;
        writeln!(
            f,
            "{} seeds in {:.1} s: {} steps, {} acknowledged writes, {} reads at leaders and {} at followers, {} elections, {} crashes; recovered within {} ms",
            self.seeds(),
            self.elapsed.as_secs_f64(),
            coverage.steps,
            coverage.acknowledged,
            coverage.reads,
            coverage.follower_reads,
            coverage.times_reached(Point::Elected),
            coverage.crashes(),
            self.max_recovery_ms
        )?;

        let medians = METRICS.map(|metric| format!("{} {}", self.median(&metric), metric.name));
        writeln!(f, "median of a seed: {}", medians.join(", "))?;
        write!(f, "{coverage}")?;

        for gap in self.coverage_gaps() {
            write!(f, "\nnot covered enough: {gap}")?;
        }
        for violation in &self.violations {
            write!(f, "\nBROKEN {violation}")?;
        }
        Ok(())
    }
}

/// Runs `seeds` consecutive seeds on all CPU cores. No further seed is started once `time_limit` has elapsed.
///
/// # Panics
/// Panics if a worker panics outside of an execution. A panic inside an execution is reported as a violation.
pub fn run_batch(
    from: u64,
    seeds: u64,
    time_limit: Option<Duration>,
    profile_for: impl Fn(u64) -> Profile + Sync,
) -> Report {
    let started = Instant::now();
    let next_seed = AtomicU64::new(from);

    // Each worker claims one seed at a time, so that slow seeds leave no core idle.
    let work = || {
        let mut report = Report::default();
        while time_limit.is_none_or(|time_limit| started.elapsed() < time_limit) {
            let seed = next_seed.fetch_add(1, Ordering::Relaxed);
            if seed >= from.saturating_add(seeds) {
                break;
            }
            let profile = profile_for(seed);
            report.add(seed, profile, run(seed, profile, None, false));
        }
        report
    };

    let mut report = Report::default();
    std::thread::scope(|scope| {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        let workers: Vec<_> = (0..cores).map(|_| scope.spawn(work)).collect();
        for worker in workers {
            // Without its seeds, which may include a violation, the report would be incomplete.
            report.merge(worker.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)));
        }
    });

    report.elapsed = started.elapsed();
    report
}
