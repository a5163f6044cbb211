//! The state that all replication streams of a tablet share.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use stela_replica::message::Conn;

use super::silence::SilenceTimers;
use crate::admission::Admission;
use crate::node::Node;

/// The replication streams to and from other tablets.
pub(crate) struct Streams {
    pub(crate) node: Arc<Node>,
    pub(crate) admission: Arc<Admission>,
    /// How long the replication streams have been silent.
    pub(crate) silence_timers: SilenceTimers,
    next_conn: AtomicU64,
}

impl Streams {
    pub(crate) fn new(node: Arc<Node>, admission: Arc<Admission>) -> Self {
        Self {
            node,
            admission,
            silence_timers: SilenceTimers::default(),
            next_conn: AtomicU64::new(1),
        }
    }

    /// Allocates an ID for a new connection.
    pub(super) fn next_conn_id(&self) -> Conn {
        Conn(self.next_conn.fetch_add(1, Ordering::Relaxed))
    }
}
