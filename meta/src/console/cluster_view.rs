//! The JSON response of `GET /console/data`: this nameserver's view of the cluster.
//!
//! **Invariants**
//! * The response size is bounded. Omitted items are still counted, and are never less healthy than included ones.
//! * Times are sent as ages, so that clock skew in the browser has no effect. `at` is only compared between responses.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use serde::Serialize;
use stela_common::version;
use stela_meta_state::state::State;
use stela_proto::nameserver as pb;
use stela_types::ids::TabletId;
use stela_types::schema::Table;

use super::live::LiveStatus;
use super::operations::{Operations, operations};
use super::partitions::{self, HealthCounts, Mapper, PartitionMap};
use super::placement::{DiskUsage, FailureDomains};
use super::standbys::{self, StandbySummary};
use crate::control::{backups, sites};
use crate::diagnosis::Verdict;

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
    /// The largest failure domain whose loss the quorum survives: `zone`, `host`, `server` or `nothing`. It is `null` if
    /// unknown.
    quorum_survives: Option<&'static str>,
    tablets: TruncatedList<TabletSummary>,
    tables: TruncatedList<TableSummary>,
    /// The partitions of all tables, by [`partitions::PartitionHealth`].
    partitions: HealthCounts,
    running: Operations,
    failed: Operations,
    /// The age of the newest backup of the whole cluster in seconds, or `null` if there is none.
    backup_s: Option<u64>,
    standbys: Vec<StandbySummary>,
    /// The alias of the primary, or `null` unless this cluster is a standby.
    standby_of: Option<String>,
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
    here: LocalView,
    verdict: Verdict,
) -> ConsoleData {
    let mut tables: Vec<(&Table, HealthCounts)> = state
        .tables
        .values()
        .filter(|t| t.hidden.is_none())
        .map(|t| (t, partitions::count(state, live, t.tid)))
        .collect();
    let mut all = HealthCounts::default();
    for (sum, n) in tables.iter().flat_map(|(_, counts)| counts.iter().enumerate()) {
        all[sum] += n;
    }
    let number = tables.len();
    tables.sort_by_key(|(t, counts)| (Reverse(worst(counts)), &t.db, &t.name));
    tables.truncate(MAX_TABLES);
    let (ids, tablets) = tablets(state, live, here.now);
    let mut mapper = Mapper::new(state, live, &ids);
    let mut rows: Vec<TableSummary> = tables
        .into_iter()
        .map(|(t, counts)| summarize_table(live, t, counts, mapper.map(t)))
        .collect();
    rows.sort_by(|a, b| (&a.db, &a.name).cmp(&(&b.db, &b.name)));
    let nameservers = nameservers(live, &here);
    let (running, failed) = operations(state, here.now / 1000);
    ConsoleData {
        at: here.now,
        version: version::with_commit(),
        verdict,
        cluster: here.cluster,
        endpoint: here.endpoint,
        nameservers,
        quorum_survives: live.placement.quorum_survival(),
        tablets,
        tables: TruncatedList { rows, all: number },
        partitions: all,
        running,
        failed,
        standbys: standbys::standbys(&live.replication),
        standby_of: state
            .replication()
            .as_ref()
            .map(sites::wire::role)
            .and_then(standbys::standby_of),
        backup_s: backups::newest_ms(state).map(|at| here.now.saturating_sub(at) / 1000),
    }
}

/// Returns the index of the worst condition that any partition is in.
fn worst(counts: &HealthCounts) -> Option<usize> {
    counts.iter().rposition(|n| *n > 0)
}

/// Returns the tablets to include, sorted by endpoint. Offline tablets take priority if the list is truncated.
fn tablets(
    state: &State,
    live: &LiveStatus,
    now: u64,
) -> (Vec<TabletId>, TruncatedList<TabletSummary>) {
    let mut replicas: BTreeMap<TabletId, (u32, u32)> = BTreeMap::new();
    for partition in state.partitions.values() {
        for replica in &partition.replicas {
            let (leads, follows) = replicas.entry(replica.tablet).or_default();
            let leader = partition.leader == replica.tablet && state.is_leader_running(partition);
            *if leader { leads } else { follows } += 1;
        }
    }
    let mut all: Vec<_> = state.tablets.iter().filter(|(_, t)| !t.is_displaced()).collect();
    let number = all.len();
    all.sort_by_key(|(_, t)| (t.healthy, &t.endpoint));
    all.truncate(MAX_TABLETS);
    all.sort_by_key(|(_, t)| &t.endpoint);
    let row = |(id, t): &(&TabletId, &stela_meta_state::state::Tablet)| {
        let (leads, follows) = replicas.get(id).copied().unwrap_or_default();
        TabletSummary {
            endpoint: t.endpoint.clone(),
            domains: live.placement.domains(&t.endpoint),
            healthy: t.healthy,
            age_ms: now.saturating_sub(t.since),
            leads,
            follows,
            leaving: t.leaving,
            unreachable: live.unreachable.get(id).cloned().unwrap_or_default(),
            disk: live.placement.disk(&t.endpoint),
            version: live.versions.get(id).cloned().unwrap_or_default(),
        }
    };
    let rows = all.iter().map(row).collect();
    (all.iter().map(|(id, _)| **id).collect(), TruncatedList { rows, all: number })
}

fn summarize_table(
    live: &LiveStatus,
    table: &Table,
    partitions: HealthCounts,
    map: PartitionMap,
) -> TableSummary {
    let all = partitions.iter().sum::<u32>() as usize;
    let reported = || live.partitions_of(table.tid);
    let offsets: Option<Vec<u64>> = reported().map(|f| f.offset).collect();
    let offsets = offsets.filter(|offsets| offsets.len() == all);
    let known = |sum: u64| offsets.as_ref().map(|_| sum);
    TableSummary {
        tid: table.tid.0,
        db: table.db.clone(),
        name: table.name.clone(),
        replicas: table.replica_num,
        survives: live.placement.table_survival(table),
        partitions,
        rows: known(reported().map(|f| f.rows).sum()),
        memory: known(reported().map(|f| f.memory).sum()),
        disk: known(reported().map(|f| f.disk).sum()),
        entries: offsets.map(|offsets| offsets.iter().sum()),
        map,
    }
}

fn nameservers(live: &LiveStatus, here: &LocalView) -> Vec<NameserverSummary> {
    let leader_replied = !live.members.is_empty();
    let members = if leader_replied { &live.members } else { &here.members };
    let row = |m: &pb::MemberRow| NameserverSummary {
        endpoint: m.endpoint.clone(),
        domains: live.placement.domains(&m.endpoint),
        // Without a reply from the leader, no nameserver is known to have a quorum.
        leads: leader_replied && m.leader,
        votes: m.voter,
        answers: leader_replied.then_some(m.answers),
        behind: m.behind,
        version: here.versions.get(&m.endpoint).cloned().unwrap_or_default(),
    };
    members.iter().map(row).collect()
}
