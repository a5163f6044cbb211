//! Probes the links between the nameservers. Heartbeats are small, and use only the leader's links, so they show neither
//! that a follower receives entries, nor that it could replace the leader. The probes decide whether a member is ready,
//! and whether an operator's change is safe.
//!
//! **Invariants**
//! * A voter that the leader does not reach counts as down, so the other members need not reach it.
//! * A check that gets no answer finds nothing, because versions before level 6 cannot answer it. Other checks report a
//!   member that is silent.

use std::collections::BTreeSet;

use futures::future::join_all;
use stela_types::code::{Code, Refusal};

use crate::group::Group;
use crate::host::{self, Mistake};
use crate::raft::membership::voters::{MemberStatus, MembershipChange, voters_after};

/// A link counts as broken only after this many probes, because a member may start, stop or pause during one.
const ATTEMPTS: usize = 3;

/// The state of one follower's links, according to the probes.
#[derive(Clone, PartialEq, Eq, Debug)]
enum Connectivity {
    Complete,
    /// The follower does not reach these running followers, but could be elected without them and without the leader.
    Sufficient(Vec<u64>),
    /// The follower does not reach these running followers, and would need one of their votes.
    Insufficient(Vec<u64>),
    /// The follower may answer heartbeats, but the leader's probe does not reach it.
    CutFromLeader,
    /// The follower's probe does not reach the leader, so it can neither forward requests nor send entries there.
    CutToLeader,
}

impl Connectivity {
    /// Judges a follower that has `reached` some of the other `running` followers, in a group of this many `voters`.
    fn judge(voters: usize, running: &[u64], reached: &[u64]) -> Self {
        let required = running.len().min(voters / 2);
        let unreached = Vec::from_iter(running.iter().copied().filter(|id| !reached.contains(id)));
        if unreached.is_empty() {
            Self::Complete
        } else if reached.len() >= required {
            Self::Sufficient(unreached)
        } else {
            Self::Insufficient(unreached)
        }
    }

    /// Returns how many running followers this one would cut off as the leader, or `None` if it cannot become that.
    fn followers_lost(&self) -> Option<usize> {
        match self {
            Self::Complete => Some(0),
            Self::Sufficient(unreached) => Some(unreached.len()),
            Self::Insufficient(_) | Self::CutFromLeader | Self::CutToLeader => None,
        }
    }

    fn is_complete(&self) -> bool {
        *self == Self::Complete
    }

    fn is_electable(&self) -> bool {
        self.followers_lost().is_some()
    }
}

/// A follower, and the result of its probes.
type Verdict<'a> = (&'a MemberStatus, Connectivity);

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

    fn leader(&self) -> Option<&MemberStatus> {
        self.members.iter().find(|member| member.leader)
    }

    /// Returns the voters other than the leader.
    fn followers(&self) -> impl Iterator<Item = &MemberStatus> {
        self.members.iter().filter(|member| self.voters.contains(&member.id) && !member.leader)
    }

    /// Probes the followers from the leader, and then the leader and the running followers from the member `id`.
    async fn probe(&self, id: u64) -> Option<Connectivity> {
        let leader = self.leader().filter(|leader| leader.id != id)?;
        let followers: Vec<u64> = self.followers().map(|member| member.id).chain([id]).collect();
        let mut running = self.group.reached_by(leader.id, &followers).await?;
        if !running.contains(&id) {
            return Some(Connectivity::CutFromLeader);
        }

        running.retain(|other| *other != id);
        let targets: Vec<u64> = running.iter().copied().chain([leader.id]).collect();
        let mut reached = self.group.reached_by(id, &targets).await?;
        if !reached.contains(&leader.id) {
            return Some(Connectivity::CutToLeader);
        }

        reached.retain(|other| *other != leader.id);
        Some(Connectivity::judge(self.voters.len(), &running, &reached))
    }

    /// Repeats the probes of the member `id` until their result `is_good`, and returns the last result.
    async fn check(&self, id: u64, is_good: fn(&Connectivity) -> bool) -> Connectivity {
        let mut connectivity = Connectivity::Complete;
        for _ in 0..ATTEMPTS {
            let result = self.probe(id).await.filter(|_| !host::makes(Mistake::NoLinkChecks));
            connectivity = result.unwrap_or(Connectivity::Complete);
            if is_good(&connectivity) {
                break;
            }
        }
        connectivity
    }

    /// Checks the followers that answer the leader's heartbeats, or `only` the one at this address.
    async fn check_followers(&self, only: Option<&str>) -> Vec<Verdict<'_>> {
        let is_checked = |member: &&MemberStatus| {
            member.responsive && only.is_none_or(|endpoint| endpoint == member.endpoint)
        };
        let followers: Vec<&MemberStatus> = self.followers().filter(is_checked).collect();
        let checks =
            followers.iter().map(|member| self.check(member.id, Connectivity::is_complete));
        let results = join_all(checks).await;
        followers.into_iter().zip(results).collect()
    }

    /// Lists the broken links in the `verdicts`.
    fn describe(&self, verdicts: &[Verdict<'_>]) -> String {
        let mut links = Vec::new();
        for (follower, connectivity) in verdicts {
            match connectivity {
                Connectivity::Complete => {}
                Connectivity::CutFromLeader => {
                    links.extend(self.leader().map(|leader| (leader, *follower)))
                }
                Connectivity::CutToLeader => {
                    links.extend(self.leader().map(|leader| (*follower, leader)))
                }
                Connectivity::Sufficient(unreached) | Connectivity::Insufficient(unreached) => {
                    let others = self.members.iter().filter(|other| unreached.contains(&other.id));
                    links.extend(others.map(|other| (*follower, other)));
                }
            }
        }

        let names = links.iter().map(|(from, to)| format!("{} to {}", from.endpoint, to.endpoint));
        Vec::from_iter(names).join(", ")
    }

    fn refusal(&self, verdicts: &[Verdict<'_>]) -> Refusal {
        let text = format!(
            "these links between the nameservers are down or too slow: {}; check their firewall, delay and MTU",
            self.describe(verdicts)
        );
        Refusal::new(Code::InvalidParameter, text)
    }
}

/// The links that must work for a nameserver to be ready.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RequiredLinks {
    /// The links to and from the leader, and the links that the nameserver needs to be elected without the leader.
    Quorum,
    /// The link from the leader, and the links to all running voters.
    All,
}

