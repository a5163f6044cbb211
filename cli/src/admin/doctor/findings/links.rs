//! Explains a lost quorum by the links between the running nameservers, and finds the smallest remedy.

use super::Facts;
use crate::admin::doctor::metrics::ServerMetrics;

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

    /// Describes the links that are down in one direction or in both.
    pub(super) fn down(&self) -> Vec<String> {
        let mut down = Vec::new();
        for (position, first) in self.voters.iter().copied().enumerate() {
            for second in self.voters[position + 1..].iter().copied() {
                match (first.reaches(second), second.reaches(first)) {
                    (false, false) => {
                        down.push(format!("{} and {}", first.endpoint, second.endpoint))
                    }
                    (false, true) => down.push(first.link_to(second)),
                    (true, false) => down.push(second.link_to(first)),
                    (true, true) => {}
                }
            }
        }
        down
    }

    /// Describes the links that are down in both directions. After a restart, one direction briefly appears to be down.
    pub(super) fn severed(&self) -> Vec<String> {
        let mut severed = Vec::new();
        for (position, first) in self.voters.iter().copied().enumerate() {
            let others = self.voters[position + 1..].iter().copied();
            let cut_off = others.filter(|second| !first.reaches(*second) && !second.reaches(first));
            severed.extend(
                cut_off.map(|second| format!("{} and {}", first.endpoint, second.endpoint)),
            );
        }
        severed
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
