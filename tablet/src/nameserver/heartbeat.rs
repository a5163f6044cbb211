//! The stream to the leading nameserver: registration (R14), the lease (R17), and the decisions of the meta group.
//!
//! State that does not fit into one message is split across several. The tablet becomes ready, and can hold a lease,
//! only after the last of them. If the stream breaks earlier, the full state is resent.
//!
//! A lease counts from the time its heartbeat was sent. It applies to a partition once all decisions about that
//! partition that arrived with or before it have been applied (see `decisions`). A nameserver that is not the leader
//! redirects to the leader. After a second of silence, the tablet tries the next nameserver. If a nameserver no longer
//! knows this incarnation, because its state was restored, the tablet registers again.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use prost::Message as _;
use stela_client::secure::{self, Channel};
use stela_common::clock::{Millis, wall_ms};
use stela_common::log::Position;
use stela_common::version;
use stela_proto::heartbeat as pb;
use stela_proto::heartbeat::registry_client::RegistryClient;
use stela_types::code::Code;
use stela_types::ids::{Incarnation, PartitionKey, TabletId};
use stela_types::level::Level;
use stela_types::wire;
use tokio::sync::{mpsc, watch};
use tokio_stream::StreamExt;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;
use tonic::transport::Endpoint;

use super::decisions::{DecisionQueue, set_fences};
use super::directives::TableDefinitionCache;
use super::error::{HeartbeatEnd, JoinError};
use super::{Applier, proposals, report};
use crate::admission::Admission;
use crate::background::Utilization;
use crate::node::Node;
use crate::replication::stream::Streams;
use crate::standby::Standby;

const CONNECT_TIMEOUT: Duration = Duration::from_millis(400);
pub(crate) const SILENCE_TIMEOUT: Duration = Duration::from_secs(1);
const RECONNECT_DELAY: Duration = Duration::from_millis(50);
/// The shortest time between two reports outside the regular heartbeats.
const MIN_REPORT_INTERVAL: Duration = Duration::from_millis(10);
/// The interval at which a warning about a persistent condition is repeated.
pub(crate) const WARNING_INTERVAL: Duration = Duration::from_secs(2);
/// If a sync takes longer than this, the disk is considered hung (R23).
const DISK_HANG_THRESHOLD: Duration = Duration::from_secs(2);
/// The first format level at which the fences can record orders from an earlier cluster.
const FOREIGN_FENCE_LEVEL: Level = Level(3);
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

/// Registers this incarnation (R14). The list of incarnations is synced before it is sent. Afterwards it is reduced to
/// the current one and synced again before anything is served.
async fn register(applier: &Arc<Applier>, client: &mut LeaderClient) -> Result<(), HeartbeatEnd> {
    let node = &applier.node;
    let disk_error = |e: std::io::Error| {
        HeartbeatEnd::Rejected(JoinError::Refused(format!(
            "cannot write the directory's fences: {e}"
        )))
    };

    set_fences(applier, |fences| {
        if fences.starts.last() != Some(&node.cluster.incarnation) {
            fences.starts.push(node.cluster.incarnation);
        }
    })
    .map_err(disk_error)?;

    let (request, last_decision) = build_request(node);

    let call = client.registry.register(request);
    let reply = secure::timeout(&client.endpoint, SILENCE_TIMEOUT * 2, call).await;
    let reply = reply.map_err(Status::from)??.into_inner();
    check_reply(&reply)?;

    // The Raft group recorded this registration at `reply.index`. If the tablet knows a later index, that decision came
    // from an earlier cluster. The term is learned again from the next message.
    let is_foreign =
        reply.index != 0 && reply.index < last_decision && node.level() >= FOREIGN_FENCE_LEVEL;
    node.control().known_term = 0;
    set_fences(applier, |fences| {
        if is_foreign {
            fences.foreign = Some(last_decision);
        }
        fences.starts = vec![node.cluster.incarnation];
        fences.unclean = false;
        fences.log_end = Position::default();
    })
    .map_err(disk_error)?;

    adopt_tablet_id(node, TabletId(reply.tablet))?;
    tracing::info!(tablet = reply.tablet, incarnation = node.cluster.incarnation.0, "registered");
    Ok(())
}

