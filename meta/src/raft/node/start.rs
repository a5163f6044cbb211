//! Starts openraft and the tasks around it, once this nameserver has a node ID.

use std::collections::BTreeMap;
use std::sync::Arc;

use stela_common::version;

use super::{RaftNode, RunningMember, settings};
use crate::error::StartError;
use crate::raft::compare;
use crate::raft::election::witnesses;
use crate::raft::membership;
use crate::raft::membership::voters;
use crate::raft::network::Network;
use crate::raft::network::addresses;
use crate::raft::requests::coalesce::Coalesce;
use crate::raft::requests::propose::{Limits, Proposer};
use crate::raft::storage::retain;
use crate::raft::types::{MetricsWatch, Peer, Raft};

impl RaftNode {
    /// Starts openraft as member `id`. The ID must already be on disk.
    ///
    /// # Errors
    /// Fails if openraft cannot start, or was already started.
    pub async fn start(self: &Arc<Self>, id: u64) -> Result<(), StartError> {
        let raft_error = |what: String| StartError::Raft { dir: self.config.dir.clone(), what };

        // Elections stay disabled until the witnesses allow them.
        let settings = openraft::Config { enable_elect: false, ..settings(&self.config) };
        let settings = settings.validate().map_err(|e| raft_error(e.to_string()))?;

        self.addresses.learn(&self.dir_uuid, self.endpoint());
        self.addresses.record_version(&self.dir_uuid, &version::with_commit());
        let network = Network {
            sender: Arc::new(self.sender_identity(id)),
            channels: self.channels.clone(),
            addresses: self.addresses.clone(),
            levels: self.levels.clone(),
            store: self.store.clone(),
            node: Arc::downgrade(self),
        };

        self.log.forget_leadership();
        let machine = self.machine.lock().take();
        let machine = machine.ok_or_else(|| raft_error("it was started twice".into()))?;
        let raft = Raft::new(id, Arc::new(settings), network, self.log.clone(), machine);
        let raft = raft.await.map_err(|e| raft_error(e.to_string()))?;

        // The metrics lack the stored membership until openraft has answered its first request.
        raft.is_initialized().await.map_err(|e| raft_error(e.to_string()))?;
        let metrics = raft.metrics();
        let member = self.start_member(id, raft);
        if self.member.set(member).is_err() {
            return Err(raft_error("it was started twice".into()));
        }
        self.waiting.send_replace(None);

        self.spawn_background_tasks(metrics);
        Ok(())
    }

    /// Starts the tasks that fetch read indexes, propose commands and bound the log.
    fn start_member(self: &Arc<Self>, id: u64, raft: Raft) -> RunningMember {
        let read_index_rounds = {
            let node = Arc::downgrade(self);
            Coalesce::start(move || {
                let node = node.upgrade();
                async move { node?.request_read_index().await }
            })
        };

        let limits = Limits::for_segments(self.config.raft.segment_bytes);
        let proposer = Proposer::start(raft.clone(), self.log.clone(), limits);
        tokio::spawn(retain::run(raft.clone(), self.log.clone(), self.config.raft.segment_bytes));
        RunningMember { id, raft, proposer, read_index_rounds }
    }

    /// Spawns the tasks that watch and maintain the group. None of them keeps the node alive.
    fn spawn_background_tasks(self: &Arc<Self>, metrics: MetricsWatch) {
        tokio::spawn(compare::run(Arc::downgrade(self)));
        let problems = self.channels.credential_problems();
        problems.watch_own_certificate(self.config.guard.clone(), self.config.endpoint.clone());

        let leadership = self.leadership.clone();
        let addresses = self.addresses.clone();
        tokio::spawn(membership::publish_leadership(
            metrics,
            leadership,
            addresses,
            self.config.raft,
        ));
        tokio::spawn(addresses::run(Arc::downgrade(self)));
        tokio::spawn(voters::run(Arc::downgrade(self)));
        tokio::spawn(witnesses::run(Arc::downgrade(self)));
        tokio::spawn(witnesses::ask_tablets(Arc::downgrade(self)));
    }

    /// Bootstraps a new group with these members. This directory is a member once the entry is on its disk.
    ///
    /// # Errors
    /// Fails if the node has not been started, or openraft rejects the initialization.
    pub async fn bootstrap(&self, members: BTreeMap<u64, Peer>) -> Result<(), StartError> {
        let raft_error = |what: String| StartError::Raft { dir: self.config.dir.clone(), what };
        let member = self.member().ok_or_else(|| raft_error("it has no number yet".into()))?;
        member.raft.initialize(members).await.map_err(|e| raft_error(e.to_string()))
    }
}
