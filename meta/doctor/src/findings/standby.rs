//! Checks of the replication between a primary cluster and its standbys.

use stela_proto::common::ReplicationMode;
use stela_proto::nameserver::SiteRow;
use stela_types::units::age;
use stela_types::units::size;

use super::{Facts, Findings, Level, Suspects};
use crate::names::table_name;
use crate::standbys::is_backlog_known;
use crate::standbys::{describe_skew, first_problem};

/// A standby that lags at least this much is a warning. A smaller lag is a note.
const LAG_WARNING_MS: u64 = stela_standby::LAG_WARNING.as_millis() as u64;

/// Reports the role of a standby, a running switchover, unreachable clusters, and the lag of each standby.
pub(super) fn check(facts: &Facts, findings: &mut Findings) {
    if let Some(primary) = &facts.standby_of {
        findings
            .add(
                "standby",
                Level::Note,
                format!("this cluster is a standby of {primary}"),
                "Its replicated tables are read-only, and may lag.",
                "send writes to the primary",
            )
            .suggest(facts.command("replication status"));
    }

    let status = &facts.replication;
    if let Some(read_only) = &status.read_only {
        findings
            .add(
                "standby",
                Level::Note,
                format!("this cluster is a removed standby of {}", read_only.former_primary),
                "The tables that it had replicated are read-only, and no longer change.",
                "open it if it is meant to accept writes",
            )
            .suggest(facts.command("replication open"));
    }

    if status.mode() == ReplicationMode::Draining {
        let title = format!("a switchover to {} is running", status.successor);
        let impact = "Writes to replicated tables are paused.";
        let finding = findings.add(
            "switchover-running",
            Level::Warning,
            title,
            impact,
            "wait up to 15 s, or abort it",
        );
        finding.suggest(facts.command("replication switchover --abort"));
    }

    for row in status.clusters.iter().filter(|row| !row.connected) {
        report_unreachable(facts, row, findings);
    }
    for row in status.standbys() {
        report_lag(facts, row, findings);
    }

    for title in status.clusters.iter().filter_map(describe_skew) {
        let impact = "The staleness that clients compute is off by as much, and a switchover shifts the expiry of rows.";
        findings.add(
            "clock",
            Level::Warning,
            title,
            impact,
            "synchronize the clocks of all clusters with NTP",
        );
    }
}

fn report_unreachable(facts: &Facts, row: &SiteRow, findings: &mut Findings) {
    let (role, impact, remedy) = if row.is_primary {
        (
            "primary",
            "This standby receives no writes.",
            "restore the primary or the network, or fail over if the primary is lost",
        )
    } else {
        (
            "standby",
            "It cannot take over in a switchover.",
            "restore the standby or the network, or remove the standby",
        )
    };

    let title = format!(
        "the {role} {} has been unreachable for {}: {}",
        row.alias,
        age(row.age_ms),
        row.problem
    );
    findings
        .add("site-unreachable", Level::Warning, title, impact, remedy)
        .about(&row.alias)
        .suggest(facts.command("replication status"));
}

fn report_lag(facts: &Facts, row: &SiteRow, findings: &mut Findings) {
    let is_known = is_backlog_known(&facts.replication, row);
    let bytes = if is_known { size(row.lag_bytes) } else { "an unknown amount of data".into() };
    let title = match row.lag_ms {
        Some(lag_ms) => format!("the standby {} lags by {} and {bytes}", row.alias, age(lag_ms)),
        None => {
            let about = if is_known { "about " } else { "" };
            let uncopied = row.tables.iter().filter(|table| table.complete_until == 0);
            let names: Vec<String> =
                uncopied.map(|table| table_name(&table.db, &table.name)).collect();
            format!(
                "the standby {} lacks {about}{bytes}, and has no complete copy of {}",
                row.alias,
                super::list_names(&names)
            )
        }
    };

    let (level, remedy) = match first_problem(row) {
        _ if row.lag_ms.is_some_and(|lag_ms| lag_ms < LAG_WARNING_MS) => {
            (Level::Note, format!("this becomes a warning at {}", age(LAG_WARNING_MS)))
        }
        problem if problem.is_empty() => (
            Level::Warning,
            "wait for the copy; if the lag grows, check the network and --standby-transfer-mb-s"
                .to_owned(),
        ),
        problem => (Level::Warning, format!("remove the cause: {problem}")),
    };

    let finding = findings.add(
        "standby-lag",
        level,
        title,
        "A failover would lose the writes that the standby lacks.",
        remedy,
    );
    let clusters = facts.standby_of.iter().chain([&row.alias]).cloned().collect();
    finding.about(&row.alias).suspecting(Suspects::from([clusters]));
    finding.suggest(facts.command("replication status --tables"));
}

#[cfg(test)]
mod tests {
    use stela_proto::nameserver::ShowReplicationReply;

    use super::*;

    #[test]
    fn lag_is_a_note_until_it_is_large_or_unknown() {
        let levels = |connected, lag_ms| {
            let clusters = vec![SiteRow { connected, lag_ms, ..SiteRow::default() }];
            let replication = ShowReplicationReply {
                mode: ReplicationMode::Primary.into(),
                clusters,
                ..Default::default()
            };
            let mut findings = Findings::default();
            check(&Facts { replication, ..Facts::default() }, &mut findings);
            findings.0.iter().map(|finding| (finding.row, finding.level)).collect::<Vec<_>>()
        };

        let [note, warning] = [Level::Note, Level::Warning].map(|level| ("standby-lag", level));
        assert_eq!(levels(true, Some(LAG_WARNING_MS - 1)), [note]);
        assert_eq!(levels(true, Some(LAG_WARNING_MS)), [warning]);
        assert_eq!(levels(true, None), [warning]);
        assert_eq!(levels(false, Some(5000)), [("site-unreachable", Level::Warning), note]);
    }

    #[test]
    fn running_switchover_is_a_warning() {
        let replication =
            ShowReplicationReply { mode: ReplicationMode::Draining.into(), ..Default::default() };
        let mut findings = Findings::default();
        check(&Facts { replication, ..Facts::default() }, &mut findings);
        let rows: Vec<_> = findings.0.iter().map(|finding| (finding.row, finding.level)).collect();
        assert_eq!(rows, [("switchover-running", Level::Warning)]);
    }
}