/// Lists the broken links of this nameserver, unless the `required` ones work.
pub(crate) async fn own_broken_links(group: &Group, required: RequiredLinks) -> Option<String> {
    let is_good = match required {
        RequiredLinks::Quorum => Connectivity::is_electable,
        RequiredLinks::All => Connectivity::is_complete,
    };

    let electorate = Electorate::of(group);
    let id = group.node()?.0;
    let member = electorate.members.iter().find(|member| member.id == id)?;
    let connectivity = electorate.check(id, is_good).await;
    (!is_good(&connectivity)).then(|| electorate.describe(&[(member, connectivity)]))
}

/// Returns the addresses among which a transfer may choose the successor. An empty list, like `to == None`, means any.
///
/// # Errors
/// Fails if the requested successor has a broken link, or if no follower could be elected without the leader.
pub(crate) async fn successors(group: &Group, to: Option<&str>) -> Result<Vec<String>, Refusal> {
    let electorate = Electorate::of(group);
    let verdicts = electorate.check_followers(to).await;
    if verdicts.iter().all(|(_, connectivity)| connectivity.is_complete()) {
        return Ok(Vec::from_iter(to.map(str::to_owned)));
    }

    let fewest_lost =
        verdicts.iter().filter_map(|(_, connectivity)| connectivity.followers_lost()).min();
    if to.is_some() || fewest_lost.is_none() {
        return Err(electorate.refusal(&verdicts));
    }
    let best =
        verdicts.iter().filter(|(_, connectivity)| connectivity.followers_lost() == fewest_lost);
    Ok(best.map(|(member, _)| member.endpoint.clone()).collect())
}

/// Checks the links between the leader and the voters that would result from a change.
///
/// # Errors
/// Fails if the change is invalid, or one of these links is broken. The removal of a follower may be the remedy for that,
/// so it fails only if the leader would not reach a quorum.
pub(crate) async fn check_change(group: &Group, change: &MembershipChange) -> Result<(), Refusal> {
    // The request may be a retry, which must not be rejected because of its own uncommitted change.
    group.committed_members().await?;
    let members = group.settled_members().await;
    let voters = voters_after(&members, change)
        .map_err(|error| Refusal::new(Code::InvalidParameter, error.to_string()))?;

    let electorate = Electorate { group, members, voters };
    let mut verdicts = electorate.check_followers(None).await;

    let keeps_leader =
        electorate.leader().is_some_and(|leader| electorate.voters.contains(&leader.id));
    if keeps_leader && matches!(change, MembershipChange::Remove(_)) {
        let responsive = verdicts.len();
        verdicts.retain(|(_, connectivity)| *connectivity == Connectivity::CutFromLeader);
        if responsive - verdicts.len() >= electorate.voters.len() / 2 {
            return Ok(());
        }
    }

    let is_safe = verdicts.iter().all(|(_, connectivity)| connectivity.is_complete());
    if is_safe { Ok(()) } else { Err(electorate.refusal(&verdicts)) }
}

#[cfg(test)]
mod tests {
    use super::Connectivity::{self, Complete, Insufficient, Sufficient};

    #[test]
    fn a_follower_must_reach_a_quorum_without_the_leader() {
        assert_eq!(Connectivity::judge(3, &[3], &[3]), Complete);
        assert_eq!(Connectivity::judge(3, &[3], &[]), Insufficient(vec![3]));
        assert_eq!(Connectivity::judge(5, &[3, 4, 5], &[3, 5]), Sufficient(vec![4]));
        assert_eq!(Connectivity::judge(5, &[3, 4, 5], &[4]), Insufficient(vec![3, 5]));
    }

    #[test]
    fn a_member_that_is_down_is_not_a_broken_link() {
        assert_eq!(Connectivity::judge(3, &[], &[]), Complete);
        assert_eq!(Connectivity::judge(5, &[4], &[4]), Complete);
        assert_eq!(Connectivity::judge(5, &[3, 4], &[4]), Insufficient(vec![3]));
    }
}
