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
use super::{proposals, report};
use crate::admission::Admission;
use crate::background::Utilization;
use crate::nameserver::Applier;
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
    let mut hint = String::new();
    let mut nameserver_index = 0;
    let mut warned = Millis::default();
    let mut decisions = DecisionQueue::default();
    let outcome = loop {
        if node.stop.is_cancelled() {
            break Ok(());
        }
        let endpoint = if hint.is_empty() {
            let nameservers = node.nameservers();
            nameserver_index = (nameserver_index + 1) % nameservers.len();
            nameservers[nameserver_index].clone()
        } else {
            std::mem::take(&mut hint)
        };
        let ended = tokio::select! {
            () = node.stop.cancelled() => break Ok(()),
            ended = run_session(&heartbeats, &endpoint, &mut registered, &mut decisions, &leader, &ready) => ended,
        };
        node.cluster.lifecycle.on_stream_closed();
        decisions.discard_and_wait(&heartbeats.applier).await;
        leader.send_replace(None);
        match ended {
            HeartbeatEnd::Rejected(reason) => break Err(reason),
            HeartbeatEnd::Reconnect(to) => {
                problems.record_success(&endpoint);
                hint = to;
            }
            HeartbeatEnd::Failed(status) => problems.record_failure(&endpoint, &status),
            HeartbeatEnd::UnknownIncarnation => {
                tracing::warn!(
                    nameserver = endpoint,
                    "the nameserver does not know this incarnation of the tablet; registering again"
                );
                registered = false;
                hint = endpoint;
            }
        }
        if Millis::now().since(warned) > WARNING_INTERVAL && !*ready.borrow() {
            warned = Millis::now();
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
            Err(ended) => return ended,
        }
    }
    match exchange_heartbeats(heartbeats, &mut client, decisions, leader, ready).await {
        Ok(()) => HeartbeatEnd::Reconnect(String::new()),
        Err(ended) => ended,
    }
}

/// Registers this incarnation (R14). The list of incarnations is synced before it is sent. Afterwards it is reduced to
/// the current one and synced again before anything is served.
async fn register(applier: &Arc<Applier>, client: &mut LeaderClient) -> Result<(), HeartbeatEnd> {
    let node = &applier.node;
    let disk = |e: std::io::Error| {
        HeartbeatEnd::Rejected(JoinError::Refused(format!(
            "cannot write the directory's fences: {e}"
        )))
    };
    set_fences(applier, |fences| {
        if fences.starts.last() != Some(&node.cluster.incarnation) {
            fences.starts.push(node.cluster.incarnation);
        }
    })
    .map_err(disk)?;
    let identity = node.files.identity().ok().flatten();
    let (fences, known_index, known_term) = {
        let control = node.control();
        (control.fences.clone(), control.known_index, control.known_term)
    };
    let decided = known_index.max(fences.decision);
    let request = {
        pb::RegisterRequest {
            cluster: node.config.cluster.clone(),
            endpoint: node.config.endpoint.clone(),
            starts: fences.starts.iter().map(|i| i.0).collect(),
            dir_uuid: identity.map(|i| i.dir_uuid).unwrap_or_default(),
            boot_id: stela_common::clock::boot_id(),
            clean: !fences.unclean,
            inventory: report::inventory(node),
            level: Level::KNOWN.0,
            // An incarnation that registers again has lost nothing, so it reports the synced end of its log.
            log_end: if fences.log_end.is_start() { node.log.synced() } else { fences.log_end }.0,
            known_index: if Some(decided) > fences.foreign { decided } else { 0 },
            cluster_id: fences.cluster_id.clone(),
            known_term,
            locality: Some((&node.config.locality).into()),
        }
    };
    let call = client.registry.register(request);
    let reply = secure::timeout(&client.endpoint, SILENCE_TIMEOUT * 2, call).await;
    let reply = reply.map_err(Status::from)??.into_inner();
    match wire::outcome(reply.status.as_ref()) {
        Ok(()) => {}
        Err(r) if r.code == Code::WrongCluster => {
            return Err(HeartbeatEnd::Rejected(JoinError::WrongCluster(r.text)));
        }
        // A stale registration means that a newer incarnation has replaced this one, which must not rejoin (R14).
        Err(r) if matches!(r.code, Code::InvalidParameter | Code::StaleEpoch) => {
            return Err(HeartbeatEnd::Rejected(JoinError::Refused(r.text)));
        }
        Err(_) => return Err(HeartbeatEnd::Reconnect(reply.leader)),
    }
    // The Raft group recorded this registration at `reply.index`. If the tablet knows a later index, that decision came
    // from an earlier cluster. The term is learned again from the next message.
    let is_foreign =
        reply.index != 0 && reply.index < decided && node.level() >= FOREIGN_FENCE_LEVEL;
    node.control().known_term = 0;
    set_fences(applier, |fences| {
        if is_foreign {
            fences.foreign = Some(decided);
        }
        fences.starts = vec![node.cluster.incarnation];
        fences.unclean = false;
        fences.log_end = Position::default();
    })
    .map_err(disk)?;
    let (known, tablet) = (node.tablet(), TabletId(reply.tablet));
    if known == TabletId(0) {
        node.set_tablet_id(tablet);
    } else if known != tablet {
        // The replicas have acted under the old ID, so only a new incarnation can adopt a different one.
        let text = format!("the tablet ID changed from {known} to {tablet}: restart the tablet");
        return Err(HeartbeatEnd::Rejected(JoinError::Refused(text)));
    }
    tracing::info!(tablet = reply.tablet, incarnation = node.cluster.incarnation.0, "registered");
    Ok(())
}

