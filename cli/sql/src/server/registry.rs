//! Tracks the connections, to limit their number and their memory, and to route cancel requests.
//!
//! Pending logins do not count as sessions, and a new one displaces the oldest. Idle sockets therefore lock nobody out,
//! and a cancel request reaches a full server.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Notify, mpsc};
use tokio::time::{Instant, timeout_at};
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::control::CancelKey;
use crate::error::SqlError;

/// The maximum number of connections that have not logged in yet.
pub const MAX_PENDING_LOGINS: usize = 256;

/// How long a login waits at a full server. The process of a connection that has just closed takes a moment to exit.
const SLOT_TIMEOUT: Duration = Duration::from_millis(500);

const TOO_MANY_CONNECTIONS: &str = "53300";

/// A request to cancel a statement. Its sender waits until it is dropped.
pub type CancelRequest = DropGuard;

/// The open connections.
pub struct Registry {
    max_sessions: usize,
    /// The pending logins, oldest first, with the tokens that displace them.
    pending: Mutex<VecDeque<(CancelKey, CancellationToken)>>,
    sessions: Mutex<HashMap<CancelKey, mpsc::Sender<CancelRequest>>>,
    connection_closed: Notify,
    /// The part of the memory pool that no session has leased.
    free_bytes: Mutex<usize>,
}

/// A connection's entry in the registry, which is removed when this value is dropped.
pub struct Registration {
    pub registry: Arc<Registry>,
    key: CancelKey,
    displaced: CancellationToken,
    cancel_sender: mpsc::Sender<CancelRequest>,
    cancel_requests: mpsc::Receiver<CancelRequest>,
    leased_bytes: usize,
}

impl Registry {
    pub fn new(max_sessions: usize, memory_bytes: usize) -> Self {
        Self {
            max_sessions,
            pending: Mutex::default(),
            sessions: Mutex::default(),
            connection_closed: Notify::new(),
            free_bytes: Mutex::new(memory_bytes),
        }
    }

    /// Adds a pending login.
    pub fn register(self: &Arc<Self>) -> Registration {
        let key = CancelKey { process_id: rand::random_range(1..i32::MAX), secret: rand::random() };
        let displaced = CancellationToken::new();
        let (cancel_sender, cancel_requests) = mpsc::channel(1);

        let mut pending = self.pending.lock();
        if pending.len() >= MAX_PENDING_LOGINS
            && let Some((_, oldest)) = pending.pop_front()
        {
            oldest.cancel();
        }
        pending.push_back((key, displaced.clone()));
        Registration {
            registry: self.clone(),
            key,
            displaced,
            cancel_sender,
            cancel_requests,
            leased_bytes: 0,
        }
    }

    /// Waits until all sessions have ended.
    pub async fn until_no_sessions(&self) {
        loop {
            let closed = self.connection_closed.notified();
            if self.sessions.lock().is_empty() {
                return;
            }
            closed.await;
        }
    }

    /// Cancels the running statement of a session. As in PostgreSQL, an unknown key is ignored.
    ///
    /// The call returns once the worker has the request, so that it cannot hit the client's next statement.
    pub async fn cancel(&self, key: CancelKey) {
        let Some(session) = self.sessions.lock().get(&key).cloned() else { return };
        let delivery = CancellationToken::new();
        if session.send(delivery.clone().drop_guard()).await.is_ok() {
            delivery.cancelled().await;
        }
    }
}

impl Registration {
    /// Waits until newer connections have displaced this pending login.
    pub async fn until_displaced(&self) {
        self.displaced.cancelled().await;
    }

    /// Turns the pending login into a session, unless the server is full.
    pub async fn admit(&self) -> Result<CancelKey, SqlError> {
        let deadline = Instant::now() + SLOT_TIMEOUT;
        loop {
            let closed = self.registry.connection_closed.notified();
            let outcome = self.try_admit();
            if outcome.is_ok() || timeout_at(deadline, closed).await.is_err() {
                return outcome;
            }
        }
    }

    fn try_admit(&self) -> Result<CancelKey, SqlError> {
        let limit = self.registry.max_sessions;
        let mut sessions = self.registry.sessions.lock();
        if sessions.len() >= limit {
            let message = format!(
                "too many connections: the limit is {limit}; close one, or raise --max-connections"
            );
            return Err(SqlError::new(TOO_MANY_CONNECTIONS, message));
        }

        sessions.insert(self.key, self.cancel_sender.clone());
        self.registry.pending.lock().retain(|(key, _)| *key != self.key);
        Ok(self.key)
    }

    pub async fn next_cancel_request(&mut self) -> CancelRequest {
        self.cancel_requests.recv().await.expect("the registration has a sender")
    }

    /// Sets the session's share of the memory pool. Returns false, and changes nothing, if too little is free.
    pub fn lease(&mut self, bytes: usize) -> bool {
        let mut free_bytes = self.registry.free_bytes.lock();
        let Some(remaining) = (*free_bytes + self.leased_bytes).checked_sub(bytes) else {
            return false;
        };

        *free_bytes = remaining;
        self.leased_bytes = bytes;
        true
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        self.lease(0);
        self.registry.sessions.lock().remove(&self.key);
        self.registry.connection_closed.notify_waiters();
        self.registry.pending.lock().retain(|(key, _)| *key != self.key);
    }
}
