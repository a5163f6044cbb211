//! The identity of a cluster, and the links to its tablets. A client uses one cluster at a time, but moves to another one
//! if it was given the nameservers of a primary and its standbys.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;

use crate::identity::ClusterIdentity;
use crate::link::Link;
use crate::secure::Security;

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
        let identity = Arc::new(ClusterIdentity::new(name));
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
