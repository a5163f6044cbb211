//! Transfers the leadership of the group to another voter.
//!
//! **Invariants**
//! * The successor stands for election only once it has the leader's entire log, and only if the witnesses allow it
//!   (O20). Voters would reject a candidate with a shorter log.
//! * Nothing is paused before the successor has stored a new entry, so a voter that has failed, or whose disk hangs,
//!   does not delay other changes.
//! * Once the successor has been asked, the leader sends no more heartbeats. If the transfer fails then, an ordinary
//!   election follows.

use std::collections::BTreeSet;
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
/// How long the leader waits for a possible successor to answer.
const PROBE_TIMEOUT: Duration = Duration::from_millis(800);
/// How long the leader waits for a successor to store a new entry, and then for it to store those in flight.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);

impl RaftNode {
    /// Transfers leadership to the first voter that stores a new entry, among those at the addresses `to` or, if that is
    /// empty, among all. The successor records the reason in the timeline.
    ///
    /// # Errors
    /// Fails if there is no eligible voter, or it does not take over in time.
    pub async fn hand_over_because(&self, to: &[&str], reason: &str) -> Result<(), Refusal> {
        let _transfer = self.transfer_lock.lock().await;
        if !self.leadership().borrow().here {
            return Err(Code::NotLeader.into());
        }

        let member = self.member().ok_or(Code::NotLeader)?;
        let (endpoint, identity) = self.choose_successor(member, to).await?;

        let catch_up_timeout = self.channels().scale_timeout(CATCH_UP_TIMEOUT);
        let stopped = timeout(catch_up_timeout, self.stop_leading(member, identity.to)).await;
        stopped.ok().flatten().ok_or_else(too_slow)?;
        self.abstain_for(ms(2 * self.config().raft.longest_election_timeout_ms()));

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
            Ok(_) = succeeded, if to.is_empty() => return Ok(()),
        };

        let cause = match outcome {
            Ok(Ok(reply)) if reply.get_ref().leads => return Ok(()),
            Ok(Err(status)) => format!("{endpoint}: {}", status.message()),
            _ => format!("{endpoint} has not taken over in time"),
        };
        let text =
            format!("{cause}, so an election decides who leads: check stela cluster members");
        Err(Refusal::new(Code::SetFailed, text))
    }

    /// Returns the address of the first possible successor that stores a new entry, and the identity for calls to it.
    async fn choose_successor(
        &self,
        member: &RunningMember,
        to: &[&str],
    ) -> Result<(String, pb::Identity), Refusal> {
        let mut members = self.member_statuses();
        if !members.iter().any(|member| may_succeed(member, to)) {
            members = self.settled_members().await;
        }

        let candidates = members.iter().filter(|member| may_succeed(member, to));
        let candidates: BTreeSet<u64> = candidates.map(|member| member.id).collect();
        if candidates.is_empty() || self.probe(member, &candidates).await.is_none() {
            let text = match to {
                [to] if *to == self.endpoint() => format!("{to} leads already"),
                [to] => format!("{to} cannot lead: it does not vote, or does not answer"),
                _ => "no other nameserver can lead".into(),
            };
            return Err(Refusal::new(Code::InvalidParameter, text));
        }

        let catch_up_timeout = self.channels().scale_timeout(CATCH_UP_TIMEOUT);
        let working = self.working_members(|working| !working.is_disjoint(&candidates));
        let working = timeout(catch_up_timeout, working).await.unwrap_or(Ok(BTreeSet::new()))?;
        let successor = working.intersection(&candidates).next();

        let mut peers = self.peers().into_iter();
        peers.find(|(_, identity)| Some(&identity.to) == successor).ok_or_else(too_slow)
    }

    /// Sends a heartbeat, and returns `None` unless one of the `candidates` answers it in time.
    async fn probe(&self, member: &RunningMember, candidates: &BTreeSet<u64>) -> Option<()> {
        let started_at = InstantOf::<TypeConfig>::now();
        let has_answer = |metrics: &Metrics| {
            let sent_at = |id: &u64| *metrics.heartbeat.as_ref()?.get(id)?;
            candidates.iter().filter_map(sent_at).any(|time| *time >= started_at)
        };
        member.raft.trigger().heartbeat().await.ok()?;

        let mut metrics = member.raft.metrics();
        let probe_timeout = self.channels().scale_timeout(PROBE_TIMEOUT);
        timeout(probe_timeout, metrics.wait_until(has_answer)).await.ok()?.ok().map(drop)
    }

    /// Pauses all changes until the member `successor` has every entry, and then makes openraft stop its heartbeats
    /// and reject all proposals. Returns `None` if openraft has stopped.
    async fn stop_leading(&self, member: &RunningMember, successor: u64) -> Option<()> {
        // A membership change may need a proposal, and appends its own entries without the proposer.
        let _membership_pause = self.membership_changes.pause().await;
        let _proposal_pause = member.proposer.pause().await?;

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

    /// Keeps this nameserver from standing for election for at least `duration`.
    pub(crate) fn abstain_for(&self, duration: Duration) {
        let mut until = self.abstains_until.lock();
        *until = (*until).max(Instant::now() + duration);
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

/// Returns the refusal for a successor that answers heartbeats, but does not store entries.
fn too_slow() -> Refusal {
    let text = "the successor has not stored the last entries in time: check its disk and network";
    Refusal::new(Code::InvalidParameter, text)
}

/// Returns whether a member can become the leader, if the request names the addresses `to`.
fn may_succeed(member: &MemberStatus, to: &[&str]) -> bool {
    let is_requested = to.is_empty() || to.contains(&member.endpoint.as_str());
    is_requested && member.voter && !member.leader && member.has_caught_up()
}
