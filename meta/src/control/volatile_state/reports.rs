//! Stores what the tablets report. A report that may change a decision increments the revision, which invalidates the
//! last plan.

use std::collections::{BTreeMap, BTreeSet};

use stela_common::clock::{Millis, ms};
use stela_meta_state::observed::{Phase, Report, SplitRequest};
use stela_meta_state::state::State;
use stela_proto::heartbeat::HeartbeatUp;
use stela_types::ids::{Epoch, Incarnation, Offset, PartitionKey, TableId, TabletId, Version};
use stela_types::level::Level;
use stela_types::locality::Locality;

use super::{ReportedVersion, VolatileState};

impl VolatileState {
    /// Records that an incarnation has applied all decisions up to `index`. Returns whether the planner may have been
    /// waiting for that.
    pub fn record_applied_index(
        &mut self,
        tablet: TabletId,
        incarnation: Incarnation,
        index: u64,
    ) -> bool {
        let previous = self.observed.known.insert(tablet, (incarnation, index));
        let is_first = previous.is_none_or(|(reported, _)| reported != incarnation);
        let may_unblock_election =
            previous != Some((incarnation, index)) && !self.blocked.is_empty();
        let awaited = is_first || may_unblock_election;
        self.revision += u64::from(awaited);
        awaited
    }

    /// Returns the index up to which a tablet has applied all decisions, or 0 if it has not reported one.
    #[must_use]
    pub fn applied_index_of(&self, tablet: TabletId) -> u64 {
        self.observed.known.get(&tablet).map_or(0, |(_, index)| *index)
    }

    /// Records the highest supported format level and the software version of an incarnation.
    pub fn record_version(
        &mut self,
        tablet: TabletId,
        incarnation: Incarnation,
        level: Level,
        version: &str,
    ) {
        let version = version.to_owned();
        self.versions.insert(tablet, ReportedVersion { incarnation, level, version });
    }

    fn reported_version(
        &self,
        tablet: TabletId,
        incarnation: Incarnation,
    ) -> Option<&ReportedVersion> {
        self.versions.get(&tablet).filter(|reported| reported.incarnation == incarnation)
    }

    /// Returns the highest format level that the incarnation supports, if it has reported one.
    #[must_use]
    pub fn level_of(&self, tablet: TabletId, incarnation: Incarnation) -> Option<Level> {
        self.reported_version(tablet, incarnation).map(|reported| reported.level)
    }

    /// Returns the software version of the incarnation, or an empty string if it has not reported one.
    #[must_use]
    pub fn version_of(&self, tablet: TabletId, incarnation: Incarnation) -> &str {
        self.reported_version(tablet, incarnation).map_or("", |reported| reported.version.as_str())
    }

    /// Records the failure domains that an incarnation reports. Returns whether they have changed.
    pub fn record_locality(
        &mut self,
        tablet: TabletId,
        incarnation: Incarnation,
        locality: Locality,
    ) -> bool {
        let previous = self.observed.localities.insert(tablet, (incarnation, locality));
        let has_changed = previous.as_ref() != self.observed.localities.get(&tablet);
        self.revision += u64::from(has_changed);
        has_changed
    }

    /// Records whether a tablet is joining or stopping. Returns whether that has changed.
    pub(in crate::control) fn record_phase(&mut self, heartbeat: &HeartbeatUp) -> bool {
        let tablet = TabletId(heartbeat.tablet);
        let incarnation = Incarnation(heartbeat.incarnation);
        let phase = if heartbeat.stopping {
            Some((incarnation, Phase::Stopping))
        } else if heartbeat.joining {
            Some((incarnation, Phase::Joining))
        } else {
            None
        };

        let previous = match phase {
            Some(phase) => self.observed.phases.insert(tablet, phase),
            None => self.observed.phases.remove(&tablet),
        };
        if previous != phase {
            self.pending_partitions.remove(&tablet);
            self.revision += 1;
        }
        previous != phase
    }

