//! Describes a group of clusters for operators, as this cluster's controller sees it.

use std::collections::{BTreeMap, BTreeSet};

use stela_common::clock::{Millis, wall_ms};
use stela_meta_state::standby::StandbyGroup;
use stela_meta_state::state::State;
use stela_proto::common::ReplicationMode;
use stela_proto::nameserver as pb;
use stela_proto::standby::{Site, TableProgress};
use stela_standby::generation::ClusterId;
use stela_standby::role::Mode;
use stela_standby::split::inherited_commits;
use stela_types::ids::{PartitionKey, StreamId, TableId};
use stela_types::schema::Table;
use stela_types::wire;

use super::{Control, GroupState, splits};
use crate::control::volatile_state::VolatileState;

/// While a standby lags by less than this, the size of its latest entries is used to estimate the bytes that it lacks.
const ENTRY_SIZE_MAX_AGE_MS: u64 = 2000;

/// The amount of data in one of the primary's tables.
#[derive(Clone, Copy, Default)]
struct TableSize {
    /// The sum of the commit offsets of its partitions.
    entries: u64,
    bytes: u64,
}

impl TableSize {
    /// Sums the last reports of a table's leaders.
    fn of(volatile: &VolatileState, state: &State, tid: TableId) -> Self {
        let reports = state.partitions_of(tid).filter_map(|(pid, partition)| {
            volatile.report_of(state, PartitionKey { tid, pid }, partition.leader)
        });
        reports.fold(Self::default(), |sum, report| Self {
            entries: sum.entries.saturating_add(report.commit.0),
            bytes: sum.bytes.saturating_add(report.disk),
        })
    }
}

impl Control {
    /// Returns the state of replication between clusters, with the tables of all databases.
    pub(crate) fn replication_status(&self) -> pb::ShowReplicationReply {
        let (time, leader_mode, sizes) = self.read_state(|volatile, state| {
            let tids = state.replicated_tables().map(|(_, table)| table.tid);
            let sizes = tids.map(|tid| (tid, TableSize::of(volatile, state, tid))).collect();
            let time = volatile.clocks.time(wall_ms(), Millis::now());
            (time, state.is_leader_mode(), sizes)
        });

        let status = self.with_group(|sites, state, replication| {
            sites.group_status(state, replication, &sizes, time)
        });
        pb::ShowReplicationReply {
            status: wire::ok(),
            leader_mode,
            consent: self.join_consent(),
            read_only: self.group.store().read(State::read_only).map(Into::into),
            ..status.unwrap_or(pb::ShowReplicationReply { time, ..Default::default() })
        }
    }
}

impl GroupState {
    /// Describes the group and its clusters. `own_time` is this cluster's time in milliseconds.
    fn group_status(
        &self,
        state: &State,
        replication: &StandbyGroup,
        sizes: &BTreeMap<TableId, TableSize>,
        own_time: u64,
    ) -> pb::ShowReplicationReply {
        let role = replication.role;
        let membership = &replication.membership;

        // Lag is measured by the primary's clock.
        let time =
            own_time.saturating_add_signed(self.clock_skew_ms(state, role.generation().primary));
        let row = |id: &ClusterId| self.row(state, replication, *id, sizes, time);
        let mut clusters: Vec<_> = membership.sites.keys().map(row).collect();
        clusters.sort_by(|a, b| a.alias.cmp(&b.alias));

        let (mode, successor) = match role.mode() {
            Mode::Primary => (ReplicationMode::Primary, String::new()),
            Mode::Draining { successor } => {
                (ReplicationMode::Draining, membership.alias_of(successor))
            }
            Mode::Standby => (ReplicationMode::Standby, String::new()),
        };

        pb::ShowReplicationReply {
            mode: mode.into(),
            generation: Some(role.generation().into()),
            databases: membership.databases.iter().cloned().collect(),
            users: membership.users,
            clusters,
            successor,
            unlisted: self.unlisted_standbys(replication),
            time,
            repairs: self.repair_rows(state, replication),
            canceled_repairs: super::repair::canceled_repair_rows(state),
            ..Default::default()
        }
    }

