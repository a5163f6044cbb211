//! Cluster-wide checks: settings, backups, operations, and entries in lost+found.

use stela_proto::nameserver::OpRow;

use super::{Facts, Findings, Level, SECS_PER_DAY, duration};

/// How long a test restore counts as recent.
const MAX_TEST_RESTORE_AGE_SECS: f64 = 30.0 * SECS_PER_DAY;

/// Aggregates a metric over all servers. The nameservers share the same metadata, but one may lag.
struct ClusterMetrics<'a>(&'a Facts);

impl ClusterMetrics<'_> {
    fn all(&self, name: &str) -> impl Iterator<Item = f64> {
        let metrics = self.0.servers.values().filter_map(|metrics| metrics.as_ref().ok());
        metrics.filter_map(move |metrics| metrics.get(name))
    }

    fn max_value(&self, name: &str) -> Option<f64> {
        self.all(name).reduce(f64::max)
    }

    fn min_value(&self, name: &str) -> Option<f64> {
        self.all(name).reduce(f64::min)
    }
}

pub(super) fn cluster(facts: &Facts, findings: &mut Findings) {
    let metrics = ClusterMetrics(facts);
    if !facts.level_waits.is_empty() {
        findings
            .add(
                "level-held",
                Level::Note,
                format!("the format level is not raised: {}", facts.level_waits),
                "Newer features wait until every server supports them. Until then there may be no backups, no changes of users, and no undrop: a dropped table is gone.",
                "check which server blocks it, or whether it is held",
            )
            .suggest(facts.command("cluster level"));
    }

    if metrics.max_value("stela_auto_failover") == Some(0.0) {
        findings
            .add(
                "auto-failover-off",
                Level::Warning,
                "auto_failover is off".into(),
                "If a tablet fails, its partitions stay without a leader until an operator intervenes.",
                "turn it on when the manual work is done",
            )
            .suggest(facts.ns_command("confset auto_failover true"));
    }

    backups(facts, &metrics, findings);
    failures(facts, findings);
    check_lost_files(facts, findings);

    if metrics.max_value("stela_login_required") == Some(0.0) {
        findings.add(
            "no-login",
            Level::Note,
            "authentication is disabled".into(),
            "Anyone who can reach a server can read and change everything.",
            "docs/operate/security.md",
        );
    }
}

