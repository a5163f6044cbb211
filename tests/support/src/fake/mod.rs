//! A cluster of one nameserver and one tablet in memory, for tests of what the commands print.
//!
//! The servers of `stela-test-support` answer as a test tells them to. These carry the commands out: a [`Model`] keeps
//! what one command stored, and the next one shows it.

/// Calls that are answered alike, by a function of the service, the name of the call and the request. `async_trait` does not
/// see what a macro makes: the futures are boxed here.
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

/// A row under one key of one index.
#[derive(Clone, Debug)]
struct Stored {
    tid: u32,
    index: u32,
    key: Vec<u8>,
    ts: u64,
    value: bytes::Bytes,
}

/// What the cluster holds.
#[derive(Default)]
pub struct Model {
    /// Databases.
    pub databases: Vec<String>,
    /// Tables with their replicas.
    pub tables: Vec<ns::TableRow>,
    /// Tablets as `showtablet` has them.
    pub tablets: Vec<ns::TabletRow>,
    /// Recorded operations.
    pub ops: Vec<ns::OpRow>,
    /// `auto_failover`.
    pub auto_failover: bool,
    /// What a tablet says of its partitions.
    pub status: Vec<pb::TableStatusRow>,
    /// Followers; none: refused.
    pub followers: Vec<pb::FollowerRow>,
    /// What every request to the nameserver is refused with.
    pub refuse: Option<Refusal>,
    /// What every put is refused with.
    pub refuse_put: Option<Refusal>,
    /// What a tablet refuses everything with that is about one replica by hand.
    pub refuse_manual: Option<Refusal>,
    /// What tablets were asked by hand, in words.
    pub asked: Vec<String>,
    /// Rows of a scan that one reply takes; 0: all.
    pub page: usize,
    rows: Vec<Stored>,
    nameserver: String,
    tablet: String,
    /// The endpoint of a nameserver that is down.
    down: String,
}

/// The cluster.
pub struct Fake {
    /// The nameserver's endpoint.
    pub nameserver: String,
    /// The tablet's.
    pub tablet: String,
    /// What it holds.
    pub model: Arc<Mutex<Model>>,
    _servers: [Server; 2],
    _down: ClosedPort,
}

#[derive(Clone)]
struct Service(Arc<Mutex<Model>>);

/// Starts it.
pub fn start() -> Fake {
    let down = ClosedPort::reserve();
    let model = Model { auto_failover: true, down: down.endpoint.clone(), ..Model::default() };
    let service = Service(Arc::new(Mutex::new(model)));
    let server = tonic::transport::Server::builder;
    let nameserver = Server::start(|endpoint| {
        service.0.lock().nameserver = endpoint.into();
        server().add_service(NameserverServer::new(service.clone()))
    });
    let tablet = Server::start(|endpoint| {
        service.0.lock().tablet = endpoint.into();
        server().add_service(TabletServer::new(service.clone()))
    });
    Fake {
        nameserver: nameserver.endpoint.clone(),
        tablet: tablet.endpoint.clone(),
        model: service.0,
        _servers: [nameserver, tablet],
        _down: down,
    }
}

/// Endpoints by what they are, so that texts can be compared.
impl Fake {
    /// Forgets everything.
    pub fn clear(&self) {
        let mut model = self.model.lock();
        let (nameserver, tablet, down) =
            (model.nameserver.clone(), model.tablet.clone(), model.down.clone());
        *model = Model { auto_failover: true, nameserver, tablet, down, ..Model::default() };
    }

    /// The text with the tablet's endpoint as `TABLET` and the nameserver's as `NS`.
    pub fn mask(&self, text: &str) -> String {
        text.replace(&self.tablet, "TABLET").replace(&self.nameserver, "NS")
    }

    /// Everything that the cluster holds, with names.
    pub fn names(&self) -> BTreeMap<String, String> {
        let model = self.model.lock();
        model
            .tables
            .iter()
            .filter_map(|t| t.table.as_ref())
            .map(|t| (t.name.clone(), t.db.clone()))
            .collect()
    }
}
