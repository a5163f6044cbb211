//! Finds the partitions that need a new leader, and selects one (R13).
//!
//! Invariant: the state machine validates the selected replica, so the choice affects recovery time but not safety.
//! Three modules are exceptions, because they rely on reports that the state machine cannot check. If every member may
//! have lost its tail, `longest_log` picks the one that loses least (R15). A member whose disk went back in time only
//! seems complete, so `stale_replicas` distrusts it (R14). A replica that left the set may lack entries, so
//! `eligibility` requires it to prove the last committed one (R48).

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use stela_types::ids::{Incarnation, PartitionKey, TableId, TabletId, Version};
use stela_types::schema::Ack;

use super::Pass;
use crate::command::{Command, Elect};
use crate::mutations::Mutations;
use crate::observed::Report;
use crate::op::OpKind;
use crate::placement::{Impairment, LeaderCount};
use crate::state::Partition;

/// The number of partitions that each tablet leads, in total and of the tables that need an election.
#[derive(Default)]
pub(super) struct LeaderCounts {
    total: BTreeMap<TabletId, usize>,
    by_table: BTreeMap<(TableId, TabletId), usize>,
}

impl LeaderCounts {
    fn get(&self, tid: TableId, tablet: TabletId) -> LeaderCount {
        LeaderCount {
            table: self.by_table.get(&(tid, tablet)).copied().unwrap_or(0),
            total: self.total.get(&tablet).copied().unwrap_or(0),
        }
    }

    fn increment(&mut self, tid: TableId, tablet: TabletId) {
        *self.total.entry(tablet).or_default() += 1;
        *self.by_table.entry((tid, tablet)).or_default() += 1;
    }
}

/// A replica that is safe to elect.
#[derive(Clone, Copy)]
struct Candidate {
    /// The replica's position in placement order.
    position: usize,
    tablet: TabletId,
    incarnation: Incarnation,
}

