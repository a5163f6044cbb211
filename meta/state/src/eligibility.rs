//! Tracks the replicas that have left the in-sync set but may still lead (R46).
//!
//! Invariants: an eligible replica is not a member, and was trusted when it left the set. Without a commit limit, it
//! has every committed entry. With one, that is certain only for the confirmed replicas (R48).

use stela_types::eligibility::{ELIGIBILITY_LEVEL, EligibilityChange};
use stela_types::ids::TabletId;
use stela_types::level::Level;
use stela_types::wire::Member;

use crate::state::{Partition, State};

impl Partition {
    /// Returns whether the replica on the given tablet is eligible.
    #[must_use]
    pub fn is_eligible(&self, tablet: TabletId) -> bool {
        self.eligibility.replicas.contains(&tablet)
    }

    /// Returns whether the replica is eligible, and is known to have every committed entry.
    #[must_use]
    pub fn is_confirmed_eligible(&self, tablet: TabletId) -> bool {
        self.is_eligible(tablet)
            && (self.eligibility.commit_limit.is_none()
                || self.confirmed_eligible.contains(&tablet))
    }

    /// Updates the eligible replicas after the in-sync set has changed from `former`, or a replica has been removed.
    pub(crate) fn update_eligibility(&mut self, former: &[Member], level: Level) {
        // All trusted former members are added first. Those that are still members are removed again below.
        if level >= ELIGIBILITY_LEVEL {
            let trusted = former.iter().filter(|member| !member.untrusted);
            self.eligibility.replicas.extend(trusted.map(|member| member.tablet));
        }

        let is_obsolete =
            |tablet: &TabletId| self.member(*tablet).is_some() || self.replica(*tablet).is_none();
        let obsolete: Vec<TabletId> =
            self.eligibility.replicas.iter().copied().filter(is_obsolete).collect();
        self.revoke_eligibility(&obsolete);
    }

    /// Applies a leader's change. A new commit limit invalidates the confirmations of the old one.
    pub(crate) fn change_eligibility(&mut self, change: &EligibilityChange) {
        if change.commit_limit.is_some() {
            self.eligibility.commit_limit = change.commit_limit;
            self.confirmed_eligible.clear();
        }
        self.revoke_eligibility(&change.revoked);
    }

    /// Ends the eligibility of the given replicas. The commit limit ends with the last eligible replica.
    pub(crate) fn revoke_eligibility(&mut self, tablets: &[TabletId]) {
        self.eligibility.replicas.retain(|tablet| !tablets.contains(tablet));
        self.confirmed_eligible.retain(|tablet| !tablets.contains(tablet));
        if self.eligibility.replicas.is_empty() {
            self.eligibility.commit_limit = None;
        }
    }

    /// Ends the eligibility of all replicas, because the next leader may discard committed entries.
    pub(crate) fn revoke_all_eligibility(&mut self) {
        self.revoke_eligibility(&self.eligibility.replicas.clone());
    }
}

impl State {
    /// Returns whether the planner may be able to elect the replica without loss: it is electable, or it is eligible,
    /// healthy and not held.
    #[must_use]
    pub fn may_lead(&self, partition: &Partition, tablet: TabletId) -> bool {
        self.is_electable(partition, tablet)
            || (partition.is_eligible(tablet)
                && self.is_healthy(tablet)
                && !partition.is_held(tablet))
    }
}
