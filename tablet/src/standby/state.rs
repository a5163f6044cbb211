//! The limits and reports that the tasks of replication between clusters share.

use std::sync::Arc;

use parking_lot::Mutex;
use stela_proto::heartbeat;
use tokio::sync::Semaphore;

use crate::background::Maintenance;
use crate::node::Node;
use crate::node::transfer::{ByteRateLimiter, MAX_CONCURRENT_TRANSFERS};

/// A tablet's traffic with other clusters, as a part of either the primary or a standby.
pub(crate) struct Standby {
    pub(super) node: Arc<Node>,
    pub(super) maintenance: Arc<Maintenance>,
    /// The reports for the next heartbeat.
    pub(super) reports: Mutex<Option<heartbeat::StandbyReports>>,
    /// Limits the compressed bytes that are sent to standbys.
    pub(super) limiter: ByteRateLimiter,
    /// Limits the snapshots that are sent to standbys, separately from those for this cluster's own followers.
    pub(super) outgoing_copies: Arc<Semaphore>,
    /// Limits the snapshots that are fetched from the primary.
    pub(super) incoming_copies: Semaphore,
    /// Limits the verifications, each of which holds a copy of a memtable.
    pub(super) verifications: Arc<Semaphore>,
}

impl Standby {
    pub(crate) fn new(node: Arc<Node>, maintenance: Arc<Maintenance>) -> Self {
        Self {
            reports: Mutex::default(),
            limiter: ByteRateLimiter::new(node.config.standby_bytes_s),
            outgoing_copies: Arc::new(Semaphore::new(MAX_CONCURRENT_TRANSFERS)),
            incoming_copies: Semaphore::new(MAX_CONCURRENT_TRANSFERS),
            verifications: Arc::new(Semaphore::new(1)),
            node,
            maintenance,
        }
    }

    /// Takes the reports that no heartbeat has carried yet.
    pub(crate) fn take_reports(&self) -> Option<heartbeat::StandbyReports> {
        self.reports.lock().take()
    }
}
