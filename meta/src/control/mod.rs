//! The controller, which runs on the leading nameserver. It detects failures, grants leases to tablets, elects
//! partition leaders and drives operations.
//!
//! ```text
//! tablet ==heartbeats==> stream --beats, reports--> VolatileState --observed--> plan --commands--> group
//!        <=update, lease= (R17: only after a confirm)  ^---probe (R18)                     |
//!                          ^----------------------- applied ------------------------------+
//! ```
//!
//! * [`controller`]: acquiring and losing the controller role, and the planning passes.
//! * [`heartbeat_stream`]: the heartbeat stream of one tablet. [`updates`]: the metadata updates sent on that stream.
//! * [`backups`]: scheduled backups. [`standby`]: replication between clusters.
//! * [`manual_election`]: manual elections requested by operators.
//! * [`execute`]: operations that consist of an RPC to a tablet. [`level`]: raising the format level.
//! * [`volatile_state`]: the controller's unreplicated state, and planning.
//! * [`detectors`]: the verdicts that a tablet, a partition's leader or this nameserver has failed.
//! * [`clocks`]: the cluster time used for row expiry. [`synced_logs`]: how far each tablet's log is durable (R14).
//! * [`op_timeouts`]: overdue operations. [`health_history`]: how long tablets have been offline.
//! * [`tablet_usage`] and [`recent_operations`]: the inputs of the placement policy.
//! * [`quotas`]: the usage of databases.
//! * [`timeline`]: the causes of commands and the status of the nameservers, for the cluster's timeline.
//!
//! **Invariants**
//! * This nameserver declares tablets offline, sends decisions and grants leases only while it is the *active
//!   controller*. The role starts once its controller epoch is committed, and ends when it loses Raft leadership or the
//!   outcome of a proposal is unknown.
//! * Each planning pass decides on a state that was confirmed after the pass started, and learns the outcome before the
//!   next pass.

pub mod backups;
pub mod clocks;
mod controller;
pub mod detectors;
mod execute;
pub(crate) mod failpoints;
mod health_history;
pub mod heartbeat_stream;
pub mod level;
pub mod manual_election;
mod op_timeouts;
pub mod quotas;
mod recent_operations;
pub(crate) mod standby;
pub mod synced_logs;
mod tablet_usage;
mod timeline;
pub mod updates;
pub mod volatile_state;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use stela_common::clock::{Millis, ms};
use stela_meta_state::observed::Report;
use stela_meta_state::plan;
use stela_meta_state::state::State;
use stela_types::ids::{Incarnation, PartitionKey, TabletId};
use stela_types::locality::Locality;
use stela_types::schema::Table;
use tokio::sync::watch;

use self::detectors::failure_detector::{StreamId, Timing};
use self::detectors::handover;
use self::volatile_state::VolatileState;
use crate::config::Config;
use crate::group::Group;
use crate::host::{Mistake, makes};
use crate::probe::{self, ProbeCache};

/// The interval at which timeouts are checked.
pub const TICK_INTERVAL: Duration = Duration::from_millis(100);
/// The maximum time that a leader's proposal to remove a replica waits for the tablet to be probed.
const REMOVAL_PROBE_TIMEOUT: Duration = Duration::from_millis(400);
/// The same limit for a proposal that keeps another follower.
const QUICK_PROBE_TIMEOUT: Duration = Duration::from_millis(5);
/// How long a stopping incarnation may keep responding after its successor has started.
const SHUTDOWN_GRACE_PERIOD: Duration = Duration::from_secs(1);

/// One tenure of this nameserver as the active controller.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ActiveController {
    /// The controller epoch, with which tablets reject commands from earlier controllers (R20).
    pub epoch: u64,
}

/// The control loops of this nameserver, and their volatile state.
pub struct Control {
    group: Group,
    timing: Timing,
    volatile: Mutex<VolatileState>,
    active: watch::Sender<Option<ActiveController>>,
    /// Notified when the planner may have something to do.
    planner_wakeup: watch::Sender<()>,
    /// Notified when drains or split preparations must be sent to tablets.
    drain_wakeup: watch::Sender<()>,
    probes: ProbeCache,
    calls: execute::InFlightCalls,
    standby: standby::StandbyControl,
    handovers: Mutex<handover::HandoverBackoff>,
    streams: AtomicU64,
}

