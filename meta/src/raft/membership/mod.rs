//! This nameserver's view of the Raft group: the leader, the members, and the validation of incoming calls.
//!
//! **Invariants**
//! * A call from another nameserver is accepted only if it is addressed to this cluster, node ID and directory, and
//!   comes from the directory that the membership records for the sender's ID (O13). An unknown sender is accepted
//!   only if the group may have added it in the meantime.
//! * A change of leadership is published as soon as openraft reports it. A follower that has not heard from its leader
//!   for the longest election timeout knows no leader, although a failed pre-vote leaves its vote unchanged.

pub mod learners;
pub(crate) mod level_hold;
pub mod levels;
pub mod voters;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use openraft::async_runtime::WatchReceiver as _;
use openraft::{Instant as _, ServerState};
use stela_common::clock::ms;
use stela_proto::raft as pb;
use stela_types::ids::NodeId;
use stela_types::locality::Locality;
use tokio::sync::watch;
use tokio::time::timeout;
use tonic::Status;

use super::network::addresses::Addresses;
use super::node::{RaftNode, RunningMember};
use super::types::{Membership, Metrics, MetricsWatch, Peer};
use crate::config::RaftConfig;

/// The leader of the group, as far as this nameserver knows.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Leadership {
    /// The endpoint of the leader, or `None` if no leader is known.
    pub leader: Option<String>,
    /// Whether this nameserver is the leader. It may have lost leadership without knowing, which [`RaftNode::confirm`]
    /// detects (O5).
    pub here: bool,
    /// The Raft term. It is not used for fencing outside the group (O8).
    pub term: u64,
}

impl RaftNode {
    /// Returns the voters and learners in the local membership, once per endpoint and ordered by node ID. The list is
    /// empty until this nameserver is a member.
    #[must_use]
    pub fn members(&self) -> Vec<(NodeId, String)> {
        let mut by_endpoint: BTreeMap<String, (bool, NodeId)> = BTreeMap::new();
        self.with_membership(|membership| {
            let voters: BTreeSet<u64> = membership.voter_ids().collect();
            // An endpoint whose directory was replaced appears under its old and its new ID. Prefer the voter, and
            // otherwise the newer ID.
            for (id, peer) in membership.nodes() {
                let preferred = by_endpoint.entry(self.addresses().endpoint_of(peer)).or_default();
                *preferred = (*preferred).max((voters.contains(id), NodeId(*id)));
            }
        });

        let members: BTreeSet<_> =
            by_endpoint.into_iter().map(|(endpoint, (_, id))| (id, endpoint)).collect();
        members.into_iter().collect()
    }

    /// Returns the software version of each nameserver by endpoint, or an empty string if it has not reported one.
    pub fn versions(&self) -> BTreeMap<String, String> {
        let version = |(_, peer): (&u64, &Peer)| {
            (self.addresses().endpoint_of(peer), self.addresses().version_of(&peer.dir_uuid))
        };
        self.with_membership(|membership| membership.nodes().map(version).collect())
            .unwrap_or_default()
    }

    /// Returns the zone and the resolved host of the member with this ID and address.
    pub fn locality_of(&self, id: u64, endpoint: &str) -> Locality {
        let dir_uuid = self
            .with_membership(|membership| Some(membership.get_node(&id)?.dir_uuid.clone()))
            .flatten();
        match dir_uuid.unwrap_or_default() {
            own if own == self.dir_uuid() => self.config().locality.resolve(endpoint),
            other => self.addresses().locality_of(&other).resolve(endpoint),
        }
    }

    /// Returns the IDs of the voters in the last applied membership. An active but uncommitted change is ignored,
    /// because if the leader died, the others might still need the previous voters.
    pub fn voters(&self) -> BTreeSet<u64> {
        self.store().membership().membership().voter_ids().collect()
    }

    /// Returns whether this member is a voter in its local membership.
    #[must_use]
    pub fn is_voter(&self) -> bool {
        let Some(member) = self.member() else { return false };
        member.membership().voter_ids().any(|id| id == member.id)
    }

    /// Reads the active membership, whether or not it is committed.
    pub(super) fn with_membership<T>(&self, reader: impl FnOnce(&Membership) -> T) -> Option<T> {
        self.member().map(|member| reader(member.membership().membership()))
    }

    /// Returns the leader's address and the identity for calls to it, if the leader is another nameserver.
    pub(super) fn leader(&self) -> Option<(String, pb::Identity)> {
        let member = self.member()?;
        let metrics = member.raft.metrics();
        let metrics = metrics.borrow_watched();
        let id = live_leader(&metrics, &self.config().raft).filter(|id| *id != member.id)?;
        let peer = metrics.membership_config.membership().get_node(&id)?;

        Some((
            self.addresses().endpoint_of(peer),
            self.sender_identity(member.id).to(id, &peer.dir_uuid),
        ))
    }

