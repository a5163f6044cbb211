//! The gRPC services: unary calls, session streams for clients with many calls, and the streams between tablets.
//!
//! * **Transport**: [`session`] multiplexes the calls of one client, and [`cancellation`] tracks its waiting reads.
//!   [`http`] is the JSON API on the same port, and [`metrics`] the monitoring endpoint.
//! * **Reads**: [`read`] decides which replica may answer, and [`read_scheduling`] on which thread.
//!   [`requests`], [`changes`] and [`read_position`] implement the kinds of reads. They share the [`read_state`], which
//!   includes the [`read_latency`] histograms and the keys that cause [`large_reads`].
//! * **Operations**: [`status`], [`replica`] and [`snapshot`] are the operator's commands. [`lost`] serves the files in
//!   `lost+found`, and [`backfill`] fills a new index.
//!
//! Writes are passed to the [write path](mod@crate::write).

mod backfill;
mod cancellation;
mod changes;
pub(crate) mod http;
mod large_reads;
mod lost;
mod metrics;
mod read;
mod read_latency;
mod read_position;
mod read_scheduling;
mod read_state;
mod replica;
mod requests;
mod scan_columns;
mod session;
mod snapshot;
mod status;

use std::sync::Arc;
use std::time::Instant;

use futures::Stream;
use futures::stream::BoxStream;
use stela_common::budget::Account;
use stela_common::clock::Millis;
use stela_common::grpc_stream::{self, IncomingMessages};
use stela_common::guard::{self, Role, SessionAuthorizer};
use stela_proto::replication::replication_server::{Replication, ReplicationServer};
use stela_proto::replication::{
    CompareReply, CompareRequest, FetchChunk, FetchRequest, ToFollower, ToLeader,
};
use stela_proto::tablet as pb;
use stela_proto::tablet::tablet_server::{Tablet, TabletServer};
use stela_types::code::{Code, Refusal};
use stela_types::ids::{Epoch, PartitionKey};
use stela_types::schema::limits;
use tokio::sync::{Semaphore, oneshot};
use tonic::service::RoutesBuilder;
use tonic::{Request, Response, Status, Streaming};

use self::large_reads::MAX_SMALL_REPLY_BYTES;
use self::read::{Read, ReplyMetadata};
use self::read_position::leader_read_position;
use self::read_scheduling::{serve_read, try_serve_read};
use self::read_state::Reads;
use crate::admission::waiters::{Caller, rejected_write_reply};
use crate::admission::{Admission, request};
use crate::background::{Maintenance, Utilization};
use crate::backup;
use crate::directory::files::Files;
use crate::nameserver::removal;
use crate::node::Node;
use crate::node::lifecycle::NotReady;
use crate::replication::rebuild;
use crate::replication::stream::{self, Streams};
use crate::standby::Standby;

/// The maximum size of a client message: one request plus others batched with it.
const MAX_REQUEST_BYTES: usize = limits::REQUEST + (5 << 20);
const MAX_REPLY_BYTES: usize = 64 << 20;
/// An estimate of a page of saved entries, in bytes.
const LOST_REPLY_BYTES: usize = 4 << 20;
/// The maximum number of unary reads that may wait for a read permit.
pub(crate) const MAX_PARKED_READS: usize = 4096;

/// The maximum number of requests waiting for new rows. It applies to unary calls, and separately to each session.
const MAX_WATCHERS: usize = 16_384;

/// Checks that the caller has `role` for the target table. Requests for unknown tables pass, and are rejected later.
fn authorize_table(
    node: &Node,
    caller: Option<&guard::Caller>,
    target: pb::Target,
    role: Role,
) -> Result<(), Refusal> {
    let Some(caller) = caller else { return Ok(()) };
    match node.database_of(target.tid) {
        Some(db) => caller.require_role(role, Some(&db)),
        None => Ok(()),
    }
}

/// Returns the memory account that a request is charged to.
fn account(extensions: &tonic::Extensions) -> Account {
    extensions.get().cloned().unwrap_or_default()
}

