//! One heartbeat stream: sends heartbeats regularly and whenever there is something to report, and queues the replies.

use std::sync::Arc;
use std::time::{Duration, Instant};

use prost::Message as _;
use stela_client::secure;
use stela_proto::heartbeat as pb;
use stela_types::code::Code;
use tokio::sync::{mpsc, watch};
use tokio_stream::StreamExt;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use super::message::build_heartbeat;
use super::{Heartbeats, LeaderClient, SILENCE_TIMEOUT};
use crate::nameserver::decisions::DecisionQueue;
use crate::nameserver::directives::TableDefinitionCache;
use crate::nameserver::error::{HeartbeatEnd, JoinError};
use crate::node::Node;

/// The shortest time between two reports outside the regular heartbeats.
const MIN_REPORT_INTERVAL: Duration = Duration::from_millis(10);

/// Sends heartbeats and queues the replies until the stream ends or falls silent. `leader` and `ready` are set as the
/// first replies are applied.
pub(super) async fn exchange_heartbeats(
    heartbeats: &Arc<Heartbeats>,
    client: &mut LeaderClient,
    decisions: &mut DecisionQueue,
    leader: &watch::Sender<Option<LeaderClient>>,
    ready: &watch::Sender<bool>,
) -> Result<(), HeartbeatEnd> {
    let node = &heartbeats.node;
    let (up, requests) = mpsc::channel(4);
    let mut replies = open_stream(heartbeats, client, &up, requests).await?;

    // A separate task sends the heartbeats, so that this loop cannot delay them.
    let mut sender_task = tokio::task::JoinSet::new();
    sender_task.spawn(send_heartbeats(heartbeats.clone(), up.clone()));

    let mut timer = tokio::time::interval(node.config.heartbeat);
    timer.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let mut last_received = tokio::time::Instant::now();
    let mut next_report_at = tokio::time::Instant::now();
    let mut definitions = TableDefinitionCache::default();
    let mut initial_sync = Some(InitialSyncStats::default());

    loop {
        tokio::select! {
            () = node.stop.cancelled() => return Ok(()),
            _ = timer.tick() => {
                if !decisions.has_capacity() {
                    // The stream is not being read while the queue is full, so this does not count as silence.
                    last_received = tokio::time::Instant::now();
                } else if last_received.elapsed() > SILENCE_TIMEOUT {
                    return Ok(());
                }
            }
            () = wait_for_report(node, next_report_at) => {
                send_heartbeat(heartbeats, &up);
                next_report_at = tokio::time::Instant::now() + MIN_REPORT_INTERVAL;
            }
            reply = replies.next(), if decisions.has_capacity() => {
                let Some(down) = reply else { return Ok(()) };
                let down = down.inspect_err(log_oversized_message)?;
                check_status(&down)?;
                let update = definitions.decode_update(&down).map_err(|e| {
                    tracing::error!(error = %e, "the nameserver's message is invalid");
                    HeartbeatEnd::Reconnect(String::new())
                })?;
                decisions.add(&heartbeats.applier, down, update);
                last_received = tokio::time::Instant::now();
            }
            outcome = decisions.next(&heartbeats.applier) => {
                let down = outcome?;
                on_applied(node, &down, &mut initial_sync);

                // The first applied message confirms this nameserver as the leader, to which proposals are then sent.
                leader.send_if_modified(|current| {
                    let is_new = current.is_none();
                    current.get_or_insert_with(|| client.clone());
                    is_new
                });
                if !down.more {
                    // Only the first complete update wakes the receivers.
                    ready.send_if_modified(|is_ready| !std::mem::replace(is_ready, true));
                }
            }
        }
    }
}

