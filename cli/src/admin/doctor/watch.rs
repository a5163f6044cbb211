//! `stela doctor --watch` and `--wait`: polls the cluster and reports changes.

use std::collections::BTreeMap;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::Result;

use stela_client::Client;
use stela_doctor::diagnosis::HealthState;
use stela_doctor::facts::Facts;
use stela_doctor::health::{RootCause, assess};
use stela_doctor::report::{HEALTHY_WITH_ADVICE, format_cause, format_statements, healthy_summary};

use super::{gather, show};
use crate::admin::Cluster;
use crate::print::escaped;

const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Root causes, keyed by manual row and subject, so that a finding keeps its identity when only its numbers change.
type FindingsByKey = BTreeMap<(&'static str, String), RootCause>;

/// Polls forever or, if `wait` is given, until the cluster is healthy or that many seconds have passed.
///
/// # Errors
/// Fails if the user is not authorized or the report cannot be printed.
pub(super) async fn run(cluster: &Cluster, wait: Option<u64>) -> Result<ExitCode> {
    let started = Instant::now();
    let is_over = || wait.is_some_and(|seconds| started.elapsed() >= Duration::from_secs(seconds));
    let Some(client) = connect(cluster, is_over).await? else { return Ok(ExitCode::FAILURE) };

    let mut previous_facts: Option<Facts> = None;
    let mut previous_causes: Option<FindingsByKey> = None;
    loop {
        let facts = gather(&client, cluster, previous_facts.as_ref().map(Facts::samples)).await?;
        let health = assess(&facts);
        let is_healthy = health.state == HealthState::Good;
        let key = |cause: &RootCause| (cause.finding.row, cause.finding.subject.clone());
        let causes: FindingsByKey =
            health.causes.iter().map(|cause| (key(cause), cause.clone())).collect();
        let survival = format_statements(&facts);
        let is_survival_same =
            previous_facts.as_ref().is_some_and(|facts| format_statements(facts) == survival);

        // After the first report, text output shows only the changes, while JSON repeats the full report.
        match &previous_causes {
            None => show(cluster, &health, &facts)?,
            Some(previous_causes)
                if is_survival_same && changes(previous_causes, &causes).is_empty() => {}
            Some(_) if cluster.output == "json" => show(cluster, &health, &facts)?,
            Some(previous_causes) => {
                let time = stela_query::zones::local_now().format("%H:%M:%S");
                for text in changes(previous_causes, &causes) {
                    crate::print_stdout(&format!("{time} {text}"));
                }
                if !is_survival_same {
                    for line in survival.lines() {
                        crate::print_stdout(&format!("{time} {line}\n"));
                    }
                }
                if is_healthy && health.advice().next().is_some() {
                    crate::print_stdout(&format!("{time} {HEALTHY_WITH_ADVICE}\n"));
                } else if is_healthy {
                    crate::print_stdout(&format!("{time} {}\n", healthy_summary(&facts)));
                }
            }
        }

        if wait.is_some() && is_healthy {
            return Ok(ExitCode::SUCCESS);
        }
        if is_over() {
            return Ok(ExitCode::FAILURE);
        }

        previous_facts = Some(facts);
        previous_causes = Some(causes);
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Retries until a nameserver responds. Returns `None` on timeout.
async fn connect(cluster: &Cluster, is_over: impl Fn() -> bool) -> Result<Option<Client>> {
    let mut last_error = String::new();
    loop {
        let error = match cluster.connect().await {
            Ok(client) => return Ok(Some(client)),
            Err(error) => format!("{error:#}"),
        };
        if error != last_error {
            crate::eprint_error(&error);
            last_error = error;
        }

        if is_over() {
            return Ok(None);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Formats the findings that were resolved and those that are new.
fn changes(before: &FindingsByKey, now: &FindingsByKey) -> Vec<String> {
    // A finding that has become the consequence of another one has not ended.
    let persists = |(row, subject): &(&str, String)| {
        now.values()
            .flat_map(RootCause::findings)
            .any(|finding| finding.row == *row && finding.subject == *subject)
    };
    let ended = before.iter().filter(|(key, _)| !persists(key));
    let ended = ended.map(|(_, cause)| format!("ended: {}\n", escaped(&cause.finding.title)));

    let new = now.iter().filter(|(key, cause)| {
        !before.get(*key).is_some_and(|previous| is_unchanged(previous, cause))
    });
    ended.chain(new.map(|(_, cause)| format_cause(cause))).collect()
}

/// Returns whether a root cause still has the same level, commands and kinds of consequences.
fn is_unchanged(before: &RootCause, now: &RootCause) -> bool {
    let kinds = |cause: &RootCause| {
        cause.findings().map(|finding| (finding.row, finding.level)).collect::<Vec<_>>()
    };
    before.finding.commands == now.finding.commands && kinds(before) == kinds(now)
}

#[cfg(test)]
mod tests {
    use stela_doctor::findings::{Finding, Level};

    use super::*;

    #[test]
    fn changed_number_is_not_reported_again() {
        let offline = |server: &str, replicas: u32| {
            let finding = Finding {
                row: "tablet-offline",
                server: server.into(),
                subject: server.into(),
                group: Vec::new(),
                suspects: [].into(),
                level: Level::Warning,
                title: format!("tablet {server} is offline, with {replicas} replicas"),
                impact: "It is.".into(),
                remedy: "start it".into(),
                further_remedy: String::new(),
                commands: Vec::new(),
            };
            (("tablet-offline", server.to_owned()), RootCause { finding, consequences: Vec::new() })
        };
        let by_key = |causes: Vec<((&'static str, String), RootCause)>| {
            causes.into_iter().collect::<FindingsByKey>()
        };

        let before = by_key(vec![offline("a:1", 3)]);
        assert_eq!(changes(&before, &by_key(vec![offline("a:1", 2)])), [""; 0]);

        let output = changes(&before, &by_key(vec![offline("b:1", 2)]));
        assert_eq!(output[0], "ended: tablet a:1 is offline, with 3 replicas\n");
        assert!(output[1].starts_with("WARNING: tablet b:1 is offline"), "{output:?}");
    }
}