impl Pass<'_> {
    /// Plans an election for each partition that needs a leader and can get one now.
    pub(super) fn elect<R: Mutations>(&mut self) {
        let mut leader_counts = self.find_open_partitions();

        for key in self.open.clone() {
            let Some(partition) = self.state.partitions.get(&key) else { continue };
            if self.changes_in_this_batch(partition)
                || self.awaits_successor::<R>(key, partition)
                || self.awaits_lease_expiry(key, partition)
            {
                continue;
            }

            if let Some(split) = self.split_command(key) {
                self.commands.push(split);
                continue;
            }

            self.confirm_eligible::<R>(key, partition);
            let Some(elect) = self.election::<R>(key, partition, &leader_counts) else {
                self.distrust::<R>(key, partition);
                continue;
            };

            // Counting the new leader spreads the remaining elections of this pass over the tablets.
            leader_counts.increment(key.tid, elect.leader);
            self.commands.push(Command::Elect(elect));
        }
    }

    /// Adds the partitions that need a leader to `open`, and counts the leaders of the others.
    fn find_open_partitions(&mut self) -> LeaderCounts {
        let mut leader_counts = LeaderCounts::default();
        let restoring = self.restoring();
        for (key, partition, report) in self.observed.with_leaders(self.state) {
            if restoring.contains(&key.tid) {
                continue;
            }
            if self.is_leader_active(partition, report) && !self.needs_replacement(key, partition) {
                *leader_counts.total.entry(partition.leader).or_default() += 1;
            } else {
                self.open.push(key);
            }
        }

        // Only the tables that hold an election need their own counts.
        let tables: BTreeSet<TableId> = self.open.iter().map(|key| key.tid).collect();
        for tid in tables {
            for (pid, partition) in self.state.partitions_of(tid) {
                if self.open.binary_search(&PartitionKey { tid, pid }).is_err() {
                    *leader_counts.by_table.entry((tid, partition.leader)).or_default() += 1;
                }
            }
        }
        leader_counts
    }

    /// Returns the election for a leaderless partition, if one is possible now.
    pub(super) fn election<R: Mutations>(
        &self,
        key: PartitionKey,
        partition: &Partition,
        leader_counts: &LeaderCounts,
    ) -> Option<Elect> {
        // An election that an operator asked for also happens with `auto_failover` off (R12, R21).
        let surrendered = self.has_surrendered(key, partition).then_some(partition.leader);
        let is_ordered = partition.switch.is_some() || self.is_recovering(partition);
        let auto = surrendered.is_none() && !is_ordered;
        let elect = |(leader, incarnation), auto, unclean| Elect {
            key,
            expected: partition.version,
            leader,
            incarnation,
            auto,
            surrendered,
            unclean,
        };

        if let Some(leader) = self.choose::<R>(key, partition, leader_counts) {
            if auto && !self.state.allows_automatic_changes() {
                return None;
            }
            return Some(elect(leader, auto, None));
        }

        // No trusted member can lead, so fall back to the longest log (R15).
        let longest = self.longest(key, partition)?;
        let log_ends = self.logs(key, partition);
        self.state.allows_automatic_changes().then(|| elect(longest, true, Some(log_ends)))
    }

    /// Returns whether an operator has ordered a leader change, or has ordered the recovery of a replica since the
    /// leader was lost. Both need an election. A leader change also counts while it is queued after an operation that
    /// is waiting for a leader (R45).
    pub(super) fn is_recovering(&self, partition: &Partition) -> bool {
        let mut queue = partition.queue.iter().filter_map(|id| self.state.ops.get(id));
        if queue.any(|op| op.kind == OpKind::ChangeLeader && !op.auto) {
            return true;
        }

        let leader_lost_at = self.gone_since(partition);
        let mut running = self.state.running_ops(partition);
        running.any(|(_, op)| {
            op.kind == OpKind::ReAddReplica && !op.auto && op.version > leader_lost_at
        })
    }

    /// Returns the Raft index at which a lost leader's tablet was marked offline or registered a new incarnation. If
    /// the current batch marks it offline, returns the maximum, so that no existing report or operation counts as
    /// later.
    pub(super) fn gone_since(&self, partition: &Partition) -> Version {
        if self.state.is_leader_running(partition) && !self.will_be_healthy(partition.leader) {
            return Version(u64::MAX);
        }
        self.registered(partition.leader).map_or(Version(0), |tablet| tablet.version)
    }

    /// Returns whether the leader has surrendered, and so will not lead again in this epoch (R12).
    pub(super) fn has_surrendered(&self, key: PartitionKey, partition: &Partition) -> bool {
        self.report(key, partition.leader).is_some_and(|report| {
            report.incarnation == partition.leader_incarnation
                && report.surrendered == partition.epoch
        })
    }

    /// Returns whether another replica should take over if possible, because the leader's proposal to remove all other
    /// members was rejected (R20b), the leader has not started serving (R23), or it is isolated (R49).
    fn needs_replacement(&self, key: PartitionKey, partition: &Partition) -> bool {
        partition.refused_shrink_epoch == partition.epoch
            || self.is_stalled(key, partition)
            || self.is_isolated(key, partition)
    }

    /// Returns whether the leader has failed to reach the table's minimums in time (R49).
    fn is_isolated(&self, key: PartitionKey, partition: &Partition) -> bool {
        self.observed.isolated.contains(&(key, partition.epoch))
    }

    /// Returns whether the leader has failed to start serving in time (R23).
    pub(super) fn is_stalled(&self, key: PartitionKey, partition: &Partition) -> bool {
        self.observed.stalled.contains(&(key, partition.epoch))
    }

    /// Returns whether the partition has a leader that does not need to be replaced.
    pub(super) fn is_led(&self, key: PartitionKey, partition: &Partition) -> bool {
        self.has_leader(key, partition) && !self.needs_replacement(key, partition)
    }

    /// Returns whether the partition has a leader: the elected incarnation (R1) is registered and not known to be down,
    /// and its replica is intact.
    pub(super) fn has_leader(&self, key: PartitionKey, partition: &Partition) -> bool {
        self.is_leader_active(partition, self.observed.replicas.get(&(key, partition.leader)))
    }

    /// Like `has_leader`, for a caller that already has the leader's report.
    fn is_leader_active(&self, partition: &Partition, report: Option<&Report>) -> bool {
        let leader = self.registered(partition.leader);
        let is_running = leader
            .is_some_and(|tablet| tablet.incarnation == partition.leader_incarnation)
            && self.will_be_healthy(partition.leader);
        let report = report.filter(|report| report.incarnation == partition.leader_incarnation);
        is_running
            && report.is_none_or(|report| {
                !report.quarantined
                    && report.surrendered != partition.epoch
                    && !has_stopped(report, partition)
            })
    }

    /// Returns whether a replica outside the in-sync set comes back online in this batch. That changes the partition's
    /// version, so the election must wait for the next pass.
    fn changes_in_this_batch(&self, partition: &Partition) -> bool {
        partition.replicas.iter().any(|replica| {
            self.back_online.contains(&replica.tablet) && partition.member(replica.tablet).is_none()
        })
    }

    /// Returns whether the leader is offline but may still hold a lease (R18b), and its table uses `ack=leader`. Such a
    /// leader serves reads and acknowledges writes without its followers, so only the end of its lease stops it (R34).
    fn awaits_lease_expiry(&self, key: PartitionKey, partition: &Partition) -> bool {
        if !self.acks_early(key.tid) {
            return false;
        }

        let Some(liveness) = self.observed.tablets.get(&partition.leader) else { return false };
        liveness.incarnation == partition.leader_incarnation
            && !self.will_be_healthy(partition.leader)
            && liveness.may_hold_lease()
            && !self.has_surrendered(key, partition)
    }

    /// Returns whether the table's leaders acknowledge writes without waiting for their followers.
    fn acks_early(&self, tid: TableId) -> bool {
        self.state.tables.get(&tid).is_some_and(|table| table.options.ack == Ack::Leader)
    }

    /// Returns whether a planned switch waits for the next report of its successor. A replica that has just joined the
    /// in-sync set has every committed entry, but its last report may be older than the leader's surrender. Without the
    /// wait, the old leader would be elected again.
    fn awaits_successor<R: Mutations>(&self, key: PartitionKey, partition: &Partition) -> bool {
        let Some(switch) = partition.switch else { return false };
        let successors = || {
            let members = partition.in_sync.iter().filter(|member| !member.untrusted);
            members.map(|member| member.tablet).filter(|id| {
                *id != partition.leader && switch.target.is_none_or(|target| target == *id)
            })
        };

        self.has_surrendered(key, partition)
            && !self.observed.overdue.contains(&switch.op)
            && successors().all(|id| self.candidate::<R>(key, partition, id).is_none())
            && successors().any(|id| {
                self.is_alive(id)
                    && !partition.is_held(id)
                    && !self.is_quarantined(key, id)
                    && self.is_behind::<R>(key, partition, id)
            })
    }

    /// Selects the best candidate. Any candidate is safe (R13). The criteria, in order: it does not need to be
    /// replaced; an operator wants it; it is not stopping; it was passed over least recently (R23) or, to replace an
    /// isolated leader, has led least recently (R49); the placement policy finds it suitable; no operation removes it;
    /// it has the longest known log; it balances the leaders; it comes first in placement order. With `ack=leader` the
    /// longest log precedes suitability, because it has the most acknowledged writes.
    ///
    /// Eligible replicas are considered only if no member is a candidate, or the leader is isolated.
    fn choose<R: Mutations>(
        &self,
        key: PartitionKey,
        partition: &Partition,
        leader_counts: &LeaderCounts,
    ) -> Option<(TabletId, Incarnation)> {
        let replicas = partition.replicas.iter().map(|replica| replica.tablet).enumerate();
        let mut candidates = Vec::new();
        for (position, tablet) in replicas.clone() {
            if let Some(incarnation) = self.candidate::<R>(key, partition, tablet)
                && !self.should_defer_to_leader(key, partition, tablet)
            {
                candidates.push(Candidate { position, tablet, incarnation });
            }
        }

        if self.is_isolated(key, partition)
            || (candidates.is_empty() && self.needs_eligible_leader(key, partition))
        {
            for (position, tablet) in replicas {
                if let Some(incarnation) = self.eligible_candidate::<R>(key, partition, tablet) {
                    candidates.push(Candidate { position, tablet, incarnation });
                }
            }
        }

        let best = candidates
            .into_iter()
            .min_by_key(|candidate| self.rank(key, partition, leader_counts, *candidate))?;
        Some((best.tablet, best.incarnation))
    }

    /// Ranks a candidate by the criteria of [`Self::choose`]. The lowest rank is the best.
    fn rank(
        &self,
        key: PartitionKey,
        partition: &Partition,
        leader_counts: &LeaderCounts,
        candidate: Candidate,
    ) -> impl Ord {
        let Candidate { position, tablet, incarnation } = candidate;
        let is_replaced = tablet == partition.leader && self.needs_replacement(key, partition);
        let is_removed = self.state.open_ops(partition).any(|(_, op)| {
            matches!(op.kind, OpKind::Migrate | OpKind::DelReplica) && op.tablet == tablet
        });

        // A switch prefers its target or, without one, any replica but the old leader. Both are as safe as any
        // other candidate (R13).
        let is_preferred = partition.switch.is_some_and(|switch| match switch.target {
            Some(target) => tablet == target,
            None => tablet != partition.leader,
        });

        // If leaders keep stalling or being isolated, the leadership rotates through the candidates.
        let passed_over = self.observed.passed_over.get(&(key, tablet));
        let last_passed_over = passed_over
            .filter(|record| record.incarnation == incarnation)
            .map_or(0, |record| record.turn);
        let last_led = if self.is_isolated(key, partition) {
            partition.history.iter().rposition(|leadership| leadership.leader == tablet)
        } else {
            None
        };

        let report = self.report(key, tablet);
        let log_end = report.map(|report| (report.last_epoch, report.offset)).unwrap_or_default();
        let acks_early = self.acks_early(key.tid);

        (
            is_replaced,
            !is_preferred,
            self.is_stopping(tablet),
            (last_passed_over, last_led),
            acks_early.then_some(Reverse(log_end)),
            (self.conditions.suitability(key.tid, tablet), is_removed),
            Reverse(log_end),
            self.conditions.balance_rank(leader_counts.get(key.tid, tablet)),
            position,
        )
    }

    /// Returns whether a follower must not depose a working leader that tried to remove it from the in-sync set (R20b).
    /// A slow or full disk, or a shutdown, explains why the follower lags, so the leader is not isolated and its retry
    /// is accepted.
    fn should_defer_to_leader(
        &self,
        key: PartitionKey,
        partition: &Partition,
        follower: TabletId,
    ) -> bool {
        let impairment = self.conditions.impairment(follower);
        let is_impaired = impairment >= Impairment::Slow
            && impairment >= self.conditions.impairment(partition.leader);
        (is_impaired || self.is_stopping(follower))
            && self.has_leader(key, partition)
            && !self.is_stalled(key, partition)
    }

    /// Returns the replica's incarnation if it can be elected (R13). A candidate is in the in-sync set under its
    /// registered incarnation, is trusted, alive, intact and not held, and has every entry known to be committed. A
    /// leader that must be replaced is not a candidate unless it has surrendered, when it may be the only one left.
    pub(super) fn candidate<R: Mutations>(
        &self,
        key: PartitionKey,
        partition: &Partition,
        id: TabletId,
    ) -> Option<Incarnation> {
        let tablet = self.registered(id).filter(|_| self.is_alive(id))?;
        // R20b applies only to the leading incarnation. A later incarnation of the same tablet does not lead, and may
        // be the only candidate left (R1).
        let leads = (id, tablet.incarnation) == (partition.leader, partition.leader_incarnation);
        let is_contested = leads
            && self.needs_replacement(key, partition)
            && !self.has_surrendered(key, partition);

        if is_contested || self.is_quarantined(key, id) || self.is_behind::<R>(key, partition, id) {
            return None;
        }

        let is_trusted = partition
            .member(id)
            .is_some_and(|member| !member.untrusted && member.incarnation == tablet.incarnation);
        let is_safe = is_trusted && !partition.is_held(id);
        (is_safe || R::elect_outside()).then_some(tablet.incarnation)
    }

    /// Like `candidate`, for a replica that is eligible instead of being in the in-sync set (R49).
    pub(super) fn eligible_candidate<R: Mutations>(
        &self,
        key: PartitionKey,
        partition: &Partition,
        id: TabletId,
    ) -> Option<Incarnation> {
        let is_candidate = self.has_proven_eligibility::<R>(key, partition, id)
            && self.is_alive(id)
            && !partition.is_held(id)
            && !self.is_quarantined(key, id)
            && !self.is_behind::<R>(key, partition, id);
        let tablet = self.registered(id)?;
        is_candidate.then_some(tablet.incarnation)
    }
}

/// Returns whether the leader is in this epoch but no longer leads, because its replica was rebuilt from the log while
/// the process kept running. It needs a new epoch to lead again (R1).
fn has_stopped(report: &Report, partition: &Partition) -> bool {
    report.incarnation == partition.leader_incarnation
        && report.epoch == partition.epoch
        && !report.leading
}
