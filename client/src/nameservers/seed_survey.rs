//! Chooses the cluster of a new client from the replies of the listed nameservers.
//!
//! Invariants:
//! * The choice does not depend on the order of the replies. Clusters that do not replicate to each other are an error.
//! * The client never waits for an address that a reply names as a member, because its cluster is already known.

use std::time::Duration;

use stela_proto::nameserver::ClusterReply;
use stela_types::standby::role::Mode;

use super::primary_finder::role_of;
use crate::error::unrelated_clusters_message;

/// How long the client waits for addresses that are unlikely to change its choice.
const STRAGGLER_TIMEOUT: Duration = Duration::from_millis(250);

/// The replies that a new client has received so far.
pub(crate) struct SeedSurvey<'a> {
    seeds: &'a [String],
    /// The replies in order of arrival, each with the position of its address.
    replies: Vec<(usize, ClusterReply)>,
}

impl<'a> SeedSurvey<'a> {
    pub(crate) fn new(seeds: &'a [String]) -> Self {
        Self { seeds, replies: Vec::new() }
    }

    pub(crate) fn record(&mut self, seed: usize, reply: ClusterReply) {
        self.replies.push((seed, reply));
    }

    pub(crate) fn replies(&self) -> &[(usize, ClusterReply)] {
        &self.replies
    }

    /// Returns whether a reply names this address as a member of its cluster.
    pub(crate) fn is_identified(&self, seed: usize) -> bool {
        self.replies.iter().any(|(_, reply)| has_member(reply, &self.seeds[seed]))
    }

    /// Returns how much longer to wait for the `pending` addresses, or `None` to wait until the survey ends.
    pub(crate) fn remaining_wait(&self, pending: &[usize]) -> Option<Duration> {
        let (seed, reply) = self.best()?;
        if pending.iter().all(|seed| self.is_identified(*seed)) {
            return Some(Duration::ZERO);
        }

        let is_likely_final = match role_of(reply) {
            // The other addresses are presumably those of standbys, whose outage must not slow down the primary's
            // clients.
            Some((_, role)) => role.mode() != Mode::Standby,
            // The list uses other names than the cluster does, and is short enough to name only its members.
            None => !self.is_identified(*seed) && self.seeds.len() <= reply.nameservers.len(),
        };
        is_likely_final.then_some(STRAGGLER_TIMEOUT)
    }

    /// Returns the reply of the cluster to use: the primary of the newest generation, or else one of its standbys.
    /// Among equals, the earliest reply wins.
    pub(crate) fn best(&self) -> Option<&(usize, ClusterReply)> {
        // Replies rank by generation, then by being the primary, then by knowing the cluster ID. They are reversed
        // because `max_by_key` returns the last of equal elements.
        self.replies.iter().rev().max_by_key(|(_, reply)| {
            let role = role_of(reply).map(|(_, role)| role);
            let rank = role.map(|role| (role.generation(), role.mode() != Mode::Standby));
            (rank, !reply.cluster_id.is_empty())
        })
    }

    /// Describes the conflict if unrelated clusters have replied.
    pub(crate) fn conflict(&self) -> Option<String> {
        let (chosen_seed, chosen) = self.best()?;
        let (other_seed, _) = self.replies.iter().find(|(_, other)| {
            let shares_group =
                self.group_of(chosen).is_some_and(|group| self.group_of(other) == Some(group));
            are_different_clusters(chosen, other) && !shares_group
        })?;

        let first = &self.seeds[*chosen_seed.min(other_seed)];
        let second = &self.seeds[*chosen_seed.max(other_seed)];
        Some(unrelated_clusters_message(first, second))
    }

    /// Returns the replication group of a reply's cluster. A lagging nameserver may not know it yet.
    fn group_of(&self, reply: &ClusterReply) -> Option<u64> {
        let mut siblings =
            self.replies.iter().filter(|(_, other)| other.cluster_id == reply.cluster_id);
        siblings.find_map(|(_, other)| Some(other.role.as_ref()?.group))
    }
}

