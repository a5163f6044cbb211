//! The state that a replica has in either role.

use stela_types::clock::Millis;
use stela_types::ids::{Epoch, Offset};
use stela_types::wire::View;

use crate::invariant::invariant;
use crate::journal::Journal;
use crate::lag::Lags;
use crate::lease::{Grants, PastGrants, Permits};
use crate::message::{Identity, Output, Stored};

/// The state that all replicas of a tablet share.
#[derive(Clone, Copy, Debug)]
pub struct Env<'a> {
    /// The read permits that the tablet has received as a leader (R11).
    pub permits: &'a Permits,
    /// The read permits that the tablet has granted as a follower (R11).
    pub grants: &'a Grants,
    /// The lag of the tablet and of its followers (R7b).
    pub lags: &'a Lags,
}

/// The time and the shared state of a step.
#[derive(Clone, Copy, Debug)]
pub(super) struct StepContext<'a> {
    pub(super) now: Millis,
    pub(super) env: &'a Env<'a>,
}

/// The state that a replica has in either role.
#[derive(Clone, Debug)]
pub(super) struct CommonState {
    pub(super) me: Identity,
    pub(super) log: Journal,
    /// The last known decision of the meta group; its version never decreases (R7).
    pub(super) view: Option<View>,
    /// The commit offset. It decreases only after an unclean election.
    pub(super) commit: Offset,
    /// When the tablet's lease from the nameserver ends (R17).
    pub(super) lease_until: Millis,
    /// The read permits that this replica has granted to former leaders (R11).
    pub(super) past_grants: PastGrants,
    /// The entries up to this offset exist only in the snapshot, not in the log.
    pub(super) floor: Offset,
    /// The entries up to this offset are in the snapshot and cannot be truncated.
    pub(super) snapshot: Offset,
    /// Whether the replica is corrupt (R30). A corrupt replica neither leads nor acknowledges, and is rebuilt from the
    /// leader.
    pub(super) corrupt: bool,
    /// The epoch whose leader lacked entries that are committed here. The replica does not take part in that epoch.
    pub(super) diverged_in: Option<Epoch>,
    /// Whether the replica has caught up with a leader's commit offset, or has been the leader, since it started.
    pub(super) caught_up: bool,
    nonce: u64,
}

impl CommonState {
    pub(super) fn new(me: Identity, stored: Stored, now: Millis) -> Self {
        // A replica without a stored epoch has never joined a leader, so it has granted no permits.
        let past_grants =
            if stored.epoch == Epoch(0) { PastGrants::default() } else { PastGrants::since(now) };

        Self {
            me,
            view: None,
            commit: stored.commit.max(stored.snapshot).min(stored.last),
            lease_until: Millis::default(),
            past_grants,
            floor: stored.floor,
            snapshot: stored.snapshot.max(stored.floor),
            corrupt: stored.corrupt,
            diverged_in: stored.diverged_in,
            caught_up: false,
            // A rebuilt core gets new connections, but its nonces must still differ from those of the previous core.
            nonce: now.0,
            log: Journal::new(stored),
        }
    }

    /// Asserts the invariants that hold in either role.
    pub(super) fn check_invariants(&self) {
        self.log.check_invariants();
        invariant!(self.commit <= self.log.last(), "the log lacks committed entries");
        invariant!(
            self.floor <= self.snapshot,
            "the snapshot lacks entries that the log has dropped"
        );
    }

    /// The highest known epoch.
    pub(super) fn known_epoch(&self) -> Epoch {
        let view_epoch = self.view.as_ref().map_or(Epoch(0), |view| view.epoch);
        self.log.epoch().max(view_epoch)
    }

    /// Returns whether `view` names this incarnation as the leader.
    pub(super) fn is_elected(view: &View, me: &Identity) -> bool {
        (view.leader, view.leader_incarnation) == (me.tablet, me.incarnation)
    }

    /// Whether the tablet's lease from the nameserver is valid.
    pub(super) fn has_lease(&self, now: Millis) -> bool {
        now < self.lease_until
    }

    /// Returns a fresh nonce to identify a join handshake, so that a late reply to an earlier one truncates nothing (R4).
    pub(super) fn next_nonce(&mut self) -> u64 {
        self.nonce += 1;
        self.nonce
    }

    /// Enters an epoch. Its record must be synced before any message is sent in that epoch, or a restart would let this
    /// replica follow an earlier leader again (R2).
    pub(super) fn store_epoch(&mut self, epoch: Epoch, leads: bool, out: &mut Vec<Output>) {
        invariant!(epoch > self.log.epoch(), "epoch {epoch} is not after the stored one");
        invariant!(!leads || !self.is_quarantined(), "a quarantined replica must not lead");

        let first = self.log.last().next();
        let write = self.log.store_epoch(epoch);
        out.push(Output::StoreEpoch { write, epoch, first, leads });
    }

    /// Advances the commit offset to `to`, or to the end of the local log if that is shorter.
    pub(super) fn advance_commit(&mut self, to: Offset, out: &mut Vec<Output>) {
        invariant!(!self.is_quarantined(), "a quarantined replica must not expose entries");

        self.caught_up |= to <= self.log.last();

        let to = to.min(self.log.last());
        if to > self.commit {
            self.commit = to;
            out.push(Output::Committed(to));
        }
    }

    /// Returns whether the replica is corrupt or diverged, and therefore must neither serve reads nor lead.
    pub(super) fn is_quarantined(&self) -> bool {
        self.corrupt || self.diverged_in.is_some()
    }

    /// Returns whether this is a replica of a child that lacks entries which the child has inherited (S8).
    pub(super) fn lacks_split_point(&self) -> bool {
        let Some(view) = &self.view else { return false };
        !view.split_points.is_empty()
            && view.last_unclean == Epoch(0)
            && view.split_point(view.key.pid).is_some_and(|point| !self.log.contains(point))
    }

    /// Adopts a later decision of the meta group.
    pub(super) fn set_view(&mut self, view: View) {
        invariant!(
            self.view.as_ref().is_none_or(|known| known.version < view.version),
            "a decision must be newer than the last one"
        );

        // A seed's stored epoch is the parent's. It has joined no leader of the child, and has granted it no permit.
        if view.split_point(view.key.pid).is_some_and(|point| self.log.epoch() <= point.epoch) {
            self.past_grants = PastGrants::default();
        }
        self.view = Some(view);
    }

    /// Marks the replica as diverged. The leader's log conflicts with entries that are committed here, so one of the
    /// two has lost data.
    pub(super) fn mark_diverged(&mut self, reason: String, out: &mut Vec<Output>) {
        invariant!(self.diverged_in.is_none(), "a diverged replica must not compare logs");

        self.diverged_in = Some(self.log.epoch());
        out.push(Output::Quarantined(reason));
    }

    /// Clears the diverged mark once a later epoch is known, because the new leader may have the missing entries or may
    /// be this replica.
    pub(super) fn clear_divergence_before(&mut self, epoch: Epoch, out: &mut Vec<Output>) {
        if self.diverged_in.is_some_and(|diverged_epoch| diverged_epoch < epoch) {
            self.diverged_in = None;
            out.push(Output::TakesPart);
        }
    }
}
