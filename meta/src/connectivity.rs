//! Checks the links between the followers. The leader's replication does not use them, but the election of its successor
//! does, so they decide whether a member is ready, and whether an operator's change is safe.
//!
//! **Invariants**
//! * A voter that the leader does not reach either is down, and does not count against another member's links.
//! * A check that gets no answer finds nothing, because versions before level 6 cannot answer it. Other checks report a
//!   member that is silent.

use std::collections::BTreeSet;

use futures::future::join_all;
use stela_types::code::{Code, Refusal};

use crate::group::Group;
use crate::host::{self, Mistake};
use crate::raft::membership::voters::{MemberStatus, MembershipChange, voters_after};

/// A link counts as broken only after this many probes, because a member may start, stop or pause during one.
const ATTEMPTS: usize = 2;

/// The members of the group, and the voters among whom a leader would be elected.
struct Electorate<'a> {
    group: &'a Group,
    members: Vec<MemberStatus>,
    voters: BTreeSet<u64>,
}

impl<'a> Electorate<'a> {
    /// Returns the current voters, as this nameserver knows them.
    fn of(group: &'a Group) -> Self {
        let members = group.member_statuses();
        let voters = members.iter().filter(|member| member.voter).map(|member| member.id).collect();
        Self { group, members, voters }
    }

    /// Returns the voters other than the leader.
    fn followers(&self) -> impl Iterator<Item = &MemberStatus> {
        self.members.iter().filter(|member| self.voters.contains(&member.id) && !member.leader)
    }

    /// Returns the addresses that the member `id` does not reach, if it would need them to replace the leader.
    async fn broken_links_of(&self, id: u64) -> Option<String> {
        if host::makes(Mistake::NoLinkChecks) {
            return None;
        }

        let mut unreached = Vec::new();
        for _ in 0..ATTEMPTS {
            unreached = self.probe_from(id).await?;
        }

        let unreached = self.members.iter().filter(|member| unreached.contains(&member.id));
        Some(Vec::from_iter(unreached.map(|member| member.endpoint.as_str())).join(" or "))
    }

    /// Probes the other followers from the leader, and then those that are running from the member `id`.
    async fn probe_from(&self, id: u64) -> Option<Vec<u64>> {
        let leader = self.members.iter().find(|member| member.leader && member.id != id)?;
        let followers = self.followers().map(|member| member.id);
        let others: Vec<u64> = followers.filter(|other| *other != id).collect();

        let running = self.group.reached_by(leader.id, &others).await?;
        let reached = self.group.reached_by(id, &running).await?;
        missing_votes(self.voters.len(), &running, &reached)
    }

    /// Checks the followers that answer the leader. Returns each with the refusal that its links cause, if any.
    async fn check_followers(&self, only: Option<&str>) -> Vec<(&str, Result<(), Refusal>)> {
        let is_checked = |member: &&MemberStatus| {
            member.responsive && only.is_none_or(|endpoint| endpoint == member.endpoint)
        };
        let checks = self.followers().filter(is_checked).map(|member| async {
            let unreached = self.broken_links_of(member.id).await;
            let refusal = unreached.map(|unreached| refusal(&member.endpoint, &unreached));
            (member.endpoint.as_str(), refusal.map_or(Ok(()), Err))
        });
        join_all(checks).await
    }
}

/// Returns the `running` followers that a candidate has not `reached`, if it would need one of their votes.
fn missing_votes(voters: usize, running: &[u64], reached: &[u64]) -> Option<Vec<u64>> {
    let required = running.len().min(voters / 2);
    let unreached = running.iter().copied().filter(|id| !reached.contains(id));
    (reached.len() < required).then(|| unreached.collect())
}

fn refusal(endpoint: &str, unreached: &str) -> Refusal {
    let text = format!(
        "{endpoint} does not reach {unreached}, so it could not be elected without the leader: check the firewall and the MTU between them"
    );
    Refusal::new(Code::InvalidParameter, text)
}

/// Returns the addresses that this nameserver does not reach, if it would need them to replace the leader.
pub(crate) async fn own_broken_links(group: &Group) -> Option<String> {
    Electorate::of(group).broken_links_of(group.node()?.0).await
}

/// Returns the addresses among which a transfer may choose the successor. An empty list, like `to == None`, means any.
///
/// # Errors
/// Fails if the links of all possible successors are broken.
pub(crate) async fn successors(group: &Group, to: Option<&str>) -> Result<Vec<String>, Refusal> {
    let electorate = Electorate::of(group);
    let outcomes = electorate.check_followers(to).await;
    let Some(refusal) = outcomes.iter().find_map(|(_, outcome)| outcome.clone().err()) else {
        return Ok(Vec::from_iter(to.map(str::to_owned)));
    };

    let connected = outcomes.iter().filter(|(_, outcome)| outcome.is_ok());
    let connected: Vec<String> = connected.map(|(endpoint, _)| (*endpoint).to_owned()).collect();
    if connected.is_empty() { Err(refusal) } else { Ok(connected) }
}

/// Checks the links between the voters that would result from a change. The removal of a follower is never refused,
/// because it may be the remedy.
///
/// # Errors
/// Fails if one of these voters could not replace the leader.
pub(crate) async fn check_change(group: &Group, change: &MembershipChange) -> Result<(), Refusal> {
    let members = group.settled_members().await;
    let Ok(voters) = voters_after(&members, change) else { return Ok(()) }; // the change itself reports this
    let keeps_leader = members.iter().any(|member| member.leader && voters.contains(&member.id));
    if keeps_leader && matches!(change, MembershipChange::Remove(_)) {
        return Ok(());
    }

    let electorate = Electorate { group, members, voters };
    electorate.check_followers(None).await.into_iter().try_for_each(|(_, outcome)| outcome)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_follower_must_reach_a_quorum_without_the_leader() {
        assert_eq!(missing_votes(3, &[3], &[3]), None);
        assert_eq!(missing_votes(3, &[3], &[]), Some(vec![3]));
        assert_eq!(missing_votes(5, &[3, 4, 5], &[3, 5]), None);
        assert_eq!(missing_votes(5, &[3, 4, 5], &[4]), Some(vec![3, 5]));
    }

    #[test]
    fn a_member_that_is_down_is_not_a_broken_link() {
        assert_eq!(missing_votes(3, &[], &[]), None);
        assert_eq!(missing_votes(5, &[4], &[4]), None);
        assert_eq!(missing_votes(5, &[3, 4], &[4]), Some(vec![3]));
    }
}
