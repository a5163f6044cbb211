//! Connects a simulated tablet process to the real nameservers. Like `stela-tablet`, it searches for the leader,
//! registers, streams heartbeats and sends proposals, with the same timeouts. It also answers the nameservers' probes.

use std::convert::Infallible;
use std::future::{Ready, ready};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::StreamExt as _;
use parking_lot::Mutex;
use stela_client::secure::{self, Channel};
use stela_common::guard::Guard;
use stela_common::listen::{self, Connection, ServerOptions};
use stela_meta_state::command::{ChangeInSync, Register};
use stela_proto::heartbeat as pb;
use stela_proto::heartbeat::registry_client::RegistryClient;
use stela_proto::tablet::{IdentityReply, IdentityRequest};
use stela_sim::replication::external::{Reply, Request};
use stela_types::code::Code;
use stela_types::ids::Incarnation;
use stela_types::level::Level;
use stela_types::wire;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::body::Body;
use tonic::codegen::{BoxFuture, Service, http};
use tonic::server::{Grpc, NamedService, UnaryService};
use tonic::service::Routes;
use tonic::transport::Endpoint;

use crate::nameserver::CLUSTER;
use crate::network::Host;
use crate::process::Process;
use crate::socket;

const CONNECT_TIMEOUT: Duration = Duration::from_millis(400);
const SILENCE_TIMEOUT: Duration = Duration::from_secs(1);
const RECONNECT_DELAY: Duration = Duration::from_millis(50);

/// The network side of one tablet process.
pub struct Tablet {
    pub process: Process,
    pub incarnation: Incarnation,
    /// The boot of the machine during which the process has started.
    pub boot: u64,
    registration: watch::Sender<Option<Register>>,
    requests: mpsc::UnboundedSender<Request>,
    replies: Arc<Mutex<Vec<Reply>>>,
}

impl Tablet {
    /// Starts the tasks of a process that has stored the decisions up to `known_index`.
    pub fn start(
        host: Host,
        incarnation: Incarnation,
        boot: u64,
        nameservers: usize,
        known_index: u64,
    ) -> Self {
        let registration = watch::Sender::new(None);
        let (requests, pending_requests) = mpsc::unbounded_channel();
        let replies: Arc<Mutex<Vec<Reply>>> = Arc::default();
        let identity = Arc::new(Mutex::new(IdentityReply {
            cluster: CLUSTER.into(),
            incarnation: incarnation.0,
            known_index,
            ..Default::default()
        }));
        let client = Client {
            nameservers: (0..nameservers).map(|index| Host(index).endpoint()).collect(),
            registration: registration.subscribe(),
            requests: pending_requests,
            replies: replies.clone(),
            is_registered: false,
            last_heartbeat: None,
            identity: identity.clone(),
        };

        let process = Process::new(host);
        process.spawn(client.run());
        process.spawn(answer_probes(identity));
        Self { process, incarnation, boot, registration, requests, replies }
    }

    pub fn send(&self, request: Request) {
        match request {
            Request::Register(register) => drop(self.registration.send_replace(Some(register))),
            other => self.requests.send(other).expect("the client runs as long as its process"),
        }
    }

    pub fn take_replies(&self) -> Vec<Reply> {
        std::mem::take(&mut self.replies.lock())
    }
}

struct Client {
    nameservers: Vec<String>,
    registration: watch::Receiver<Option<Register>>,
    requests: mpsc::UnboundedReceiver<Request>,
    replies: Arc<Mutex<Vec<Reply>>>,
    is_registered: bool,
    last_heartbeat: Option<pb::HeartbeatUp>,
    /// What the tablet tells probes about itself.
    identity: Arc<Mutex<IdentityReply>>,
}

impl Client {
    async fn run(mut self) {
        let mut hint = None;
        let mut nameservers = self.nameservers.clone().into_iter().cycle();
        loop {
            let endpoint = hint.or_else(|| nameservers.next()).expect("a cycle does not end");
            hint = self.run_session(&endpoint).await.filter(|hint| !hint.is_empty());
            tokio::time::sleep(RECONNECT_DELAY).await;
        }
    }

    /// Talks to one nameserver for as long as it leads. Returns the nameserver to try next, if one is known.
    async fn run_session(&mut self, endpoint: &str) -> Option<String> {
        let address = Endpoint::from_shared(format!("http://{endpoint}")).ok()?;
        let channel = secure::connect(&address.connect_timeout(CONNECT_TIMEOUT)).await.ok()?;
        let mut registry = RegistryClient::new(channel);

        if !self.is_registered {
            let call = registry.register(self.registration().await);
            let reply = secure::timeout(endpoint, SILENCE_TIMEOUT * 2, call).await.ok()?.ok()?;
            let reply = reply.into_inner();
            if let Err(refusal) = wire::outcome(reply.status.as_ref()) {
                if matches!(refusal.code, Code::InvalidParameter | Code::StaleEpoch) {
                    self.replies.lock().push(Reply::Rejected);
                }
                return Some(reply.leader);
            }
            self.is_registered = true;
            self.identity.lock().known_term = 0;
            self.replies.lock().push(Reply::Registered);
        }

        self.exchange_heartbeats(endpoint, registry).await
    }

    async fn registration(&mut self) -> pb::RegisterRequest {
        let register = self.registration.wait_for(Option::is_some).await.ok();
        let register = register.and_then(|register| register.clone()).expect("the tablet runs");
        let identity = self.identity.lock();
        pb::RegisterRequest {
            cluster: CLUSTER.into(),
            endpoint: register.endpoint,
            starts: register.starts.iter().map(|incarnation| incarnation.0).collect(),
            dir_uuid: register.dir_uuid,
            boot_id: register.boot_id,
            clean: register.clean,
            level: Level::KNOWN.0,
            known_index: identity.known_index,
            known_term: identity.known_term,
            ..Default::default()
        }
    }

