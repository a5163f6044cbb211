//! What a tablet knows of replication between clusters. Its nameserver resends all of it on every heartbeat stream.
//!
//! [`retention`] decides how much log is kept for standbys.

mod retention;

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU64;
use std::sync::Arc;

use parking_lot::{Mutex, RwLock};
use stela_common::log::Position;
use stela_proto::{common, heartbeat, standby as pb};
use stela_standby::role::{Mode, Role};
use stela_types::code::{Code, Refusal};
use stela_types::ids::{PartitionId, StreamId};
use stela_types::level::Level;
use stela_types::standby::read_only::ReadOnly;
use stela_types::wire::Malformed;

use self::retention::LogRetention;
use crate::replica::LocalReplica;

/// The primary's partitions that a standby fetches.
#[derive(Default)]
pub(crate) struct Sources {
    /// The primary's tablets.
    pub(crate) endpoints: Vec<String>,
    /// For each table and partition, a position in `endpoints`.
    leaders: BTreeMap<StreamId, Vec<u32>>,
    /// The tables that are saved to `lost+found` and then dropped (X13).
    pub(crate) abandoned: BTreeSet<StreamId>,
    /// The tables that have a diverged partition. Their logs are only compared with the primary's (X15).
    pub(crate) paused: BTreeSet<StreamId>,
}

impl Sources {
    /// Returns the address of a partition's leader in the primary.
    pub(crate) fn leader(&self, stream: StreamId, pid: PartitionId) -> Option<&str> {
        let position = *self.leaders.get(&stream)?.get(pid.0 as usize)?;
        self.endpoints.get(position as usize).map(String::as_str)
    }
}

/// The tablet-wide state of replication between clusters. Its locks may be taken while a shard is locked.
pub(crate) struct StandbyView {
    /// The cluster's role, and the message from which it was decoded.
    role: RwLock<Option<(Role, common::ReplicationRole)>>,
    /// The databases that reject writes, if the cluster is a removed standby.
    read_only: RwLock<Option<ReadOnly>>,
    sources: RwLock<Arc<Sources>>,
    repairs: RwLock<BTreeMap<(StreamId, PartitionId), heartbeat::RepairOrder>>,
    /// The nonce of the markers that this process writes (X3).
    pub(crate) nonce: NonZeroU64,
    retention: Mutex<LogRetention>,
}

impl StandbyView {
    /// Creates the state of a tablet that knows of no other cluster yet.
    pub(crate) fn new() -> Self {
        Self {
            role: RwLock::default(),
            read_only: RwLock::default(),
            sources: RwLock::default(),
            repairs: RwLock::default(),
            nonce: rand::random(),
            retention: Mutex::default(),
        }
    }

    /// Applies a nameserver's message.
    pub(crate) fn update(&self, down: &heartbeat::HeartbeatDown) -> Result<(), Malformed> {
        let role = down.role.as_ref().map(Role::try_from).transpose()?;
        let repairs = down
            .repairs
            .iter()
            .map(|order| ((StreamId(order.stream), PartitionId(order.pid)), order.clone()));
        *self.repairs.write() = repairs.collect();
        *self.read_only.write() = down.read_only.clone().map(Into::into);

        let previous = std::mem::replace(&mut *self.role.write(), role.zip(down.role.clone()));
        if previous.map(|(role, _)| role) != role {
            tracing::info!(mode = ?role.map(|role| role.mode()), "the cluster's role in replication has changed");
        }

        if let Some(heartbeat::Sources { routes, abandoned, paused }) = down.sources.clone() {
            let common::SourceRoutes { endpoints, tables } = routes.unwrap_or_default();
            let leaders =
                tables.into_iter().map(|route| (StreamId(route.stream), route.leaders)).collect();
            let abandoned = abandoned.into_iter().map(StreamId).collect();
            let paused = paused.into_iter().map(StreamId).collect();
            *self.sources.write() = Arc::new(Sources { endpoints, leaders, abandoned, paused });
        }

        // A demoted primary keeps its log until it has saved what the new one lacks.
        if role.is_none_or(|role| role.mode() != Mode::Standby) {
            self.retention.lock().set_complete_until(role.map(|_| down.standbys_complete_until));
        }
        Ok(())
    }