/// Returns the registration request, and the Raft index of the last decision that this tablet knows.
fn build_request(node: &Node) -> (pb::RegisterRequest, u64) {
    let identity = node.files.identity().ok().flatten();

    let control = node.control();
    let fences = control.fences.clone();
    let last_decision = control.known_index.max(fences.decision);
    let known_term = control.known_term;
    drop(control);

    let request = pb::RegisterRequest {
        cluster: node.config.cluster.clone(),
        endpoint: node.config.endpoint.clone(),
        starts: fences.starts.iter().map(|incarnation| incarnation.0).collect(),
        dir_uuid: identity.map(|identity| identity.dir_uuid).unwrap_or_default(),
        boot_id: stela_common::clock::boot_id(),
        clean: !fences.unclean,
        inventory: report::inventory(node),
        level: Level::KNOWN.0,
        // An incarnation that registers again has lost nothing, so it reports the synced end of its log.
        log_end: if fences.log_end.is_start() { node.log.synced() } else { fences.log_end }.0,
        known_index: if Some(last_decision) > fences.foreign { last_decision } else { 0 },
        cluster_id: fences.cluster_id.clone(),
        known_term,
        locality: Some((&node.config.locality).into()),
    };
    (request, last_decision)
}

/// Checks that the registration was accepted, and separates permanent rejections from retryable ones.
fn check_reply(reply: &pb::RegisterReply) -> Result<(), HeartbeatEnd> {
    wire::outcome(reply.status.as_ref()).map_err(|refusal| match refusal.code {
        Code::WrongCluster => HeartbeatEnd::Rejected(JoinError::WrongCluster(refusal.text)),
        // A stale registration means that a newer incarnation has replaced this one, which must not rejoin (R14).
        Code::InvalidParameter | Code::StaleEpoch => {
            HeartbeatEnd::Rejected(JoinError::Refused(refusal.text))
        }
        _ => HeartbeatEnd::Reconnect(reply.leader.clone()),
    })
}

/// Takes the ID from the first registration, and checks that later ones return the same.
fn adopt_tablet_id(node: &Node, new_id: TabletId) -> Result<(), HeartbeatEnd> {
    let current_id = node.tablet();
    if current_id == TabletId(0) {
        node.set_tablet_id(new_id);
    } else if current_id != new_id {
        // The replicas have acted under the old ID, so only a new incarnation can adopt a different one.
        let text =
            format!("the tablet ID changed from {current_id} to {new_id}: restart the tablet");
        return Err(HeartbeatEnd::Rejected(JoinError::Refused(text)));
    }
    Ok(())
}

