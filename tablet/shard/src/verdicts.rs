//! Combines the verdicts of a tablet's shards on the servers that they wait for, as its heartbeats report them (R7b).

use std::collections::BTreeMap;

use stela_replica::lag::Verdict;
use stela_types::ids::TabletId;

/// The worst verdict on each server.
#[derive(Debug, Default)]
pub struct Verdicts(BTreeMap<TabletId, Verdict>);

impl Verdicts {
    /// Adds the verdicts of one shard.
    pub fn extend(&mut self, verdicts: impl Iterator<Item = (TabletId, Verdict)>) {
        for (tablet, verdict) in verdicts {
            let worst = self.0.entry(tablet).or_insert(verdict);
            *worst = verdict.max(*worst);
        }
    }

    /// Returns the IDs of the followers that keep up.
    #[must_use]
    pub fn steady(&self) -> Vec<u32> {
        self.select(|verdict| verdict == Verdict::Steady)
    }

    /// Returns the IDs of the servers that keep stalling or losing packets.
    #[must_use]
    pub fn flapping(&self) -> Vec<u32> {
        self.select(|verdict| verdict == Verdict::Flapping)
    }

    /// Returns the IDs of the servers with a slow disk.
    #[must_use]
    pub fn slow_disks(&self) -> Vec<u32> {
        self.select(|verdict| matches!(verdict, Verdict::SlowDisk(_)))
    }

    fn select(&self, is_selected: impl Fn(Verdict) -> bool) -> Vec<u32> {
        let selected = self.0.iter().filter(|(_, verdict)| is_selected(**verdict));
        selected.map(|(tablet, _)| tablet.0).collect()
    }
}
