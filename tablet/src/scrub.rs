//! The scrubber periodically reads all data, so that corruption is found while intact replicas still exist.
//!
//! A pass reads the log, then each replica's snapshot, runs and entries, and finally the other files. It reads 1 MiB at a
//! time, with pauses that spread the pass over the configured period.
//!
//! **Invariants**
//! * The log and the snapshots are read from disk, because the page cache may still hold data that the disk has lost. A
//!   replica's entries are then read through the normal read path.
//! * A replica is quarantined only if the corruption affects its current state, since snapshots are replaced and log
//!   entries deleted during a pass.
//! * Corrupt data is neither modified nor removed, so that it can be examined.

use std::io;
use std::ops::ControlFlow;
use std::sync::{Arc, Weak};
use std::time::Duration;

use stela_common::log;
use stela_shard::restart::quarantine;
use stela_types::ids::{Offset, PartitionKey};

use crate::checksummed_file::CHECKSUM_CHUNK_BYTES;
use crate::node::{LockedShard, Node};
use crate::replica::LocalReplica;
use crate::snapshot::{CHUNKS_PER_READ, MappedFile};
use crate::store::offset_index::{self, LookupError};

/// About how many bytes are read between two pauses.
const STEP_BYTES: usize = 1 << 20;

/// The result of one pass.
#[derive(Default)]
struct PassStats {
    bytes: u64,
    corrupt: u64,
}

/// Runs one scrub pass per configured period, until the node stops.
pub async fn scrub(node: Arc<Node>) {
    let time = node.config.scrub;
    loop {
        let started = tokio::time::Instant::now();
        let sizes = |shard: LockedShard<'_>| -> Vec<u64> {
            // Every run ends with a partial step.
            let runs = |p: &LocalReplica| p.store.snapshot().map_or(0, |s| s.run_files().count());
            shard
                .partitions
                .values()
                .map(|p| p.store.disk() + (runs(p) * STEP_BYTES) as u64)
                .collect()
        };
        let log = node.log.size().bytes;
        let pause = pause(time, node.shards().flat_map(sizes).chain([log]));
        let mut pass = PassStats::default();
        if scrub_log(&node, pause, &mut pass).await.is_break() {
            return;
        }
        for key in node.keys() {
            if scrub_replica(&node, key, pause, &mut pass).await.is_break() {
                return;
            }
        }
        let files = [
            node.files.identity().map(drop),
            node.files.fences().map(drop),
            node.files.tables().map(drop),
        ];
        for error in files.into_iter().filter_map(Result::err) {
            pass.corrupt += 1;
            tracing::error!(%error, "a file cannot be read any more");
        }
        tracing::info!(bytes = pass.bytes, damaged = pass.corrupt, "the scrub has read all data");
        if pause_until(&node, started + time).await.is_break() {
            return;
        }
    }
}

/// Returns the pause between steps that spreads replicas of the given sizes over `time`. Each replica takes at least
/// two steps.
fn pause(time: Duration, sizes: impl Iterator<Item = u64>) -> Duration {
    let steps: u64 = sizes.map(|bytes| bytes / STEP_BYTES as u64 + 2).sum();
    time / u32::try_from(steps.max(1)).unwrap_or(u32::MAX)
}

async fn pause_until(node: &Node, until: tokio::time::Instant) -> ControlFlow<()> {
    tokio::select! {
        () = node.stop.cancelled() => ControlFlow::Break(()),
        () = tokio::time::sleep_until(until) => ControlFlow::Continue(()),
    }
}

/// Runs one step on a blocking thread, and then pauses.
async fn step<R: Send + 'static>(
    node: &Node,
    pause: Duration,
    work: impl FnOnce() -> R + Send + 'static,
) -> ControlFlow<(), R> {
    let done = tokio::task::spawn_blocking(work).await;
    let done = done.unwrap_or_else(|e| std::panic::resume_unwind(e.into_panic()));
    match pause_until(node, tokio::time::Instant::now() + pause).await {
        ControlFlow::Break(()) => ControlFlow::Break(()),
        ControlFlow::Continue(()) => ControlFlow::Continue(done),
    }
}

/// Verifies the log by reading it from disk.
async fn scrub_log(node: &Arc<Node>, pause: Duration, pass: &mut PassStats) -> ControlFlow<()> {
    let (mut next, end) = (node.log.start(), node.log.synced());
    while next < end {
        let log = node.log.clone();
        let read = match step(node, pause, move || log.verify(next, STEP_BYTES as u64)).await? {
            Ok(Some(read)) => read,
            Ok(None) => break,
            Err(error) => {
                tracing::warn!(%error, "the scrub cannot read the log");
                break;
            }
        };
        (next, pass.bytes) = (read.next, pass.bytes + read.bytes);
        for (at, key) in read.lost {
            pass.corrupt += 1;
            let reason = format!("the disk has lost the record at {at} of the log");
            // Records before the replica's replay position are never read again.
            quarantine_if_affected(node, key, reason, |p| {
                p.needs_log_from().is_some_and(|from| from <= at)
            });
        }
    }
    ControlFlow::Continue(())
}