/// Waits for new rows, and checks again that the caller may read them when they arrive.
async fn watch_rows(
    reads: &Arc<Reads>,
    caller: Option<&guard::Caller>,
    request: pb::ChangesRequest,
    account: &Account,
) -> pb::ChangesReply {
    let node = &reads.node;
    let target = request.target();
    let reply = changes::serve_changes(reads, request, account).await;
    match authorize_table(node, caller, target, Role::Reader) {
        Ok(()) => reply,
        Err(refusal) => pb::ChangesRequest::reply(Err(refusal), ReplyMetadata::default()),
    }
}

/// The services of one tablet.
#[derive(Clone)]
pub struct Service {
    node: Arc<Node>,
    admission: Arc<Admission>,
    maintenance: Arc<Maintenance>,
    utilization: Arc<Utilization>,
    streams: Arc<Streams>,
    standby: Arc<Standby>,
    reads: Arc<Reads>,
    /// Limits the unary reads that wait.
    parked: Arc<Semaphore>,
    /// Limits the unary watches.
    watching: Arc<Semaphore>,
    lost_snapshot: Arc<lost::OpenSnapshot>,
    backfill_client: Arc<backfill::SharedClient>,
}

impl Service {
    /// Creates the services, which pass each call to one of these parts.
    #[must_use]
    pub fn new(
        node: Arc<Node>,
        admission: Arc<Admission>,
        maintenance: Arc<Maintenance>,
        utilization: Arc<Utilization>,
        streams: Arc<Streams>,
        standby: Arc<Standby>,
    ) -> Self {
        let semaphore = |permits| Arc::new(Semaphore::new(permits));
        Self {
            reads: Arc::new(Reads::new(node.clone())),
            node,
            admission,
            maintenance,
            utilization,
            streams,
            standby,
            parked: semaphore(MAX_PARKED_READS),
            watching: semaphore(MAX_WATCHERS),
            lost_snapshot: Arc::default(),
            backfill_client: Arc::default(),
        }
    }

    /// Checks whether this tablet's replicas are in sync and it is not stopping.
    pub(crate) fn readiness(&self) -> Result<(), NotReady> {
        self.node.cluster.lifecycle.readiness()
    }

    pub(crate) fn credential_problem(&self) -> Option<String> {
        self.node.cluster.lifecycle.credential_problem()
    }

    /// The service for clients.
    #[must_use]
    pub fn tablet(&self) -> TabletServer<Self> {
        TabletServer::new(self.clone())
            .max_decoding_message_size(MAX_REQUEST_BYTES)
            .max_encoding_message_size(MAX_REPLY_BYTES)
    }

    /// Adds the method `Session` to the routes that have the [service for clients](Self::tablet). It has a codec of its
    /// own, because tonic's would retain the largest request and the largest reply for as long as a session lasts.
    pub(crate) fn add_session_route(&self, routes: &mut RoutesBuilder) {
        let service = self.clone();
        let handler = async move |request: axum::extract::Request| service.session(request);
        grpc_stream::add_route(routes, "/stela.tablet.Tablet/Session", handler);
    }

    fn session(&self, request: axum::extract::Request) -> axum::response::Response {
        let (head, body) = request.into_parts();
        let authorizer =
            head.extensions.get::<guard::Caller>().cloned().map(SessionAuthorizer::new);
        let answers = session::serve(
            self.reads.clone(),
            self.admission.clone(),
            authorizer,
            account(&head.extensions),
            head.headers.contains_key(stela_proto::PROGRESS_HEADER),
            IncomingMessages::new(body, MAX_REQUEST_BYTES),
        );
        grpc_stream::respond(answers)
    }

    /// The service for other tablets.
    #[must_use]
    pub fn replication(&self) -> ReplicationServer<Self> {
        ReplicationServer::new(self.clone())
            .max_decoding_message_size(stream::MAX_PEER_MESSAGE_BYTES)
            .max_encoding_message_size(stream::MAX_PEER_MESSAGE_BYTES)
    }