    async fn exchange_heartbeats(
        &mut self,
        endpoint: &str,
        mut registry: RegistryClient<Channel>,
    ) -> Option<String> {
        let (heartbeats, outgoing) = mpsc::unbounded_channel();
        heartbeats.send(self.latest_heartbeat().await).ok()?;
        let call = registry.heartbeat(UnboundedReceiverStream::new(outgoing));
        let opened = secure::timeout(endpoint, SILENCE_TIMEOUT, call).await.ok()?.ok()?;
        let mut updates = opened.into_inner();

        let mut proposals = JoinSet::new();
        let mut silent_at = tokio::time::Instant::now() + SILENCE_TIMEOUT;
        loop {
            tokio::select! {
                () = tokio::time::sleep_until(silent_at) => return None,
                request = self.requests.recv() => match request? {
                    Request::Heartbeat(heartbeat) => {
                        self.last_heartbeat = Some(*heartbeat);
                        heartbeats.send(self.heartbeat()?).ok()?;
                    }
                    Request::Propose(change) => {
                        proposals.spawn(propose(registry.clone(), change, self.replies.clone()));
                    }
                    Request::Reconnect | Request::Register(_) => return None,
                },
                update = updates.message() => {
                    let update = update.ok()??;
                    if let Err(refusal) = wire::outcome(update.status.as_ref()) {
                        self.is_registered &= refusal.code != Code::StaleEpoch;
                        return Some(update.hint);
                    }
                    silent_at = tokio::time::Instant::now() + SILENCE_TIMEOUT;
                    self.receive(update);
                }
            }
        }
    }

    /// Returns the first heartbeat of a stream. Proposals that have waited for a leader are dropped, and the replicas
    /// repeat them.
    async fn latest_heartbeat(&mut self) -> pb::HeartbeatUp {
        loop {
            if self.requests.is_empty()
                && let Some(heartbeat) = self.heartbeat()
            {
                return heartbeat;
            }
            if let Some(Request::Heartbeat(heartbeat)) = self.requests.recv().await {
                self.last_heartbeat = Some(*heartbeat);
            }
        }
    }

    fn heartbeat(&self) -> Option<pb::HeartbeatUp> {
        let heartbeat = self.last_heartbeat.clone()?;
        Some(pb::HeartbeatUp {
            cluster: CLUSTER.into(),
            known_term: self.identity.lock().known_term,
            ..heartbeat
        })
    }

    fn receive(&mut self, update: pb::HeartbeatDown) {
        let mut identity = self.identity.lock();
        identity.cluster_id.clone_from(&update.cluster_id);
        if update.index >= identity.known_index {
            identity.known_index = update.index;
            identity.known_term = update.term;
        }
        self.replies.lock().push(Reply::Update(Box::new(update)));
    }
}

async fn propose(
    mut registry: RegistryClient<Channel>,
    change: ChangeInSync,
    replies: Arc<Mutex<Vec<Reply>>>,
) {
    let mut request = tonic::Request::new(pb::ChangeInSyncRequest {
        cluster: CLUSTER.into(),
        tid: change.key.tid.0,
        pid: change.key.pid.0,
        epoch: change.epoch.0,
        expected_version: change.expected.0,
        in_sync: change.in_sync.iter().map(Into::into).collect(),
        tablet: change.by.0,
        incarnation: change.by_incarnation.0,
        revoked: change.eligibility.revoked.iter().map(|tablet| tablet.0).collect(),
        commit_limit: change.eligibility.commit_limit.map(Into::into),
        batched: Vec::new(),
    });
    request.set_timeout(SILENCE_TIMEOUT);

    let Ok(reply) = registry.change_in_sync(request).await else { return };
    let verdict = reply.into_inner().verdict();
    if verdict != pb::Verdict::Unknown {
        replies.lock().push(Reply::Verdict(change, verdict == pb::Verdict::Applied));
    }
}

async fn answer_probes(identity: Arc<Mutex<IdentityReply>>) {
    let guard = Guard::default();
    let connections = socket::listen().map(move |wire| Ok(Connection::simulated(wire, &guard)));
    let options = ServerOptions {
        idle_timeout: Duration::from_secs(30),
        ping_timeout: Duration::from_secs(5),
        large_windows: false,
    };

    let routes = Routes::new(TabletService(identity));
    let served = listen::serve(connections, routes, options, std::future::pending()).await;
    served.expect("the port stays open");
}

/// The tablet's gRPC service, of which the simulated nameservers call only `Identity`.
#[derive(Clone)]
struct TabletService(Arc<Mutex<IdentityReply>>);

impl NamedService for TabletService {
    const NAME: &str = "stela.tablet.Tablet";
}

impl Service<http::Request<Body>> for TabletService {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<Self::Response, Infallible>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        assert_eq!(request.uri().path(), "/stela.tablet.Tablet/Identity");
        let method = IdentityMethod(self.0.lock().clone());
        Box::pin(async move {
            Ok(Grpc::new(tonic_prost::ProstCodec::default()).unary(method, request).await)
        })
    }
}

struct IdentityMethod(IdentityReply);

impl UnaryService<IdentityRequest> for IdentityMethod {
    type Response = IdentityReply;
    type Future = Ready<Result<tonic::Response<IdentityReply>, tonic::Status>>;

    fn call(&mut self, _: tonic::Request<IdentityRequest>) -> Self::Future {
        ready(Ok(tonic::Response::new(self.0.clone())))
    }
}
