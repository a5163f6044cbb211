//! Delays the next election of a candidate that was rejected by a member with a longer log (O24).
//!
//! openraft has such a backoff too, but ends it only when the member next stands for election. It would therefore
//! delay a failover that happens long after the member has caught up.

use std::time::{Duration, Instant};

use openraft::raft::{VoteRequest, VoteResponse};
use parking_lot::Mutex;
use stela_common::clock::ms;

use crate::config::RaftConfig;

/// The length of the backoff in election timeouts. A member with a longer log may need two attempts to win.
const BACKOFF_TIMEOUTS: u32 = 3;

/// The period in which this member leaves the election to others.
pub struct ElectionBackoff {
    length: Duration,
    ends_at: Mutex<Option<Instant>>,
}

impl ElectionBackoff {
    pub(super) fn new(config: &RaftConfig) -> Self {
        Self { length: ms(config.election_max_ms) * BACKOFF_TIMEOUTS, ends_at: Mutex::default() }
    }

    /// Starts the backoff if the voter has a longer log. Returns a reply that does not start openraft's backoff.
    pub(super) fn on_vote_reply(
        &self,
        request: &VoteRequest<u64>,
        mut reply: VoteResponse<u64>,
        now: Instant,
    ) -> VoteResponse<u64> {
        if reply.last_log_id > request.last_log_id {
            *self.ends_at.lock() = Some(now + self.length);
            reply.last_log_id = request.last_log_id;
        }
        reply
    }

    pub(super) fn is_active(&self, now: Instant) -> bool {
        self.ends_at.lock().is_some_and(|ends_at| now < ends_at)
    }
}

#[cfg(test)]
mod tests {
    use openraft::testing::log_id;

    use super::*;
    use crate::raft::types::Vote;

    #[test]
    fn only_a_longer_log_starts_the_backoff_and_it_expires() {
        let backoff = ElectionBackoff::new(&RaftConfig::default());
        let request = VoteRequest::new(Vote::new(2, 1), Some(log_id(1, 3, 7)));
        let rejection =
            |index| VoteResponse::new(Vote::new(2, 2), Some(log_id(1, 3, index)), false);
        let now = Instant::now();

        backoff.on_vote_reply(&request, rejection(7), now);
        assert!(!backoff.is_active(now));

        assert_eq!(backoff.on_vote_reply(&request, rejection(8), now), rejection(7));
        assert!(backoff.is_active(now + ms(1124)));
        assert!(!backoff.is_active(now + ms(1125)));
    }
}