    /// Runs disk I/O on a blocking thread.
    async fn with_files<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Files) -> T + Send + 'static,
    ) -> Result<Response<T>, Status> {
        let files = self.node.files.clone();
        tokio::task::spawn_blocking(move || work(&files))
            .await
            .map(Response::new)
            .map_err(|_| Status::unavailable("the tablet stops"))
    }

    /// Authorizes and serves a unary read.
    async fn read<R: Read>(&self, request: Request<R>) -> Result<Response<R::Reply>, Status> {
        let caller = request.extensions().get();
        let authorized =
            authorize_table(&self.node, caller, request.get_ref().target(), Role::Reader);
        if let Err(refusal) = authorized {
            return Ok(Response::new(R::reply(Err(refusal), ReplyMetadata::default())));
        }

        let account = account(request.extensions());
        let request = request.into_inner();
        let since = Millis::now();
        let started = Instant::now();

        // Only a read that cannot be served immediately takes slots of the wait queue.
        let served = try_serve_read(&self.reads, &request, since, &account, MAX_SMALL_REPLY_BYTES);
        let reply = match served {
            Ok(reply) => reply,
            Err(_) => match self.parked.try_acquire_many(request.weight()) {
                Ok(_permit) => serve_read(&self.reads, &request, since, &account).await,
                Err(_) => R::reply(Err(Code::Busy.into()), ReplyMetadata::default()),
            },
        };

        self.reads.latencies.add(R::KIND, started.elapsed(), 1);
        Ok(Response::new(reply))
    }

    /// Authorizes a unary write, and waits for its reply.
    async fn write<R: Into<request::Request>>(
        &self,
        request: Request<R>,
    ) -> Result<Response<pb::PutReply>, Status> {
        let (_, extensions, message) = request.into_parts();
        let message = message.into();
        if let Err(refusal) =
            authorize_table(&self.node, extensions.get(), message.target(), Role::Writer)
        {
            return Ok(Response::new(rejected_write_reply(&refusal, "", Epoch(0))));
        }

        let (sender, receiver) = oneshot::channel();
        crate::write::submit(&self.node, &self.admission, message, Caller::Unary(sender));
        receiver
            .await
            .map(Response::new)
            .map_err(|_| Status::unavailable("the tablet stops; the outcome is unknown"))
    }
}

#[tonic::async_trait]
impl Tablet for Service {
    async fn put(
        &self,
        request: Request<pb::PutRequest>,
    ) -> Result<Response<pb::PutReply>, Status> {
        self.write(request).await
    }

    async fn put_if_newest(
        &self,
        request: Request<pb::PutIfNewestRequest>,
    ) -> Result<Response<pb::PutReply>, Status> {
        self.write(request).await
    }

    async fn delete(
        &self,
        request: Request<pb::DeleteRequest>,
    ) -> Result<Response<pb::PutReply>, Status> {
        self.write(request).await
    }

    async fn get(
        &self,
        request: Request<pb::GetRequest>,
    ) -> Result<Response<pb::GetReply>, Status> {
        self.read(request).await
    }

    async fn scan(
        &self,
        request: Request<pb::ScanRequest>,
    ) -> Result<Response<pb::ScanReply>, Status> {
        Ok(self.read(request).await?.map(Into::into))
    }

    async fn count(
        &self,
        request: Request<pb::CountRequest>,
    ) -> Result<Response<pb::CountReply>, Status> {
        self.read(request).await
    }

    async fn get_table_status(
        &self,
        request: Request<pb::GetTableStatusRequest>,
    ) -> Result<Response<pb::GetTableStatusReply>, Status> {
        Ok(Response::new(status::tables(&self.node, &request.into_inner())))
    }

    async fn get_follower(
        &self,
        request: Request<pb::GetFollowerRequest>,
    ) -> Result<Response<pb::GetFollowerReply>, Status> {
        Ok(Response::new(status::followers(&self.node, &request.into_inner())))
    }

