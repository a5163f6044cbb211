//! Changes the set of voters, either at an operator's request or when a nameserver returns with an empty directory.
//!
//! **Invariants**
//! * Only a learner that has caught up becomes a voter. The voters change one step at a time, and a change that an
//!   earlier leader started is completed first.
//! * A change is rejected unless the new voter and a majority of the resulting voters store an entry that is proposed
//!   after the request.
//! * A wiped directory is a new member. It replaces the old member as a voter in a single step, because the nameserver
//!   at that address has shown that the old directory is gone (O13).

use std::collections::BTreeSet;
use std::sync::Weak;
use std::time::Duration;

use openraft::ChangeMembers;
use openraft::async_runtime::WatchReceiver as _;
use openraft::errors::{ChangeMembershipError, ClientWriteError, RaftError};
use stela_types::code::{Code, Refusal};
use tokio::time::{Instant, sleep, timeout};

use crate::raft::error::{NotLeading, REQUEST_TIMEOUT};
use crate::raft::node::RaftNode;
use crate::raft::types::{Metrics, Peer};

/// The interval at which the leader checks for members that have caught up.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// A learner that lags by at most this many entries counts as caught up, because it is about to receive them.
const MAX_CAUGHT_UP_LAG: u64 = 100;
/// How long a leader waits for the other voters to respond.
const VOTER_RESPONSE_TIMEOUT: Duration = Duration::from_millis(800);
/// The interval at which a leader checks whether the other voters have responded.
const VOTER_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The status of a Raft member, as the leader sees it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct MemberStatus {
    /// The node ID.
    pub id: u64,
    /// The current address.
    pub endpoint: String,
    /// Whether the member is a voter.
    pub voter: bool,
    /// Whether the member is the leader.
    pub leader: bool,
    /// Whether the member responds to the leader.
    pub responsive: bool,
    /// The replication lag in entries, or `None` if unknown.
    pub lag: Option<u64>,
}

impl MemberStatus {
    pub(in crate::raft) fn has_caught_up(&self) -> bool {
        self.responsive && self.lag.is_some_and(|lag| lag <= MAX_CAUGHT_UP_LAG)
    }
}

/// A membership change that an operator requests.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum MembershipChange {
    /// Promotes the learner at this address to a voter.
    Promote(String),
    /// Removes the nameserver at this address from the group.
    Remove(String),
    /// Replaces a voter with a learner.
    Replace {
        /// The address of the voter.
        old: String,
        /// The address of the learner.
        new: String,
    },
}

impl MembershipChange {
    /// Returns the member that the change removes, if any.
    fn removes(&self) -> Option<&str> {
        match self {
            Self::Promote(_) => None,
            Self::Remove(old) | Self::Replace { old, .. } => Some(old),
        }
    }
}

/// The reason why a membership change is rejected.
#[derive(PartialEq, Eq, Debug, thiserror::Error)]
pub(crate) enum ChangeError {
    #[error("{0} votes already")]
    AlreadyVoter(String),
    #[error(
        "no nameserver at {0} follows the group: start one there with an empty directory, with --nameservers naming it and the others, and without --bootstrap"
    )]
    UnknownLearner(String),
    #[error("{0} does not answer")]
    Unreachable(String),
    #[error("{endpoint} is catching up and lacks {entries} entries")]
    Lagging { endpoint: String, entries: u64 },
    #[error("{0} is catching up")]
    LagUnknown(String),
    #[error("{0} has not stored the last entry in time: check its disk and network")]
    NotStoring(String),
    #[error("no nameserver is known at {0}")]
    UnknownMember(String),
    #[error(
        "{voters} nameservers would vote, and only {reachable} of them answer: that is not a majority"
    )]
    NoQuorum { voters: usize, reachable: usize },
}

/// Returns the learner at `endpoint`, if it has caught up.
fn learner<'a>(
    members: &'a [MemberStatus],
    endpoint: &str,
) -> Result<&'a MemberStatus, ChangeError> {
    let at_endpoint = || members.iter().filter(|member| member.endpoint == endpoint);
    let Some(learner) = at_endpoint().find(|member| !member.voter) else {
        return Err(match at_endpoint().next() {
            Some(_) => ChangeError::AlreadyVoter(endpoint.to_owned()),
            None => ChangeError::UnknownLearner(endpoint.to_owned()),
        });
    };

    if learner.has_caught_up() {
        return Ok(learner);
    }
    if !learner.responsive {
        return Err(ChangeError::Unreachable(endpoint.to_owned()));
    }
    match learner.lag {
        Some(entries) => Err(ChangeError::Lagging { endpoint: endpoint.to_owned(), entries }),
        None => Err(ChangeError::LagUnknown(endpoint.to_owned())),
    }
}

