//! The position of this nameserver in the group: the leader, the members, and the check of incoming calls.
//!
//! **Invariants**
//! * A call of another nameserver is accepted only if it names this cluster, this number and this directory, and comes
//!   from the directory that the group knows under the sender's number (O13). An unknown sender is accepted, as the
//!   group may have added it meanwhile.
//! * A change of leadership is published as soon as the library reports it.

use std::collections::{BTreeMap, BTreeSet};

use openraft::ServerState;
use stela_proto::raft as pb;
use stela_types::ids::NodeId;
use tokio::sync::watch;
use tonic::Status;

use super::addresses::Addresses;
use super::node::{Member, RaftNode};
use super::types::{Membership, Metrics, Peer};

/// The leader of the group, as far as this nameserver knows.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Leadership {
    /// The endpoint of the leader; `None`: there is none, or none is known.
    pub leader: Option<String>,
    /// This nameserver leads. It may have lost the leadership without knowing:
    /// [`RaftNode::confirm`] finds out (O5).
    pub here: bool,
    /// The Raft term, for display only: no check uses it (O8).
    pub term: u64,
}

impl RaftNode {
    /// The nameservers, voters and learners, as the group knows them here: each endpoint once, in the order of their
    /// numbers. Empty before this nameserver is a member.
    #[must_use]
    pub fn members(&self) -> Vec<(NodeId, String)> {
        let mut by_endpoint: BTreeMap<String, (bool, NodeId)> = BTreeMap::new();
        self.with_membership(|m| {
            let voters: BTreeSet<u64> = m.voter_ids().collect();
            // A directory that was replaced is known under its old and its new number. Whoever votes counts, or else the
            // new one.
            for (id, peer) in m.nodes() {
                let known = by_endpoint.entry(self.addresses().of(peer)).or_default();
                *known = (*known).max((voters.contains(id), NodeId(*id)));
            }
        });
        let members: BTreeSet<_> =
            by_endpoint.into_iter().map(|(endpoint, (_, id))| (id, endpoint)).collect();
        members.into_iter().collect()
    }

    /// The version that each nameserver runs, by its address; empty: it has not told one.
    pub fn versions(&self) -> BTreeMap<String, String> {
        let version = |(_, peer): (&u64, &Peer)| {
            (self.addresses().of(peer), self.addresses().version_of(&peer.dir_uuid))
        };
        self.with_membership(|m| m.nodes().map(version).collect()).unwrap_or_default()
    }

    /// The numbers of the voters that the newest committed change left, as far as it is known here. A change in force
    /// that is not committed is not shown: if the leader died, the others might still need the voters before it.
    pub fn voters(&self) -> BTreeSet<u64> {
        self.store().membership().membership().voter_ids().collect()
    }

    /// Returns whether this member has a vote, as far as it knows.
    #[must_use]
    pub fn is_voter(&self) -> bool {
        self.member().is_some_and(|me| {
            self.with_membership(|m| m.voter_ids().any(|id| id == me.id)).unwrap_or(false)
        })
    }

    /// Reads the membership in force, whether it is committed or not.
    pub(super) fn with_membership<T>(&self, look: impl FnOnce(&Membership) -> T) -> Option<T> {
        self.member().map(|member| {
            let stored = member.raft.metrics().borrow().membership_config.clone();
            look(stored.membership())
        })
    }

    /// The address of the leader, if it is another nameserver, and the identity for calls to it.
    pub(super) fn leader(&self) -> Option<(String, pb::Identity)> {
        let member = self.member()?;
        let metrics = member.raft.metrics();
        let metrics = metrics.borrow();
        let id = metrics.current_leader.filter(|id| *id != member.id)?;
        let peer = metrics.membership_config.membership().get_node(&id)?;
        Some((self.addresses().of(peer), self.speaker(member.id).to(id, &peer.dir_uuid)))
    }

    /// The other members, with the identities for calls to them.
    pub(super) fn others(&self) -> Vec<(String, pb::Identity)> {
        let Some(me) = self.member() else { return Vec::new() };
        let speaker = self.speaker(me.id);
        let all = self.with_membership(|m| {
            let others = m.nodes().filter(|(id, _)| **id != me.id);
            others.map(|(id, p)| (self.addresses().of(p), speaker.to(*id, &p.dir_uuid))).collect()
        });
        all.unwrap_or_default()
    }

    /// Accepts a call, or returns the reason why it is refused.
    pub(super) fn check(&self, from: Option<&pb::Identity>) -> Result<&Member, Status> {
        let from = from.ok_or_else(|| Status::invalid_argument("a call without an identity"))?;
        let refuse = |text: String| Err(Status::permission_denied(text));
        if from.cluster != self.cluster() {
            return refuse(format!(
                "this is a nameserver of cluster '{}', not '{}'",
                self.cluster(),
                from.cluster
            ));
        }
        let Some(member) = self.member() else {
            return Err(Status::unavailable("this nameserver is in no group yet"));
        };
        if from.to != member.id || from.to_dir_uuid != self.dir_uuid() {
            return refuse(format!(
                "this is nameserver {} with another directory than the one meant",
                member.id
            ));
        }
        let known = self
            .with_membership(|m| m.get_node(&from.node).map(|peer| peer.dir_uuid.clone()))
            .flatten();
        if known.is_some_and(|uuid| uuid != from.dir_uuid) {
            return refuse(format!(
                "nameserver {} has another directory than the group knows",
                from.node
            ));
        }
        Ok(member)
    }
}

/// Publishes each change of leadership, until the library ends.
pub(super) async fn tell_leadership(
    mut metrics: watch::Receiver<Metrics>,
    leadership: watch::Sender<Leadership>,
    addresses: Addresses,
) {
    loop {
        let now = {
            let m = metrics.borrow_and_update();
            let leader =
                m.current_leader.and_then(|id| m.membership_config.membership().get_node(&id));
            let here = m.state == ServerState::Leader
                && m.current_leader == Some(m.id)
                && m.running_state.is_ok();
            let leader = leader
                .filter(|_| here || m.current_leader != Some(m.id))
                .map(|peer| addresses.of(peer));
            Leadership { leader, here, term: m.current_term }
        };
        leadership.send_if_modified(|old| {
            let changed = *old != now;
            // A new term without a leader is not logged.
            if (&old.leader, old.here) != (&now.leader, now.here) {
                tracing::info!(
                    leader = now.leader,
                    here = now.here,
                    term = now.term,
                    "leadership of the meta group"
                );
            }
            if changed {
                *old = now;
            }
            changed
        });
        if metrics.changed().await.is_err() {
            leadership.send_replace(Leadership::default());
            return;
        }
    }
}
