//! Connections to other nameservers, one for each purpose.
//!
//! **Invariants**
//! * There is one connection per endpoint and lane, shared by all callers, as the library asks for a new client for
//!   every read (O3). Snapshots have their own lane, so that heartbeats never wait behind them.
//! * A connection is opened when there is something to send, and again after it broke. Keep-alives detect a peer that
//!   has disappeared.
//! * A name is resolved when a connection is opened. So the connections to a name that has led to the wrong nameserver
//!   are opened again.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use stela_client::secure::{self, Channel};
use stela_proto::raft::raft_client::RaftClient;
use tonic::Status;
use tonic::transport::Endpoint;

use crate::config::RaftConfig;

/// The longest message between nameservers (O19).
pub const MESSAGE: usize = 64 << 20;
/// The time that a connection between near nameservers may take to open.
const CONNECT: Duration = Duration::from_millis(300);
const KEEP_ALIVE: Duration = Duration::from_secs(2);
const KEEP_ALIVE_ANSWER: Duration = Duration::from_secs(1);
/// The same where the question waits behind a part of a snapshot, on a slow line.
const KEEP_ALIVE_BEHIND: Duration = Duration::from_secs(10);

/// The purpose of a connection.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Lane {
    /// Short messages.
    Talk,
    /// Snapshots.
    Bulk,
    /// Requests of clients that are forwarded to the leader.
    Requests,
}

/// The connections of this process. Clones share them.
#[derive(Clone)]
pub struct Channels {
    made: Arc<Mutex<HashMap<(String, Lane), Channel>>>,
    /// The endpoints at which the wrong nameserver has answered last.
    misleading: Arc<Mutex<HashSet<String>>>,
    raft: RaftConfig,
}

impl Channels {
    /// No connections yet, for nameservers with this timing.
    #[must_use]
    pub fn new(raft: &RaftConfig) -> Self {
        Self { made: Arc::default(), misleading: Arc::default(), raft: *raft }
    }

    /// See [`RaftConfig::stretched`].
    #[must_use]
    pub fn stretched(&self, usual: Duration) -> Duration {
        self.raft.stretched(usual)
    }

    /// A client of the nameserver at `endpoint`.
    ///
    /// # Errors
    /// The endpoint is not a valid address.
    pub fn client(&self, endpoint: &str, lane: Lane) -> Result<RaftClient<Channel>, Status> {
        Ok(RaftClient::new(self.channel(endpoint, lane)?)
            .max_decoding_message_size(MESSAGE)
            .max_encoding_message_size(MESSAGE))
    }

    /// Notes whether the right nameserver has answered at `endpoint`. The connections are given up while it is the wrong
    /// one, and once more afterwards, since each lane may have resolved the name at another moment.
    pub fn answered(&self, endpoint: &str, is_right: bool) {
        let mut misleading = self.misleading.lock();
        let was_wrong = misleading.remove(endpoint);
        if !is_right {
            misleading.insert(endpoint.to_owned());
        }
        if was_wrong || !is_right {
            self.made.lock().retain(|(to, _), _| to != endpoint);
        }
    }

    /// The connection to the nameserver at `endpoint`.
    ///
    /// # Errors
    /// The endpoint is not a valid address.
    pub fn channel(&self, endpoint: &str, lane: Lane) -> Result<Channel, Status> {
        let mut made = self.made.lock();
        Ok(match made.get(&(endpoint.to_owned(), lane)) {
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
                made.insert((endpoint.to_owned(), lane), channel.clone());
                channel
            }
        })
    }
}
