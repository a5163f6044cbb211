//! A scripted nameserver that serves the tables that a test gives it, and records metadata writes.

use std::sync::Arc;

use parking_lot::Mutex;
use stela_proto::common::{self, Status as Outcome};
use stela_proto::nameserver as pb;
use stela_proto::nameserver::nameserver_server::{Nameserver as Service, NameserverServer};
use tonic::service::Routes;
use tonic::{Request, Response, Status};

use crate::{CLUSTER, Server};

/// The state from which a scripted nameserver answers requests.
pub struct Metadata {
    /// The name of the cluster.
    pub cluster: String,
    /// The ID of the cluster, which a client needs in order to use real tablets.
    pub cluster_id: String,
    /// The endpoint of the leading nameserver, or an empty string if there is no leader.
    pub leader: String,
    /// The tables, all of which are returned for every `ShowTable` request.
    pub tables: Vec<pb::TableRow>,
    /// The number of `ShowTable` requests received.
    pub show_table_calls: usize,
    /// The request ids of the metadata writes received.
    pub writes: Vec<pb::RequestId>,
    /// The error returned for metadata writes. With `None`, they succeed.
    pub write_error: Option<Outcome>,
}

impl Default for Metadata {
    fn default() -> Self {
        Self {
            cluster: CLUSTER.into(),
            cluster_id: String::new(),
            leader: String::new(),
            tables: Vec::new(),
            show_table_calls: 0,
            writes: Vec::new(),
            write_error: None,
        }
    }
}

/// A running nameserver.
pub struct Nameserver {
    /// The address as `host:port`.
    pub endpoint: String,
    /// The nameserver's state, which a test may change at any time.
    pub metadata: Arc<Mutex<Metadata>>,
    _server: Server,
}

impl Nameserver {
    /// Starts a nameserver with the given state.
    #[must_use]
    pub fn start(metadata: Metadata) -> Self {
        let metadata = Arc::new(Mutex::new(metadata));
        let service = NameserverServer::new(Scripted(metadata.clone()));
        let server = Server::start(|_| Routes::new(service));
        Self { endpoint: server.endpoint.clone(), metadata, _server: server }
    }

    /// Makes the nameserver stop responding until the returned guard is dropped.
    #[must_use]
    pub fn freeze(&self) -> impl Sized + use<> {
        let metadata = self.metadata.clone();
        let (sender, receiver) = std::sync::mpsc::sync_channel(0);
        std::thread::spawn(move || {
            let _locked = metadata.lock();
            // The second send blocks until the receiver is dropped.
            let _ = sender.send(()).and_then(|()| sender.send(()));
        });

        receiver.recv().unwrap();
        receiver
    }
}

struct Scripted(Arc<Mutex<Metadata>>);

fn ok_status() -> Option<Outcome> {
    Some(Outcome { msg: "ok".into(), ..Default::default() })
}

#[tonic::async_trait]
impl Service for Scripted {
    async fn cluster(
        &self,
        _: Request<pb::ClusterRequest>,
    ) -> Result<Response<pb::ClusterReply>, Status> {
        let metadata = self.0.lock();
        let cluster = metadata.cluster.clone();
        let leader = metadata.leader.clone();
        Ok(Response::new(pb::ClusterReply { cluster, leader, ..Default::default() }))
    }

    async fn show_table(
        &self,
        _: Request<pb::ShowTableRequest>,
    ) -> Result<Response<pb::ShowTableReply>, Status> {
        let mut metadata = self.0.lock();
        metadata.show_table_calls += 1;
        let tables = metadata.tables.clone();
        let reply = pb::ShowTableReply {
            status: ok_status(),
            tables,
            index: 1,
            level: 3,
            cluster_id: metadata.cluster_id.clone(),
            ..Default::default()
        };
        Ok(Response::new(reply))
    }

    async fn conf_set(
        &self,
        request: Request<pb::ConfSetRequest>,
    ) -> Result<Response<pb::WriteReply>, Status> {
        let mut metadata = self.0.lock();
        metadata.writes.extend(request.into_inner().request);
        let status = metadata.write_error.clone().or_else(ok_status);
        Ok(Response::new(pb::WriteReply { status, ..Default::default() }))
    }
}

/// Builds the description of a table in epoch 1. `leaders` has the leader of each partition, and all partitions have
/// the same replicas.
#[must_use]
pub fn table_row(table: common::Table, leaders: &[&str], replicas: &[&str]) -> pb::TableRow {
    let replica = |endpoint: &str, leader| pb::ReplicaRow {
        endpoint: endpoint.into(),
        leader,
        alive: true,
        ..Default::default()
    };
    let partitions = (0..).zip(leaders).map(|(pid, leader)| pb::PartitionRow {
        pid,
        epoch: 1,
        replicas: replicas.iter().map(|endpoint| replica(endpoint, endpoint == leader)).collect(),
        serving: true,
        ..Default::default()
    });
    pb::TableRow {
        complete_until: None,
        partitions: partitions.collect(),
        table: Some(table),
        replica_change: None,
    }
}