    /// Returns the aliases of the connected clusters that are missing from this cluster's membership.
    fn unlisted_standbys(&self, replication: &StandbyGroup) -> Vec<String> {
        let connected = self.peers.iter().filter(|(_, peer)| peer.is_connected(Millis::now()));
        let unlisted = connected.filter(|(id, _)| !replication.membership.sites.contains_key(id));
        unlisted.map(|(_, peer)| peer.site.alias.clone()).collect()
    }

    /// Returns how far a cluster's clock is ahead of this one's, as last measured.
    fn clock_skew_ms(&self, state: &State, id: ClusterId) -> i64 {
        let measured = self.peers.get(&id).and_then(|peer| peer.clock_skew_ms);
        measured.or_else(|| state.peer_record().clock_skews_ms.remove(&id)).unwrap_or(0)
    }

    /// Names, for each table of this standby, the other standbys that have reported more of its entries.
    fn add_standbys_ahead(
        &self,
        replication: &StandbyGroup,
        streams: &BTreeMap<(&str, &str), StreamId>,
        row: &mut pb::SiteRow,
    ) {
        for (id, site) in &replication.membership.sites {
            let reported = self.reported_progress(replication, *id);
            for table in &mut row.tables {
                let stream = streams.get(&(table.db.as_str(), table.name.as_str()));
                let Some(other) = stream.and_then(|stream| reported.get(stream)) else { continue };
                let own_commits = table.commits.iter().chain(std::iter::repeat(&0));
                if other.commits.iter().zip(own_commits).any(|(other, own)| other > own) {
                    table.ahead.push(site.alias.clone());
                }
            }
        }
    }

    /// Describes one cluster. `time` is the primary's time in milliseconds.
    fn row(
        &self,
        state: &State,
        replication: &StandbyGroup,
        id: ClusterId,
        sizes: &BTreeMap<TableId, TableSize>,
        time: u64,
    ) -> pb::SiteRow {
        let generation = replication.role.generation();
        let now = Millis::now();
        let site = replication.membership.sites.get(&id).cloned().unwrap_or_default();
        let is_self = id == replication.role.cluster();
        let is_primary = id == generation.primary;
        let mut row = pb::SiteRow {
            nameservers: site.addresses(),
            alias: site.alias,
            cluster: site.name,
            is_self,
            is_primary,
            clock_skew_ms: self.clock_skew_ms(state, id),
            ..Default::default()
        };

        if let Some(peer) = self.peers.get(&id) {
            row.connected = peer.is_connected(now);
            row.follows = peer.generation() == Some(generation);
            row.age_ms = u64::try_from(peer.age(now).as_millis()).unwrap_or(u64::MAX);
            let unreachable = || peer.error.clone().unwrap_or_else(|| "no answer".to_owned());
            row.problem = if row.connected { peer.site.problem.clone() } else { unreachable() };
        }

        if replication.is_standby() {
            let own_streams: BTreeSet<StreamId> =
                state.replicated_tables().map(|(stream, _)| stream).collect();
            row.has_more_tables = self
                .reported_progress(replication, id)
                .keys()
                .any(|stream| !own_streams.contains(stream));
        }
        if is_self {
            row.connected = true;
            row.follows = true;
        }

        // A standby lists its own tables, and a primary those of each standby.
        if is_self && !is_primary {
            self.add_own_tables(state, replication, time, &mut row);
        } else if !is_primary && !replication.is_standby() {
            let size = |table: &Table| sizes.get(&table.tid).copied().unwrap_or_default();
            let tables = state.replicated_tables().map(|(id, table)| (id, table, size(table)));
            add_tables(&mut row, tables, &self.reported_progress(replication, id), time);
            if row.problem.is_empty() && self.index_before_rollback(state, replication).is_some() {
                row.problem = "the primary's metadata is older than the standby's".to_owned();
            }
        }
        row
    }

