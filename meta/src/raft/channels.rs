//! Connections to other nameservers, one for each purpose.
//!
//! **Invariants**
//! * There is one connection per endpoint and lane, shared by all callers, because openraft requests a new client for
//!   every read (O3). Snapshots have their own lane, so that heartbeats never queue behind them.
//! * Connections are opened lazily, and reopened after a failure. Keep-alives detect a peer that has disappeared.
//! * A host name is resolved only when a connection is opened. Connections to a name that led to the wrong nameserver
//!   are therefore reopened.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use stela_client::secure::{self, Channel};
use stela_proto::raft::raft_client::RaftClient;
use tonic::Status;
use tonic::transport::Endpoint;

use crate::config::RaftConfig;

/// The maximum size of a message between nameservers (O19).
pub const MESSAGE: usize = 64 << 20;
/// The connect timeout on a local network.
const CONNECT: Duration = Duration::from_millis(300);
const KEEP_ALIVE: Duration = Duration::from_secs(2);
const KEEP_ALIVE_ANSWER: Duration = Duration::from_secs(1);
/// The keep-alive timeout of the snapshot lane, where a ping may queue behind a snapshot chunk on a slow link.
const KEEP_ALIVE_BEHIND: Duration = Duration::from_secs(10);

/// The purpose of a connection.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Lane {
    /// Short Raft and control messages.
    Talk,
    /// Snapshots.
    Bulk,
    /// Client requests that are forwarded to the leader.
    Requests,
}

/// The pool of connections to other nameservers. Clones share the pool.
#[derive(Clone)]
pub struct Channels {
    made: Arc<Mutex<HashMap<(String, Lane), Channel>>>,
    /// The endpoints whose last reply came from the wrong nameserver.
    misleading: Arc<Mutex<HashSet<String>>>,
    raft: RaftConfig,
}

impl Channels {
    /// Creates an empty pool that derives its timeouts from `raft`.
    #[must_use]
    pub fn new(raft: &RaftConfig) -> Self {
        Self { made: Arc::default(), misleading: Arc::default(), raft: *raft }
    }

    /// See [`RaftConfig::stretched`].
    #[must_use]
    pub fn stretched(&self, base: Duration) -> Duration {
        self.raft.stretched(base)
    }

    /// Returns a client for the nameserver at `endpoint`.
    ///
    /// # Errors
    /// The endpoint is not a valid address.
    pub fn client(&self, endpoint: &str, lane: Lane) -> Result<RaftClient<Channel>, Status> {
        Ok(RaftClient::new(self.channel(endpoint, lane)?)
            .max_decoding_message_size(MESSAGE)
            .max_encoding_message_size(MESSAGE))
    }

    /// Records whether the expected nameserver responded at `endpoint`. The connections are dropped after every wrong
    /// reply and once more after the first correct one, because each lane may have resolved the name at a different
    /// time.
    pub fn answered(&self, endpoint: &str, is_right: bool) {
        let mut misresolved = self.misleading.lock();
        let was_wrong = misresolved.remove(endpoint);
        if !is_right {
            misresolved.insert(endpoint.to_owned());
        }
        if was_wrong || !is_right {
            self.made.lock().retain(|(to, _), _| to != endpoint);
        }
    }

    /// Returns the shared connection to the nameserver at `endpoint`.
    ///
    /// # Errors
    /// The endpoint is not a valid address.
    pub fn channel(&self, endpoint: &str, lane: Lane) -> Result<Channel, Status> {
        let mut connections = self.made.lock();
        Ok(match connections.get(&(endpoint.to_owned(), lane)) {
            Some(channel) => channel.clone(),
            None => {
                let address = Endpoint::from_shared(format!("http://{endpoint}"))
                    .map_err(|e| {
                        Status::invalid_argument(format!(
                            "'{endpoint}' is not a valid address: {e}"
                        ))
                    })?
                    .connect_timeout(self.stretched(CONNECT))
                    .tcp_nodelay(true)
                    .http2_keep_alive_interval(KEEP_ALIVE)
                    .keep_alive_timeout(match lane {
                        Lane::Talk | Lane::Requests => KEEP_ALIVE_ANSWER,
                        Lane::Bulk => KEEP_ALIVE_BEHIND,
                    })
                    .keep_alive_while_idle(true);
                let channel = secure::connect_lazy(&address);
                connections.insert((endpoint.to_owned(), lane), channel.clone());
                channel
            }
        })
    }
}