impl Control {
    /// Starts the control loops, which run until the group stops.
    #[must_use]
    pub fn start(group: Group, config: &Config) -> Arc<Self> {
        let timing = Timing {
            lease: ms(config.lease_ms),
            heartbeat: ms(config.heartbeat_ms),
            silence: ms(config.silence_timeout_ms()),
            replace_after: ms(config.replace_after_ms),
            drop_keep: ms(config.drop_keep_ms),
        };
        let control = Arc::new(Self {
            group,
            timing,
            volatile: Mutex::new(VolatileState::new(timing, Millis::now())),
            active: watch::Sender::new(None),
            planner_wakeup: watch::Sender::new(()),
            drain_wakeup: watch::Sender::new(()),
            probes: ProbeCache::default(),
            calls: execute::InFlightCalls::default(),
            standby: standby::StandbyControl::default(),
            handovers: Mutex::default(),
            streams: AtomicU64::new(0),
        });

        tokio::spawn(controller::run(control.clone()));
        let quorum_watch = Box::pin(timeline::watch_quorum(control.group.clone()));
        tokio::spawn(control.group.stop().run_until_cancelled_owned(quorum_watch));
        control
    }

    /// Subscribes to the controller role. The value is `None` while this nameserver is not the active controller.
    #[must_use]
    pub fn active(&self) -> watch::Receiver<Option<ActiveController>> {
        self.active.subscribe()
    }

    /// Records the registration of a tablet incarnation. Its inventory counts as its first report.
    pub fn registered(
        &self,
        tablet: TabletId,
        incarnation: Incarnation,
        locality: Locality,
        inventory: impl IntoIterator<Item = (PartitionKey, Report)>,
    ) {
        self.update_volatile(|volatile, state| {
            // A later incarnation may have registered in the meantime.
            if state.tablets.get(&tablet).is_some_and(|tablet| tablet.incarnation == incarnation) {
                volatile.detector.registered(tablet, incarnation, Millis::now());
                volatile.record_locality(tablet, incarnation, locality);
                volatile.report(state, tablet, inventory);
            }
        });
        self.planner_wakeup.send_replace(());
    }

    /// Records the zones that the planner has not recorded yet. This precedes the creation of a table, because its
    /// defaults and its `min_insync_zones` are checked against them.
    pub async fn record_zones(&self) {
        let updates =
            self.read_state(|volatile, state| plan::locality_updates(state, volatile.observed()));
        if !updates.is_empty()
            && let Err(error) = self.group.propose_batch(updates).await
        {
            tracing::debug!(%error, "the zones of the tablets are not recorded yet");
        }
    }

    /// Returns the tablets for each partition of a new table, or `None` if there are too few.
    pub async fn place_table(&self, table: &Table) -> Option<Vec<Vec<TabletId>>> {
        self.record_zones().await;
        self.read_state(|volatile, state| volatile.place_table(state, table))
    }

    /// Reads the volatile state and the replicated state together.
    pub fn read_state<T>(&self, read: impl FnOnce(&VolatileState, &State) -> T) -> T {
        self.update_volatile(|volatile, state| read(volatile, state))
    }

    /// Probes the tablets that a leader wants to remove from an in-sync set. If one has died, that must be recorded
    /// before the proposal is applied, because a leader may remove dead members (R20b) and elections take priority.
    /// Returns once the outcome is recorded, or after a short timeout.
    ///
    /// Writes wait meanwhile, and a stalled tablet answers no probe. Unless `isolates_leader` is set, the proposal is
    /// accepted whatever the outcome, so only a port that refuses immediately is waited for.
    pub async fn probe_before_removal(&self, removed: &[TabletId], isolates_leader: bool) {
        if self.active.borrow().is_none() {
            return;
        }

        let probes = removed.iter().copied().filter_map(|tablet| {
            let (endpoint, incarnation) = self.healthy_tablet(tablet)?;
            Some(async move {
                let probe_timeout =
                    if isolates_leader { REMOVAL_PROBE_TIMEOUT } else { QUICK_PROBE_TIMEOUT };
                let result = tokio::time::timeout(
                    probe_timeout,
                    self.probes.get_or_probe(endpoint, incarnation),
                )
                .await;
                if result == Ok(probe::ProbeResult::Gone) {
                    self.await_offline(tablet).await;
                }
            })
        });

        let probes = futures::future::join_all(probes);
        if tokio::time::timeout(REMOVAL_PROBE_TIMEOUT, probes).await.is_err() {
            tracing::debug!(?removed, "timed out probing tablets that a leader wants to remove");
        }
    }

