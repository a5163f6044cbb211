//! Assembles a tablet from its parts. Only the start sees all of them, and gives each task those that it uses.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use crate::admission::Admission;
use crate::background::{Maintenance, Utilization};
use crate::nameserver::Applier;
use crate::nameserver::heartbeat::Heartbeats;
use crate::node::Node;
use crate::replication::stream::Streams;
use crate::service::Service;
use crate::standby::Standby;

/// The parts of an open tablet, each of which depends only on earlier ones.
pub(crate) struct Parts {
    pub(crate) node: Arc<Node>,
    pub(crate) admission: Arc<Admission>,
    pub(crate) maintenance: Arc<Maintenance>,
    pub(crate) utilization: Arc<Utilization>,
    pub(crate) streams: Arc<Streams>,
    pub(crate) standby: Arc<Standby>,
    pub(crate) applier: Arc<Applier>,
}

impl Parts {
    pub(super) fn new(node: Node) -> Self {
        let node = Arc::new(node);
        let admission = Arc::new(Admission::new(node.shard_count()));
        let maintenance = Arc::new(Maintenance::new(node.clone()));
        let utilization = Arc::new(Utilization::default());
        let streams = Arc::new(Streams::new(node.clone(), admission.clone()));
        let standby = Arc::new(Standby::new(node.clone(), maintenance.clone()));
        let applier = Arc::new(Applier::new(node.clone(), admission.clone(), maintenance.clone()));

        Self { node, admission, maintenance, utilization, streams, standby, applier }
    }

    /// Creates the services for clients and other tablets.
    pub(crate) fn service(&self) -> Service {
        Service::new(
            self.node.clone(),
            self.admission.clone(),
            self.maintenance.clone(),
            self.utilization.clone(),
            self.streams.clone(),
            self.standby.clone(),
        )
    }

    /// Creates the state of the heartbeat task.
    pub(super) fn heartbeats(&self) -> Arc<Heartbeats> {
        Arc::new(Heartbeats {
            node: self.node.clone(),
            admission: self.admission.clone(),
            applier: self.applier.clone(),
            streams: self.streams.clone(),
            standby: self.standby.clone(),
            utilization: self.utilization.clone(),
            disk_hung: AtomicBool::new(false),
        })
    }
}
