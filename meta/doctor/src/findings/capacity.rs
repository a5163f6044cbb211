//! Checks of the tablets' space and disks as the nameserver sees them, of running moves, and of quotas.

use stela_proto::nameserver::{Move, TabletPlacement};
use stela_types::units::size;

use super::{Facts, Findings, Level, MAX_LISTED_NAMES, duration, summarize};
use crate::names::describe_database;
use crate::names::table_name;

/// A tablet that is low on space lacks memory if its indexes use this fraction of the limit, and otherwise disk space.
const LOW_MEMORY_FRACTION: f64 = 0.85;
/// An automatic move is reported once it has run this much longer than its copy takes at [`SLOW_COPY_BYTES_PER_SEC`].
const MOVE_GRACE_SECS: u64 = 600;
/// An eighth of the default of `--snapshot-transfer-mb-s`, because concurrent copies share that bandwidth.
const SLOW_COPY_BYTES_PER_SEC: u64 = 8 << 20;
/// A database that uses this fraction of its storage quota is reported.
const QUOTA_WARNING_FRACTION: f64 = 0.9;

/// Reports tablets that are low on space, have a slow disk or are flapping. If a finding from the tablet's own metrics
/// has the same cause, it is extended instead.
pub(super) fn check_tablets(facts: &Facts, tablets: &[TabletPlacement], findings: &mut Findings) {
    for tablet in tablets.iter().filter(|tablet| tablet.healthy) {
        if tablet.low_on_space {
            report_low_space(facts, tablet, findings);
        }

        let endpoint = &tablet.endpoint;
        let impact = "Its leaders move to other tablets.";
        if tablet.slow_disk && !extend_finding(findings, endpoint, &["slow-disk"], impact) {
            let title = format!("the disk of {endpoint} is slow");
            let remedy = "check what else uses this disk, or switch to a faster one";
            findings.add("slow-disk", Level::Warning, title, impact, remedy).for_server(endpoint);
        }

        if tablet.flapping && !tablet.slow_disk {
            let title = format!("{endpoint} keeps falling behind the other tablets");
            let impact = "Its leaders move to other tablets, and its replicas stay out of the in-sync sets that have a majority without them.";
            let remedy =
                "check its machine for pauses and CPU starvation, and its network for packet loss";
            findings
                .add("tablet-flapping", Level::Warning, title, impact, remedy)
                .for_server(endpoint);
        }
    }
}

fn report_low_space(facts: &Facts, tablet: &TabletPlacement, findings: &mut Findings) {
    let endpoint = &tablet.endpoint;
    let resources = tablet.resources.unwrap_or_default();
    let used = resources.memory_used;
    let limit = resources.memory_limit;

    // The nameserver does not report which resource is low, so that is inferred from the usage.
    let (related, cause, remedy): (&[&str], _, _) = if tablet.resources.is_none() {
        (
            &["disk-full", "memory-full", "disk-nearly-full"],
            "memory or disk space".to_owned(),
            "check both, and add a tablet or shorten the ttl of tables",
        )
    } else if limit > 0 && used as f64 >= limit as f64 * LOW_MEMORY_FRACTION {
        (
            &["memory-full"],
            format!("memory: its indexes use {} of {}", size(used), size(limit)),
            "check for paused or failing snapshots, raise --max-memory-mb, add a tablet, or shorten a ttl",
        )
    } else {
        (
            &["disk-full", "disk-nearly-full"],
            format!("disk space: {} are free", size(resources.disk_free)),
            "add space or a tablet, or shorten the ttl of tables",
        )
    };

    let impact = "Its leaders move to other tablets, and so do its replicas if they fit there.";
    if !extend_finding(findings, endpoint, related, impact) {
        findings
            .add(
                "low-on-space",
                Level::Warning,
                format!("{endpoint} is low on {cause}"),
                impact,
                remedy,
            )
            .for_server(endpoint)
            .suggest(facts.command("cluster placement"));
    }
}

/// Appends `impact` to the server's finding in the first of `rows` that has one. Returns whether there is one.
fn extend_finding(findings: &mut Findings, server: &str, rows: &[&str], impact: &str) -> bool {
    let position = |row: &&str| {
        findings.0.iter().position(|finding| finding.row == *row && finding.server == server)
    };
    let Some(index) = rows.iter().find_map(position) else { return false };
    findings.0[index].impact += &format!(" {impact}");
    true
}

/// Reports automatic moves that take much longer than their size explains.
pub(super) fn check_moves(facts: &Facts, moves: &[Move], findings: &mut Findings) {
    let age = |step: &Move| facts.now_secs.saturating_sub(step.start_time);
    let is_overdue =
        |step: &&Move| age(step) > MOVE_GRACE_SECS + step.bytes / SLOW_COPY_BYTES_PER_SEC;
    let running = moves.iter().filter(|step| step.automatic && step.start_time != 0);
    let overdue: Vec<&Move> = running.filter(is_overdue).collect();
    if overdue.is_empty() {
        return;
    }

    let describe = |step: &&Move| {
        let table = table_name(&step.db, &step.name);
        let bytes = size(step.bytes);
        format!("{table} {} to {} ({bytes}, {})", step.pid, step.to, duration(age(step) as f64))
    };
    let names: Vec<String> = overdue.iter().map(describe).collect();

    let finding = findings.add(
        "long-move",
        Level::Warning,
        summarize(&names, "automatic move has", "automatic moves have", "been running for a long time"),
        "Other moves and repairs may be waiting.",
        "check the target's disk and network and --snapshot-transfer-mb-s, or cancel the move; its partition is then left alone for 10 minutes",
    );
    for step in overdue.iter().take(MAX_LISTED_NAMES) {
        finding.suggest(facts.ns_command(&format!("cancelop {}", step.op)));
    }
}

/// Reports databases that have reached their storage quota or are close to it.
pub(super) fn check_quotas(facts: &Facts, findings: &mut Findings) {
    let mut full = Vec::new();
    let mut nearly_full = Vec::new();
    for row in &facts.quotas {
        let limit = row.quota.unwrap_or_default().max_bytes;
        if limit == 0 || (row.stored_bytes as f64) < limit as f64 * QUOTA_WARNING_FRACTION {
            continue;
        }

        let stored = size(row.stored_bytes);
        let quota = size(limit);
        let usage = format!("{} ({stored} of {quota})", describe_database(&row.db));
        let group = if row.stored_bytes >= limit { &mut full } else { &mut nearly_full };
        group.push((&row.db, usage));
    }

    for (databases, row, level, problem, impact) in [
        (full, "quota-full", Level::Bad, "reached", "Puts are rejected. Reads and deletions work."),
        (
            nearly_full,
            "quota-nearly-full",
            Level::Warning,
            "nearly reached",
            "Puts will be rejected at the quota.",
        ),
    ] {
        let (databases, usages): (Vec<&String>, Vec<String>) = databases.into_iter().unzip();
        if databases.is_empty() {
            continue;
        }

        let title = summarize(&usages, "storage quota is", "storage quotas are", problem);
        let remedy = "delete rows, shorten the ttl of tables, or raise the quota";
        let finding = findings.add(row, level, title, impact, remedy);
        for db in databases.into_iter().take(MAX_LISTED_NAMES) {
            let db = if db.is_empty() { "--default-database".into() } else { super::quoted(db) };
            finding.suggest(facts.command(&format!("quota set {db} --max-bytes SIZE")));
        }
    }
}
