//! The names of metrics: every server's are those in `docs/monitoring.md`, and the alerts and the dashboard that are
//! shipped use no others.

use std::collections::BTreeSet;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};

use crate::cluster::Cluster;

const DOCUMENT: &str = include_str!("../../../../docs/monitoring.md");
/// The alert rules that are shipped.
pub const ALERTS: &str = include_str!("../../../../deploy/monitoring/alerts.yml");
/// The dashboard that is shipped.
pub const DASHBOARD: &str = include_str!("../../../../deploy/monitoring/dashboard.json");
/// A server has the first one only with a certificate, the second while a follower is slow, and the next two once others
/// have answered it.
const AT_TIMES: [&str; 7] = [
    "stela_certificate_left_seconds",
    "stela_tablet_slow_follower_seconds",
    "stela_raft_quorum_silent_seconds",
    "stela_raft_round_trip_seconds",
    "stela_backup_newest_age_seconds",
    "stela_backup_elsewhere",
    "stela_backup_proven_age_seconds",
];
const LIMIT: Duration = Duration::from_secs(10);

/// Sends an HTTP request without a body, and returns the body of the answer.
///
/// # Errors
/// There is no answer, or its status is not 200.
pub fn request(endpoint: &str, method: &str, path: &str) -> Result<String> {
    let mut stream = TcpStream::connect(endpoint)?;
    stream.set_read_timeout(Some(LIMIT))?;
    // An answer in version 1.0 is not divided into chunks.
    write!(stream, "{method} {path} HTTP/1.0\r\nHost: {endpoint}\r\n\r\n")?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer)?;
    let (head, body) = answer.split_once("\r\n\r\n").context("no answer")?;
    ensure!(head.split(' ').nth(1) == Some("200"), "{method} {path}: {answer}");
    Ok(body.to_owned())
}

/// Compares the names. The cluster has a schedule of backups, and no certificates. Returns what is wrong.
///
/// # Errors
/// A server does not answer.
pub fn wrong_names(cluster: &Cluster) -> Result<Vec<String>> {
    let mut had = BTreeSet::from(AT_TIMES.map(ToOwned::to_owned));
    for server in &cluster.servers {
        let text = request(&server.endpoint, "GET", "/metrics")?;
        let types = text.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.split(' ').next());
        had.extend(types.map(ToOwned::to_owned));
    }
    let (_, section) = DOCUMENT.split_once("\n## Metrics\n").context("no section 'Metrics'")?;
    let section = section.split("\n## ").next().unwrap_or_default();
    let rows = section.lines().filter_map(|line| line.strip_prefix("| `")?.split('`').next());
    let listed: BTreeSet<String> = rows.map(ToOwned::to_owned).collect();
    let mut wrong = Vec::new();
    wrong.extend(had.difference(&listed).map(|name| format!("{name} is not documented")));
    wrong.extend(listed.difference(&had).map(|name| format!("no server has {name}")));
    for (file, text) in [("alerts.yml", ALERTS), ("dashboard.json", DASHBOARD)] {
        let unknown = used(text).filter(|name| !had.contains(*name));
        wrong.extend(unknown.map(|name| format!("{file}: no server has {name}")));
    }
    Ok(wrong)
}

/// The metrics that a text names. Those of a histogram have endings of their own.
fn used(text: &str) -> impl Iterator<Item = &str> {
    let words = text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
    let names = words.filter(|word| word.starts_with("stela_") || word.starts_with("process_"));
    names.map(|name| {
        let endings = ["_bucket", "_count", "_sum"];
        endings.iter().find_map(|ending| name.strip_suffix(ending)).unwrap_or(name)
    })
}
