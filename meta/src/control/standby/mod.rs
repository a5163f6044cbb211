//! The controller's part in replication between clusters. `docs/internals/cluster-replication.md` states the rules.
//!
//! **Terms**
//! * A *group* consists of a primary cluster and its standbys. A *site* is one of these clusters.
//! * The *catalog* is the metadata that the standbys mirror, and the *routes* name the primary's partition leaders.
//! * A table's *watermark*, `complete_until`, is the time before which a standby has every write.
//! * In a switchover, a *seal* marks the end of a partition's writes. A standby with all seals is *drained*.
//! * A standby *holds* a table when it keeps its own version, which conflicts with the primary's catalog.
//!
//! The controllers of a group exchange their states several times per second, and immediately after a change.
//! Everything here is level-triggered and volatile, so a new controller continues any step from the metadata and the
//! next exchange.
//!
//! * [`exchange`] sends and receives the states, which [`wire`] converts.
//! * [`primary_role`] publishes the catalog, and ends switchovers, whose preconditions [`obstacles`] checks.
//! * [`standby_role`] applies the catalog, and [`progress`] collects the reports of its tablets.
//! * [`splits`] makes a standby's partitions split.
//! * [`repair`] copies a table again, in either direction.
//! * [`status`] describes the group for operators.

mod exchange;
mod obstacles;
mod primary_role;
mod progress;
#[cfg(test)]
mod released;
mod repair;
mod splits;
mod standby_role;
mod status;
pub(crate) mod wire;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use stela_common::clock::Millis;
use stela_meta_state::command::Command;
use stela_meta_state::standby::{StandbyChange, StandbyGroup};
use stela_meta_state::state::State;
use stela_proto::heartbeat;
use stela_proto::nameserver::{AddStandby, JoinConsent};
use stela_standby::generation::ClusterId;
use stela_standby::role::Role;
use stela_standby::wire::level;
use stela_types::code::Refusal;
use stela_types::ids::{TableId, TabletId};
use tokio::sync::{Notify, watch};
use tokio::task::{AbortHandle, JoinSet};

use self::exchange::Peer;
pub(crate) use self::exchange::{MAX_MESSAGE_BYTES, connect};
use self::primary_role::PrimaryState;
use self::progress::Progress;
use self::standby_role::StandbyState;
use super::Control;
use super::level::Process;

/// The longest time between two passes.
const PASS_INTERVAL: Duration = Duration::from_millis(250);
/// The shortest time between two passes, which coalesces bursts of metadata changes.
const MIN_PASS_INTERVAL: Duration = Duration::from_millis(10);
/// How long an admin's consent to become a standby is valid.
const CONSENT_DURATION: Duration = Duration::from_secs(3600);

/// The controller's state of replication between clusters. Its lock is taken before the volatile and the replicated
/// state.
#[derive(Default)]
pub(super) struct StandbyControl {
    state: Mutex<GroupState>,
    /// Notified when a pass may have something to do.
    pass_wakeup: Notify,
    /// Changes when the other clusters should receive this one's state immediately.
    exchange_wakeup: watch::Sender<()>,
}

#[derive(Default)]
struct GroupState {
    /// The group to which the other fields refer.
    group: Option<u64>,
    /// A random ID of this state, and the number of times that it has been sent to another cluster.
    series: u64,
    sequence: u64,
    peers: BTreeMap<ClusterId, Peer>,
    primary: PrimaryState,
    standby: StandbyState,
    progress: Progress,
    /// An admin's consent to become a standby, and when it expires. Joining a group uses it up.
    consent: Option<(JoinConsent, Millis)>,
    /// The last request to add a first standby, and the group ID that was offered to that standby.
    offered_group: Option<(AddStandby, u64)>,
    /// The routes for the tablets, or `None` if they should keep those that they have.
    sources: Option<Arc<heartbeat::Sources>>,
}