    async fn make_snapshot(
        &self,
        request: Request<pb::MakeSnapshotRequest>,
    ) -> Result<Response<pb::MakeSnapshotReply>, Status> {
        Ok(Response::new(snapshot::make(&self.maintenance, request.into_inner()).await))
    }

    async fn merge_runs(
        &self,
        request: Request<pb::ReplicaRequest>,
    ) -> Result<Response<pb::MergeRunsReply>, Status> {
        Ok(Response::new(snapshot::merge_runs(&self.maintenance, request.into_inner()).await))
    }

    async fn pause_snapshot(
        &self,
        request: Request<pb::ReplicaRequest>,
    ) -> Result<Response<pb::ReplicaReply>, Status> {
        Ok(Response::new(snapshot::pause(&self.node, request.into_inner())))
    }

    async fn recover_snapshot(
        &self,
        request: Request<pb::ReplicaRequest>,
    ) -> Result<Response<pb::ReplicaReply>, Status> {
        Ok(Response::new(snapshot::recover(&self.node, request.into_inner())))
    }

    async fn send_snapshot(
        &self,
        request: Request<pb::SendSnapshotRequest>,
    ) -> Result<Response<pb::ReplicaReply>, Status> {
        Ok(Response::new(snapshot::send(&self.node, request.into_inner()).await))
    }

    async fn fill_index(
        &self,
        request: Request<pb::FillIndexRequest>,
    ) -> Result<Response<pb::ReplicaReply>, Status> {
        let filled = backfill::fill(&self.reads, &self.backfill_client, request.into_inner()).await;
        Ok(Response::new(replica::reply(filled)))
    }

    async fn traverse(
        &self,
        request: Request<pb::TraverseRequest>,
    ) -> Result<Response<pb::TraverseReply>, Status> {
        Ok(self.read(request).await?.map(Into::into))
    }

    async fn aggregate(
        &self,
        request: Request<pb::AggregateRequest>,
    ) -> Result<Response<pb::AggregateReply>, Status> {
        self.read(request).await
    }

    async fn scan_columns(
        &self,
        request: Request<pb::ScanColumnsRequest>,
    ) -> Result<Response<pb::ScanColumnsReply>, Status> {
        self.read(request).await
    }

    async fn changes(
        &self,
        request: Request<pb::ChangesRequest>,
    ) -> Result<Response<pb::ChangesReply>, Status> {
        let (_, extensions, request) = request.into_parts();
        let caller = extensions.get();
        let target = request.target();
        if let Err(refusal) = authorize_table(&self.node, caller, target, Role::Reader) {
            let reply = pb::ChangesRequest::reply(Err(refusal), ReplyMetadata::default());
            return Ok(Response::new(reply));
        }

        let Ok(_permit) = self.watching.try_acquire() else {
            let reply = pb::ChangesRequest::reply(Err(Code::Busy.into()), ReplyMetadata::default());
            return Ok(Response::new(reply));
        };
        Ok(Response::new(watch_rows(&self.reads, caller, request, &account(&extensions)).await))
    }

    async fn backup(
        &self,
        request: Request<pb::BackupRequest>,
    ) -> Result<Response<tonic::codegen::BoxStream<pb::BackupReply>>, Status> {
        let request = request.into_inner();
        let position = leader_read_position(self.reads.clone(), request.target.unwrap_or_default());
        Ok(Response::new(backup::save(self.maintenance.clone(), request, position)))
    }

    async fn restore(
        &self,
        request: Request<pb::RestoreRequest>,
    ) -> Result<Response<tonic::codegen::BoxStream<pb::RestoreReply>>, Status> {
        Ok(Response::new(backup::restore(self.maintenance.clone(), request.into_inner())))
    }

    async fn verify_standby(
        &self,
        request: Request<pb::ReplicaRequest>,
    ) -> Result<Response<pb::VerifyStandbyReply>, Status> {
        let pb::ReplicaRequest { tid, pid, .. } = request.into_inner();
        Ok(Response::new(crate::standby::verify(&self.standby, PartitionKey::new(tid, pid)).await))
    }

