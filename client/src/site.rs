//! The identity of a cluster, and the links to its tablets. A client uses one cluster at a time, but moves to another one
//! if it was given the nameservers of a primary and its standbys.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;

use super::link::Link;
use super::secure::Security;

/// The name and the ID of a cluster. Links verify both whenever they connect.
#[derive(Default)]
pub(super) struct ClusterIdentity {
    pub(super) name: String,
    id: OnceLock<String>,
}

impl ClusterIdentity {
    /// Returns the cluster ID, or an empty string until a nameserver has reported one.
    pub(super) fn id(&self) -> &str {
        self.id.get().map_or("", String::as_str)
    }

    /// Stores the first cluster ID that a nameserver reports. Returns whether `id` may be this cluster's.
    pub(super) fn learn_id(&self, id: &str) -> bool {
        id.is_empty() || self.id.get_or_init(|| id.to_owned()) == id
    }
}

/// One cluster, for as long as the client uses it.
pub(super) struct Site {
    pub(super) identity: Arc<ClusterIdentity>,
    links: Mutex<HashMap<String, Arc<Link>>>,
    source: Option<IpAddr>,
    security: Security,
    is_abandoned: AtomicBool,
}

impl Site {
    /// Creates the cluster with this name. `source` is the local address of its connections.
    pub(super) fn new(name: String, source: Option<IpAddr>, security: Security) -> Self {
        let identity = Arc::new(ClusterIdentity { name, id: OnceLock::new() });
        Self {
            identity,
            links: Mutex::default(),
            source,
            security,
            is_abandoned: AtomicBool::new(false),
        }
    }

    /// Returns the link to a tablet. The link connects on its first request.
    pub(super) fn link(&self, endpoint: &str) -> Arc<Link> {
        let mut links = self.links.lock();
        if let Some(link) = links.get(endpoint) {
            return link.clone();
        }
        let link = Arc::new(Link::new(
            endpoint.to_owned(),
            self.source,
            self.security.clone(),
            self.identity.clone(),
        ));
        links.insert(endpoint.to_owned(), link.clone());
        link
    }

    /// Records that the client has moved to another cluster, and closes the links to this one.
    pub(super) fn abandon(&self) {
        self.is_abandoned.store(true, Ordering::Relaxed);
        self.links.lock().drain().for_each(|(_, link)| link.close());
    }

    pub(super) fn is_abandoned(&self) -> bool {
        self.is_abandoned.load(Ordering::Relaxed)
    }
}