impl StandbyControl {
    fn offer_group(&self, add: &AddStandby) -> u64 {
        let mut state = self.state.lock();
        if let Some((earlier, group)) = &state.offered_group
            && earlier == add
        {
            return *group;
        }

        let group: u64 = rand::random();
        state.offered_group = Some((add.clone(), group));
        group
    }

    pub(super) fn reset(&self) {
        *self.state.lock() = GroupState::default();
    }

    /// Returns the routes for the tablets, and the time before which all standbys have every write.
    pub(super) fn for_tablets(&self) -> (Option<Arc<heartbeat::Sources>>, u64) {
        let state = self.state.lock();
        (state.sources.clone(), state.primary.complete_until_ms)
    }
}

impl Control {
    /// Runs `work` on the state of replication, if this cluster belongs to a group.
    fn with_group<T>(
        &self,
        work: impl FnOnce(&mut GroupState, &State, &StandbyGroup) -> T,
    ) -> Option<T> {
        let mut sites = self.standby.state.lock();
        self.group.store().read(|state| {
            let replication = state.replication();

            // Nothing that was learned in one group may be used in another.
            let group = replication.as_ref().map(|replication| replication.group);
            if sites.group != group {
                *sites = GroupState {
                    group,
                    series: rand::random(),
                    sources: Some(Arc::default()),
                    ..GroupState::default()
                };
            }
            let replication = replication?;
            Some(work(&mut sites, state, &replication))
        })
    }

    /// Records an admin's consent that a primary makes this cluster its standby.
    pub(crate) fn allow_join(&self, consent: JoinConsent) {
        // The state of a group that the cluster has just left is cleared first.
        self.with_group(|_, _, _| ());
        self.standby.state.lock().consent = Some((consent, Millis::now().plus(CONSENT_DURATION)));
    }

    /// Returns the ID of the group that a first standby joins. An equal request gets the same ID, because an
    /// interrupted attempt may have used up the standby's consent, after which the standby accepts no other group.
    pub(crate) fn offer_group(&self, add: &AddStandby) -> u64 {
        // The state of a group that the cluster has just left is cleared first.
        self.with_group(|_, _, _| ());
        self.standby.offer_group(add)
    }

    /// Ensures that the ID of a group that exists is never offered for another one.
    pub(crate) fn forget_offered_group(&self) {
        self.standby.state.lock().offered_group = None;
    }

    fn join_consent(&self) -> Option<JoinConsent> {
        let (consent, expires_at) = self.standby.state.lock().consent?;
        (Millis::now() < expires_at).then_some(consent)
    }

    /// Stores the reports in a standby tablet's heartbeat.
    pub(super) fn record_standby_reports(
        &self,
        tablet: TabletId,
        reports: &heartbeat::StandbyReports,
    ) {
        let record = |sites: &mut GroupState, state: &State, replication: &StandbyGroup| {
            sites.progress.record(state, replication.role.generation(), tablet, reports)
        };
        if self.with_group(record) == Some(true) {
            self.standby.pass_wakeup.notify_one();
        }
    }

    /// On a standby, returns the time before which each replicated table has every write, or 0 if there is none.
    pub(crate) fn complete_until(&self) -> BTreeMap<TableId, u64> {
        let times = self.with_group(|sites, state, replication| {
            replication
                .is_standby()
                .then(|| sites.progress.complete_until(state, replication.role.generation()))
        });
        times.flatten().unwrap_or_default()
    }

    /// Lists the other clusters of the group, each with the highest level that it lets this cluster activate (X14).
    pub(super) fn other_clusters(&self) -> Vec<Process> {
        self.with_group(|sites, _, replication| sites.other_clusters(replication))
            .unwrap_or_default()
    }

    /// Proposes changes as one batch. Returns the first error.
    async fn change_replication(&self, changes: Vec<StandbyChange>) -> Result<(), Refusal> {
        let commands = changes.into_iter().map(Command::Replication).collect();
        let replies = self.group.propose_batch(commands).await?.reply;
        replies.iter().find_map(|reply| reply.refusal()).map_or(Ok(()), Err)
    }
}

