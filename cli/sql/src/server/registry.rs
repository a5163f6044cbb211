//! Tracks the connections, to limit their number and to route cancel requests.
//!
//! Pending logins do not count as sessions, and a new one displaces the oldest. Idle sockets therefore lock nobody out,
//! and a cancel request reaches a full server.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use crate::error::SqlError;
use crate::session::Canceller;

/// The maximum number of connections that have not logged in yet.
pub const MAX_PENDING_LOGINS: usize = 256;
const TOO_MANY_CONNECTIONS: &str = "53300";

/// Identifies a connection in a cancel request. Both halves are random.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct CancelKey {
    pub process_id: i32,
    pub secret: i32,
}

/// The open connections.
pub struct Registry {
    max_sessions: usize,
    /// The pending logins, oldest first, with the tokens that displace them.
    pending: Mutex<VecDeque<(CancelKey, CancellationToken)>>,
    sessions: Mutex<HashMap<CancelKey, Canceller>>,
}

/// A connection's entry in the registry, which is removed when this value is dropped.
pub struct Registration {
    pub registry: Arc<Registry>,
    key: CancelKey,
    displaced: CancellationToken,
}

impl Registry {
    pub fn new(max_sessions: usize) -> Self {
        Self { max_sessions, pending: Mutex::default(), sessions: Mutex::default() }
    }

    /// Adds a pending login.
    pub fn register(self: &Arc<Self>) -> Registration {
        let key = CancelKey { process_id: rand::random_range(1..i32::MAX), secret: rand::random() };
        let displaced = CancellationToken::new();

        let mut pending = self.pending.lock();
        if pending.len() >= MAX_PENDING_LOGINS
            && let Some((_, oldest)) = pending.pop_front()
        {
            oldest.cancel();
        }
        pending.push_back((key, displaced.clone()));
        Registration { registry: self.clone(), key, displaced }
    }

    /// Cancels the running statement of a session. As in PostgreSQL, an unknown key is ignored.
    pub fn cancel(&self, key: CancelKey) {
        if let Some(canceller) = self.sessions.lock().get(&key) {
            canceller.cancel();
        }
    }
}

impl Registration {
    /// Waits until newer connections have displaced this pending login.
    pub async fn until_displaced(&self) {
        self.displaced.cancelled().await;
    }

    /// Turns the pending login into a session, unless the server is full.
    pub fn admit(&self, canceller: Canceller) -> Result<CancelKey, SqlError> {
        let limit = self.registry.max_sessions;
        let mut sessions = self.registry.sessions.lock();
        if sessions.len() >= limit {
            let message = format!(
                "too many connections: the limit is {limit}; close one, or raise --max-connections"
            );
            return Err(SqlError::new(TOO_MANY_CONNECTIONS, message));
        }

        sessions.insert(self.key, canceller);
        self.registry.pending.lock().retain(|(key, _)| *key != self.key);
        Ok(self.key)
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        self.registry.sessions.lock().remove(&self.key);
        self.registry.pending.lock().retain(|(key, _)| *key != self.key);
    }
}
