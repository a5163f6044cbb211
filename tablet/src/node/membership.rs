//! A tablet's identity in its cluster, and what the nameserver has reported about the other servers.

use std::collections::BTreeMap;
use std::sync::atomic::AtomicU32;

use parking_lot::RwLock;
use stela_types::ids::{Incarnation, TabletId};

use crate::directory::level::DirectoryLevel;
use crate::node::Address;
use crate::node::lifecycle::Lifecycle;
use crate::node::standby::StandbyView;

/// The tablet's identity and its peers. Its locks may be taken while a shard is locked.
pub(crate) struct Membership {
    /// The ID of this process incarnation.
    pub(crate) incarnation: Incarnation,
    /// The tablet's id; 0 until it is registered.
    pub(super) tablet: AtomicU32,
    /// The format level that is active in the cluster.
    pub(super) directory_level: DirectoryLevel,
    /// The progress of this tablet's start and stop.
    pub(crate) lifecycle: Lifecycle,
    /// The addresses of the other tablets.
    pub(crate) addresses: RwLock<BTreeMap<TabletId, Address>>,
    /// The nameserver endpoints learned from the cluster, in addition to the configured ones.
    pub(crate) known_nameservers: RwLock<Vec<String>>,
    /// The state of replication between clusters.
    pub(crate) standby: StandbyView,
}

impl Membership {
    /// Creates the state of a tablet that has not registered yet.
    pub(crate) fn new(incarnation: Incarnation, directory_level: DirectoryLevel) -> Self {
        Self {
            incarnation,
            tablet: AtomicU32::new(0),
            directory_level,
            lifecycle: Lifecycle::default(),
            addresses: RwLock::default(),
            known_nameservers: RwLock::default(),
            standby: StandbyView::new(),
        }
    }
}
