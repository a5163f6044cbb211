//! The state of a partition's leader in replication between clusters, and the checks of its writes (X3, X4).
//!
//! **Invariant**: every entry of a replicated table is appended through a [`Leader`], so the markers in the log are
//! those in the store plus those that this leader has appended itself.

use bytes::Bytes;
use stela_engine::entry::Writer;
use stela_engine::entry::markers::{MarkerEntry, Markers};
use stela_engine::format::INHERITED_LOG_LEVEL;
use stela_proto::heartbeat::RepairOrder;
use stela_shard::batch::PendingWork;
use stela_shard::replica::RequestId;
use stela_standby::REPAIR_LEVEL;
use stela_standby::history::{History, Marker};
use stela_standby::leader::{Consent, LeaderView};
use stela_standby::role::{Mode, Role};
use stela_types::code::{Code, Refusal};
use stela_types::ids::{Epoch, Offset, PartitionKey, StreamId};

use super::own_entries::append_without_caller;
use crate::node::Node;
use crate::node::standby::Sources;
use crate::replica::LocalReplica;
use crate::replica::standby_state::FetchState;

/// A serving leader of a replicated table, which has applied all entries of its predecessors.
pub(crate) struct Leader<'a> {
    pub(crate) replica: &'a mut LocalReplica,
    pub(crate) key: PartitionKey,
    pub(crate) stream: StreamId,
    pub(crate) view: LeaderView,
    /// The order to repair the partition, unless this replica has finished it.
    pub(crate) repair: Option<RepairOrder>,
}

impl<'a> Leader<'a> {
    /// Returns the replica as a leader, if it is one.
    pub(crate) fn new(
        node: &Node,
        replica: &'a mut LocalReplica,
        key: PartitionKey,
        role: Role,
    ) -> Option<Self> {
        let stream = replica.store.table().stream?;
        let epoch = replica.core.epoch();

        // `served` is set at the end of the critical section in which the core starts serving.
        // A leader that serves up to a commit limit has not seen the markers in its remaining entries yet (R48).
        let has_committed = |(served, start)| served == epoch && replica.core.commit() >= start;
        let is_serving = replica.core.serving() && replica.served.is_some_and(has_committed);
        if !is_serving || replica.health.is_suspended() || !replica.has_applied_inherited_entries()
        {
            return None;
        }

        // The appended markers and the fetch state belong to one epoch.
        let last = replica.core.last();
        let state = &mut replica.standby;
        if state.appended.0 != epoch {
            state.appended = (epoch, Markers::default());
            state.fetch = FetchState::default();
        }
        // The log may have rejected the last entries.
        state.appended.1.truncate(last);

        // A primary rejects writes until the order is withdrawn, because its next leader would repeat the repair. A
        // standby is bound by the order only until it has finished the repair.
        let order = node.cluster.standby.repair(stream, key.pid);
        let is_unfinished = |order: &RepairOrder| order.id != replica.standby.repaired;
        let binding_order =
            order.as_ref().filter(|order| is_unfinished(order) || role.mode() != Mode::Standby);
        let consent = match binding_order {
            Some(order) if order.forced => Consent::ForcedRepair,
            Some(_) => Consent::Repair,
            None if node.level() < REPAIR_LEVEL || !replica.is_table_visible() => Consent::Implied,
            None => Consent::None,
        };

        let repair = order.filter(is_unfinished);
        Some(Self { replica, key, stream, view: view(node, role, epoch, consent), repair })
    }

    /// Returns whether this leader copies its partition from another cluster.
    pub(crate) fn is_copying(&self) -> bool {
        self.view.role.mode() == Mode::Standby || self.view.is_repairing()
    }

    /// Returns whether this leader only compares its log with the primary's, because its table has diverged (X15).
    pub(crate) fn is_paused(&self, sources: &Sources) -> bool {
        self.repair.is_none() && sources.paused.contains(&self.stream)
    }

    /// Records that the partition needs no further repair.
    pub(crate) fn finish_repair(&mut self) {
        if let Some(order) = self.repair.take() {
            self.replica.standby.repaired = order.id;
        }
    }

