//! The state of the tasks that apply the nameserver's decisions.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::Mutex;

use crate::admission::Admission;
use crate::background::Maintenance;
use crate::node::Node;

/// Applies decisions to the replicas and to the table files.
pub(crate) struct Applier {
    pub(super) node: Arc<Node>,
    pub(super) admission: Arc<Admission>,
    pub(super) maintenance: Arc<Maintenance>,
    /// Held while table files and their in-memory records are changed. It must be taken before all other locks.
    pub(super) table_files: Mutex<()>,
    /// Whether a message with decisions waits behind the one that is being applied.
    pub(crate) decisions_waiting: AtomicBool,
    /// The number of files written while applying nameserver decisions.
    progress: AtomicU64,
}

impl Applier {
    pub(crate) fn new(
        node: Arc<Node>,
        admission: Arc<Admission>,
        maintenance: Arc<Maintenance>,
    ) -> Self {
        Self {
            node,
            admission,
            maintenance,
            table_files: Mutex::new(()),
            decisions_waiting: AtomicBool::new(false),
            progress: AtomicU64::new(0),
        }
    }

    /// Counts a file written while applying nameserver decisions.
    pub(crate) fn record_progress(&self) {
        self.progress.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns a counter that grows while nameserver decisions are being applied.
    pub(crate) fn progress(&self) -> u64 {
        self.progress.load(Ordering::Relaxed)
    }
}
