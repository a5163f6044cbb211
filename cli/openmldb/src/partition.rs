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
        let Some(best) = self.best.map(|i| &self.replicas[i]) else { return };
        let is_up_to_date =
            |replica: &ReplicaSummary| (replica.term, replica.last) == (best.term, best.last);
        let is_intact = |replica: &ReplicaSummary| {
            LogReader::new(ReplicaFiles::find(&replica.dir, replica.pid).into())
                .all(|entry| entry.is_ok())
        };

        if best.problems.is_empty()
            && self.replicas.iter().filter(|replica| is_up_to_date(replica)).count() > 1
        {
            self.best = self
                .replicas
                .iter()
                .position(|replica| is_up_to_date(replica) && is_intact(replica))
                .or(self.best);
        }
    }
}

/// Chooses the replica to read, and records which entries that choice loses.
pub(crate) fn assemble_partition(pid: u32, mut replicas: Vec<ReplicaSummary>) -> FoundPartition {
    let latest = history::latest_replica(&replicas, 0..replicas.len());

    // A corrupt replica is still better than an empty one.
    let is_intact = |i: &usize| replicas[*i].problems.is_empty() && replicas[*i].last > 0;
    let latest_intact =
        || history::latest_replica(&replicas, (0..replicas.len()).filter(is_intact));
    let best = latest.filter(is_intact).or_else(latest_intact).or(latest);
    let skipped_replicas = match latest {
        Some(i) if latest == best => history::skipped_replicas(&replicas, &replicas[i]),
        _ => Vec::new(),
    };

    // Choosing an intact replica loses the entries that only the latest one has.
    if let (Some(latest), Some(best)) = (latest, best)
        && (replicas[best].term, replicas[best].last)
            != (replicas[latest].term, replicas[latest].last)
    {
        let dir = replicas[best].dir.clone();
        let other = replicas[latest].dir.clone();
        // After a leader change, the longer log may also differ in its last entries.
        let last = replicas[latest].last;
        let lost = LostRange::new(last.min(replicas[best].last + 1), last);
        replicas[best].problems.push(Problem::Behind { pid, dir, other, lost });
    }

    FoundPartition { pid, replicas, best, latest, skipped_replicas }
}