fn has_member(reply: &ClusterReply, endpoint: &str) -> bool {
    reply.nameservers.iter().any(|row| row.endpoint == endpoint)
}

fn are_different_clusters(a: &ClusterReply, b: &ClusterReply) -> bool {
    if !a.cluster_id.is_empty() && !b.cluster_id.is_empty() {
        return a.cluster_id != b.cluster_id;
    }

    // There is no ID below format level 4, and a nameserver that is still joining does not know the members either.
    let know_members = !a.nameservers.is_empty() && !b.nameservers.is_empty();
    let share_member = a.nameservers.iter().any(|row| has_member(b, &row.endpoint));
    a.cluster != b.cluster || (know_members && !share_member)
}

#[cfg(test)]
mod tests {
    use stela_proto::nameserver::NameserverRow;
    use stela_types::standby::generation::{ClusterId, Generation};

    use super::*;
    use crate::nameservers::primary_finder::tests::reply;

    fn standalone(id: &str, members: &[&str]) -> ClusterReply {
        let row =
            |endpoint: &&str| NameserverRow { endpoint: (*endpoint).into(), ..Default::default() };
        ClusterReply {
            cluster_id: id.into(),
            nameservers: members.iter().map(row).collect(),
            ..Default::default()
        }
    }

    /// Returns the chosen cluster, or `None` after a conflict. Both orders of arrival must give the same result.
    fn choice(replies: [ClusterReply; 2]) -> Option<String> {
        let seeds = ["a:1".into(), "b:1".into()];
        let [forward, backward] = [[0, 1], [1, 0]].map(|order| {
            let mut survey = SeedSurvey::new(&seeds);
            order.into_iter().for_each(|seed| survey.record(seed, replies[seed].clone()));
            survey.conflict().map_or_else(|| Ok(survey.best().unwrap().1.cluster_id.clone()), Err)
        });
        assert_eq!(forward, backward);
        forward.ok()
    }

    #[test]
    fn choice_is_independent_of_the_order_of_replies() {
        let first = Generation::first(ClusterId(1));
        let primary = reply(7, 1, first);
        let promoted = reply(7, 2, first.after_failover(ClusterId(2)));

        assert_eq!(choice([primary.clone(), reply(7, 2, first)]), Some(primary.cluster_id.clone()));
        assert_eq!(choice([primary.clone(), promoted.clone()]), Some(promoted.cluster_id));
        assert_eq!(choice([standalone("1", &["a:1"]), standalone("", &[])]), Some("1".into()));

        assert_eq!(choice([primary.clone(), reply(8, 2, first)]), None);
        assert_eq!(choice([primary, standalone("2", &["b:1"])]), None);
        assert_eq!(choice([standalone("1", &["a:1"]), standalone("2", &["b:1"])]), None);
        assert_eq!(choice([standalone("", &["a:1"]), standalone("", &["b:1"])]), None);
    }

    #[test]
    fn client_waits_only_for_addresses_that_may_be_of_another_cluster() {
        let seeds = ["a:1".into(), "b:1".into()];
        let wait_after = |reply| {
            let mut survey = SeedSurvey::new(&seeds);
            survey.record(0, reply);
            survey.remaining_wait(&[1])
        };
        let generation = Generation::first(ClusterId(1));

        assert_eq!(wait_after(standalone("1", &["a:1", "b:1"])), Some(Duration::ZERO));
        assert_eq!(wait_after(standalone("1", &["x:1", "y:1"])), Some(STRAGGLER_TIMEOUT));
        assert_eq!(wait_after(reply(7, 1, generation)), Some(STRAGGLER_TIMEOUT));
        assert_eq!(wait_after(standalone("1", &["a:1", "y:1"])), None);
        assert_eq!(wait_after(reply(7, 2, generation)), None);
    }
}
