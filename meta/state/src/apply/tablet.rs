//! Marks tablets as offline or online, as decided by the leading nameserver.
//!
//! Invariants: a transition names an incarnation, so an incarnation that registered later is not affected. It changes
//! no in-sync set and elects no leader. Because it only records a fact, it is also accepted with `auto_failover` off.

use stela_types::code::{Code, Refusal};
use stela_types::ids::{Incarnation, TabletId};
use stela_types::locality::Locality;

use super::{Outcome, Step, stale};
use crate::object::Key;
use crate::reply::Reply;
use crate::state::Tablet;

impl Step<'_> {
    pub(super) fn offline(&mut self, id: TabletId, incarnation: Incarnation) -> Outcome {
        if !self.registered_tablet(id, incarnation)?.healthy {
            return Err(Code::TabletNotHealthy.into());
        }
        self.set_health(id, false);
        Ok(Reply::Done)
    }

    pub(super) fn online(&mut self, id: TabletId, incarnation: Incarnation) -> Outcome {
        if self.registered_tablet(id, incarnation)?.healthy {
            return Err(Refusal::new(Code::InvalidParameter, "tablet is healthy already"));
        }
        self.set_health(id, true);
        self.bump_out_of_sync_partitions(id);
        Ok(Reply::Done)
    }

    /// Records a tablet's failure domains. A new zone changes the version of its partitions, so that their leaders
    /// learn it.
    pub(super) fn set_locality(
        &mut self,
        id: TabletId,
        incarnation: Incarnation,
        locality: &Locality,
    ) -> Outcome {
        let changes_zone = self.registered_tablet(id, incarnation)?.locality.zone != locality.zone;
        if let Some(tablet) = self.state.tablets.get_mut(&id) {
            tablet.locality.clone_from(locality);
            self.changed.insert(Key::Tablet(id));
        }

        let version = self.version();
        for (key, partition) in &mut self.state.partitions {
            if changes_zone && partition.replica(id).is_some() {
                partition.version = version;
                self.changed.insert(Key::Partition(*key));
            }
        }
        Ok(Reply::Done)
    }

    /// Removes a tablet that is permanently gone. If it returns after all, it registers as a new tablet.
    pub(super) fn forget_tablet(&mut self, endpoint: &str) -> Outcome {
        let refused = |text: String| Err(Refusal::new(Code::InvalidParameter, text));
        let Some((id, tablet)) = self.state.tablet(endpoint) else {
            return Err(Code::EndpointNotFound.into());
        };
        if tablet.healthy {
            return refused(format!("{endpoint} is healthy: stop it first"));
        }
        let replicas = self
            .state
            .partitions
            .values()
            .filter(|partition| partition.replica(id).is_some())
            .count();
        if replicas > 0 {
            return refused(format!(
                "{endpoint} still has {replicas} replicas: stela ops scalein --endpoints {endpoint} moves them to other tablets"
            ));
        }

        self.state.tablets.remove(&id);
        self.changed.insert(Key::Tablet(id));

        // Stop waiting for this tablet to confirm deletions.
        let removed = self.state.removals.iter().filter(|(_, removals)| removals.contains_key(&id));
        for key in removed.map(|(key, _)| *key).collect::<Vec<_>>() {
            self.confirm_removed(key, id)?;
        }
        let dropped =
            self.state.tombstones.iter().filter(|(_, tombstone)| tombstone.waiting.contains(&id));
        for tid in dropped.map(|(tid, _)| *tid).collect::<Vec<_>>() {
            self.confirm_dropped(tid, id)?;
        }
        Ok(Reply::Done)
    }

    /// Returns the tablet, or fails if `incarnation` is not its registered incarnation.
    fn registered_tablet(
        &self,
        id: TabletId,
        incarnation: Incarnation,
    ) -> Result<&Tablet, Refusal> {
        let tablet = self.tablet_of(id)?;
        if tablet.incarnation == incarnation {
            Ok(tablet)
        } else {
            Err(stale("another run of the tablet is registered"))
        }
    }

    pub(super) fn set_health(&mut self, id: TabletId, healthy: bool) {
        let version = self.version();
        if let Some(tablet) = self.state.tablets.get_mut(&id) {
            tablet.healthy = healthy;
            tablet.since = self.now;
            tablet.version = version;
            self.changed.insert(Key::Tablet(id));
        }
    }
}
