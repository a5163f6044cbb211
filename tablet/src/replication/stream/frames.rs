//! Builds the messages from a leader to a follower: the cores' control messages, and the records that the follower
//! lacks.
//!
//! Records are read by offset. The position of a recent entry is in memory, and an older one is found through the
//! sparse index. Neither lookup ever returns a truncated record (R26, R27). A lagging follower and an up-to-date one
//! therefore use the same path, with no handover between the two modes (H37).

use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};

use bytes::{Buf as _, Bytes, BytesMut};
use futures::future::BoxFuture;
use futures::{FutureExt as _, Stream};
use stela_common::log::{self, Position, RecordRef};
use stela_engine::recovery::replica_log::EntryReadError;
use stela_proto::replication as pb;
use stela_replica::message::Conn;
use stela_shard::outbox::FollowerOutbox;
use stela_shard::restart::quarantine;
use stela_types::level::Level;

use super::MAX_FRAME_BYTES;
use super::batches::{BatchScheduler, PendingBatch, Selection};
use super::fragments::SentPrefix;
use crate::admission::batch_queue::{BatchQueue, BatchReceiver};
use crate::node::Node;
use crate::node::transfer::{CopiedBytes, CopyThrottle};

/// The first format level at which followers reassemble fragments.
const FRAGMENT_LEVEL: Level = Level(4);

/// The outgoing messages of a stream. Each message is built, and its records are read, only when the transport polls
/// for it.
pub struct FrameStream {
    node: Weak<Node>,
    conn: Conn,
    /// The pending messages of each shard, and the order in which its partitions are shipped.
    shards: Vec<(BatchReceiver<FollowerOutbox>, BatchScheduler)>,
    /// The shard that is polled first. It rotates for fairness, because a message has limited capacity.
    first: usize,
    /// The shard that received the last allowance of the throttle.
    last_copied: usize,
    throttle: Arc<CopyThrottle>,
    /// The wait for the throttle's next allowance.
    allowance: Option<BoxFuture<'static, usize>>,
    prefix: Option<SentPrefix>,
}

impl FrameStream {
    /// Creates the message stream of a connection, with one queue per shard.
    pub(crate) fn new(
        node: &Arc<Node>,
        conn: Conn,
        queues: &[BatchQueue<FollowerOutbox>],
        throttle: Arc<CopyThrottle>,
    ) -> Self {
        let shards =
            queues.iter().map(|queue| (queue.stream(), BatchScheduler::default())).collect();
        let node = Arc::downgrade(node);
        Self {
            node,
            conn,
            shards,
            first: 0,
            last_copied: 0,
            throttle,
            allowance: None,
            prefix: None,
        }
    }

    /// Returns the next shard with a backlog and the bytes that it may copy, if the throttle allows any.
    fn poll_allowance(&mut self, cx: &mut Context<'_>) -> Option<(usize, usize)> {
        // A shard keeps its turn until its partly sent record is complete.
        let count = self.shards.len();
        let mut order = (1..=count).map(|step| (self.last_copied + step) % count);
        let shard = if self.shards[self.last_copied].1.continues(self.prefix) {
            self.last_copied
        } else {
            order.find(|index| self.shards[*index].1.has_backlog())?
        };

        let allowance = self.allowance.get_or_insert_with(|| {
            let throttle = self.throttle.clone();
            async move { throttle.next_chunk_size().await }.boxed()
        });
        let Poll::Ready(bytes) = allowance.poll_unpin(cx) else { return None };

        self.allowance = None;
        self.last_copied = shard;
        Some((shard, bytes))
    }
}