/// Resolves an address or node ID given by an operator. If a responsive member has taken over the address of an
/// unresponsive one, the unresponsive one is selected.
fn resolve_members(members: &[MemberStatus], name: &str) -> BTreeSet<u64> {
    let matches =
        members.iter().filter(|member| member.endpoint == name || member.id.to_string() == name);
    let (responsive, unresponsive): (Vec<&MemberStatus>, Vec<&MemberStatus>) =
        matches.partition(|member| member.responsive);
    let selected = if unresponsive.is_empty() { responsive } else { unresponsive };
    selected.into_iter().map(|member| member.id).collect()
}

/// Validates a change and returns the resulting voters.
pub(crate) fn voters_after(
    members: &[MemberStatus],
    change: &MembershipChange,
) -> Result<BTreeSet<u64>, ChangeError> {
    let mut voters: BTreeSet<u64> =
        members.iter().filter(|member| member.voter).map(|member| member.id).collect();
    match change {
        MembershipChange::Promote(new) | MembershipChange::Replace { new, .. } => {
            voters.insert(learner(members, new)?.id);
        }
        MembershipChange::Remove(_) => {}
    }

    if let Some(old) = change.removes() {
        let removed = resolve_members(members, old);
        if removed.is_empty() {
            return Err(ChangeError::UnknownMember(old.to_owned()));
        }
        voters.retain(|id| !removed.contains(id));
    }

    Ok(voters)
}

/// Checks that each learner among the new `voters` is one of the `working` members.
fn check_promoted(
    members: &[MemberStatus],
    voters: &BTreeSet<u64>,
    working: &BTreeSet<u64>,
) -> Result<(), ChangeError> {
    let mut promoted = members.iter().filter(|member| !member.voter && voters.contains(&member.id));
    let failed = promoted.find(|member| !working.contains(&member.id));
    failed.map_or(Ok(()), |member| Err(ChangeError::NotStoring(member.endpoint.clone())))
}

/// Checks that a majority of `voters` is among the `working` members. Otherwise the group could not even undo the change.
fn check_majority(voters: &BTreeSet<u64>, working: &BTreeSet<u64>) -> Result<(), ChangeError> {
    let reachable = voters.intersection(working).count();
    if reachable * 2 <= voters.len() {
        return Err(ChangeError::NoQuorum { voters: voters.len(), reachable });
    }
    Ok(())
}

/// Returns the voters after replacing an unresponsive voter with a caught-up learner at the same address, if there is
/// such a pair.
fn voters_after_rejoin(members: &[MemberStatus]) -> Option<BTreeSet<u64>> {
    let voters = || members.iter().filter(|member| member.voter);
    for learner in members.iter().filter(|member| !member.voter && member.has_caught_up()) {
        let replaced =
            voters().find(|voter| !voter.responsive && voter.endpoint == learner.endpoint);
        if let Some(replaced) = replaced {
            let remaining = voters().map(|voter| voter.id).filter(|id| *id != replaced.id);
            return Some(remaining.chain([learner.id]).collect());
        }
    }
    None
}

/// Runs on the leader. Completes changes that an earlier leader started, and promotes nameservers that rejoined with an
/// empty directory.
pub(in crate::raft) async fn run(node: Weak<RaftNode>) {
    let Some(mut leadership) = node.upgrade().map(|node| node.leadership()) else { return };
    while leadership.wait_for(|current| current.here).await.is_ok() {
        sleep(POLL_INTERVAL).await;
        let Some(node) = node.upgrade().filter(|node| !node.is_stopping()) else { return };

        let voters = match node.unfinished_change() {
            Some(voters) => Some(voters),
            None => voters_after_rejoin(&node.member_statuses()),
        };
        let Some(_change) = node.membership_changes.begin() else { continue };
        let Some(voters) = voters else { continue };

        match node.change(ChangeMembers::ReplaceAllVoters(voters.clone())).await {
            Ok(()) => tracing::info!(?voters, "the voting nameservers have changed"),
            Err(refusal) => tracing::warn!(%refusal, "failed to change the voters; will retry"),
        }
    }
}

impl RaftNode {
    /// Returns the status of all members. The result is accurate only on the leader.
    pub(crate) fn member_statuses(&self) -> Vec<MemberStatus> {
        let Some(local) = self.member() else { return Vec::new() };
        let metrics = local.metrics();
        let last = metrics.last_log_index.unwrap_or(0);
        let membership = metrics.membership_config.membership();
        let voters: BTreeSet<u64> = membership.voter_ids().collect();

        let member = |(id, peer): (&u64, &Peer)| {
            let is_local = *id == local.id;
            let matched = metrics.replication.as_ref().and_then(|progress| *progress.get(id)?);
            MemberStatus {
                id: *id,
                endpoint: self.addresses().endpoint_of(peer),
                voter: voters.contains(id),
                leader: metrics.current_leader == Some(*id),
                responsive: is_local || self.is_responsive(*id),
                lag: if is_local {
                    Some(0)
                } else {
                    matched.map(|log_id| last.saturating_sub(log_id.index))
                },
            }
        };
        membership.nodes().map(member).collect()
    }

