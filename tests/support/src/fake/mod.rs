//! An in-memory cluster of one nameserver and one tablet, for testing the output of commands.
//!
//! Unlike the scripted servers in this crate, these servers execute the commands: a [`Model`] keeps what one command
//! stored, so that the next one can read it.

/// Implements several RPCs with one handler, which receives the service, the name of the RPC and the request. The
/// futures are boxed explicitly, because `async_trait` does not see the output of a macro.
macro_rules! alike {
    ($reply:ty = $answer:expr; $($name:ident($request:ty);)*) => {
        $(fn $name<'a, 'b>(
            &'a self,
            request: Request<$request>,
        ) -> std::pin::Pin<Box<dyn Future<Output = Result<Response<$reply>, Status>> + Send + 'b>>
        where
            'a: 'b,
            Self: 'b,
        {
            let answer = $answer(self, stringify!($name), &request.into_inner());
            Box::pin(std::future::ready(answer))
        })*
    };
}

mod nameserver;
mod tablet;

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::{ClosedPort, Server};
use parking_lot::Mutex;
use stela_proto::nameserver as ns;
use stela_proto::nameserver::nameserver_server::NameserverServer;
use stela_proto::tablet as pb;
use stela_proto::tablet::tablet_server::TabletServer;
use stela_types::code::Refusal;
use tonic::service::Routes;

/// A row under one key of one index.
#[derive(Clone, Debug)]
struct StoredRow {
    tid: u32,
    index: u32,
    key: Vec<u8>,
    ts: u64,
    value: bytes::Bytes,
}

/// The state of the fake cluster.
#[derive(Default)]
pub struct Model {
    /// The names of the databases.
    pub databases: Vec<String>,
    /// The tables with their replicas.
    pub tables: Vec<ns::TableRow>,
    /// The tablets that `showtablet` lists.
    pub tablets: Vec<ns::TabletRow>,
    /// The recorded operations.
    pub ops: Vec<ns::OpRow>,
    /// The `auto_failover` setting.
    pub auto_failover: bool,
    /// The partition statuses that the tablet reports.
    pub status: Vec<pb::TableStatusRow>,
    /// The followers that the tablet reports. If there are none, the request is rejected.
    pub followers: Vec<pb::FollowerRow>,
    /// If set, the nameserver rejects requests with this error.
    pub nameserver_error: Option<Refusal>,
    /// If set, the tablet rejects every put with this error.
    pub put_error: Option<Refusal>,
    /// If set, the tablet rejects every manual request for a single replica with this error.
    pub manual_error: Option<Refusal>,
    /// The manual requests that the tablet received, each as its name followed by its `Debug` form.
    pub manual_requests: Vec<String>,
    /// The maximum number of rows in one scan or traverse reply. 0 means no limit.
    pub page_size: usize,
    rows: Vec<StoredRow>,
    nameserver: String,
    tablet: String,
    /// The endpoint of a nameserver that is down.
    down: String,
}

/// A running fake cluster.
pub struct FakeCluster {
    /// The nameserver's endpoint.
    pub nameserver: String,
    /// The tablet's endpoint.
    pub tablet: String,
    /// The state of the cluster, which a test may read and change.
    pub model: Arc<Mutex<Model>>,
    _servers: [Server; 2],
    _down: ClosedPort,
}

#[derive(Clone)]
struct Service(Arc<Mutex<Model>>);

/// Starts a fake cluster.
pub fn start() -> FakeCluster {
    let down = ClosedPort::reserve();
    let model = Model { auto_failover: true, down: down.endpoint.clone(), ..Model::default() };
    let service = Service(Arc::new(Mutex::new(model)));

    let nameserver = Server::start(|endpoint| {
        service.0.lock().nameserver = endpoint.into();
        Routes::new(NameserverServer::new(service.clone()))
    });
    let tablet = Server::start(|endpoint| {
        service.0.lock().tablet = endpoint.into();
        Routes::new(TabletServer::new(service.clone()))
    });

    FakeCluster {
        nameserver: nameserver.endpoint.clone(),
        tablet: tablet.endpoint.clone(),
        model: service.0,
        _servers: [nameserver, tablet],
        _down: down,
    }
}

impl FakeCluster {
    /// Resets the cluster to its initial state.
    pub fn clear(&self) {
        let mut model = self.model.lock();
        let nameserver = model.nameserver.clone();
        let tablet = model.tablet.clone();
        let down = model.down.clone();
        *model = Model { auto_failover: true, nameserver, tablet, down, ..Model::default() };
    }

    /// Replaces the tablet's endpoint with `TABLET` and the nameserver's with `NS`, so that output can be compared.
    pub fn mask(&self, text: &str) -> String {
        text.replace(&self.tablet, "TABLET").replace(&self.nameserver, "NS")
    }

    /// Returns the database of each table, by table name.
    pub fn names(&self) -> BTreeMap<String, String> {
        let model = self.model.lock();
        model
            .tables
            .iter()
            .filter_map(|row| row.table.as_ref())
            .map(|table| (table.name.clone(), table.db.clone()))
            .collect()
    }
}
