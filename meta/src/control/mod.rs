//! The controller: the nameserver that leads detects failures, grants leases to tablets, elects leaders of partitions
//! and drives operations.
//!
//! ```text
//! tablet ==heartbeats==> attend --signs, reports--> VolatileState --observed--> plan --commands--> group
//!        <=news, lease== (R17: only after a confirm)   ^---probe (R18)                     |
//!                          ^----------------------- applied ------------------------------+
//! ```
//!
//! * `controller`: from becoming controller to losing the role, and the planning passes.
//! * [`heartbeat_stream`]: one heartbeat stream. [`updates`]: what a tablet is sent on it.
//! * [`backups`]: the schedule of backups.
//! * [`by_hand`]: elections that operators order.
//! * `execute`: operations that consist of a call to a tablet. [`level`]: raising the format level.
//! * [`volatile_state`]: everything that is known and not replicated, and the plan. [`failure_detector`]: which tablets
//!   are alive. [`reachability`]: which of them nobody can connect to. [`mass_failure`]: whether the tablets or this
//!   nameserver lost the network (R19). [`leader_timeout`]: leaders that do not begin to serve (R23). [`clocks`]: the
//!   time by which rows expire. [`synced_logs`]: how far tablets are on disk (R14). All are pure, with the time as an input.
//!
//! **Invariants**
//! * This nameserver judges tablets, sends them decisions and grants leases only while it is the *active controller*:
//!   after it has committed its controller epoch, and until it learns that it no longer leads or the outcome of a
//!   proposal is unknown.
//! * Each pass decides on a state that was confirmed after the pass began, and knows the outcome before the next pass.

pub mod backups;
pub mod by_hand;
pub mod clocks;
mod controller;
mod execute;
pub(crate) mod failpoints;
pub mod failure_detector;
pub mod heartbeat_stream;
pub mod leader_timeout;
pub mod level;
pub mod mass_failure;
pub mod reachability;
pub mod synced_logs;
pub mod updates;
pub mod volatile_state;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use stela_common::clock::{Millis, ms};
use stela_meta_state::plan::Report;
use stela_meta_state::state::State;
use stela_types::ids::{Incarnation, PartitionKey, TabletId};
use tokio::sync::watch;

use self::failure_detector::{StreamId, Timing};
use self::volatile_state::VolatileState;
use crate::config::Config;
use crate::group::Group;
use crate::probe::{self, Probes};

/// The interval at which timeouts are checked.
pub const PULSE: Duration = Duration::from_millis(100);
/// A leader's proposal to remove a replica waits at most this long for the check of the tablet.
const VERDICT: Duration = Duration::from_millis(400);
/// A run that is being stopped may answer for this long after the next one has started.
const ENDING: Duration = Duration::from_secs(1);

/// The role of active controller, from taking it over to losing it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ActiveController {
    /// Its controller epoch (R20).
    pub epoch: u64,
}

/// The control loops of this nameserver, and their volatile state.
pub struct Control {
    group: Group,
    timing: Timing,
    volatile: Mutex<VolatileState>,
    active: watch::Sender<Option<ActiveController>>,
    /// Notified when the planner may have something to do.
    signs: watch::Sender<()>,
    /// Notified when tablets must be sent orders.
    orders: watch::Sender<()>,
    probes: Probes,
    calls: execute::Calls,
    streams: AtomicU64,
}

impl Control {
    /// Starts the loops, which end with the group.
    #[must_use]
    pub fn start(group: Group, config: &Config) -> Arc<Self> {
        let timing = Timing {
            lease: ms(config.lease_ms),
            heartbeat: ms(config.heartbeat_ms),
            replace_after: ms(config.replace_after_ms),
            drop_keep: ms(config.drop_keep_ms),
        };
        let this = Arc::new(Self {
            group,
            timing,
            volatile: Mutex::new(VolatileState::new(timing, Millis::now())),
            active: watch::Sender::new(None),
            signs: watch::Sender::new(()),
            orders: watch::Sender::new(()),
            probes: Probes::default(),
            calls: execute::Calls::default(),
            streams: AtomicU64::new(0),
        });
        tokio::spawn(controller::run(this.clone()));
        this
    }

    /// The role as it is now; `None`: this nameserver is not the active controller.
    #[must_use]
    pub fn active(&self) -> watch::Receiver<Option<ActiveController>> {
        self.active.subscribe()
    }

    /// A run of a tablet is registered. Its inventory counts as its first report.
    pub fn registered(
        &self,
        tablet: TabletId,
        run: Incarnation,
        inventory: impl IntoIterator<Item = (PartitionKey, Report)>,
    ) {
        self.note(|volatile, state| {
            // A later run may have registered meanwhile.
            if state.tablets.get(&tablet).is_some_and(|t| t.incarnation == run) {
                volatile.detector.registered(tablet, run, Millis::now());
                volatile.report(state, tablet, inventory);
            }
        });
        self.signs.send_replace(());
    }

