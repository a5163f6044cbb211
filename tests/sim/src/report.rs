//! Runs batches of seeds, and reports their invariant violations and whether their coverage is sufficient.

use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use super::coverage::Coverage;
use super::point::Point;
use super::profile::Profile;
use super::run::run;
use super::world::Ended;

/// An invariant violation, with the run that produced it.
#[derive(Clone, Debug)]
pub struct Broken {
    /// The seed of the run.
    pub seed: u64,
    /// The profile of the run.
    pub profile: &'static str,
    /// A description of the violation.
    pub what: String,
}

impl fmt::Display for Broken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "seed {} ({}): {}", self.seed, self.profile, self.what)
    }
}

/// A per-run metric whose median over a batch must lie in a given range.
#[derive(Clone, Copy, Debug)]
struct Figure {
    what: &'static str,
    of: fn(&Ran) -> u64,
    /// The inclusive range of medians that counts as sufficient coverage.
    enough: (u64, u64),
}

/// The metrics that a batch must satisfy.
const FIGURES: [Figure; 6] = [
    Figure { what: "partitions", of: |r| r.partitions, enough: (2, 3) },
    Figure { what: "replicas", of: |r| r.replicas, enough: (3, 3) },
    Figure { what: "steps", of: |r| r.steps, enough: (300, u64::MAX) },
    Figure { what: "changes of leader", of: |r| r.switches, enough: (2, u64::MAX) },
    Figure { what: "crashes", of: |r| r.crashes, enough: (1, u64::MAX) },
    Figure { what: "acknowledged writes", of: |r| r.acknowledged, enough: (20, u64::MAX) },
];

/// The metrics of one run.
#[derive(Clone, Copy, Debug)]
struct Ran {
    partitions: u64,
    replicas: u64,
    steps: u64,
    switches: u64,
    crashes: u64,
    acknowledged: u64,
}

/// The results of a batch of runs.
#[derive(Clone, Default, Debug)]
pub struct Report {
    runs: Vec<Ran>,
    /// The combined coverage of all runs.
    pub coverage: Coverage,
    /// The longest time that a cluster took to recover after the faults, in milliseconds.
    pub slowest: u64,
    /// The invariant violations, ordered by seed.
    pub broken: Vec<Broken>,
    /// The wall-clock duration of the batch.
    pub took: Duration,
}

impl Report {
    fn add(&mut self, seed: u64, profile: Profile, result: Ended) {
        let coverage = &result.coverage;
        self.runs.push(Ran {
            partitions: u64::from(profile.partitions),
            replicas: profile.replicas as u64,
            steps: coverage.steps,
            switches: coverage.switches,
            crashes: coverage.crashes(),
            acknowledged: coverage.acknowledged,
        });
        self.coverage.add(coverage);
        self.slowest = self.slowest.max(result.healed_in);
        self.broken.extend(result.broken.map(|description| Broken {
            seed,
            profile: profile.name,
            what: description,
        }));
    }

    fn merge(&mut self, other: Self) {
        self.runs.extend(other.runs);
        self.coverage.add(&other.coverage);
        self.slowest = self.slowest.max(other.slowest);
        self.broken.extend(other.broken);
        self.broken.sort_by_key(|b| b.seed);
    }

    /// Returns the number of runs.
    pub fn seeds(&self) -> usize {
        self.runs.len()
    }

    fn median(&self, metric: &Figure) -> u64 {
        let mut values: Vec<u64> = self.runs.iter().map(metric.of).collect();
        values.sort_unstable();
        values.get(values.len() / 2).copied().unwrap_or(0)
    }

    /// Describes everything that the batch did not cover sufficiently.
    pub fn lacking(&self) -> Vec<String> {
        let out_of_range = FIGURES.iter().filter(|f| {
            let median = self.median(f);
            median < f.enough.0 || median > f.enough.1
        });
        let out_of_range =
            out_of_range.map(|f| format!("{} {} in the median", self.median(f), f.what));
        out_of_range
            .chain(self.coverage.missing().into_iter().map(|gap| format!("never happened: {gap}")))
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
            self.took.as_secs_f64(),
            coverage.steps,
            coverage.acknowledged,
            coverage.reads,
            coverage.follower_reads,
            coverage.times(Point::Elected),
            coverage.crashes(),
            self.slowest
        )?;
        let medians = FIGURES.map(|metric| format!("{} {}", self.median(&metric), metric.what));
        writeln!(f, "median of a seed: {}", medians.join(", "))?;
        write!(f, "{coverage}")?;
        for gap in self.lacking() {
            write!(f, "\nnot covered enough: {gap}")?;
        }
        for violation in &self.broken {
            write!(f, "\nBROKEN {violation}")?;
        }
        Ok(())
    }
}

/// Runs `seeds` consecutive seeds on all CPU cores. No further seed is started once `time_limit` has elapsed.
pub fn batch(
    from: u64,
    seeds: u64,
    time_limit: Option<Duration>,
    profile_for: impl Fn(u64) -> Profile + Sync,
) -> Report {
    let (started, next) = (Instant::now(), AtomicU64::new(from));
    let work = || {
        let mut report = Report::default();
        while time_limit.is_none_or(|time_limit| started.elapsed() < time_limit) {
            let seed = next.fetch_add(1, Ordering::Relaxed);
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
            report.merge(worker.join().unwrap_or_default());
        }
    });
    report.took = started.elapsed();
    report
}