    async fn table_schema(
        &self,
        request: Request<pb::TableSchemaRequest>,
    ) -> Result<Response<pb::TableSchemaReply>, Status> {
        Ok(Response::new(replica::schema(&self.node, request.into_inner())))
    }

    async fn load_table(
        &self,
        request: Request<pb::LoadTableRequest>,
    ) -> Result<Response<pb::ReplicaReply>, Status> {
        Ok(Response::new(replica::load(&self.node, &request.into_inner())))
    }

    async fn drop_replica(
        &self,
        request: Request<pb::ReplicaRequest>,
    ) -> Result<Response<pb::ReplicaReply>, Status> {
        Ok(Response::new(replica::drop(&self.node, request.into_inner())))
    }

    async fn set_expire(
        &self,
        request: Request<pb::SetExpireRequest>,
    ) -> Result<Response<pb::ReplicaReply>, Status> {
        Ok(Response::new(replica::set_expire(&self.node, request.into_inner())))
    }

    async fn log_expiry(
        &self,
        request: Request<pb::LogExpiryRequest>,
    ) -> Result<Response<pb::ReplicaReply>, Status> {
        Ok(Response::new(replica::reply(
            replica::log_expiry(&self.node, request.into_inner()).await,
        )))
    }

    async fn identity(
        &self,
        _: Request<pb::IdentityRequest>,
    ) -> Result<Response<pb::IdentityReply>, Status> {
        let (known_index, known_term) = self.node.try_known_decision().unwrap_or_default();
        Ok(Response::new(pb::IdentityReply {
            known_index,
            known_term,
            cluster: self.node.config.cluster.clone(),
            tablet: self.node.tablet().0,
            incarnation: self.node.cluster.incarnation.0,
            endpoint: self.node.config.endpoint.clone(),
            nameservers: self.node.nameservers(),
            cluster_id: self.node.config.guard.cluster_id(),
        }))
    }

    async fn lost_list(
        &self,
        request: Request<pb::LostListRequest>,
    ) -> Result<Response<pb::LostListReply>, Status> {
        let request = request.into_inner();
        self.with_files(move |files| lost::list(files, &request)).await
    }

    async fn lost_read(
        &self,
        request: Request<pb::LostReadRequest>,
    ) -> Result<Response<pb::LostReadReply>, Status> {
        let _reserved = account(request.extensions())
            .reserve(LOST_REPLY_BYTES)
            .await
            .map_err(|busy| Status::unavailable(busy.text))?;

        let request = request.into_inner();
        let open = self.lost_snapshot.clone();
        self.with_files(move |files| lost::read(files, &open, &request)).await
    }

    async fn lost_remove(
        &self,
        request: Request<pb::LostRemoveRequest>,
    ) -> Result<Response<pb::ReplicaReply>, Status> {
        let request = request.into_inner();
        let open = self.lost_snapshot.clone();
        self.with_files(move |files| lost::remove(files, &open, &request)).await
    }
}

#[tonic::async_trait]
impl Replication for Service {
    async fn stream(
        &self,
        request: Request<Streaming<ToFollower>>,
    ) -> Result<Response<tonic::codegen::BoxStream<ToLeader>>, Status> {
        let answers = stream::serve(self.streams.clone(), request.into_inner()).await?;
        Ok(Response::new(boxed(answers)))
    }

    async fn fetch(
        &self,
        request: Request<FetchRequest>,
    ) -> Result<Response<tonic::codegen::BoxStream<FetchChunk>>, Status> {
        let chunks = rebuild::serve(self.maintenance.clone(), request.into_inner()).await?;
        Ok(Response::new(boxed(chunks)))
    }

    async fn compare(
        &self,
        request: Request<CompareRequest>,
    ) -> Result<Response<CompareReply>, Status> {
        removal::compare(&self.node, &request.into_inner()).map(Response::new)
    }
}

fn boxed<T>(stream: impl Stream<Item = T> + Send + 'static) -> BoxStream<'static, T> {
    Box::pin(stream)
}
