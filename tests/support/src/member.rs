//! A fake tablet for testing nameservers. It registers, sends heartbeats and applies the responses, but stores no data.
//!
//! [`Tablet`](crate::Tablet) serves clients and never registers. In contrast, this tablet is a client of the
//! nameservers: it becomes a leader as soon as they appoint it, and reports that. It accepts messages of up to 4 MiB,
//! the gRPC default. Killing it drops its runtime, which closes its sockets as a process exit does.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use prost::Message as _;
use stela_proto::common;
use stela_proto::heartbeat as pb;
use stela_proto::heartbeat::registry_client::RegistryClient;
use stela_proto::tablet as tp;
use stela_proto::tablet::tablet_server::{Tablet, TabletServer};
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio_stream::StreamExt;
use tokio_stream::wrappers::ReceiverStream;
use tonic::service::Routes;
use tonic::transport::Channel;
use tonic::{Request, Response, Status};

use crate::{CLUSTER, ClosedPort, serve, until};

/// The time without a response after which the tablet connects to the next nameserver.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);

/// The metadata that a fake tablet has received, and the settings that control its behaviour.
#[derive(Default)]
#[allow(missing_docs)] // the undocumented fields mirror the heartbeat messages
pub struct FakeTabletState {
    cluster: String,
    heartbeat_interval: Duration,
    /// Whether the tablet, as a leader, proposes to add healthy followers back to the in-sync set.
    pub expands_in_sync: bool,
    pub id: u32,
    index: u64,
    term: u64,
    pub controller_epoch: u64,
    pub views: BTreeMap<(u32, u32), common::Partition>,
    pub addresses: BTreeMap<u32, common::TabletAddress>,
    pub dropped: BTreeSet<u32>,
    /// The leases that were granted, each identified by the heartbeat that it answers.
    pub leases: Vec<u64>,
    pub sent: u64,
    /// The nameserver that granted the last lease.
    pub leader: String,
    /// Whether a deposed nameserver sent a message after its successor had. Such messages are ignored (R20).
    saw_deposed_nameserver: bool,
    /// The error message of the last rejected registration.
    pub registration_error: String,
    /// Whether the tablet stops sending and reading while its stream stays open, as if the network dropped its packets.
    pub mute: bool,
    /// Whether the tablet accepts leadership but never starts serving.
    pub stuck: bool,
    /// The partitions whose replica on this tablet has diverged, because the leader lacks entries that are committed
    /// here.
    pub diverged: BTreeSet<(u32, u32)>,
    /// The epoch that the tablet has surrendered, by partition.
    pub surrendered: BTreeMap<(u32, u32), u64>,
    /// The offset and the epoch of the last entry that the tablet reports, by partition.
    pub offsets: BTreeMap<(u32, u32), (u64, u64)>,
    /// The size of the largest message received, in bytes.
    pub largest_message_bytes: usize,
    /// The number of received messages that were continued in a further message.
    pub partial_messages: usize,
    level: u32,
    /// The partitions whose views were received on this stream, with the table definition that the last view carried.
    received_views: BTreeMap<(u32, u32), Option<common::Table>>,
    /// The tables whose definitions were received on this stream.
    received_tables: BTreeSet<u32>,
    reported: BTreeMap<(u32, u32), pb::ReplicaReport>,
}

/// A running fake tablet.
pub struct FakeTablet {
    /// The tablet's address.
    pub endpoint: String,
    /// The tablet's current incarnation.
    pub incarnation: u64,
    /// The tablet's state, which a test may read and change.
    pub state: Arc<Mutex<FakeTabletState>>,
    /// The supported format level that the next incarnation reports. With 0, it reports none.
    pub level: u32,
    nameservers: Vec<String>,
    runtime: Option<Runtime>,
    /// Keeps the port while the tablet is down.
    port: Arc<ClosedPort>,
}

/// The identity that a tablet keeps on its disk.
#[allow(missing_docs)] // the fields mirror the registration request
pub struct Disk {
    pub endpoint: String,
    pub starts: Vec<u64>,
    pub dir_uuid: String,
    pub boot_id: String,
}

