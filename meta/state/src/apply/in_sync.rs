//! Applies proposals for a new in-sync set (R7, R8, R20b).
//!
//! Invariants: a proposal is valid for one epoch and one version. Only the leading incarnation adds members, marks
//! them as untrusted, or changes the eligible replicas (R47). The leader is never removed or marked, so the set is
//! never empty. A new member must be the registered incarnation. If a proposal is rejected and not stale, the rejection
//! also holds for every retry, because any change that could make it acceptable also changes the version.

use std::collections::BTreeSet;

use stela_types::code::{Code, Refusal};
use stela_types::ids::{Epoch, PartitionKey, TabletId};
use stela_types::level::Level;
use stela_types::wire::Member;

use super::{Outcome, Step, check_version, stale};
use crate::command::ChangeInSync;
use crate::mutations::Mutations;
use crate::object::Key;
use crate::op::{OpKind, OpStatus};
use crate::reply::Reply;
use crate::state::{Doubt, Partition};

/// A proposal that leaves the leader alone in the set is rejected at most once in this many wall-clock milliseconds
/// (R20b).
pub const SHRINK_REJECTION_INTERVAL_MS: u64 = 10_000;
/// Retries of a rejected shrink are also rejected for this many wall-clock milliseconds, so that the nameserver can
/// elect another leader first (R20b).
pub const SHRINK_REJECTION_DURATION_MS: u64 = 1_000;

/// For this many wall-clock milliseconds after a tablet has returned, its outage explains why it lags (R20b).
const RETURN_GRACE_PERIOD_MS: u64 = 3_000;

/// The difference between the current and the proposed in-sync set.
struct InSyncDiff {
    added: Vec<TabletId>,
    removed: Vec<TabletId>,
    /// Members that lost entries they had acknowledged (R6). They can no longer be elected.
    marked: Vec<TabletId>,
}

