//! Slows writes gradually while flushes or merges fall behind, so that memory and the number of runs stay bounded without
//! a sudden stall. The same applies to committed entries that are applied more slowly than they arrive.
//!
//! Writes pause for a share of every short period, which leaves that time to the flush or merge. Replicas whose snapshots
//! are paused or failing do not count, because waiting would not help them. The memory limit still applies to those.

use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use stela_common::clock::Millis;
use stela_shard::replica::Replica as _;
use tokio_util::sync::CancellationToken;

use crate::node::Node;

const PERIOD_MS: u64 = 20;
const MAX_PAUSE_MS: u64 = 18;
/// The memtable limit grows by this much for each replica, so that many replicas do not cause tiny runs.
const MEMTABLE_BYTES_PER_REPLICA: u64 = 256 << 10;
/// The number of runs above the target at which the pause begins, and at which it is longest.
const EXCESS_RUNS: Range<u64> = 8..40;
/// The number of unapplied entries of a replica at which the pause begins, and at which writes stop. No other limit
/// bounds the memory of these entries.
const UNAPPLIED_ENTRIES: Range<u64> = 1 << 19..1 << 20;

/// The current pause of writes.
#[derive(Default)]
pub(crate) struct Backpressure {
    pause_ms: AtomicU64,
}

impl Backpressure {
    /// Waits until the pause has ended, or until `stop` is cancelled.
    pub(crate) async fn wait(&self, stop: &CancellationToken) {
        while let pause_ms @ 1.. = self.pause_ms.load(Ordering::Relaxed)
            && let left @ 1.. = pause_ms.saturating_sub(Millis::now().0 % PERIOD_MS)
        {
            tokio::time::sleep(Duration::from_millis(left)).await;
            if pause_ms < PERIOD_MS || stop.is_cancelled() {
                return;
            }
        }
    }

    /// Returns whether writes pause until further notice.
    pub(crate) fn has_stopped_writes(&self) -> bool {
        self.pause_ms.load(Ordering::Relaxed) == PERIOD_MS
    }

    /// Returns the share of the time for which writes pause.
    pub(crate) fn share(&self) -> f64 {
        self.pause_ms.load(Ordering::Relaxed) as f64 / PERIOD_MS as f64
    }
}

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
pub(crate) fn update(node: &Node) {
    let backlog = Backlog::measure(node);
    node.backpressure.pause_ms.store(backlog.pause_ms(), Ordering::Relaxed);
    node.snapshot_demand.set_memory_short(backlog.is_memory_short());
    if backlog.memtable_bytes > backlog.memtable_limit {
        node.flush_needed.notify_one();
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

    #[tokio::test(start_paused = true)]
    async fn stopped_writes_wait_for_the_backlog_or_for_shutdown() {
        const TIMEOUT: Duration = Duration::from_secs(1);
        for is_shutdown in [false, true] {
            let backpressure = Backpressure { pause_ms: PERIOD_MS.into() };
            let stop = CancellationToken::new();
            let mut wait = std::pin::pin!(backpressure.wait(&stop));
            assert!(tokio::time::timeout(TIMEOUT, &mut wait).await.is_err());
            if is_shutdown {
                stop.cancel();
            } else {
                backpressure.pause_ms.store(0, Ordering::Relaxed);
            }
            assert!(tokio::time::timeout(TIMEOUT, wait).await.is_ok());
        }
    }
}
