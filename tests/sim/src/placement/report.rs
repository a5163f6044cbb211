//! Runs batches of seeds, and reports their violations and their coverage.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use super::coverage::Coverage;
use super::run::{SeedResult, run};
use super::violation::{Invariant, Violation};

/// The number of violations of each invariant that a report describes. It lists only the seeds of the others.
const MAX_DESCRIBED_VIOLATIONS: usize = 3;

/// The results of a batch of executions.
#[derive(Debug, Default)]
pub struct Report {
    /// The violations of each invariant, by seed.
    pub violations: BTreeMap<Invariant, BTreeMap<u64, Violation>>,
    seeds: u64,
    coverage: Coverage,
    elapsed: Duration,
}

impl Report {
    /// Describes everything that the batch did not exercise often enough.
    pub fn coverage_gaps(&self) -> Vec<String> {
        self.coverage.gaps(self.seeds)
    }

    pub(super) fn add(&mut self, seed: u64, result: SeedResult) {
        self.seeds += 1;
        self.coverage.add(&result.coverage);
        if let Some(violation) = result.violation {
            self.violations.entry(violation.invariant).or_default().insert(seed, violation);
        }
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // The smallest cluster is the easiest to understand.
        for violations in self.violations.values() {
            if let Some((seed, violation)) =
                violations.iter().min_by_key(|(_, violation)| violation.dump.len())
            {
                writeln!(f, "seed {seed} violates {violation}")?;
            }
        }

        writeln!(f, "{} seeds in {:.1} s", self.seeds, self.elapsed.as_secs_f64())?;
        write!(f, "{}", self.coverage)?;
        for gap in self.coverage_gaps() {
            writeln!(f, "not covered enough: {gap}")?;
        }

        for (invariant, violations) in &self.violations {
            let seeds: Vec<u64> = violations.keys().copied().collect();
            writeln!(f, "{invariant:?} is violated by {} seeds: {seeds:?}", seeds.len())?;
            for (seed, violation) in violations.iter().take(MAX_DESCRIBED_VIOLATIONS) {
                writeln!(f, "  seed {seed}: {}", violation.description)?;
            }
        }
        if !self.violations.is_empty() {
            writeln!(f, "replay a seed with: stela-tests placement --seed SEED --trace")?;
        }
        Ok(())
    }
}

/// Runs `seeds` consecutive seeds on all CPU cores.
pub fn run_batch(first_seed: u64, seeds: u64) -> Report {
    let started_at = Instant::now();
    let started_seeds = AtomicU64::new(0);

    // Each worker claims one seed at a time, so that slow seeds leave no core idle.
    let work = || {
        let numbers = std::iter::repeat_with(|| started_seeds.fetch_add(1, Ordering::Relaxed));
        let own_seeds = numbers
            .take_while(|number| *number < seeds)
            .map(|number| first_seed.wrapping_add(number));
        own_seeds.map(|seed| (seed, run(seed, false))).collect::<Vec<_>>()
    };

    let mut report = Report::default();
    std::thread::scope(|scope| {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        let workers: Vec<_> = (0..cores).map(|_| scope.spawn(work)).collect();
        for worker in workers {
            let results = worker.join().expect("a run catches its own panics");
            for (seed, result) in results {
                report.add(seed, result);
            }
        }
    });

    report.elapsed = started_at.elapsed();
    report
}
