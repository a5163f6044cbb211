//! The follower's side of a replication stream. Each run of records is checked by its partition; all runs are then
//! appended with one `pwrite` and acknowledged after the sync (R3, R5).

use std::collections::BTreeSet;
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
use stela_types::ids::{Incarnation, PartitionKey, TabletId};
use stela_types::level::Level;
use tokio::sync::mpsc;
use tokio::time::{MissedTickBehavior, interval, timeout};
use tonic::{Status, Streaming};

use super::STREAM_IDLE_TIMEOUT;
use super::fragments::Reassembler;
use super::link::Link;
use super::silence::SilenceTimer;
use crate::admission::batch_queue::BatchQueue;
use crate::node::Incoming;
use crate::replica::ReceivedRecord;
use crate::replication::stream::Streams;

/// Serves a gRPC stream opened by a leader of an older version.
///
/// # Errors
/// Fails if the first message is missing, or is meant for another cluster, tablet or incarnation (R3).
pub async fn serve(
    streams: Arc<Streams>,
    frames: Streaming<pb::ToFollower>,
) -> Result<impl Stream<Item = Result<pb::ToLeader, Status>> + Send + 'static, Status> {
    let queue = BatchQueue::<LeaderOutbox>::default();
    let answers = queue.stream().map(|b| Ok(b.into_message()));
    let following = FollowerStream::accept(streams, frames, queue).await?;
    tokio::spawn(following.run());
    Ok(answers)
}

