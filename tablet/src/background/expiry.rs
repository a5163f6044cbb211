//! Removes expired rows identically on every replica.
//!
//! From format level 5, the leader logs [rules](expiry_rules) for entire indexes, and each replica frees their rows.
//!
//! Below that level, the leader scans its indexes and writes a log entry for each range that has expired rows (kind 6
//! in [`entry`](stela_engine::entry)). Every replica removes the rows when it applies the entry. Either way, neither
//! clock skew nor a reverted TTL change makes replicas diverge.
//!
//! Until format level 2 is active, other tablets may not understand these entries, so each replica removes rows
//! independently, as in the first release.

use std::sync::Arc;
use std::time::{Duration, Instant};

use stela_client::metering::Pacer;
use stela_engine::entry::{ExpiryRange, Writer};
use stela_engine::format::{EXPIRY_RULES_LEVEL, Format, LOGGED_EXPIRY_LEVEL};
use stela_engine::write::expire::{ExpiryCursor, ExpiryStep, RunExpiryScan};
use stela_shard::batch::PendingWork;
use stela_types::ids::PartitionKey;

use crate::node::{Node, ShardContext};
use crate::replica::LocalReplica;
use crate::write::expiry_rules::{self, has_applied_own_entries};
use crate::write::write_internal_entry;

/// The pause between scans is at least this multiple of the scan time, which bounds the CPU share of expiry.
const SCAN_PAUSE_FACTOR: u32 = 20;
/// How long a scan waits for its entry to be applied before it gives up on the replica, and how often it checks.
const APPLY_WAIT_TIMEOUT: Duration = Duration::from_secs(5);
const APPLY_POLL_INTERVAL: Duration = Duration::from_millis(1);

/// Selects which replica decides that rows have expired.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ExpiryMode {
    /// The leader, for all replicas.
    Leader,
    /// Each replica decides independently.
    Local,
}

fn expiry_mode(node: &Node, replica: &LocalReplica) -> ExpiryMode {
    let may_log = node.level() >= LOGGED_EXPIRY_LEVEL && node.config.data_format != Format::Plain;
    if may_log || replica.store.has_runs() { ExpiryMode::Leader } else { ExpiryMode::Local }
}

/// Periodically scans for expired rows until the node stops.
pub async fn run_expiry_scans(node: Arc<Node>) {
    let mut pause = node.config.sweep;
    loop {
        tokio::select! {
            () = node.stop.cancelled() => return,
            () = tokio::time::sleep(pause) => {}
        }

        let mut scan_time = Duration::ZERO;
        let mut pacer = Pacer::default();
        for key in node.keys() {
            if node.level() >= EXPIRY_RULES_LEVEL {
                scan_time += expiry_rules::sweep(&node, key, &mut pacer).await;
                continue;
            }

            let mut next_cursor = Some(ExpiryCursor::default());
            while let Some(cursor) = next_cursor {
                let began = Instant::now();
                next_cursor = scan_step(&node, key, cursor).await;
                scan_time += began.elapsed();
                pacer.tick().await;
            }
        }

        pause = node.config.sweep.max(scan_time * SCAN_PAUSE_FACTOR);
    }
}

/// Scans one range of a replica and expires its rows. Returns the cursor to resume from, or `None` when the scan is
/// over.
pub(crate) async fn scan_step(
    node: &Arc<Node>,
    key: PartitionKey,
    cursor: ExpiryCursor,
) -> Option<ExpiryCursor> {
    let now = node.time.now();
    let scan = node.with_shard(key, |context| {
        // A standby receives the primary's expiry entries.
        let replica = context
            .shard
            .partitions
            .get_mut(&key)
            .filter(|replica| !node.cluster.standby.is_standby_of(replica))?;

        // Do not start a new scan until the expiry entries of the previous scan have been applied.
        let leader_may_scan = || {
            replica.core.serving()
                && (cursor != ExpiryCursor::default() || has_applied_own_entries(replica))
        };
        if expiry_mode(node, replica) == ExpiryMode::Leader && !leader_may_scan() {
            return None;
        }

        let step = replica.store.find_expired(cursor, now);
        if let ExpiryStep::Scanned(range, _) = &step {
            remove(node, replica, key, &mut context.work, range.as_slice(), now);
        }
        Some(step)
    });

    match scan? {
        ExpiryStep::Scanned(_, next) => next,
        ExpiryStep::Deferred(scan) => scan_runs(node, key, scan, now).await,
    }
}

/// Performs a step that reads runs. Its entry is applied before the scan continues, so that writes never queue behind
/// many of them.
async fn scan_runs(
    node: &Arc<Node>,
    key: PartitionKey,
    scan: RunExpiryScan,
    now: u64,
) -> Option<ExpiryCursor> {
    let rebuild_count = node.shard(key).partitions.get(&key)?.rebuild_count;
    let (range, next) = match tokio::task::spawn_blocking(move || scan.run()).await.ok()? {
        Ok(outcome) => outcome,
        Err(error) => {
            node.quarantine_unless_rebuilt(key, rebuild_count, error.to_string());
            return None;
        }
    };
    let Some(range) = range else { return Some(next) };

    node.with_shard(key, |context| {
        let replica = context.shard.partitions.get_mut(&key)?;
        // The TTL may have been raised or disabled during the step.
        let index = replica.store.table().indexes.get(usize::from(range.index))?;
        if !replica.store.expires() || index.retention() != range.ttl {
            return None;
        }
        remove(node, replica, key, &mut context.work, &[range], now);
        Some(())
    })?;

    let deadline = Instant::now() + APPLY_WAIT_TIMEOUT;
    while !has_applied_own_entries(node.shard(key).partitions.get(&key)?) {
        if Instant::now() >= deadline || node.stop.is_cancelled() {
            return None;
        }
        tokio::time::sleep(APPLY_POLL_INTERVAL).await;
    }
    Some(next)
}

/// Trims keys that have far more rows than their TTL retains, without waiting for the next scan.
pub fn remove_surplus(context: &mut ShardContext<'_>) {
    let ShardContext { node, shard, work } = context;
    for key in std::mem::take(&mut shard.overfull) {
        let Some(replica) = shard.partitions.get_mut(&key) else { continue };
        let ranges = replica.store.take_overfull_keys();
        if ranges.is_empty() {
            continue;
        }

        if node.level() >= EXPIRY_RULES_LEVEL {
            expiry_rules::trim_overfull_keys(node, replica, key, work, &ranges);
        } else {
            remove(node, replica, key, work, &ranges, node.time.now());
        }
    }
}

/// Removes the expired rows in `ranges`, either directly or through a log entry.
fn remove(
    node: &Node,
    replica: &mut LocalReplica,
    key: PartitionKey,
    work: &mut PendingWork<LocalReplica>,
    ranges: &[ExpiryRange],
    now: u64,
) {
    if ranges.is_empty() || replica.health.is_suspended() {
        return;
    }
    // The level may have risen during a scan. Entries for ranges must not follow rules, whose rows only some replicas
    // still store.
    if node.level() >= EXPIRY_RULES_LEVEL {
        return;
    }

    match expiry_mode(node, replica) {
        ExpiryMode::Local => {
            for range in ranges {
                replica.store.expire(range, now);
            }
        }
        ExpiryMode::Leader if replica.core.serving() => {
            let mut writer = Writer::expiry(now);
            for range in ranges {
                writer.expiry_range(range);
            }
            write_internal_entry(node, replica, key, work, writer.finish());
        }
        ExpiryMode::Leader => {}
    }
}
