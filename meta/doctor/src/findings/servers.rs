//! Checks of individual servers, based on their metrics.

use std::collections::BTreeMap;

use super::{
    Facts, Findings, Level, MAX_CLOCK_SKEW_SECS, SECS_PER_DAY, ServerMetrics, duration, list_names,
    quoted, slow_syncs, writes,
};

/// A disk with a smaller fraction of free space is reported as nearly full.
const MIN_FREE_FRACTION: f64 = 0.15;
/// A disk with a larger fraction of slow syncs is reported as slow.
const MAX_SLOW_SYNC_FRACTION: f64 = 0.01;
/// The limit of open files that a busy server needs.
const MIN_OPEN_FILES: f64 = 4096.0;
/// An access policy that is older than this is reported as stale.
const MAX_POLICY_AGE_SECS: f64 = 60.0;
/// A certificate that expires within this time is reported.
const CERT_EXPIRY_WARNING_SECS: f64 = 30.0 * SECS_PER_DAY;
const CERTIFICATE_REMEDY: &str =
    "replace it with a new one (stela cert server); no restart is needed";
/// The prefix of the metric for how long writes wait for a slow follower. The follower's address comes next.
const SLOW_FOLLOWER: &str = "stela_tablet_slow_follower_seconds{follower=\"";

pub(super) fn servers(facts: &Facts, findings: &mut Findings) {
    let versions = versions(facts);
    for (endpoint, metrics) in &facts.servers {
        match metrics {
            Ok(metrics) => {
                let first_new = findings.0.len();
                check_capacity(endpoint, metrics, findings);
                writes::check(endpoint, metrics, facts.earlier.get(endpoint), findings);
                check_environment(endpoint, metrics, findings);
                check_disk_latency(facts, endpoint, metrics, findings);
                for finding in &mut findings.0[first_new..] {
                    finding.for_server(endpoint);
                }
            }
            // The version finding already lists this server.
            Err(reason) if versions.len() > 1 && is_first_release(reason) => {}
            Err(reason) => {
                check_tls_error(endpoint, reason, findings);
                findings
                    .add(
                        "no-figures",
                        Level::Warning,
                        format!("{endpoint} does not report its metrics: {reason}"),
                        "This server cannot be checked any further.",
                        "check its log, and start it if it is not running",
                    )
                    .for_server(endpoint);
            }
        }
    }
    check_versions(&versions, findings);

    // The leases and pending writes of an offline tablet no longer matter, but its disk may be why it is offline.
    for (endpoint, metrics) in &facts.running_offline {
        let first_new = findings.0.len();
        check_capacity(endpoint, metrics, findings);
        writes::check_log(endpoint, metrics, Level::Warning, findings);
        for finding in &mut findings.0[first_new..] {
            finding.for_server(endpoint);
        }
    }
}

/// Reports an expired certificate, which prevents a server from reporting the expiry in its metrics.
fn check_tls_error(endpoint: &str, error: &anyhow::Error, findings: &mut Findings) {
    let message = error.to_string().to_lowercase();
    if message.contains("certificate") && message.contains("expired") {
        let title = format!("connections to {endpoint} fail, because a certificate has expired");
        findings
            .add(
                "certificate",
                Level::Bad,
                title,
                "Only open connections still work.",
                CERTIFICATE_REMEDY,
            )
            .for_server(endpoint);
    }
}

/// Checks disk space and memory, and reports corrupt replicas.
fn check_capacity(endpoint: &str, metrics: &ServerMetrics, findings: &mut Findings) {
    let get = |name: &str| metrics.get(name).unwrap_or(0.0);
    for (role, impact, remedy) in [
        (
            "tablet",
            "Puts are rejected below --disk-reserve-mb.",
            "add space or a tablet, which takes its share of the replicas, or shorten the ttl of tables",
        ),
        (
            "nameserver",
            "A nameserver with a full disk exits with an error.",
            "free some space, or give it another disk: docs/operate/troubleshooting.md#replace-a-failed-disk",
        ),
    ] {
        let bytes = |suffix: &str| get(&format!("stela_{role}_disk_{suffix}"));
        // For a role that the server does not have, this is 0 / 0, and NaN fails the comparison below.
        let free = bytes("free_bytes") / bytes("bytes");
        if free < MIN_FREE_FRACTION {
            let title =
                format!("the disk of {endpoint} is nearly full: {:.0} % are free", free * 100.0);
            findings.add("disk-nearly-full", Level::Warning, title, impact, remedy);
        }
    }

    for (row, name, resource, remedy) in [
        (
            "disk-full",
            "stela_tablet_refuses_for_disk",
            "disk space",
            "free some space: writes resume automatically",
        ),
        (
            "memory-full",
            "stela_tablet_refuses_for_memory",
            "memory",
            "check for paused or failing snapshots, raise --max-memory-mb, add a tablet, or shorten a ttl",
        ),
    ] {
        if get(name) > 0.0 {
            let title = format!("{endpoint} refuses puts for lack of {resource}");
            findings.add(row, Level::Bad, title, "Reads and deletions work.", remedy);
        }
    }

    let unseeded = get("stela_tablet_replicas{state=\"seed_failed\"}");
    if unseeded > 0.0 {
        findings.add(
            "split-stalled",
            Level::Bad,
            format!("{endpoint} cannot create {unseeded} replicas of a split"),
            "No row is lost, but both halves of such a partition may be unavailable.",
            "search the tablet's log for 'cannot seed' and remove the cause: the split resumes automatically",
        );
    }

    let corrupt = get("stela_tablet_replicas{state=\"damaged\"}");
    if corrupt > 0.0 {
        findings
            .add(
                "copy-damaged",
                Level::Warning,
                format!("{corrupt} replicas at {endpoint} are damaged"),
                "They are rebuilt from their leaders, if those are on other tablets.",
                "check the disk if this persists, and restore any table that has no other replica: docs/operate/backup.md",
            )
            .suggest(format!("stela client --endpoint={} --cmd=gettablestatus", quoted(endpoint)));
    }
}

