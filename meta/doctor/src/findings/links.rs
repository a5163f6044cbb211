//! Explains a lost quorum by the links between the running nameservers, and finds the smallest remedy.

use super::Facts;
use crate::metrics::ServerMetrics;

/// A voting nameserver that has reported its metrics.
#[derive(Clone, Copy)]
struct Voter<'a> {
    endpoint: &'a str,
    metrics: &'a ServerMetrics,
}

impl Voter<'_> {
    /// Returns whether this nameserver can call `other`. Versions before 0.6 do not report that, and count as able to.
    fn reaches(self, other: Self) -> bool {
        self.metrics.get(&format!("stela_raft_peer_up{{peer=\"{}\"}}", other.endpoint)) != Some(0.0)
    }

    /// Returns whether the log of this nameserver is recent enough for the vote of `other`.
    fn is_electable_by(self, other: Self) -> bool {
        let log_end = |voter: Self| {
            (voter.metrics.get("stela_raft_last_term"), voter.metrics.get("stela_raft_last_index"))
        };
        log_end(self) >= log_end(other)
    }

    fn link_to(self, other: Self) -> String {
        format!("{} to {}", self.endpoint, other.endpoint)
    }

    /// Describes the link between this nameserver and `other`, if it is down in one direction or in both.
    fn broken_link_with(self, other: Self) -> Option<String> {
        match (self.reaches(other), other.reaches(self)) {
            (false, false) => Some(format!("{} and {}", self.endpoint, other.endpoint)),
            (false, true) => Some(self.link_to(other)),
            (true, false) => Some(other.link_to(self)),
            (true, true) => None,
        }
    }
}

/// The running voters of a group.
pub(super) struct Links<'a> {
    voters: Vec<Voter<'a>>,
    /// The number of votes that a candidate needs in addition to its own.
    required_votes: usize,
}

impl<'a> Links<'a> {
    pub(super) fn new(facts: &'a Facts) -> Self {
        let voters =
            facts.answering_servers().filter(|(endpoint, _)| facts.nameservers.contains(endpoint));
        let voters = voters.map(|(endpoint, metrics)| Voter { endpoint, metrics }).collect();
        Self { voters, required_votes: facts.nameservers.len() / 2 }
    }

    /// Omits the members that do not answer the leader, because these have a finding of their own.
    pub(super) fn of_answering_members(facts: &'a Facts) -> Self {
        let is_silent = |voter: &Voter<'_>| {
            facts.members.iter().any(|member| member.endpoint == voter.endpoint && !member.answers)
        };
        let mut links = Self::new(facts);
        links.voters.retain(|voter| !is_silent(voter));
        links
    }

    /// Describes the links that are down in one direction or in both.
    pub(super) fn down(&self) -> Vec<String> {
        self.pairs().filter_map(|(first, second)| first.broken_link_with(second)).collect()
    }

    /// Describes the links that are down in both directions, or from a member that `is_unready`. After a restart, the
    /// links to that member briefly appear to be down.
    pub(super) fn severed(&self, is_unready: impl Fn(&str) -> bool) -> Vec<String> {
        let is_severed = |from: Voter<'_>, to: Voter<'_>| {
            !from.reaches(to) && (is_unready(from.endpoint) || !to.reaches(from))
        };
        let severed = self
            .pairs()
            .filter(|(first, second)| is_severed(*first, *second) || is_severed(*second, *first));
        severed.filter_map(|(first, second)| first.broken_link_with(second)).collect()
    }

    /// Returns each pair of voters once.
    fn pairs(&self) -> impl Iterator<Item = (Voter<'a>, Voter<'a>)> {
        self.voters.iter().enumerate().flat_map(|(position, first)| {
            self.voters[position + 1..].iter().map(|second| (*first, *second))
        })
    }

    /// Returns the remedy if a leader without a quorum prevents an election, or if no election is possible at all.
    pub(super) fn remedy(&self) -> Option<String> {
        let is_leader = |voter: &&Voter<'_>| voter.metrics.quorum_silence_secs().is_some();
        for leader in self.voters.iter().filter(is_leader) {
            let mut others = self.voters.clone();
            others.retain(|voter| voter.endpoint != leader.endpoint);
            if self.missing_links(&others).is_some_and(|links| links.is_empty()) {
                return Some(format!(
                    "if this persists, stop the leader {}, so that the others can elect another",
                    leader.endpoint
                ));
            }
        }

        let links = self.missing_links(&self.voters).filter(|links| !links.is_empty())?;
        Some(format!(
            "restore the network between the nameservers; an election needs only the link from {}",
            links.join(" and the link from ")
        ))
    }

    /// Returns the fewest links that must be restored before `voters` can elect a leader.
    fn missing_links(&self, voters: &[Voter<'_>]) -> Option<Vec<String>> {
        let plans = voters.iter().filter_map(|candidate| self.missing_links_of(*candidate, voters));
        plans.min_by_key(Vec::len)
    }

    /// Returns the links that `candidate` lacks to be elected, or `None` if its log is too old.
    fn missing_links_of(&self, candidate: Voter<'_>, voters: &[Voter<'_>]) -> Option<Vec<String>> {
        let others = voters.iter().copied().filter(|voter| voter.endpoint != candidate.endpoint);
        let supporters = others.filter(|voter| candidate.is_electable_by(*voter));
        let (reached, unreached): (Vec<_>, Vec<_>) =
            supporters.partition(|voter| candidate.reaches(*voter));

        let missing = unreached.get(..self.required_votes.saturating_sub(reached.len()))?;
        Some(missing.iter().map(|voter| candidate.link_to(*voter)).collect())
    }
}
