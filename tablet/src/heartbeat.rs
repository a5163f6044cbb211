//! The stream to the leading nameserver: registration (R14), the lease (R17), and the decisions of the meta group.
//!
//! State that does not fit into one message comes in several. The tablet is ready, and may have a lease, only after the
//! last of them. If the stream breaks before, all of it is sent again.
//!
//! A lease starts when its heartbeat was sent. It holds for a partition when the decisions about that were carried out
//! that came with it or before (`decisions`). A nameserver that does not lead names the one that does. After a second
//! of silence the tablet tries the next nameserver. If a nameserver does not know this run any more, because its state
//! was restored, the tablet registers again.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use prost::Message as _;
use stela_client::secure::{self, Channel};
use stela_common::clock::{Millis, wall_ms};
use stela_common::log::Position;
use stela_common::version;
use stela_proto::heartbeat as pb;
use stela_proto::heartbeat::registry_client::RegistryClient;
use stela_replica::message::Input;
use stela_shard::shard::Proposal;
use stela_shard::step::step;
use stela_types::code::Code;
use stela_types::ids::{Incarnation, PartitionKey, TabletId};
use stela_types::level::Level;
use stela_types::wire;
use tokio::sync::{mpsc, watch};
use tokio_stream::StreamExt;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Endpoint;

use crate::decisions::{Decisions, set_fences};
use crate::error::{Ended, Outcast};
use crate::node::Node;
use crate::report;
use crate::told::Definitions;

const CONNECT: Duration = Duration::from_millis(400);
const SILENCE: Duration = Duration::from_secs(1);
const AGAIN: Duration = Duration::from_millis(50);
/// The shortest time between two reports outside the regular heartbeats.
const REPORT: Duration = Duration::from_millis(10);
/// What goes on is logged again after this.
pub(crate) const WARNS_AGAIN: Duration = Duration::from_secs(2);
/// If a sync takes longer than this, the disk is considered hung (R23).
const HANGS: Duration = Duration::from_secs(2);
/// Before this level, the fences cannot say what is of an earlier cluster.
const FOREIGN: Level = Level(3);
const MAX_MESSAGE: usize = 64 << 20;
/// The most proposals in flight. After a start there is one for each partition that this tablet leads. Requests that a
/// busy nameserver does not answer in time are reset, and a connection with many resets is closed, including its
/// heartbeats.
const PROPOSALS: usize = 128;

/// The nameserver that leads, as far as this tablet knows.
type Leader = RegistryClient<Channel>;

/// Registers, and sends heartbeats until the node stops or is refused. `ready` becomes true when the tablet is
/// registered and has received the list of its replicas.
///
/// # Errors
/// The cluster does not accept this tablet.
pub async fn run(node: Arc<Node>, ready: watch::Sender<bool>) -> Result<(), Outcast> {
    let leader = watch::Sender::new(None);
    let proposer = tokio::spawn(propose(node.clone(), leader.subscribe()));
    let mut registered = false;
    let mut hint = String::new();
    let mut turn = 0;
    let mut warned = Millis::default();
    let mut decisions = Decisions::default();
    let outcome = loop {
        if node.stop.is_cancelled() {
            break Ok(());
        }
        let endpoint = if hint.is_empty() {
            let nameservers = node.nameservers();
            turn = (turn + 1) % nameservers.len();
            nameservers[turn].clone()
        } else {
            std::mem::take(&mut hint)
        };
        let ended = tokio::select! {
            () = node.stop.cancelled() => break Ok(()),
            ended = attend(&node, &endpoint, &mut registered, &mut decisions, &leader, &ready) => ended,
        };
        decisions.end(&node).await;
        leader.send_replace(None);
        match ended {
            Ended::Outcast(why) => break Err(why),
            Ended::Elsewhere(to) => hint = to,
            Ended::Unknown => {
                tracing::warn!(
                    nameserver = endpoint,
                    "the nameserver does not know this run of the tablet: registers again"
                );
                registered = false;
                hint = endpoint;
            }
        }
        if Millis::now().since(warned) > WARNS_AGAIN && !*ready.borrow() {
            warned = Millis::now();
            tracing::warn!(
                nameservers = node.nameservers().join(","),
                "waits for a leading nameserver"
            );
        }
        tokio::time::sleep(AGAIN).await;
    };
    proposer.abort();
    // It may be changing files of the directory, which is closed next.
    decisions.end(&node).await;
    outcome
}