async fn scrub_replica(
    node: &Arc<Node>,
    key: PartitionKey,
    pause: Duration,
    pass: &mut PassStats,
) -> ControlFlow<()> {
    // The files are not kept open, so that a long pass does not retain the disk space of those that are replaced.
    let seen = node.shard(key).partitions.get(&key).filter(|p| p.health.is_intact()).map(|p| {
        let files = p.store.snapshot().into_iter().flat_map(|snapshot| snapshot.files());
        let files: Vec<_> = files.map(Arc::downgrade).collect();
        (files, p.store.base().next(), p.applied, p.rebuild_count)
    });
    let Some((files, mut next, last, rebuilt)) = seen else { return ControlFlow::Continue(()) };
    for file in files {
        if let Some(reason) = scrub_file(node, &file, pause, pass).await? {
            let is_active = |p: &LocalReplica| {
                let mut files =
                    p.store.snapshot().into_iter().flat_map(|snapshot| snapshot.files());
                files.any(|active| Arc::as_ptr(active) == file.as_ptr())
            };
            if node.shard(key).partitions.get(&key).is_some_and(is_active) {
                pass.corrupt += 1;
                quarantine_if_affected(node, key, reason, is_active);
                return ControlFlow::Continue(());
            }
        }
    }
    while next <= last {
        let reader = node.clone();
        match step(node, pause, move || verify_entries(&reader, key, next, last)).await? {
            Ok((read, bytes)) => (next, pass.bytes) = (read.next(), pass.bytes + bytes),
            Err(None) => break,
            Err(Some((at, reason))) => {
                pass.corrupt += 1;
                // Entries that a newer snapshot covers by now are never read again.
                quarantine_if_affected(node, key, reason, |p| {
                    p.rebuild_count == rebuilt && at > p.store.base()
                });
                break;
            }
        }
    }
    ControlFlow::Continue(())
}

/// Verifies a snapshot file or a run for as long as it is open. Returns the corruption, if there is any.
async fn scrub_file(
    node: &Node,
    file: &Weak<MappedFile>,
    pause: Duration,
    pass: &mut PassStats,
) -> ControlFlow<(), Option<String>> {
    let chunks = file.upgrade().map_or(0, |file| file.chunks());
    for from in (0..chunks).step_by(CHUNKS_PER_READ) {
        let Some(file) = file.upgrade() else { break };
        let (disk, to) = (node.files.disk().clone(), chunks.min(from + CHUNKS_PER_READ));
        match step(node, pause, move || file.verify_on_disk(&disk, from..to)).await? {
            Ok(()) => pass.bytes += ((to - from) * CHECKSUM_CHUNK_BYTES) as u64,
            Err(e) if matches!(e.kind(), io::ErrorKind::InvalidData | io::ErrorKind::NotFound) => {
                return ControlFlow::Continue(Some(e.to_string()));
            }
            Err(error) => {
                tracing::warn!(%error, "the scrub cannot read a snapshot");
                break;
            }
        }
    }
    ControlFlow::Continue(None)
}

/// Verifies one step of entries starting at `from`. Returns the last offset and the bytes read, or `Err(None)` if the
/// replica or these entries are gone.
fn verify_entries(
    node: &Node,
    key: PartitionKey,
    from: Offset,
    to: Offset,
) -> Result<(Offset, u64), Option<(Offset, String)>> {
    let places =
        node.shard(key).partitions.get(&key).map(|p| p.entries.offset_index.clone()).ok_or(None)?;
    let found = match offset_index::read_entries(&node.log, &places, key, from, to, STEP_BYTES) {
        Ok(found) => found,
        Err(LookupError::Gone(_)) => return Err(None),
        Err(error) => return Err(Some((from, error.to_string()))),
    };
    let (mut last, mut bytes) = (from, 0);
    for record in found {
        last = record.offset();
        bytes += record.raw().len() as u64;
        match log::parse(record.raw()).next() {
            Some(Ok(_)) => {}
            Some(Err(error)) => {
                return Err(Some((
                    last,
                    format!("entry {last} at {}: {error}", record.position()),
                )));
            }
            None => return Err(Some((last, format!("entry {last} is not there")))),
        }
    }
    Ok((last, bytes))
}

/// Quarantines the replica if `is_affected` confirms that the corruption concerns its current state.
fn quarantine_if_affected(
    node: &Node,
    key: PartitionKey,
    reason: String,
    is_affected: impl Fn(&LocalReplica) -> bool,
) {
    node.with_section(key, |section| {
        let here = |p: &&LocalReplica| p.health.is_intact() && is_affected(p);
        if section.shard.partitions.get(&key).filter(here).is_some() {
            quarantine(section, key, format!("found by the scrub: {reason}"));
        }
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Regression test: the pause depended only on the bytes, so a pass over a thousand small replicas took a thousand
    /// times too long.
    #[test]
    fn many_small_copies_are_read_in_the_time_of_a_pass() {
        let week = Duration::from_secs(7 * 24 * 3600);
        let small = pause(week, std::iter::repeat_n(500, 1000));
        assert!(small * 2000 <= week && small * 2100 > week, "{small:?}");
        let large = pause(week, std::iter::once(100 << 30));
        assert!(large * (100 << 10) <= week, "{large:?}");
        assert_eq!(pause(week, std::iter::empty()), week);
    }
}
