//! The progress of a standby's partitions, as their leaders report it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use stela_common::clock::Millis;
use stela_meta_state::standby::{StandbyChange, StandbyGroup};
use stela_meta_state::standby_catalog::TableReadiness;
use stela_meta_state::state::State;
use stela_proto::heartbeat::{StandbyReport, StandbyReports};
use stela_proto::standby::TableProgress;
use stela_standby::generation::Generation;
use stela_types::ids::{Epoch, PartitionId, PartitionKey, StreamId, TableId, TabletId};

/// A leader that has not reported for this long is not serving.
const REPORT_TIMEOUT: Duration = Duration::from_secs(3);
/// The filled version of a sealed partition. It has every entry, so it holds back no version of its table.
const ALL_VERSIONS_FILLED: u32 = u32::MAX;

/// The last report of a partition.
struct Entry {
    report: StandbyReport,
    /// The generation that the leader followed.
    generation: Generation,
    /// The partition's count of unclean elections and resets. The report is void once that has changed.
    rollbacks: u64,
    received_at: Millis,
}

impl Entry {
    /// Returns whether the partition has committed the seal of the current generation (X9).
    fn is_sealed(&self, current: Generation) -> bool {
        self.report.sealed && self.generation == current
    }

    /// Returns the table version up to which the partition's indexes count as filled.
    fn filled_version(&self, current: Generation) -> u32 {
        if self.is_sealed(current) { ALL_VERSIONS_FILLED } else { self.report.filled_version }
    }
}

/// The reports of all partitions.
#[derive(Default)]
pub(super) struct Progress(BTreeMap<PartitionKey, Entry>);

impl Progress {
    /// Stores the reports of the current leaders. Returns whether a pass is waiting for one of them.
    pub(super) fn record(
        &mut self,
        state: &State,
        current: Generation,
        tablet: TabletId,
        reports: &StandbyReports,
    ) -> bool {
        let Some(generation) = reports.generation.map(Generation::from) else { return false };
        if generation.lineage != current.lineage {
            return false;
        }

        let mut is_awaited = false;
        for report in &reports.partitions {
            let key = PartitionKey::new(report.tid, report.pid);
            let Some(partition) = state.partitions.get(&key) else { continue };
            if partition.leader != tablet || partition.epoch.0 != report.epoch {
                continue;
            }

            let mut report = report.clone();
            let previous = self.get(state, current, key).map(|entry| &entry.report);
            let was_sealed = previous.is_some_and(|previous| previous.sealed);
            let is_newly_sealed = report.sealed && !was_sealed;
            let is_newly_repaired =
                report.repaired != previous.map_or(0, |previous| previous.repaired);
            let awaits_other_child =
                report.awaited_child != previous.map_or(0, |previous| previous.awaited_child);
            is_awaited |=
                report.wants_reset || is_newly_sealed || is_newly_repaired || awaits_other_child;

            // A new leader starts without a watermark, although it has all committed entries (X8).
            if let Some(previous) = previous {
                if report.complete_until == 0 {
                    report.complete_until = previous.complete_until;
                }
                report.filled_version = report.filled_version.max(previous.filled_version);
            }

            let rollbacks = partition.uncleans_known();
            self.0.insert(key, Entry { report, generation, rollbacks, received_at: Millis::now() });
        }
        is_awaited
    }

    /// Forgets the partitions that no longer exist.
    pub(super) fn prune(&mut self, state: &State) {
        self.0.retain(|key, _| state.partitions.contains_key(key));
    }

    /// Returns a partition's report, unless it is void.
    fn get(&self, state: &State, current: Generation, key: PartitionKey) -> Option<&Entry> {
        let rollbacks = state.partitions.get(&key)?.uncleans_known();
        self.0.get(&key).filter(|entry| {
            entry.rollbacks == rollbacks && entry.generation.lineage == current.lineage
        })
    }

    /// Returns the report of a partition's serving leader in the current generation.
    pub(super) fn current_report(
        &self,
        state: &State,
        current: Generation,
        key: PartitionKey,
    ) -> Option<&StandbyReport> {
        let entry = self.get(state, current, key)?;
        let is_recent = Millis::now().since(entry.received_at) < REPORT_TIMEOUT;
        (is_recent && entry.generation == current).then_some(&entry.report)
    }

    /// Returns the diverged partitions of the visible tables (X15). A partition keeps its recorded state until its
    /// leader has compared the logs.
    pub(super) fn diverged_partitions(
        &self,
        state: &State,
        current: Generation,
    ) -> BTreeMap<StreamId, BTreeSet<PartitionId>> {
        let recorded = state.divergence().partitions;
        let mut diverged: BTreeMap<_, BTreeSet<_>> = BTreeMap::new();
        for (stream, table) in state.replicated_tables().filter(|(_, table)| table.hidden.is_none())
        {
            for (pid, _) in state.partitions_of(table.tid) {
                let report =
                    self.current_report(state, current, PartitionKey { tid: table.tid, pid });
                let was_diverged = recorded.get(&stream).is_some_and(|pids| pids.contains(&pid));
                if report.and_then(|report| report.diverged).unwrap_or(was_diverged) {
                    diverged.entry(stream).or_default().insert(pid);
                }
            }
        }
        diverged
    }

