//! A tablet as the nameservers see one: it registers, sends heartbeats, applies the answers, and holds no data.
//!
//! [`Tablet`](crate::Tablet) answers clients and never registers. This one is a client of the nameservers: it leads as
//! soon as they say so, and reports it. It accepts messages of up to 4 MiB, the default of gRPC. A kill drops its runtime,
//! which closes its sockets as the end of a process does.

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
use tokio_stream::wrappers::{ReceiverStream, TcpListenerStream};
use tonic::transport::Channel;
use tonic::{Request, Response, Status};

use crate::{CLUSTER, until};

/// After this silence of a nameserver a tablet connects to the next one.
const SILENCE: Duration = Duration::from_secs(1);

/// What a tablet has received, and how it behaves.
#[derive(Default)]
#[allow(missing_docs)] // what a nameserver has told it
pub struct Known {
    cluster: String,
    beat: Duration,
    /// As a leader, proposes to add healthy followers to the in-sync set again.
    pub heals: bool,
    pub id: u32,
    index: u64,
    term: u64,
    pub controller: u64,
    pub views: BTreeMap<(u32, u32), common::Partition>,
    pub addresses: BTreeMap<u32, common::TabletAddress>,
    pub dropped: BTreeSet<u32>,
    /// Leases, by the heartbeat that they answer.
    pub leases: Vec<u64>,
    pub sent: u64,
    /// The nameserver that granted the last lease.
    pub leader: String,
    /// A nameserver has sent something after another one had taken over: that is ignored (R20).
    deposed: bool,
    /// Why it was not registered, the last time.
    pub refused: String,
    /// Sends and reads nothing, with an open stream, like behind a network that drops its packets.
    pub mute: bool,
    /// Leads, but never begins to serve.
    pub stuck: bool,
    /// Partitions whose leader lacks what is committed here.
    pub set_aside: BTreeSet<(u32, u32)>,
    /// The epochs that it has surrendered.
    pub surrendered: BTreeMap<(u32, u32), u64>,
    /// Figures to report, by partition: offset and the epoch of the last entry.
    pub offsets: BTreeMap<(u32, u32), (u64, u64)>,
    /// The size of the largest message that it received, in bytes, and the number of messages that others followed.
    pub largest: usize,
    pub parts: usize,
    level: u32,
    /// The partitions that it received on this stream.
    told: BTreeSet<(u32, u32)>,
    /// The tables whose definition it received on this stream.
    defined: BTreeSet<u32>,
    reported: BTreeMap<(u32, u32), pb::ReplicaReport>,
}

/// A running tablet.
pub struct FakeTablet {
    /// Its address.
    pub endpoint: String,
    /// The number of its run.
    pub run: u64,
    /// What it knows.
    pub known: Arc<Mutex<Known>>,
    /// The format level that its next run says that it knows; 0: it says none.
    pub level: u32,
    nameservers: Vec<String>,
    runtime: Option<Runtime>,
}

/// What a tablet keeps on its disk.
#[allow(missing_docs)] // as in its registration
pub struct Disk {
    pub endpoint: String,
    pub starts: Vec<u64>,
    pub dir_uuid: String,
    pub boot_id: String,
}

impl Disk {
    /// That of a tablet at this address after the runs `starts`.
    #[must_use]
    pub fn of(endpoint: &str, starts: Vec<u64>, boot_id: &str) -> Self {
        let (dir_uuid, endpoint) = (format!("dir of {endpoint}"), endpoint.to_owned());
        Self { endpoint, starts, dir_uuid, boot_id: boot_id.into() }
    }
}

