//! Derives findings from the collected state of a cluster.
//!
//! [`servers`] checks individual servers, [`tables`] checks nameservers, tablets and partitions, [`placement`] checks
//! failure domains, [`capacity`] checks space, moves and quotas, [`standby`] checks the standby clusters, and
//! [`cluster`] checks other cluster-wide state. [`quorum`] explains missing facts, [`writes`] finds stalled servers,
//! [`network`] finds tablets that are cut off, and [`repairs`] finds rows that only another cluster has. [`leaderless`]
//! chooses the remedies for partitions that are not served, and [`start`] suggests how to start a server.
//! [`splits`] finds tables that need more partitions, and stalled splits. [`replica_counts`] finds tables that are
//! weaker than the defaults, and [`drills`] finds what a drill has left behind.
//!
//! **Invariants**: each finding has a remedy, with complete commands where possible, and names its row in the table in
//! `docs/reference/findings.md`. The `runbook` drill causes these problems and runs the commands.

mod capacity;
mod cluster;
mod drills;
mod leaderless;
mod links;
mod network;
mod placement;
pub(crate) mod quorum;
mod repairs;
mod replica_counts;
mod servers;
mod splits;
mod standby;
mod start;
mod tables;
#[cfg(test)]
mod tests;
mod unassigned;
mod writes;

use std::collections::BTreeSet;

use stela_types::units::age;

use crate::facts::Facts;
use crate::metrics::{MAX_CLOCK_SKEW_SECS, ServerMetrics, slow_syncs};
use crate::quoting::quoted;

/// The severity of a finding. A more severe level compares as less, so it sorts first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Level {
    /// Rows cannot be read or written, or may be lost soon.
    Bad,
    /// Fault tolerance is lower than it should be.
    Warning,
    /// Informational only.
    Note,
}

impl Level {
    /// Returns the name that the report shows.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Bad => "BAD",
            Self::Warning => "WARNING",
            Self::Note => "NOTE",
        }
    }
}

/// The distinct lists of servers or clusters that may have caused a finding.
pub type Suspects = BTreeSet<Vec<String>>;

/// A problem that was found in the cluster.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Finding {
    /// The anchor of the finding's row in `docs/reference/findings.md`.
    pub row: &'static str,
    /// The affected server, or empty if the finding is not about a single server.
    pub server: String,
    /// The affected server or the alias of the affected cluster, or empty.
    pub subject: String,
    /// The affected servers, if the finding covers several. It explains only their problems.
    pub group: Vec<String>,
    /// For each affected item, the subjects whose failure would explain it.
    pub suspects: Suspects,
    /// The severity.
    pub level: Level,
    /// The problem.
    pub title: String,
    /// The effect of the problem.
    pub impact: String,
    /// What to do about the problem.
    pub remedy: String,
    /// The part of the remedy that is still shown if the finding is the consequence of another one, or empty.
    pub further_remedy: String,
    /// Commands that apply the remedy. Words in capitals are placeholders.
    pub commands: Vec<String>,
}

impl Finding {
    fn for_server(&mut self, server: &str) -> &mut Self {
        server.clone_into(&mut self.server);
        self.about(server)
    }

    fn about(&mut self, subject: &str) -> &mut Self {
        subject.clone_into(&mut self.subject);
        self
    }

    fn suspecting(&mut self, suspects: Suspects) -> &mut Self {
        self.suspects = suspects;
        self
    }

    fn suggest(&mut self, command: String) {
        self.commands.push(command);
    }
}

