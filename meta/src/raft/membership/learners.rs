//! Adds empty directories to the group, as learners.
//!
//! **Invariants**
//! * A member is identified by its directory UUID. A wiped directory gets a new UUID and therefore becomes a new member
//!   with a new node ID. It is not bound by the old directory's votes and acknowledgements, and never votes in its name
//!   (O13).
//! * Node IDs are never reused (O11), because a learner's ID is derived from the index of an entry that was committed
//!   for it.
//! * The membership changes one step at a time.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use openraft::ChangeMembers;
use openraft::errors::{ClientWriteError, RaftError};
use stela_common::version;
use stela_meta_state::state::State;
use stela_proto::raft as pb;
use stela_types::level::Level;
use tokio::sync::{Mutex, OwnedMutexGuard};
use tokio::time::{Instant, timeout};

use crate::raft::codec;
use crate::raft::error::{ProposeError, REQUEST_TIMEOUT};
use crate::raft::node::{RaftNode, SHORT_REQUEST_TIMEOUT};
use crate::raft::requests::committed::Committed;
use crate::raft::types::{Membership, Peer, TypeConfig};

/// The highest node ID of a bootstrap member. Learners get higher IDs.
const MAX_BOOTSTRAP_NODE_ID: u64 = 7;

/// The maximum number of nameservers that are logged, once each, as too old to join.
const MAX_LOGGED_REJECTIONS: usize = 100;

/// Ensures that only one membership change runs at a time.
#[derive(Default)]
pub(in crate::raft) struct MembershipChanges {
    busy: Arc<Mutex<()>>,
    /// The rejected nameservers that were already logged. They retry many times per second.
    rejected: parking_lot::Mutex<BTreeSet<String>>,
}

impl MembershipChanges {
    /// Starts a membership change, which lasts until the guard is dropped. Returns `None` if another one is in
    /// progress.
    pub(in crate::raft) fn begin(&self) -> Option<OwnedMutexGuard<()>> {
        self.busy.clone().try_lock_owned().ok()
    }

    /// Waits for the change in progress, and prevents others until the guard is dropped.
    pub(in crate::raft) async fn pause(&self) -> OwnedMutexGuard<()> {
        self.busy.clone().lock_owned().await
    }

    /// Logs that a nameserver cannot join because its version is too old.
    fn log_rejection(&self, endpoint: &str, level: Level) {
        let mut rejected = self.rejected.lock();
        if rejected.len() < MAX_LOGGED_REJECTIONS && rejected.insert(endpoint.to_owned()) {
            tracing::warn!(
                endpoint,
                %level,
                "refusing to add a nameserver: its version does not support the active format level; start a newer version there"
            );
        }
    }
}

