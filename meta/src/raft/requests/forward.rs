//! Commands and linearizable reads on any nameserver. The leader handles them locally, and followers forward them to
//! the leader.
//!
//! **Invariants**
//! * A command is retried only if the last attempt definitely had no effect, or if it has a request ID by which the
//!   state machine detects duplicates. Once an attempt may have taken effect, the result is `Unknown` unless a later
//!   attempt gets a definite reply.
//! * Each retryable attempt gets only part of the total timeout, so that an unresponsive leader cannot use all of it.

use std::time::Duration;

use bytes::Bytes;
use stela_common::clock::wall_ms;
use stela_meta_state::command::{Command, Proposal, RequestId};
use stela_meta_state::reply::Reply;
use stela_proto::raft as pb;
use stela_types::code::Code;
use stela_types::wire;
use tokio::time::{Instant, timeout_at};
use tonic::{Request, Status};

use super::committed::Committed;
use crate::raft::error::{NotLeading, ProposeError, REQUEST_TIMEOUT};
use crate::raft::network::channels::Lane;
use crate::raft::node::RaftNode;

/// The delay between attempts, unless leadership changes sooner.
const RETRY_DELAY: Duration = Duration::from_millis(20);
/// The timeout of one retryable attempt.
const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(1500);

impl RaftNode {
    /// Proposes a command from any nameserver. Returns the reply and the index at which the command was applied.
    ///
    /// # Errors
    /// See [`ProposeError`].
    pub async fn propose(
        &self,
        command: Command,
        request: Option<RequestId>,
    ) -> Result<Committed, ProposeError> {
        let proposal = Proposal { request, now: wall_ms(), command };
        let deadline = Instant::now() + REQUEST_TIMEOUT;
        let mut leadership = self.leadership();
        let mut may_have_applied = false;
        let mut last_error = ProposeError::NotLeading { hint: None };

        loop {
            let current = leadership.borrow_and_update().clone();
            let until = if request.is_some() {
                deadline.min(Instant::now() + ATTEMPT_TIMEOUT)
            } else {
                deadline
            };
            let attempt = if current.here {
                self.propose_one(proposal.clone(), until).await
            } else {
                self.forward(&proposal, until).await
            };

            // After an unknown outcome, only a request ID makes a retry safe.
            match attempt {
                Err(ProposeError::Unknown) if request.is_none() => {
                    return Err(ProposeError::Unknown);
                }
                Err(ProposeError::Unknown) => may_have_applied = true,
                Err(e @ (ProposeError::NotLeading { .. } | ProposeError::Unsent(_))) => {
                    last_error = e
                }
                outcome => return outcome,
            }

            if Instant::now() + RETRY_DELAY >= deadline || self.is_stopping() {
                return Err(match last_error {
                    _ if may_have_applied => ProposeError::Unknown,
                    ProposeError::NotLeading { .. } => {
                        ProposeError::Unsent("no leader is known".into())
                    }
                    last_error => last_error,
                });
            }
            let _ = tokio::time::timeout(RETRY_DELAY, leadership.changed()).await; // retry in either case
        }
    }

    /// Proposes one command on this nameserver, without forwarding it.
    pub(crate) async fn propose_one(
        &self,
        proposal: Proposal,
        deadline: Instant,
    ) -> Result<Committed, ProposeError> {
        if let Some(request) = proposal.request
            && let Some(committed) = self.reply_to_earlier_attempt(request, deadline).await?
        {
            return Ok(committed);
        }

        let Committed { reply: mut replies, index } =
            self.propose_here_until(vec![proposal], deadline).await?;
        // The state machine replies to each command. There is no reply if the entry was applied before the reply was
        // requested.
        replies.pop().map(|reply| Committed { reply, index }).ok_or(ProposeError::Unknown)
    }

    /// Proposes commands in one entry, in order. Only the leader can do this.
    ///
    /// # Errors
    /// See [`ProposeError`].
    pub async fn propose_batch(
        &self,
        commands: Vec<Command>,
    ) -> Result<Committed<Vec<Reply>>, ProposeError> {
        let now = wall_ms();
        let proposals =
            commands.into_iter().map(|command| Proposal { request: None, now, command }).collect();
        self.propose_here_until(proposals, Instant::now() + REQUEST_TIMEOUT).await
    }