    /// Returns the status of all members once the active membership is committed. An operator who sees that a new
    /// member is a voter can then safely stop another one.
    pub async fn committed_members(&self) -> Result<Vec<MemberStatus>, NotLeading> {
        self.linearizable().await?;
        let members = self.member_statuses();
        let membership_id = self.member().and_then(|local| *local.membership().log_id());
        let membership_index = membership_id.map(|id| id.index);

        let mut applied = self.store().watch();
        match timeout(REQUEST_TIMEOUT, applied.wait_for(|index| Some(*index) >= membership_index))
            .await
        {
            Ok(Ok(_)) => Ok(members),
            _ => Err(NotLeading { hint: None }),
        }
    }

    /// Returns the target voters of a joint configuration that an earlier leader left unfinished.
    fn unfinished_change(&self) -> Option<BTreeSet<u64>> {
        self.with_membership(|membership| {
            let steps = membership.get_joint_config();
            steps.last().filter(|_| steps.len() > 1).cloned()
        })
        .flatten()
    }

    /// Returns the status of all members after giving the voters time to respond, because a newly elected leader has
    /// not heard from all of them yet.
    pub(crate) async fn settled_members(&self) -> Vec<MemberStatus> {
        let started_at = Instant::now();
        loop {
            let members = self.member_statuses();
            let is_silent = |member: &MemberStatus| {
                member.voter && !(member.responsive && member.lag.is_some())
            };

            let has_timed_out =
                started_at.elapsed() >= self.channels().scale_timeout(VOTER_RESPONSE_TIMEOUT);
            if has_timed_out || !members.iter().any(is_silent) {
                return members;
            }
            sleep(VOTER_POLL_INTERVAL).await;
        }
    }

    /// Commits an empty entry, and returns the members that have stored it once they are enough, or after a timeout. A
    /// recent heartbeat proves less, because a member may have crashed since, or its disk may hang.
    pub(in crate::raft) async fn working_members(
        &self,
        are_enough: impl Fn(&BTreeSet<u64>) -> bool + Send + Sync,
    ) -> Result<BTreeSet<u64>, Refusal> {
        let member = self.member().ok_or(Code::NotLeader)?;
        let index = self.propose_batch(Vec::new()).await?.index;
        let working = |metrics: &Metrics| {
            let progress = metrics.replication.iter().flatten();
            let stored =
                progress.filter(|(_, matched)| matched.is_some_and(|id| id.index >= index));
            stored.map(|(id, _)| *id).collect()
        };

        let mut metrics = member.raft.metrics();
        let enough = metrics.wait_until(|metrics| are_enough(&working(metrics)));
        let _ = timeout(self.channels().scale_timeout(VOTER_RESPONSE_TIMEOUT), enough).await;
        Ok(working(&member.metrics()))
    }

    /// Changes the set of voters. Only the leader can do this.
    ///
    /// # Errors
    /// Fails if the change is invalid or unsafe, or is not committed in time.
    pub async fn change_members(&self, change: &MembershipChange) -> Result<(), Refusal> {
        let rejected = |text: String| Refusal::new(Code::InvalidParameter, text);

        let members = self.committed_members().await?;
        let voters = voters_after(&members, change).map_err(|e| rejected(e.to_string()))?;
        let check = |working: &BTreeSet<u64>| {
            check_promoted(&members, &voters, working).and(check_majority(&voters, working))
        };
        let working = self.working_members(|working| check(working).is_ok()).await?;
        check(&working).map_err(|e| rejected(e.to_string()))?;

        let leader = members.iter().find(|member| member.leader).ok_or(Code::NotLeader)?;
        let removed =
            change.removes().map(|old| resolve_members(&members, old)).unwrap_or_default();
        if removed.contains(&leader.id) {
            // The next leader removes this one.
            self.hand_over_because(&[], "it was being removed").await?;
            return Err(Code::NotLeader.into());
        }

        let Some(_change) = self.membership_changes.begin() else {
            return Err(rejected(
                "another change of the nameservers is in progress: try again".into(),
            ));
        };
        self.change(ChangeMembers::ReplaceAllVoters(voters)).await?;

        // Replacing the voters does not remove a member that was only a learner.
        let learners = members.iter().filter(|member| !member.voter).map(|member| member.id);
        let removed_learners: BTreeSet<u64> = learners.filter(|id| removed.contains(id)).collect();
        if removed_learners.is_empty() {
            return Ok(());
        }
        self.change(ChangeMembers::RemoveNodes(removed_learners)).await
    }