impl Step<'_> {
    pub(super) fn change_in_sync<R: Mutations>(&mut self, change: &ChangeInSync) -> Outcome {
        let diff = self.check_in_sync_change::<R>(change)?;
        self.reject_suspicious_shrink(change, &diff)?;

        let in_sync = self.resolve_members(change);
        let version = self.version();
        if let Some(partition) = self.state.partitions.get_mut(&change.key) {
            for replica in &mut partition.replicas {
                if diff.added.contains(&replica.tablet) {
                    replica.was_leader = false;
                }
                if diff.marked.contains(&replica.tablet) {
                    replica.doubt = Some(Doubt::Lost);
                }
            }

            partition.set_in_sync(in_sync, self.state.level);
            partition.change_eligibility(&change.eligibility);
            partition.version = version;
            if !(diff.added.is_empty() && diff.removed.is_empty()) {
                partition.refused_shrink_epoch = Epoch(0);
            }
            self.changed.insert(Key::Partition(change.key));
        }

        for tablet in diff.removed {
            self.record(OpKind::OfflineReplica, change.key, tablet, true);
        }
        for tablet in diff.added {
            self.record_addition(change.key, tablet);
        }
        Ok(Reply::Version(version))
    }

    /// Records an operation for a replica that joins the set, unless a running operation already covers
    /// it. Tools assume that the newest operation is the one they are waiting for.
    fn record_addition(&mut self, key: PartitionKey, tablet: TabletId) {
        let Some(partition) = self.state.partitions.get(&key) else { return };
        // The head of the queue counts even if it has not started.
        let head = self.state.current_op(partition);
        let covering = head
            .into_iter()
            .chain(self.state.running_ops(partition))
            .find(|(_, op)| op.brings_in_sync(tablet));

        match covering.map(|(id, op)| (id, op.kind)) {
            Some((id, OpKind::ReAddReplica)) => self.end_op(id, OpStatus::Done, ""),
            Some(_) => {}
            None => self.record(OpKind::ReAddReplica, key, tablet, true),
        }
    }

    fn check_in_sync_change<R: Mutations>(
        &self,
        change: &ChangeInSync,
    ) -> Result<InSyncDiff, Refusal> {
        let partition = self.partition(change.key)?;
        if partition.epoch != change.epoch {
            return Err(stale(format_args!(
                "epoch {} is over, it is {}",
                change.epoch, partition.epoch
            )));
        }
        check_version(partition, change.expected)?;

        let proposer = self.tablet_of(change.by)?;
        if proposer.incarnation != change.by_incarnation || partition.replica(change.by).is_none() {
            return Err(Refusal::new(
                Code::TableIsFollower,
                "the proposer is not a registered replica",
            ));
        }

        // Any replica may propose to remove followers. All other changes are reserved for the leader.
        let diff = diff_members(partition, &change.in_sync)?;
        let only_removes =
            diff.added.is_empty() && diff.marked.is_empty() && change.eligibility.is_empty();
        if only_removes && diff.removed.is_empty() {
            return Err(Refusal::new(Code::InvalidParameter, "nothing would change"));
        }
        if diff.removed.contains(&partition.leader) || diff.marked.contains(&partition.leader) {
            return Err(Refusal::new(Code::TableIsLeader, "can not del leader"));
        }
        let is_from_leader =
            change.by == partition.leader && change.by_incarnation == partition.leader_incarnation;
        if !only_removes && !is_from_leader {
            return Err(Refusal::new(
                Code::TableIsFollower,
                "only the leader adds to its set or marks in it",
            ));
        }

        for member in change.in_sync.iter().filter(|member| diff.added.contains(&member.tablet)) {
            self.check_new_member::<R>(partition, member)?;
        }
        Ok(diff)
    }

    /// Checks that a replica may join the in-sync set (R8).
    fn check_new_member<R: Mutations>(
        &self,
        partition: &Partition,
        member: &Member,
    ) -> Result<(), Refusal> {
        let replica = partition.replica(member.tablet).ok_or(Code::PidNotFound)?;
        let tablet = self.tablet_of(member.tablet)?;
        if !tablet.healthy {
            return Err(Code::TabletNotHealthy.into());
        }
        if replica.held {
            return Err(Refusal::new(Code::InvalidParameter, "the replica is held"));
        }
        if tablet.incarnation != member.incarnation && !R::add_any_incarnation() {
            return Err(Refusal::new(
                Code::InvalidParameter,
                "another run of the tablet is registered",
            ));
        }
        Ok(())
    }

    /// Returns the new in-sync set. Remaining members keep their incarnation and stay or become untrusted as marked.
    /// New members are trusted and get the registered incarnation.
    fn resolve_members(&self, change: &ChangeInSync) -> Vec<Member> {
        let partition = self.state.partitions.get(&change.key);
        let resolve = |proposed: &Member| {
            if let Some(current) = partition.and_then(|partition| partition.member(proposed.tablet))
            {
                return Some(Member {
                    untrusted: current.untrusted || proposed.untrusted,
                    ..*current
                });
            }
            let incarnation = self.state.tablets.get(&proposed.tablet)?.incarnation;
            Some(Member { tablet: proposed.tablet, incarnation, untrusted: false })
        };
        change.in_sync.iter().filter_map(resolve).collect()
    }

    /// Rejects a proposal that removes all other members although they are healthy, because the leader itself may be
    /// isolated (R20b). The rejection is recorded without changing the version, and the planner then elects another
    /// replica. With `auto_failover` off there would be no election, so the proposal is accepted.
    fn reject_suspicious_shrink(
        &mut self,
        change: &ChangeInSync,
        diff: &InSyncDiff,
    ) -> Result<(), Refusal> {
        let partition = self.partition(change.key)?;
        let are_healthy = diff.removed.iter().all(|id| self.state.is_healthy(*id));
        let has_successor = diff.removed.iter().any(|id| {
            let has_failed_itself =
                change.silent.contains(id) || self.has_just_returned(change.key, *id);
            self.state.is_electable(partition, *id) && !has_failed_itself
        });
        let leaves_leader_alone = !diff.removed.is_empty() && change.in_sync.len() == 1;
        let is_suspicious = leaves_leader_alone && are_healthy && has_successor;
        if !is_suspicious || !self.state.allows_automatic_changes() {
            return Ok(());
        }

        // If a recent rejection has not helped, the proposal is accepted, so that writes can continue.
        let elapsed = self.now.saturating_sub(partition.refused_shrink_at);
        // A timestamp ahead of this proposer's clock comes from another nameserver and is ignored.
        let is_past = (1..=self.now).contains(&partition.refused_shrink_at);
        let was_rejected_recently = is_past && elapsed < SHRINK_REJECTION_INTERVAL_MS;
        let awaits_election = partition.refused_shrink_epoch == change.epoch
            && elapsed < SHRINK_REJECTION_DURATION_MS;
        if was_rejected_recently && !awaits_election {
            return Ok(());
        }

        if !was_rejected_recently {
            self.record_rejected_shrink(change.key);
        }
        Err(Refusal::new(
            Code::NotEnoughInSync,
            "the removed replicas are healthy: one of them is to lead",
        ))
    }

    /// Returns whether the tablet restarted or came back online moments ago, while it had this partition. Its lag is
    /// then no evidence that the leader is isolated. Lower levels do not make this exception.
    fn has_just_returned(&self, key: PartitionKey, id: TabletId) -> bool {
        if self.state.level < Level(4) {
            return false;
        }
        let Some(tablet) = self.state.tablets.get(&id) else { return false };
        let Some(age_ms) = self.now.checked_sub(tablet.since) else { return false };

        let created_index = self.state.tables.get(&key.tid).map_or(0, |table| table.created_index);
        let had_partition = tablet.version.0 > created_index;
        had_partition && age_ms < RETURN_GRACE_PERIOD_MS
    }

    fn record_rejected_shrink(&mut self, key: PartitionKey) {
        if let Some(partition) = self.state.partitions.get_mut(&key) {
            // The time 0 means that no shrink was ever rejected.
            partition.refused_shrink_at = self.now.max(1);
            partition.refused_shrink_epoch = partition.epoch;
            self.changed.insert(Key::Partition(key));
        }
    }
}

/// Compares a proposed set with the current one. A remaining member must be named with the incarnation that is in the
/// set.
fn diff_members(partition: &Partition, proposed: &[Member]) -> Result<InSyncDiff, Refusal> {
    let invalid = |reason| Err(Refusal::new(Code::InvalidParameter, reason));
    let tablets: BTreeSet<TabletId> = proposed.iter().map(|member| member.tablet).collect();
    if tablets.len() != proposed.len() {
        return invalid("a member is named twice");
    }

    let mut added = Vec::new();
    let mut marked = Vec::new();
    for member in proposed {
        match partition.member(member.tablet) {
            None => added.push(member.tablet),
            Some(current) if current.incarnation != member.incarnation => {
                return invalid("a member is named as another run");
            }
            Some(current) if member.untrusted && !current.untrusted => marked.push(member.tablet),
            Some(_) => {}
        }
    }

    let removed: Vec<TabletId> = partition
        .in_sync
        .iter()
        .map(|member| member.tablet)
        .filter(|id| !tablets.contains(id))
        .collect();
    Ok(InSyncDiff { added, removed, marked })
}
