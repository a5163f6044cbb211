//! R13: finds partitions that need a new leader, and selects it.
//!
//! Invariant: applying the election accepts the selected replica, so the choice affects the time to recover and not
//! safety. The exceptions are the longest log after all members lost their tails (R15: `longest`), and replicas whose
//! older disk only the reports show (R14: `older`).

use std::cmp::Reverse;
use std::collections::BTreeMap;

use stela_types::ids::{Incarnation, PartitionKey, TabletId, Version};

use super::{Pass, Report};
use crate::command::{Command, Elect};
use crate::mutations::Mutations;
use crate::op::OpKind;
use crate::state::Partition;

/// The number of partitions that each tablet leads.
pub(super) type Load = BTreeMap<TabletId, usize>;

impl Pass<'_> {
    pub(super) fn elect<R: Mutations>(&mut self) {
        let mut load = Load::new();
        let restoring = self.restoring();
        for (key, partition, report) in self.observed.with_leaders(self.state) {
            if restoring.contains(&key.tid) {
                continue;
            }
            if self.runs(partition, report) && !self.is_to_be_replaced(key, partition) {
                *load.entry(partition.leader).or_default() += 1;
            } else {
                self.open.push(key);
            }
        }
        for key in self.open.clone() {
            let Some(partition) = self.state.partitions.get(&key) else { continue };
            if self.moves_with_this_batch(partition) || self.awaits_successor::<R>(key, partition) {
                continue;
            }
            let Some(elect) = self.election::<R>(key, partition, &load) else {
                self.distrust::<R>(key, partition);
                continue;
            };
            *load.entry(elect.leader).or_default() += 1;
            self.commands.push(Command::Elect(elect));
        }
    }

    /// The election for a partition without a leader, if one is possible now.
    pub(super) fn election<R: Mutations>(
        &self,
        key: PartitionKey,
        partition: &Partition,
        load: &Load,
    ) -> Option<Elect> {
        // An election for what an operator has ordered takes place with `auto_failover` off, too (R12, R21).
        let surrendered = self.has_surrendered(key, partition).then_some(partition.leader);
        let ordered = partition.switch.is_some() || self.is_recovering(partition);
        let auto = surrendered.is_none() && !ordered;
        let elect = |(leader, incarnation), auto, unclean| Elect {
            key,
            expected: partition.version,
            leader,
            incarnation,
            auto,
            surrendered,
            unclean,
        };
        if let Some(chosen) = self.choose::<R>(key, partition, load) {
            return (!auto || self.state.acts_by_itself()).then(|| elect(chosen, auto, None));
        }
        // R15.
        let longest = self.longest(key, partition)?;
        let shown = self.logs(key, partition);
        self.state.acts_by_itself().then(|| elect(longest, true, Some(shown)))
    }

    /// An operator has ordered that a replica is brought back after the leader was gone, or that another one leads. That
    /// takes a leader. The order may stand behind an operation that waits for one, too (R45).
    pub(super) fn is_recovering(&self, partition: &Partition) -> bool {
        let mut queue = partition.queue.iter().filter_map(|id| self.state.ops.get(id));
        if queue.any(|op| op.kind == OpKind::ChangeLeader && !op.auto) {
            return true;
        }
        let gone = self.gone_since(partition);
        let current = self.state.current_op(partition);
        current
            .is_some_and(|(_, op)| op.kind == OpKind::ReAddReplica && !op.auto && op.version > gone)
    }

    /// The index at which the tablet of a leader that is gone was recorded as offline, or as another run.
    pub(super) fn gone_since(&self, partition: &Partition) -> Version {
        self.state.tablets.get(&partition.leader).map_or(Version(0), |t| t.version)
    }

    /// R12: its leader has surrendered, and does not lead again in this epoch.
    pub(super) fn has_surrendered(&self, key: PartitionKey, partition: &Partition) -> bool {
        self.report(key, partition.leader).is_some_and(|r| {
            r.incarnation == partition.leader_incarnation && r.surrendered == partition.epoch
        })
    }

    /// R20b, R23: another replica must lead if there is one. The leader was refused a removal of all others, or does
    /// not begin to serve.
    fn is_to_be_replaced(&self, key: PartitionKey, partition: &Partition) -> bool {
        partition.refused_shrink_epoch == partition.epoch || self.is_stalled(key, partition)
    }

    /// The leader does not begin to serve in time (R23).
    pub(super) fn is_stalled(&self, key: PartitionKey, partition: &Partition) -> bool {
        self.observed.stalled.contains(&(key, partition.epoch))
    }

    /// Returns whether its leader leads and need not be replaced.
    pub(super) fn is_led(&self, key: PartitionKey, partition: &Partition) -> bool {
        self.has_leader(key, partition) && !self.is_to_be_replaced(key, partition)
    }

    /// Returns whether it has a leader: the elected run (R1) is registered and not known to be gone, and its copy is
    /// whole.
    pub(super) fn has_leader(&self, key: PartitionKey, partition: &Partition) -> bool {
        self.runs(partition, self.observed.replicas.get(&(key, partition.leader)))
    }

    /// The same, with the report of the leader's tablet.
    fn runs(&self, partition: &Partition, report: Option<&Report>) -> bool {
        let leader = self.state.tablets.get(&partition.leader);
        let runs = leader.is_some_and(|t| t.incarnation == partition.leader_incarnation)
            && self.healthy.contains(&partition.leader);
        let report = report.filter(|r| r.incarnation == partition.leader_incarnation);
        runs && report.is_none_or(|report| {
            !report.quarantined
                && report.surrendered != partition.epoch
                && !has_stopped(report, partition)
        })
    }

    /// Returns whether a replica outside the set comes back online with this batch. That changes the version, so the
    /// next pass decides.
    fn moves_with_this_batch(&self, partition: &Partition) -> bool {
        partition
            .replicas
            .iter()
            .any(|r| self.risen.contains(&r.tablet) && partition.member(r.tablet).is_none())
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

    /// Selects a candidate: one that need not be replaced, then the one that an operator wants, then the one that was
    /// passed over longest ago (R23), then the one with the longest known log, then the one that leads the fewest
    /// partitions, or the most if leaders are kept together, then the first in placement order. Any candidate is safe
    /// (R13).
    fn choose<R: Mutations>(
        &self,
        key: PartitionKey,
        partition: &Partition,
        load: &Load,
    ) -> Option<(TabletId, Incarnation)> {
        let together = self.state.leaders_together();
        let rank = |(at, tablet, incarnation): &(usize, TabletId, Incarnation)| {
            let log =
                self.report(key, *tablet).map(|r| (r.last_epoch, r.offset)).unwrap_or_default();
            // The target of a switch, or any replica that did not lead. Both are as safe as any other candidate (R13).
            let wanted = match partition.switch {
                Some(switch) => switch.target.map_or(*tablet != partition.leader, |t| t == *tablet),
                None => false,
            };
            let passed = self.observed.passed_over.get(&(key, *tablet));
            let turn = passed.filter(|p| p.incarnation == *incarnation).map_or(0, |p| p.turn);
            let load = load.get(tablet).copied().unwrap_or(0);
            let load = if together { usize::MAX - load } else { load };
            let replaced = *tablet == partition.leader && self.is_to_be_replaced(key, partition);
            (replaced, !wanted, turn, Reverse(log), load, *at)
        };
        let candidates = partition.replicas.iter().enumerate().filter_map(|(at, replica)| {
            let incarnation = self.candidate::<R>(key, partition, replica.tablet)?;
            Some((at, replica.tablet, incarnation))
        });
        candidates.min_by_key(rank).map(|(_, tablet, incarnation)| (tablet, incarnation))
    }

    /// R13: a candidate is a member of the set as the registered run, trusted, not held, alive, and whole. It has what is
    /// known to be committed. A leader that must be replaced is none, unless it has surrendered: then it may be the only
    /// one left.
    pub(super) fn candidate<R: Mutations>(
        &self,
        key: PartitionKey,
        partition: &Partition,
        id: TabletId,
    ) -> Option<Incarnation> {
        let tablet = self.state.tablets.get(&id)?;
        // R20b is about the run that leads. A later run of the same tablet does not lead, and may be the only candidate
        // left (R1).
        let leads = (id, tablet.incarnation) == (partition.leader, partition.leader_incarnation);
        let contested = leads
            && self.is_to_be_replaced(key, partition)
            && !self.has_surrendered(key, partition);
        let out =
            contested || self.is_quarantined(key, id) || self.is_behind::<R>(key, partition, id);
        if !self.is_alive(id) || out {
            return None;
        }
        let trusted = partition
            .member(id)
            .is_some_and(|m| !m.untrusted && m.incarnation == tablet.incarnation);
        ((trusted && !partition.is_held(id)) || R::ELECT_OUTSIDE).then_some(tablet.incarnation)
    }
}

/// Its leader is in this epoch and does not lead: the replica was rebuilt from its log while the process ran on. To
/// lead again it needs a new epoch (R1).
fn has_stopped(report: &Report, partition: &Partition) -> bool {
    report.incarnation == partition.leader_incarnation
        && report.epoch == partition.epoch
        && !report.leading
}
