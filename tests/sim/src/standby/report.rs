//! Runs batches of seeds, and reports their violations and their coverage.

use std::collections::BTreeMap;
use std::fmt;

use super::world::run;

/// The number of violations that a report describes.
const MAX_DESCRIBED_VIOLATIONS: usize = 3;
/// On average, each event must occur at least once in this many seeds.
const MAX_SEEDS_PER_EVENT: u64 = 10;

/// An event that a batch must exercise.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Event {
    AcknowledgedWrite,
    RetryRecognizedByAnotherCluster,
    CompletedSwitchover,
    AbortedSwitchover,
    Failover,
    AnnouncedCompleteness,
    UncleanElection,
    ReplyFromDeposedLeader,
    Rewind,
    SnapshotInstalled,
    TableChange,
    Undrop,
    Rollback,
    MetadataRecovery,
    PromotionWithoutCopy,
    Divergence,
    TableHeld,
    PrimaryRepair,
    StandbyRepair,
    CheckedStatus,
}

impl Event {
    const ALL: [Self; 20] = [
        Self::AcknowledgedWrite,
        Self::RetryRecognizedByAnotherCluster,
        Self::CompletedSwitchover,
        Self::AbortedSwitchover,
        Self::Failover,
        Self::AnnouncedCompleteness,
        Self::UncleanElection,
        Self::ReplyFromDeposedLeader,
        Self::Rewind,
        Self::SnapshotInstalled,
        Self::TableChange,
        Self::Undrop,
        Self::Rollback,
        Self::MetadataRecovery,
        Self::PromotionWithoutCopy,
        Self::Divergence,
        Self::TableHeld,
        Self::PrimaryRepair,
        Self::StandbyRepair,
        Self::CheckedStatus,
    ];
}

/// The number of occurrences of each event.
pub(super) type Coverage = BTreeMap<Event, u64>;

/// The results of a batch of executions.
#[derive(Debug, Default)]
pub struct Report {
    /// The first violation of each failed seed.
    pub violations: BTreeMap<u64, String>,
    seeds: u64,
    coverage: Coverage,
}

/// Runs consecutive seeds.
pub fn run_batch(first_seed: u64, seeds: u64) -> Report {
    let mut report = Report { seeds, ..Report::default() };
    for seed in first_seed..first_seed.saturating_add(seeds) {
        let (verdict, coverage) = run(seed, None);
        report.violations.extend(verdict.err().map(|violation| (seed, violation)));
        for (event, count) in coverage {
            *report.coverage.entry(event).or_default() += count;
        }
    }
    report
}

impl Report {
    /// Names the events that the batch did not exercise often enough.
    pub fn coverage_gaps(&self) -> Vec<String> {
        let required = self.seeds.div_ceil(MAX_SEEDS_PER_EVENT);
        let is_rare =
            |event: &&Event| self.coverage.get(event).is_none_or(|count| *count < required);
        Event::ALL.iter().filter(is_rare).map(|event| format!("{event:?}")).collect()
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{} seeds, {} with a violation", self.seeds, self.violations.len())?;
        for (event, count) in &self.coverage {
            writeln!(f, "{count:>10} {event:?}")?;
        }

        for gap in self.coverage_gaps() {
            writeln!(f, "not covered enough: {gap}")?;
        }
        for (seed, violation) in self.violations.iter().take(MAX_DESCRIBED_VIOLATIONS) {
            writeln!(f, "seed {seed}: {violation}")?;
        }
        Ok(())
    }
}
