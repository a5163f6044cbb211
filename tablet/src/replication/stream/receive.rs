//! The follower's side of a replication stream. Each batch of records is checked by its partition; all batches are then
//! appended with one `pwrite` and acknowledged after the sync (R3, R5).

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;
use std::time::Instant;

use futures::{Stream, StreamExt};
use stela_common::clock::Millis;
use stela_common::listen;
use stela_common::log::{self, Kind};
use stela_common::logging::RateLimit;
use stela_engine::entry::Entry;
use stela_proto::replication as pb;
use stela_replica::message::Conn;
use stela_shard::outbox::LeaderOutbox;
use stela_shard::replica::RequestId;
use stela_shard::streams::{handle_leader_messages, leader_disconnected};
use stela_shard::wire::{self, key};
use stela_types::ids::{Incarnation, PartitionKey, TableId, TabletId};
use stela_types::level::Level;
use tokio::sync::mpsc;
use tokio::time::{MissedTickBehavior, interval, timeout};
use tonic::{Status, Streaming};

use super::fragments::Reassembler;
use super::link::Link;
use super::silence::SilenceTimer;
use super::{STREAM_IDLE_TIMEOUT, Streams};
use crate::admission::batch_queue::BatchQueue;
use crate::node::Incoming;
use crate::replica::ReceivedRecord;

/// Serves a gRPC stream opened by a leader of an older version.
///
/// # Errors
/// Fails if the first message is missing, or is meant for another cluster, tablet or incarnation (R3).
pub async fn serve(
    streams: Arc<Streams>,
    frames: Streaming<pb::ToFollower>,
) -> Result<impl Stream<Item = Result<pb::ToLeader, Status>> + Send + 'static, Status> {
    let queue = BatchQueue::<LeaderOutbox>::default();
    let replies = queue.stream().map(|outbox| Ok(outbox.into_message()));
    let stream = FollowerStream::accept(streams, frames, queue).await?;
    tokio::spawn(stream.run());
    Ok(replies)
}

/// Serves the links that leaders open.
pub async fn serve_links(streams: Arc<Streams>, mut links: mpsc::UnboundedReceiver<listen::Link>) {
    while let Some(link) = links.recv().await {
        let streams = streams.clone();
        let guard = streams.node.config.guard.clone();
        let follow = async move |wire| {
            let queue = BatchQueue::<LeaderOutbox>::default();
            let replies = queue.stream().map(LeaderOutbox::into_message);
            match FollowerStream::accept(streams, Link::new(wire, replies), queue).await {
                Ok(stream) => stream.run().await,
                Err(error) => {
                    static MESSAGES: RateLimit = RateLimit::new();
                    if let Some(suppressed) = MESSAGES.allow() {
                        tracing::info!(%error, suppressed, "a leader's link is refused");
                    }
                }
            }
        };
        tokio::spawn(link.serve_if_authorized(guard, follow));
    }
}

/// A stream from a leader.
struct FollowerStream<Frames> {
    connection: ConnectionGuard,
    frames: Frames,
    /// The message with the handshake, whose other content has not been handled yet.
    first: pb::ToFollower,
    silence: Arc<SilenceTimer>,
}

impl<Frames: Stream<Item = Result<pb::ToFollower, Status>> + Unpin> FollowerStream<Frames> {
    /// Performs the handshake and registers the stream. `queue` carries the replies to the leader.
    async fn accept(
        streams: Arc<Streams>,
        mut frames: Frames,
        queue: BatchQueue<LeaderOutbox>,
    ) -> Result<Self, Status> {
        let node = &streams.node;
        let first = match timeout(STREAM_IDLE_TIMEOUT, frames.next()).await {
            Ok(Some(frame)) => frame?,
            Ok(None) | Err(_) => return Err(Status::invalid_argument("missing handshake")),
        };
        let open =
            first.open.as_ref().ok_or_else(|| Status::invalid_argument("missing handshake"))?;

        // The stream must be meant for this incarnation (R3). The tablet's ID is 0 until it has registered.
        let tablet = node.tablet();
        let cluster = &node.config.cluster;
        if open.cluster != *cluster {
            return Err(Status::failed_precondition(format!("this is cluster {cluster}")));
        }
        if open.to_tablet != tablet.0
            || open.to_incarnation != node.cluster.incarnation.0
            || tablet.0 == 0
        {
            return Err(Status::failed_precondition("meant for another tablet or incarnation"));
        }

        // The handshake is answered before any shard can queue a reply.
        let peer = TabletId(open.tablet);
        let incarnation = Incarnation(open.incarnation);
        node.cluster.lifecycle.on_leader_connected();
        let conn = streams.next_conn_id();
        queue.fill(|outbox| {
            outbox.open = Some(pb::Open {
                cluster: cluster.clone(),
                tablet: tablet.0,
                incarnation: node.cluster.incarnation.0,
                to_tablet: peer.0,
                to_incarnation: incarnation.0,
            });
        });

        let incoming = Incoming { peer, incarnation, queue };
        for mut shard in node.shards() {
            shard.incoming.insert(conn, incoming.clone());
        }
        let silence = streams.silence_timers.start(peer, incarnation);
        Ok(Self { connection: ConnectionGuard { streams, conn, peer }, frames, first, silence })
    }

