//! Measures how far flushes, merges and the application of entries have fallen behind, and sets the
//! [backpressure](crate::admission::backpressure) accordingly.

use std::ops::Range;

use stela_shard::replica::Replica as _;

use crate::admission::Admission;
use crate::admission::backpressure::PERIOD_MS;
use crate::background::Maintenance;
use crate::node::Node;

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
        let (mut backlog, mut replicas) = (Self::default(), 0);
        for shard in node.shards() {
            replicas += shard.partitions.len() as u64;
            for p in shard.partitions.values() {
                if p.is_behind() || p.is_waiting_for_disk() {
                    backlog.unapplied_entries =
                        backlog.unapplied_entries.max(p.unapplied_entries());
                }
                if !(p.may_snapshot() && node.uses_runs(p)) || p.snapshots.has_failed {
                    continue;
                }
                if p.store.has_full_snapshot() {
                    backlog.is_converting = true;
                    continue;
                }
                let runs = p.store.runs().iter().map(|runs| runs.layers().len()).max();
                let excess = runs.unwrap_or(0).saturating_sub(node.config.runs.max_runs);
                if !p.snapshots.has_merge_failed {
                    backlog.excess_runs = backlog.excess_runs.max(excess as u64);
                }
                if p.has_entries_to_flush() {
                    backlog.memtable_bytes += p.store.flushable_bytes();
                }
            }
        }
        let limit = node.config.runs.memtable_bytes.max(replicas * MEMTABLE_BYTES_PER_REPLICA);
        backlog.memtable_limit = match node.config.max_memory {
            0 => limit,
            max_memory => limit.min(max_memory / 4),
        };
        backlog
    }

    /// Returns whether flushes are needed to free memory. A full snapshot keeps all of its rows indexed in memory.
    pub(crate) fn is_memory_short(&self) -> bool {
        self.is_converting || self.memtable_bytes > self.memtable_limit
    }

    fn pause_ms(&self) -> u64 {
        if self.unapplied_entries >= UNAPPLIED_ENTRIES.end {
            return PERIOD_MS;
        }
        let ramp = |value: u64, range: Range<u64>| {
            let excess = value.clamp(range.start, range.end) - range.start;
            excess.saturating_mul(MAX_PAUSE_MS) / (range.end - range.start).max(1)
        };
        let limit = self.memtable_limit;
        let memtables = limit.saturating_add(limit / 2)..limit.saturating_mul(5) / 2;
        let for_memtables = match self.is_converting || memtables.is_empty() {
            true => 0,
            false => ramp(self.memtable_bytes, memtables),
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
