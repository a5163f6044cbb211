//! The state that flushes, merges and log retention share.

use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::background::budget::SnapshotBudget;
use crate::background::merge::Merges;
use crate::background::snapshot_priority::SnapshotDemand;
use crate::node::Node;
use crate::node::pins::Pins;

/// Changes the files of replicas: makes, merges and installs their snapshots, and trims the log.
pub(crate) struct Maintenance {
    pub(crate) node: Arc<Node>,
    /// Serializes making, installing and removing snapshots.
    pub(crate) snapshot_lock: Arc<tokio::sync::Mutex<()>>,
    /// Tracks whether memory or other tasks wait for the running snapshot, which then must not run at the low priority.
    pub(crate) snapshot_demand: SnapshotDemand,
    /// The running merges.
    pub(crate) merges: Arc<Merges>,
    /// Notified when the memtables exceed their limit.
    pub(super) flush_needed: Notify,
    /// Parts of the log that must be kept (R29).
    pub(super) pins: Pins,
    /// The write budget for automatic full snapshots and for merges.
    pub(crate) budget: Mutex<SnapshotBudget>,
}

impl Maintenance {
    pub(crate) fn new(node: Arc<Node>) -> Self {
        Self {
            snapshot_lock: Arc::default(),
            snapshot_demand: SnapshotDemand::default(),
            merges: Arc::new(Merges::new(node.config.runs.merge_bytes_s)),
            flush_needed: Notify::new(),
            pins: Pins::default(),
            budget: Mutex::new(SnapshotBudget::new(node.log.end(), node.config.log_keep)),
            node,
        }
    }
}
