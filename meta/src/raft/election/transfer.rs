//! Transfers the leadership of the group to another voter.
//!
//! **Invariants**
//! * The successor stands for election only once it has the leader's entire log, and only if the witnesses allow it
//!   (O20). Voters would reject a candidate with a shorter log.
//! * Nothing is paused before the successor has answered a heartbeat, so a failed voter does not delay other failovers.
//! * Once the successor has been asked, the leader sends no more heartbeats. If the transfer fails then, an ordinary
//!   election follows.

use std::time::Duration;

use openraft::Instant as _;
use openraft::async_runtime::WatchReceiver as _;
use openraft::raft::TransferLeaderRequest;
use openraft::type_config::alias::InstantOf;
use stela_common::clock::ms;
use stela_proto::raft as pb;
use stela_types::code::{Code, Refusal};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::raft::membership::voters::MemberStatus;
use crate::raft::network::channels::Lane;
use crate::raft::node::{RaftNode, RunningMember};
use crate::raft::types::{Metrics, TypeConfig};

/// The timeout of a leadership transfer.
const LEADERSHIP_TRANSFER_TIMEOUT: Duration = Duration::from_secs(4);
/// How long the leader waits for a possible successor to answer. This is less than a client's first attempt lasts.
const PROBE_TIMEOUT: Duration = Duration::from_millis(800);
/// How long the leader waits for its successor to receive the entries in flight.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);

impl RaftNode {
    /// Transfers leadership to the voter at address `to`, or to the first voter that answers.
    ///
    /// # Errors
    /// Fails if there is no eligible voter, or it does not take over in time.
    pub async fn hand_over(&self, to: Option<&str>) -> Result<(), Refusal> {
        self.hand_over_because(to, "an operator requested it").await
    }

    /// Like [`hand_over`](Self::hand_over), with the reason that the successor records in the timeline.
    pub(crate) async fn hand_over_because(
        &self,
        to: Option<&str>,
        reason: &str,
    ) -> Result<(), Refusal> {
        let mut members = self.member_statuses();
        if !members.iter().any(|member| may_succeed(member, to)) {
            members = self.settled_members().await;
        }
        self.hand_over_among(&members, to, reason).await
    }

    /// Like [`hand_over`](Self::hand_over), for a request that may be a retry. It succeeds immediately if leadership
    /// has already passed from the nameserver at `from` to this one, and this one satisfies the request.
    ///
    /// # Errors
    /// Fails for the same reasons as `hand_over`.
    pub async fn hand_over_from(&self, from: &str, to: Option<&str>) -> Result<(), Refusal> {
        let is_successor = |member: &MemberStatus| {
            member.leader && member.endpoint != from && to.is_none_or(|to| to == member.endpoint)
        };
        if self.member_statuses().iter().any(is_successor) {
            return Ok(());
        }
        self.hand_over(to).await
    }

    /// Chooses a successor among `members`, lets it catch up, and asks it to stand for election.
    pub(in crate::raft) async fn hand_over_among(
        &self,
        members: &[MemberStatus],
        to: Option<&str>,
        reason: &str,
    ) -> Result<(), Refusal> {
        let rejected = |text: String| Refusal::new(Code::InvalidParameter, text);
        let member = self.member().ok_or(Code::NotLeader)?;
        let Some((endpoint, identity)) = self.find_successor(member, members, to).await else {
            return Err(rejected(match to {
                Some(to) if members.iter().any(|member| member.leader && member.endpoint == to) => {
                    format!("{to} leads already")
                }
                Some(to) => format!("{to} cannot lead: it does not vote, or does not answer"),
                None => "no other nameserver can lead".into(),
            }));
        };

        let _transfer = self.transfer_lock.lock().await;
        let catch_up_timeout = self.channels().scale_timeout(CATCH_UP_TIMEOUT);
        let Ok(Some(())) = timeout(catch_up_timeout, self.stop_leading(member, identity.to)).await
        else {
            return Err(rejected(format!("{endpoint} has not received the last entries in time")));
        };

        let request = async {
            let mut client = self.channels().client(&endpoint, Lane::Control)?;
            let reason = format!("{} handed over because {reason}", self.endpoint());
            client.lead(pb::LeadRequest { from: Some(identity), reason }).await
        };

        // If any successor will do, the request is canceled once there is one, so that the candidate does not depose
        // it.
        let mut leadership = self.leadership();
        let succeeded = leadership.wait_for(|current| !current.here && current.leader.is_some());
        let transfer_timeout = self.channels().scale_timeout(LEADERSHIP_TRANSFER_TIMEOUT);
        let outcome = tokio::select! {
            outcome = timeout(transfer_timeout, request) => outcome,
            Ok(_) = succeeded, if to.is_none() => return Ok(()),
        };

        match outcome {
            Ok(Ok(reply)) if reply.get_ref().leads => Ok(()),
            Ok(Err(status)) => Err(rejected(format!("{endpoint}: {}", status.message()))),
            _ => Err(rejected(format!("{endpoint} has not taken over in time"))),
        }
    }