/// The parts of this cluster's state that the other clusters are waiting for.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Announcement {
    Primary { role: Role, hashes: [u64; 2] },
    Standby { role: Role, is_drained: bool },
}

impl GroupState {
    /// See [`Control::other_clusters`]. A disconnected cluster has no level.
    fn other_clusters(&self, replication: &StandbyGroup) -> Vec<Process> {
        let own_id = replication.role.cluster();
        let mut clusters = Vec::new();
        for id in replication.membership.sites.keys().filter(|id| **id != own_id) {
            let peer = self.peers.get(id).filter(|peer| peer.is_connected(Millis::now()));
            // Standbys raise their level first. A standby therefore needs only the others' permission, whereas the
            // primary waits until the level is active on its standbys.
            let reported = peer.map(|peer| {
                if replication.is_standby() { peer.site.permitted_level } else { peer.site.level }
            });
            clusters
                .push(Process::cluster(replication.membership.alias_of(*id), reported.map(level)));
        }
        clusters
    }

    fn announcement(&mut self, state: &State, replication: &StandbyGroup) -> Announcement {
        let role = replication.role;
        if replication.is_standby() {
            Announcement::Standby { role, is_drained: self.is_drained(state, replication) }
        } else {
            Announcement::Primary {
                role,
                hashes: self.primary.publish(state, replication).hashes(),
            }
        }
    }
}

/// The exchange loops, which are aborted when this is dropped.
#[derive(Default)]
struct Exchanges {
    tasks: JoinSet<()>,
    by_cluster: BTreeMap<ClusterId, AbortHandle>,
}

impl Exchanges {
    /// Starts and aborts loops, so that each other cluster of the group has exactly one.
    fn reconcile(&mut self, control: &Arc<Control>, replication: Option<&StandbyGroup>) {
        let others = replication.into_iter().flat_map(|replication| {
            replication.membership.sites.keys().filter(|id| **id != replication.role.cluster())
        });
        let others: Vec<ClusterId> = others.copied().collect();

        for (id, task) in &self.by_cluster {
            if !others.contains(id) {
                task.abort();
            }
        }
        self.by_cluster.retain(|id, _| others.contains(id));
        while self.tasks.try_join_next().is_some() {}

        for id in others {
            self.by_cluster
                .entry(id)
                .or_insert_with(|| self.tasks.spawn(exchange::run(control.clone(), id)));
        }
    }
}

/// Runs the passes, and one exchange loop for each other cluster, while this nameserver is the active controller.
pub(super) async fn run(control: Arc<Control>) {
    let mut exchanges = Exchanges::default();
    let mut applied = control.group.store().watch();
    let mut announced = None;

    loop {
        let replication = control.with_group(|_, _, replication| replication.clone());
        exchanges.reconcile(&control, replication.as_ref());
        splits::request(&control);
        match replication {
            Some(replication) if replication.is_standby() => standby_role::pass(&control).await,
            Some(_) => primary_role::pass(&control).await,
            None => {}
        }

        // A change that the other clusters are waiting for is sent immediately.
        let announcement = control.with_group(GroupState::announcement);
        if announcement != announced {
            announced = announcement;
            control.standby.exchange_wakeup.send_replace(());
        }

        tokio::time::sleep(MIN_PASS_INTERVAL).await;
        tokio::select! {
            () = tokio::time::sleep(PASS_INTERVAL) => {}
            () = control.standby.pass_wakeup.notified() => {}
            _ = applied.changed() => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_repeated_request_is_offered_the_same_group() {
        let sites = StandbyControl::default();
        let add = AddStandby { alias: "west".into(), ..AddStandby::default() };
        let group = sites.offer_group(&add);
        assert_eq!(sites.offer_group(&add), group);
        assert_ne!(sites.offer_group(&AddStandby { users: true, ..add }), group);
    }
}