/// Opens the stream with a first heartbeat. All replicas are reported anew, because the nameserver may know none.
async fn open_stream(
    heartbeats: &Heartbeats,
    client: &mut LeaderClient,
    up: &mpsc::Sender<pb::HeartbeatUp>,
    requests: mpsc::Receiver<pb::HeartbeatUp>,
) -> Result<tonic::Streaming<pb::HeartbeatDown>, HeartbeatEnd> {
    for mut shard in heartbeats.node.shards() {
        shard.forget_reports();
    }
    send_heartbeat(heartbeats, up);

    let call = client.registry.heartbeat(ReceiverStream::new(requests));
    let outcome =
        secure::timeout(&client.endpoint, SILENCE_TIMEOUT, call).await.map_err(Status::from)?;
    Ok(outcome?.into_inner())
}

/// Tracks the initial sync and the tablet's lifecycle after a message has been applied.
fn on_applied(node: &Node, down: &pb::HeartbeatDown, initial_sync: &mut Option<InitialSyncStats>) {
    if let Some(stats) = initial_sync {
        stats.add(down);
    }
    if down.more {
        return;
    }

    if let Some(InitialSyncStats { partitions, messages, largest }) = initial_sync.take() {
        tracing::info!(partitions, messages, largest, "received the list of its replicas");
    }

    let has_replicas = !node.control().tables.is_empty();
    if node.cluster.lifecycle.on_message(down.lifecycle.clone(), has_replicas, Instant::now()) {
        node.signals.report.notify_one();
    }
}

/// Sends the regular heartbeats until the task is aborted.
async fn send_heartbeats(heartbeats: Arc<Heartbeats>, up: mpsc::Sender<pb::HeartbeatUp>) {
    let mut timer = tokio::time::interval(heartbeats.node.config.heartbeat);
    timer.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        timer.tick().await;
        send_heartbeat(&heartbeats, &up);
    }
}

/// Statistics of the first messages of a stream, which carry the full state.
#[derive(Default)]
struct InitialSyncStats {
    partitions: usize,
    messages: usize,
    /// The size of the largest message, in bytes.
    largest: usize,
}

impl InitialSyncStats {
    fn add(&mut self, down: &pb::HeartbeatDown) {
        self.partitions += down.views.len();
        self.messages += 1;
        self.largest = self.largest.max(down.encoded_len());
    }
}

/// Logs an error if a message exceeded the size limit, because reconnecting will not fix that.
fn log_oversized_message(status: &Status) {
    if status.code() == tonic::Code::OutOfRange {
        tracing::error!(
            error = status.message(),
            "the nameserver's state does not fit into one message: upgrade the nameservers, newer versions send it in several"
        );
    }
}

/// Waits until there is something to report and `not_before` has passed.
async fn wait_for_report(node: &Node, not_before: tokio::time::Instant) {
    // A notification during this wait is kept for the next call.
    tokio::time::sleep_until(not_before).await;
    node.signals.report.notified().await;
}

/// Sends a heartbeat unless the channel is full. A full channel means that the nameserver is not reading: nothing is
/// marked as reported, and the timeout closes the stream.
fn send_heartbeat(heartbeats: &Heartbeats, up: &mpsc::Sender<pb::HeartbeatUp>) {
    if let Ok(permit) = up.try_reserve() {
        permit.send(build_heartbeat(heartbeats));
    }
}

/// Checks the status of a nameserver message.
///
/// # Errors
/// Fails if the nameserver is not the leader, does not know this incarnation, or belongs to another cluster.
fn check_status(down: &pb::HeartbeatDown) -> Result<(), HeartbeatEnd> {
    let Some(status) = &down.status else { return Ok(()) };
    match Code::from_number(status.code) {
        Some(Code::Ok) => Ok(()),
        Some(Code::WrongCluster) => {
            Err(HeartbeatEnd::Rejected(JoinError::WrongCluster(status.msg.clone())))
        }
        // The nameserver knows a different incarnation, or none.
        Some(Code::StaleEpoch) => Err(HeartbeatEnd::UnknownIncarnation),
        _ => Err(HeartbeatEnd::Reconnect(down.hint.clone())),
    }
}