    /// Returns the address of every other member and the identity for calls to it.
    pub(super) fn peers(&self) -> Vec<(String, pb::Identity)> {
        let Some(member) = self.member() else { return Vec::new() };
        let sender = self.sender_identity(member.id);
        let peers = self.with_membership(|membership| {
            let others = membership.nodes().filter(|(id, _)| **id != member.id);
            others
                .map(|(id, peer)| {
                    (self.addresses().endpoint_of(peer), sender.to(*id, &peer.dir_uuid))
                })
                .collect()
        });
        peers.unwrap_or_default()
    }

    /// Validates the identity of an incoming call, and returns the local member.
    pub(super) fn check_caller(
        &self,
        from: Option<&pb::Identity>,
    ) -> Result<&RunningMember, Status> {
        let from = from.ok_or_else(|| Status::invalid_argument("a call without an identity"))?;
        let reject = |text: String| Err(Status::permission_denied(text));
        if from.cluster != self.cluster() {
            return reject(format!(
                "this is a nameserver of cluster '{}', not '{}'",
                self.cluster(),
                from.cluster
            ));
        }

        let Some(member) = self.member() else {
            return Err(Status::unavailable("this nameserver is in no group yet"));
        };
        if from.to != member.id || from.to_dir_uuid != self.dir_uuid() {
            return reject(format!(
                "this is nameserver {} with another directory than the one meant",
                member.id
            ));
        }

        let recorded_uuid = self
            .with_membership(|membership| {
                membership.get_node(&from.node).map(|peer| peer.dir_uuid.clone())
            })
            .flatten();
        if recorded_uuid.is_none() && self.was_removed(from.node) {
            return reject(format!("nameserver {} was removed from the group", from.node));
        }
        if recorded_uuid.is_some_and(|uuid| uuid != from.dir_uuid) {
            return reject(format!(
                "nameserver {} has another directory than the group knows",
                from.node
            ));
        }
        Ok(member)
    }

    /// Returns whether the group has removed this member, which may have returned from a disk snapshot and lead others
    /// like it. Node IDs only grow, so a member that was added since the last applied entry has a higher one than all.
    fn was_removed(&self, id: u64) -> bool {
        let committed = self.store().membership();
        committed.get_node(&id).is_none() && committed.nodes().any(|(other, _)| *other > id)
    }
}

/// Returns the time since a quorum last acknowledged this leader, or `None` if none has.
pub(super) fn quorum_silence(metrics: &Metrics) -> Option<Duration> {
    if metrics.membership_config.voter_ids().eq([metrics.id]) {
        return Some(Duration::ZERO);
    }
    metrics.last_quorum_acked.map(|acknowledged_at| acknowledged_at.elapsed())
}

/// Returns this member if it acts as the leader, or else the leader from which it has heard recently.
fn live_leader(metrics: &Metrics, config: &RaftConfig) -> Option<u64> {
    if metrics.state == ServerState::Leader {
        return Some(metrics.id);
    }

    let silence = metrics.last_leader_contact?.elapsed();
    metrics.current_leader.filter(|_| silence < ms(config.longest_election_timeout_ms()))
}

/// Derives the leadership from openraft's metrics.
fn leadership_of(metrics: &Metrics, addresses: &Addresses, config: &RaftConfig) -> Leadership {
    let leader_id = live_leader(metrics, config);
    let peer = leader_id.and_then(|id| metrics.membership_config.get_node(&id));
    let leader = peer.map(|peer| addresses.endpoint_of(peer));
    Leadership { leader, here: leader_id == Some(metrics.id), term: metrics.current_term }
}

/// Publishes each change of leadership until openraft stops.
pub(super) async fn publish_leadership(
    mut metrics: MetricsWatch,
    leadership: watch::Sender<Leadership>,
    addresses: Addresses,
    config: RaftConfig,
) {
    loop {
        let current = leadership_of(&metrics.borrow_and_update(), &addresses, &config);

        leadership.send_if_modified(|old| {
            let changed = *old != current;
            // A new term without a leader is not logged.
            if (&old.leader, old.here) != (&current.leader, current.here) {
                tracing::info!(
                    leader = current.leader,
                    here = current.here,
                    term = current.term,
                    "leadership of the meta group"
                );
            }
            if changed {
                *old = current;
            }
            changed
        });

        // The silence of a leader changes no metric.
        if let Ok(Err(_)) = timeout(ms(config.heartbeat_ms), metrics.changed()).await {
            leadership.send_replace(Leadership::default());
            return;
        }
    }
}
