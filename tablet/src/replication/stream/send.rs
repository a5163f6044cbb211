//! The leader's side of the replication streams, with one task per follower tablet.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::Stream;
use stela_client::secure::{self, Security, Wire};
use stela_common::clock::Millis;
use stela_proto::replication as pb;
use stela_proto::replication::replication_client::ReplicationClient;
use stela_replica::message::Conn;
use stela_replica::message::JOIN_ROUND_TRIPS;
use stela_shard::outbox::FollowerOutbox;
use stela_shard::partition_map::PartitionMap;
use stela_shard::streams::{connected, disconnected, handle_follower_messages};
use stela_shard::wire;
use stela_types::ids::TabletId;
use stela_types::level::Level;
use tokio::time::{Instant, sleep, timeout};
use tokio_stream::StreamExt;
use tonic::Status;
use tonic::transport::Endpoint;

use super::frames::FrameStream;
use super::link::Link;
use super::silence::SilenceTimers;
use super::{MAX_PEER_MESSAGE_BYTES, STREAM_IDLE_TIMEOUT, Streams};
use crate::admission::batch_queue::BatchQueue;
use crate::node::transfer::CopyThrottle;
use crate::node::{Address, Node, Outgoing};

const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);
/// The timeout for opening a link to a nearby tablet, including mutual authentication.
const LINK_HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(1);
const RECONNECT_DELAY: Duration = Duration::from_millis(50);
/// How long a commit offset may wait to be piggybacked on records.
const COMMIT_PIGGYBACK_DELAY: Duration = Duration::from_millis(5);
/// The stream to an offline follower is closed after this much silence, which removes the follower from its in-sync
/// sets (R18b). An offline follower that still responds has only lost the nameservers, and stays.
const OFFLINE_SILENCE_TIMEOUT: Duration = Duration::from_millis(300);
/// The first format level at which tablets replicate over links.
const LINK_LEVEL: Level = Level(3);

/// Maintains a stream to every tablet that follows a partition led by this one, until the node stops.
pub async fn maintain_follower_streams(streams: Arc<Streams>) {
    let node = &streams.node;
    let mut tasks: BTreeMap<TabletId, tokio::task::JoinHandle<()>> = BTreeMap::new();
    loop {
        tasks.retain(|_, task| !task.is_finished());
        let mut unconnected: BTreeSet<TabletId> =
            node.cluster.addresses.read().keys().copied().collect();
        unconnected.retain(|peer| *peer != node.tablet() && !tasks.contains_key(peer));

        for peer in followers_among(node, unconnected) {
            tasks.insert(peer, tokio::spawn(maintain_follower_stream(streams.clone(), peer)));
        }

        tokio::select! {
            () = node.stop.cancelled() => break,
            () = node.signals.peers.notified() => {}
            // A task that ended because it was not needed may be needed again by now.
            () = tokio::time::sleep(Duration::from_millis(500)) => {}
        }
    }

    for task in tasks.into_values() {
        task.abort();
    }
}

/// Returns those of the `candidates` that have replicas of partitions that this tablet leads. The search ends as soon as
/// all have been found, which is usually early on a tablet with many partitions.
fn followers_among(node: &Node, mut candidates: BTreeSet<TabletId>) -> Vec<TabletId> {
    let mut followers = Vec::new();
    for shard in node.shards() {
        for tablet in shard.followers_wanted() {
            if candidates.remove(&tablet) {
                followers.push(tablet);
            }
            if candidates.is_empty() {
                return followers;
            }
        }
    }
    followers
}

/// Keeps reconnecting to a tablet for as long as it follows a partition that this one leads.
async fn maintain_follower_stream(streams: Arc<Streams>, peer: TabletId) {
    let node = &streams.node;
    loop {
        if followers_among(node, BTreeSet::from([peer])).is_empty() {
            return;
        }

        let address = node.cluster.addresses.read().get(&peer).cloned();
        if let Some(address) = address
            && let Err(e) = run_stream(&streams, peer, &address).await
        {
            tracing::debug!(%peer, endpoint = %address.endpoint, error = %e, "stream to a follower ended");
        }

        tokio::select! {
            () = node.stop.cancelled() => return,
            () = tokio::time::sleep(RECONNECT_DELAY) => {}
        }
    }
}

/// Unregisters a connection when its task ends for any reason.
struct ConnectionGuard<'a> {
    node: &'a Node,
    conn: Conn,
    throttle: &'a CopyThrottle,
}

impl Drop for ConnectionGuard<'_> {
    fn drop(&mut self) {
        self.throttle.detach(self.conn);
        self.node.with_each_shard(|context| {
            if let Some(outgoing) = disconnected(context, self.conn) {
                outgoing.queue.close();
            }
        });
    }
}

