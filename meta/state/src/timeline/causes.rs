//! Finds the causes of commands in the controller's observations, which the state machine cannot see.

use std::collections::BTreeSet;

use stela_types::ids::{PartitionKey, TabletId};

use crate::command::{ChangeInSync, Command, Elect, Work};
use crate::observed::{Observed, Phase};
use crate::op::OpKind;
use crate::placement::Conditions;
use crate::state::State;

/// Returns the cause of an election, an in-sync removal or an automatic move, unless the metadata explains it.
#[must_use]
pub fn observed_cause(state: &State, observed: &Observed, command: &Command) -> Option<String> {
    let evidence = Evidence { state, observed };
    match command {
        Command::Elect(elect) => evidence.election(elect),
        Command::ChangeInSync(change) => evidence.removal(change),
        Command::Maintain { work } => {
            let causes: BTreeSet<String> =
                work.iter().filter_map(|work| evidence.replica_move(work)).collect();
            (!causes.is_empty()).then(|| Vec::from_iter(causes).join("; "))
        }
        _ => None,
    }
}

struct Evidence<'a> {
    state: &'a State,
    observed: &'a Observed,
}

impl Evidence<'_> {
    /// Returns why the former leader is replaced. Failures take precedence over planned moves. `None` leaves the
    /// explanation to the state machine, as for a switch that an operator or a job has ordered.
    fn election(&self, elect: &Elect) -> Option<String> {
        let partition = self.state.partitions.get(&elect.key)?;
        let leader = partition.leader;
        let epoch = (elect.key, partition.epoch);
        let switch = partition.switch.and_then(|switch| self.state.ops.get(&switch.op));
        let is_moving = || {
            let mut open_ops = self.state.open_ops(partition);
            open_ops.any(|(_, op)| {
                matches!(op.kind, OpKind::Migrate | OpKind::DelReplica) && op.tablet == leader
            })
        };

        let cause = if self.is_corrupt(elect.key, leader) {
            "the leader's replica is corrupt"
        } else if self.observed.stalled.contains(&epoch) {
            "the leader did not start serving in time"
        } else if self.observed.isolated.contains(&epoch) {
            "the leader could not reach enough replicas to accept writes"
        } else if partition.refused_shrink_epoch == partition.epoch {
            "the leader lost contact with all of its followers"
        } else if elect.surrendered.is_none() {
            return None;
        } else if is_moving() {
            "the leader's replica is being moved"
        } else if switch.is_some_and(|op| !op.maintains) {
            return None;
        } else if let Some(impairment) = self.impairment(leader) {
            return Some(format!("the leader's tablet {impairment}"));
        } else if switch.is_none() {
            return None;
        } else if self.enters_leader_zone(elect, leader) {
            "the leader was outside the table's leader_zone"
        } else {
            "automatic balancing of leaders and load"
        };
        Some(cause.to_owned())
    }

    /// Returns the cause that all removed members have in common.
    fn removal(&self, change: &ChangeInSync) -> Option<String> {
        let members =
            self.state.partitions.get(&change.key)?.in_sync.iter().map(|member| member.tablet);
        let removed =
            members.filter(|tablet| change.in_sync.iter().all(|member| member.tablet != *tablet));
        let online = removed.filter(|tablet| self.state.is_healthy(*tablet));
        let mut causes = online.map(|tablet| self.removal_cause(change.key, tablet));

        let first_cause = causes.next()?;
        if causes.any(|other| other != first_cause) {
            return None;
        }
        first_cause.map(|cause| format!("its tablet {cause}"))
    }

    /// Returns the problem of a tablet that explains why its replica leaves the in-sync set.
    fn removal_cause(&self, key: PartitionKey, tablet: TabletId) -> Option<&'static str> {
        if self.is_corrupt(key, tablet) {
            Some("has a corrupt replica")
        } else if self.is_unresponsive(tablet) {
            Some("does not respond")
        } else {
            self.impairment(tablet)
        }
    }

    fn replica_move(&self, work: &Work) -> Option<String> {
        let is_resizing = self.state.partitions.get(&work.key)?.target_replicas.is_some();
        if is_resizing && matches!(work.kind, OpKind::AddReplica | OpKind::DelReplica) {
            return Some("the table's replica count has changed".to_owned());
        }

        if !matches!(work.kind, OpKind::Migrate | OpKind::DelReplica) {
            return None;
        }

        let source = self.state.endpoint(work.tablet);
        Some(if self.observed.gone.contains(&work.tablet) {
            format!("{source} has been offline for too long")
        } else if self.observed.exhausted.contains(&work.tablet) {
            format!("{source} is low on disk space or memory")
        } else {
            "automatic balancing of replicas across tablets, hosts and zones".to_owned()
        })
    }

    fn impairment(&self, tablet: TabletId) -> Option<&'static str> {
        let impairments = [
            (self.observed.phase(self.state, tablet) == Some(Phase::Stopping), "is shutting down"),
            (self.observed.low_on_space.contains(&tablet), "is low on disk space or memory"),
            (self.observed.slow.contains(&tablet), "has a slow disk"),
            (self.observed.flapping.contains(&tablet), "keeps stalling or losing packets"),
        ];
        impairments.into_iter().find_map(|(applies, text)| applies.then_some(text))
    }

    fn is_unresponsive(&self, tablet: TabletId) -> bool {
        let liveness = self.observed.tablets.get(&tablet);
        liveness.is_some_and(|liveness| liveness.silent || liveness.refused || liveness.suspected)
    }

    fn is_corrupt(&self, key: PartitionKey, tablet: TabletId) -> bool {
        self.observed.replicas.get(&(key, tablet)).is_some_and(|report| report.quarantined)
    }

    fn enters_leader_zone(&self, elect: &Elect, former_leader: TabletId) -> bool {
        let conditions = Conditions::new(self.state, self.observed);
        let is_outside = |tablet| conditions.suitability(elect.key.tid, tablet).outside_zone;
        is_outside(former_leader) && !is_outside(elect.leader)
    }
}