    /// Handles the leader's messages until the stream ends.
    async fn run(mut self) {
        let ConnectionGuard { streams, conn, peer } = &self.connection;
        let node = &streams.node;
        let mut logged_corrupt = BTreeSet::new();
        let mut next = self.first;
        let mut fragments = Reassembler::default();
        let mut idle_timer = interval(node.config.keep_alive);
        idle_timer.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut stop = std::pin::pin!(node.stop.cancelled());

        loop {
            if let Err(e) = node.raise_level(Level::of_message(next.level)) {
                tracing::error!(%peer, error = %e, "the stream is closed");
                return;
            }

            // Waiting here delays the acknowledgements, which passes the backpressure on to the leader.
            streams.admission.backpressure.wait(&node.stop).await;
            let outcome = fragments
                .receive(&mut next)
                .and_then(|()| handle_frame(streams, *conn, *peer, next, &mut logged_corrupt));
            if let Err(e) = outcome {
                tracing::warn!(%peer, error = %e, "malformed frame: the stream is closed");
                return;
            }

            // Count idle time in ticks, so that a process that was suspended first reads what arrived in the meantime.
            self.silence.reset();
            next = loop {
                tokio::select! {
                    biased;
                    () = &mut stop => return,
                    message = self.frames.next() => match message {
                        Some(Ok(frame)) => break frame,
                        Some(Err(e)) => {
                            tracing::debug!(%peer, error = %e, "stream of a leader ended");
                            return;
                        }
                        None => return,
                    },
                    _ = idle_timer.tick() => {
                        if self.silence.advance(node.config.keep_alive) > STREAM_IDLE_TIMEOUT {
                            tracing::debug!(%peer, "a leader is silent: its stream is closed");
                            return;
                        }
                    }
                }
            };
        }
    }
}

/// Unregisters a connection when its task ends for any reason.
struct ConnectionGuard {
    streams: Arc<Streams>,
    conn: Conn,
    peer: TabletId,
}

impl Drop for ConnectionGuard {
    fn drop(&mut self) {
        self.streams
            .node
            .with_each_shard(|context| leader_disconnected(context, self.conn, self.peer));
    }
}

/// The reason why a batch of records is rejected.
#[derive(Debug, thiserror::Error)]
enum InvalidBatch {
    /// The batch was corrupted in transit or in the leader's log. Only its partition is affected (R5).
    #[error(transparent)]
    Corrupt(log::Malformed),
    /// No correct leader would send this batch, so the whole stream is untrustworthy.
    #[error(transparent)]
    Foreign(log::Malformed),
}

/// The intact batches of a message. They share one list of records, because with many partitions most have only one.
struct ParsedBatches<'a> {
    /// Each batch, with its part of `records`.
    batches: Vec<(&'a pb::Run, Range<usize>)>,
    records: Vec<ReceivedRecord>,
}

/// Parses and checks the records of a batch (R25), and adds them to `records`. A failure may leave some of them there.
fn parse_batch(batch: &pb::Run, records: &mut Vec<ReceivedRecord>) -> Result<(), InvalidBatch> {
    for record in log::parse(&batch.records) {
        let record = record.map_err(InvalidBatch::Corrupt)?;
        if record.kind != Kind::Entry || record.partition != key(batch.tid, batch.pid) {
            return Err(InvalidBatch::Foreign(log::Malformed(
                "a record of another kind or partition",
            )));
        }

        let entry = Entry::parse(record.body)
            .map_err(|_| InvalidBatch::Corrupt(log::Malformed("malformed entry: its body")))?;
        records.push(ReceivedRecord {
            raw: batch.records.slice_ref(record.raw),
            offset: record.offset,
            epoch: record.epoch,
            request: RequestId { session: entry.session(), seq: entry.seq() },
        });
    }
    Ok(())
}