    /// Sends a proposal to the leader, without retrying.
    async fn forward(
        &self,
        proposal: &Proposal,
        until: Instant,
    ) -> Result<Committed, ProposeError> {
        let Some((leader, from)) = self.leader() else {
            return Err(ProposeError::NotLeading { hint: None });
        };
        let needed = proposal.command.level();
        if !needed.is_first() && !self.leader_names_level() {
            return Err(ProposeError::Level(format!(
                "this needs format level {needed}: nameserver {leader}, which leads, runs a version that knows up to level 1"
            )));
        }

        let unsent = |text: String| ProposeError::Unsent(text);
        let command = rmp_serde::to_vec_named(proposal).map_err(|e| unsent(e.to_string()))?;
        let mut client =
            self.channels().client(&leader, Lane::Control).map_err(|e| unsent(e.to_string()))?;
        let mut request =
            Request::new(pb::ForwardRequest { from: Some(from), command: Bytes::from(command) });
        request.set_timeout(until.saturating_duration_since(Instant::now()));

        let sent = timeout_at(until, client.forward(request));
        let retryable = proposal.request.is_some();
        let reply = tokio::select! {
            reply = sent => reply,
            // A deposed leader may never reply, so retry at the new one.
            () = self.wait_for_new_leader(&leader), if retryable => return Err(ProposeError::Unknown),
        };

        let reply = match reply {
            Err(_) => return Err(ProposeError::Unknown),
            Ok(Err(status)) if had_no_effect(&status) => {
                return Err(unsent(format!("{leader}: {}", status.message())));
            }
            Ok(Err(_)) => return Err(ProposeError::Unknown),
            Ok(Ok(reply)) => reply.into_inner(),
        };
        decode_forward_reply(reply, proposal)
    }

    /// Waits until [`store`](Self::store) reflects everything that was acknowledged before the call, and returns the
    /// applied index. Works on any nameserver.
    ///
    /// # Errors
    /// Fails if no leader with a quorum is found, or this nameserver does not catch up, before the deadline.
    pub async fn linearizable(&self) -> Result<u64, NotLeading> {
        let deadline = Instant::now() + REQUEST_TIMEOUT;
        let mut leadership = self.leadership();
        loop {
            let current = leadership.borrow_and_update().clone();
            let read_index = if self.has_state_mismatch() {
                None
            } else if current.here {
                self.confirm().await.ok()
            } else if current.leader.is_some() {
                self.index_from_leader().await
            } else {
                None
            };

            if let Some(index) = read_index {
                let mut applied = self.store().watch();
                if let Ok(Ok(applied_index)) =
                    timeout_at(deadline, applied.wait_for(|applied_index| *applied_index >= index))
                        .await
                {
                    return Ok(*applied_index);
                }
            }

            if Instant::now() + RETRY_DELAY >= deadline || self.is_stopping() {
                return Err(NotLeading { hint: current.leader });
            }
            let _ = tokio::time::timeout(RETRY_DELAY, leadership.changed()).await; // retry in either case
        }
    }

    /// Requests a read index from the leader, without retrying.
    pub(crate) async fn request_read_index(&self) -> Option<u64> {
        let (leader, from) = self.leader()?;
        let mut client = self.channels().client(&leader, Lane::Control).ok()?;
        let mut request = Request::new(pb::ReadIndexRequest { from: Some(from) });
        request.set_timeout(ATTEMPT_TIMEOUT);

        tokio::select! {
            reply = tokio::time::timeout(ATTEMPT_TIMEOUT, client.read_index(request)) => match reply {
                Ok(Ok(reply)) if !reply.get_ref().not_leader => Some(reply.get_ref().index),
                _ => None,
            },
            () = self.wait_for_new_leader(&leader) => None,
        }
    }

    /// Waits until a nameserver other than `leader` is the leader.
    async fn wait_for_new_leader(&self, leader: &str) {
        let mut leadership = self.leadership();
        let _ = leadership
            .wait_for(|current| {
                current.here || current.leader.as_ref().is_some_and(|endpoint| endpoint != leader)
            })
            .await;
    }
}

/// Converts the leader's reply to a forwarded proposal into its outcome.
fn decode_forward_reply(
    reply: pb::ForwardReply,
    proposal: &Proposal,
) -> Result<Committed, ProposeError> {
    if reply.not_leader {
        let hint = Some(reply.hint).filter(|hint| !hint.is_empty());
        return Err(ProposeError::NotLeading { hint });
    }

    match wire::outcome(reply.status.as_ref()) {
        Ok(()) => {
            let answer = rmp_serde::from_slice(&reply.reply).map_err(|_| ProposeError::Unknown)?;
            Ok(Committed { reply: answer, index: reply.index })
        }
        Err(refusal) if refusal.code == Code::TooLarge => {
            Err(ProposeError::TooLarge { bytes: proposal_bytes(proposal) })
        }
        Err(refusal) if refusal.code == Code::LevelTooLow => Err(ProposeError::Level(refusal.text)),
        Err(_) => Err(ProposeError::Unknown),
    }
}

/// Returns whether the request definitely had no effect, because the connection was refused or the call was rejected
/// before the command was processed.
fn had_no_effect(status: &Status) -> bool {
    matches!(
        status.code(),
        tonic::Code::PermissionDenied
            | tonic::Code::InvalidArgument
            | tonic::Code::FailedPrecondition
    ) || wire::connection_refused(status)
}

fn proposal_bytes(proposal: &Proposal) -> usize {
    rmp_serde::to_vec_named(proposal).map_or(0, |bytes| bytes.len())
}