    /// Reads the volatile state and the replicated state together.
    pub fn look<T>(&self, look: impl FnOnce(&VolatileState, &State) -> T) -> T {
        self.note(|volatile, state| look(volatile, state))
    }

    /// A leader wants to remove these tablets from an in-sync set. If one of them has died, that must be recorded
    /// before the proposal is applied: a leader may remove dead members (R20b), and elections come first. So they are
    /// probed now. Returns when the outcome is recorded, or after a short time.
    pub async fn settle(&self, removed: &[TabletId]) {
        if self.active.borrow().is_none() {
            return;
        }
        let settled = removed.iter().copied().filter_map(|tablet| {
            let (endpoint, run) = self.healthy(tablet)?;
            Some(async move {
                if self.probes.look(endpoint, run).await == probe::Handshake::Gone {
                    self.await_offline(tablet).await;
                }
            })
        });
        let settled = futures::future::join_all(settled);
        if tokio::time::timeout(VERDICT, settled).await.is_err() {
            tracing::debug!(?removed, "no verdict yet on tablets that a leader removes");
        }
    }

    /// The address at which another process answers in place of the run that registers: an earlier run of the same
    /// tablet, or another tablet at its address. It may be about to end, so it gets some time for that.
    pub async fn living(&self, endpoint: &str, dir_uuid: &str, run: Incarnation) -> Option<String> {
        let others: BTreeSet<(String, Incarnation)> = self.group.store().read(|state| {
            let known = [state.registered(endpoint, dir_uuid), state.tablet(endpoint)];
            let others = known.into_iter().flatten().map(|(_, tablet)| tablet);
            let others = others.filter(|t| t.healthy && t.incarnation != run);
            others.map(|t| (t.endpoint.clone(), t.incarnation)).collect()
        });
        let deadline = tokio::time::Instant::now() + ENDING;
        for (endpoint, known) in others {
            while probe::probe(&endpoint, known).await == probe::Handshake::There {
                if tokio::time::Instant::now() >= deadline {
                    return Some(endpoint);
                }
                tokio::time::sleep(PULSE).await;
            }
        }
        None
    }

    /// Waits until a tablet whose process has ended is recorded as offline.
    async fn await_offline(&self, tablet: TabletId) {
        let mut applied = self.group.store().watch();
        while self.healthy(tablet).is_some() && applied.changed().await.is_ok() {}
    }

    /// Address and run of a tablet that is recorded as healthy.
    fn healthy(&self, tablet: TabletId) -> Option<(String, Incarnation)> {
        self.group.store().read(|state| {
            let it = state.tablets.get(&tablet).filter(|t| t.healthy)?;
            Some((it.endpoint.clone(), it.incarnation))
        })
    }

    /// Begins with an empty volatile state.
    fn forget(&self) {
        *self.volatile.lock() = VolatileState::new(self.timing, Millis::now());
    }

    fn run_of(&self, tablet: TabletId) -> Incarnation {
        let run = |state: &State| state.tablets.get(&tablet).map(|t| t.incarnation);
        self.group.store().read(run).unwrap_or_default()
    }

    fn endpoint_of(&self, tablet: TabletId) -> String {
        self.group.store().read(|state| {
            state.tablets.get(&tablet).map(|t| t.endpoint.clone()).unwrap_or_default()
        })
    }

    pub(crate) fn note<T>(&self, note: impl FnOnce(&mut VolatileState, &State) -> T) -> T {
        // The order of the locks is always: the volatile state, then the replicated state.
        let mut volatile = self.volatile.lock();
        self.group.store().read(|state| note(&mut volatile, state))
    }

    fn next_stream(&self) -> StreamId {
        StreamId(self.streams.fetch_add(1, Ordering::Relaxed))
    }

    /// Probes at once whether a run whose stream ended is still alive (R18), unless it is recorded as offline already.
    fn suspect(self: &Arc<Self>, tablet: TabletId, run: Incarnation) {
        let Some((endpoint, _)) = self.healthy(tablet).filter(|(_, registered)| *registered == run)
        else {
            return;
        };
        let (this, begun) = (self.clone(), Millis::now());
        tokio::spawn(async move {
            if probe::probe(&endpoint, run).await == probe::Handshake::Gone {
                this.volatile.lock().detector.refused(tablet, run, begun);
                this.signs.send_replace(());
            }
        });
    }

    /// R19: finds out whether the tablets are silent or this nameserver is cut off. It needs a quorum, and asks one
    /// other nameserver whether it reaches any of them.
    fn ask_another(self: &Arc<Self>, missing: BTreeSet<TabletId>) {
        let this = self.clone();
        tokio::spawn(async move {
            tracing::warn!(
                tablets = missing.len(),
                "many tablets are silent: another nameserver is asked"
            );
            if this.group.confirm().await.is_ok()
                && this.group.reached_by_another(&missing).await == Some(false)
            {
                this.volatile.lock().mass_failure.unreachable(&missing);
                this.signs.send_replace(());
            }
        });
    }
}
