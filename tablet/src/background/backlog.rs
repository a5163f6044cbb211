//! Measures how far flushes, merges and the application of entries have fallen behind, and sets the
//! [backpressure](crate::admission::backpressure) accordingly.

use std::ops::Range;

use stela_shard::replica::Replica as _;

use crate::admission::Admission;
use crate::admission::backpressure::PERIOD_MS;
use crate::background::Maintenance;
use crate::node::Node;
use crate::replica::LocalReplica;

/// The longest pause in each period of `PERIOD_MS`. Only too many unapplied entries stop writes entirely.
const MAX_PAUSE_MS: u64 = 18;

/// The memtable limit grows by this much for each replica, so that many replicas do not cause tiny runs.
const MEMTABLE_BYTES_PER_REPLICA: u64 = 256 << 10;

/// The number of runs above the target at which the pause begins, and at which it is longest.
const EXCESS_RUNS: Range<u64> = 8..40;

/// The number of unapplied entries of a replica at which the pause begins, and at which writes stop. No other limit
/// bounds the memory of these entries.
const UNAPPLIED_ENTRIES: Range<u64> = 1 << 19..1 << 20;

/// The work that the tablet has accepted but not yet done.
#[derive(Clone, Copy, Default)]
pub(crate) struct Backlog {
    /// The size of the memtables that can be flushed.
    pub(crate) memtable_bytes: u64,
    /// The size above which the largest memtables are flushed.
    pub(crate) memtable_limit: u64,
    /// The most runs that any index has above the target.
    excess_runs: u64,
    /// The most committed entries that any replica has yet to apply, apart from replicas that are blocked.
    unapplied_entries: u64,
    /// Whether full snapshots wait for their conversion, which occupies the flushes.
    is_converting: bool,
}

impl Backlog {
    pub(crate) fn measure(node: &Node) -> Self {
        let mut backlog = Self::default();
        let mut replicas = 0;
        for shard in node.shards() {
            replicas += shard.partitions.len() as u64;
            for replica in shard.partitions.values() {
                backlog.add_replica(node, replica);
            }
        }

        let limit = node.config.runs.memtable_bytes.max(replicas * MEMTABLE_BYTES_PER_REPLICA);
        backlog.memtable_limit = match node.config.max_memory {
            0 => limit,
            max_memory => limit.min(max_memory / 4),
        };
        backlog
    }

    fn add_replica(&mut self, node: &Node, replica: &LocalReplica) {
        if replica.is_behind() || replica.is_waiting_for_disk() {
            self.unapplied_entries = self.unapplied_entries.max(replica.unapplied_entries());
        }

        // Slower writes would not help a replica that cannot be flushed.
        let can_flush =
            replica.may_snapshot() && node.uses_runs(replica) && !replica.snapshots.has_failed;
        if !can_flush {
            return;
        }
        if replica.store.has_full_snapshot() {
            self.is_converting = true;
            return;
        }

        let runs = replica.store.runs().iter().map(|runs| runs.layers().len()).max();
        let excess = runs.unwrap_or(0).saturating_sub(node.config.runs.max_runs);
        if !replica.snapshots.has_merge_failed {
            self.excess_runs = self.excess_runs.max(excess as u64);
        }
        if replica.has_entries_to_flush() {
            self.memtable_bytes += replica.store.flushable_bytes();
        }
    }

    /// Returns whether flushes are needed to free memory. A full snapshot keeps all of its rows indexed in memory.
    pub(crate) fn is_memory_short(&self) -> bool {
        self.is_converting || self.memtable_bytes > self.memtable_limit
    }

    /// Returns for how much of each period writes must pause.
    fn pause_ms(&self) -> u64 {
        if self.unapplied_entries >= UNAPPLIED_ENTRIES.end {
            return PERIOD_MS;
        }

        // Each kind of backlog asks for a pause that grows linearly over its range, and the longest one applies.
        let ramp = |value: u64, range: Range<u64>| {
            let excess = value.clamp(range.start, range.end) - range.start;
            excess.saturating_mul(MAX_PAUSE_MS) / (range.end - range.start).max(1)
        };

        // Flushes begin at the memtable limit. The pause begins at 1.5 times the limit, and is longest at 2.5 times.
        let limit = self.memtable_limit;
        let memtables = limit.saturating_add(limit / 2)..limit.saturating_mul(5) / 2;
        let for_memtables = if self.is_converting || memtables.is_empty() {
            0
        } else {
            ramp(self.memtable_bytes, memtables)
        };
        let for_entries = ramp(self.unapplied_entries, UNAPPLIED_ENTRIES);
        for_memtables.max(ramp(self.excess_runs, EXCESS_RUNS)).max(for_entries)
    }
}

/// Adjusts the pause to the backlog, and starts a flush if the memtables exceed their limit.
pub(crate) fn update(maintenance: &Maintenance, admission: &Admission) {
    let node = &maintenance.node;
    let backlog = Backlog::measure(node);
    admission.backpressure.set_pause(backlog.pause_ms());

    maintenance.snapshot_demand.set_memory_short(backlog.is_memory_short());
    if backlog.memtable_bytes > backlog.memtable_limit {
        maintenance.flush_needed.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pause_for_flushes_and_merges_grows_gradually_and_never_fills_the_period() {
        let idle = Backlog { memtable_limit: 100, ..Backlog::default() };
        let for_bytes = |memtable_bytes| Backlog { memtable_bytes, ..idle }.pause_ms();
        assert_eq!([0, 150, 160, 200, 250, u64::MAX].map(for_bytes), [0, 0, 1, 9, 18, 18]);
        let for_runs = |excess_runs| Backlog { excess_runs, ..idle }.pause_ms();
        assert_eq!([0, 8, 10, 24, 40, 500].map(for_runs), [0, 0, 1, 9, 18, 18]);
        assert_eq!(Backlog { memtable_bytes: 900, is_converting: true, ..idle }.pause_ms(), 0);
        assert_eq!(Backlog { memtable_limit: u64::MAX, ..idle }.pause_ms(), 0);
    }

    #[test]
    fn too_many_unapplied_entries_stop_writes() {
        let pause =
            |unapplied_entries| Backlog { unapplied_entries, ..Backlog::default() }.pause_ms();
        assert_eq!([0, 1 << 19, 3 << 18, 1 << 20].map(pause), [0, 0, 9, PERIOD_MS]);
    }
}