    fn applied_markers(&self) -> &[(Offset, Marker)] {
        self.replica.store.markers().of(self.stream)
    }

    fn appended_markers(&self) -> &[(Offset, Marker)] {
        self.replica.standby.appended.1.of(self.stream)
    }

    fn last_marker(&self) -> Option<Marker> {
        self.appended_markers().last().or(self.applied_markers().last()).map(|(_, marker)| *marker)
    }

    /// Returns the history of the entire log.
    pub(crate) fn log(&self) -> History {
        let applied = self.applied_markers();
        let is_later =
            |(offset, _): &&(Offset, Marker)| applied.last().is_none_or(|(last, _)| offset > last);
        let later = self.appended_markers().iter().filter(is_later);
        History::new(applied.iter().chain(later).copied(), self.replica.core.last())
    }

    /// Returns the history of the entries that are committed and applied.
    pub(crate) fn committed(&self) -> History {
        self.replica.store.markers().history(self.stream, self.replica.visible_position().offset)
    }

    /// Appends an entry. `marker` must be set if the entry is one.
    pub(crate) fn append(
        &mut self,
        work: &mut PendingWork<LocalReplica>,
        request: RequestId,
        body: Bytes,
        marker: Option<MarkerEntry>,
    ) -> Result<(), Code> {
        append_without_caller(self.replica, self.key, work, request, body)?;
        if let Some(marker) = marker {
            self.replica.standby.appended.1.push(marker);
        }
        Ok(())
    }

    /// Appends the opening marker or the seal that the cluster's role requires, unless the log has it (X3, X9).
    pub(crate) fn append_own_marker(
        &mut self,
        node: &Node,
        work: &mut PendingWork<LocalReplica>,
    ) -> Result<(), Code> {
        let Some(marker) = self.view.marker_to_append(self.last_marker()) else { return Ok(()) };
        let is_counted = node.level() >= INHERITED_LOG_LEVEL;
        let uncleans = self.replica.core.view().filter(|_| is_counted).map(|view| view.uncleans);
        let offset = self.replica.core.last().next();
        let entry = MarkerEntry { stream: self.stream, offset, marker, uncleans };
        let body = Writer::marker(node.time.now(), &entry).finish();
        self.append(work, RequestId { session: 0, seq: 0 }, body, Some(entry))
    }
}

fn view(node: &Node, role: Role, epoch: Epoch, consent: Consent) -> LeaderView {
    let nonce = (node.level() >= REPAIR_LEVEL).then_some(node.cluster.standby.nonce);
    LeaderView { role, epoch, nonce, consent }
}

/// Checks that a leader may append a client's write or an entry of its own, and first appends its marker if needed
/// (X4).
///
/// # Errors
/// Fails on a standby, during a switchover or a repair, or if the leader cannot append yet.
pub(crate) fn prepare_write(
    node: &Node,
    replica: &mut LocalReplica,
    key: PartitionKey,
    work: &mut PendingWork<LocalReplica>,
) -> Result<(), Refusal> {
    if replica.store.table().stream.is_none() {
        return Ok(());
    }

    let role = node.cluster.standby.writable_role()?;
    let mut leader = Leader::new(node, replica, key, role).ok_or(Code::NotServing)?;
    if leader.view.is_repairing() {
        let text = "the partition is being repaired from a standby: see stela replication status";
        return Err(Refusal::new(Code::NotServing, text));
    }

    leader.append_own_marker(node, work)?;
    if leader.view.is_writable(leader.last_marker()) {
        Ok(())
    } else {
        Err(Code::NotServing.into())
    }
}

/// Returns whether a leader may answer a retry from an entry in its log, which needs its marker to be committed (X4).
pub(crate) fn may_answer_retry(node: &Node, replica: &LocalReplica) -> bool {
    let Some(stream) = replica.store.table().stream else { return true };
    let committed = replica.store.markers().history(stream, replica.visible_position().offset);
    let is_writable = |role| {
        view(node, role, replica.core.epoch(), Consent::None).is_writable(committed.last_marker())
    };
    node.cluster.standby.role().is_some_and(is_writable)
}