/// Lets a tablet run until the runtime ends. Returns the number of its run.
pub fn spawn(
    runtime: &Handle,
    nameservers: &[String],
    listener: std::net::TcpListener,
    disk: Disk,
    known: Arc<Mutex<Known>>,
) -> u64 {
    let run = rand::random_range(1..=u64::MAX);
    listener.set_nonblocking(true).unwrap();
    let port = Port(tp::IdentityReply {
        cluster: known.lock().cluster.clone(),
        tablet: 0,
        incarnation: run,
        endpoint: disk.endpoint.clone(),
        ..Default::default()
    });
    runtime.spawn(async move {
        let listener = tokio::net::TcpListener::from_std(listener).unwrap();
        tonic::transport::Server::builder()
            .add_service(TabletServer::new(port))
            .serve_with_incoming(TcpListenerStream::new(listener))
            .await
    });
    runtime.spawn(live(nameservers.to_vec(), disk, run, known));
    run
}

impl FakeTablet {
    /// The first run on an empty disk.
    #[must_use]
    pub fn start(nameservers: &[String]) -> Self {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let endpoint = listener.local_addr().unwrap().to_string();
        Self::on(nameservers, listener, Disk::of(&endpoint, Vec::new(), "boot"), 0)
    }

    fn on(nameservers: &[String], listener: std::net::TcpListener, disk: Disk, level: u32) -> Self {
        let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        let known = Known::new(CLUSTER, Duration::from_millis(50), level);
        let known = Arc::new(Mutex::new(known));
        let endpoint = disk.endpoint.clone();
        let run = spawn(runtime.handle(), nameservers, listener, disk, known.clone());
        let nameservers = nameservers.to_vec();
        Self { endpoint, run, known, level, nameservers, runtime: Some(runtime) }
    }

    /// kill -9: when it returns, its port refuses, as that of a process does which has ended.
    pub fn kill(&mut self) {
        self.runtime.take().expect("it does not run").shutdown_background();
        until("its port is closed", || std::net::TcpStream::connect(&self.endpoint).is_err());
    }

    /// The next run, on the same disk, which knows the last one.
    pub fn restart(&mut self) {
        self.restart_in("boot");
    }

    /// The same, after its machine lost power.
    pub fn restart_after_power_cut(&mut self) {
        self.restart_in("next boot");
    }

    /// The next run, of a version that knows that format level.
    pub fn restart_as(&mut self, level: u32) {
        if self.runtime.is_some() {
            self.kill();
        }
        self.level = level;
        self.restart();
    }

    fn restart_in(&mut self, boot_id: &str) {
        let listener = loop {
            match std::net::TcpListener::bind(&self.endpoint) {
                Ok(listener) => break listener,
                Err(_) => std::thread::sleep(Duration::from_millis(5)), // the killed one still holds the port
            }
        };
        let disk = Disk::of(&self.endpoint, vec![self.run], boot_id);
        *self = Self::on(&self.nameservers.clone(), listener, disk, self.level);
    }

    /// Its number.
    #[must_use]
    pub fn id(&self) -> u32 {
        self.known.lock().id
    }

    /// How many partitions it leads.
    #[must_use]
    pub fn leads(&self) -> usize {
        let known = self.known.lock();
        known.views.values().filter(|view| known.leads(view, self.run)).count()
    }
}

impl Drop for FakeTablet {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
        let heard = self.known.lock().deposed && !std::thread::panicking();
        assert!(!heard, "{} has heard a deposed nameserver", self.endpoint);
    }
}

/// A client of a nameserver; `None`: it does not answer.
pub async fn connect(endpoint: &str) -> Option<RegistryClient<Channel>> {
    let address = tonic::transport::Endpoint::from_shared(format!("http://{endpoint}")).ok()?;
    Some(RegistryClient::new(
        address.connect_timeout(Duration::from_millis(500)).connect().await.ok()?,
    ))
}