    async fn change(&self, change: ChangeMembers<u64, Peer>) -> Result<(), Refusal> {
        let member = self.member().ok_or(Code::NotLeader)?;
        let keep_as_learners = false; // a removed voter leaves the group
        match timeout(REQUEST_TIMEOUT, member.raft.change_membership(change, keep_as_learners))
            .await
        {
            Ok(Ok(_)) => Ok(()),
            // The leader has no lease, or has not committed an entry yet, so the client retries.
            Ok(Err(RaftError::APIError(
                ClientWriteError::ForwardToLeader(_)
                | ClientWriteError::ChangeMembershipError(
                    ChangeMembershipError::UncommittedLeaderLog(_),
                ),
            ))) => Err(Code::NotLeader.into()),
            Ok(Err(RaftError::APIError(ClientWriteError::ChangeMembershipError(error)))) => {
                Err(Refusal::new(Code::InvalidParameter, error.to_string()))
            }
            Ok(Err(_)) | Err(_) => Err(Refusal::new(
                Code::SetFailed,
                "the change has not committed in time, but may still take effect: check stela cluster members",
            )),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(id: u64, voter: bool) -> MemberStatus {
        let endpoint = format!("{id}:1");
        MemberStatus { id, endpoint, voter, leader: id == 1, responsive: true, lag: Some(0) }
    }

    fn three() -> Vec<MemberStatus> {
        (1..=3).map(|id| member(id, true)).collect()
    }

    fn set<const N: usize>(of: [u64; N]) -> BTreeSet<u64> {
        of.into()
    }

    #[test]
    fn learner_is_promoted_once_caught_up() {
        let mut members = three();
        let promote = MembershipChange::Promote("4:1".into());
        assert!(
            voters_after(&members, &promote).unwrap_err().to_string().contains("start one there")
        );
        members.push(MemberStatus { lag: Some(5000), ..member(4, false) });
        assert!(
            voters_after(&members, &promote)
                .unwrap_err()
                .to_string()
                .contains("lacks 5000 entries")
        );
        members[3].lag = Some(7);
        assert_eq!(voters_after(&members, &promote), Ok(set([1, 2, 3, 4])));
        assert!(
            voters_after(&members, &MembershipChange::Promote("2:1".into()))
                .unwrap_err()
                .to_string()
                .contains("already")
        );
        let replace = MembershipChange::Replace { old: "3:1".into(), new: "4:1".into() };
        assert_eq!(voters_after(&members, &replace), Ok(set([1, 2, 4])));
    }

    #[test]
    fn change_without_reachable_majority_is_rejected() {
        let mut members = three();
        let remove = |endpoint: &str| MembershipChange::Remove(endpoint.into());
        assert_eq!(voters_after(&members, &remove("3:1")), Ok(set([1, 2])));
        assert!(
            voters_after(&members, &remove("9:1"))
                .unwrap_err()
                .to_string()
                .contains("no nameserver is known")
        );
        members[1].responsive = false;
        let refusal = check_majority(&set([1, 2]), &set([1, 3])).unwrap_err();
        assert!(refusal.to_string().contains("not a majority"));
        assert_eq!(check_majority(&set([1, 2, 4]), &set([1, 3, 4])), Ok(()));
        assert_eq!(voters_after(&members, &remove("2:1")), Ok(set([1, 3])), "the one that is gone");
        assert!(check_majority(&set([]), &set([1])).is_err(), "the last one");
        members[2].endpoint = "2:1".into();
        assert_eq!(
            voters_after(&members, &remove("2:1")),
            Ok(set([1, 3])),
            "its address has another one"
        );
        assert_eq!(voters_after(&members, &remove("2")), Ok(set([1, 3])));
    }

    #[test]
    fn learner_that_stores_no_entry_is_not_promoted() {
        let members = [three(), vec![member(4, false)]].concat();
        let refusal = check_promoted(&members, &set([1, 2, 4]), &set([1, 2, 3]));
        assert_eq!(refusal, Err(ChangeError::NotStoring("4:1".into())));
        assert_eq!(check_promoted(&members, &set([1, 2, 4]), &set([1, 4])), Ok(()));
        assert_eq!(check_promoted(&members, &set([1, 2]), &set([1, 2])), Ok(()));
    }

    #[test]
    fn wiped_nameserver_replaces_its_old_voter() {
        let mut members = three();
        members.push(MemberStatus { endpoint: "3:1".into(), ..member(9, false) });
        assert_eq!(voters_after_rejoin(&members), None, "the old one answers, somewhere");
        members[2].responsive = false;
        assert_eq!(voters_after_rejoin(&members), Some(set([1, 2, 9])));
        members[3].lag = None;
        assert_eq!(voters_after_rejoin(&members), None);
        members[3] = member(9, false);
        assert_eq!(voters_after_rejoin(&members), None, "a further one waits for an operator");
    }
}