    /// Returns the endpoint of a live process that conflicts with a registration: an earlier incarnation of the same
    /// tablet, or another tablet at the same address. That process may be shutting down, so it is given a grace period
    /// first.
    pub async fn find_conflicting_process(
        &self,
        endpoint: &str,
        dir_uuid: &str,
        incarnation: Incarnation,
    ) -> Option<String> {
        let others: BTreeSet<(String, Incarnation)> = self.group.store().read(|state| {
            let candidates = [state.registered(endpoint, dir_uuid), state.tablet(endpoint)];
            let others = candidates.into_iter().flatten().map(|(_, tablet)| tablet);
            let others =
                others.filter(|tablet| tablet.healthy && tablet.incarnation != incarnation);
            others.map(|tablet| (tablet.endpoint.clone(), tablet.incarnation)).collect()
        });

        let deadline = tokio::time::Instant::now() + SHUTDOWN_GRACE_PERIOD;
        for (endpoint, other_incarnation) in others {
            while probe::probe(&endpoint, other_incarnation).await == probe::ProbeResult::Alive {
                if tokio::time::Instant::now() >= deadline {
                    return Some(endpoint);
                }
                tokio::time::sleep(TICK_INTERVAL).await;
            }
        }
        None
    }

    /// Waits until a tablet whose process has exited is recorded as offline.
    async fn await_offline(&self, tablet: TabletId) {
        let mut applied = self.group.store().watch();
        while self.healthy_tablet(tablet).is_some() && applied.changed().await.is_ok() {}
    }

    /// Returns the endpoint and incarnation of a tablet if it is recorded as healthy.
    fn healthy_tablet(&self, tablet: TabletId) -> Option<(String, Incarnation)> {
        self.group.store().read(|state| {
            let tablet = state.tablets.get(&tablet).filter(|tablet| tablet.healthy)?;
            Some((tablet.endpoint.clone(), tablet.incarnation))
        })
    }

    fn reset_volatile_state(&self) {
        *self.volatile.lock() = VolatileState::new(self.timing, Millis::now());
        self.standby.reset();
    }

    fn incarnation_of(&self, tablet: TabletId) -> Incarnation {
        let incarnation =
            |state: &State| state.tablets.get(&tablet).map(|tablet| tablet.incarnation);
        self.group.store().read(incarnation).unwrap_or_default()
    }

    fn endpoint_of(&self, tablet: TabletId) -> String {
        self.group.store().read(|state| {
            state.tablets.get(&tablet).map(|tablet| tablet.endpoint.clone()).unwrap_or_default()
        })
    }

    pub(crate) fn update_volatile<T>(
        &self,
        update: impl FnOnce(&mut VolatileState, &State) -> T,
    ) -> T {
        // Lock order: first the volatile state, then the replicated state.
        let mut volatile = self.volatile.lock();
        self.group.store().read(|state| update(&mut volatile, state))
    }

    fn next_stream(&self) -> StreamId {
        StreamId(self.streams.fetch_add(1, Ordering::Relaxed))
    }

    /// Immediately probes an incarnation whose stream has ended, unless it is already recorded as offline (R18).
    fn probe_suspect(self: &Arc<Self>, tablet: TabletId, incarnation: Incarnation) {
        let Some((endpoint, registered)) = self.healthy_tablet(tablet) else { return };
        if registered != incarnation || makes(Mistake::NoExitProbes) {
            return;
        }

        let control = self.clone();
        let started_at = Millis::now();
        tokio::spawn(async move {
            if probe::probe(&endpoint, incarnation).await == probe::ProbeResult::Gone {
                control.volatile.lock().detector.on_probe_refused(tablet, incarnation, started_at);
                control.planner_wakeup.send_replace(());
            }
        });
    }
}
