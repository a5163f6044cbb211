//! A partition with all its replicas, and the choice of the replica to read.

use crate::files::ReplicaFiles;
use crate::history::{self, SkippedReplica};
use crate::log::LogReader;
use crate::problem::{LostRange, Problem};
use crate::replica::ReplicaSummary;

/// A partition, with the replicas that were found on disk.
#[derive(Clone, Debug, PartialEq)]
pub struct FoundPartition {
    /// The partition id.
    pub pid: u32,
    /// The replicas. If there are none, the partition's rows are missing.
    pub replicas: Vec<ReplicaSummary>,
    /// The position of the replica to read: the one with the latest history among those without evident corruption.
    pub best: Option<usize>,
    /// The position of the replica with the latest history, even if it is corrupt.
    pub latest: Option<usize>,
    /// The replicas that differ from the best one.
    pub skipped_replicas: Vec<SkippedReplica>,
}

impl FoundPartition {
    /// Switches to an equally up-to-date replica if the best one is corrupt and the other is intact. If there is such a
    /// choice, this reads entire logs.
    pub fn prefer_intact_replica(&mut self) {
        let Some(best) = self.best.map(|at| &self.replicas[at]) else { return };
        let is_up_to_date =
            |copy: &ReplicaSummary| (copy.term, copy.last) == (best.term, best.last);
        let is_intact = |copy: &ReplicaSummary| {
            LogReader::new(ReplicaFiles::find(&copy.dir, copy.pid).into())
                .all(|entry| entry.is_ok())
        };
        if best.problems.is_empty()
            && self.replicas.iter().filter(|copy| is_up_to_date(copy)).count() > 1
        {
            self.best = self
                .replicas
                .iter()
                .position(|copy| is_up_to_date(copy) && is_intact(copy))
                .or(self.best);
        }
    }
}

pub(crate) fn assemble_partition(pid: u32, mut replicas: Vec<ReplicaSummary>) -> FoundPartition {
    let first = history::latest_replica(&replicas, 0..replicas.len());
    // A corrupt replica is still better than an empty one.
    let is_intact = |at: &usize| replicas[*at].problems.is_empty() && replicas[*at].last > 0;
    let latest_intact =
        || history::latest_replica(&replicas, (0..replicas.len()).filter(is_intact));
    let best = first.filter(is_intact).or_else(latest_intact).or(first);
    let passed_over = first
        .filter(|_| first == best)
        .map(|at| history::skipped_replicas(&replicas, &replicas[at]))
        .unwrap_or_default();
    if let (Some(first), Some(best)) = (first, best)
        && (replicas[best].term, replicas[best].last)
            != (replicas[first].term, replicas[first].last)
    {
        let (dir, other) = (replicas[best].dir.clone(), replicas[first].dir.clone());
        // After a leader change, the longer log may also differ in its last entries.
        let last = replicas[first].last;
        let lost = LostRange::new(last.min(replicas[best].last + 1), last);
        replicas[best].problems.push(Problem::Behind { pid, dir, other, lost });
    }
    FoundPartition { pid, replicas, best, latest: first, skipped_replicas: passed_over }
}
