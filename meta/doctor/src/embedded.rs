//! Runs the doctor inside a nameserver, and formats the health and the tablets' latencies for the console.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use stela_client::{Client, Options};

use crate::diagnosis::{DiagnosedCause, Diagnosis, Doctor, Examination, Latencies, Verdict};
use crate::facts::{Facts, Samples};
use crate::findings::{Finding, Level};
use crate::health::{Health, RootCause, assess};
use crate::metrics::ServerMetrics;

/// Older samples are not compared with new ones, because a problem between the two may be long over.
const MAX_SAMPLE_AGE: Duration = Duration::from_secs(30);
/// The maximum number of problems that are listed beneath the headline.
const MAX_FURTHER_PROBLEMS: usize = 10;

/// The doctor of a nameserver.
#[derive(Default)]
pub struct EmbeddedDoctor {
    /// The time and the samples of the previous examination.
    previous: Option<(Instant, Samples)>,
}

impl Doctor for EmbeddedDoctor {
    fn examine(&mut self, examination: Examination) -> BoxFuture<'_, Diagnosis> {
        Box::pin(async move {
            let recent = self
                .previous
                .take()
                .filter(|(sampled_at, _)| sampled_at.elapsed() < MAX_SAMPLE_AGE);
            let gathered =
                connect_and_gather(examination.options, recent.map(|(_, samples)| samples)).await;
            let mut facts = gathered.unwrap_or_else(|error| Facts {
                connect_error: Some(format!("{error:#}")),
                ..Facts::default()
            });
            facts.waiting = examination.waiting;

            self.previous = Some((Instant::now(), facts.samples()));
            describe(&facts)
        })
    }
}

/// Uses new connections, because open ones would hide an expired certificate or a blocked port.
async fn connect_and_gather(options: Options, earlier: Option<Samples>) -> anyhow::Result<Facts> {
    let nameservers = options.nameservers.clone();
    let timeout = options.timeout;
    let client = Client::connect(options).await?;
    Box::pin(Facts::gather(&client, &nameservers, timeout, earlier)).await
}

fn describe(facts: &Facts) -> Diagnosis {
    let health = assess(facts);
    let findings = health.causes.iter().map(|cause| {
        let Finding { row, title, impact, remedy, commands, .. } = &cause.finding;
        DiagnosedCause {
            row,
            level: cause.level().name(),
            is_advice: cause.is_advice(),
            title: title.clone(),
            impact: impact.clone(),
            remedy: remedy.clone(),
            commands: commands.clone(),
            consequences: cause.describe_consequences(),
        }
    });

    let latencies = facts.tablets.iter().filter_map(|tablet| {
        let metrics = facts.servers.get(&tablet.endpoint)?.as_ref().ok()?;
        let kinds = Latencies { write: buckets(metrics, "write"), get: buckets(metrics, "get") };
        Some((tablet.endpoint.clone(), kinds))
    });

    Diagnosis {
        verdict: verdict(&health, facts),
        findings: findings.collect(),
        latencies: latencies.collect(),
    }
}

fn verdict(health: &Health, facts: &Facts) -> Verdict {
    let problems = health
        .problems()
        .flat_map(RootCause::findings)
        .filter(|finding| finding.level != Level::Note);
    let rows: BTreeSet<&str> = problems.map(|finding| finding.row).collect();

    let mut headlines = health.incidents().map(headline);
    Verdict {
        level: health.state,
        text: headlines.next().unwrap_or_else(|| healthy_headline(facts)),
        more: headlines.take(MAX_FURTHER_PROBLEMS).collect(),
        rows: rows.into_iter().collect(),
        advice: health.advice().count(),
        unknown: false,
    }
}

/// States a root cause. Its worst consequence is added if that is a lost quorum, or is more severe than the cause.
fn headline(cause: &RootCause) -> String {
    let is_notable =
        |worst: &&Finding| worst.level < cause.finding.level || worst.row == "no-majority";
    match cause.consequences.first().filter(is_notable) {
        Some(worst) => format!("{} {}", sentence(&cause.finding.title), sentence(&worst.title)),
        None => sentence(&cause.finding.title),
    }
}

/// Turns a title into a sentence. A leading address or setting keeps its spelling.
fn sentence(title: &str) -> String {
    let mut text = format!("{}.", title.trim_end_matches('.'));
    let starts_with_word =
        title.bytes().take_while(|byte| *byte != b' ').all(|byte| byte.is_ascii_lowercase());
    if starts_with_word {
        text[..1].make_ascii_uppercase();
    }
    text
}

fn healthy_headline(facts: &Facts) -> String {
    match facts.tables.iter().map(|table| table.partitions.len()).sum::<usize>() {
        0 => "All is well. There are no tables yet.".into(),
        1 => "All is well. The only partition is served, with all its replicas.".into(),
        partitions => {
            format!("All is well. All {partitions} partitions are served, with all replicas.")
        }
    }
}

/// Returns the upper bound in seconds and the cumulative count of each latency bucket, in ascending order. The last
/// bound is infinite, which JSON represents as `null`.
fn buckets(metrics: &ServerMetrics, kind: &str) -> Vec<(f64, f64)> {
    let prefix = format!("stela_tablet_call_seconds_bucket{{kind=\"{kind}\",le=\"");
    let bucket = |(name, count): (&String, &f64)| {
        Some((name.strip_prefix(&prefix)?.strip_suffix("\"}")?.parse().ok()?, *count))
    };
    let mut buckets: Vec<(f64, f64)> = metrics.values.iter().filter_map(bucket).collect();
    buckets.sort_by(|a, b| a.0.total_cmp(&b.0));
    buckets
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn buckets_of_one_kind_are_sorted_by_their_bound() {
        let line = |kind, bound, count| {
            format!("stela_tablet_call_seconds_bucket{{kind=\"{kind}\",le=\"{bound}\"}} {count}\n")
        };
        let lines =
            [("write", "2.5", 1), ("write", "10", 2), ("write", "+Inf", 3), ("get", "1", 9)];
        let text = lines.map(|(kind, bound, count)| line(kind, bound, count)).concat();
        let buckets = buckets(&ServerMetrics::parse(text, 0.0), "write");
        assert_eq!(json!(buckets), json!([[2.5, 1.0], [10.0, 2.0], [null, 3.0]]));
    }
}