    /// Returns the report of each partition of a table in order, or `None` for one that has no valid report.
    fn of_table<'a>(
        &'a self,
        state: &'a State,
        current: Generation,
        tid: TableId,
    ) -> impl Iterator<Item = Option<&'a Entry>> {
        state
            .partitions_of(tid)
            .map(move |(pid, _)| self.get(state, current, PartitionKey { tid, pid }))
    }

    /// Returns for each replicated table the time before which it has every write, or 0 if there is none.
    pub(super) fn complete_until(
        &self,
        state: &State,
        current: Generation,
    ) -> BTreeMap<TableId, u64> {
        let stored = state.watermarks(current.lineage);
        let time_of = |tid| {
            let reported = self
                .of_table(state, current, tid)
                .map(|entry| entry.map_or(0, |entry| entry.report.complete_until));
            // The stored time may be later, if the primary's clock has been set back since.
            let reported = reported.min().filter(|time| *time != 0);
            (tid, reported.or(stored.get(&tid).copied()).unwrap_or(0))
        };
        state.replicated_tables().map(|(_, table)| time_of(table.tid)).collect()
    }

    /// Returns whether all partitions of a table have committed the seal of the current generation (X9).
    pub(super) fn is_sealed(&self, state: &State, current: Generation, tid: TableId) -> bool {
        self.of_table(state, current, tid)
            .all(|entry| entry.is_some_and(|entry| entry.is_sealed(current)))
    }

    /// Returns the readiness that all partitions of a table have reached. One without a report is not ready.
    pub(super) fn readiness(
        &self,
        state: &State,
        current: Generation,
        tid: TableId,
    ) -> TableReadiness {
        let entries = || self.of_table(state, current, tid);
        let filled_versions =
            entries().map(|entry| entry.map_or(0, |entry| entry.filled_version(current)));

        TableReadiness {
            filled_version: filled_versions.min().unwrap_or(0),
            is_saved: entries().all(|entry| entry.is_some_and(|entry| entry.report.saved)),
        }
    }

    /// Returns the resets that leaders are waiting for (X7).
    pub(super) fn requested_resets<'a>(
        &'a self,
        state: &'a State,
        replication: &'a StandbyGroup,
    ) -> impl Iterator<Item = StandbyChange> + 'a {
        self.0.iter().filter_map(|(key, entry)| {
            let partition = state.partitions.get(key)?;
            let epoch = Epoch(entry.report.epoch);
            let is_possible = partition.epoch == epoch
                && partition.switch.is_none()
                && state.is_leader_running(partition);
            let is_permitted = || replication.is_standby() || state.awaits_repair(*key);
            (entry.report.wants_reset && is_possible && is_permitted())
                .then_some(StandbyChange::ResetPartition(*key, epoch))
        })
    }

    /// Sums up the progress of each replicated table.
    pub(super) fn tables(&self, state: &State, current: Generation) -> Vec<TableProgress> {
        let times = self.complete_until(state, current);
        let now = Millis::now();

        let summaries = state.replicated_tables().map(|(stream, table)| {
            let complete_until = times.get(&table.tid).copied().unwrap_or(0);
            let mut sum = TableProgress { stream: stream.0, complete_until, ..Default::default() };
            for (pid, entry) in (0..).zip(self.of_table(state, current, table.tid)) {
                add_partition(&mut sum, pid, entry, now);
            }
            sum
        });
        summaries.collect()
    }
}

/// Adds a partition's last report to the progress of its table, which keeps only the first problem.
fn add_partition(sum: &mut TableProgress, pid: u32, entry: Option<&Entry>, now: Millis) {
    sum.commits.push(entry.map_or(0, |entry| entry.report.commit));
    if entry.is_none_or(|entry| now.since(entry.received_at) >= REPORT_TIMEOUT) {
        sum.unserved.push(pid);
    }

    let problem = match entry {
        Some(entry) if now.since(entry.received_at) >= REPORT_TIMEOUT => {
            "it has no serving leader on the standby"
        }
        Some(entry) => &entry.report.problem,
        None => "",
    };
    if sum.problem.is_empty() && !problem.is_empty() {
        sum.problem = format!("partition {pid}: {problem}");
    }

    let Some(Entry { report, .. }) = entry else { return };
    sum.entries = sum.entries.saturating_add(report.commit);
    sum.lag_bytes = sum.lag_bytes.saturating_add(report.lag_bytes);
    sum.entry_bytes = sum.entry_bytes.max(report.entry_bytes);
}