/// Connects to one nameserver after the other, as their replies direct it.
async fn live(nameservers: Vec<String>, disk: Disk, run: u64, known: Arc<Mutex<Known>>) {
    let mut hint = String::new();
    for turn in 0.. {
        let endpoint = if hint.is_empty() {
            nameservers[turn % nameservers.len()].clone()
        } else {
            std::mem::take(&mut hint)
        };
        if let Some(mut client) = connect(&endpoint).await {
            hint = attend(&endpoint, &mut client, &disk, run, &known).await.unwrap_or_default();
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

async fn attend(
    endpoint: &str,
    client: &mut RegistryClient<Channel>,
    disk: &Disk,
    run: u64,
    known: &Mutex<Known>,
) -> Result<String, Status> {
    if known.lock().id == 0 {
        let level = known.lock().level;
        let cluster = known.lock().cluster.clone();
        let request = pb::RegisterRequest { level, cluster, ..registration(disk, run) };
        let reply = tokio::time::timeout(SILENCE * 2, client.register(request));
        let reply = reply.await.map_err(silent)??.into_inner();
        if let Some(status) = reply.status.filter(|s| s.code != 0) {
            known.lock().refused = status.msg;
            return Ok(reply.leader);
        }
        known.lock().id = reply.tablet;
    }
    let (up, requests) = mpsc::channel(4);
    {
        let mut known = known.lock();
        known.reported.clear();
        known.told.clear();
        known.defined.clear();
    }
    let _ = up.send(heartbeat(run, known)).await;
    let opens = client.heartbeat(ReceiverStream::new(requests));
    let mut answers = tokio::time::timeout(SILENCE, opens).await.map_err(silent)??.into_inner();
    let mut timer = tokio::time::interval(known.lock().beat);
    timer.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let (mut heard, mut proposals) = (tokio::time::Instant::now(), JoinSet::new());
    loop {
        let mute = known.lock().mute;
        tokio::select! {
            _ = timer.tick() => {
                if mute {
                    heard = tokio::time::Instant::now();
                    continue;
                }
                if heard.elapsed() > SILENCE {
                    return Ok(String::new());
                }
                // What does not fit into the channel is sent next time.
                if let Ok(room) = up.try_reserve() {
                    room.send(heartbeat(run, known));
                }
                while proposals.try_join_next().is_some() {}
                if proposals.is_empty() {
                    for change in known.lock().changes(run) {
                        let (mut client, mut request) = (client.clone(), Request::new(change));
                        request.set_timeout(SILENCE);
                        proposals.spawn(async move { client.change_in_sync(request).await.is_ok() });
                    }
                }
            }
            answer = answers.next(), if !mute => {
                let Some(down) = answer else { return Ok(String::new()) };
                let down = down?;
                if down.status.as_ref().is_some_and(|s| s.code != 0) {
                    return Ok(down.hint);
                }
                heard = tokio::time::Instant::now();
                known.lock().take(endpoint, down);
            }
        }
    }
}

fn silent(_: tokio::time::error::Elapsed) -> Status {
    Status::deadline_exceeded("the nameserver is silent")
}

/// The registration of a run.
#[must_use]
pub fn registration(disk: &Disk, run: u64) -> pb::RegisterRequest {
    pb::RegisterRequest {
        cluster: CLUSTER.into(),
        endpoint: disk.endpoint.clone(),
        starts: disk.starts.iter().copied().chain([run]).collect(),
        dir_uuid: disk.dir_uuid.clone(),
        boot_id: disk.boot_id.clone(),
        clean: false,
        inventory: Vec::new(),
        ..Default::default()
    }
}

fn heartbeat(run: u64, known: &Mutex<Known>) -> pb::HeartbeatUp {
    let mut known = known.lock();
    known.sent += 1;
    pb::HeartbeatUp {
        cluster: known.cluster.clone(),
        tablet: known.id,
        incarnation: run,
        sent: known.sent,
        known_index: known.index,
        reports: known.reports(run),
        removed: Vec::new(),
        dropped: known.dropped.iter().copied().collect(),
        ask_lease: true,
        level: known.level,
        wall: 0,
        short: false,
        version: "1.2+a".into(),
        log_synced: 0,
        progress: 0,
        slow: Vec::new(),
        load: 0,
        threads: 0,
        known_term: known.term,
    }
}

impl Known {
    /// Nothing yet. `beat` is the time between heartbeats, `level` the format level that it says it knows; 0: it says none.
    #[must_use]
    pub fn new(cluster: &str, beat: Duration, level: u32) -> Self {
        Self { cluster: cluster.into(), beat, level, ..Self::default() }
    }

    fn take(&mut self, from: &str, down: pb::HeartbeatDown) {
        if down.controller_epoch < self.controller {
            self.deposed = true;
            return;
        }
        self.largest = self.largest.max(down.encoded_len());
        self.parts += usize::from(down.more);
        self.defined.extend(down.tables.iter().map(|t| t.tid));
        let in_parts = self.level >= 2;
        assert!(in_parts || !down.more && down.tables.is_empty(), "it does not know of parts");
        for view in &down.views {
            let tid = view.partition.as_ref().unwrap().tid;
            assert_eq!(view.table.is_none(), in_parts);
            assert!(!in_parts || self.defined.contains(&tid), "a table that was not told: {tid}");
        }
        self.controller = down.controller_epoch;
        self.addresses.extend(down.tablets.into_iter().map(|t| (t.id, t)));
        for view in down.views.into_iter().filter_map(|v| v.partition) {
            let key = (view.tid, view.pid);
            let before = self.views.insert(key, view.clone()).map(|b| b.version);
            assert!(before.is_none_or(|b| b <= view.version), "told of an earlier time: {view:?}");
            assert!(
                self.told.insert(key) || before < Some(view.version),
                "told twice on one stream: {view:?}"
            );
        }
        for drop in down.drops {
            self.views.retain(|(tid, _), _| *tid != drop.tid);
            self.dropped.insert(drop.tid);
        }
        for drain in down.drains.iter().filter(|_| !self.stuck) {
            self.surrendered.insert((drain.tid, drain.pid), drain.epoch);
        }
        assert!(down.index >= self.index);
        if down.more {
            assert_eq!(down.lease_sent, 0, "it has not been told all");
            return;
        }
        (self.index, self.term) = (down.index, down.term);
        if down.lease_sent != 0 {
            assert!(down.lease_sent <= self.sent && down.lease_ms > 0);
            self.leases.push(down.lease_sent);
            self.leader = from.to_owned();
        }
    }

    fn leads(&self, view: &common::Partition, run: u64) -> bool {
        view.leader == self.id && view.leader_incarnation == run
    }

    /// Proposals to add healthy followers to the in-sync set again.
    fn changes(&self, run: u64) -> Vec<pb::ChangeInSyncRequest> {
        let led = self.views.values().filter(|view| self.heals && self.leads(view, run));
        let change = |view: &common::Partition| {
            let is_in = |id: &u32| view.in_sync.iter().any(|m| m.tablet == *id);
            let others = view.replicas.iter().filter(|id| !is_in(id));
            let healthy = others.filter_map(|id| self.addresses.get(id).filter(|t| t.healthy));
            let member = |t: &common::TabletAddress| common::Member {
                tablet: t.id,
                incarnation: t.incarnation,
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
                incarnation: run,
            })
        };
        led.filter_map(change).collect()
    }

    /// Those that differ from the last ones.
    fn reports(&mut self, run: u64) -> Vec<pb::ReplicaReport> {
        let mut reports = Vec::new();
        for (key, view) in &self.views {
            let leads = self.leads(view, run);
            let surrendered = self.surrendered.get(key).copied().filter(|_| leads);
            let surrendered = surrendered.filter(|epoch| *epoch == view.epoch).unwrap_or(0);
            let serves = leads && !self.stuck && surrendered == 0;
            let set_aside = self.set_aside.contains(key) && !leads;
            let (offset, last_epoch) = self.offsets.get(key).copied().unwrap_or_default();
            let report = pb::ReplicaReport {
                tid: key.0,
                pid: key.1,
                epoch: view.epoch,
                serving: serves,
                surrendered,
                quarantined: set_aside,
                set_aside,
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

/// Its port: it says which tablet it is, and nothing else.
struct Port(tp::IdentityReply);

#[tonic::async_trait]
impl Tablet for Port {
    async fn identity(
        &self,
        _: Request<tp::IdentityRequest>,
    ) -> Result<Response<tp::IdentityReply>, Status> {
        Ok(Response::new(self.0.clone()))
    }
}
