//! Builds the messages from a leader to a follower: the cores' control messages, and the records that the follower
//! lacks.
//!
//! Records are read by offset. The position of a recent entry is in memory, and an older one is found through the
//! sparse index. Neither lookup ever returns a truncated record (R26, R27). A lagging follower and an up-to-date one
//! therefore use the same path, with no handover between the two modes (H37).

use std::collections::BTreeSet;
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};

use futures::Stream;
use stela_common::log::{self, Log, Position, RecordRef};
use stela_proto::replication as pb;
use stela_replica::message::Conn;
use stela_shard::outbox::FollowerOutbox;
use stela_shard::restart::quarantine;
use stela_types::ids::{PartitionKey, TableId};

use super::MAX_FRAME_BYTES;
use crate::batch_queue::{BatchQueue, BatchReceiver};
use crate::node::Node;
use crate::replica::LocalReplica;
use crate::replica::entries::EntryReadError;

/// The outgoing messages of a stream. Each message is built, and its records are read, only when the transport polls
/// for it.
pub struct FrameStream {
    node: Weak<Node>,
    conn: Conn,
    /// The pending messages of each shard.
    receivers: Vec<BatchReceiver<FollowerOutbox>>,
    /// The shard that is polled first. It rotates for fairness, because a message has limited capacity.
    first: usize,
    /// For each shard, the table that last filled a message. It goes last in the next one.
    last_filled_by: Vec<TableId>,
}

impl FrameStream {
    /// Creates the message stream of a connection, with one queue per shard.
    pub fn new(node: &Arc<Node>, conn: Conn, queues: &[BatchQueue<FollowerOutbox>]) -> Self {
        let takers = queues.iter().map(BatchQueue::stream).collect();
        let last_filled_by = vec![TableId(0); queues.len()];
        Self { node: Arc::downgrade(node), conn, receivers: takers, first: 0, last_filled_by }
    }
}

impl Stream for FrameStream {
    type Item = pb::ToFollower;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<pb::ToFollower>> {
        let this = &mut *self;
        loop {
            let Some(node) = this.node.upgrade() else { return Poll::Ready(None) };
            let (mut batch, mut found) = (FollowerOutbox::default(), Vec::new());
            let (mut capacity_left, mut idle) = (MAX_FRAME_BYTES, true);
            let shards = this.receivers.len();
            this.first = (this.first + 1) % shards;
            for at in (this.first..this.first + shards).map(|at| at % shards) {
                let receiver = &mut this.receivers[at];
                if !receiver.is_ready(cx) {
                    continue;
                }
                idle = false;
                // The outbox is emptied under the shard's lock. Otherwise a Hello could add its CommonPoint to the next
                // message and restart shipping, and records would arrive before the point from which they are counted.
                let mut shard = node.shard_at(at);
                let Poll::Ready(some) = Pin::new(receiver).poll_next(cx) else { continue };
                let Some(mut some) = some else { return Poll::Ready(None) };
                let dirty = std::mem::take(&mut some.dirty);
                found.extend(collect_pending_runs(
                    &node.log,
                    &mut shard,
                    this.conn,
                    dirty,
                    &mut capacity_left,
                    &mut this.last_filled_by[at],
                ));
                batch.add(some);
            }
            if idle {
                return Poll::Pending;
            }
            let runs = encode_runs(&node, found);
            if !runs.is_empty() || !batch.is_empty() {
                return Poll::Ready(Some(batch.into_message(runs, node.level())));
            }
        }
    }
}

/// The reason why records cannot be sent to a follower.
#[derive(Debug, thiserror::Error)]
enum ShipError {
    #[error(transparent)]
    Read(EntryReadError),
    #[error("entry at {at}: {cause}")]
    Corrupt { at: Position, cause: log::Malformed },
    #[error("entry at {at}: it is not there")]
    Missing { at: Position },
}

/// The records to send for one partition, and the run that will carry them.
struct PendingRun {
    key: PartitionKey,
    run: pb::Run,
    records: Result<Vec<RecordRef>, EntryReadError>,
}

