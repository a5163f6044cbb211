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
use crate::store::entry::{Part, Writer};
use crate::store::{EXPIRY, ExpiryCursor};
use crate::write::write_own;

/// The pause between scans is at least this multiple of the scan time, which bounds the CPU share of expiry.
const SHARE: u32 = 20;

/// Selects which replica decides that rows have expired.
#[derive(Clone, Copy, PartialEq, Eq)]
enum By {
    /// The leader, for all replicas.
    Leader,
    /// Each replica decides independently.
    Itself,
}

fn by(node: &Node) -> By {
    if node.level() >= EXPIRY && node.config.data_format != Format::Plain {
        By::Leader
    } else {
        By::Itself
    }
}

/// Periodically scans for expired rows until the node stops.
pub async fn look_regularly(node: Arc<Node>) {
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
                from = node.act(key, |section| look(section, key, at));
                took += began.elapsed();
                tokio::task::yield_now().await;
            }
        }
        pause = node.config.sweep.max(took * SHARE);
    }
}

/// Scans one range of a replica and expires its rows. Returns the cursor to resume from, or `None` when the scan is
/// over.
pub(crate) fn look(
    section: &mut Section<'_>,
    key: PartitionKey,
    at: ExpiryCursor,
) -> Option<ExpiryCursor> {
    let Section { node, shard, work } = section;
    let mode = by(node);
    let p = shard.partitions.get_mut(&key)?;
    // Do not start a new scan until the expiry entries of the previous scan have been applied.
    if mode == By::Leader
        && !(p.core.serving() && (at != ExpiryCursor::default() || has_applied(p)))
    {
        return None;
    }
    let now = node.time.now();
    let (part, next) = p.store.expired(at, now);
    remove(mode, p, key, work, part.as_slice(), now);
    next
}

fn has_applied(p: &LocalReplica) -> bool {
    p.own == Offset(0) || p.own <= p.applied
}

/// Trims keys that have far more rows than their TTL retains, without waiting for the next scan.
pub fn remove_surplus(section: &mut Section<'_>) {
    let Section { node, shard, work } = section;
    let mode = by(node);
    for (key, p) in &mut shard.partitions {
        let parts = p.store.crowded();
        if !parts.is_empty() {
            remove(mode, p, *key, work, &parts, node.time.now());
        }
    }
}

fn remove(
    mode: By,
    p: &mut LocalReplica,
    key: PartitionKey,
    work: &mut PendingWork<LocalReplica>,
    parts: &[Part],
    now: u64,
) {
    if parts.is_empty() || p.health.is_suspended() {
        return;
    }
    match mode {
        By::Itself => parts.iter().for_each(|part| p.store.expire(part, now)),
        By::Leader if p.core.serving() => {
            let mut writer = Writer::expiry(now);
            parts.iter().for_each(|part| writer.expired(part));
            write_own(p, key, work, writer.finish());
        }
        By::Leader => {}
    }
}
