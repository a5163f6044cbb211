//! The old leader's side of a planned leadership transfer (R12). The leader stops accepting writes, lets the pending
//! ones commit, and then surrenders its epoch.
//!
//! Invariants: after surrendering, the leader never reads or acknowledges in this epoch again. If the deadline passes
//! before it surrenders, the drain is cancelled and the leader resumes.

use stela_types::clock::Millis;
use stela_types::ids::Epoch;

use super::base::{CommonState, StepContext};
use super::leader::Leader;
use crate::invariant::invariant;
use crate::message::Output;
use crate::mutations::Mutations;

/// The state of a leadership transfer.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Drain {
    /// No transfer is in progress.
    Off,
    /// The pending writes must commit before this deadline.
    Until(Millis),
    /// The leader has surrendered in this epoch.
    Surrendered,
}

impl Leader {
    pub(super) fn start_drain<V: Mutations>(
        &mut self,
        epoch: Epoch,
        deadline: Millis,
        base: &mut CommonState,
        ctx: StepContext<'_>,
        out: &mut Vec<Output>,
    ) {
        if epoch == base.log.epoch() && ctx.now < deadline && !self.has_surrendered() {
            self.drain = Drain::Until(deadline);
            self.advance::<V>(base, ctx, out);
        }
    }

    /// Surrenders if a drain is in progress and all entries that can commit have done so. Cancels the drain if its
    /// deadline has passed.
    pub(super) fn try_surrender<V: Mutations>(
        &mut self,
        base: &CommonState,
        now: Millis,
        out: &mut Vec<Output>,
    ) {
        invariant!(self.announced, "cannot surrender an epoch that is not synced");

        let Drain::Until(deadline) = self.drain else { return };
        let is_drained = base.commit == base.log.last() || self.has_blocked_entries::<V>(base);

        if now >= deadline {
            self.drain = Drain::Off;
        } else if self.serving && is_drained {
            self.drain = if V::resume_after_surrender() { Drain::Off } else { Drain::Surrendered };
            out.push(Output::Surrendered(base.log.epoch()));
        }
    }

    pub(super) fn has_surrendered(&self) -> bool {
        self.drain == Drain::Surrendered
    }
}