/// Collects the records to send on a connection, up to about `capacity_left` bytes. Partitions with more to send stay
/// dirty.
fn collect_pending_runs(
    log: &Log,
    shard: &mut stela_shard::shard::Shard<LocalReplica>,
    conn: Conn,
    dirty: BTreeSet<PartitionKey>,
    capacity_left: &mut usize,
    last_filled_by: &mut TableId,
) -> Vec<PendingRun> {
    let Some(outgoing) = shard.outgoing.get_mut(&conn) else { return Vec::new() };
    let (mut found, mut left) = (Vec::new(), Vec::new());
    for key in shipping_order(&dirty, *last_filled_by) {
        let ship = outgoing.ships.get_mut(&key);
        let (Some(ship), Some(p)) = (ship, shard.partitions.get(&key)) else { continue };
        // Trimmed entries cannot be sent. The follower rejoins and learns that it needs a snapshot.
        if ship.next > p.last() || ship.next < p.entries.floor() {
            continue;
        }
        if *capacity_left == 0 {
            left.push(key);
            continue;
        }
        let records = p.entries.read(log, key, ship.next, *capacity_left);
        let sent = records.as_deref().unwrap_or_default();
        *capacity_left = capacity_left.saturating_sub(sent.iter().map(|r| r.raw().len()).sum());
        if *capacity_left == 0 {
            *last_filled_by = key.tid;
        }
        let run = ship.run(key, &p.core, sent.last().map(|last| (last.offset(), last.epoch())));
        if !sent.is_empty() && ship.next <= p.last() {
            left.push(key);
        }
        found.push(PendingRun { key, run, records });
    }
    if !left.is_empty() {
        outgoing.queue.fill(|b| b.dirty.extend(left));
    }
    found
}

/// Orders the partitions round-robin by table, so that the backlog of one table cannot fill every message.
fn shipping_order(
    dirty: &BTreeSet<PartitionKey>,
    last: TableId,
) -> impl Iterator<Item = PartitionKey> {
    let later = dirty.iter().skip_while(move |key| key.tid <= last);
    later.chain(dirty.iter().take_while(move |key| key.tid <= last)).copied()
}

/// Verifies the records and copies them into wire messages. This runs without a lock, so that a lagging follower delays
/// no other.
fn encode_runs(node: &Node, pending: Vec<PendingRun>) -> Vec<pb::Run> {
    let mut runs = Vec::with_capacity(pending.len());
    for PendingRun { key, run, records } in pending {
        let copied = records.map_err(ShipError::Read).and_then(|records| {
            let mut raw = Vec::with_capacity(records.iter().map(|r| r.raw().len()).sum());
            for record in &records {
                verify_record(record)?;
                raw.extend_from_slice(record.raw());
            }
            Ok(raw)
        });
        match copied {
            Ok(raw) if raw.is_empty() => {}
            Ok(raw) => runs.push(pb::Run { records: raw.into(), ..run }),
            // A retry would hit the same corruption, so this replica is quarantined and another one has to lead.
            Err(e) => {
                let reason = format!("entries needed by a follower cannot be read: {e}");
                node.with_section(key, |section| quarantine(section, key, reason));
            }
        }
    }
    runs
}

/// Verifies a record before it is sent. It may have been corrupted since it was written or the log was opened, and
/// every follower would reject it.
fn verify_record(record: &RecordRef) -> Result<(), ShipError> {
    match log::parse(record.raw()).next() {
        Some(Ok(_)) => Ok(()),
        Some(Err(e)) => Err(ShipError::Corrupt { at: record.position(), cause: e }),
        None => Err(ShipError::Missing { at: record.position() }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_table_that_filled_the_last_message_goes_last() {
        let keys = [(1, 0), (2, 0), (2, 1), (3, 0)].map(|(tid, pid)| PartitionKey::new(tid, pid));
        let order: Vec<_> = shipping_order(&keys.into(), TableId(2)).collect();
        assert_eq!(order, [keys[3], keys[0], keys[1], keys[2]]);
    }
}
