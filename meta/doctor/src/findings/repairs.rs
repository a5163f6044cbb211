//! Finds rows that only another cluster has, and prints the repairs that bring them back.

use std::collections::{BTreeMap, BTreeSet};

use stela_proto::nameserver::{RepairRow, SiteRow, SiteTableRow, TableRow};

use super::{Facts, Findings, Level};
use crate::names::table_name;
use crate::quoting::quoted;
use crate::standbys::{best_standby, repair_arguments};

/// Reports leaderless partitions that a standby has, diverged tables, and running repairs.
pub(super) fn check(facts: &Facts, findings: &mut Findings) {
    let status = &facts.replication;
    for table in &facts.tables {
        report_lost_partitions(facts, table, findings);
    }
    for repair in &status.repairs {
        report_repair(facts, repair, findings);
    }

    let Some(primary) = status.clusters.iter().find(|row| row.is_primary) else { return };
    let is_undecided = |table: &&SiteTableRow| {
        !status.repairs.iter().any(|repair| repair.db == table.db && repair.name == table.name)
    };
    for standby in status.standbys() {
        for table in standby.diverged_tables().filter(is_undecided) {
            report_divergence(primary, standby, table, findings);
        }
    }
}

fn report_lost_partitions(facts: &Facts, row: &TableRow, findings: &mut Findings) {
    let Some(table) = &row.table else { return };

    // A standby counts if it has more entries than any reachable replica, or if it cannot be asked.
    let mut by_standby: BTreeMap<&str, BTreeSet<u32>> = BTreeMap::new();
    for partition in
        row.partitions.iter().filter(|partition| !partition.serving && !partition.waits.is_empty())
    {
        let reachable = partition.replicas.iter().filter(|replica| replica.known);
        let own_entries = reachable.map(|replica| replica.offset).max().unwrap_or(0);
        let best = best_standby(&facts.replication, &table.db, &table.name, partition.pid);
        if let Some((standby, _)) =
            best.filter(|(standby, entries)| *entries > own_entries || !standby.connected)
        {
            by_standby.entry(&standby.alias).or_default().insert(partition.pid);
        }
    }

    for (alias, pids) in by_standby {
        let pids = pids.iter().map(u32::to_string).collect::<Vec<_>>().join(",");
        let finding = findings.add(
            "standby-has-rows",
            Level::Bad,
            format!("the standby {alias} may have the last copy of {} {pids}", table_name(&table.db, &table.name)),
            "No running replica in this cluster is known to have these rows.",
            "if the disks are lost, start their tablets with empty directories, and copy the rows back",
        );
        let arguments = repair_arguments(&table.db, &table.name, alias);
        finding.suggest(facts.command(&format!("{arguments} --partition {pids}")));
    }
}

fn report_divergence(
    primary: &SiteRow,
    standby: &SiteRow,
    table: &SiteTableRow,
    findings: &mut Findings,
) {
    let finding = findings.add(
        "standby-diverged",
        Level::Bad,
        format!("the standby {} has stopped following {}: {}", standby.alias, table_name(&table.db, &table.name), table.problem),
        "The standby may have the last copy of some rows, and receives no new writes to the table.",
        "run one of these: the first keeps the standby's version, the second the primary's; replaced rows move to lost+found",
    );
    finding.about(&standby.alias);

    // Only the operator can decide which version to keep, so both directions are offered.
    for (source, target) in [(standby, primary), (primary, standby)] {
        let arguments = repair_arguments(&table.db, &table.name, &source.alias);
        finding.suggest(format!(
            "stela {arguments} --nameservers {}",
            quoted(&target.nameservers.join(","))
        ));
    }
}

fn report_repair(facts: &Facts, repair: &RepairRow, findings: &mut Findings) {
    let table = table_name(&repair.db, &repair.name);
    let (level, remedy) = match repair.problem.as_str() {
        "" => (Level::Warning, "wait for the copy, or cancel it".to_owned()),
        problem => (Level::Bad, format!("cancel the repair, or remove the cause: {problem}")),
    };

    let finding = findings.add(
        "repair-running",
        level,
        format!(
            "{} partitions of {table} are being repaired from {}",
            repair.partitions.len(),
            repair.from
        ),
        "They accept no writes until they are copied.",
        remedy,
    );
    finding
        .suggest(facts.command(&format!("replication repair --table {} --cancel", quoted(&table))));
}

#[cfg(test)]
mod tests {
    use stela_proto::nameserver::ShowReplicationReply;

    use super::*;

    #[test]
    fn running_repair_replaces_the_divergence_and_is_bad_only_while_it_is_stuck() {
        let findings = |problem: Option<&str>| {
            let tables = vec![SiteTableRow { diverged: true, ..SiteTableRow::default() }];
            let primary = SiteRow { is_primary: true, is_self: true, ..SiteRow::default() };
            let clusters = vec![primary, SiteRow { tables, ..SiteRow::default() }];
            let repairs = Vec::from_iter(
                problem
                    .map(|problem| RepairRow { problem: problem.into(), ..RepairRow::default() }),
            );
            let replication = ShowReplicationReply { clusters, repairs, ..Default::default() };

            let mut findings = Findings::default();
            check(&Facts { replication, ..Facts::default() }, &mut findings);
            findings.0.iter().map(|finding| (finding.row, finding.level)).collect::<Vec<_>>()
        };

        assert_eq!(findings(None), [("standby-diverged", Level::Bad)]);
        assert_eq!(findings(Some("")), [("repair-running", Level::Warning)]);
        assert_eq!(findings(Some("no answer")), [("repair-running", Level::Bad)]);
    }
}
