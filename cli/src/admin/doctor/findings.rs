//! Judges what the servers said.
//!
//! `servers`: one server. `tables`: nameservers, tablets and partitions. `cluster`: what all of them have in common.
//!
//! **Invariants**: each finding has a cure, and complete commands where there are some. It names its row in the table of
//! `docs/operating.md`. The drill `runbook` causes these troubles and runs the commands.

mod cluster;
mod servers;
mod tables;
#[cfg(test)]
mod tests;

use super::facts::Facts;
use super::metrics::{Figures, slow_syncs};
use super::quoting::quoted;
use crate::print::age;

/// How urgent a finding is.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Level {
    /// Rows cannot be read or written, or may be lost soon.
    Bad,
    /// Less can fail than should.
    Warning,
    /// Worth knowing.
    Note,
}

impl Level {
    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Bad => "BAD",
            Self::Warning => "WARNING",
            Self::Note => "NOTE",
        }
    }
}

/// Something that is wrong.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Finding {
    /// Its row in the table of `docs/operating.md`.
    pub(super) row: &'static str,
    /// The server that it is about; empty: none, or several.
    pub(super) server: String,
    pub(super) level: Level,
    pub(super) what: String,
    pub(super) means: String,
    pub(super) cure: String,
    /// Commands for it. Words in capitals are for the reader to replace.
    pub(super) commands: Vec<String>,
}

impl Finding {
    fn at(&mut self, server: &str) -> &mut Self {
        server.clone_into(&mut self.server);
        self
    }

    fn run(&mut self, command: String) {
        self.commands.push(command);
    }
}

/// The rows of the table of `docs/operating.md`.
const ROWS: [&str; 31] = [
    "auto-failover-off",
    "backup-here",
    "backup-late",
    "backup-unproven",
    "certificate",
    "clock",
    "copies-set-aside",
    "copy-damaged",
    "disk-full",
    "disk-nearly-full",
    "failed-operations",
    "few-files",
    "few-nameservers",
    "level-held",
    "lost-found",
    "memory-full",
    "nameserver-down",
    "nameserver-without-vote",
    "nameservers-apart",
    "no-backup",
    "no-figures",
    "no-login",
    "no-majority",
    "old-rules",
    "partition-not-served",
    "replica-behind",
    "replicas-missing",
    "slow-disk",
    "tablet-offline",
    "tablet-unreachable",
    "versions",
];
/// The names that a finding lists.
const NAMED: usize = 5;
const DAY: f64 = 86_400.0;

#[derive(Default)]
struct Findings(Vec<Finding>);

impl Findings {
    fn add(
        &mut self,
        row: &'static str,
        level: Level,
        what: String,
        means: &str,
        cure: impl Into<String>,
    ) -> &mut Finding {
        debug_assert!(ROWS.contains(&row), "{row} is no row of the table");
        let (means, cure) = (means.to_owned(), cure.into());
        let (server, commands) = (String::new(), Vec::new());
        self.0.push(Finding { row, server, level, what, means, cure, commands });
        let last = self.0.len() - 1;
        &mut self.0[last]
    }
}

/// Everything that is wrong, the worst first.
pub(super) fn findings(facts: &Facts) -> Vec<Finding> {
    let mut found = Findings::default();
    let are_far = tables::distance(facts, &mut found);
    tables::nameservers(facts, are_far, &mut found);
    tables::tablets(facts, &mut found);
    tables::partitions(facts, &mut found);
    servers::servers(facts, &mut found);
    cluster::cluster(facts, &mut found);
    found.0.sort_by_key(|finding| finding.level);
    found.0
}

/// A command that starts servers.
fn start<'a>(endpoints: impl IntoIterator<Item = &'a str>) -> String {
    let endpoints: Vec<String> = endpoints.into_iter().map(quoted).collect();
    format!("deploy/start-all.sh {}", endpoints.join(" "))
}

/// How many things have a trouble, and the names of some.
fn some(names: &[String], one: &str, more: &str, trouble: &str) -> String {
    let subject = if names.len() == 1 { one } else { more };
    format!("{} {subject} {trouble}: {}", names.len(), named(names))
}

/// The first names, and how many there are besides.
fn named(names: &[String]) -> String {
    let first = names.iter().take(NAMED).cloned().collect::<Vec<_>>().join(", ");
    match names.len().saturating_sub(NAMED) {
        0 => first,
        rest => format!("{first} and {rest} more"),
    }
}

/// Seconds, as people read them.
fn duration(seconds: f64) -> String {
    age((seconds * 1000.0) as u64)
}
