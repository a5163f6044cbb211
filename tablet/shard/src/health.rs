//! The states in which a replica does not take part in replication.
//!
//! * **Corrupt**: its data may be incomplete. It keeps the data, but neither serves reads nor leads (R30), and is
//!   rebuilt from its leader.
//! * **Diverged**: its leader lacks entries that are committed here (R4), or its data belongs to another table with the
//!   same ID (H26). It neither serves reads nor leads, and is never rebuilt. The first case ends with the leader's
//!   epoch.
//! * **Suspended**: its core is stopped until it is rebuilt from the log. This happens after a failed write, while a
//!   leader's snapshot is installed, and while the store is loading.

use std::time::Duration;

use stela_types::backoff::Backoff;
use stela_types::clock::Millis;
use stela_types::ids::Epoch;
use stela_types::wire::View;

/// The initial and the maximum suspension after a failed write.
const SUSPENSION_BACKOFF: Backoff =
    Backoff::new(Duration::from_millis(500), Duration::from_secs(10));
/// The last epoch of a permanent divergence, which no election reaches.
const FINAL_EPOCH: Epoch = Epoch(u64::MAX);

/// The health of one replica.
#[derive(Debug)]
pub struct Health {
    corruption: Option<String>,
    divergence: Option<Divergence>,
    suspended: Option<Suspended>,
    /// The length of the suspension after the next failed write.
    backoff: Backoff,
}

/// The reason and the extent of a divergence.
#[derive(Debug)]
struct Divergence {
    reason: String,
    /// The epoch to which the divergence applies, or `None` if it is permanent.
    epoch: Option<Epoch>,
}

#[derive(Debug)]
struct Suspended {
    until: Millis,
    /// The latest view, which is applied when the replica resumes.
    view: Option<View>,
}

impl Health {
    /// Creates the health of a replica. `corruption` is the reason if it is corrupt.
    #[must_use]
    pub fn new(corruption: Option<String>) -> Self {
        Self { corruption, divergence: None, suspended: None, backoff: SUSPENSION_BACKOFF }
    }

    /// Returns whether no corruption is known. An intact replica may still be diverged.
    #[must_use]
    pub fn is_intact(&self) -> bool {
        self.corruption.is_none()
    }

    /// Returns the reason why the replica is corrupt, if it is.
    #[must_use]
    pub fn corruption(&self) -> Option<&str> {
        self.corruption.as_deref()
    }

    /// Returns the reason why the replica is corrupt or diverged, and therefore neither serves reads nor leads.
    #[must_use]
    pub fn quarantine(&self) -> Option<&str> {
        self.corruption().or(self.divergence.as_ref().map(|divergence| divergence.reason.as_str()))
    }

    /// Marks the replica as corrupt.
    pub fn mark_corrupt(&mut self, reason: String) {
        self.corruption = Some(reason);
    }

    /// Clears corruption and temporary divergence after a snapshot has replaced the data.
    pub fn replaced(&mut self) {
        self.corruption = None;
        self.clear_divergence();
    }

    /// Marks the replica as diverged, because the leader of `epoch` lacks entries that are committed here.
    pub fn mark_diverged(&mut self, epoch: Epoch, reason: String) {
        self.divergence = Some(Divergence { reason, epoch: Some(epoch) });
    }

    /// Marks the replica as permanently diverged, because its data belongs to another table. Returns `false` if it
    /// already was.
    pub fn mark_permanently_diverged(&mut self, reason: &str) -> bool {
        let previous = self.divergence.replace(Divergence { reason: reason.into(), epoch: None });
        previous.is_none_or(|divergence| divergence.epoch.is_some())
    }

    /// Clears a temporary divergence when a new epoch starts, because the new leader's log may match.
    pub fn clear_divergence(&mut self) {
        self.divergence.take_if(|divergence| divergence.epoch.is_some());
    }

    /// Returns whether the replica is intact, and diverged because its leader lacks entries that are committed here.
    #[must_use]
    pub fn has_more_than_leader(&self) -> bool {
        self.is_intact()
            && self.divergence.as_ref().is_some_and(|divergence| divergence.epoch.is_some())
    }

    /// Returns the last epoch in which the replica is diverged.
    #[must_use]
    pub fn diverged_until(&self) -> Option<Epoch> {
        self.divergence.as_ref().map(|divergence| divergence.epoch.unwrap_or(FINAL_EPOCH))
    }

    /// Returns whether the core is stopped.
    #[must_use]
    pub fn is_suspended(&self) -> bool {
        self.suspended.is_some()
    }

    /// Stops the core until the given time. `view` is the core's view, which a deferred one supersedes.
    pub fn suspend(&mut self, until: Millis, view: Option<View>) {
        let deferred_view = self.resume();
        let view = deferred_view.into_iter().chain(view).max_by_key(|view| view.version);
        self.suspended = Some(Suspended { until, view });
    }

    /// Ends the suspension at the next tick.
    pub fn end_suspension(&mut self) {
        if let Some(suspended) = &mut self.suspended {
            suspended.until = Millis(0);
        }
    }

    /// Stores a view that arrives during a suspension.
    pub fn defer_view(&mut self, view: View) {
        if let Some(suspended) = &mut self.suspended
            && suspended.view.as_ref().is_none_or(|deferred| deferred.version <= view.version)
        {
            suspended.view = Some(view);
        }
    }

    /// Returns whether the suspension has expired.
    #[must_use]
    pub fn may_resume(&self, now: Millis) -> bool {
        self.suspended.as_ref().is_some_and(|suspended| suspended.until <= now)
    }

    /// Clears the suspension, and returns the latest view.
    pub fn resume(&mut self) -> Option<View> {
        self.suspended.take()?.view
    }

    /// Returns how long to suspend the replica after a failed write. The time doubles with each failure, because a full
    /// disk rarely recovers quickly and each attempt costs the leader a handshake.
    pub fn next_pause(&mut self) -> Duration {
        self.backoff.next_delay()
    }

    /// Resets the backoff after a successful write.
    pub fn reset_backoff(&mut self) {
        self.backoff.reset();
    }
}
