//! The JSON response of `GET /console/data`: this nameserver's view of the cluster.
//!
//! **Invariants**
//! * The response size is bounded. Omitted items are still counted, and are never less healthy than included ones.
//! * Times are sent as ages, so that clock skew in the browser has no effect. `at` is only compared between responses.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use serde::Serialize;
use stela_common::version;
use stela_doctor::diagnosis::Verdict;
use stela_meta_state::event::EventKind;
use stela_meta_state::state::State;
use stela_proto::nameserver as pb;
use stela_types::ids::TabletId;
use stela_types::schema::Table;

use super::live::LiveStatus;
use super::operations::{Operations, operations};
use super::partitions::{self, HealthCounts, Mapper, PartitionMap};
use super::placement::{DiskUsage, FailureDomains};
use super::standbys::{self, StandbySummary};
use crate::control::{backups, standby};

/// The maximum number of tablets in a response.
const MAX_TABLETS: usize = 500;
/// The maximum number of tables in a response.
const MAX_TABLES: usize = 300;

/// Local information about this nameserver that is not part of the metadata.
#[derive(Default, Debug)]
pub(super) struct LocalView {
    /// The wall-clock time, in ms.
    pub now: u64,
    pub endpoint: String,
    pub cluster: String,
    /// The nameservers, without the fields that only the leader knows.
    pub members: Vec<pb::MemberRow>,
    /// The version of each nameserver by endpoint. Nameservers report their versions to each other.
    pub versions: BTreeMap<String, String>,
}

#[derive(Serialize, Debug)]
pub(super) struct ConsoleData {
    /// The wall-clock time of this nameserver, in ms.
    at: u64,
    cluster: String,
    /// The nameserver that produced this response.
    endpoint: String,
    version: String,
    verdict: Verdict,
    nameservers: Vec<NameserverSummary>,
    /// The largest failure domain whose loss the quorum survives: `zone`, `host`, `server` or `nothing`. It is `null`
    /// if unknown.
    quorum_survives: Option<&'static str>,
    tablets: TruncatedList<TabletSummary>,
    tables: TruncatedList<TableSummary>,
    /// The partitions of all tables, by [`partitions::PartitionHealth`].
    partitions: HealthCounts,
    running: Operations,
    failed: Operations,
    /// The age of the newest backup of the whole cluster in seconds, or `null` if there is none.
    backup_s: Option<u64>,
    /// The newest event of a drill, or `null` if there is none.
    drill: Option<DrillSummary>,
    standbys: Vec<StandbySummary>,
    /// The alias of the primary, or `null` unless this cluster is a standby.
    standby_of: Option<String>,
}

#[derive(Serialize, Debug)]
struct DrillSummary {
    /// The text of the event, such as `drill kill-all passed`.
    text: String,
    age_s: u64,
}

/// A list that may have been truncated.
#[derive(Serialize, Debug)]
struct TruncatedList<T> {
    rows: Vec<T>,
    /// The number of rows before truncation.
    all: usize,
}

#[derive(Serialize, Debug)]
struct NameserverSummary {
    endpoint: String,
    #[serde(flatten)]
    domains: FailureDomains,
    leads: bool,
    votes: bool,
    /// Whether the nameserver responds, or `null` if unknown.
    answers: Option<bool>,
    /// The replication lag in log entries, or `null` if unknown.
    behind: Option<u64>,
    /// Empty if the version is unknown or too old to report itself.
    version: String,
}

#[derive(Serialize, Debug)]
struct TabletSummary {
    endpoint: String,
    #[serde(flatten)]
    domains: FailureDomains,
    healthy: bool,
    /// The time since `healthy` last changed.
    age_ms: u64,
    /// The number of partitions that the tablet leads. `follows` counts its other replicas.
    leads: u32,
    follows: u32,
    /// Whether the tablet is being drained or has been drained.
    leaving: bool,
    /// The reason why connections to the tablet fail. Empty if no failure is known.
    unreachable: String,
    /// `null` if the tablet has not reported its disk.
    disk: Option<DiskUsage>,
    /// Empty if the version is unknown or too old to report itself.
    version: String,
}

#[derive(Serialize, Debug)]
struct TableSummary {
    tid: u32,
    db: String,
    name: String,
    replicas: u32,
    /// The largest failure domain whose loss the table survives, with the values of `quorum_survives`.
    survives: Option<&'static str>,
    partitions: HealthCounts,
    /// The row count. Like `memory` and `disk` (bytes, all replicas) and `entries` (log entries), it is `null` unless
    /// every partition has reported.
    rows: Option<u64>,
    memory: Option<u64>,
    disk: Option<u64>,
    entries: Option<u64>,
    map: PartitionMap,
}

impl ConsoleData {
    /// Returns the total number of partitions.
    pub fn partition_count(&self) -> u32 {
        self.partitions.iter().sum()
    }
}

