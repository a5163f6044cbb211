//! Checks metric names. The servers must export exactly the metrics listed in `docs/reference/metrics.md`, and the
//! shipped alerts and dashboard must use no others.

use std::collections::BTreeSet;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};

use crate::cluster::Cluster;

const METRICS_DOC: &str = include_str!("../../../../docs/reference/metrics.md");
/// The shipped alert rules.
pub const ALERTS: &str = include_str!("../../../../deploy/monitoring/alerts.yml");
/// The shipped dashboard.
pub const DASHBOARD: &str = include_str!("../../../../deploy/monitoring/dashboard.json");
/// Metrics that a server exports only under certain conditions. For example, the first requires a certificate, the
/// second a slow follower, and the two Raft metrics a response from other nameservers.
const CONDITIONAL_METRICS: [&str; 10] = [
    "stela_certificate_left_seconds",
    "stela_tablet_slow_follower_seconds",
    "stela_raft_quorum_silent_seconds",
    "stela_raft_round_trip_seconds",
    "stela_backup_newest_age_seconds",
    "stela_backup_elsewhere",
    "stela_backup_gap_seconds",
    "stela_backup_proven_age_seconds",
    "stela_database_stored_bytes",
    "stela_database_quota_bytes",
];
const READ_TIMEOUT: Duration = Duration::from_secs(10);

/// Sends an HTTP request without a body, and returns the response body.
///
/// # Errors
/// Returns an error if there is no response, or if its status is not 200.
pub fn request(endpoint: &str, method: &str, path: &str) -> Result<String> {
    let mut stream = TcpStream::connect(endpoint)?;
    stream.set_read_timeout(Some(READ_TIMEOUT))?;
    // HTTP/1.0 avoids a chunked response.
    write!(stream, "{method} {path} HTTP/1.0\r\nHost: {endpoint}\r\n\r\n")?;

    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    let (head, body) = response.split_once("\r\n\r\n").context("incomplete HTTP response")?;
    ensure!(head.split(' ').nth(1) == Some("200"), "{method} {path}: {response}");
    Ok(body.to_owned())
}

/// Compares the exported metric names with the documentation, the alerts and the dashboard, and returns the mismatches.
/// The cluster must have a backup schedule, and needs no certificates.
///
/// # Errors
/// Returns an error if a server does not respond.
pub fn metric_name_mismatches(cluster: &Cluster) -> Result<Vec<String>> {
    let mut exported = BTreeSet::from(CONDITIONAL_METRICS.map(ToOwned::to_owned));
    for server in &cluster.servers {
        let text = request(&server.endpoint, "GET", "/metrics")?;
        let types = text.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.split(' ').next());
        exported.extend(types.map(ToOwned::to_owned));
    }

    let rows = METRICS_DOC.lines().filter_map(|line| line.strip_prefix("| `")?.split('`').next());
    let listed: BTreeSet<String> = rows.map(ToOwned::to_owned).collect();
    let mut mismatches = Vec::new();
    mismatches.extend(exported.difference(&listed).map(|name| format!("{name} is not documented")));
    mismatches.extend(listed.difference(&exported).map(|name| format!("no server exports {name}")));

    for (file, text) in [("alerts.yml", ALERTS), ("dashboard.json", DASHBOARD)] {
        let unknown = referenced_metrics(text).filter(|name| !exported.contains(*name));
        mismatches.extend(unknown.map(|name| format!("{file}: no server exports {name}")));
    }
    Ok(mismatches)
}

/// Returns the metric names that occur in `text`, with histogram suffixes removed.
fn referenced_metrics(text: &str) -> impl Iterator<Item = &str> {
    let words = text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
    let names = words.filter(|word| word.starts_with("stela_") || word.starts_with("process_"));
    names.map(|name| {
        let suffixes = ["_bucket", "_count", "_sum"];
        suffixes.iter().find_map(|suffix| name.strip_suffix(suffix)).unwrap_or(name)
    })
}