impl Disk {
    /// Returns the disk of a tablet at `endpoint` whose previous incarnations are `starts`.
    #[must_use]
    pub fn new(endpoint: &str, starts: Vec<u64>, boot_id: &str) -> Self {
        let dir_uuid = format!("dir of {endpoint}");
        let endpoint = endpoint.to_owned();
        Self { endpoint, starts, dir_uuid, boot_id: boot_id.into() }
    }
}

/// Runs a tablet until the runtime shuts down. Returns its incarnation.
pub fn spawn(
    runtime: &Handle,
    nameservers: &[String],
    listener: std::net::TcpListener,
    disk: Disk,
    state: Arc<Mutex<FakeTabletState>>,
) -> u64 {
    let incarnation = rand::random_range(1..=u64::MAX);
    let service = IdentityService(tp::IdentityReply {
        cluster: state.lock().cluster.clone(),
        tablet: 0,
        incarnation,
        endpoint: disk.endpoint.clone(),
        ..Default::default()
    });

    runtime.spawn(serve(listener, Routes::new(TabletServer::new(service))));
    runtime.spawn(run_connection_loop(nameservers.to_vec(), disk, incarnation, state));
    incarnation
}

impl FakeTablet {
    /// Starts a tablet's first incarnation, on an empty disk.
    #[must_use]
    pub fn start(nameservers: &[String]) -> Self {
        let port = Arc::new(ClosedPort::reserve_for_server());
        let disk = Disk::new(&port.endpoint, Vec::new(), "boot");
        Self::start_on(nameservers, port, disk, 0)
    }

    fn start_on(nameservers: &[String], port: Arc<ClosedPort>, disk: Disk, level: u32) -> Self {
        let mut listener = None;
        until("the previous incarnation has closed its listener", || {
            listener = std::net::TcpListener::bind(&port.endpoint).ok();
            listener.is_some()
        });
        let listener = listener.unwrap();

        let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        let state = FakeTabletState::new(CLUSTER, Duration::from_millis(50), level);
        let state = Arc::new(Mutex::new(state));
        let endpoint = disk.endpoint.clone();
        let incarnation = spawn(runtime.handle(), nameservers, listener, disk, state.clone());
        let nameservers = nameservers.to_vec();
        Self { endpoint, incarnation, state, level, nameservers, runtime: Some(runtime), port }
    }

    /// Simulates `kill -9`. When this returns, the tablet's port refuses connections, like that of an exited process.
    pub fn kill(&mut self) {
        self.runtime.take().expect("the tablet is not running").shutdown_background();
        until("the tablet's port is closed", || {
            std::net::TcpStream::connect(&self.endpoint).is_err()
        });
    }

    /// Starts the next incarnation on the same disk, which records the previous incarnation.
    pub fn restart(&mut self) {
        self.restart_with_boot_id("boot");
    }

    /// Restarts the tablet with a new boot id, as after a power loss.
    pub fn restart_after_power_cut(&mut self) {
        self.restart_with_boot_id("next boot");
    }

    /// Restarts the tablet as a version that supports the given format level.
    pub fn restart_as(&mut self, level: u32) {
        if self.is_running() {
            self.kill();
        }
        self.level = level;
        self.restart();
    }

    fn restart_with_boot_id(&mut self, boot_id: &str) {
        let disk = Disk::new(&self.endpoint, vec![self.incarnation], boot_id);
        *self = Self::start_on(&self.nameservers.clone(), self.port.clone(), disk, self.level);
    }

    /// Returns whether the tablet has not been killed.
    #[must_use]
    pub fn is_running(&self) -> bool {
        self.runtime.is_some()
    }

    /// Returns the tablet id.
    #[must_use]
    pub fn id(&self) -> u32 {
        self.state.lock().id
    }

    /// Returns the number of partitions that this tablet leads.
    #[must_use]
    pub fn led_partition_count(&self) -> usize {
        let state = self.state.lock();
        state.views.values().filter(|view| state.leads(view, self.incarnation)).count()
    }
}

