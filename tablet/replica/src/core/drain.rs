//! A planned change of leader, as seen by the old one (R12): it admits no more writes, lets the pending ones commit,
//! and surrenders.
//!
//! Invariants: after the surrender it neither reads nor acknowledges in this epoch, whatever happens. A drain that
//! misses its deadline before is cancelled, and the leader continues.

use stela_types::clock::Millis;
use stela_types::ids::Epoch;

use super::base::{At, Base};
use super::leader::Leader;
use crate::message::Output;
use crate::mutations::Mutations;

/// The state of a planned change.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Drain {
    /// None is in progress.
    Off,
    /// The pending writes must commit until then.
    Until(Millis),
    /// It has surrendered in this epoch.
    Surrendered,
}

impl Leader {
    pub(super) fn drain<V: Mutations>(
        &mut self,
        epoch: Epoch,
        deadline: Millis,
        base: &mut Base,
        at: At<'_>,
        out: &mut Vec<Output>,
    ) {
        if epoch == base.log.epoch() && at.now < deadline && !self.surrendered() {
            self.drain = Drain::Until(deadline);
            self.advance::<V>(base, at, out);
        }
    }

    /// Surrenders if a drain is in progress and all entries are committed; cancels it after the deadline.
    pub(super) fn surrender<V: Mutations>(
        &mut self,
        base: &Base,
        now: Millis,
        out: &mut Vec<Output>,
    ) {
        let Drain::Until(deadline) = self.drain else { return };
        if now >= deadline {
            self.drain = Drain::Off;
        } else if self.serving && base.commit == base.log.last() {
            self.drain = if V::RESUME_AFTER_SURRENDER { Drain::Off } else { Drain::Surrendered };
            out.push(Output::Surrendered(base.log.epoch()));
        }
    }

    pub(super) fn surrendered(&self) -> bool {
        self.drain == Drain::Surrendered
    }
}