async fn connect(endpoint: &str) -> Option<RegistryClient<Channel>> {
    let address = Endpoint::from_shared(format!("http://{endpoint}"))
        .ok()?
        .connect_timeout(CONNECT)
        .tcp_nodelay(true)
        .http2_keep_alive_interval(Duration::from_secs(2))
        .keep_alive_timeout(Duration::from_secs(2));
    let channel = secure::connect(&address).await.ok()?;
    Some(
        RegistryClient::new(channel)
            .max_decoding_message_size(MAX_MESSAGE)
            .max_encoding_message_size(MAX_MESSAGE),
    )
}

/// Talks to one nameserver, as long as it leads.
async fn attend(
    node: &Arc<Node>,
    endpoint: &str,
    registered: &mut bool,
    decisions: &mut Decisions,
    leader: &watch::Sender<Option<Leader>>,
    ready: &watch::Sender<bool>,
) -> Ended {
    let Some(mut client) = connect(endpoint).await else { return Ended::Elsewhere(String::new()) };
    if !*registered {
        match register(node, &mut client).await {
            Ok(()) => *registered = true,
            Err(ended) => return ended,
        }
    }
    match beat(node, &mut client, decisions, leader, ready).await {
        Ok(()) => Ended::Elsewhere(String::new()),
        Err(ended) => ended,
    }
}

/// Registers this run (R14). The list of starts is synced before it is sent; afterwards it is shortened and synced
/// before anything is served.
async fn register(node: &Arc<Node>, client: &mut RegistryClient<Channel>) -> Result<(), Ended> {
    let disk = |e: std::io::Error| {
        Ended::Outcast(Outcast::Refused(format!("cannot write the directory's fences: {e}")))
    };
    set_fences(node, |fences| {
        if fences.starts.last() != Some(&node.incarnation) {
            fences.starts.push(node.incarnation);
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
            // A run that registers again has everything up to there.
            log_end: if fences.log_end.is_start() { node.log.synced() } else { fences.log_end }.0,
            known_index: if Some(decided) > fences.foreign { decided } else { 0 },
            cluster_id: fences.cluster_id.clone(),
            known_term,
        }
    };
    let mut request = tonic::Request::new(request);
    request.set_timeout(SILENCE * 2);
    let reply = client.register(request).await?.into_inner();
    match wire::outcome(reply.status.as_ref()) {
        Ok(()) => {}
        Err(r) if r.code == Code::WrongCluster => {
            return Err(Ended::Outcast(Outcast::WrongCluster(r.text)));
        }
        // A stale registration means that another run has replaced this one, which must not come back (R14).
        Err(r) if matches!(r.code, Code::InvalidParameter | Code::StaleEpoch) => {
            return Err(Ended::Outcast(Outcast::Refused(r.text)));
        }
        Err(_) => return Err(Ended::Elsewhere(reply.leader)),
    }
    // The group has recorded this run at that index: it never decided what the tablet knows of later ones. The term is
    // heard again.
    let is_foreign = reply.index != 0 && reply.index < decided && node.level() >= FOREIGN;
    node.control().known_term = 0;
    set_fences(node, |fences| {
        if is_foreign {
            fences.foreign = Some(decided);
        }
        fences.starts = vec![node.incarnation];
        fences.unclean = false;
        fences.log_end = Position::default();
    })
    .map_err(disk)?;
    let (known, tablet) = (node.tablet(), TabletId(reply.tablet));
    if known == TabletId(0) {
        node.adopt(tablet);
    } else if known != tablet {
        // Its replicas have acted under the other id: only a new run can take another one.
        let text = format!("its id was {known} and is {tablet} now: start it again");
        return Err(Ended::Outcast(Outcast::Refused(text)));
    }
    tracing::info!(tablet = reply.tablet, incarnation = node.incarnation.0, "registered");
    Ok(())
}

async fn beat(
    node: &Arc<Node>,
    client: &mut RegistryClient<Channel>,
    decisions: &mut Decisions,
    leader: &watch::Sender<Option<Leader>>,
    ready: &watch::Sender<bool>,
) -> Result<(), Ended> {
    let (up, requests) = mpsc::channel(4);
    node.shards().for_each(|mut shard| shard.forget_reports());
    say(node, &up);
    let mut answers =
        tokio::time::timeout(SILENCE, client.heartbeat(ReceiverStream::new(requests)))
            .await
            .map_err(|_| Ended::Elsewhere(String::new()))??
            .into_inner();
    // Runs beside the loop, so that heartbeats keep their intervals.
    let mut beats = tokio::task::JoinSet::new();
    beats.spawn(say_regularly(node.clone(), up.clone()));
    let mut timer = tokio::time::interval(node.config.heartbeat);
    timer.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let mut heard = tokio::time::Instant::now();
    let mut out_of_turn = tokio::time::Instant::now();
    let mut definitions = Definitions::default();
    let mut first = Some(Row::default());
    loop {
        tokio::select! {
            () = node.stop.cancelled() => return Ok(()),
            _ = timer.tick() => {
                if !decisions.has_room() {
                    // Nothing is read, so nothing can be heard.
                    heard = tokio::time::Instant::now();
                } else if heard.elapsed() > SILENCE {
                    return Ok(());
                }
            }
            () = due(node, out_of_turn) => {
                say(node, &up);
                out_of_turn = tokio::time::Instant::now() + REPORT;
            }
            answer = answers.next(), if decisions.has_room() => {
                let Some(down) = answer else { return Ok(()) };
                let down = down.inspect_err(complain)?;
                check(&down)?;
                let told = definitions.read(&down).map_err(|e| {
                    tracing::error!(error = %e, "the nameserver's message is invalid");
                    Ended::Elsewhere(String::new())
                })?;
                decisions.add(node, down, told);
                heard = tokio::time::Instant::now();
            }
            done = decisions.next(node) => {
                let down = done?;
                if let Some(row) = &mut first {
                    row.add(&down);
                }
                if !down.more && let Some(Row { partitions, messages, largest }) = first.take() {
                    tracing::info!(partitions, messages, largest, "received the list of its replicas");
                }
                leader.send_if_modified(|l| l.is_none() && { *l = Some(client.clone()); true });
                ready.send_if_modified(|r| !down.more && !std::mem::replace(r, true));
            }
        }
    }
}

async fn say_regularly(node: Arc<Node>, up: mpsc::Sender<pb::HeartbeatUp>) {
    let mut timer = tokio::time::interval(node.config.heartbeat);
    timer.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        timer.tick().await;
        say(&node, &up);
    }
}