/// Checks the clock, the open file limit, the age of the access policy, and the certificate.
fn check_environment(endpoint: &str, metrics: &ServerMetrics, findings: &mut Findings) {
    if metrics.clock_offset.abs() > MAX_CLOCK_SKEW_SECS {
        findings.add(
            "clock",
            Level::Warning,
            format!("the clock of {endpoint} is {:+.1} s off", metrics.clock_offset),
            "Compared with this machine. Rows may expire at a wrong time, and times in logs do not fit together.",
            "start chrony or systemd-timesyncd there, or here",
        );
    }

    let files = metrics.get("process_max_fds").unwrap_or(MIN_OPEN_FILES);
    if files < MIN_OPEN_FILES {
        findings.add(
            "few-files",
            Level::Warning,
            format!("{endpoint} may open only {files} files"),
            "It needs one for each connection, and some for its data.",
            "raise the limit (LimitNOFILE=1048576 in its unit, or ulimit -n), and restart it",
        );
    }

    if let Some(age) = metrics.get("stela_rules_age_seconds")
        && age > MAX_POLICY_AGE_SECS
    {
        findings.add(
            "old-rules",
            Level::Warning,
            format!("{endpoint} has not refreshed its access policy for {}", duration(age)),
            "Users who were removed since can still log in there.",
            "check why it cannot reach the nameservers, or start it with --access-policy-max-age",
        );
    }

    if let Some(remaining_secs) = metrics.get("stela_certificate_left_seconds")
        && remaining_secs < CERT_EXPIRY_WARNING_SECS
    {
        let (when, impact) = if remaining_secs > 0.0 {
            (
                format!("expires in {}", duration(remaining_secs)),
                "Connections to it will then fail.",
            )
        } else {
            ("has expired".into(), "TLS connections to it fail.")
        };
        findings.add(
            "certificate",
            if remaining_secs <= SECS_PER_DAY { Level::Bad } else { Level::Warning },
            format!("the certificate of {endpoint} {when}"),
            impact,
            CERTIFICATE_REMEDY,
        );
    }
}

/// Checks whether the server's disk delays writes.
fn check_disk_latency(
    facts: &Facts,
    endpoint: &str,
    metrics: &ServerMetrics,
    findings: &mut Findings,
) {
    // The delay that a follower causes appears in the metrics of its leaders.
    let others = facts.servers.values().filter_map(|metrics| metrics.as_ref().ok());
    let waits = others.filter_map(|metrics| metrics.get(&format!("{SLOW_FOLLOWER}{endpoint}\"}}")));
    let waits = waits.fold(0.0, f64::max);
    let slow = slow_syncs(metrics, facts.earlier.get(endpoint));

    let remedy = "check what else uses this disk, or switch to a faster one";
    if waits > 0.0 {
        findings.add(
            "slow-disk",
            Level::Warning,
            format!("writes wait {:.0} ms for the disk of {endpoint}", waits * 1000.0),
            "It leaves the in-sync sets that have a majority without it, and returns when it is fast again.",
            remedy,
        );
    } else if slow > MAX_SLOW_SYNC_FRACTION {
        findings.add(
            "slow-disk",
            Level::Warning,
            format!("{:.0} % of the syncs at {endpoint} took longer than 0.1 s", slow * 100.0),
            "Each write waits for a sync on every replica.",
            remedy,
        );
    }
}

/// Returns whether the error indicates a server of the first release, which has no metrics endpoint.
fn is_first_release(reason: &anyhow::Error) -> bool {
    reason.to_string().starts_with("404 ")
}

/// Describes the version of a server, if its metrics or their absence reveal it.
fn version(metrics: &anyhow::Result<ServerMetrics>) -> Option<String> {
    let metrics = match metrics {
        Ok(metrics) => metrics,
        Err(reason) if is_first_release(reason) => return Some("the first release".to_owned()),
        Err(_) => return None,
    };

    let version = metrics.label("stela_info", "version")?;
    Some(match metrics.label("stela_build_info", "commit") {
        None => format!("{version} (an earlier one)"),
        Some("") => version.to_owned(),
        Some(commit) => format!("{version}+{commit}"),
    })
}

/// Groups the servers by version.
fn versions(facts: &Facts) -> BTreeMap<String, Vec<String>> {
    let mut versions: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for (endpoint, metrics) in &facts.servers {
        if let Some(version) = version(metrics) {
            versions.entry(version).or_default().push(endpoint.clone());
        }
    }
    versions
}

fn check_versions(versions: &BTreeMap<String, Vec<String>>, findings: &mut Findings) {
    if versions.len() < 2 {
        return;
    }

    let names = versions
        .iter()
        .map(|(version, endpoints)| format!("{version} at {}", list_names(endpoints)));
    let names = names.collect::<Vec<_>>().join("; ");
    findings.add(
        "versions",
        Level::Note,
        format!("the servers run different versions: {names}"),
        "Mixed versions should run only during an upgrade.",
        "upgrade the others: docs/operate/upgrades.md",
    );
}
