//! Finds tablets about which the doctor and the nameservers disagree, because only one of them reaches the tablet.

use super::{Facts, Findings, Level, ServerMetrics, summarize};

/// Parts of the errors of a request that got no response. A rejected login or certificate is a response.
const NETWORK_ERRORS: [&str; 5] =
    ["does not answer", "timed out", "connection refused", "no route", "unreachable"];

pub(super) fn check(facts: &Facts, findings: &mut Findings) {
    check_offline_tablets(facts, findings);
    check_online_tablets(facts, findings);
}

/// Reports the offline tablets that run, unless their disk explains why they are offline.
fn check_offline_tablets(facts: &Facts, findings: &mut Findings) {
    let cut_off: Vec<String> = facts
        .running_offline
        .iter()
        .filter(|(_, metrics)| !has_disk_failure(metrics))
        .map(|(endpoint, _)| endpoint.clone())
        .collect();
    if cut_off.is_empty() {
        return;
    }

    let finding = findings.add(
        "tablets-cut-off",
        Level::Warning,
        summarize(&cut_off, "tablet is", "tablets are", "running, but cut off from the cluster"),
        "Their replicas are out of service.",
        "wait if they have just started; otherwise check their logs, and the network and firewall between them and the other servers",
    );
    finding.group = cut_off;
}

fn has_disk_failure(metrics: &ServerMetrics) -> bool {
    ["stela_tablet_refuses_for_disk", "stela_tablet_log_failing"]
        .into_iter()
        .any(|name| metrics.get(name) > Some(0.0))
}

/// Reports the online tablets that do not answer, if any of them leads a partition.
fn check_online_tablets(facts: &Facts, findings: &mut Findings) {
    let silent: Vec<String> = facts
        .tablets
        .iter()
        .filter(|tablet| tablet.healthy && tablet.unreachable.is_empty())
        .filter(|tablet| is_silent(facts, &tablet.endpoint))
        .map(|tablet| tablet.endpoint.clone())
        .collect();
    let has_silent_leader = facts
        .tables
        .iter()
        .flat_map(|table| &table.partitions)
        .flat_map(|partition| &partition.replicas)
        .any(|replica| replica.leader && replica.alive && silent.contains(&replica.endpoint));
    if !has_silent_leader {
        return;
    }

    let finding = findings.add(
        "leaders-unreachable",
        Level::Bad,
        summarize(&silent, "tablet is", "tablets are", "online, but cannot be reached from here"),
        "Clients that connect from here can neither read nor write the partitions that they lead.",
        "a failover takes a few seconds; if this persists, check their load, and the network and firewall in front of their ports",
    );
    finding.group = silent;
}

fn is_silent(facts: &Facts, endpoint: &str) -> bool {
    let Some(Err(error)) = facts.servers.get(endpoint) else { return false };
    let message = error.to_string().to_lowercase();
    NETWORK_ERRORS.into_iter().any(|part| message.contains(part))
}