/// The first messages of a stream, up to the one that completes the state.
#[derive(Default)]
struct Row {
    partitions: usize,
    messages: usize,
    /// The largest of them, in bytes.
    largest: usize,
}

impl Row {
    fn add(&mut self, down: &pb::HeartbeatDown) {
        self.partitions += down.views.len();
        self.messages += 1;
        self.largest = self.largest.max(down.encoded_len());
    }
}

/// Reports a message that is too large: it will be so the next time, too.
fn complain(status: &tonic::Status) {
    if status.code() == tonic::Code::OutOfRange {
        tracing::error!(
            error = status.message(),
            "the nameserver's state does not fit into one message: upgrade the nameservers, newer versions send it in several"
        );
    }
}

/// Waits until there is something to report and `not_before` has passed.
async fn due(node: &Node, not_before: tokio::time::Instant) {
    // A notification during this wait is kept for the next call.
    tokio::time::sleep_until(not_before).await;
    node.report.notified().await;
}

/// Sends a heartbeat. If the channel is full the nameserver does not read: the timeout ends the stream, and nothing
/// counts as reported.
fn say(node: &Node, up: &mpsc::Sender<pb::HeartbeatUp>) {
    if let Ok(room) = up.try_reserve() {
        room.send(message(node));
    }
}

/// Whether a message continues the stream.
///
/// # Errors
/// The nameserver does not lead, does not know this run, or is of another cluster.
fn check(down: &pb::HeartbeatDown) -> Result<(), Ended> {
    let Some(status) = &down.status else { return Ok(()) };
    match Code::from_number(status.code) {
        Some(Code::Ok) => Ok(()),
        Some(Code::WrongCluster) => Err(Ended::Outcast(Outcast::WrongCluster(status.msg.clone()))),
        // It knows another run, or none.
        Some(Code::StaleEpoch) => Err(Ended::Unknown),
        _ => Err(Ended::Elsewhere(down.hint.clone())),
    }
}