/// The anchors of the rows in the table in `docs/reference/findings.md`.
const ROWS: [&str; 71] = [
    "auto-failover-off",
    "backup-gap",
    "backup-here",
    "backup-late",
    "backup-unproven",
    "buffers-full",
    "certificate",
    "clock",
    "copies-set-aside",
    "copy-damaged",
    "disk-full",
    "disk-nearly-full",
    "drill",
    "failed-operations",
    "few-domains",
    "few-files",
    "few-insync-zones",
    "few-nameservers",
    "few-partitions",
    "few-replicas",
    "large-partitions",
    "leader-zone-missing",
    "leaders-unreachable",
    "lease-expired",
    "level-held",
    "log-failing",
    "long-move",
    "longer-copy",
    "lost-found",
    "low-on-space",
    "memory-full",
    "misplaced-replicas",
    "nameserver-down",
    "nameserver-without-vote",
    "nameservers-apart",
    "no-backup",
    "no-figures",
    "no-login",
    "no-majority",
    "no-tablets",
    "not-a-member",
    "not-examined",
    "old-rules",
    "partition-not-served",
    "quorum-less-safe",
    "quota-full",
    "quota-nearly-full",
    "repair-running",
    "replica-behind",
    "replicas-missing",
    "single-disk",
    "site-unreachable",
    "slow-disk",
    "split-stalled",
    "standby",
    "standby-diverged",
    "standby-has-rows",
    "standby-lag",
    "switchover-running",
    "tablet-drained",
    "tablet-flapping",
    "tablet-offline",
    "tablet-unreachable",
    "tablets-cut-off",
    "upgrade-unfinished",
    "versions",
    "weak-min-insync",
    "writes-less-safe",
    "writes-rejected",
    "writes-stalled",
    "zones-incomplete",
];
/// The maximum number of names that a finding lists.
const MAX_LISTED_NAMES: usize = 5;
const SECS_PER_DAY: f64 = 86_400.0;

#[derive(Default)]
struct Findings(Vec<Finding>);

impl Findings {
    fn add(
        &mut self,
        row: &'static str,
        level: Level,
        title: String,
        impact: &str,
        remedy: impl Into<String>,
    ) -> &mut Finding {
        debug_assert!(ROWS.contains(&row), "{row} is not a row of the table");
        self.0.push(Finding {
            row,
            server: String::new(),
            subject: String::new(),
            group: Vec::new(),
            suspects: Suspects::new(),
            level,
            title,
            impact: impact.to_owned(),
            remedy: remedy.into(),
            further_remedy: String::new(),
            commands: Vec::new(),
        });
        let last = self.0.len() - 1;
        &mut self.0[last]
    }
}

/// Returns all findings, the most severe first.
pub(crate) fn findings(facts: &Facts) -> Vec<Finding> {
    let mut findings = Findings::default();
    let are_far = tables::check_round_trips(facts, &mut findings);
    quorum::check(facts, are_far, &mut findings);
    tables::nameservers(facts, &mut findings);
    quorum::check_running_voters(facts, &mut findings);
    tables::tablets(facts, &mut findings);
    network::check(facts, &mut findings);
    // A leader that cannot commit loses the tablets' reports, although their partitions are still served.
    if facts.stalled_leader().is_none() {
        tables::partitions(facts, &mut findings);
    }
    tables::degraded_writes(facts, &mut findings);
    unassigned::check(facts, &mut findings);
    servers::servers(facts, &mut findings);

    // These checks consult or extend the findings above, so they must come later.
    if let Some(reply) = &facts.placement {
        placement::check(facts, reply, &mut findings);
        capacity::check_tablets(facts, &reply.tablets, &mut findings);
        capacity::check_moves(facts, &reply.moves, &mut findings);
    }

    capacity::check_quotas(facts, &mut findings);
    splits::check(facts, &mut findings);
    replica_counts::check(facts, &mut findings);
    repairs::check(facts, &mut findings);
    standby::check(facts, &mut findings);
    drills::check(facts, &mut findings);
    cluster::cluster(facts, &mut findings);

    findings.0.sort_by_key(|finding| finding.level);
    findings.0
}

/// Formats how many items have a problem, followed by the first few names.
pub(crate) fn summarize(names: &[String], singular: &str, plural: &str, problem: &str) -> String {
    let subject = if names.len() == 1 { singular } else { plural };
    format!("{} {subject} {problem}: {}", names.len(), list_names(names))
}

/// Joins the first few names and appends the number of remaining ones.
fn list_names(names: &[String]) -> String {
    let first = names.iter().take(MAX_LISTED_NAMES).cloned().collect::<Vec<_>>().join(", ");
    match names.len().saturating_sub(MAX_LISTED_NAMES) {
        0 => first,
        rest => format!("{first} and {rest} more"),
    }
}

/// Formats seconds as a human-readable duration.
fn duration(seconds: f64) -> String {
    age((seconds * 1000.0) as u64)
}
