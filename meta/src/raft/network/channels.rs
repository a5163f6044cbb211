//! Connections to other nameservers, one for each purpose.
//!
//! **Invariants**
//! * There is one connection per endpoint and lane, shared by all callers, because openraft requests a new client for
//!   every vote (O3). Heartbeats and snapshots have their own lanes, so that heartbeats never queue behind data.
//! * Connections are opened lazily, and reopened after a failure. Keep-alives detect a peer that has disappeared.
//! * A host name is resolved only when a connection is opened. Connections to a name that led to the wrong nameserver
//!   are therefore reopened.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use stela_client::secure::{self, Channel};
use stela_common::credential_problems::CredentialProblems;
use stela_proto::raft::raft_client::RaftClient;
use tonic::Status;
use tonic::transport::Endpoint;

use super::links::Links;
use crate::config::RaftConfig;

/// The maximum size of a message between nameservers.
pub const MAX_MESSAGE_BYTES: usize = 64 << 20;
/// The connect timeout on a local network.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(300);
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(2);
const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(1);
/// The keep-alive timeout of the snapshot lane, where a ping may queue behind a snapshot chunk on a slow network.
const BULK_KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(10);

/// The purpose of a connection.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Lane {
    /// Entries, control messages and vote requests without padding.
    Control,
    /// The leader's heartbeats.
    Heartbeats,
    /// Snapshots.
    Bulk,
    /// Client requests that are forwarded to the leader.
    Requests,
    /// Probes and vote requests with padding, which block their connection if they are lost.
    Probes,
}

/// The pool of connections to other nameservers. Clones share the pool.
#[derive(Clone)]
pub struct Channels {
    connections: Arc<Mutex<HashMap<(String, Lane), Channel>>>,
    /// The endpoints whose last reply came from the wrong nameserver.
    misresolved: Arc<Mutex<HashSet<String>>>,
    raft: RaftConfig,
    credential_problems: CredentialProblems,
    links: Links,
}

impl Channels {
    /// Creates an empty pool that derives its timeouts from `raft`.
    #[must_use]
    pub fn new(raft: &RaftConfig) -> Self {
        Self {
            connections: Arc::default(),
            misresolved: Arc::default(),
            raft: *raft,
            credential_problems: CredentialProblems::default(),
            links: Links::default(),
        }
    }

    /// Returns the problems with certificates and secrets that these connections have revealed.
    #[must_use]
    pub fn credential_problems(&self) -> &CredentialProblems {
        &self.credential_problems
    }

    /// Returns the state of the links that these connections use.
    pub(in crate::raft) fn links(&self) -> &Links {
        &self.links
    }

    /// See [`RaftConfig::scale_timeout`].
    #[must_use]
    pub fn scale_timeout(&self, base: Duration) -> Duration {
        self.raft.scale_timeout(base)
    }

    /// Returns a client for the nameserver at `endpoint`.
    ///
    /// # Errors
    /// The endpoint is not a valid address.
    pub fn client(&self, endpoint: &str, lane: Lane) -> Result<RaftClient<Channel>, Status> {
        Ok(RaftClient::new(self.channel(endpoint, lane)?)
            .max_decoding_message_size(MAX_MESSAGE_BYTES)
            .max_encoding_message_size(MAX_MESSAGE_BYTES))
    }

    /// Records whether the expected nameserver responded at `endpoint`. The connections are dropped after every wrong
    /// reply and once more after the first correct one, because each lane may have resolved the name at a different
    /// time.
    pub fn record_resolution(&self, endpoint: &str, is_right: bool) {
        let mut misresolved = self.misresolved.lock();
        let was_wrong = misresolved.remove(endpoint);
        if !is_right {
            misresolved.insert(endpoint.to_owned());
        }
        if was_wrong || !is_right {
            self.connections.lock().retain(|(to, _), _| to != endpoint);
        }
    }

    /// Returns the shared connection to the nameserver at `endpoint`.
    ///
    /// # Errors
    /// The endpoint is not a valid address.
    pub fn channel(&self, endpoint: &str, lane: Lane) -> Result<Channel, Status> {
        let mut connections = self.connections.lock();
        if let Some(channel) = connections.get(&(endpoint.to_owned(), lane)) {
            return Ok(channel.clone());
        }

        let keep_alive_timeout = match lane {
            Lane::Bulk => BULK_KEEP_ALIVE_TIMEOUT,
            _ => self.scale_timeout(KEEP_ALIVE_TIMEOUT),
        };
        let address = Endpoint::from_shared(format!("http://{endpoint}"))
            .map_err(|e| {
                Status::invalid_argument(format!("'{endpoint}' is not a valid address: {e}"))
            })?
            .connect_timeout(self.scale_timeout(CONNECT_TIMEOUT))
            .tcp_nodelay(true)
            .http2_keep_alive_interval(KEEP_ALIVE_INTERVAL)
            .keep_alive_timeout(keep_alive_timeout)
            .keep_alive_while_idle(true);

        let channel = secure::connect_lazy(&address);
        connections.insert((endpoint.to_owned(), lane), channel.clone());
        Ok(channel)
    }
}
