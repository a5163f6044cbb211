//! Finds the primary among the clusters whose nameservers the application has listed.
//!
//! A *group* is a primary and its standbys. A failover starts a new *generation*, which lets the client distinguish the
//! new primary from a deposed one that still claims the role.
//!
//! Invariants:
//! * The client moves only to a cluster of the same group, and only through an address that the application gave it. A
//!   client that knows only a standby keeps reading from that standby.
//! * The client never moves to the primary of an older generation than one that it has seen.
//! * A client that lists other clusters sends no replicated rows to a standby, which would accept them once it is
//!   removed.
//! * A client stays with a primary that removes a standby. It stops writing if it cannot tell which cluster is meant.

use std::collections::BTreeSet;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use stela_proto::nameserver::ClusterReply;
use stela_types::code::{Code, Refusal};
use stela_types::standby::generation::ClusterId;
use stela_types::standby::role::{Mode, Role};
use tokio::sync::Notify;

use crate::Shared;
use crate::error::unrelated_clusters_message;

/// How often the other clusters are asked while all requests succeed. An isolated primary does not know of a failover.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How often they are asked while requests fail.
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// What the client knows of the group of its cluster.
pub(crate) struct PrimaryFinder {
    state: Mutex<State>,
    wakeup: Arc<Notify>,
    /// The cluster name that the application has requested. Clusters with other names cause no ambiguity.
    requested_name: Option<String>,
}

#[derive(Default)]
struct State {
    /// The listed addresses, each with the ID of its cluster once that is known.
    seeds: Vec<(String, Option<String>)>,
    /// The ID of the cluster that the client uses.
    current: String,
    /// The group of that cluster, and its last known role. Both are kept when the cluster leaves the group.
    role: Option<(u64, Role)>,
    /// Whether that cluster was a standby, and has left its group.
    is_removed_standby: bool,
    /// The error with which that cluster rejects writes while it is a standby.
    standby_refusal: Option<Refusal>,
    /// All clusters that have been seen in the group.
    relatives: BTreeSet<ClusterId>,
    /// The listed addresses at which a cluster has answered that was never seen in the group.
    unrelated: BTreeSet<String>,
}

impl State {
    fn may_know_other_clusters(&self) -> bool {
        self.seeds.iter().any(|(_, cluster)| cluster.as_ref() != Some(&self.current))
    }

    /// Returns whether a reply comes from another cluster that has never been seen in the group.
    fn is_unrelated(&self, reply: &ClusterReply) -> bool {
        let is_other = !self.current.is_empty() && reply.cluster_id != self.current;
        is_other
            && ClusterId::from_cluster_id(&reply.cluster_id)
                .is_some_and(|id| !self.relatives.contains(&id))
    }
}

/// Returns the group and the role of a cluster that is a primary or a standby.
pub(crate) fn role_of(reply: &ClusterReply) -> Option<(u64, Role)> {
    let message = reply.role.as_ref()?;
    let role = Role::try_from(message).ok()?;
    Some((message.group, role))
}

/// Returns the error with which a reply's cluster rejects writes, if it is a standby.
fn standby_refusal_of(reply: &ClusterReply) -> Option<Refusal> {
    let (_, role) = role_of(reply)?;
    if role.mode() != Mode::Standby {
        return None;
    }
    let details = reply.role.as_ref()?;
    role.check_writable(&details.primary_alias, &details.primary_nameservers).err()
}

impl PrimaryFinder {
    pub(crate) fn new(seeds: &[String], requested_name: Option<&str>) -> Self {
        let seeds = seeds.iter().map(|seed| (seed.clone(), None)).collect();
        Self {
            state: Mutex::new(State { seeds, ..State::default() }),
            wakeup: Arc::default(),
            requested_name: requested_name.map(str::to_owned),
        }
    }

    /// Records a reply from the cluster that the client uses.
    pub(crate) fn record_current(&self, reply: &ClusterReply) {
        let mut state = self.state.lock();
        if reply.cluster_id.is_empty() && !state.current.is_empty() {
            // This nameserver has not received the metadata yet.
            return;
        }

        state.current.clone_from(&reply.cluster_id);
        state.role = role_of(reply).or(state.role);
        state.standby_refusal = standby_refusal_of(reply);
        state.is_removed_standby = reply.role.is_none()
            && state.role.is_some_and(|(_, role)| role.mode() == Mode::Standby);
        drop(state);

        for row in &reply.nameservers {
            self.record_seed(&row.endpoint, reply);
        }
    }

    /// Records the cluster that has answered at an address.
    pub(crate) fn record_seed(&self, endpoint: &str, reply: &ClusterReply) {
        let mut state = self.state.lock();
        for (seed, cluster) in &mut state.seeds {
            if seed == endpoint {
                *cluster = Some(reply.cluster_id.clone());
            }
        }

        if let Some(role) = &reply.role
            && state.role.is_some_and(|(group, _)| group == role.group)
        {
            let members = role.members.iter().chain([&role.cluster]);
            state.relatives.extend(members.map(|id| ClusterId(*id)));
        }

        let is_eligible = self.requested_name.as_ref().is_none_or(|name| *name == reply.cluster);
        if is_eligible && state.is_unrelated(reply) {
            state.unrelated.insert(endpoint.to_owned());
        } else {
            state.unrelated.remove(endpoint);
        }
    }

