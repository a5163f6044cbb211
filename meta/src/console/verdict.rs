//! The console's headline, which summarizes the health of the cluster in words.
//!
//! **Invariant**: every problem gets its own sentence, and the most severe comes first.

use serde::Serialize;

use super::partitions::{DegradedWrites, HealthCounts, PartitionHealth};

/// The severity of a problem.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Debug)]
#[serde(rename_all = "lowercase")]
pub(super) enum Severity {
    /// The cluster is healthy.
    Good,
    /// Rows can be read and written, but fault tolerance is reduced.
    Warning,
    /// Some rows cannot be read or written, or failover is impossible.
    Bad,
}

/// The cluster-wide facts from which the headline is derived.
#[derive(Default, Debug, Clone)]
pub(super) struct ClusterFacts {
    /// The reason why this nameserver is not yet a member of a Raft group.
    pub waiting: Option<String>,
    /// Whether no nameserver is known to lead with a quorum.
    pub no_leader: bool,
    /// The reason why data from the leading nameserver is incomplete.
    pub missing: Option<String>,
    /// The partitions of all tables, counted by health.
    pub partitions: HealthCounts,
    /// The partitions whose missing replicas affect writes.
    pub writes: DegradedWrites,
    /// The reason why one of the leaderless partitions has no leader.
    pub obstacle: Option<String>,
    /// The number of online tablets.
    pub tablets: usize,
    /// Tablets that are offline.
    pub offline: Vec<String>,
    /// Tablets that send heartbeats but accept no connections.
    pub unreachable: Vec<String>,
    /// Nameservers that do not respond.
    pub silent: Vec<String>,
    /// Whether `auto_failover` is off.
    pub manual: bool,
    /// The age of the last backup in seconds, if it exceeds twice the scheduled interval.
    pub late_backup: Option<u64>,
    /// The problems of replication between clusters, as sentences.
    pub replication: Vec<String>,
}

/// The headline.
#[derive(PartialEq, Eq, Serialize, Debug)]
pub(super) struct Verdict {
    pub level: Severity,
    /// The headline itself.
    pub text: String,
    /// Further problems.
    pub more: Vec<String>,
}

/// The severity and the singular and plural message for each kind of unhealthy partition.
const PARTITION_PROBLEMS: [(PartitionHealth, Severity, [&str; 2]); 3] = [
    (
        PartitionHealth::Leaderless,
        Severity::Bad,
        [
            "# partition has no leader and cannot be read or written",
            "# partitions have no leader and cannot be read or written",
        ],
    ),
    (
        PartitionHealth::Starting,
        Severity::Warning,
        [
            "The leader of # partition does not serve yet",
            "The leaders of # partitions do not serve yet",
        ],
    ),
    (
        PartitionHealth::UnderReplicated,
        Severity::Warning,
        [
            "# partition is served, but not all its replicas are in sync",
            "# partitions are served, but not all their replicas are in sync",
        ],
    ),
];

/// Derives the headline and the list of further problems from `facts`.
pub(super) fn verdict(facts: &ClusterFacts) -> Verdict {
    let mut problems = problems(facts);
    problems.sort_by_key(|(level, _)| std::cmp::Reverse(*level));
    let mut problems = problems.into_iter();
    let Some((level, text)) = problems.next() else {
        return Verdict { level: Severity::Good, text: healthy_summary(facts), more: Vec::new() };
    };
    Verdict { level, text, more: problems.map(|(_, text)| text).collect() }
}

fn healthy_summary(facts: &ClusterFacts) -> String {
    let all = facts.partitions.iter().sum::<u32>() as usize;
    let served = [
        "The only partition is served, with all its replicas.",
        "All # partitions are served, with all replicas.",
    ];
    let online = [
        "# tablet is online, and there are no tables yet.",
        "# tablets are online, and there are no tables yet.",
    ];
    let text = if all == 0 { pluralize(facts.tablets, online) } else { pluralize(all, served) };
    format!("All is well. {text}")
}

fn problems(facts: &ClusterFacts) -> Vec<(Severity, String)> {
    let servers = server_problems(facts)
        .into_iter()
        .chain(facts.replication.clone())
        .map(|text| (Severity::Warning, text));
    let partitions = partition_problems(facts).into_iter().chain(write_problems(facts.writes));
    group_problem(facts).into_iter().chain(servers).chain(partitions).collect()
}

/// Returns the problems of partitions that reject writes, or store them on a single disk.
fn write_problems(writes: DegradedWrites) -> Vec<(Severity, String)> {
    let rejected = [
        "# partition rejects writes, because too few of its replicas are in sync.",
        "# partitions reject writes, because too few of their replicas are in sync.",
    ];
    let on_single_disk = [
        "# partition acknowledges writes on a single disk.",
        "# partitions acknowledge writes on a single disk.",
    ];

    let problems = [
        (writes.rejected, Severity::Bad, rejected),
        (writes.on_single_disk, Severity::Warning, on_single_disk),
    ];
    let present = problems.into_iter().filter(|(count, ..)| *count > 0);
    present.map(|(count, severity, texts)| (severity, pluralize(count, texts))).collect()
}