    /// Records that a heartbeat has arrived, and the peers from which its tablet has received messages within half a
    /// lease.
    pub(in crate::control) fn record_links(&mut self, heartbeat: &HeartbeatUp, now: Millis) {
        self.last_heard.insert(TabletId(heartbeat.tablet), now);

        let max_silence = self.timing.lease / 2;
        let peers = heartbeat.peers.iter().filter(|peer| ms(peer.silence_ms.into()) < max_silence);
        let peers: BTreeSet<TabletId> = peers.map(|peer| TabletId(peer.tablet)).collect();

        let recorded_peers = self.observed.links.entry(TabletId(heartbeat.tablet)).or_default();
        self.revision += u64::from(*recorded_peers != peers);
        *recorded_peers = peers;
    }

    /// Splits the tablets into those that have sent a heartbeat within half a lease, and those that have not. A
    /// heartbeat counts even if it requests no lease. A new controller gives the tablets a whole lease to connect. A
    /// tablet that is stuck counts as silent, because its link may lose the updates.
    pub(in crate::control) fn heard_and_silent(
        &self,
        state: &State,
        now: Millis,
    ) -> (BTreeSet<TabletId>, BTreeSet<TabletId>) {
        let max_silence = self.timing.lease / 2;
        let tablets =
            state.tablets.iter().filter(|(_, tablet)| !tablet.is_displaced()).map(|(id, _)| *id);
        tablets.partition(|id| {
            let last_heard =
                self.last_heard.get(id).copied().unwrap_or(self.started_at.plus(max_silence));
            now.since(last_heard) <= max_silence && !self.detector.is_stuck(*id, now)
        })
    }

    /// Records the resources, load and write demand in a heartbeat. Returns whether leaders may have to move.
    pub(in crate::control) fn record_usage(
        &mut self,
        heartbeat: &HeartbeatUp,
        now: Millis,
    ) -> bool {
        self.quotas.record_demands(TabletId(heartbeat.tablet), &heartbeat.demands);
        let is_decisive = self.usage.record(&mut self.observed, heartbeat, now);
        self.revision += u64::from(is_decisive);
        is_decisive
    }

    /// Stores an incarnation's replica reports, ignoring unknown partitions. Returns whether the planner may have work
    /// to do.
    pub fn report(
        &mut self,
        state: &State,
        tablet: TabletId,
        reports: impl IntoIterator<Item = (PartitionKey, Report)>,
    ) -> bool {
        let revision = self.revision;
        for (key, report) in reports {
            let Some(partition) = state.partitions.get(&key) else { continue };
            if partition.replica(tablet).is_none() {
                self.record_unassigned(state, key, tablet, report);
                continue;
            }

            if report.commit_epoch != Epoch(0) {
                let committed = self.observed.committed.entry(key).or_default();
                *committed = (*committed).max((report.commit_epoch, report.commit));
            }

            // Offsets and sizes change constantly, and must not invalidate the last plan.
            let previous = self.observed.replicas.insert((key, tablet), report);
            let is_decisive =
                previous.is_none_or(|previous| may_change_decision(&previous, &report));
            self.revision += u64::from(is_decisive);
        }
        self.revision != revision
    }

    /// Stores the report of a copy that the metadata does not list, if an unclean election may need it (R16).
    fn record_unassigned(
        &mut self,
        state: &State,
        key: PartitionKey,
        tablet: TabletId,
        report: Report,
    ) {
        // A copy that is about to be deleted is suspended, which its tablet reports like corruption.
        let is_corrupt = report.quarantined && !report.loading && !state.is_removing(key, tablet);
        let created_index = state.tables.get(&key.tid).map(|table| table.created_index);
        let is_useful =
            created_index == Some(report.created_index) && report.offset > Offset(0) && !is_corrupt;

        let current = is_useful.then_some(Report { quarantined: report.loading, ..report });
        let previous = match current {
            Some(report) => self.observed.unassigned.insert((key, tablet), report),
            None => self.observed.unassigned.remove(&(key, tablet)),
        };
        self.revision += u64::from(previous != current);
    }

    /// Replaces the splits by which a standby follows its primary (S13). Returns whether they have changed.
    pub fn request_splits(&mut self, requests: BTreeMap<TableId, SplitRequest>) -> bool {
        let has_changed = requests != self.observed.split_requests;
        self.observed.split_requests = requests;
        self.revision += u64::from(has_changed);
        has_changed
    }

    /// Returns the last report of a replica, if it came from the registered incarnation.
    #[must_use]
    pub fn report_of(&self, state: &State, key: PartitionKey, tablet: TabletId) -> Option<&Report> {
        let registered = state.tablets.get(&tablet)?.incarnation;
        self.observed.replicas.get(&(key, tablet)).filter(|report| report.incarnation == registered)
    }

