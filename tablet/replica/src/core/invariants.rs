//! The checks after each step: what must not go back, and what each output requires of the state that it leaves.

use stela_types::ids::{Epoch, Offset, Version};
use stela_types::wire::Member;

use super::leader::Leader;
use super::{Replica, Role};
use crate::invariant::invariant;
use crate::message::{Output, ToFollower, ToLeader};
use crate::mutations::Mutations;

/// The values that a step may only raise.
#[derive(Clone, Copy)]
pub(super) struct Watermarks {
    epoch: Epoch,
    version: Option<Version>,
    last: Offset,
    commit: Offset,
}

impl<V: Mutations> Replica<V> {
    pub(super) fn watermarks(&self) -> Watermarks {
        Watermarks {
            epoch: self.epoch(),
            version: self.view().map(|view| view.version),
            last: self.last(),
            commit: self.commit(),
        }
    }

    /// Asserts the invariants after a step that started at `before` and has produced `outputs`.
    pub(super) fn check_step(&self, before: Watermarks, outputs: &[Output]) {
        let after = self.watermarks();
        invariant!(after.epoch >= before.epoch, "the epoch has gone back");
        invariant!(after.version >= before.version, "an older decision has replaced a newer one");

        let truncates = outputs.iter().any(|output| matches!(output, Output::Truncate { .. }));
        invariant!(after.last >= before.last || truncates, "entries have vanished");
        invariant!(after.commit >= before.commit || truncates, "the commit offset has gone back");

        let stores_epoch = outputs.iter().any(|output| matches!(output, Output::StoreEpoch { .. }));
        invariant!((after.epoch > before.epoch) == stores_epoch, "the epoch and its record differ");

        self.base.check_invariants();
        match &self.role {
            Role::Follower(follower) => {
                follower.check_invariants(&self.base);
                outputs.iter().for_each(|output| self.check_follower_output(output));
            }
            Role::Leader(leader) => {
                leader.check_invariants(&self.base);
                outputs.iter().for_each(|output| self.check_leader_output(leader, output));
            }
        }
    }

    fn check_follower_output(&self, output: &Output) {
        let base = &self.base;
        match output {
            Output::SendLeader(_, ToLeader::Hello { epoch, last, .. }) => {
                invariant!(*epoch == base.known_epoch(), "Hello was sent in a superseded epoch");
                invariant!(*last == self.last(), "Hello does not describe this log");
            }
            Output::SendLeader(_, ToLeader::Ack { epoch, offset, .. }) => {
                let durable = base.log.durable_offset::<V>(base.me.options.sync);
                invariant!(*epoch == base.known_epoch(), "Ack was sent in a superseded epoch");
                invariant!(*offset <= durable, "entry {offset} is acknowledged but not durable");
                invariant!(
                    base.log.is_settled(),
                    "Ack precedes the sync of an epoch or truncation"
                );
            }
            Output::Committed(to) => invariant!(*to <= base.commit, "{to} is not committed"),
            Output::SendFollower(..)
            | Output::Ship { .. }
            | Output::Propose { .. }
            | Output::Acknowledged(_)
            | Output::Serving { .. }
            | Output::Surrendered(_) => unreachable!("only a leader may emit {output:?}"),
            _ => {}
        }
    }

    fn check_leader_output(&self, leader: &Leader, output: &Output) {
        let base = &self.base;
        match output {
            Output::SendFollower(_, message) => {
                invariant!(leader.announced, "a message precedes the sync of its epoch");
                if let ToFollower::Commit { commit, .. } = message {
                    invariant!(*commit <= base.commit, "{commit} is announced but not committed");
                }
            }
            Output::Ship { from, prev: (offset, epoch), .. } => {
                invariant!(*from == offset.next(), "shipping would leave a gap");
                invariant!(base.floor <= *offset, "the log no longer has entry {from}");
                invariant!(
                    base.log.entry_at(*offset).epoch == *epoch,
                    "{offset} has another epoch"
                );
            }
            Output::Propose { epoch, in_sync, eligibility, .. } => {
                let count =
                    |tablet| in_sync.iter().filter(|member| member.tablet == tablet).count();
                let is_unique = |member: &Member| count(member.tablet) == 1;
                invariant!(*epoch == self.epoch(), "a proposal names another epoch");
                invariant!(in_sync.iter().all(is_unique), "a proposal names a tablet twice");
                invariant!(
                    eligibility.revoked.iter().all(|tablet| count(*tablet) == 0),
                    "a member's eligibility is revoked"
                );
                invariant!(
                    eligibility.commit_limit.is_none_or(|limit| base.log.contains(limit)),
                    "the log lacks the proposed commit limit"
                );
            }
            Output::Acknowledged(to) => {
                invariant!(*to <= base.commit, "{to} is acknowledged but not committed");
                invariant!(leader.minimums.are_met(), "{to} is acknowledged below the minimums");
            }
            Output::Surrendered(_) => {
                invariant!(leader.has_surrendered(), "the leader continues after its surrender");
            }
            Output::Append { .. } | Output::Truncate { .. } | Output::FetchSnapshot { .. } => {
                unreachable!("a leader must not replace its log: {output:?}")
            }
            _ => {}
        }
    }
}
