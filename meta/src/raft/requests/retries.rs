//! Answers a retried command from its earlier attempt, instead of appending it to the log again.
//!
//! A command is retried when replication is slow, and each further copy would slow it down more. A copy that this
//! module misses is harmless, because the state machine applies each request ID only once.

use openraft::EntryPayload;
use stela_meta_state::command::RequestId;
use tokio::time::{Instant, timeout_at};

use super::committed::Committed;
use crate::raft::error::ProposeError;
use crate::raft::node::RaftNode;
use crate::raft::types::Entry;

/// Bounds the search for an earlier attempt, because entries accumulate while there is no quorum.
const MAX_SEARCHED_ENTRIES: usize = 16;

impl RaftNode {
    /// Waits for the reply to an earlier attempt of the request. Returns `None` if the request must be proposed.
    pub(in crate::raft) async fn reply_to_earlier_attempt(
        &self,
        request: RequestId,
        deadline: Instant,
    ) -> Result<Option<Committed>, ProposeError> {
        if !self.leadership().borrow().here {
            return Ok(None);
        }

        let unapplied = self.log().cached_after(self.store().applied(), MAX_SEARCHED_ENTRIES);
        if let Some(entry) = unapplied.iter().rfind(|entry| contains_request(entry, request)) {
            let mut applied = self.store().watch();
            let reached = applied.wait_for(|applied| *applied >= entry.log_id.index);
            if !matches!(timeout_at(deadline, reached).await, Ok(Ok(_))) {
                return Err(ProposeError::Unknown);
            }
        }

        // Another leader may have replaced the entry, so only the state shows whether the request was applied.
        Ok(self.store().read(|state| {
            let session = state.sessions.get(&request.client)?;
            let is_applied = session.seq == request.seq;
            is_applied.then(|| Committed { reply: session.reply.clone(), index: state.applied })
        }))
    }
}

fn contains_request(entry: &Entry, request: RequestId) -> bool {
    let EntryPayload::Normal(payload) = &entry.payload else { return false };
    let Ok(batch) = payload.batch() else { return false };
    batch.commands.iter().any(|proposal| proposal.request == Some(request))
}