    /// Records that a tablet has deleted all data of these dropped tables. Tables that are not waiting for this tablet
    /// are ignored.
    pub fn record_dropped(
        &mut self,
        state: &State,
        tablet: TabletId,
        tables: impl IntoIterator<Item = TableId>,
    ) {
        let is_awaited = |tid: &TableId| {
            state.tombstones.get(tid).is_some_and(|tombstone| tombstone.waiting.contains(&tablet))
        };
        for tid in tables.into_iter().filter(is_awaited) {
            self.revision += u64::from(self.observed.dropped.insert((tablet, tid)));
        }
    }

    /// Records that a tablet has deleted all data of these removed replicas.
    pub fn record_removed(
        &mut self,
        state: &State,
        tablet: TabletId,
        replicas: impl IntoIterator<Item = (PartitionKey, Version)>,
    ) {
        let is_awaited = |(key, version): &(PartitionKey, Version)| {
            let removal = state.removals.get(key).and_then(|removals| removals.get(&tablet));
            removal.is_some_and(|removal| removal.version == *version)
        };
        for (key, _) in replicas.into_iter().filter(is_awaited) {
            self.observed.unassigned.remove(&(key, tablet));
            self.revision += u64::from(self.observed.removed.insert((key, tablet)));
        }
    }

    /// Forgets reports about partitions, replicas and tombstones that no longer exist.
    pub fn prune(&mut self, state: &State) {
        self.observed.replicas.retain(|(key, tablet), _| {
            state.partitions.get(key).is_some_and(|partition| partition.replica(*tablet).is_some())
        });
        self.observed.unassigned.retain(|(key, tablet), _| {
            let partition = state.partitions.get(key);
            state.tablets.contains_key(tablet)
                && partition.is_some_and(|partition| partition.replica(*tablet).is_none())
        });
        self.observed.committed.retain(|key, _| state.partitions.contains_key(key));
        self.observed.removed.retain(|(key, tablet)| {
            state.removals.get(key).is_some_and(|removals| removals.contains_key(tablet))
        });
        self.observed.dropped.retain(|(_, tid)| state.tombstones.contains_key(tid));
    }
}

/// Returns whether two reports differ in a field that can change a decision.
fn may_change_decision(a: &Report, b: &Report) -> bool {
    a.incarnation != b.incarnation
        || a.epoch != b.epoch
        || a.leading != b.leading
        || a.serving != b.serving
        || a.waits_for_others != b.waits_for_others
        || a.quarantined != b.quarantined
        || a.set_aside != b.set_aside
        || a.unproven != b.unproven
        || a.surrendered != b.surrendered
        || a.start != b.start
        || a.eligible_version != b.eligible_version
        || a.modulus != b.modulus
        || a.prepared_child != b.prepared_child
        || a.has_shared_runs != b.has_shared_runs
}

#[cfg(test)]
mod tests {
    use stela_meta_state::state::Tablet;
    use stela_types::ids::Incarnation;

    use super::*;
    use crate::control::detectors::failure_detector::{Timing, UPDATE_ACK_TIMEOUT};

    #[test]
    fn a_tablet_that_sends_heartbeats_but_acknowledges_no_update_is_silent() {
        let tablet = TabletId(1);
        let incarnation = Incarnation(1);
        let mut state = State::default();
        state.tablets.insert(tablet, Tablet { endpoint: "t:1".into(), ..Tablet::default() });

        let start = Millis(1_000);
        let mut volatile = VolatileState::new(Timing::new(2_000, 200), start);
        volatile.detector.registered(tablet, incarnation, start);
        volatile.detector.on_update_sent(tablet, incarnation, 7, start);

        let mut is_silent_at = |now: Millis| {
            volatile.record_links(&HeartbeatUp { tablet: tablet.0, ..Default::default() }, now);
            let (_, silent) = volatile.heard_and_silent(&state, now);
            silent.contains(&tablet)
        };
        assert!(!is_silent_at(start.plus(UPDATE_ACK_TIMEOUT / 2)));
        assert!(is_silent_at(start.plus(UPDATE_ACK_TIMEOUT * 2)));
    }
}