/// Opens a stream to a follower and runs it until it breaks.
async fn run_stream(
    streams: &Arc<Streams>,
    peer: TabletId,
    address: &Address,
) -> Result<(), Status> {
    let node = &streams.node;
    let wire = if node.level() >= LINK_LEVEL {
        open_link(node, peer, address).await?
    } else {
        // The gRPC stream continues until the link is open. A gap of 100 ms would cause a failover (R20b).
        let link_after_raise = async {
            loop {
                sleep(RECONNECT_DELAY).await;
                if node.level() >= LINK_LEVEL
                    && let Ok(wire) = open_link(node, peer, address).await
                {
                    break wire;
                }
            }
        };
        tokio::select! {
            outcome = replicate(streams, peer, address, None) => return outcome,
            wire = link_after_raise => wire,
        }
    };

    replicate(streams, peer, address, Some(wire)).await
}

/// Connects to a follower, with more time for the handshake if the follower is distant.
async fn open_link(node: &Node, peer: TabletId, address: &Address) -> Result<Wire, Status> {
    let security = Security::process_default();
    let on_connected = |round_trip: Duration| record_distance(node, peer, round_trip);
    let mut opening = Box::pin(security.open_timed_link(&address.endpoint, &on_connected));
    let timed_out =
        match secure::timeout(&address.endpoint, LINK_HANDSHAKE_TIMEOUT, &mut opening).await {
            Ok(wire) => return Ok(wire?),
            Err(error) => error,
        };

    // Starting over would cost a distant follower its place in the in-sync sets.
    let round_trip = node.with_shard_at(0, |context| context.shard.lags.round_trip(peer));
    let outcome = timeout(JOIN_ROUND_TRIPS * round_trip, opening).await.map_err(|_| timed_out)?;
    Ok(outcome?)
}

/// Reports a round trip that was measured while connecting to a follower.
fn record_distance(node: &Node, peer: TabletId, round_trip: Duration) {
    let timing = &node.config.timing;
    node.with_each_shard(|context| context.shard.lags.record_round_trip(peer, round_trip, timing));
}

/// Replicates over a link, or over gRPC if there is none.
async fn replicate(
    streams: &Arc<Streams>,
    peer: TabletId,
    address: &Address,
    link: Option<Wire>,
) -> Result<(), Status> {
    let node = &streams.node;
    let conn = streams.next_conn_id();
    let queues: Vec<BatchQueue<FollowerOutbox>> =
        (0..node.shard_count()).map(|_| BatchQueue::default()).collect();

    // Messages that belong to no partition use the first shard's queue.
    queues[0].fill(|outbox| {
        outbox.open = Some(pb::Open {
            cluster: node.config.cluster.clone(),
            tablet: node.tablet().0,
            incarnation: node.cluster.incarnation.0,
            to_tablet: peer.0,
            to_incarnation: address.incarnation.0,
        });
    });

    let frames = FrameStream::new(node, conn, &queues, node.transfers.throttle(peer));
    let stream = LeaderStream {
        node,
        silence_timers: &streams.silence_timers,
        peer,
        address,
        conn,
        queues: &queues,
    };
    match link {
        Some(wire) => stream.run(Link::new(wire, frames)).await,
        None => {
            let mut client = connect_grpc(&address.endpoint).await?;
            let replies = client.stream(frames).await?.into_inner();
            stream.run(replies).await
        }
    }
}

/// Connects a gRPC client to a follower of an older version.
async fn connect_grpc(endpoint: &str) -> Result<ReplicationClient<secure::Channel>, Status> {
    let endpoint = Endpoint::from_shared(format!("http://{endpoint}"))
        .map_err(|e| Status::invalid_argument(e.to_string()))?
        .connect_timeout(CONNECT_TIMEOUT)
        .tcp_nodelay(true)
        .initial_stream_window_size(4 << 20)
        .initial_connection_window_size(8 << 20)
        .http2_keep_alive_interval(STREAM_IDLE_TIMEOUT / 2)
        .keep_alive_timeout(STREAM_IDLE_TIMEOUT / 2)
        .keep_alive_while_idle(true);

    let channel = secure::connect(&endpoint).await;
    let channel = channel.map_err(|e| Status::unavailable(e.to_string()))?;
    Ok(ReplicationClient::new(channel)
        .max_decoding_message_size(MAX_PEER_MESSAGE_BYTES)
        .max_encoding_message_size(MAX_PEER_MESSAGE_BYTES))
}

/// A stream to a follower.
struct LeaderStream<'a> {
    node: &'a Arc<Node>,
    silence_timers: &'a SilenceTimers,
    peer: TabletId,
    address: &'a Address,
    conn: Conn,
    queues: &'a [BatchQueue<FollowerOutbox>],
}

