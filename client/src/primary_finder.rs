//! Finds the primary among the clusters whose nameservers the application has listed.
//!
//! Invariants:
//! * The client moves only to a cluster of the same group, and only through an address that the application gave it. A
//!   client that knows only a standby keeps reading from that standby.
//! * The client never moves to the primary of an older generation than one that it has seen.

use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use stela_proto::nameserver::ClusterReply;
use stela_standby::generation::Generation;
use stela_standby::role::{Mode, Role};
use tokio::sync::Notify;

use super::Shared;

/// How often the other clusters are asked while all requests succeed. An isolated primary does not know of a failover.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How often they are asked while requests fail.
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// What the client knows of the group of its cluster.
pub(super) struct PrimaryFinder {
    state: Mutex<State>,
    wakeup: Arc<Notify>,
}

struct State {
    /// The listed addresses, each with the ID of its cluster once that is known.
    seeds: Vec<(String, Option<String>)>,
    /// The ID of the cluster that the client uses.
    current: String,
    /// The group of that cluster, and its last known role.
    role: Option<(u64, Role)>,
}

fn role_of(reply: &ClusterReply) -> Option<(u64, Role)> {
    reply.role.as_ref().and_then(|role| Some((role.group, role.try_into().ok()?)))
}

impl PrimaryFinder {
    pub(super) fn new(seeds: &[String]) -> Self {
        let seeds = seeds.iter().map(|seed| (seed.clone(), None)).collect();
        Self {
            state: Mutex::new(State { seeds, current: String::new(), role: None }),
            wakeup: Arc::default(),
        }
    }

    /// Records a reply from the cluster that the client uses.
    pub(super) fn record_current(&self, reply: &ClusterReply) {
        let mut state = self.state.lock();
        state.current.clone_from(&reply.cluster_id);
        state.role = role_of(reply);
        drop(state);
        reply.nameservers.iter().for_each(|row| self.record_seed(&row.endpoint, reply));
    }

    /// Records the cluster that has answered at an address.
    pub(super) fn record_seed(&self, endpoint: &str, reply: &ClusterReply) {
        let mut state = self.state.lock();
        let seeds = state.seeds.iter_mut().filter(|(seed, _)| seed == endpoint);
        seeds.for_each(|(_, cluster)| *cluster = Some(reply.cluster_id.clone()));
    }

    /// Returns whether a listed address may belong to another cluster.
    pub(super) fn may_know_other_clusters(&self) -> bool {
        let state = self.state.lock();
        state.seeds.iter().any(|(_, cluster)| cluster.as_ref() != Some(&state.current))
    }

    /// Returns the listed addresses at which another cluster of the group may answer.
    pub(super) fn candidates(&self) -> Vec<String> {
        let state = self.state.lock();
        let others = state.seeds.iter().filter(|(_, cluster)| {
            state.role.is_some() && cluster.as_ref() != Some(&state.current)
        });
        others.map(|(seed, _)| seed.clone()).collect()
    }

    /// Returns whether a listed address is known to belong to the cluster that the client uses.
    pub(super) fn is_current(&self, endpoint: &str) -> Option<bool> {
        let state = self.state.lock();
        let (_, cluster) = state.seeds.iter().find(|(seed, _)| seed == endpoint)?;
        Some(*cluster.as_ref()? == state.current)
    }

    pub(super) fn is_on_standby(&self) -> bool {
        self.state.lock().role.is_some_and(|(_, role)| role.mode() == Mode::Standby)
    }

    /// Returns whether the client should move to the cluster that has sent this reply.
    pub(super) fn is_new_primary(&self, reply: &ClusterReply) -> bool {
        let known: Option<(u64, Generation, _)> =
            self.state.lock().role.map(|(group, role)| (group, role.generation(), role.cluster()));
        known.zip(role_of(reply)).is_some_and(
            |((group, generation, cluster), (other_group, other))| {
                other_group == group
                    && other.mode() != Mode::Standby
                    && other.cluster() != cluster
                    && other.generation() >= generation
            },
        )
    }

    /// Asks the other clusters soon, because a request has failed.
    pub(super) fn suspect_primary(&self) {
        self.wakeup.notify_one();
    }

    pub(super) fn wakeup(&self) -> Arc<Notify> {
        self.wakeup.clone()
    }
}

/// Follows the primary until the client is dropped.
pub(super) async fn run(client: Weak<Shared>, wakeup: Arc<Notify>) {
    loop {
        let _ = tokio::time::timeout(POLL_INTERVAL, wakeup.notified()).await;
        let Some(shared) = client.upgrade() else { return };
        shared.nameservers.follow_primary().await;
        drop(shared);
        tokio::time::sleep(MIN_POLL_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use stela_proto::common::ReplicationRole;
    use stela_standby::generation::ClusterId;

    use super::*;

    fn reply(group: u64, cluster: u64, generation: Generation) -> ClusterReply {
        let role = ReplicationRole {
            group,
            cluster,
            generation: Some(generation.into()),
            ..Default::default()
        };
        ClusterReply { cluster_id: cluster.to_string(), role: Some(role), ..Default::default() }
    }

    #[test]
    fn client_moves_only_to_a_newer_primary_of_its_group() {
        let first = Generation::first(ClusterId(1));
        let second = first.after_failover(ClusterId(2));
        let finder = PrimaryFinder::new(&["a:1".into(), "b:1".into()]);
        finder.record_current(&reply(7, 1, first));
        finder.record_seed("a:1", &reply(7, 1, first));
        assert_eq!(finder.candidates(), ["b:1"]);
        let moves =
            |group, cluster, generation| finder.is_new_primary(&reply(group, cluster, generation));
        assert_eq!(
            [moves(7, 2, first), moves(8, 2, second), moves(7, 3, second), moves(7, 2, second)],
            [false, false, false, true]
        );
        finder.record_current(&reply(7, 2, second));
        assert!(!moves(7, 1, first), "the deposed primary has not learned of the failover");
    }
}
