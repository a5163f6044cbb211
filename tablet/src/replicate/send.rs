//! The leader's side of the replication streams, with one task per follower tablet.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::Stream;
use stela_client::secure::{self, Security, Wire};
use stela_common::clock::Millis;
use stela_proto::replication::replication_client::ReplicationClient;
use stela_proto::replication::{self as pb};
use stela_replica::message::Conn;
use stela_shard::outbox::FollowerOutbox;
use stela_shard::streams::{connected, disconnected, handle_follower_messages};
use stela_shard::wire;
use stela_types::ids::TabletId;
use stela_types::level::Level;
use tokio::time::{Instant, sleep, timeout};
use tokio_stream::StreamExt;
use tonic::Status;
use tonic::transport::Endpoint;

use super::frames::Frames;
use super::link::Link;
use super::{MAX_MESSAGE, SILENCE};
use crate::batch_queue::BatchQueue;
use crate::node::{Address, Node, Outgoing};

const CONNECT: Duration = Duration::from_millis(500);
/// The timeout for opening a link, including mutual authentication.
const BEGIN: Duration = Duration::from_secs(1);
const AGAIN: Duration = Duration::from_millis(50);
/// How long a commit offset may wait to be piggybacked on records.
const RIDE: Duration = Duration::from_millis(5);
/// The first format level at which tablets replicate over links.
const LINKS: Level = Level(3);

/// Maintains a stream to every tablet that follows a partition led by this one, until the node stops.
pub async fn keep_peers(node: Arc<Node>) {
    let mut tasks: BTreeMap<TabletId, tokio::task::JoinHandle<()>> = BTreeMap::new();
    loop {
        let wanted = followers_wanted(&node);
        tasks.retain(|_, t| !t.is_finished());
        for peer in wanted {
            tasks.entry(peer).or_insert_with(|| tokio::spawn(keep_peer(node.clone(), peer)));
        }
        tokio::select! {
            () = node.stop.cancelled() => break,
            () = node.peers.notified() => {}
            // A task that ended because it was not needed may be needed again by now.
            () = tokio::time::sleep(Duration::from_millis(500)) => {}
        }
    }
    for task in tasks.into_values() {
        task.abort();
    }
}

/// The other tablets with replicas of partitions that this one leads.
fn followers_wanted(node: &Node) -> BTreeSet<TabletId> {
    let mut wanted = BTreeSet::new();
    node.shards().for_each(|shard| wanted.extend(shard.followers_wanted()));
    wanted.remove(&node.tablet());
    wanted
}

async fn keep_peer(node: Arc<Node>, peer: TabletId) {
    loop {
        if !followers_wanted(&node).contains(&peer) {
            return;
        }
        let address = node.addresses.read().get(&peer).cloned();
        if let Some(address) = address
            && let Err(e) = stream(&node, peer, &address).await
        {
            tracing::debug!(%peer, endpoint = %address.endpoint, error = %e, "stream to a follower ended");
        }
        tokio::select! {
            () = node.stop.cancelled() => return,
            () = tokio::time::sleep(AGAIN) => {}
        }
    }
}

/// Unregisters a connection when its task ends for any reason.
struct Open<'a> {
    node: &'a Node,
    conn: Conn,
}

impl Drop for Open<'_> {
    fn drop(&mut self) {
        self.node.act_on_all(|section| {
            if let Some(outgoing) = disconnected(section, self.conn) {
                outgoing.queue.close();
            }
        });
    }
}

/// Opens a stream to a follower and runs it until it breaks.
async fn stream(node: &Arc<Node>, peer: TabletId, address: &Address) -> Result<(), Status> {
    let wire = if node.level() >= LINKS {
        open_link(address).await?
    } else {
        // The gRPC stream continues until the link is open. A gap of 100 ms would cause a failover (R20b).
        let link_after_raise = async {
            loop {
                sleep(AGAIN).await;
                if node.level() >= LINKS
                    && let Ok(wire) = open_link(address).await
                {
                    break wire;
                }
            }
        };
        tokio::select! {
            ended = replicate(node, peer, address, None) => return ended,
            wire = link_after_raise => wire,
        }
    };
    replicate(node, peer, address, Some(wire)).await
}

async fn open_link(address: &Address) -> Result<Wire, Status> {
    let wire = timeout(BEGIN, Security::process_default().open_link(&address.endpoint)).await;
    Ok(wire.map_err(|_| Status::unavailable("it does not answer"))??)
}

/// Replicates over a link, or over gRPC if there is none.
async fn replicate(
    node: &Arc<Node>,
    peer: TabletId,
    address: &Address,
    link: Option<Wire>,
) -> Result<(), Status> {
    let conn = node.conn();
    let queues: Vec<BatchQueue<FollowerOutbox>> =
        (0..node.shard_count()).map(|_| BatchQueue::default()).collect();
    // Messages that belong to no partition use the first shard's queue.
    queues[0].fill(|b| {
        b.open = Some(pb::Open {
            cluster: node.config.cluster.clone(),
            tablet: node.tablet().0,
            incarnation: node.incarnation.0,
            to_tablet: peer.0,
            to_incarnation: address.incarnation.0,
        });
    });
    let frames = Frames::new(node, conn, &queues);
    let stream = Leading { node, peer, address, conn, queues: &queues };
    match link {
        Some(wire) => stream.keep(Link::new(wire, frames)).await,
        None => {
            stream.keep(client(&address.endpoint).await?.stream(frames).await?.into_inner()).await
        }
    }
}