/// Reports failed operations that have not been retried successfully.
fn failures(facts: &Facts, findings: &mut Findings) {
    let same = |a: &OpRow, b: &OpRow| {
        (&a.r#type, &a.db, &a.name, a.pid) == (&b.r#type, &b.db, &b.name, b.pid)
    };
    let was_retried = |failed: &&OpRow| {
        facts.ops.iter().any(|op| op.id > failed.id && op.status == "kDone" && same(op, failed))
    };
    let failed = facts.ops.iter().filter(|op| op.status == "kFailed");
    let failed: Vec<&OpRow> = failed.filter(|op| !was_retried(op)).collect();
    let Some(last) = failed.last() else { return };

    let finding = findings.add(
        "failed-operations",
        Level::Note,
        format!(
            "failed operations: {}, the last one: {} ({})",
            failed.len(),
            last.r#type,
            last.why
        ),
        "None of them was retried successfully.",
        "retry those that are still needed (showopstatus lists them), then remove them from the list",
    );
    finding.suggest(facts.ns_command("showopstatus"));
    finding.suggest(facts.ns_command("deleteop failed"));
}

/// Reports entries that replicas saved to lost+found before truncating them.
fn check_lost_files(facts: &Facts, findings: &mut Findings) {
    let files = facts.servers.iter().filter_map(|(endpoint, metrics)| {
        let files =
            metrics.as_ref().ok()?.get("stela_tablet_lost_files").filter(|count| *count > 0.0)?;
        Some(format!("{files} at {endpoint}"))
    });
    let files: Vec<String> = files.collect();
    if files.is_empty() {
        return;
    }

    // The severity depends on whether the entries may have been acknowledged.
    let was_unclean = facts.ops.iter().any(|op| op.why.starts_with("unclean"));
    let has_failed_over =
        facts.replication.generation.is_some_and(|generation| generation.failovers > 0);
    let (level, impact) = if was_unclean {
        (
            Level::Warning,
            "An unclean election chose a leader that lacked them. They may include acknowledged rows.",
        )
    } else if has_failed_over {
        (
            Level::Warning,
            "They may include rows that this cluster acknowledged before another one took over in a failover.",
        )
    } else if facts.replication.clusters.len() > 1 {
        // A finished repair leaves no record, so any cluster of a replication group may have had one.
        (
            Level::Warning,
            "They may include acknowledged rows, if a repair overwrote their table with the copy of another cluster.",
        )
    } else {
        (
            Level::Note,
            "They were never acknowledged, unless their table has ack=leader or sync=interval, or was overwritten with the copy of another cluster.",
        )
    };

    findings
        .add(
            "lost-found",
            level,
            format!("files with entries in lost+found: {}", super::list_names(&files)),
            impact,
            "inspect them, reinsert or export the rows you need (stela lost insert, stela lost export), and only then remove the files (stela lost remove)",
        )
        .suggest(facts.command("lost list"));
}

/// Checks that a recent, tested backup exists on separate storage.
fn backups(facts: &Facts, metrics: &ClusterMetrics<'_>, findings: &mut Findings) {
    let newest = metrics.min_value("stela_backup_newest_age_seconds");
    let interval = metrics.max_value("stela_backup_interval_seconds");

    if let Some(gap) = metrics.max_value("stela_backup_gap_seconds").filter(|gap| *gap > 0.0) {
        findings
            .add(
                "backup-gap",
                Level::Warning,
                format!("the newest backup follows a gap of {} in the log", duration(gap)),
                "Some tables cannot be restored to a time between the last two backups.",
                "unless --full or a failure explains it, back up more often or raise --log-keep-mb",
            )
            .suggest(facts.command("backup list --from LOCATION"));
    }

    // An interval of 0 means that there is no schedule. A backup counts as late only after two intervals.
    match (interval, metrics.min_value("stela_backup_age_seconds")) {
        (Some(every), Some(age)) if every > 0.0 && age > 2.0 * every => {
            findings
                .add(
                    "backup-late",
                    Level::Warning,
                    format!("the last backup is {} old", duration(age)),
                    "The schedule requires more frequent backups.",
                    "check why the last one failed or, on a standby, why replication lags",
                )
                .suggest(facts.command("backup schedule"));
            return;
        }
        // Versions before format level 3 do not report which backups exist.
        (Some(_), _)
            if metrics.max_value("stela_format_level") >= Some(3.0) && !facts.tables.is_empty() =>
        {
            check_newest_backup(facts, metrics, newest, findings);
        }
        (Some(0.0), _) => {
            findings.add(
                "no-backup",
                Level::Note,
                "no backups are scheduled".into(),
                "An accidental delete cannot be undone.",
                "stela backup schedule --help",
            );
        }
        _ => {}
    }

    let test_restore_age = metrics.min_value("stela_backup_proven_age_seconds");
    if newest.is_some() && test_restore_age.is_none_or(|age| age > MAX_TEST_RESTORE_AGE_SECS) {
        findings
            .add(
                "backup-unproven",
                Level::Note,
                "no backup of the last 30 days was restored for a test".into(),
                "The backups may be incomplete.",
                "stela backup verify --restore",
            )
            .suggest(facts.command("backup verify --restore --from LOCATION"));
    }
}

/// Reports a newest backup that is missing, old, or on the servers' own disks.
fn check_newest_backup(
    facts: &Facts,
    metrics: &ClusterMetrics<'_>,
    age_secs: Option<f64>,
    findings: &mut Findings,
) {
    let remedy = "create a backup and schedule regular ones: stela backup schedule --help";
    let finding = match age_secs {
        None => findings.add(
            "no-backup",
            Level::Warning,
            "there is no backup of the cluster".into(),
            "Data cannot be recovered after an accidental delete or the loss of all machines.",
            remedy,
        ),
        Some(age) if age > SECS_PER_DAY => findings.add(
            "no-backup",
            Level::Warning,
            format!("the newest backup of the cluster is {} old", duration(age)),
            "Later writes are not backed up.",
            remedy,
        ),
        Some(_) if metrics.max_value("stela_backup_elsewhere") == Some(0.0) => findings.add(
            "backup-here",
            Level::Warning,
            "the newest backup is on a disk of the servers".into(),
            "It would be lost together with them.",
            "save to a bucket, or to a directory of another machine: docs/operate/backup.md",
        ),
        Some(_) => return,
    };

    finding.suggest(facts.command("backup create --to LOCATION"));
}
