//! A cluster and the connections to its tablets. A client uses one cluster at a time, but moves to another one if it
//! was given the nameservers of a primary and its standbys.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;

use super::connection::TabletConnection;
use super::identity::ClusterIdentity;
use crate::secure::Security;

/// One cluster, for as long as the client uses it.
pub(crate) struct Site {
    pub(crate) identity: Arc<ClusterIdentity>,
    connections: Mutex<HashMap<String, Arc<TabletConnection>>>,
    source: Option<IpAddr>,
    security: Security,
    is_abandoned: AtomicBool,
}

impl Site {
    /// Creates the cluster with this name. `source` is the local address of its connections.
    pub(crate) fn new(name: String, source: Option<IpAddr>, security: Security) -> Self {
        let identity = Arc::new(ClusterIdentity::new(name));
        Self {
            identity,
            connections: Mutex::default(),
            source,
            security,
            is_abandoned: AtomicBool::new(false),
        }
    }

    /// Returns the connection to a tablet, which its first request opens.
    pub(crate) fn connection(&self, endpoint: &str) -> Arc<TabletConnection> {
        let mut connections = self.connections.lock();
        if let Some(connection) = connections.get(endpoint) {
            return connection.clone();
        }

        let connection = Arc::new(TabletConnection::new(
            endpoint.to_owned(),
            self.source,
            self.security.clone(),
            self.identity.clone(),
        ));
        connections.insert(endpoint.to_owned(), connection.clone());
        connection
    }

    /// Records that the client has moved to another cluster, and closes the connections to this one.
    pub(crate) fn abandon(&self) {
        self.is_abandoned.store(true, Ordering::Relaxed);
        for (_, connection) in self.connections.lock().drain() {
            connection.close();
        }
    }

    pub(crate) fn is_abandoned(&self) -> bool {
        self.is_abandoned.load(Ordering::Relaxed)
    }
}
