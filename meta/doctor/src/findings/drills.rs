//! Reports a drill or a rolling restart that is running, or that has ended without undoing its changes.

use super::{Facts, Findings, Level, list_names};

pub(super) fn check(facts: &Facts, findings: &mut Findings) {
    let Some(record) = facts.drill.as_ref().filter(|record| !record.is_closed()) else { return };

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
            "start the servers that are stopped, or add the --hook that starts them to this command",
        )
        .suggest(facts.command("drill cleanup"));
}