impl Stream for FrameStream {
    type Item = pb::ToFollower;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<pb::ToFollower>> {
        let this = &mut *self;
        loop {
            let Some(node) = this.node.upgrade() else { return Poll::Ready(None) };
            let allowance = this.poll_allowance(cx);
            let mut selection = Selection {
                log: &node.log,
                conn: this.conn,
                throttle: &this.throttle,
                batches: Vec::new(),
                capacity_left: MAX_FRAME_BYTES,
                copied: CopiedBytes::default(),
                may_fragment: node.level() >= FRAGMENT_LEVEL,
                prefix: &mut this.prefix,
                fragment: None,
            };

            // One message combines the control messages and the records of all shards.
            let mut combined = FollowerOutbox::default();
            let mut is_idle = true;
            let shard_count = this.shards.len();
            this.first = (this.first + 1) % shard_count;
            for index in (this.first..this.first + shard_count).map(|index| index % shard_count) {
                let (receiver, scheduler) = &mut this.shards[index];
                let allowance = allowance.filter(|(shard, _)| *shard == index);
                if !receiver.is_ready(cx) && allowance.is_none() {
                    continue;
                }
                is_idle = false;

                // The outbox is emptied under the shard's lock. Otherwise a Hello could add its CommonPoint to the next
                // message and restart shipping, and records would arrive before the point from which they are counted.
                let mut shard = node.shard_at(index);
                let mut outbox = match Pin::new(receiver).poll_next(cx) {
                    Poll::Ready(Some(outbox)) => outbox,
                    Poll::Ready(None) => return Poll::Ready(None),
                    Poll::Pending => FollowerOutbox::default(),
                };

                let dirty = std::mem::take(&mut outbox.dirty);
                scheduler.select_unthrottled(&mut shard, &dirty, &mut selection);
                if let Some((_, bytes)) = allowance {
                    scheduler.select_throttled(&mut shard, bytes, &mut selection);
                }
                combined.add(outbox);
            }
            if is_idle {
                return Poll::Pending;
            }

            this.throttle.on_sent(selection.copied);

            // A shard may have been ready without anything to send, in which case the queues are polled again.
            let batches = encode_batches(&node, selection.batches);
            let fragment = selection.fragment.map(|(record, range)| pb::Fragment {
                offset: range.start as u32,
                data: record.raw()[range].to_vec().into(),
            });
            if !batches.is_empty() || !combined.is_empty() || fragment.is_some() {
                let message = combined.into_message(batches, node.level());
                return Poll::Ready(Some(pb::ToFollower { fragment, ..message }));
            }
        }
    }
}

/// The reason why records cannot be sent to a follower.
#[derive(Debug, thiserror::Error)]
enum ShipError {
    #[error(transparent)]
    Read(EntryReadError),
    #[error("entry at {position}: {cause}")]
    Corrupt { position: Position, cause: log::Malformed },
    #[error("entry at {position}: it is not there")]
    Missing { position: Position },
}

/// Verifies the records and copies them into wire messages. No lock is held, so that a lagging follower delays no
/// other.
fn encode_batches(node: &Node, pending: Vec<PendingBatch>) -> Vec<pb::Run> {
    // The batches share one buffer, because with many partitions most have only one record.
    let mut buffer = BytesMut::with_capacity(pending.iter().map(|batch| batch.size().1).sum());
    let mut batches = Vec::with_capacity(pending.len());

    for PendingBatch { key, header, records } in pending {
        let records = records.map_err(ShipError::Read);
        match records.and_then(|records| copy_records(&records, &mut buffer)) {
            Ok(raw) if raw.is_empty() => {}
            Ok(mut raw) => {
                raw.advance(header.prefix_bytes as usize);
                batches.push(pb::Run { records: raw, ..header });
            }
            // A retry would hit the same corruption, so this replica is quarantined and another one has to lead.
            Err(e) => {
                let reason = format!("entries needed by a follower cannot be read: {e}");
                node.with_shard(key, |context| quarantine(context, key, reason));
            }
        }
    }
    batches
}

/// Verifies the records, and concatenates them in the memory of an empty `buffer`, which remains empty.
fn copy_records(records: &[RecordRef], buffer: &mut BytesMut) -> Result<Bytes, ShipError> {
    let copied = records.iter().try_for_each(|record| {
        verify_record(record).map(|()| buffer.extend_from_slice(record.raw()))
    });
    let raw = buffer.split().freeze();
    copied.map(|()| raw)
}

/// Verifies a record before it is sent. It may have been corrupted since it was written or the log was opened, and
/// every follower would reject it.
fn verify_record(record: &RecordRef) -> Result<(), ShipError> {
    match log::parse(record.raw()).next() {
        Some(Ok(_)) => Ok(()),
        Some(Err(e)) => Err(ShipError::Corrupt { position: record.position(), cause: e }),
        None => Err(ShipError::Missing { position: record.position() }),
    }
}
