//! The stream to the leading nameserver: registration (R14), the lease (R17), and the decisions of the meta group.
//!
//! State that does not fit into one message is split across several. The tablet becomes ready, and can hold a lease,
//! only after the last of them. If the stream breaks earlier, the full state is resent.
//!
//! A lease counts from the time its heartbeat was sent. It applies to a partition once all decisions about that
//! partition that arrived with or before it have been applied (see [`decisions`](super::decisions)).
//!
//! A nameserver that is not the leader redirects to the leader. After a second of silence, the tablet tries the next
//! nameserver. If a nameserver no longer knows this incarnation, because its state was restored, the tablet registers
//! again.
//!
//! This module finds the leader and reconnects. On each connection, [`registration`] registers the tablet if necessary,
//! and [`stream`] then sends the heartbeats that [`message`] builds, and receives the replies.

mod message;
mod registration;
mod stream;

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use stela_client::secure::{self, Channel};
use stela_common::clock::Millis;
use stela_proto::heartbeat::registry_client::RegistryClient;
use tokio::sync::watch;
use tonic::Status;
use tonic::transport::Endpoint;

pub(crate) use self::registration::generate_incarnation;
use self::registration::register;
use self::stream::exchange_heartbeats;
use super::decisions::DecisionQueue;
use super::error::{HeartbeatEnd, JoinError};
use super::{Applier, proposals};
use crate::admission::Admission;
use crate::background::Utilization;
use crate::node::Node;
use crate::replication::stream::Streams;
use crate::standby::Standby;

const CONNECT_TIMEOUT: Duration = Duration::from_millis(400);
pub(crate) const SILENCE_TIMEOUT: Duration = Duration::from_secs(1);
const RECONNECT_DELAY: Duration = Duration::from_millis(50);
/// The interval at which a warning about a persistent condition is repeated.
pub(crate) const WARNING_INTERVAL: Duration = Duration::from_secs(2);
const MAX_MESSAGE_BYTES: usize = 64 << 20;

/// The parts of a tablet on which heartbeats report, and the one that applies their answers.
pub(crate) struct Heartbeats {
    pub(crate) node: Arc<Node>,
    pub(crate) admission: Arc<Admission>,
    pub(crate) applier: Arc<Applier>,
    pub(crate) streams: Arc<Streams>,
    pub(crate) standby: Arc<Standby>,
    pub(crate) utilization: Arc<Utilization>,
    /// Whether a log sync is hung (R23).
    pub(crate) disk_hung: AtomicBool,
}

/// A client of the nameserver that this tablet believes to be the leader.
#[derive(Clone)]
pub(crate) struct LeaderClient {
    pub(crate) endpoint: String,
    pub(crate) registry: RegistryClient<Channel>,
}

/// Registers the tablet and sends heartbeats until the node stops or is rejected. `ready` becomes true once the tablet
/// is registered and has received its list of replicas.
///
/// # Errors
/// The cluster does not accept this tablet.
pub async fn run(heartbeats: Arc<Heartbeats>, ready: watch::Sender<bool>) -> Result<(), JoinError> {
    let node = &heartbeats.node;
    let problems = &node.cluster.lifecycle.credential_problems;
    problems.watch_own_certificate(node.config.guard.clone(), node.config.endpoint.clone());

    let leader = watch::Sender::new(None);
    let proposer = tokio::spawn(proposals::run(Arc::clone(node), leader.subscribe()));
    let mut registered = false;
    let mut leader_hint = String::new();
    let mut nameserver_index = 0;
    let mut warned_at = Millis::default();
    let mut decisions = DecisionQueue::default();

    let outcome = loop {
        if node.stop.is_cancelled() {
            break Ok(());
        }

        // Without a hint, the nameservers are tried in turn.
        let endpoint = if leader_hint.is_empty() {
            let nameservers = node.nameservers();
            nameserver_index = (nameserver_index + 1) % nameservers.len();
            nameservers[nameserver_index].clone()
        } else {
            std::mem::take(&mut leader_hint)
        };
        let end = tokio::select! {
            () = node.stop.cancelled() => break Ok(()),
            end = run_session(&heartbeats, &endpoint, &mut registered, &mut decisions, &leader, &ready) => end,
        };

        node.cluster.lifecycle.on_stream_closed();
        decisions.discard_and_wait(&heartbeats.applier).await;
        leader.send_replace(None);
        match end {
            HeartbeatEnd::Rejected(reason) => break Err(reason),
            HeartbeatEnd::Reconnect(next_endpoint) => {
                problems.record_success(&endpoint);
                leader_hint = next_endpoint;
            }
            HeartbeatEnd::Failed(status) => problems.record_failure(&endpoint, &status),
            HeartbeatEnd::UnknownIncarnation => {
                tracing::warn!(
                    nameserver = endpoint,
                    "the nameserver does not know this incarnation of the tablet; registering again"
                );
                registered = false;
                leader_hint = endpoint;
            }
        }

        if Millis::now().since(warned_at) > WARNING_INTERVAL && !*ready.borrow() {
            warned_at = Millis::now();
            tracing::warn!(
                nameservers = node.nameservers().join(","),
                why = problems.current(false),
                "waits for a leading nameserver"
            );
        }
        tokio::time::sleep(RECONNECT_DELAY).await;
    };

    proposer.abort();
    // Wait for the running decision, which may be writing to the directory that is closed next.
    decisions.discard_and_wait(&heartbeats.applier).await;
    outcome
}

async fn connect(endpoint: &str) -> Result<LeaderClient, tonic::transport::Error> {
    let address = Endpoint::from_shared(format!("http://{endpoint}"))?
        .connect_timeout(CONNECT_TIMEOUT)
        .tcp_nodelay(true)
        .http2_keep_alive_interval(Duration::from_secs(2))
        .keep_alive_timeout(Duration::from_secs(2));
    let registry = RegistryClient::new(secure::connect(&address).await?)
        .max_decoding_message_size(MAX_MESSAGE_BYTES)
        .max_encoding_message_size(MAX_MESSAGE_BYTES);
    Ok(LeaderClient { endpoint: endpoint.to_owned(), registry })
}

/// Registers with one nameserver if necessary, and exchanges heartbeats for as long as it is the leader.
async fn run_session(
    heartbeats: &Arc<Heartbeats>,
    endpoint: &str,
    registered: &mut bool,
    decisions: &mut DecisionQueue,
    leader: &watch::Sender<Option<LeaderClient>>,
    ready: &watch::Sender<bool>,
) -> HeartbeatEnd {
    let mut client = match connect(endpoint).await {
        Ok(client) => client,
        Err(error) => return Status::from_error(error.into()).into(),
    };

    if !*registered {
        match register(&heartbeats.applier, &mut client).await {
            Ok(()) => *registered = true,
            Err(end) => return end,
        }
    }

    match exchange_heartbeats(heartbeats, &mut client, decisions, leader, ready).await {
        Ok(()) => HeartbeatEnd::Reconnect(String::new()),
        Err(end) => end,
    }
}
