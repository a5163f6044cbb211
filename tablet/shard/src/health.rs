//! Whether a replica takes part: it may be damaged, set aside, or suspended.
//!
//! * **Damaged**: its copy is not known to be whole. It keeps what it has, and neither shows it nor leads (R30). It is
//!   rebuilt from its leader's.
//! * **Set aside**: its leader lacks what is committed here (R4), or the copy is of another table that had the same
//!   number (H26). It neither shows what it has nor leads, and is never rebuilt. The first ends with the leader's epoch.
//! * **Suspended**: its core does nothing until it is rebuilt from the log. That happens after a failed write, while a
//!   leader's snapshot is installed, and while its store is filled.

use std::time::Duration;

use stela_types::clock::Millis;
use stela_types::ids::Epoch;
use stela_types::wire::View;

/// How long a replica is suspended after a failed write: at first, and at most.
const PAUSE: (Duration, Duration) = (Duration::from_millis(500), Duration::from_secs(10));

/// The state of one replica in this respect.
#[derive(Debug)]
pub struct Health {
    damage: Option<String>,
    aside: Option<Aside>,
    suspended: Option<Suspended>,
    /// How long it is suspended when its next write fails.
    pause: Duration,
}

/// Why a copy is set aside.
#[derive(Debug)]
struct Aside {
    why: String,
    /// The epoch in which it is; `None`: always.
    epoch: Option<Epoch>,
}

#[derive(Debug)]
struct Suspended {
    until: Millis,
    /// What the meta group has decided meanwhile.
    view: Option<View>,
}

impl Health {
    /// A replica takes part; `damage` is why its copy is not whole.
    #[must_use]
    pub fn new(damage: Option<String>) -> Self {
        Self { damage, aside: None, suspended: None, pause: PAUSE.0 }
    }

    /// Whether its copy is whole, as far as is known. It may be set aside.
    #[must_use]
    pub fn is_whole(&self) -> bool {
        self.damage.is_none()
    }

    /// Why its copy is not whole.
    #[must_use]
    pub fn damage(&self) -> Option<&str> {
        self.damage.as_deref()
    }

    /// Why it neither shows what it has nor leads: it is damaged, or set aside.
    #[must_use]
    pub fn quarantine(&self) -> Option<&str> {
        self.damage().or(self.aside.as_ref().map(|aside| aside.why.as_str()))
    }

    /// Its copy is not whole.
    pub fn set_damage(&mut self, why: String) {
        self.damage = Some(why);
    }

    /// A snapshot has replaced its copy.
    pub fn replaced(&mut self) {
        self.damage = None;
        self.take_part();
    }

    /// The leader of that epoch lacks what is committed here.
    pub fn set_aside(&mut self, epoch: Epoch, why: String) {
        self.aside = Some(Aside { why, epoch: Some(epoch) });
    }

    /// The copy is of another table. Returns whether that is new.
    pub fn set_aside_for_good(&mut self, why: &str) -> bool {
        let before = self.aside.replace(Aside { why: why.into(), epoch: None });
        before.is_none_or(|aside| aside.epoch.is_some())
    }

    /// Another epoch has begun: the copy may match the log of its leader.
    pub fn take_part(&mut self) {
        self.aside.take_if(|aside| aside.epoch.is_some());
    }

    /// Whether it is whole, and set aside because its leader lacks what is committed here.
    #[must_use]
    pub fn has_more_than_leader(&self) -> bool {
        self.is_whole() && self.aside.as_ref().is_some_and(|aside| aside.epoch.is_some())
    }

    /// The last epoch in which it is set aside.
    #[must_use]
    pub fn aside_until(&self) -> Option<Epoch> {
        self.aside.as_ref().map(|aside| aside.epoch.unwrap_or(Epoch(u64::MAX)))
    }

    /// Whether its core does nothing.
    #[must_use]
    pub fn is_suspended(&self) -> bool {
        self.suspended.is_some()
    }

    /// Its core does nothing until then. `view` is what the meta group decided last.
    pub fn suspend(&mut self, until: Millis, view: Option<View>) {
        self.suspended = Some(Suspended { until, view });
    }

    /// The suspension ends at the next tick.
    pub fn end_suspension(&mut self) {
        if let Some(suspended) = &mut self.suspended {
            suspended.until = Millis(0);
        }
    }

    /// The meta group has decided something while it is suspended.
    pub fn decided(&mut self, view: View) {
        if let Some(suspended) = &mut self.suspended
            && suspended.view.as_ref().is_none_or(|v| v.version <= view.version)
        {
            suspended.view = Some(view);
        }
    }

    /// Whether its suspension has lasted long enough.
    #[must_use]
    pub fn may_resume(&self, now: Millis) -> bool {
        self.suspended.as_ref().is_some_and(|s| s.until <= now)
    }

    /// It takes part again. Returns what the meta group decided last.
    pub fn resume(&mut self) -> Option<View> {
        self.suspended.take()?.view
    }

    /// How long a failed write suspends it. Longer each time: a full disk is seldom empty a moment later, and each
    /// attempt costs its leader a joining.
    pub fn next_pause(&mut self) -> Duration {
        let next = (self.pause * 2).min(PAUSE.1);
        std::mem::replace(&mut self.pause, next)
    }

    /// The log took a write of it.
    pub fn writes_again(&mut self) {
        self.pause = PAUSE.0;
    }
}