/// Passes the content of a leader's message to the replicas, and answers its request for a read permit.
fn handle_frame(
    streams: &Streams,
    conn: Conn,
    peer: TabletId,
    frame: pb::ToFollower,
    logged_corrupt: &mut BTreeSet<PartitionKey>,
) -> Result<(), log::Malformed> {
    let node = &streams.node;
    let ParsedBatches { batches, records } = parse_batches(peer, &frame, logged_corrupt)?;
    let batches = batches.iter().map(|(batch, range)| (*batch, &records[range.clone()]));
    record_write_activity(streams, batches.clone());

    let batches = batches.map(|(batch, records)| {
        let entries = records.iter().map(|record| (record.offset, record.epoch)).collect();
        (wire::records(batch, entries), records)
    });

    // Each shard handles its messages in protocol order, in one critical section.
    let without_records = |message| (message, &records[..0]);
    let messages = wire::before_records(&frame)
        .map(without_records)
        .chain(batches)
        .chain(wire::after_records(&frame).map(without_records))
        .map(|(message, records)| (message.key, (message, records)));
    for (shard_index, messages) in node.by_shard(messages).into_iter().enumerate() {
        if !messages.is_empty() {
            let messages = messages.into_iter().map(|(_, message)| message);
            node.with_shard_at(shard_index, |context| {
                handle_leader_messages(context, conn, messages)
            });
        }
    }

    // Grant the read permit only after the cores have handled the message, and record it in every shard before
    // sending it. Every `Left` message is then either sent no later than this grant, or accounts for it (R11).
    if frame.asked_at != 0 {
        let now = Millis::now();
        for mut shard in node.shards() {
            shard.grants.grant(peer, now);
        }
        if let Some(incoming) = node.shard_at(0).incoming.get(&conn) {
            incoming.queue.fill(|outbox| outbox.granted = frame.asked_at);
        }
    }
    Ok(())
}

/// Returns the intact batches of a message with their records.
fn parse_batches<'a>(
    peer: TabletId,
    frame: &'a pb::ToFollower,
    logged_corrupt: &mut BTreeSet<PartitionKey>,
) -> Result<ParsedBatches<'a>, log::Malformed> {
    let mut batches = Vec::with_capacity(frame.runs.len());
    let mut records = Vec::with_capacity(frame.runs.len());
    for batch in &frame.runs {
        let key = key(batch.tid, batch.pid);
        let start = records.len();
        match parse_batch(batch, &mut records) {
            Ok(()) => batches.push((batch, start..records.len())),
            // Drop the batch and continue with the others (R5). It will be resent, so log it only once per stream.
            Err(InvalidBatch::Corrupt(e)) => {
                if logged_corrupt.insert(key) {
                    tracing::error!(%key, %peer, error = %e, "rejected corrupt records from a leader");
                }
            }
            Err(InvalidBatch::Foreign(e)) => return Err(e),
        }
    }
    Ok(ParsedBatches { batches, records })
}

/// Notes which tables clients are writing to.
fn record_write_activity<'a>(
    streams: &Streams,
    batches: impl Iterator<Item = (&'a pb::Run, &'a [ReceivedRecord])>,
) {
    let mut last_table = None;
    for (batch, records) in batches {
        // Entries that a leader generates itself have no session, and no client waits for them.
        let is_from_client = records.iter().any(|record| record.request.session != 0);
        let table = TableId(batch.tid);
        if is_from_client && last_table.replace(table) != Some(table) {
            streams.admission.write_activity.lock().record(table, Instant::now());
        }
    }
}

#[cfg(test)]
mod tests {
    use stela_types::ids::{Epoch, Offset};

    use super::*;

    #[test]
    fn corrupt_records_are_distinguished_from_foreign_ones() {
        let dir = tempfile::tempdir().unwrap();
        let options = log::Options { segment_bytes: 256 << 10, spares: 0, mark_idle: false };
        let disk = stela_common::fs::Disk::real();
        let (log, _) = log::Log::open(disk, dir.path(), options, |e| panic!("{e}")).unwrap();
        let raw = |kind, body: &[u8]| {
            let new = log::NewRecord {
                kind,
                partition: key(7, 1),
                offset: Offset(1),
                epoch: Epoch(1),
                commit_lag: 0,
                body: &[body],
            };
            let appended = log.append(&[new]).unwrap();
            log.read(appended.positions[0]).unwrap().raw().to_vec()
        };
        let batch = |pid, records: Vec<u8>| pb::Run {
            tid: 7,
            pid,
            records: records.into(),
            ..Default::default()
        };

        let parse_batch = |batch: &pb::Run| {
            let mut records = Vec::new();
            parse_batch(batch, &mut records).map(|()| records)
        };

        let body = stela_engine::entry::Writer::put(0, 0, 0).finish();
        let good = raw(Kind::Entry, &body);
        assert_eq!(parse_batch(&batch(1, good.clone())).unwrap().len(), 1);
        assert!(matches!(parse_batch(&batch(2, good.clone())), Err(InvalidBatch::Foreign(_))));
        assert!(matches!(
            parse_batch(&batch(1, raw(Kind::Truncate, b""))),
            Err(InvalidBatch::Foreign(_))
        ));

        let mut corrupt = good.clone();
        *corrupt.last_mut().unwrap() ^= 1;
        assert!(matches!(parse_batch(&batch(1, corrupt)), Err(InvalidBatch::Corrupt(_))));
        assert!(matches!(
            parse_batch(&batch(1, good[..good.len() - 1].to_vec())),
            Err(InvalidBatch::Corrupt(_))
        ));
        assert!(matches!(
            parse_batch(&batch(1, raw(Kind::Entry, b"?"))),
            Err(InvalidBatch::Corrupt(_))
        ));
    }
}
