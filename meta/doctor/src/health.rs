//! The health model: [`assess`] derives the findings and the overall state of a cluster from its facts, without I/O.
//!
//! The doctor's report and exit status, the console's headline and the metric `stela_cluster_health` show its result.
//! *Health* is whether the cluster serves, with all its replicas. A warning that leaves this open is only *advice*.
//!
//! **Invariant**: every finding appears exactly once, as a root cause or as the consequence of one.

use std::collections::BTreeMap;

use crate::diagnosis::HealthState;
use crate::facts::Facts;
use crate::findings::{Finding, Level, findings};

/// The problems of a tablet that take its replicas out of service.
const TABLET_FAILURES: &[&str] = &[
    "tablet-offline",
    "tablet-unreachable",
    "leaders-unreachable",
    "disk-full",
    "log-failing",
    "writes-stalled",
    "slow-disk",
    "tablet-flapping",
    "copy-damaged",
];
/// The findings whose warnings are advice: they describe a risk, while everything is served with all its replicas.
const ADVICE: &[&str] = &[
    "auto-failover-off",
    "backup-gap",
    "backup-here",
    "backup-late",
    "backup-unproven",
    "certificate",
    "clock",
    "disk-nearly-full",
    "failed-operations",
    "few-domains",
    "few-files",
    "few-nameservers",
    "few-partitions",
    "large-partitions",
    "leader-zone-missing",
    "level-held",
    "long-move",
    "lost-found",
    "low-on-space",
    "misplaced-replicas",
    "nameserver-without-vote",
    "nameservers-apart",
    "no-backup",
    "no-login",
    "quorum-less-safe",
    "quota-nearly-full",
    "split-stalled",
    "tablet-drained",
    "versions",
    "writes-less-safe",
    "zones-incomplete",
];

/// The health of a cluster.
pub struct Health {
    /// The overall state, regardless of advice.
    pub state: HealthState,
    /// The root causes, the most severe first.
    pub causes: Vec<RootCause>,
}

/// A finding that no other finding explains.
#[derive(Clone, Debug)]
pub struct RootCause {
    /// The cause itself.
    pub finding: Finding,
    /// The findings that follow from it, the most severe first.
    pub consequences: Vec<Finding>,
}

impl Health {
    /// Returns the root causes that are more than notes.
    pub fn problems(&self) -> impl Iterator<Item = &RootCause> {
        self.causes.iter().filter(|cause| cause.level() != Level::Note)
    }

    /// Returns the problems that determine the state.
    pub fn incidents(&self) -> impl Iterator<Item = &RootCause> {
        self.problems().filter(|cause| !cause.is_advice())
    }

    /// Returns the other problems.
    pub fn advice(&self) -> impl Iterator<Item = &RootCause> {
        self.problems().filter(|cause| cause.is_advice())
    }
}

impl RootCause {
    /// Returns the finding and its consequences.
    pub fn findings(&self) -> impl Iterator<Item = &Finding> {
        std::iter::once(&self.finding).chain(&self.consequences)
    }

    /// Returns the most severe level of the finding and its consequences.
    pub fn level(&self) -> Level {
        self.findings().map(|finding| finding.level).fold(Level::Note, Level::min)
    }

    /// Returns whether this is a warning that does not affect the state of the cluster.
    pub fn is_advice(&self) -> bool {
        let mut warnings = self.findings().filter(|finding| finding.level != Level::Note);
        self.level() == Level::Warning && warnings.all(|finding| ADVICE.contains(&finding.row))
    }

    /// Describes each consequence. One that stops requests names the way out if the cause cannot be removed.
    pub fn describe_consequences(&self) -> Vec<String> {
        let describe = |finding: &Finding| match finding.row {
            "partition-not-served" => format!("{}; {}", finding.title, finding.further_remedy),
            "writes-rejected" | "few-insync-zones" => {
                format!("{}; {}", finding.title, finding.remedy)
            }
            _ => finding.title.clone(),
        };
        self.consequences.iter().map(describe).collect()
    }
}

/// Computes the health of a cluster.
pub fn assess(facts: &Facts) -> Health {
    let findings = findings(facts);

    // Each finding is filed under the end of its chain of causes.
    let mut by_root: BTreeMap<usize, RootCause> = BTreeMap::new();
    for (index, finding) in findings.iter().enumerate() {
        let chain = std::iter::successors(Some(index), |effect| {
            direct_cause(&findings, &findings[*effect])
        });
        let root = chain.last().unwrap_or(index);
        let cause = by_root.entry(root).or_insert_with(|| RootCause {
            finding: findings[root].clone(),
            consequences: Vec::new(),
        });
        if root != index {
            cause.consequences.push(finding.clone());
        }
    }

    let mut causes: Vec<RootCause> = by_root.into_values().collect();
    causes.sort_by_key(|cause| {
        (cause.level(), ADVICE.contains(&cause.finding.row), cause.is_advice())
    });
    let state = match causes.iter().find(|cause| !cause.is_advice()).map(RootCause::level) {
        Some(Level::Bad) => HealthState::Bad,
        Some(Level::Warning) => HealthState::Warning,
        Some(Level::Note) | None => HealthState::Good,
    };
    Health { state, causes }
}

/// Returns the kinds of findings that can cause a finding of this kind. The relation has no cycles.
fn possible_causes(row: &str) -> &'static [&'static str] {
    match row {
        "no-majority" => &["not-a-member", "nameservers-apart"],
        "not-examined" => &["not-a-member"],
        "no-figures" => &[
            "no-majority",
            "certificate",
            "nameserver-down",
            "tablet-unreachable",
            "leaders-unreachable",
        ],
        "tablet-offline" => &["tablets-cut-off", "disk-full", "log-failing"],
        "old-rules" | "lease-expired" => &["no-majority", "nameserver-down"],
        "disk-nearly-full" | "log-failing" => &["disk-full"],
        "slow-disk" | "tablet-flapping" => &["writes-stalled", "log-failing"],
        "writes-stalled" => &["lease-expired"],
        "standby-lag" => &["site-unreachable", "standby-diverged"],
        "partition-not-served"
        | "replicas-missing"
        | "single-disk"
        | "writes-rejected"
        | "few-insync-zones" => TABLET_FAILURES,
        _ => &[],
    }
}

/// Returns whether a finding is about one of the suspects. One without a group or a subject concerns all of them.
fn concerns_any(finding: &Finding, suspects: &[String]) -> bool {
    if finding.group.is_empty() {
        return finding.subject.is_empty() || suspects.contains(&finding.subject);
    }
    finding.group.iter().any(|server| suspects.contains(server))
}

/// Returns the index of a finding that causes `effect`. A finding that is only partly explained has no cause, because
/// its own remedy is still needed.
fn direct_cause(findings: &[Finding], effect: &Finding) -> Option<usize> {
    let rows = possible_causes(effect.row);
    let candidates: Vec<(usize, &Finding)> =
        findings.iter().enumerate().filter(|(_, cause)| rows.contains(&cause.row)).collect();
    let explain = |suspects: &[String]| {
        candidates.iter().find(|(_, cause)| concerns_any(cause, suspects)).map(|(index, _)| *index)
    };

    // Each list of suspects needs a cause at one of its servers. If all have one, the earliest finding is chosen.
    if effect.suspects.is_empty() {
        return explain(std::slice::from_ref(&effect.subject));
    }
    let causes: Option<Vec<usize>> =
        effect.suspects.iter().map(|suspects| explain(suspects)).collect();
    causes?.into_iter().min()
}
