//! Planned switches (R12): drains leaders, and cancels switches that time out.

use stela_types::ids::{Epoch, PartitionKey, TabletId};

use super::Pass;
use crate::command::Command;
use crate::mutations::NoMutations;
use crate::observed::Observed;
use crate::state::{Partition, State};

/// An instruction to a leader to stop accepting writes, commit its tail and surrender (R12).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Drain {
    /// The partition.
    pub key: PartitionKey,
    /// The partition's leader.
    pub leader: TabletId,
    /// The epoch of the leader.
    pub epoch: Epoch,
}

/// Returns the leaders to drain now: those that are stopping or have a planned switch, and whose successor is ready,
/// and those whose partition is about to split. Like commands, drains are level-triggered,
/// so repeating one is harmless.
#[must_use]
pub fn drains(state: &State, observed: &Observed) -> Vec<Drain> {
    let pass = Pass::new(state, observed);
    let splitting = pass.prepared_parents();
    let ready = state.partitions.iter().filter(|(key, partition)| {
        (pass.can_switch(**key, partition)
            || pass.must_hand_over(**key, partition)
            || splitting.contains(key))
            && pass.is_led(**key, partition)
    });
    ready
        .map(|(key, partition)| Drain {
            key: *key,
            leader: partition.leader,
            epoch: partition.epoch,
        })
        .collect()
}

impl Pass<'_> {
    /// Returns whether the partition has a planned switch whose successor is ready.
    fn can_switch(&self, key: PartitionKey, partition: &Partition) -> bool {
        let Some(switch) = partition.switch else { return false };
        let mut successors = partition.replicas.iter().map(|replica| replica.tablet).filter(|id| {
            *id != partition.leader && switch.target.is_none_or(|target| target == *id)
        });
        successors.any(|id| self.candidate::<NoMutations>(key, partition, id).is_some())
    }

    /// Cancels switches that have timed out, unless only the election remains.
    pub(super) fn end_switches(&mut self) {
        for (key, partition) in &self.state.partitions {
            let Some(switch) = partition.switch else { continue };
            let has_election = self
                .commands
                .iter()
                .any(|command| matches!(command, Command::Elect(elect) if elect.key == *key));

            if self.observed.overdue.contains(&switch.op)
                && !has_election
                && !self.has_surrendered(*key, partition)
            {
                let reason = match switch.target {
                    Some(_) => {
                        "the candidate did not catch up, or the leader did not hand over, in time"
                    }
                    None => {
                        "no replica was ready to lead, or the leader did not hand over, in time"
                    }
                };
                self.commands.push(Command::EndSwitch {
                    key: *key,
                    op: switch.op,
                    why: reason.into(),
                });
            }
        }
    }
}