/// Returns the problem with the nameserver group, if any.
fn group_problem(facts: &ClusterFacts) -> Option<(Severity, String)> {
    if let Some(reason) = &facts.waiting {
        let text = format!("This nameserver is not a member of a cluster yet: {reason}.");
        return Some((Severity::Bad, text));
    }
    if facts.no_leader {
        let text = "No leading nameserver answers this one in time. If there is none, nothing fails over and no table \
                    can be changed. The rest of this page is what was known before.";
        return Some((Severity::Bad, text.into()));
    }
    let reason = facts.missing.as_ref()?;
    Some((Severity::Warning, format!("Some metrics are missing: {reason}.")))
}

/// Returns the problems with partitions.
fn partition_problems(facts: &ClusterFacts) -> Vec<(Severity, String)> {
    let reason = facts.obstacle.as_ref().map(|reason| format!(" ({reason})")).unwrap_or_default();
    let some = PARTITION_PROBLEMS
        .iter()
        .filter(|(condition, ..)| facts.partitions[*condition as usize] > 0);
    some.map(|(condition, level, texts)| {
        let text = pluralize(facts.partitions[*condition as usize] as usize, *texts);
        let reason = if *condition == PartitionHealth::Leaderless { &reason } else { "" };
        (*level, format!("{text}{reason}."))
    })
    .collect()
}

/// Returns the problems with tablets, nameservers, settings and backups.
fn server_problems(facts: &ClusterFacts) -> Vec<String> {
    let mut messages = Vec::new();
    if !facts.offline.is_empty() {
        let text = pluralize(facts.offline.len(), ["# tablet is offline", "# tablets are offline"]);
        messages.push(format!("{text}: {}.", names(&facts.offline)));
    }
    let unreachable = facts.unreachable.iter().take(3);
    messages.extend(
        unreachable.map(|reason| format!("Clients cannot connect to the tablet at {reason}.")),
    );
    if !facts.silent.is_empty() {
        let text = ["# nameserver does not answer", "# nameservers do not answer"];
        messages.push(format!(
            "{}: {}.",
            pluralize(facts.silent.len(), text),
            names(&facts.silent)
        ));
    }
    if facts.tablets + facts.offline.len() == 0 && facts.waiting.is_none() {
        messages.push("No tablet has registered yet, so there is no place for tables.".into());
    }
    if facts.manual {
        messages.push("auto_failover is off: if a tablet fails, an operator has to act.".into());
    }
    if let Some(age) = facts.late_backup {
        let age = match age / 60 {
            minutes @ 0..120 => pluralize(minutes as usize, ["# minute", "# minutes"]),
            minutes => pluralize((minutes / 60) as usize, ["# hour", "# hours"]),
        };
        messages.push(format!(
            "The last backup is {age} old, more than twice as long as the schedule says."
        ));
    }
    messages
}

/// Selects the singular or plural text, and replaces `#` with `n` formatted like `1,000`.
fn pluralize(n: usize, [one, many]: [&str; 2]) -> String {
    let digits = n.to_string();
    let mut number = String::new();
    for (at, digit) in digits.chars().enumerate() {
        if at > 0 && (digits.len() - at).is_multiple_of(3) {
            number.push(',');
        }
        number.push(digit);
    }
    if n == 1 { one } else { many }.replace('#', &number)
}

/// Lists the first three names and the number of remaining ones.
fn names(all: &[String]) -> String {
    let first = all[..all.len().min(3)].join(", ");
    if all.len() > 3 { format!("{first} and {} more", all.len() - 3) } else { first }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn healthy_cluster_is_reported_as_healthy() {
        let facts =
            ClusterFacts { partitions: [1_000, 0, 0, 0], tablets: 3, ..ClusterFacts::default() };
        let reported = verdict(&facts);
        assert_eq!((reported.level, reported.more.len()), (Severity::Good, 0));
        assert_eq!(
            reported.text,
            "All is well. All 1,000 partitions are served, with all replicas."
        );
        let empty = ClusterFacts { partitions: [0; 4], ..facts };
        assert_eq!(
            verdict(&empty).text,
            "All is well. 3 tablets are online, and there are no tables yet."
        );
    }

    #[test]
    fn lists_all_problems_most_severe_first() {
        let facts = ClusterFacts {
            partitions: [0, 7, 0, 1],
            obstacle: Some("its only replica is offline".into()),
            tablets: 2,
            offline: ["a", "b", "c", "d", "e"].map(String::from).to_vec(),
            manual: true,
            ..ClusterFacts::default()
        };
        let reported = verdict(&facts);
        assert_eq!(reported.level, Severity::Bad);
        let text = "1 partition has no leader and cannot be read or written (its only replica is offline).";
        assert_eq!(reported.text, text);
        assert_eq!(reported.more[0], "5 tablets are offline: a, b, c and 2 more.");
        assert_eq!(reported.more.len(), 3);
    }

    #[test]
    fn a_group_without_a_leader_is_bad_even_if_every_partition_is_served() {
        let facts = ClusterFacts {
            no_leader: true,
            partitions: [8, 0, 0, 0],
            tablets: 3,
            ..ClusterFacts::default()
        };
        assert_eq!(verdict(&facts).level, Severity::Bad);
    }
}
