//! The metrics of a nameserver.
//!
//! Every nameserver reports metrics from its local copy of the metadata, which may lag. Alerts should therefore use the
//! leader's.

use std::collections::BTreeMap;

use stela_common::clock::wall_ms;
use stela_common::guard::{Caller, may_read};
use stela_common::metrics::{Labels, MetricsText};
use stela_doctor::standbys::is_backlog_known;
use stela_meta_state::op::OpStatus;
use stela_meta_state::placement::table_survival;
use stela_meta_state::state::State;
use stela_proto::nameserver::{ShowReplicationReply, SiteRow};

use crate::console::{DegradedWrites, PartitionHealth};
use crate::control::backups;
use crate::raft::node::RaftNode;
use crate::service::NameserverService;

impl RaftNode {
    /// Writes all nameserver metrics to `text`.
    pub fn metrics(&self, text: &mut MetricsText) {
        text.add_server_metrics("nameserver", self.guard());
        self.raft_metrics(text);
        self.store().read(|state| write_metadata_metrics(state, text));
    }
}

impl NameserverService {
    /// Writes the metrics about fault tolerance and quotas, for the databases that the caller may read.
    pub(crate) fn placement_metrics(&self, caller: Option<&Caller>, text: &mut MetricsText) {
        let is_controller = self.control().active().borrow().is_some();
        if is_controller {
            let survival = self.quorum_survival(&self.group().member_statuses());
            let help = "The loss that the nameservers' quorum survives: 0 nothing, 1 any nameserver, 2 any host, 3 any zone.";
            text.gauge("stela_quorum_survival", help, f64::from(survival as u8));
            write_replication_metrics(&self.control().replication_status(), text);
        }

        self.control().read_state(|volatile, state| {
            let tables = table_survival(state, volatile.observed()).into_iter();
            let tables = tables.filter_map(|(tid, survival)| {
                let table = state.tables.get(&tid).filter(|table| may_read(caller, &table.db))?;
                Some(([("db", table.db.as_str()), ("table", table.name.as_str())], survival))
            });
            let tables: Vec<_> = tables.collect();
            let help = "The loss that a table survives right now: 0 nothing, 1 any tablet, 2 any host, 3 any zone.";
            let values = tables.iter().map(|(labels, survival)| (&labels[..], f64::from(*survival as u8)));
            text.gauges("stela_table_survival", help, values);

            let stored = volatile.observed().stored_bytes(state);
            let quotas = state.quotas().filter(|(db, _)| is_controller && may_read(caller, db));
            let quotas: Vec<_> = quotas.map(|(db, quota)| ([("db", db)], quota, stored[db])).collect();
            let help = "The size of the rows of a database with a quota, not counting replicas.";
            let values = quotas.iter().map(|(labels, _, stored)| (&labels[..], *stored as f64));
            text.gauges("stela_database_stored_bytes", help, values);

            let limited = quotas.iter().filter(|(_, quota, _)| quota.max_bytes != 0);
            let values = limited.map(|(labels, quota, _)| (&labels[..], quota.max_bytes as f64));
            text.gauges("stela_database_quota_bytes", "The storage quota of a database.", values);
        });
    }
}

/// Writes the state of replication between clusters. The lag is reported by the primary and by the standby itself.
fn write_replication_metrics(status: &ShowReplicationReply, text: &mut MetricsText) {
    let help = "The role in replication between clusters: 0 none, 1 primary, 2 primary during a switchover, 3 standby.";
    text.gauge("stela_replication_role", help, f64::from(status.mode));

    let help = "1 while this cluster is in contact with another cluster of its group.";
    let others: Vec<&SiteRow> = status.clusters.iter().filter(|row| !row.is_self).collect();
    write_site_gauges(text, "stela_replication_connected", help, &others, |row| {
        as_gauge(row.connected)
    });

    let has_lag = |row: &&SiteRow| status.standbys().any(|standby| standby.alias == row.alias);
    let standbys: Vec<&SiteRow> = status.clusters.iter().filter(has_lag).collect();
    let help = "The age of the oldest write that a standby may lack; +Inf while it has no complete copy of a table.";
    write_site_gauges(text, "stela_replication_lag_seconds", help, &standbys, |row| {
        row.lag_ms.map_or(f64::INFINITY, |ms| ms as f64 / 1000.0)
    });

    let help = "The tables that a standby has stopped following, because it has rows that the primary lacks.";
    write_site_gauges(text, "stela_replication_diverged_tables", help, &standbys, |row| {
        row.diverged_tables().count() as f64
    });

    let help =
        "The estimated size of the data that a standby lacks; NaN on a standby that is cut off.";
    write_site_gauges(text, "stela_replication_lag_bytes", help, &standbys, |row| {
        if is_backlog_known(status, row) { row.lag_bytes as f64 } else { f64::NAN }
    });
}

/// Writes one gauge for each of these clusters, labelled with its alias.
fn write_site_gauges(
    text: &mut MetricsText,
    name: &str,
    help: &str,
    sites: &[&SiteRow],
    value_of: impl Fn(&SiteRow) -> f64,
) {
    let rows: Vec<_> =
        sites.iter().map(|row| ([("site", row.alias.as_str())], value_of(row))).collect();
    text.gauges(name, help, rows.iter().map(|(labels, value)| (&labels[..], *value)));
}

