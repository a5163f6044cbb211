//! Provides the findings to the console of a nameserver, together with the latency histograms of the tablets.

use std::collections::BTreeMap;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use serde_json::{Value, json};
use stela_client::{Client, Options};

use super::facts::Facts;
use super::findings::{Finding, findings};
use super::metrics::ServerMetrics;

/// Examines a cluster. The result has either the field `error`, or the fields `findings` and `latencies`.
pub(crate) fn diagnose(options: Options) -> BoxFuture<'static, Value> {
    let examine = async move {
        let nameservers = options.nameservers.clone();
        let client = Client::connect(options).await?;
        Ok(describe(&Box::pin(Facts::gather(&client, &nameservers, None)).await?))
    };
    let report = |error: anyhow::Error| json!({ "error": format!("{error:#}") });
    examine.map(move |examined| examined.unwrap_or_else(report)).boxed()
}

fn describe(facts: &Facts) -> Value {
    let finding = |Finding { row, level, title, impact, remedy, commands, .. }| {
        let level = level.name();
        json!({ "row": row, "level": level, "title": title, "impact": impact, "remedy": remedy, "commands": commands })
    };
    let latencies = facts.tablets.iter().filter_map(|tablet| {
        let metrics = facts.servers.get(&tablet.endpoint)?.as_ref().ok()?;
        let kinds = json!({ "write": buckets(metrics, "write"), "get": buckets(metrics, "get") });
        Some((&tablet.endpoint, kinds))
    });
    json!({
        "findings": findings(facts).into_iter().map(finding).collect::<Value>(),
        "latencies": latencies.collect::<BTreeMap<_, _>>(),
    })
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