    /// Returns whether a listed address may belong to another cluster.
    pub(crate) fn may_know_other_clusters(&self) -> bool {
        self.state.lock().may_know_other_clusters()
    }

    /// Returns the listed addresses at which another cluster may answer.
    pub(crate) fn candidates(&self) -> Vec<String> {
        let state = self.state.lock();
        let others =
            state.seeds.iter().filter(|(_, cluster)| cluster.as_ref() != Some(&state.current));
        others.map(|(seed, _)| seed.clone()).collect()
    }

    /// Returns whether a listed address belongs to the cluster that the client uses, or `None` if that is unknown.
    pub(crate) fn is_current(&self, endpoint: &str) -> Option<bool> {
        let state = self.state.lock();
        let (_, cluster) = state.seeds.iter().find(|(seed, _)| seed == endpoint)?;
        Some(*cluster.as_ref()? == state.current)
    }

    /// Returns the error for a replicated write while the client uses a standby, but may find the primary.
    pub(crate) fn standby_refusal(&self) -> Option<Refusal> {
        let state = self.state.lock();
        let refusal = state.standby_refusal.as_ref()?;
        if state.may_know_other_clusters() { Some(refusal.clone()) } else { None }
    }

    /// Fails if the application may mean its writes for another listed cluster than the one that the client uses.
    pub(crate) fn check_unambiguous(&self) -> Result<(), Refusal> {
        let state = self.state.lock();
        if let Some(other) = state.unrelated.first() {
            let text = unrelated_clusters_message("the cluster in use", other);
            return Err(Refusal::new(Code::WrongCluster, text));
        }
        if state.is_removed_standby && state.may_know_other_clusters() {
            let text = "the cluster in use is a standby that was removed: connect again, and list only the nameservers of the cluster that you mean";
            return Err(Refusal::new(Code::WrongCluster, text));
        }
        Ok(())
    }

    /// Returns whether the client should move to the cluster that has sent this reply.
    pub(crate) fn is_new_primary(&self, reply: &ClusterReply) -> bool {
        let Some((group, role)) = self.state.lock().role else { return false };
        let Some((other_group, other)) = role_of(reply) else { return false };
        other_group == group
            && other.mode() != Mode::Standby
            && other.cluster() != role.cluster()
            && other.generation() >= role.generation()
    }

    /// Asks the other clusters soon, because a request has failed.
    pub(crate) fn suspect_primary(&self) {
        self.wakeup.notify_one();
    }

    pub(crate) fn wakeup(&self) -> Arc<Notify> {
        self.wakeup.clone()
    }
}

/// Follows the primary until the client is dropped.
pub(crate) async fn run(client: Weak<Shared>, wakeup: Arc<Notify>) {
    loop {
        let _ = tokio::time::timeout(POLL_INTERVAL, wakeup.notified()).await;
        let Some(shared) = client.upgrade() else { return };
        shared.nameservers.follow_primary().await;
        drop(shared);
        tokio::time::sleep(MIN_POLL_INTERVAL).await;
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use stela_proto::common::ReplicationRole;
    use stela_types::standby::generation::Generation;

    use super::*;

    pub(crate) fn reply(group: u64, cluster: u64, generation: Generation) -> ClusterReply {
        let role = ReplicationRole {
            group,
            cluster,
            generation: Some(generation.into()),
            ..Default::default()
        };
        ClusterReply {
            cluster_id: format!("{cluster:016x}{:016x}", 0),
            role: Some(role),
            ..Default::default()
        }
    }

    #[test]
    fn client_moves_only_to_a_newer_primary_of_its_group() {
        let first = Generation::first(ClusterId(1));
        let second = first.after_failover(ClusterId(2));
        let finder = PrimaryFinder::new(&["a:1".into(), "b:1".into()], None);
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

    #[test]
    fn removal_stops_only_the_writes_of_a_client_that_used_the_standby() {
        let generation = Generation::first(ClusterId(1));
        let may_write_after_removal = |used, other| {
            let finder = PrimaryFinder::new(&["a:1".into(), "b:1".into()], None);
            finder.record_current(&reply(7, used, generation));
            finder.record_seed("b:1", &reply(7, other, generation));

            finder.record_current(&ClusterReply { role: None, ..reply(7, used, generation) });
            finder.record_seed("b:1", &ClusterReply { role: None, ..reply(7, other, generation) });
            finder.check_unambiguous().is_ok()
        };

        assert!(may_write_after_removal(1, 2));
        assert!(!may_write_after_removal(2, 1));
    }
}
