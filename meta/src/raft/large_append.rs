//! Lets a large `AppendEntries` call outlast openraft's deadline (O25).
//!
//! openraft cancels a call after one heartbeat interval, and sends the same entries again. Entries that need longer
//! to be transferred and decoded would never commit, and neither would any later entry. A large call therefore runs in
//! its own task, and openraft's retries wait for that task.
//!
//! **Invariants**
//! * A reply answers only a request with the same vote and the same preceding entry. A leader never changes its log,
//!   so the entries of one such request are a prefix of those of the other.
//! * A reply acknowledges only entries that the call contained, although the retry may contain more.
//! * A request without entries never receives an earlier reply, because such requests confirm the leadership.

use std::future::Future;
use std::time::Duration;

use openraft::EntryPayload;
use openraft::error::NetworkError;
use openraft::raft::{AppendEntriesRequest, AppendEntriesResponse};
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::types::{LogId, RpcError, TypeConfig, Vote};

/// The deadline of a large call. Keep-alives detect a dead receiver sooner.
pub(super) const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// Below this size, the duration of a call hardly depends on its entries.
const MIN_LARGE_BYTES: usize = 4 << 10;
/// How long separate heartbeats accompany a transfer. Afterwards, the followers may elect a leader with a better link.
const HEARTBEAT_PERIOD: Duration = Duration::from_secs(3);

type Request = AppendEntriesRequest<TypeConfig>;
type Reply = Result<AppendEntriesResponse<u64>, RpcError>;

/// Returns whether the request may miss openraft's deadline because of its size.
pub(super) fn is_large(request: &Request) -> bool {
    let sizes = request.entries.iter().map(|entry| match &entry.payload {
        EntryPayload::Normal(payload) => payload.bytes().len(),
        EntryPayload::Blank | EntryPayload::Membership(_) => 0,
    });
    sizes.sum::<usize>() >= MIN_LARGE_BYTES
}

/// The attempts to send one member the entries after one log position. Dropping it cancels the running call.
pub(super) struct LargeAppend {
    vote: Vote,
    previous: Option<LogId>,
    started_at: Instant,
    /// The last entry of the call.
    last_sent: Option<LogId>,
    /// The call whose reply has not been returned yet, if there is one.
    call: JoinSet<Reply>,
}

impl LargeAppend {
    pub(super) fn new(request: &Request) -> Self {
        Self {
            vote: request.vote,
            previous: request.prev_log_id,
            started_at: Instant::now(),
            last_sent: None,
            call: JoinSet::new(),
        }
    }

    /// Returns whether the request begins with the same entries.
    pub(super) fn is_retried_by(&self, request: &Request) -> bool {
        self.vote == request.vote && self.previous == request.prev_log_id
    }

    /// Returns whether the member needs a separate heartbeat, because the usual ones queue behind the running call.
    pub(super) fn needs_heartbeat(&self) -> bool {
        !self.call.is_empty() && self.started_at.elapsed() < HEARTBEAT_PERIOD
    }

    /// Waits for the running call, or else starts `new_call`. The call continues if this future is dropped.
    pub(super) async fn reply(
        &mut self,
        request: &Request,
        new_call: impl Future<Output = Reply> + Send + 'static,
    ) -> Reply {
        let last_requested = request.entries.last().map(|entry| entry.log_id);
        if self.call.is_empty() {
            self.last_sent = last_requested;
            self.call.spawn(new_call);
        }

        let finished = self.call.join_next().await.expect("a call has been spawned");
        let acknowledged = match finished.map_err(|e| NetworkError::new(&e))?? {
            AppendEntriesResponse::Success => self.last_sent,
            AppendEntriesResponse::PartialSuccess(matching) => matching,
            rejection => return Ok(rejection),
        };
        Ok(AppendEntriesResponse::PartialSuccess(acknowledged.min(last_requested)))
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use openraft::raft::AppendEntriesResponse::{Conflict, PartialSuccess, Success};
    use openraft::testing::log_id;

    use super::super::types::Entry;
    use super::*;

    /// Returns a request with the entries from index 1 to `last`.
    fn request(last: u64) -> Request {
        let entry = |index| Entry { log_id: log_id(1, 1, index), payload: EntryPayload::Blank };
        Request {
            vote: Vote::new_committed(1, 1),
            prev_log_id: Some(log_id(1, 1, 0)),
            entries: (1..=last).map(entry).collect(),
            leader_commit: None,
        }
    }

    /// Starts a call with three entries that will return `reply`, and stops waiting for it.
    fn abandon_call(append: &mut LargeAppend, reply: Reply) {
        assert!(append.reply(&request(3), async { reply }).now_or_never().is_none());
    }

    async fn retry(append: &mut LargeAppend, last: u64) -> Reply {
        append.reply(&request(last), async { panic!("the entries were sent again") }).await
    }

    #[tokio::test]
    async fn a_retry_acknowledges_only_entries_that_were_sent_and_requested() {
        for (requested, acknowledged) in [(2, 2), (3, 3), (5, 3)] {
            let mut append = LargeAppend::new(&request(3));
            abandon_call(&mut append, Ok(Success));

            let reply = retry(&mut append, requested).await.unwrap();
            assert_eq!(reply, PartialSuccess(Some(log_id(1, 1, acknowledged))));
        }
    }

    #[tokio::test]
    async fn a_rejection_is_returned_once() {
        let mut append = LargeAppend::new(&request(3));
        abandon_call(&mut append, Ok(Conflict));
        assert_eq!(retry(&mut append, 3).await.unwrap(), Conflict);

        let reply = append.reply(&request(4), async { Ok(Success) }).await.unwrap();
        assert_eq!(reply, PartialSuccess(Some(log_id(1, 1, 4))));
    }

    #[test]
    fn a_request_with_another_vote_or_position_is_no_retry() {
        let append = LargeAppend::new(&request(3));
        assert!(append.is_retried_by(&request(5)));
        assert!(!append.is_retried_by(&Request { vote: Vote::new_committed(2, 1), ..request(3) }));
        assert!(!append.is_retried_by(&Request { prev_log_id: None, ..request(3) }));
    }

    #[tokio::test(start_paused = true)]
    async fn a_failed_call_does_not_prolong_the_heartbeats() {
        let mut append = LargeAppend::new(&request(3));
        assert!(!append.needs_heartbeat());

        let reset = NetworkError::new(&std::io::Error::other("connection reset"));
        abandon_call(&mut append, Err(reset.into()));
        assert!(append.needs_heartbeat());

        tokio::time::advance(HEARTBEAT_PERIOD).await;
        assert!(retry(&mut append, 3).await.is_err());
        abandon_call(&mut append, Ok(Success));
        assert!(!append.needs_heartbeat());
    }
}