    /// Returns whether this nameserver is waiting for its successor, and therefore must not stand for election itself.
    pub(in crate::raft) fn is_handing_over(&self) -> bool {
        self.transfer_lock.try_lock().is_err()
    }

    /// Returns the address of the first possible successor that answers a heartbeat, and the identity for calls to it.
    async fn find_successor(
        &self,
        member: &RunningMember,
        members: &[MemberStatus],
        to: Option<&str>,
    ) -> Option<(String, pb::Identity)> {
        let candidates = members.iter().filter(|member| may_succeed(member, to));
        let candidates: Vec<u64> = candidates.map(|member| member.id).collect();
        if candidates.is_empty() {
            return None;
        }

        let started_at = InstantOf::<TypeConfig>::now();
        let answering = |metrics: &Metrics| {
            let sent_at = |id: &u64| *metrics.heartbeat.as_ref()?.get(id)?;
            candidates
                .iter()
                .copied()
                .find(|id| sent_at(id).is_some_and(|time| *time >= started_at))
        };
        member.raft.trigger().heartbeat().await.ok()?;

        let mut metrics = member.raft.metrics();
        let answered = metrics.wait_until(|metrics| answering(metrics).is_some());
        let answered = timeout(self.channels().scale_timeout(PROBE_TIMEOUT), answered).await;
        let successor = answering(&answered.ok()?.ok()?)?;
        self.peers().into_iter().find(|(_, identity)| identity.to == successor)
    }

    /// Pauses the proposals until the member `successor` has every entry, and then makes openraft stop its heartbeats
    /// and reject all proposals. Returns `None` if openraft has stopped.
    async fn stop_leading(&self, member: &RunningMember, successor: u64) -> Option<()> {
        let _pause = member.proposer.pause().await?;

        // The metrics may not show the last entry yet, although it has been applied.
        let applied = self.store().applied();
        let has_entire_log = |metrics: &Metrics| {
            let log_end = metrics.last_log_index.unwrap_or(0).max(applied);
            let matched =
                metrics.replication.as_ref().and_then(|progress| *progress.get(&successor)?);
            matched.is_some_and(|matched| matched.index >= log_end)
        };
        member.raft.metrics().wait_until(has_entire_log).await.ok()?;
        member.raft.trigger().transfer_leader(successor).await.ok()
    }

    /// Returns the reason of the transfer that has just made this nameserver the leader, if there was one.
    pub(crate) fn take_transfer_reason(&self) -> Option<String> {
        let (reason, expires_at) = self.transfer_reason.lock().take()?;
        (Instant::now() < expires_at).then_some(reason)
    }

    /// Stands for election at the request of the leader `from`. Returns whether this nameserver has become the leader
    /// before the transfer timed out.
    pub(in crate::raft) async fn take_lead(&self, from: u64, reason: String) -> bool {
        let Some(member) = self.member() else { return false };
        let vote = member.metrics().vote;
        if !vote.committed || vote.leader_id.node_id != from || !self.is_eligible() {
            return self.leadership().borrow().here;
        }

        let deadline = Instant::now() + self.channels().scale_timeout(LEADERSHIP_TRANSFER_TIMEOUT);
        *self.transfer_reason.lock() = Some((reason, deadline));
        let request = TransferLeaderRequest::new(vote, member.id, None);
        let Ok(Ok(())) = member.raft.handle_transfer_leader(request).await else { return false };

        let mut leadership = self.leadership();
        let elected = leadership.wait_for(|current| current.here);
        tokio::select! {
            elected = timeout_at(deadline, elected) => matches!(elected, Ok(Ok(_))),
            () = self.stand_again_after_lease(member), if !self.supports_pre_vote() => false,
        }
    }

    /// Stands for election once more when the leader's lease has expired, and never returns. Before level 6, the voters
    /// cannot tell a transfer from another election, and reject the first attempt.
    async fn stand_again_after_lease(&self, member: &RunningMember) {
        let config = &self.config().raft;
        sleep(ms(config.election_max_ms + config.heartbeat_ms / 2)).await;

        let has_pre_vote = false;
        let _ = member.raft.trigger().elect(has_pre_vote).await; // the caller times out if openraft has stopped
        std::future::pending().await
    }
}

/// Returns whether a member can become the leader, if the request names the address `to`.
fn may_succeed(member: &MemberStatus, to: Option<&str>) -> bool {
    let is_requested = to.is_none_or(|to| to == member.endpoint);
    is_requested && member.voter && !member.leader && member.has_caught_up()
}
