//! Builds the messages from a leader to a follower: the cores' control messages, and the records that the follower
//! lacks.
//!
//! Records are read by offset. The position of a recent entry is in memory, and an older one is found through the
//! sparse index. Neither lookup ever returns a truncated record (R26, R27). A lagging follower and an up-to-date one
//! therefore use the same path, with no handover between the two modes (H37).

use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};

use bytes::Bytes;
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
use super::batches::{PendingRun, RunScheduler, Selection};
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
    shards: Vec<(BatchReceiver<FollowerOutbox>, RunScheduler)>,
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
        let shards = queues.iter().map(|queue| (queue.stream(), RunScheduler::default())).collect();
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
        let count = self.shards.len();
        let mut order = (1..=count).map(|step| (self.last_copied + step) % count);
        let shard = if self.shards[self.last_copied].1.continues(self.prefix) {
            self.last_copied
        } else {
            order.find(|at| self.shards[*at].1.has_backlog())?
        };
        let allowance = self.allowance.get_or_insert_with(|| {
            let throttle = self.throttle.clone();
            async move { throttle.next_chunk_size().await }.boxed()
        });
        let Poll::Ready(bytes) = allowance.poll_unpin(cx) else { return None };
        (self.allowance, self.last_copied) = (None, shard);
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
                runs: Vec::new(),
                capacity_left: MAX_FRAME_BYTES,
                copied: CopiedBytes::default(),
                may_fragment: node.level() >= FRAGMENT_LEVEL,
                prefix: &mut this.prefix,
                fragment: None,
            };
            let (mut batch, mut idle) = (FollowerOutbox::default(), true);
            let shards = this.shards.len();
            this.first = (this.first + 1) % shards;
            for at in (this.first..this.first + shards).map(|at| at % shards) {
                let (receiver, scheduler) = &mut this.shards[at];
                let allowance = allowance.filter(|(shard, _)| *shard == at);
                if !receiver.is_ready(cx) && allowance.is_none() {
                    continue;
                }
                idle = false;
                // The outbox is emptied under the shard's lock. Otherwise a Hello could add its CommonPoint to the next
                // message and restart shipping, and records would arrive before the point from which they are counted.
                let mut shard = node.shard_at(at);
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
                batch.add(outbox);
            }
            if idle {
                return Poll::Pending;
            }
            this.throttle.on_sent(selection.copied);
            let runs = encode_runs(&node, selection.runs);
            let fragment = selection.fragment.map(|(record, range)| pb::Fragment {
                offset: range.start as u32,
                data: record.raw()[range].to_vec().into(),
            });
            if !runs.is_empty() || !batch.is_empty() || fragment.is_some() {
                let message = batch.into_message(runs, node.level());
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
    #[error("entry at {at}: {cause}")]
    Corrupt { at: Position, cause: log::Malformed },
    #[error("entry at {at}: it is not there")]
    Missing { at: Position },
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
            Ok(raw) => {
                let records = Bytes::from(raw).slice(run.prefix_bytes as usize..);
                runs.push(pb::Run { records, ..run });
            }
            // A retry would hit the same corruption, so this replica is quarantined and another one has to lead.
            Err(e) => {
                let reason = format!("entries needed by a follower cannot be read: {e}");
                node.with_shard(key, |context| quarantine(context, key, reason));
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
