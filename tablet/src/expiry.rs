//! Removes expired rows, on every replica alike.
//!
//! The leader goes through its indexes, and writes an entry for each part in which rows have expired (kind 6 in
//! [`entry`](crate::store::entry)). Every replica removes them when it applies the entry. So neither a wrong clock nor
//! a time to live that is changed back makes replicas differ.
//!
//! Before format level 2 is in force, other tablets may not know such entries: until then each replica removes rows by
//! itself, as the first release does.

use std::sync::Arc;
use std::time::{Duration, Instant};

use stela_shard::batch::Work;
use stela_types::ids::{Offset, PartitionKey};

use crate::config::Format;
use crate::node::{Node, Section};
use crate::replica::LocalReplica;
use crate::store::entry::{Part, Writer};
use crate::store::{EXPIRY, ExpiryCursor};
use crate::write::write_own;

/// One part in this many of the time goes to looking for expired rows, at most.
const SHARE: u32 = 20;

/// Who removes expired rows.
#[derive(Clone, Copy, PartialEq, Eq)]
enum By {
    /// The leader, for all replicas.
    Leader,
    /// Each replica.
    Itself,
}

fn by(node: &Node) -> By {
    if node.level() >= EXPIRY && node.config.data_format != Format::Plain {
        By::Leader
    } else {
        By::Itself
    }
}

/// Looks for expired rows until the node stops.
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

/// Looks at a part of a replica. Returns where to go on.
pub(crate) fn look(
    section: &mut Section<'_>,
    key: PartitionKey,
    at: ExpiryCursor,
) -> Option<ExpiryCursor> {
    let Section { node, shard, work } = section;
    let by = by(node);
    let p = shard.partitions.get_mut(&key)?;
    // What was found before may not be removed yet.
    if by == By::Leader && !(p.core.serving() && (at != ExpiryCursor::default() || has_applied(p)))
    {
        return None;
    }
    let now = node.time.now();
    let (part, next) = p.store.expired(at, now);
    remove(by, p, key, work, part.as_slice(), now);
    next
}

fn has_applied(p: &LocalReplica) -> bool {
    p.own == Offset(0) || p.own <= p.applied
}

/// Removes the surplus of keys that have many more rows than their time to live keeps, without waiting for the next
/// look.
pub fn remove_surplus(section: &mut Section<'_>) {
    let Section { node, shard, work } = section;
    let by = by(node);
    for (key, p) in &mut shard.partitions {
        let parts = p.store.crowded();
        if !parts.is_empty() {
            remove(by, p, *key, work, &parts, node.time.now());
        }
    }
}

fn remove(
    by: By,
    p: &mut LocalReplica,
    key: PartitionKey,
    work: &mut Work<LocalReplica>,
    parts: &[Part],
    now: u64,
) {
    if parts.is_empty() || p.health.is_suspended() {
        return;
    }
    match by {
        By::Itself => parts.iter().for_each(|part| p.store.expire(part, now)),
        By::Leader if p.core.serving() => {
            let mut writer = Writer::expiry(now);
            parts.iter().for_each(|part| writer.expired(part));
            write_own(p, key, work, writer.finish());
        }
        By::Leader => {}
    }
}