    /// Adds this standby's tables and its problem to its own row.
    fn add_own_tables(
        &self,
        state: &State,
        replication: &StandbyGroup,
        time: u64,
        row: &mut pb::SiteRow,
    ) {
        let mut site = Site::default();
        self.describe_standby(state, replication, &mut site);
        let progress = site.tables.iter().map(|table| (StreamId(table.stream), table)).collect();

        // The catalog also has the tables that this standby has not created yet.
        let mut tables: BTreeMap<_, _> = state.replicated_tables().collect();
        if let Some((catalog, _)) = self.standby.catalog(replication.role.generation()) {
            tables.extend(catalog.tables.iter().map(|(id, table)| (*id, table)));
        }
        let visible = tables.iter().filter(|(_, table)| table.hidden.is_none());
        let streams =
            visible.map(|(id, table)| ((table.db.as_str(), table.name.as_str()), *id)).collect();

        let tables = tables.into_iter().map(|(id, table)| (id, table, TableSize::default()));
        add_tables(row, tables, &progress, time);
        self.add_standbys_ahead(replication, &streams, row);
        row.problem = site.problem;
    }
}

fn table_row(
    db: &str,
    name: &str,
    progress: &TableProgress,
    missing_bytes: u64,
) -> pb::SiteTableRow {
    pb::SiteTableRow {
        db: db.to_owned(),
        name: name.to_owned(),
        complete_until: progress.complete_until,
        lag_bytes: progress.lag_bytes.max(missing_bytes),
        problem: progress.problem.clone(),
        diverged: progress.diverged,
        commits: progress.commits.clone(),
        ahead: Vec::new(),
    }
}

/// Relates a standby's progress to the primary's table, which may have another number of partitions.
fn with_missing_partitions(reported: &TableProgress, table: &Table, time: u64) -> TableProgress {
    let count = reported.commits.len();
    let commits = inherited_commits(table.partitioning(), &reported.commits);
    let entries = commits.iter().skip(count).copied().fold(reported.entries, u64::saturating_add);
    let mut progress = TableProgress { commits, entries, ..reported.clone() };

    if progress.problem.is_empty() {
        let lag_ms =
            (progress.complete_until != 0).then(|| time.saturating_sub(progress.complete_until));
        progress.problem = splits::describe_lag(table, count, lag_ms).unwrap_or_default();
    }
    progress
}

/// Adds the visible tables and their total lag to a standby's row.
fn add_tables<'a>(
    row: &mut pb::SiteRow,
    tables: impl Iterator<Item = (StreamId, &'a Table, TableSize)>,
    progress: &BTreeMap<StreamId, &TableProgress>,
    time: u64,
) {
    let unknown = TableProgress::default();
    for (stream, table, size) in tables.filter(|(_, table, _)| table.hidden.is_none()) {
        let progress = progress.get(&stream).copied().unwrap_or(&unknown);
        if progress.held.is_some() {
            continue;
        }

        let progress = &with_missing_partitions(progress, table, time);

        // The standby's own estimate stops growing while it cannot reach the primary, so the backlog is also estimated
        // from the number of missing entries. Without a watermark, the entire table counts as missing.
        let recent = u64::from(progress.entry_bytes);
        let average = size.bytes / size.entries.max(1);
        let is_current = time.saturating_sub(progress.complete_until) < ENTRY_SIZE_MAX_AGE_MS;
        let entry_bytes = if is_current && recent != 0 { recent } else { recent.max(average) };
        let missing_bytes = match progress.complete_until {
            0 => size.bytes,
            _ => size.entries.saturating_sub(progress.entries).saturating_mul(entry_bytes),
        };
        row.tables.push(table_row(&table.db, &table.name, progress, missing_bytes));
    }

    // The primary may lack a held table, or know it by another name.
    for progress in progress.values() {
        row.tables.extend(
            progress.held.iter().map(|table| table_row(&table.db, &table.name, progress, 0)),
        );
    }

    row.tables.sort_by(|a, b| (&a.db, &a.name).cmp(&(&b.db, &b.name)));
    row.lag_bytes = row.tables.iter().map(|table| table.lag_bytes).fold(0, u64::saturating_add);
    let oldest = row.tables.iter().map(|table| table.complete_until).min().unwrap_or(time);
    row.lag_ms = (oldest != 0).then(|| time.saturating_sub(oldest));
}
