//! Reports a drill or a rolling restart that is running, or that has ended without undoing its changes.

use stela_types::drill::DrillRecord;

use super::{Facts, Findings, Level, list_names, quoted};
use crate::upgrades::unfinished_upgrades;

pub(super) fn check(facts: &Facts, findings: &mut Findings) {
    match facts.drill.as_ref().filter(|record| !record.is_closed()) {
        Some(record) => check_record(facts, record, findings),
        None => check_upgrades(facts, findings),
    }
}

/// A restart has no record if it is manual, or if the format level is too low for one.
fn check_upgrades(facts: &Facts, findings: &mut Findings) {
    let unfinished = unfinished_upgrades(&facts.jobs);
    let running = facts.tablets.iter().filter(|tablet| tablet.healthy && !tablet.leaving);
    for tablet in running.filter(|tablet| unfinished.contains(tablet.endpoint.as_str())) {
        findings
            .add(
                "upgrade-unfinished",
                Level::Note,
                format!("tablet {} has had a pre-upgrade, but no post-upgrade", tablet.endpoint),
                "It may lead no partitions, and temporary replicas may remain.",
                "once it has been restarted, or need not be, return its leaders",
            )
            .suggest(facts.command(&format!(
                "ops post-upgrade --endpoints {} --wait",
                quoted(&tablet.endpoint)
            )));
    }
}

fn check_record(facts: &Facts, record: &DrillRecord, findings: &mut Findings) {
    if record.is_running(facts.now_secs * 1000) {
        findings.add(
            "drill",
            Level::Note,
            format!("{} is running", record.title()),
            "It stops servers on purpose, and starts them again.",
            "wait until it has ended",
        );
        return;
    }

    let changes = record.changes.describe();
    let title = match changes[..] {
        [] => format!("{} has ended without a result", record.title()),
        _ => format!("{} has left changes behind: {}", record.title(), list_names(&changes)),
    };
    findings
        .add(
            "drill",
            Level::Warning,
            title,
            "No other drill can run until this one is cleaned up.",
            "undo them; if a server is stopped, start it first, or give the command a --hook",
        )
        .suggest(facts.command("drill cleanup"));
}