async fn exchange_heartbeats(
    heartbeats: &Arc<Heartbeats>,
    client: &mut LeaderClient,
    decisions: &mut DecisionQueue,
    leader: &watch::Sender<Option<LeaderClient>>,
    ready: &watch::Sender<bool>,
) -> Result<(), HeartbeatEnd> {
    let node = &heartbeats.node;
    let (up, requests) = mpsc::channel(4);
    node.shards().for_each(|mut shard| shard.forget_reports());
    send_heartbeat(heartbeats, &up);
    let call = client.registry.heartbeat(ReceiverStream::new(requests));
    let answers = secure::timeout(&client.endpoint, SILENCE_TIMEOUT, call).await;
    let mut answers = answers.map_err(Status::from)??.into_inner();
    // A separate task sends the heartbeats, so that this loop cannot delay them.
    let mut beats = tokio::task::JoinSet::new();
    beats.spawn(send_heartbeats(heartbeats.clone(), up.clone()));
    let mut timer = tokio::time::interval(node.config.heartbeat);
    timer.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let mut last_received = tokio::time::Instant::now();
    let mut next_report_at = tokio::time::Instant::now();
    let mut definitions = TableDefinitionCache::default();
    let mut first = Some(InitialSyncStats::default());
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
            answer = answers.next(), if decisions.has_capacity() => {
                let Some(down) = answer else { return Ok(()) };
                let down = down.inspect_err(log_oversized_message)?;
                check(&down)?;
                let update = definitions.decode_update(&down).map_err(|e| {
                    tracing::error!(error = %e, "the nameserver's message is invalid");
                    HeartbeatEnd::Reconnect(String::new())
                })?;
                decisions.add(&heartbeats.applier, down, update);
                last_received = tokio::time::Instant::now();
            }
            done = decisions.next(&heartbeats.applier) => {
                let down = done?;
                if let Some(row) = &mut first {
                    row.add(&down);
                }
                if !down.more && let Some(InitialSyncStats { partitions, messages, largest }) = first.take() {
                    tracing::info!(partitions, messages, largest, "received the list of its replicas");
                }
                let has_replicas = !node.control().tables.is_empty();
                if !down.more && node.cluster.lifecycle.on_message(down.lifecycle, has_replicas, Instant::now()) {
                    node.signals.report.notify_one();
                }
                leader.send_if_modified(|l| l.is_none() && { *l = Some(client.clone()); true });
                ready.send_if_modified(|r| !down.more && !std::mem::replace(r, true));
            }
        }
    }
}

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
fn check(down: &pb::HeartbeatDown) -> Result<(), HeartbeatEnd> {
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

fn build_heartbeat(heartbeats: &Heartbeats) -> pb::HeartbeatUp {
    let node = &heartbeats.node;
    // Read the index before the reports, so that they reflect every decision up to it.
    let known_index = node.control().known_index;
    let reports = report::take_changed_reports(node);
    let now = Millis::now();
    let mut slow = BTreeSet::new();
    let mut flapping = BTreeSet::new();
    let mut followers = BTreeSet::new();
    for shard in node.shards() {
        slow.extend(shard.paces.too_slow(now, &node.config.timing).map(|tablet| tablet.0));
        for (tablet, is_flapping) in shard.stragglers.verdicts(&node.config.timing) {
            followers.insert(tablet.0);
            flapping.extend(is_flapping.then_some(tablet.0));
        }
    }
    let (sync_us, slow_syncs) = {
        let syncs = heartbeats.utilization.sync_latency.lock();
        (syncs.average_micros(), syncs.is_slow())
    };
    let resources = *node.resources.usage.lock();
    let busiest = busiest_leaders(heartbeats);
    let demands = heartbeats.admission.quotas.lock().demands(Instant::now());
    let snapshots = incoming_snapshots(node);
    let control = node.control();
    pb::HeartbeatUp {
        cluster: node.config.cluster.clone(),
        tablet: node.tablet().0,
        incarnation: node.cluster.incarnation.0,
        sent: Millis::now().0,
        known_index,
        reports,
        dropped: control.dropped.keys().map(|t| t.0).collect(),
        removed: control
            .removed
            .iter()
            .map(|(key, removal)| pb::Removed {
                tid: key.tid.0,
                pid: key.pid.0,
                removal: removal.order_index,
            })
            .collect(),
        ask_lease: !check_disk_hung(heartbeats),
        level: Level::KNOWN.0,
        wall: wall_ms(),
        short: node.resources.is_low_on_space(),
        version: version::with_commit(),
        log_synced: node.log.synced().0,
        progress: heartbeats.applier.progress(),
        slow: slow.into_iter().collect(),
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
        steady: followers.difference(&flapping).copied().collect(),
        flapping: flapping.into_iter().collect(),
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

/// Returns the busiest partitions of the last load window that this tablet still leads.
fn busiest_leaders(heartbeats: &Heartbeats) -> Vec<pb::PartitionLoad> {
    let mut busiest = heartbeats.utilization.busiest.lock().clone();
    busiest.retain(|load| {
        let key = PartitionKey::new(load.tid, load.pid);
        heartbeats.node.shard(key).partitions.get(&key).is_some_and(|p| p.core.leads())
    });
    busiest
}

/// Checks whether the disk is hung, and logs changes. A tablet that cannot sync its log requests no lease, so that
/// other replicas take over (R23).
fn check_disk_hung(heartbeats: &Heartbeats) -> bool {
    let since = heartbeats.node.log.syncing_since();
    let hangs = since.is_some_and(|since| Millis::now().since(since) > DISK_HANG_THRESHOLD);
    if heartbeats.disk_hung.swap(hangs, Ordering::Relaxed) != hangs {
        if hangs {
            tracing::error!(
                "the disk has not finished a sync for {DISK_HANG_THRESHOLD:?}: not requesting a lease; check the disk"
            );
        } else {
            tracing::info!("log syncs have resumed");
        }
    }
    hangs
}

/// Generates a random, nonzero ID that distinguishes this process from all other incarnations (R14).
#[must_use]
pub fn generate_incarnation() -> Incarnation {
    Incarnation(rand::random::<u64>().max(1))
}