/// Builds the response from the metadata, the leader's live data, the local view and the doctor's verdict.
pub(super) fn answer(
    state: &State,
    live: &LiveStatus,
    local: LocalView,
    verdict: Verdict,
) -> ConsoleData {
    let mut tables: Vec<(&Table, HealthCounts)> = state
        .tables
        .values()
        .filter(|table| table.hidden.is_none())
        .map(|table| (table, partitions::count(state, live, table.tid)))
        .collect();
    let table_count = tables.len();
    let mut totals = HealthCounts::default();
    for (health, count) in tables.iter().flat_map(|(_, counts)| counts.iter().enumerate()) {
        totals[health] += count;
    }

    // The least healthy tables come first, so that the size limits omit only healthier ones.
    tables.sort_by_key(|(table, counts)| (Reverse(worst(counts)), &table.db, &table.name));
    tables.truncate(MAX_TABLES);
    let (ids, tablets) = tablets(state, live, local.now);
    let mut mapper = Mapper::new(state, live, &ids);
    let mut rows: Vec<TableSummary> = tables
        .into_iter()
        .map(|(table, counts)| summarize_table(live, table, counts, mapper.map(table)))
        .collect();
    rows.sort_by(|a, b| (&a.db, &a.name).cmp(&(&b.db, &b.name)));

    let nameservers = nameservers(live, &local);
    let (running, failed) = operations(state, local.now / 1000);
    let role = state.replication().as_ref().map(standby::wire::role);
    ConsoleData {
        at: local.now,
        version: version::with_commit(),
        verdict,
        cluster: local.cluster,
        endpoint: local.endpoint,
        nameservers,
        quorum_survives: live.placement.quorum_survival(),
        tablets,
        tables: TruncatedList { rows, all: table_count },
        partitions: totals,
        running,
        failed,
        drill: last_drill(state, local.now),
        standbys: standbys::standbys(&live.replication),
        standby_of: role.and_then(stela_doctor::standbys::standby_of),
        backup_s: backups::newest_ms(state).map(|time| local.now.saturating_sub(time) / 1000),
    }
}

fn last_drill(state: &State, now: u64) -> Option<DrillSummary> {
    let event = state.timeline.values().rfind(|event| event.kind == EventKind::Drill)?;
    Some(DrillSummary { text: event.text.clone(), age_s: now.saturating_sub(event.time) / 1000 })
}

/// Returns the index of the worst condition that any partition is in.
fn worst(counts: &HealthCounts) -> Option<usize> {
    counts.iter().rposition(|count| *count > 0)
}

/// Returns the tablets to include, sorted by endpoint. Offline tablets take priority if the list is truncated.
fn tablets(
    state: &State,
    live: &LiveStatus,
    now: u64,
) -> (Vec<TabletId>, TruncatedList<TabletSummary>) {
    let mut replicas: BTreeMap<TabletId, (u32, u32)> = BTreeMap::new();
    for (_, partition) in state.partitions.iter().filter(|(key, _)| !state.is_dropped(key.tid)) {
        for replica in &partition.replicas {
            let (leads, follows) = replicas.entry(replica.tablet).or_default();
            if partition.leader == replica.tablet && state.is_leader_running(partition) {
                *leads += 1;
            } else {
                *follows += 1;
            }
        }
    }

    let mut tablets: Vec<_> =
        state.tablets.iter().filter(|(_, tablet)| !tablet.is_displaced()).collect();
    let tablet_count = tablets.len();
    tablets.sort_by_key(|(_, tablet)| (tablet.healthy, &tablet.endpoint));
    tablets.truncate(MAX_TABLETS);
    tablets.sort_by_key(|(_, tablet)| &tablet.endpoint);

    let row = |(id, tablet): &(&TabletId, &stela_meta_state::state::Tablet)| {
        let (leads, follows) = replicas.get(id).copied().unwrap_or_default();
        TabletSummary {
            endpoint: tablet.endpoint.clone(),
            domains: live.placement.domains(&tablet.endpoint),
            healthy: tablet.healthy,
            age_ms: now.saturating_sub(tablet.since),
            leads,
            follows,
            leaving: tablet.leaving,
            unreachable: live.unreachable.get(id).cloned().unwrap_or_default(),
            disk: live.placement.disk(&tablet.endpoint),
            version: live.versions.get(id).cloned().unwrap_or_default(),
        }
    };

    let rows = tablets.iter().map(row).collect();
    let ids = tablets.iter().map(|(id, _)| **id).collect();
    (ids, TruncatedList { rows, all: tablet_count })
}

fn summarize_table(
    live: &LiveStatus,
    table: &Table,
    partitions: HealthCounts,
    map: PartitionMap,
) -> TableSummary {
    // A partial sum would mislead, so the totals are sent only if every partition has reported.
    let partition_count = partitions.iter().sum::<u32>() as usize;
    let reported = || live.partitions_of(table.tid);
    let offsets: Option<Vec<u64>> = reported().map(|stats| stats.offset).collect();
    let offsets = offsets.filter(|offsets| offsets.len() == partition_count);
    let if_complete = |sum: u64| offsets.as_ref().map(|_| sum);

    TableSummary {
        tid: table.tid.0,
        db: table.db.clone(),
        name: table.name.clone(),
        replicas: table.replica_num,
        survives: live.placement.table_survival(table),
        partitions,
        rows: if_complete(reported().map(|stats| stats.rows).sum()),
        memory: if_complete(reported().map(|stats| stats.memory).sum()),
        disk: if_complete(reported().map(|stats| stats.disk).sum()),
        entries: offsets.map(|offsets| offsets.iter().sum()),
        map,
    }
}

fn nameservers(live: &LiveStatus, local: &LocalView) -> Vec<NameserverSummary> {
    let leader_replied = !live.members.is_empty();
    let members = if leader_replied { &live.members } else { &local.members };
    let row = |member: &pb::MemberRow| NameserverSummary {
        endpoint: member.endpoint.clone(),
        domains: live.placement.domains(&member.endpoint),
        // Without a reply from the leader, no nameserver is known to have a quorum.
        leads: leader_replied && member.leader,
        votes: member.voter,
        answers: leader_replied.then_some(member.answers),
        behind: member.behind,
        version: local.versions.get(&member.endpoint).cloned().unwrap_or_default(),
    };
    members.iter().map(row).collect()
}
