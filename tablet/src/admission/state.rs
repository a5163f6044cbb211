//! The state of admission control that all shards share.

use std::sync::atomic::AtomicBool;

use parking_lot::Mutex;

use crate::admission::backpressure::Backpressure;
use crate::admission::{Inbox, Quotas, WriteActivity};

/// Decides when the writes of clients, leaders and primary clusters may proceed.
pub(crate) struct Admission {
    /// The writes that wait for their turn.
    pub(crate) inbox: Inbox,
    /// Tracks whether several tables compete for the log.
    pub(crate) write_activity: Mutex<WriteActivity>,
    /// The quotas of databases. This lock may be taken while a shard is locked.
    pub(crate) quotas: Mutex<Quotas>,
    /// Whether any database has a quota. Without one, puts need not take the lock.
    pub(crate) has_quotas: AtomicBool,
    /// Slows writes while flushes or merges fall behind.
    pub(crate) backpressure: Backpressure,
}

impl Admission {
    /// Creates the state for a tablet with this many shards.
    pub(crate) fn new(shards: usize) -> Self {
        Self {
            inbox: Inbox::new(shards),
            write_activity: Mutex::default(),
            quotas: Mutex::default(),
            has_quotas: AtomicBool::new(false),
            backpressure: Backpressure::default(),
        }
    }
}
