//! Deduplicates client requests: a retry gets the reply of the first attempt (exactly-once semantics).
//!
//! Invariants: only the last request of each client is retained. The least recently used sessions are evicted first.
//! Recency is counted in requests, not in time, so that every nameserver evicts the same sessions.

use stela_types::code::{Code, Refusal};

use super::Step;
use crate::command::RequestId;
use crate::object::Key;
use crate::reply::Reply;
use crate::state::{MAX_SESSIONS, Session};

/// The number of sessions evicted together, so that the search for the oldest ones is rare.
const EVICTION_BATCH_SIZE: usize = 256;

impl Step<'_> {
    /// Returns the reply to an already applied request, or `None` if the request is new.
    pub(super) fn cached_reply(&self, request: RequestId) -> Option<Reply> {
        let session = self.state.sessions.get(&request.client)?;
        match request.seq.cmp(&session.seq) {
            std::cmp::Ordering::Equal => Some(session.reply.clone()),
            // Only the last reply is kept, so the outcome of an earlier request is no longer known.
            std::cmp::Ordering::Less => Some(Refusal::from(Code::UnknownOutcome).into()),
            std::cmp::Ordering::Greater => None,
        }
    }

    /// Caches the reply to a new request.
    pub(super) fn cache_reply(&mut self, request: RequestId, reply: &Reply) {
        self.state.counters.session += 1;
        let session =
            Session { seq: request.seq, reply: reply.clone(), used: self.state.counters.session };
        self.state.sessions.insert(request.client, session);
        self.changed.insert(Key::Session(request.client));
        if self.state.sessions.len() > MAX_SESSIONS {
            self.evict();
        }
    }

    fn evict(&mut self) {
        let mut oldest: Vec<(u64, u64)> =
            self.state.sessions.iter().map(|(client, session)| (session.used, *client)).collect();
        oldest.sort_unstable();
        for (_, client) in oldest.into_iter().take(EVICTION_BATCH_SIZE) {
            self.state.sessions.remove(&client);
            self.changed.insert(Key::Session(client));
        }
    }
}