fn write_labelled_gauges(
    text: &mut MetricsText,
    name: &str,
    help: &str,
    label: &str,
    values: &BTreeMap<&'static str, u64>,
) {
    let labels: Vec<_> = values.iter().map(|(value, count)| ([(label, *value)], *count)).collect();
    let values = labels.iter().map(|(labels, count)| (&labels[..] as Labels<'_>, *count as f64));
    text.gauges(name, help, values);
}

/// Writes the metrics that depend only on the metadata.
fn write_metadata_metrics(state: &State, text: &mut MetricsText) {
    write_tablet_counts(state, text);
    write_partition_counts(state, text);
    write_operation_counts(state, text);
    write_cluster_metrics(state, text);
    write_backup_metrics(state, text);
}

/// Writes the numbers of online and offline tablets, without those that are leaving.
fn write_tablet_counts(state: &State, text: &mut MetricsText) {
    let mut tablets = BTreeMap::from([("online", 0), ("offline", 0)]);
    for tablet in state.tablets.values().filter(|tablet| !tablet.leaving) {
        *tablets.entry(if tablet.healthy { "online" } else { "offline" }).or_default() += 1;
    }

    write_labelled_gauges(
        text,
        "stela_tablets",
        "The tablets of the cluster, by state.",
        "state",
        &tablets,
    );
}

/// Writes the number of partitions in each state of health, without those of hidden tables.
fn write_partition_counts(state: &State, text: &mut MetricsText) {
    // The metadata does not record whether a leader has started serving.
    let health_states = [
        PartitionHealth::FullyReplicated,
        PartitionHealth::UnderReplicated,
        PartitionHealth::Leaderless,
    ];
    let mut partitions = BTreeMap::from(health_states.map(|health| (health.name(), 0)));
    for (key, partition) in &state.partitions {
        if state.tables.get(&key.tid).is_some_and(|table| table.hidden.is_none()) {
            let health = PartitionHealth::from_metadata(state, partition);
            *partitions.entry(health.name()).or_default() += 1;
        }
    }

    let help = "The partitions of the cluster, by state.";
    write_labelled_gauges(text, "stela_partitions", help, "state", &partitions);
}

/// Writes the numbers of unfinished and failed operations.
fn write_operation_counts(state: &State, text: &mut MetricsText) {
    let mut ops = BTreeMap::from([("waiting", 0), ("running", 0), ("failed", 0)]);
    for op in state.ops.values() {
        let name = match op.status {
            OpStatus::Inited => "waiting",
            OpStatus::Doing => "running",
            OpStatus::Failed => "failed",
            OpStatus::Done | OpStatus::Canceled => continue,
        };
        *ops.entry(name).or_default() += 1;
    }

    write_labelled_gauges(
        text,
        "stela_operations",
        "The recorded operations, by status.",
        "status",
        &ops,
    );
}

fn as_gauge(is_set: bool) -> f64 {
    f64::from(u8::from(is_set))
}

/// Writes the cluster's settings and the counts that show a risk to writes.
fn write_cluster_metrics(state: &State, text: &mut MetricsText) {
    let access = state.access();
    let writes = DegradedWrites::count(state);
    for (name, help, value) in [
        (
            "partitions_on_single_disk",
            "The partitions with several replicas that acknowledge writes which only their leader has.",
            writes.on_single_disk as f64,
        ),
        (
            "partitions_rejecting_writes",
            "The partitions with a leader whose in-sync set is below min_insync or min_insync_zones.",
            writes.rejected as f64,
        ),
        (
            "tables",
            "The tables of the cluster.",
            state.tables.values().filter(|table| table.hidden.is_none()).count() as f64,
        ),
        (
            "auto_failover",
            "1 while automatic failover is enabled.",
            as_gauge(state.auto_failover()),
        ),
        ("format_level", "The active format level.", f64::from(state.level.0)),
        ("login_required", "1 while authentication is required.", as_gauge(access.on)),
        ("tls_required", "1 while connections must be encrypted.", as_gauge(access.tls)),
    ] {
        text.gauge(&format!("stela_{name}"), help, value);
    }

    let in_partitions: u64 = state.partitions.values().map(|partition| partition.uncleans).sum();
    let unclean = in_partitions + state.counters.uncleans;
    let help = "Elections of a leader that may have lacked acknowledged writes.";
    text.counter("stela_unclean_elections_total", help, unclean as f64);
}

/// Writes the ages and the schedule of the backups.
fn write_backup_metrics(state: &State, text: &mut MetricsText) {
    if let Some(scheduled_age) = backups::age(state, wall_ms()) {
        let help = "The age of the last scheduled backup that succeeded; before the first one, of the schedule.";
        text.gauge("stela_backup_age_seconds", help, scheduled_age as f64);
    }

    let now = wall_ms();
    let age = |time: u64| now.saturating_sub(time) as f64 / 1000.0;
    let backup = backups::last_backup(state);
    if let Some(newest) = backups::newest_ms(state) {
        let help = "The age of the last backup of the whole cluster, whoever made it.";
        text.gauge("stela_backup_newest_age_seconds", help, age(newest));
    }
    if let Some(backup) = backup {
        let help = "1 if the newest backup is known not to be on a server's disk.";
        text.gauge("stela_backup_elsewhere", help, as_gauge(backup.elsewhere));
        let help = "The longest time before the newest backup to which a table cannot be restored, despite --log.";
        text.gauge("stela_backup_gap_seconds", help, backup.gap_ms as f64 / 1000.0);
    }

    if let Some(verified) = backups::last_verified(state) {
        let help = "The age of the last backup that passed a test restore.";
        text.gauge("stela_backup_proven_age_seconds", help, age(verified.time));
    }

    let interval_s = backups::schedule(state).map_or(0, |schedule| schedule.every_s);
    let help = "The interval between scheduled backups, or 0 without a schedule.";
    text.gauge("stela_backup_interval_seconds", help, interval_s as f64);
}