fn message(node: &Node) -> pb::HeartbeatUp {
    // Read before the reports: these show the effect of every decision up to there.
    let known_index = node.control().known_index;
    let reports = report::changed(node);
    let (now, mut slow) = (Millis::now(), BTreeSet::new());
    for shard in node.shards() {
        slow.extend(shard.paces.too_slow(now, &node.config.timing).map(|tablet| tablet.0));
    }
    let control = node.control();
    pb::HeartbeatUp {
        cluster: node.config.cluster.clone(),
        tablet: node.tablet().0,
        incarnation: node.incarnation.0,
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
        ask_lease: !hangs(node),
        level: Level::KNOWN.0,
        wall: wall_ms(),
        short: node.tight.load(Ordering::Relaxed),
        version: version::with_commit(),
        log_synced: node.log.synced().0,
        progress: node.progress(),
        slow: slow.into_iter().collect(),
        load: node.load.load(Ordering::Relaxed),
        threads: u32::try_from(node.config.threads).unwrap_or(u32::MAX),
        known_term: if Some(known_index) > control.fences.foreign { control.known_term } else { 0 },
    }
}

/// Whether the disk hangs. A tablet that cannot make its log durable asks for no lease, so that others take over (R23).
fn hangs(node: &Node) -> bool {
    let since = node.log.syncing_since();
    let hangs = since.is_some_and(|since| Millis::now().since(since) > HANGS);
    if node.hangs.swap(hangs, Ordering::Relaxed) != hangs {
        if hangs {
            tracing::error!(
                "the disk has not finished a sync for {HANGS:?}: asks for no lease; look at the disk"
            );
        } else {
            tracing::info!("the disk syncs again");
        }
    }
    hangs
}

/// Sends the cores' proposals (R7). Without a definite answer the core gets no input, and repeats the proposal.
async fn propose(node: Arc<Node>, mut leader: watch::Receiver<Option<Leader>>) {
    let mut sent = tokio::task::JoinSet::new();
    loop {
        let current = leader.borrow_and_update().clone();
        if let Some(current) = current {
            for mut shard in node.shards() {
                while sent.len() < PROPOSALS
                    && let Some((key, proposal)) = shard.proposals.pop_first()
                {
                    sent.spawn(send_proposal(node.clone(), current.clone(), key, proposal));
                }
            }
        }
        tokio::select! {
            () = node.stop.cancelled() => return,
            () = node.propose.notified() => {}
            Some(_) = sent.join_next(), if !sent.is_empty() => {}
            changed = leader.changed() => {
                if changed.is_err() {
                    return;
                }
                // Requests to the former leader need not be waited for.
                sent.abort_all();
            }
        }
    }
}

async fn send_proposal(node: Arc<Node>, mut leader: Leader, key: PartitionKey, proposal: Proposal) {
    let mut request = tonic::Request::new(pb::ChangeInSyncRequest {
        cluster: node.config.cluster.clone(),
        tid: key.tid.0,
        pid: key.pid.0,
        epoch: proposal.epoch.0,
        expected_version: proposal.expected.0,
        in_sync: proposal.in_sync.iter().map(Into::into).collect(),
        tablet: node.tablet().0,
        incarnation: node.incarnation.0,
    });
    request.set_timeout(SILENCE);
    let Ok(reply) = leader.change_in_sync(request).await else { return };
    let applied = match reply.into_inner().verdict() {
        pb::Verdict::Applied => true,
        pb::Verdict::Rejected => false,
        pb::Verdict::Unknown => return,
    };
    node.act(key, |section| {
        let input =
            Input::Verdict { expected: proposal.expected, in_sync: proposal.in_sync, applied };
        step(section, key, input, &[]);
    });
}

/// Draws a number for this run that no other run has (R14).
#[must_use]
pub fn draw_incarnation() -> Incarnation {
    Incarnation(rand::random::<u64>().max(1))
}