    pub(crate) fn role(&self) -> Option<Role> {
        self.role.read().as_ref().map(|(role, _)| *role)
    }

    /// Returns the role, if the cluster is a standby.
    pub(crate) fn standby_role(&self) -> Option<Role> {
        self.role().filter(|role| role.mode() == Mode::Standby)
    }

    pub(crate) fn sources(&self) -> Arc<Sources> {
        self.sources.read().clone()
    }

    /// Returns the order to repair a partition, if there is one.
    pub(crate) fn repair(
        &self,
        stream: StreamId,
        pid: PartitionId,
    ) -> Option<heartbeat::RepairOrder> {
        self.repairs.read().get(&(stream, pid)).cloned()
    }

    /// Returns the role, if this cluster copies any partition from another one.
    pub(crate) fn copying_role(&self) -> Option<Role> {
        self.role().filter(|role| role.mode() == Mode::Standby || !self.repairs.read().is_empty())
    }

    /// Returns the address of the other cluster's leader from which a partition is copied.
    pub(crate) fn source_of(&self, stream: StreamId, pid: PartitionId) -> Option<String> {
        match self.standby_role() {
            Some(_) => self.sources().leader(stream, pid).map(str::to_owned),
            None => self
                .repair(stream, pid)
                .map(|order| order.source)
                .filter(|source| !source.is_empty()),
        }
    }

    /// Returns the role if the cluster accepts writes to replicated tables.
    pub(crate) fn writable_role(&self) -> Result<Role, Refusal> {
        // Without a role, the tablet is about to learn that the table is no longer replicated.
        let current_role = self.role.read();
        let (role, message) = current_role.as_ref().ok_or(Code::NotServing)?;
        role.check_writable(&message.primary_alias, &message.primary_nameservers).map(|()| *role)
    }

    /// Fails if the cluster is a removed standby that has not been opened for the writes of clients.
    pub(crate) fn check_open(&self, db: &str) -> Result<(), Refusal> {
        self.read_only.read().as_ref().map_or(Ok(()), |read_only| read_only.check_writable(db))
    }

    /// Returns how this tablet identifies its cluster, which is at `level`, to the primary.
    pub(crate) fn caller(&self, level: Level) -> Option<pb::Caller> {
        let current_role = self.role.read();
        let (_, role) = current_role.as_ref()?;
        Some(pb::Caller { group: role.group, cluster: role.cluster, level: level.0 })
    }

    /// Returns whether a caller belongs to another cluster of this group.
    pub(crate) fn is_member(&self, caller: &pb::Caller) -> bool {
        let is_listed = |(_, role): &(Role, common::ReplicationRole)| {
            role.group == caller.group && role.members.contains(&caller.cluster)
        };
        self.role.read().as_ref().is_some_and(is_listed)
    }

    /// Returns whether a replica copies its entries from another cluster.
    pub(crate) fn is_standby_of(&self, replica: &LocalReplica) -> bool {
        replica.store.table().stream.is_some() && self.standby_role().is_some()
    }

    /// Returns whether a replica has nothing yet from the cluster that it copies, and must not be served as empty.
    pub(crate) fn awaits_first_copy(&self, replica: &LocalReplica, pid: PartitionId) -> bool {
        let Some(stream) = replica.store.table().stream else { return false };
        let is_copied = || self.standby_role().is_some() || self.repair(stream, pid).is_some();
        replica.store.markers().of(stream).is_empty() && is_copied()
    }

    /// Records where the log starts and ends at the cluster time `now`.
    pub(crate) fn sample_log(&self, now: u64, start: Position, end: Position) {
        self.retention.lock().sample(now, start, end);
    }

    /// Stops retaining the log for other clusters.
    pub(crate) fn release_log(&self) {
        self.retention.lock().set_complete_until(None);
    }

    /// Returns the position from which standbys may need the log, or `None` if the cluster has no standbys.
    pub(crate) fn needed_log_position(&self) -> Option<Position> {
        self.retention.lock().needed()
    }
}
