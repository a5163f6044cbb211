//! Planned switches (R12): drains leaders, and cancels switches that time out.

use stela_types::ids::{Epoch, PartitionKey, TabletId};

use super::{Observed, Pass};
use crate::command::Command;
use crate::mutations::NoMutations;
use crate::state::State;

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

/// Returns the leaders to drain now: those with a planned switch whose successor is ready. Like commands, drains are
/// level-triggered, so repeating one is harmless.
#[must_use]
pub fn drains(state: &State, observed: &Observed) -> Vec<Drain> {
    let pass = Pass::new(state, observed);
    let wanted = state.partitions.iter().filter_map(|(key, p)| Some((*key, p, p.switch?)));
    let ready = wanted.filter(|(key, partition, switch)| {
        let successors = partition.replicas.iter().map(|r| r.tablet).filter(|id| {
            *id != partition.leader && switch.target.is_none_or(|target| target == *id)
        });
        let mut successors =
            successors.filter_map(|id| pass.candidate::<NoMutations>(*key, partition, id));
        pass.is_led(*key, partition) && successors.next().is_some()
    });
    ready
        .map(|(key, partition, _)| Drain { key, leader: partition.leader, epoch: partition.epoch })
        .collect()
}

impl Pass<'_> {
    /// Cancels switches that have timed out, unless only the election remains.
    pub(super) fn end_switches(&mut self) {
        for (key, partition) in &self.state.partitions {
            let Some(switch) = partition.switch else { continue };
            let elected =
                self.commands.iter().any(|c| matches!(c, Command::Elect(e) if e.key == *key));
            if self.observed.overdue.contains(&switch.op)
                && !elected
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