impl LeaderStream<'_> {
    /// Registers the stream and handles the follower's replies until it ends.
    async fn run(
        &self,
        mut replies: impl Stream<Item = Result<pb::ToLeader, Status>> + Unpin,
    ) -> Result<(), Status> {
        let Self { node, conn, .. } = *self;
        self.await_handshake(&mut replies).await?;

        let throttle = node.transfers.throttle(self.peer);
        throttle.attach(conn, self.queues[0].clone());
        let _connection = ConnectionGuard { node, conn, throttle: &throttle };
        self.register();

        let mut keep_alive = tokio::time::interval(node.config.keep_alive);
        keep_alive.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        // Count idle time in ticks, so that a process that was suspended first reads what arrived in the meantime.
        let silence = self.silence_timers.start(self.peer, self.address.incarnation);
        let mut commits_wait = false;
        let mut piggyback_timer = std::pin::pin!(sleep(COMMIT_PIGGYBACK_DELAY));
        let mut stop = std::pin::pin!(node.stop.cancelled());

        loop {
            tokio::select! {
                // A follower that replies continuously must not starve the read permit requests.
                biased;
                () = &mut stop => return Ok(()),
                _ = keep_alive.tick() => {
                    if self.has_timed_out(silence.advance(node.config.keep_alive)) {
                        return Err(Status::deadline_exceeded("the follower stopped responding"));
                    }
                    self.queues[0].fill(|outbox| outbox.asked_at = Millis::now().0);
                }
                () = &mut piggyback_timer, if commits_wait => {
                    commits_wait = false;
                    self.set_defer_commits(false);
                }
                reply = replies.next() => {
                    let Some(reply) = reply.transpose()? else { return Ok(()) };
                    silence.reset();

                    // An acknowledgement may advance the commit offset, which then briefly waits for records.
                    if !commits_wait && !reply.acks.is_empty() {
                        commits_wait = true;
                        piggyback_timer.as_mut().reset(Instant::now() + COMMIT_PIGGYBACK_DELAY);
                        self.set_defer_commits(true);
                    }

                    if reply.granted != 0 {
                        throttle.on_granted(Millis(reply.granted), std::time::Instant::now());
                    }
                    handle_follower_message(node, conn, reply)?;
                }
            }
        }
    }

    /// Waits for the follower's first message, and checks that it comes from the expected incarnation.
    async fn await_handshake(
        &self,
        replies: &mut (impl Stream<Item = Result<pb::ToLeader, Status>> + Unpin),
    ) -> Result<(), Status> {
        let started_at = Instant::now();
        let first = match timeout(STREAM_IDLE_TIMEOUT, replies.next()).await {
            Ok(Some(reply)) => reply?,
            Ok(None) => {
                return Err(Status::unavailable(
                    "the follower closed the stream before the handshake",
                ));
            }
            Err(_) => return Err(Status::deadline_exceeded("it does not answer")),
        };

        let open = first.open.ok_or_else(|| Status::invalid_argument("missing handshake"))?;
        if (open.tablet, open.incarnation) != (self.peer.0, self.address.incarnation.0) {
            return Err(Status::failed_precondition("a different tablet or incarnation answered"));
        }

        // Unlike the TCP handshake, this exchange also covers the path beyond a proxy.
        record_distance(self.node, self.peer, started_at.elapsed());
        Ok(())
    }

    /// Gives each shard its queue to the follower.
    fn register(&self) {
        for (shard_index, queue) in self.queues.iter().enumerate() {
            let outgoing = Outgoing {
                peer: self.peer,
                incarnation: self.address.incarnation,
                queue: queue.clone(),
                ships: PartitionMap::default(),
            };
            self.node.with_shard_at(shard_index, |context| connected(context, self.conn, outgoing));
        }
    }

    fn has_timed_out(&self, silence: Duration) -> bool {
        let is_offline = || {
            self.node
                .cluster
                .addresses
                .read()
                .get(&self.peer)
                .is_some_and(|address| address.is_offline)
        };
        silence > STREAM_IDLE_TIMEOUT || (silence > OFFLINE_SILENCE_TIMEOUT && is_offline())
    }

    /// Sets whether commit offsets wait for records. An acknowledgement advances the commit offset, and under load more
    /// records follow immediately, so the offset can be sent with them.
    fn set_defer_commits(&self, wait: bool) {
        for queue in self.queues {
            queue.fill(|outbox| outbox.commits_wait = wait);
        }
    }
}

/// Handles a follower's message.
fn handle_follower_message(node: &Node, conn: Conn, message: pb::ToLeader) -> Result<(), Status> {
    // An empty message reports that a large one is still arriving.
    if message == pb::ToLeader::default() {
        node.with_each_shard(|context| context.shard.permits.note_receiving(conn, Millis::now()));
        return Ok(());
    }

    let inputs = wire::from_follower(&message);
    let inputs = inputs.ok_or_else(|| Status::invalid_argument("malformed history"))?;

    // A read permit applies to every shard, including those for which the message has nothing else.
    for (shard_index, inputs) in node.by_shard(inputs.into_iter()).into_iter().enumerate() {
        if inputs.is_empty() && message.granted == 0 {
            continue;
        }
        node.with_shard_at(shard_index, |context| {
            handle_follower_messages(context, conn, inputs, message.granted);
            if message.granted != 0 {
                context.shard.permitted.notify_waiters();
            }
        });
    }
    Ok(())
}