/// The reason why a learner was not added.
#[derive(Debug, thiserror::Error)]
enum AddLearnerError {
    #[error("not a member")]
    NotMember,
    #[error(transparent)]
    Propose(#[from] ProposeError),
    #[error(transparent)]
    Membership(#[from] RaftError<TypeConfig, ClientWriteError<TypeConfig>>),
}

impl RaftNode {
    /// Handles an `Introduce` request, and starts adding the sender as a learner if it asks to join.
    pub(in crate::raft) fn introduce(
        self: &Arc<Self>,
        request: &pb::IntroduceRequest,
    ) -> pb::IntroduceReply {
        let uuid = request.from.as_ref().map(|from| from.dir_uuid.clone()).unwrap_or_default();
        let is_same_cluster =
            request.from.as_ref().is_some_and(|from| from.cluster == self.cluster());
        let sender_id =
            if is_same_cluster && !uuid.is_empty() { self.node_id_of(&uuid) } else { 0 };
        let stored_address = if is_same_cluster { self.stored_address(&uuid) } else { None };

        // A member announces its current address, which the next discovery round verifies.
        if let Some(endpoint) = stored_address.clone().filter(|_| !request.member_at.is_empty()) {
            let peer = Peer { endpoint, dir_uuid: uuid.clone() };
            if self.addresses().endpoint_of(&peer) != request.member_at {
                self.addresses().hint(&request.member_at);
            }
            self.addresses().record_version(&uuid, &request.version);
            self.addresses().record_locality(&uuid, request.locality.as_ref());
        }

        // An unknown directory that names its endpoint asks to join.
        let level = self.store().read(|state| state.level);
        if is_same_cluster && sender_id == 0 && !uuid.is_empty() && !request.endpoint.is_empty() {
            if Level::of_message(request.level) >= level {
                self.spawn_add_learner(Peer { endpoint: request.endpoint.clone(), dir_uuid: uuid });
            } else if self.leadership().borrow().here {
                self.membership_changes.log_rejection(&request.endpoint, level);
            }
        }

        let state = if self.is_empty() { pb::DirState::Empty } else { pb::DirState::Group };

        let is_new = self.store().read(State::is_new_cluster);
        // An older version would ignore the fingerprint, and bootstrap an open cluster. An empty directory therefore
        // consents to a bootstrap either with the fingerprint or with the flag, but never with both.
        let is_forming = is_new && (self.config().bootstrap || state == pb::DirState::Group);
        let fingerprint = if is_forming { self.config().initial_fingerprint() } else { &[] };

        pb::IntroduceReply {
            cluster: self.cluster().to_owned(),
            node: self.member().map_or(0, |member| member.id),
            dir_uuid: self.dir_uuid().to_owned(),
            state: state.into(),
            nameservers: self.config().list().into_iter().collect(),
            leader: self.leadership().borrow().leader.clone().unwrap_or_default(),
            bootstrap: self.config().bootstrap && fingerprint.is_empty(),
            initial_access: fingerprint.to_vec().into(),
            voter: self.is_voter(),
            admitted: sender_id,
            level: level.0,
            known_at: stored_address.unwrap_or_default(),
            version: version::with_commit(),
            members_at: self.store().membership().log_id().map_or(0, |id| id.index),
            last: self.log().bounds().last.as_ref().map(codec::log_id),
            committed: self.committed().as_ref().map(codec::log_id),
            endpoint: self.endpoint().to_owned(),
            locality: Some((&self.config().locality).into()),
        }
    }

    /// Returns the address that the membership records for a directory.
    fn stored_address(&self, dir_uuid: &str) -> Option<String> {
        self.with_membership(|membership| {
            membership
                .nodes()
                .find(|(_, peer)| peer.dir_uuid == dir_uuid)
                .map(|(_, peer)| peer.endpoint.clone())
        })?
    }

    /// Returns the node ID of a directory, or 0 unless the assignment is final: its membership entry must be applied or
    /// be the bootstrap entry.
    fn node_id_of(&self, dir_uuid: &str) -> u64 {
        let find_id = |membership: &Membership| {
            membership.nodes().find(|(_, peer)| peer.dir_uuid == dir_uuid).map(|(id, _)| *id)
        };
        let applied = self.store().membership();
        if let Some(id) = find_id(applied.membership()) {
            return id;
        }

        let Some(member) = self.member() else { return 0 };
        let active = member.membership();
        let is_bootstrap_entry = active.log_id().is_some_and(|id| id.index == 0);
        if is_bootstrap_entry { find_id(active.membership()).unwrap_or(0) } else { 0 }
    }

    /// Adds a directory as a learner, if this nameserver is the leader and no other membership change is in progress.
    /// The joining nameserver retries, so a failure only causes a delay.
    fn spawn_add_learner(self: &Arc<Self>, peer: Peer) {
        if !self.leadership().borrow().here {
            return;
        }
        let Some(busy) = self.membership_changes.begin() else { return };

        let node = self.clone();
        tokio::spawn(async move {
            let _busy = busy;
            match timeout(REQUEST_TIMEOUT, node.add_learner(peer.clone())).await {
                Ok(Ok(id)) => tracing::info!(
                    endpoint = peer.endpoint,
                    id,
                    "added an empty directory as a learner"
                ),
                Ok(Err(error)) => {
                    tracing::warn!(
                        endpoint = peer.endpoint,
                        error = error.to_string(),
                        "could not add a learner"
                    )
                }
                Err(_) => {
                    tracing::warn!(endpoint = peer.endpoint, "could not add a learner: no quorum")
                }
            }
        });
    }

    /// Adds a directory as a learner, and returns its node ID. An empty entry is committed first, because its index
    /// yields an ID that no other member has had.
    async fn add_learner(&self, peer: Peer) -> Result<u64, AddLearnerError> {
        let member = self.member().ok_or(AddLearnerError::NotMember)?;
        let deadline = Instant::now() + SHORT_REQUEST_TIMEOUT;
        let Committed { index, .. } = self.propose_here_until(Vec::new(), deadline).await?;

        // Any membership change started by an earlier leader or attempt has been applied by now.
        let existing_id = self.node_id_of(&peer.dir_uuid);
        if existing_id != 0 {
            return Ok(existing_id);
        }

        let id = index + MAX_BOOTSTRAP_NODE_ID;
        let add = ChangeMembers::AddNodes(BTreeMap::from([(id, peer.clone())]));
        let keep_as_learners = true; // applies only to removed voters, and neither change removes one
        member.raft.change_membership(add, keep_as_learners).await?;

        // Remove earlier learners at the same endpoint, because their directories no longer exist.
        let obsolete = self.with_membership(|membership| {
            let voters: BTreeSet<u64> = membership.voter_ids().collect();
            let predecessors = membership.nodes().filter(|(other_id, other)| {
                let is_another = **other_id != id && other.dir_uuid != peer.dir_uuid;
                is_another
                    && self.addresses().endpoint_of(other) == peer.endpoint
                    && !voters.contains(*other_id)
            });
            predecessors.map(|(other_id, _)| *other_id).collect::<BTreeSet<u64>>()
        });
        if let Some(obsolete) = obsolete.filter(|ids| !ids.is_empty()) {
            let remove = ChangeMembers::RemoveNodes(obsolete);
            member.raft.change_membership(remove, keep_as_learners).await?;
        }
        Ok(id)
    }
}
