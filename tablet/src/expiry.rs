//! Removes expired rows identically on every replica.
//!
//! The leader scans its indexes and writes a log entry for each range that has expired rows (kind 6 in
//! [`entry`](crate::store::entry)). Every replica removes the rows when it applies the entry, so neither clock skew nor
//! a reverted TTL change makes replicas diverge.
//!
//! Until format level 2 is active, other tablets may not understand these entries, so each replica removes rows
//! independently, as in the first release.

use std::sync::Arc;
use std::time::{Duration, Instant};

use stela_shard::batch::PendingWork;
use stela_types::ids::{Offset, PartitionKey};

use crate::config::Format;
use crate::node::{Node, Section};
use crate::replica::LocalReplica;
use crate::store::entry::{ExpiryRange, Writer};
use crate::store::{ExpiryCursor, LOGGED_EXPIRY_LEVEL};
use crate::write::write_internal_entry;

/// The pause between scans is at least this multiple of the scan time, which bounds the CPU share of expiry.
const SCAN_PAUSE_FACTOR: u32 = 20;

/// Selects which replica decides that rows have expired.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ExpiryMode {
    /// The leader, for all replicas.
    Leader,
    /// Each replica decides independently.
    Local,
}

fn expiry_mode(node: &Node) -> ExpiryMode {
    if node.level() >= LOGGED_EXPIRY_LEVEL && node.config.data_format != Format::Plain {
        ExpiryMode::Leader
    } else {
        ExpiryMode::Local
    }
}

/// Periodically scans for expired rows until the node stops.
pub async fn run_expiry_scans(node: Arc<Node>) {
    let mut pause = node.config.sweep;
    loop {
        tokio::select! {
            () = node.stop.cancelled() => return,
            () = tokio::time::sleep(pause) => {}
        }
        let mut took = Duration::ZERO;
        for key in node.keys() {
            let mut from = Some(ExpiryCursor::default());
            while let Some(at) = from {
                let began = Instant::now();
                from = node.with_section(key, |section| scan_for_expired(section, key, at));
                took += began.elapsed();
                tokio::task::yield_now().await;
            }
        }
        pause = node.config.sweep.max(took * SCAN_PAUSE_FACTOR);
    }
}

/// Scans one range of a replica and expires its rows. Returns the cursor to resume from, or `None` when the scan is
/// over.
pub(crate) fn scan_for_expired(
    section: &mut Section<'_>,
    key: PartitionKey,
    at: ExpiryCursor,
) -> Option<ExpiryCursor> {
    let Section { node, shard, work } = section;
    let mode = expiry_mode(node);
    let p = shard.partitions.get_mut(&key)?;
    // Do not start a new scan until the expiry entries of the previous scan have been applied.
    if mode == ExpiryMode::Leader
        && !(p.core.serving() && (at != ExpiryCursor::default() || has_applied_own_entries(p)))
    {
        return None;
    }
    let now = node.time.now();
    let (part, next) = p.store.find_expired(at, now);
    remove(mode, p, key, work, part.as_slice(), now);
    next
}

fn has_applied_own_entries(p: &LocalReplica) -> bool {
    p.last_own_entry == Offset(0) || p.last_own_entry <= p.applied
}

/// Trims keys that have far more rows than their TTL retains, without waiting for the next scan.
pub fn remove_surplus(section: &mut Section<'_>) {
    let Section { node, shard, work } = section;
    let mode = expiry_mode(node);
    for (key, p) in &mut shard.partitions {
        let parts = p.store.take_overfull_keys();
        if !parts.is_empty() {
            remove(mode, p, *key, work, &parts, node.time.now());
        }
    }
}

fn remove(
    mode: ExpiryMode,
    p: &mut LocalReplica,
    key: PartitionKey,
    work: &mut PendingWork<LocalReplica>,
    parts: &[ExpiryRange],
    now: u64,
) {
    if parts.is_empty() || p.health.is_suspended() {
        return;
    }
    match mode {
        ExpiryMode::Local => parts.iter().for_each(|part| p.store.expire(part, now)),
        ExpiryMode::Leader if p.core.serving() => {
            let mut writer = Writer::expiry(now);
            parts.iter().for_each(|part| writer.expiry_range(part));
            write_internal_entry(p, key, work, writer.finish());
        }
        ExpiryMode::Leader => {}
    }
}