impl Drop for FakeTablet {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
        let saw_deposed = self.state.lock().saw_deposed_nameserver && !std::thread::panicking();
        assert!(!saw_deposed, "{} received a message from a deposed nameserver", self.endpoint);
    }
}

/// Connects to a nameserver. Returns `None` if it is unreachable.
pub async fn connect(endpoint: &str) -> Option<RegistryClient<Channel>> {
    let address = tonic::transport::Endpoint::from_shared(format!("http://{endpoint}")).ok()?;
    Some(RegistryClient::new(
        address.connect_timeout(Duration::from_millis(500)).connect().await.ok()?,
    ))
}

/// Connects to the nameservers in turn, following the leader hints in their replies.
async fn run_connection_loop(
    nameservers: Vec<String>,
    disk: Disk,
    incarnation: u64,
    state: Arc<Mutex<FakeTabletState>>,
) {
    let mut hint = String::new();
    for attempt in 0.. {
        let endpoint = if hint.is_empty() {
            nameservers[attempt % nameservers.len()].clone()
        } else {
            std::mem::take(&mut hint)
        };
        if let Some(mut client) = connect(&endpoint).await {
            hint = exchange_heartbeats(&endpoint, &mut client, &disk, incarnation, &state)
                .await
                .unwrap_or_default();
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Registers if necessary, and exchanges heartbeats with one nameserver until the stream ends or times out. Returns the
/// leader hint, which may be empty.
async fn exchange_heartbeats(
    endpoint: &str,
    client: &mut RegistryClient<Channel>,
    disk: &Disk,
    incarnation: u64,
    state: &Mutex<FakeTabletState>,
) -> Result<String, Status> {
    if let Some(hint) = register_if_needed(client, disk, incarnation, state).await? {
        return Ok(hint);
    }

    // A new stream starts with full reports, and may repeat the views of an earlier one.
    let (sender, requests) = mpsc::channel(4);
    {
        let mut state = state.lock();
        state.reported.clear();
        state.received_views.clear();
        state.received_tables.clear();
    }

    let _ = sender.send(heartbeat(incarnation, state)).await;
    let open_stream = client.heartbeat(ReceiverStream::new(requests));
    let mut responses = tokio::time::timeout(RESPONSE_TIMEOUT, open_stream)
        .await
        .map_err(timeout_status)??
        .into_inner();

    let mut timer = tokio::time::interval(state.lock().heartbeat_interval);
    timer.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let mut last_response = tokio::time::Instant::now();
    let mut proposals = JoinSet::new();
    loop {
        let mute = state.lock().mute;
        tokio::select! {
            _ = timer.tick() => {
                if mute {
                    last_response = tokio::time::Instant::now();
                    continue;
                }
                if last_response.elapsed() > RESPONSE_TIMEOUT {
                    return Ok(String::new());
                }
                // If the channel is full, the reports are sent with the next heartbeat.
                if let Ok(permit) = sender.try_reserve() {
                    permit.send(heartbeat(incarnation, state));
                }
                propose_in_sync_changes(client, incarnation, state, &mut proposals);
            }
            response = responses.next(), if !mute => {
                let Some(down) = response else { return Ok(String::new()) };
                let down = down?;
                if down.status.as_ref().is_some_and(|status| status.code != 0) {
                    return Ok(down.hint);
                }
                last_response = tokio::time::Instant::now();
                state.lock().apply_response(endpoint, down);
            }
        }
    }
}

/// Registers the tablet unless it has an id. Returns the leader hint if the nameserver rejects the registration.
async fn register_if_needed(
    client: &mut RegistryClient<Channel>,
    disk: &Disk,
    incarnation: u64,
    state: &Mutex<FakeTabletState>,
) -> Result<Option<String>, Status> {
    if state.lock().id != 0 {
        return Ok(None);
    }

    let level = state.lock().level;
    let cluster = state.lock().cluster.clone();
    let request = pb::RegisterRequest { level, cluster, ..registration(disk, incarnation) };
    let reply = tokio::time::timeout(RESPONSE_TIMEOUT * 2, client.register(request));
    let reply = reply.await.map_err(timeout_status)??.into_inner();

    if let Some(status) = reply.status.filter(|status| status.code != 0) {
        state.lock().registration_error = status.msg;
        return Ok(Some(reply.leader));
    }
    state.lock().id = reply.tablet;
    Ok(None)
}

/// Proposes to add healthy followers to the in-sync sets, unless earlier proposals are still in flight.
fn propose_in_sync_changes(
    client: &RegistryClient<Channel>,
    incarnation: u64,
    state: &Mutex<FakeTabletState>,
    proposals: &mut JoinSet<bool>,
) {
    while proposals.try_join_next().is_some() {}
    if !proposals.is_empty() {
        return;
    }

    for change in state.lock().in_sync_proposals(incarnation) {
        let mut client = client.clone();
        let mut request = Request::new(change);
        request.set_timeout(RESPONSE_TIMEOUT);
        proposals.spawn(async move { client.change_in_sync(request).await.is_ok() });
    }
}

fn timeout_status(_: tokio::time::error::Elapsed) -> Status {
    Status::deadline_exceeded("the nameserver did not respond in time")
}

/// Builds the registration request of an incarnation.
#[must_use]
pub fn registration(disk: &Disk, incarnation: u64) -> pb::RegisterRequest {
    pb::RegisterRequest {
        cluster: CLUSTER.into(),
        endpoint: disk.endpoint.clone(),
        starts: disk.starts.iter().copied().chain([incarnation]).collect(),
        dir_uuid: disk.dir_uuid.clone(),
        boot_id: disk.boot_id.clone(),
        clean: false,
        inventory: Vec::new(),
        ..Default::default()
    }
}

fn heartbeat(incarnation: u64, state: &Mutex<FakeTabletState>) -> pb::HeartbeatUp {
    let mut state = state.lock();
    state.sent += 1;
    pb::HeartbeatUp {
        cluster: state.cluster.clone(),
        tablet: state.id,
        incarnation,
        sent: state.sent,
        known_index: state.index,
        reports: state.changed_reports(incarnation),
        removed: Vec::new(),
        dropped: state.dropped.iter().copied().collect(),
        ask_lease: true,
        level: state.level,
        wall: 0,
        short: false,
        version: "1.2+a".into(),
        log_synced: 0,
        progress: 0,
        slow: Vec::new(),
        load: 0,
        threads: 0,
        known_term: state.term,
        ..Default::default()
    }
}

impl FakeTabletState {
    /// Creates an empty state. `level` is the supported format level that the tablet reports; with 0, it reports none.
    #[must_use]
    pub fn new(cluster: &str, heartbeat_interval: Duration, level: u32) -> Self {
        Self { cluster: cluster.into(), heartbeat_interval, level, ..Self::default() }
    }

    fn apply_response(&mut self, from: &str, down: pb::HeartbeatDown) {
        if down.controller_epoch < self.controller_epoch {
            self.saw_deposed_nameserver = true;
            return;
        }

        self.largest_message_bytes = self.largest_message_bytes.max(down.encoded_len());
        self.partial_messages += usize::from(down.more);
        self.received_tables.extend(down.tables.iter().map(|table| table.tid));

        // From format level 2 on, table definitions are sent separately from the views.
        let supports_split = self.level >= 2;
        assert!(
            supports_split || !down.more && down.tables.is_empty(),
            "a tablet below level 2 got a split response"
        );
        for view in &down.views {
            let tid = view.partition.as_ref().unwrap().tid;
            assert_eq!(view.table.is_none(), supports_split);
            assert!(
                !supports_split || self.received_tables.contains(&tid),
                "missing definition of table {tid}"
            );
        }

        self.controller_epoch = down.controller_epoch;
        self.addresses.extend(down.tablets.into_iter().map(|address| (address.id, address)));
        for view in down.views {
            self.apply_view(view);
        }
        for drop in down.drops {
            self.views.retain(|(tid, _), _| *tid != drop.tid);
            self.dropped.insert(drop.tid);
        }
        for drain in down.drains.iter().filter(|_| !self.stuck) {
            self.surrendered.insert((drain.tid, drain.pid), drain.epoch);
        }

        // Only the last message of a response advances the index or grants a lease.
        assert!(down.index >= self.index);
        if down.more {
            assert_eq!(down.lease_sent, 0, "a lease was granted before the response was complete");
            return;
        }
        self.index = down.index;
        self.term = down.term;
        if down.lease_sent != 0 {
            assert!(down.lease_sent <= self.sent && down.lease_ms > 0);
            self.leases.push(down.lease_sent);
            self.leader = from.to_owned();
        }
    }

    /// Stores a view, which must be neither outdated nor redundant.
    fn apply_view(&mut self, pb::PartitionView { partition, table }: pb::PartitionView) {
        let view = partition.unwrap();
        let key = (view.tid, view.pid);
        let before = self.views.insert(key, view.clone()).map(|previous| previous.version);
        assert!(
            before.is_none_or(|previous| previous <= view.version),
            "received an outdated view: {view:?}"
        );

        // At the first format level, a changed table definition is delivered by sending the views again.
        let has_news = self.received_views.insert(key, table.clone()) != Some(table);
        assert!(
            has_news || before < Some(view.version),
            "received a view twice on one stream: {view:?}"
        );
    }

    fn leads(&self, view: &common::Partition, incarnation: u64) -> bool {
        view.leader == self.id && view.leader_incarnation == incarnation
    }

    /// Returns the proposals to add healthy followers back to the in-sync set.
    fn in_sync_proposals(&self, incarnation: u64) -> Vec<pb::ChangeInSyncRequest> {
        let led = self
            .views
            .values()
            .filter(|view| self.expands_in_sync && self.leads(view, incarnation));

        let change = |view: &common::Partition| {
            let is_in_sync = |id: &u32| view.in_sync.iter().any(|member| member.tablet == *id);
            let others = view.replicas.iter().filter(|id| !is_in_sync(id));
            let healthy =
                others.filter_map(|id| self.addresses.get(id).filter(|address| address.healthy));
            let member = |address: &common::TabletAddress| common::Member {
                tablet: address.id,
                incarnation: address.incarnation,
                untrusted: false,
            };
            let in_sync: Vec<_> = view.in_sync.iter().copied().chain(healthy.map(member)).collect();

            (in_sync.len() > view.in_sync.len()).then(|| pb::ChangeInSyncRequest {
                cluster: self.cluster.clone(),
                tid: view.tid,
                pid: view.pid,
                epoch: view.epoch,
                expected_version: view.version,
                in_sync,
                tablet: self.id,
                incarnation,
                ..Default::default()
            })
        };
        led.filter_map(change).collect()
    }

    /// Returns the replica reports that have changed since they were last sent.
    fn changed_reports(&mut self, incarnation: u64) -> Vec<pb::ReplicaReport> {
        let mut reports = Vec::new();
        for (key, view) in &self.views {
            let leads = self.leads(view, incarnation);
            let surrendered = self.surrendered.get(key).copied().filter(|_| leads);
            let surrendered = surrendered.filter(|epoch| *epoch == view.epoch).unwrap_or(0);
            let serves = leads && !self.stuck && surrendered == 0;
            let diverged = self.diverged.contains(key) && !leads;
            let (offset, last_epoch) = self.offsets.get(key).copied().unwrap_or_default();

            let report = pb::ReplicaReport {
                tid: key.0,
                pid: key.1,
                epoch: view.epoch,
                serving: serves,
                surrendered,
                quarantined: diverged,
                set_aside: diverged,
                leading: leads,
                offset,
                commit: offset,
                record_cnt: offset,
                last_epoch,
                epoch_start: serves.then_some(offset),
                ..Default::default()
            };

            if self.reported.insert(*key, report) != Some(report) {
                reports.push(report);
            }
        }
        reports
    }
}

/// The tablet's gRPC service, which only answers identity requests.
struct IdentityService(tp::IdentityReply);

#[tonic::async_trait]
impl Tablet for IdentityService {
    async fn identity(
        &self,
        _: Request<tp::IdentityRequest>,
    ) -> Result<Response<tp::IdentityReply>, Status> {
        Ok(Response::new(self.0.clone()))
    }
}