/// Sends heartbeats and queues the replies until the stream ends or falls silent. `leader` and `ready` are set as the
/// first replies are applied.
async fn exchange_heartbeats(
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
                leader.send_if_modified(|current| {
                    let is_new = current.is_none();
                    current.get_or_insert_with(|| client.clone());
                    is_new
                });
                ready.send_if_modified(|is_ready| !down.more && !std::mem::replace(is_ready, true));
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
    let response = secure::timeout(&client.endpoint, SILENCE_TIMEOUT, call).await;
    Ok(response.map_err(Status::from)??.into_inner())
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
    if node.cluster.lifecycle.on_message(down.lifecycle, has_replicas, Instant::now()) {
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

/// Builds the next heartbeat, which must be sent: the reports in it are marked as reported.
fn build_heartbeat(heartbeats: &Heartbeats) -> pb::HeartbeatUp {
    let node = &heartbeats.node;

    // Read the index before the reports, so that they reflect every decision up to it.
    let known_index = node.control().known_index;
    let reports = report::take_changed_reports(node);

    let followers = FollowerVerdicts::collect(node);

    let (sync_us, slow_syncs) = {
        let syncs = heartbeats.utilization.sync_latency.lock();
        (syncs.average_micros(), syncs.is_slow())
    };
    let resources = *node.resources.usage.lock();
    let busiest = busiest_leaders(heartbeats);
    let demands = heartbeats.admission.quotas.lock().demands(Instant::now());
    let snapshots = incoming_snapshots(node);

    let control = node.control();
    let removed = control.removed.iter().map(|(key, removal)| pb::Removed {
        tid: key.tid.0,
        pid: key.pid.0,
        removal: removal.order_index,
    });
    pb::HeartbeatUp {
        cluster: node.config.cluster.clone(),
        tablet: node.tablet().0,
        incarnation: node.cluster.incarnation.0,
        sent: Millis::now().0,
        known_index,
        reports,
        dropped: control.dropped.keys().map(|tid| tid.0).collect(),
        removed: removed.collect(),
        ask_lease: !check_disk_hung(heartbeats),
        level: Level::KNOWN.0,
        wall: wall_ms(),
        short: node.resources.is_low_on_space(),
        version: version::with_commit(),
        log_synced: node.log.synced().0,
        progress: heartbeats.applier.progress(),
        slow: followers.slow.into_iter().collect(),
        load: heartbeats.utilization.load.load(Ordering::Relaxed),
        threads: u32::try_from(node.config.threads).unwrap_or(u32::MAX),
        known_term: if Some(known_index) > control.fences.foreign { control.known_term } else { 0 },
        locality: Some((&node.config.locality).into()),
        resources,
        sync_us,
        slow_syncs,
        busiest,
        demands,
        joining: node.cluster.lifecycle.is_joining(),
        stopping: node.cluster.lifecycle.is_stopping(),
        peers: heartbeats.streams.silence_timers.report(),
        standby: heartbeats.standby.take_reports(),
        snapshots,
        steady: followers.observed.difference(&followers.flapping).copied().collect(),
        flapping: followers.flapping.into_iter().collect(),
    }
}

/// The IDs of this tablet's followers, by how well they keep up in any shard.
#[derive(Default)]
struct FollowerVerdicts {
    slow: BTreeSet<u32>,
    /// The followers that are known to be either steady or flapping.
    observed: BTreeSet<u32>,
    flapping: BTreeSet<u32>,
}

impl FollowerVerdicts {
    fn collect(node: &Node) -> Self {
        let now = Millis::now();
        let timing = &node.config.timing;

        let mut verdicts = Self::default();
        for shard in node.shards() {
            verdicts.slow.extend(shard.paces.too_slow(now, timing).map(|tablet| tablet.0));
            for (tablet, is_flapping) in shard.stragglers.verdicts(timing) {
                verdicts.observed.insert(tablet.0);
                if is_flapping {
                    verdicts.flapping.insert(tablet.0);
                }
            }
        }
        verdicts
    }
}

/// Returns the progress of the snapshots that this tablet is receiving, which keeps their operations from timing out.
fn incoming_snapshots(node: &Node) -> Vec<pb::SnapshotProgress> {
    let transfers = node.transfers.all_progress().into_iter();
    let snapshots = transfers.map(|(key, progress)| pb::SnapshotProgress {
        tid: key.tid.0,
        pid: key.pid.0,
        received_bytes: progress.done,
    });
    snapshots.collect()
}

/// Returns the busiest partitions of the last measuring interval that this tablet still leads.
fn busiest_leaders(heartbeats: &Heartbeats) -> Vec<pb::PartitionLoad> {
    let mut busiest = heartbeats.utilization.busiest.lock().clone();
    busiest.retain(|load| {
        let key = PartitionKey::new(load.tid, load.pid);
        heartbeats.node.shard(key).partitions.get(&key).is_some_and(|replica| replica.core.leads())
    });
    busiest
}

/// Checks whether the disk is hung, and logs changes. A tablet that cannot sync its log requests no lease, so that
/// other replicas take over (R23).
fn check_disk_hung(heartbeats: &Heartbeats) -> bool {
    let since = heartbeats.node.log.syncing_since();
    let is_hung = since.is_some_and(|since| Millis::now().since(since) > DISK_HANG_THRESHOLD);

    if heartbeats.disk_hung.swap(is_hung, Ordering::Relaxed) != is_hung {
        if is_hung {
            tracing::error!(
                "the disk has not finished a sync for {DISK_HANG_THRESHOLD:?}: not requesting a lease; check the disk"
            );
        } else {
            tracing::info!("log syncs have resumed");
        }
    }
    is_hung
}

/// Generates a random, nonzero ID that distinguishes this process from all other incarnations (R14).
#[must_use]
pub fn generate_incarnation() -> Incarnation {
    Incarnation(rand::random::<u64>().max(1))
}
