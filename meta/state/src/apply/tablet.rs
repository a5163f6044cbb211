//! Tablets that go offline or come back, as the leading nameserver decides.
//!
//! Invariants: a transition names the run that it is about, so a run that registered later is not affected. It changes
//! no in-sync set and elects no leader. It records a fact and takes no action, so it is accepted with `auto_failover`
//! off, too.

use stela_types::code::{Code, Refusal};
use stela_types::ids::{Incarnation, TabletId};

use super::{Outcome, Step, stale};
use crate::command::Reply;
use crate::object::Key;
use crate::state::Tablet;

impl Step<'_> {
    pub(super) fn offline(&mut self, id: TabletId, incarnation: Incarnation) -> Outcome {
        if !self.run(id, incarnation)?.healthy {
            return Err(Code::TabletNotHealthy.into());
        }
        self.set_health(id, false);
        Ok(Reply::Done)
    }

    pub(super) fn online(&mut self, id: TabletId, incarnation: Incarnation) -> Outcome {
        if self.run(id, incarnation)?.healthy {
            return Err(Refusal::new(Code::InvalidParameter, "tablet is healthy already"));
        }
        self.set_health(id, true);
        self.renew_outsiders(id);
        Ok(Reply::Done)
    }

    /// A tablet that is gone for good. If it comes back after all, it is a new one.
    pub(super) fn forget_tablet(&mut self, endpoint: &str) -> Outcome {
        let refused = |text: String| Err(Refusal::new(Code::InvalidParameter, text));
        let Some((id, tablet)) = self.state.tablet(endpoint) else {
            return Err(Code::EndpointNotFound.into());
        };
        if tablet.healthy {
            return refused(format!("{endpoint} is healthy: stop it first"));
        }
        let replicas = self.state.partitions.values().filter(|p| p.replica(id).is_some()).count();
        if replicas > 0 {
            return refused(format!(
                "{endpoint} still has {replicas} replicas: stela ops scalein --endpoints {endpoint} moves them to other tablets"
            ));
        }
        self.state.tablets.remove(&id);
        self.changed.insert(Key::Tablet(id));
        // Nothing waits for it any more.
        let removed = self.state.removals.iter().filter(|(_, gone)| gone.contains_key(&id));
        for key in removed.map(|(key, _)| *key).collect::<Vec<_>>() {
            self.confirm_removed(key, id)?;
        }
        let dropped = self.state.tombstones.iter().filter(|(_, t)| t.waiting.contains(&id));
        for tid in dropped.map(|(tid, _)| *tid).collect::<Vec<_>>() {
            self.confirm_dropped(tid, id)?;
        }
        Ok(Reply::Done)
    }

    /// The tablet, if that is its registered run.
    fn run(&self, id: TabletId, incarnation: Incarnation) -> Result<&Tablet, Refusal> {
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