/// Connects a gRPC client to a follower of an older version.
async fn client(endpoint: &str) -> Result<ReplicationClient<secure::Channel>, Status> {
    let endpoint = Endpoint::from_shared(format!("http://{endpoint}"))
        .map_err(|e| Status::invalid_argument(e.to_string()))?
        .connect_timeout(CONNECT)
        .tcp_nodelay(true)
        .initial_stream_window_size(4 << 20)
        .initial_connection_window_size(8 << 20)
        .http2_keep_alive_interval(SILENCE / 2)
        .keep_alive_timeout(SILENCE / 2)
        .keep_alive_while_idle(true);
    let channel = secure::connect(&endpoint).await;
    let channel = channel.map_err(|e| Status::unavailable(e.to_string()))?;
    Ok(ReplicationClient::new(channel)
        .max_decoding_message_size(MAX_MESSAGE)
        .max_encoding_message_size(MAX_MESSAGE))
}

/// A stream to a follower.
struct Leading<'a> {
    node: &'a Arc<Node>,
    peer: TabletId,
    address: &'a Address,
    conn: Conn,
    queues: &'a [BatchQueue<FollowerOutbox>],
}

impl Leading<'_> {
    /// Registers the stream and handles the follower's replies until it ends.
    async fn keep(
        &self,
        mut answers: impl Stream<Item = Result<pb::ToLeader, Status>> + Unpin,
    ) -> Result<(), Status> {
        let Self { node, conn, .. } = *self;
        let first = timeout(SILENCE, answers.next()).await;
        let first = first.map_err(|_| Status::deadline_exceeded("it does not answer"))?;
        let first = first.ok_or_else(|| {
            Status::unavailable("the follower closed the stream before the handshake")
        })??;
        let open = first.open.ok_or_else(|| Status::invalid_argument("missing handshake"))?;
        if (open.tablet, open.incarnation) != (self.peer.0, self.address.incarnation.0) {
            return Err(Status::failed_precondition("a different tablet or incarnation answered"));
        }
        let _open = Open { node, conn };
        for (at, queue) in self.queues.iter().enumerate() {
            let (queue, ships) = (queue.clone(), BTreeMap::new());
            let (peer, incarnation) = (self.peer, self.address.incarnation);
            let outgoing = Outgoing { peer, incarnation, queue, ships };
            node.act_at(at, |section| connected(section, conn, outgoing));
        }

        let mut keep_alive = tokio::time::interval(node.config.keep_alive);
        keep_alive.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        // Count idle time in ticks, so that a process that was suspended first reads what arrived in the meantime.
        let (mut quiet, mut commits_wait) = (Duration::ZERO, false);
        let mut piggyback_timer = std::pin::pin!(sleep(RIDE));
        let mut stop = std::pin::pin!(node.stop.cancelled());
        loop {
            tokio::select! {
                // A follower that replies continuously must not starve the read permit requests.
                biased;
                () = &mut stop => return Ok(()),
                _ = keep_alive.tick() => {
                    quiet += node.config.keep_alive;
                    if quiet > SILENCE {
                        return Err(Status::deadline_exceeded("the follower stopped responding"));
                    }
                    self.queues[0].fill(|b| b.asked_at = Millis::now().0);
                }
                () = &mut piggyback_timer, if commits_wait => {
                    commits_wait = false;
                    self.let_commits_wait(false);
                }
                answer = answers.next() => {
                    let Some(answer) = answer.transpose()? else { return Ok(()) };
                    quiet = Duration::ZERO;
                    if !commits_wait && !answer.acks.is_empty() {
                        commits_wait = true;
                        piggyback_timer.as_mut().reset(Instant::now() + RIDE);
                        self.let_commits_wait(true);
                    }
                    take(node, conn, answer)?;
                }
            }
        }
    }

    /// Sets whether commit offsets wait for records. An acknowledgement advances the commit offset, and under load more
    /// records follow immediately, so the offset can be sent with them.
    fn let_commits_wait(&self, wait: bool) {
        self.queues.iter().for_each(|queue| queue.fill(|b| b.commits_wait = wait));
    }
}

/// Handles a follower's message.
fn take(node: &Node, conn: Conn, message: pb::ToLeader) -> Result<(), Status> {
    // An empty message reports that a large one is still arriving.
    if message == pb::ToLeader::default() {
        node.act_on_all(|section| section.shard.permits.note_receiving(conn, Millis::now()));
        return Ok(());
    }
    let inputs = wire::from_follower(&message);
    let inputs = inputs.ok_or_else(|| Status::invalid_argument("malformed history"))?;
    for (at, inputs) in node.by_shard(inputs.into_iter()).into_iter().enumerate() {
        if inputs.is_empty() && message.granted == 0 {
            continue;
        }
        node.act_at(at, |section| {
            handle_follower_messages(section, conn, inputs, message.granted);
            if message.granted != 0 {
                section.shard.permitted.notify_waiters();
            }
        });
    }
    Ok(())
}
