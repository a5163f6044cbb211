//! Transfers the leadership of the group to another voter.
//!
//! **Invariants**
//! * The successor stands for election only once it has the leader's entire log, and the leader proposes nothing until
//!   it has stepped down. Voters reject a candidate with a shorter log, whose attempts would then keep deposing every
//!   other leader.
//! * Nothing is paused before the successor has answered a probe, so a failed voter does not delay other failovers.
//! * Proposals and heartbeats resume if the transfer fails or is cancelled.

use std::convert::Infallible;
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use stela_proto::raft as pb;
use stela_types::code::{Code, Refusal};
use tokio::time::{Instant, timeout, timeout_at};

use super::channels::Lane;
use super::node::RaftNode;
use super::propose::ProposalPause;
use super::types::{Metrics, Raft};
use super::voters::MemberStatus;

/// The timeout of a leadership transfer.
const LEADERSHIP_TRANSFER_TIMEOUT: Duration = Duration::from_secs(4);
/// How long the leader waits for a possible successor to answer. This is less than a client's first attempt lasts.
const PROBE_TIMEOUT: Duration = Duration::from_millis(800);
/// How long the leader waits for its successor to receive the entries in flight.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);
/// How long proposals stay paused if the successor does not stand for election.
const STEP_DOWN_TIMEOUT: Duration = Duration::from_secs(1);
/// The delay between attempts to be elected. The others reject votes until the leader's lease expires.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// An election normally ends within this time. Attempts that still fail are probably too short for a busy machine.
const SLOW_RETRY_AFTER: Duration = Duration::from_millis(900);
/// The delay between later attempts. With a longer one, the other voters would stand for election first.
const SLOW_RETRY_DELAY: Duration = Duration::from_millis(250);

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
    pub(super) async fn hand_over_among(
        &self,
        members: &[MemberStatus],
        to: Option<&str>,
        reason: &str,
    ) -> Result<(), Refusal> {
        let rejected = |text: String| Refusal::new(Code::InvalidParameter, text);
        let member = self.member().ok_or(Code::NotLeader)?;
        let Some((endpoint, identity)) = self.find_successor(members, to).await else {
            return Err(rejected(match to {
                Some(to) if members.iter().any(|member| member.leader && member.endpoint == to) => {
                    format!("{to} leads already")
                }
                Some(to) => format!("{to} cannot lead: it does not vote, or does not answer"),
                None => "no other nameserver can lead".into(),
            }));
        };

        // Voters would reject a successor with a shorter log.
        let catch_up_timeout = self.channels().scale_timeout(CATCH_UP_TIMEOUT);
        let caught_up = timeout(catch_up_timeout, self.replicate_entire_log(identity.to)).await;
        let Ok(Some(proposal_pause)) = caught_up else {
            return Err(rejected(format!("{endpoint} has not received the last entries in time")));
        };

        // The others vote only once this leader's lease has expired.
        let heartbeat_pause = HeartbeatPause::new(&member.raft);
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
            never = self.resume_after_step_down(proposal_pause) => match never {},
        };
        drop(heartbeat_pause);

        match outcome {
            Ok(Ok(reply)) if reply.get_ref().leads => Ok(()),
            Ok(Err(status)) => Err(rejected(format!("{endpoint}: {}", status.message()))),
            _ => Err(rejected(format!("{endpoint} has not taken over in time"))),
        }
    }

    /// Probes the voters that may succeed this leader. Returns the address of the first one that answers, and the
    /// identity for calls to it.
    async fn find_successor(
        &self,
        members: &[MemberStatus],
        to: Option<&str>,
    ) -> Option<(String, pb::Identity)> {
        let is_eligible =
            |id: u64| members.iter().any(|member| member.id == id && may_succeed(member, to));
        let mut probes = FuturesUnordered::new();
        for (endpoint, identity) in self.peers() {
            if is_eligible(identity.to) {
                probes.push(self.probe(endpoint, identity));
            }
        }

        let deadline = Instant::now() + self.channels().scale_timeout(PROBE_TIMEOUT);
        while let Ok(Some(answer)) = timeout_at(deadline, probes.next()).await {
            if answer.is_some() {
                return answer;
            }
        }
        None
    }

    /// Returns its arguments if the member answers.
    async fn probe(
        &self,
        endpoint: String,
        identity: pb::Identity,
    ) -> Option<(String, pb::Identity)> {
        let mut client = self.channels().client(&endpoint, Lane::Control).ok()?;
        let request = pb::CurrentVoteRequest { from: Some(identity.clone()) };
        let has_answered = match client.current_vote(request).await {
            Ok(_) => true,
            // Versions before 0.4.0 reject this call, which shows as well that they are running.
            Err(status) => {
                matches!(status.code(), tonic::Code::Unimplemented | tonic::Code::PermissionDenied)
            }
        };
        has_answered.then_some((endpoint, identity))
    }

    /// Pauses the proposals, and waits until the member `successor` has every entry. Returns `None` if Raft has
    /// stopped.
    async fn replicate_entire_log(&self, successor: u64) -> Option<ProposalPause> {
        let member = self.member()?;
        let pause = member.proposer.pause().await?;

        // The metrics may not show the last entry yet, although it has been applied.
        let applied = *self.store().watch().borrow();
        let has_entire_log = |metrics: &Metrics| {
            let log_end = metrics.last_log_index.unwrap_or(0).max(applied);
            let matched =
                metrics.replication.as_ref().and_then(|progress| *progress.get(&successor)?);
            matched.is_some_and(|matched| matched.index >= log_end)
        };
        member.raft.metrics().wait_for(has_entire_log).await.ok()?;
        Some(pause)
    }

    /// Ends the pause once this nameserver no longer leads, so that the waiting commands are retried at its successor.
    /// It never returns, so that it can run in a `select!` without ending the transfer.
    async fn resume_after_step_down(&self, pause: ProposalPause) -> Infallible {
        let mut leadership = self.leadership();
        let stepped_down = leadership.wait_for(|leadership| !leadership.here);
        // After a timeout, this nameserver still leads, and proposes the commands itself.
        let _ = timeout(self.channels().scale_timeout(STEP_DOWN_TIMEOUT), stepped_down).await;

        drop(pause);
        std::future::pending().await
    }

    /// Returns the reason of the transfer that has just made this nameserver the leader, if there was one.
    pub(crate) fn take_transfer_reason(&self) -> Option<String> {
        let (reason, expires_at) = self.transfer_reason.lock().take()?;
        (Instant::now() < expires_at).then_some(reason)
    }

    /// Stands for election repeatedly until this nameserver is the leader, the transfer times out, or the caller
    /// cancels it. Returns whether it is the leader.
    pub(super) async fn take_lead(&self, reason: String) -> bool {
        let started = Instant::now();
        let scale = |timeout| self.channels().scale_timeout(timeout);
        let Some(member) = self.member() else { return false };
        *self.transfer_reason.lock() = Some((reason, started + scale(LEADERSHIP_TRANSFER_TIMEOUT)));

        let mut leadership = self.leadership();
        while started.elapsed() < scale(LEADERSHIP_TRANSFER_TIMEOUT) {
            if member.raft.trigger().elect().await.is_err() {
                return false;
            }

            // Votes that arrive after the next attempt has started are ignored, so the delay must cover a round trip.
            let is_slow = started.elapsed() > scale(SLOW_RETRY_AFTER);
            let delay = scale(if is_slow { SLOW_RETRY_DELAY } else { RETRY_DELAY });
            if let Ok(Ok(_)) = timeout(delay, leadership.wait_for(|current| current.here)).await {
                return true;
            }
        }
        false
    }
}

/// Returns whether a member can become the leader, if the request names the address `to`.
fn may_succeed(member: &MemberStatus, to: Option<&str>) -> bool {
    let is_requested = to.is_none_or(|to| to == member.endpoint);
    is_requested && member.voter && !member.leader && member.has_caught_up()
}

/// A guard that suspends the leader's heartbeats, so that its lease expires and the others can vote. Heartbeats resume
/// on drop, even if the caller was cancelled, because without them this nameserver could never lead again.
struct HeartbeatPause<'a>(&'a Raft);

impl<'a> HeartbeatPause<'a> {
    fn new(raft: &'a Raft) -> Self {
        raft.runtime_config().heartbeat(false);
        Self(raft)
    }
}

impl Drop for HeartbeatPause<'_> {
    fn drop(&mut self) {
        self.0.runtime_config().heartbeat(true);
    }
}