/// Serves the links that leaders open.
pub async fn serve_links(streams: Arc<Streams>, mut links: mpsc::UnboundedReceiver<listen::Link>) {
    while let Some(link) = links.recv().await {
        let (streams, guard) = (streams.clone(), streams.node.config.guard.clone());
        let follow = async move |wire| {
            let queue = BatchQueue::<LeaderOutbox>::default();
            let answers = queue.stream().map(LeaderOutbox::into_message);
            match FollowerStream::accept(streams, Link::new(wire, answers), queue).await {
                Ok(following) => following.run().await,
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
    open: ConnectionGuard,
    frames: Frames,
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
        let first = timeout(STREAM_IDLE_TIMEOUT, frames.next()).await.ok().flatten().transpose()?;
        let first = first.ok_or_else(|| Status::invalid_argument("missing handshake"))?;
        let open =
            first.open.as_ref().ok_or_else(|| Status::invalid_argument("missing handshake"))?;
        let (tablet, cluster) = (node.tablet(), &node.config.cluster);
        if open.cluster != *cluster {
            return Err(Status::failed_precondition(format!("this is cluster {cluster}")));
        }
        if open.to_tablet != tablet.0
            || open.to_incarnation != node.cluster.incarnation.0
            || tablet.0 == 0
        {
            return Err(Status::failed_precondition("meant for another tablet or incarnation"));
        }
        let (peer, incarnation) = (TabletId(open.tablet), Incarnation(open.incarnation));
        node.cluster.lifecycle.on_leader_connected();
        let conn = streams.next_conn_id();
        queue.fill(|b| {
            b.open = Some(pb::Open {
                cluster: cluster.clone(),
                tablet: tablet.0,
                incarnation: node.cluster.incarnation.0,
                to_tablet: peer.0,
                to_incarnation: incarnation.0,
            });
        });
        let incoming = Incoming { peer, incarnation, queue };
        node.shards().for_each(|mut shard| drop(shard.incoming.insert(conn, incoming.clone())));
        let silence = streams.silence_timers.start(peer, incarnation);
        Ok(Self { open: ConnectionGuard { streams, conn, peer }, frames, first, silence })
    }

    /// Handles the leader's messages until the stream ends.
    async fn run(mut self) {
        let ConnectionGuard { streams, conn, peer } = &self.open;
        let node = &streams.node;
        let (mut logged_corrupt, mut next) = (BTreeSet::new(), self.first);
        let mut fragments = Reassembler::default();
        let mut idle_timer = interval(node.config.keep_alive);
        idle_timer.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut stop = std::pin::pin!(node.stop.cancelled());
        loop {
            if let Err(e) = node.raise_level(Level::of_message(next.level)) {
                tracing::error!(%peer, error = %e, "the stream is closed");
                return;
            }
            streams.admission.backpressure.wait(&node.stop).await;
            let handled = fragments
                .receive(&mut next)
                .and_then(|()| handle_frame(streams, *conn, *peer, next, &mut logged_corrupt));
            if let Err(e) = handled {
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

/// The reason why a run of records is rejected.
#[derive(Debug, thiserror::Error)]
enum InvalidRun {
    /// The run was corrupted in transit or in the leader's log. Only its partition is affected (R5).
    #[error(transparent)]
    Corrupt(log::Malformed),
    /// No correct leader would send this run, so the whole stream is untrustworthy.
    #[error(transparent)]
    Foreign(log::Malformed),
}

/// Parses and checks the records of a run (R25).
fn parse_run(run: &pb::Run) -> Result<Vec<ReceivedRecord>, InvalidRun> {
    let mut received = Vec::new();
    for record in log::parse(&run.records) {
        let record = record.map_err(InvalidRun::Corrupt)?;
        if record.kind != Kind::Entry || record.partition != key(run.tid, run.pid) {
            return Err(InvalidRun::Foreign(log::Malformed(
                "a record of another kind or partition",
            )));
        }
        let entry = Entry::parse(record.body)
            .map_err(|_| InvalidRun::Corrupt(log::Malformed("malformed entry: its body")))?;
        received.push(ReceivedRecord {
            raw: run.records.slice_ref(record.raw),
            offset: record.offset,
            epoch: record.epoch,
            request: RequestId { session: entry.session(), seq: entry.seq() },
        });
    }
    Ok(received)
}

fn handle_frame(
    streams: &Streams,
    conn: Conn,
    peer: TabletId,
    frame: pb::ToFollower,
    logged_corrupt: &mut BTreeSet<PartitionKey>,
) -> Result<(), log::Malformed> {
    let node = &streams.node;
    let mut runs: Vec<(&pb::Run, Vec<ReceivedRecord>)> = Vec::new();
    for run in &frame.runs {
        let key = key(run.tid, run.pid);
        match parse_run(run) {
            Ok(received) => {
                // Entries that a leader generates itself have no session, and no client waits for them.
                if received.iter().any(|record| record.request.session != 0) {
                    streams.admission.write_activity.lock().record(key.tid, Instant::now());
                }
                runs.push((run, received));
            }
            // Drop the run and continue with the others (R5). It will be resent, so log it only once per stream.
            Err(InvalidRun::Corrupt(e)) => {
                if logged_corrupt.insert(key) {
                    tracing::error!(%key, %peer, error = %e, "rejected corrupt records from a leader");
                }
            }
            Err(InvalidRun::Foreign(e)) => return Err(e),
        }
    }
    let runs = runs.into_iter().map(|(run, records)| {
        let entries = records.iter().map(|r| (r.offset, r.epoch)).collect();
        (wire::records(run, entries), records)
    });
    let plain = |heard| (heard, Vec::new());
    let heard = wire::before_records(&frame)
        .map(plain)
        .chain(runs)
        .chain(wire::after_records(&frame).map(plain))
        .map(|(heard, records)| (heard.key, (heard, records)));
    for (at, heard) in node.by_shard(heard).into_iter().enumerate() {
        if !heard.is_empty() {
            let heard = heard.into_iter().map(|(_, heard)| heard);
            node.with_shard_at(at, |context| handle_leader_messages(context, conn, heard));
        }
    }
    if frame.asked_at != 0 {
        // Grant the read permit only after the cores have handled the message, and record it in every shard before
        // sending it. Every `Left` message is then either sent no later than this grant, or accounts for it (R11).
        let now = Millis::now();
        node.shards().for_each(|mut shard| shard.grants.grant(peer, now));
        if let Some(incoming) = node.shard_at(0).incoming.get(&conn) {
            incoming.queue.fill(|b| b.granted = frame.asked_at);
        }
    }
    Ok(())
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
        let run = |pid, records: Vec<u8>| pb::Run {
            tid: 7,
            pid,
            records: records.into(),
            ..Default::default()
        };
        let body = stela_engine::entry::Writer::put(0, 0, 0).finish();
        let good = raw(Kind::Entry, &body);
        assert_eq!(parse_run(&run(1, good.clone())).unwrap().len(), 1);
        assert!(matches!(parse_run(&run(2, good.clone())), Err(InvalidRun::Foreign(_))));
        assert!(matches!(
            parse_run(&run(1, raw(Kind::Truncate, b""))),
            Err(InvalidRun::Foreign(_))
        ));
        let mut rotten = good.clone();
        *rotten.last_mut().unwrap() ^= 1;
        assert!(matches!(parse_run(&run(1, rotten)), Err(InvalidRun::Corrupt(_))));
        assert!(matches!(
            parse_run(&run(1, good[..good.len() - 1].to_vec())),
            Err(InvalidRun::Corrupt(_))
        ));
        assert!(matches!(parse_run(&run(1, raw(Kind::Entry, b"?"))), Err(InvalidRun::Corrupt(_))));
    }
}
