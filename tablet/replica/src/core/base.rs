//! The state that a replica has in either role.

use stela_types::clock::Millis;
use stela_types::ids::{Epoch, Offset};
use stela_types::wire::View;

use crate::journal::Journal;
use crate::lease::{Given, Grants, Permits};
use crate::message::{Identity, Output, Stored};
use crate::pace::Paces;

/// The state that all replicas of a tablet share.
#[derive(Clone, Copy, Debug)]
pub struct Env<'a> {
    /// The permits that it has received as leader (R11).
    pub permits: &'a Permits,
    /// The permits that it has granted as follower (R11).
    pub grants: &'a Grants,
    /// How long its followers keep writes waiting (R7b).
    pub paces: &'a Paces,
}

/// The time and the shared state of a step.
#[derive(Clone, Copy, Debug)]
pub(super) struct At<'a> {
    pub(super) now: Millis,
    pub(super) env: &'a Env<'a>,
}

/// The state that a replica has in either role.
#[derive(Clone, Debug)]
pub(super) struct Base {
    pub(super) me: Identity,
    pub(super) log: Journal,
    /// The last known decision of the meta group; its version never decreases (R7).
    pub(super) view: Option<View>,
    /// Entries up to this one are committed; it never decreases.
    pub(super) commit: Offset,
    /// When the tablet's lease from the nameserver ends (R17).
    pub(super) lease_until: Millis,
    /// The permits that it has granted to former leaders (R11).
    pub(super) given: Given,
    /// Entries up to this one are in the snapshot only.
    pub(super) floor: Offset,
    /// Entries up to this one are in the snapshot, and cannot be cut.
    pub(super) snapshot: Offset,
    /// The copy is damaged (R30): it neither leads nor acknowledges, and is rebuilt from the leader's.
    pub(super) damaged: bool,
    /// The epoch whose leader lacked entries that are committed here: the replica does not take part in it.
    pub(super) contradicted: Option<Epoch>,
    /// It has had everything that a leader had committed, or has led itself.
    pub(super) proven: bool,
    nonce: u64,
}

impl Base {
    pub(super) fn new(me: Identity, stored: Stored, now: Millis) -> Self {
        // A replica that has stored no epoch has joined no leader, so nobody has a permit from it.
        let given = if stored.epoch == Epoch(0) { Given::default() } else { Given::since(now) };
        Self {
            me,
            view: None,
            commit: stored.commit.max(stored.snapshot).min(stored.last),
            lease_until: Millis::default(),
            given,
            floor: stored.floor,
            snapshot: stored.snapshot.max(stored.floor),
            damaged: stored.damaged,
            contradicted: stored.contradicted,
            proven: false,
            // A rebuilt core has new connections; still, its joinings must have other names than those of the previous
            // core.
            nonce: now.0,
            log: Journal::new(stored),
        }
    }

    /// The highest known epoch.
    pub(super) fn known_epoch(&self) -> Epoch {
        let viewed = self.view.as_ref().map_or(Epoch(0), |v| v.epoch);
        self.log.epoch().max(viewed)
    }

    /// Whether this run is the elected leader.
    pub(super) fn is_elected(view: &View, me: &Identity) -> bool {
        (view.leader, view.leader_incarnation) == (me.tablet, me.incarnation)
    }

    /// Whether the tablet's lease from the nameserver is valid.
    pub(super) fn leased(&self, now: Millis) -> bool {
        now < self.lease_until
    }

    /// A new name for a joining (R4).
    pub(super) fn nonce(&mut self) -> u64 {
        self.nonce += 1;
        self.nonce
    }

    /// Begins an epoch: its record must be synced before any message is sent in it (R2).
    pub(super) fn store_epoch(&mut self, epoch: Epoch, leads: bool, out: &mut Vec<Output>) {
        let first = self.log.last().next();
        let write = self.log.store_epoch(epoch);
        out.push(Output::StoreEpoch { write, epoch, first, leads });
    }

    /// Entries up to `to` are committed, as far as they are here.
    pub(super) fn committed(&mut self, to: Offset, out: &mut Vec<Output>) {
        self.proven |= to <= self.log.last();
        let to = to.min(self.log.last());
        if to > self.commit {
            self.commit = to;
            out.push(Output::Committed(to));
        }
    }

    /// Whether the copy is not known to be whole: it neither serves reads nor leads.
    pub(super) fn quarantined(&self) -> bool {
        self.damaged || self.contradicted.is_some()
    }

    /// The log of this epoch's leader contradicts what is known here to be committed: one of the two has lost
    /// something.
    pub(super) fn contradict(&mut self, why: String, out: &mut Vec<Output>) {
        self.contradicted = Some(self.log.epoch());
        out.push(Output::Quarantined(why));
    }

    /// That epoch is known. Its leader may have what an earlier one lacked, or be this replica.
    pub(super) fn reconsider(&mut self, epoch: Epoch, out: &mut Vec<Output>) {
        if self.contradicted.is_some_and(|contradicted| contradicted < epoch) {
            self.contradicted = None;
            out.push(Output::TakesPart);
        }
    }
}
