//! Reports why the state of the cluster could not be read, above all the loss of the nameservers' quorum. Also reports
//! running nameservers on which the quorum cannot rely.

use super::links::Links;
use super::writes::STALL_THRESHOLD_SECS;
use super::{Facts, Findings, Level, list_names};
use crate::readiness::BROKEN_LINKS;
use crate::readiness::{DISK_HANGS, LAGS};

/// Reports missing facts. `are_far` means that the round-trip time between the nameservers explains a lost quorum.
pub(super) fn check(facts: &Facts, are_far: bool, findings: &mut Findings) {
    if let Some(reason) = &facts.waiting {
        findings.add(
            "not-a-member",
            Level::Bad,
            format!("this nameserver is not a member of a cluster yet: {reason}"),
            "It serves no metadata.",
            "start the other nameservers; a new cluster must be bootstrapped once: docs/operate/deployment.md",
        );
    }

    if let Some(error) = &facts.connect_error {
        findings.add(
            "not-examined",
            Level::Bad,
            format!("the cluster cannot be examined: {error}"),
            "Clients probably cannot connect either.",
            "check the nameservers' logs, addresses and certificates",
        );
    } else if let Some(error) = &facts.leader_error {
        report_missing_leader(facts, error, are_far, findings);
    } else if let Some(leader) = facts.stalled_leader() {
        findings.add(
            "no-majority",
            Level::Bad,
            format!("the nameservers have no quorum: their leader {leader} cannot commit changes"),
            "Nothing fails over, no table can be changed, and partitions cannot be checked.",
            match &hung_disks(facts)[..] {
                [] => format!("start the nameservers that are down; check the disks of the others, and the delay and the MTU of their links; if only {leader} is affected, stop it"),
                hung => format!("repair the disk of {}, or start the nameservers that are down", list_names(hung)),
            },
        );
    } else if let Some(hung) = hung_majority(facts) {
        findings.add(
            "no-majority",
            Level::Bad,
            format!("the nameservers have no quorum: the disks of {} hang", list_names(&hung)),
            "Nothing fails over, and no table can be changed.",
            "repair these disks, or start the nameservers that are down",
        );
    } else if !facts.missing.is_empty() {
        findings.add(
            "not-examined",
            Level::Warning,
            format!("the leading nameserver did not report {}", facts.missing.join("; ")),
            "The cluster may have problems that are not listed.",
            "try again; if this persists, check the load and the log of the leading nameserver",
        );
    }
}

/// Reports the running voters that could not help to replace the leader, because of their disks or their links.
pub(super) fn check_running_voters(facts: &Facts, findings: &mut Findings) {
    for endpoint in &hung_disks(facts) {
        findings
            .add(
                "nameserver-down",
                Level::Warning,
                format!("the disk of nameserver {endpoint} hangs"),
                "It stores no changes, so the quorum cannot rely on it.",
                "check its disk; if that is lost, restart it with an empty directory",
            )
            .for_server(endpoint);
    }

    for endpoint in &lagging_voters(facts) {
        findings
            .add(
                "nameserver-down",
                Level::Warning,
                format!("nameserver {endpoint} answers the leader, but has not caught up"),
                "The quorum cannot rely on it yet.",
                "if this persists, check its disk, and the bandwidth and the MTU of its link to the leader",
            )
            .for_server(endpoint);
    }

    // A lost quorum names the links itself.
    let down = broken_links(facts);
    if !down.is_empty() && facts.leader_error.is_none() {
        findings.add(
            "nameserver-down",
            Level::Warning,
            format!("these links between the nameservers are down: {}", down.join(", ")),
            "If the leader stops, the others may be unable to elect another.",
            "check the firewall, the delay and the MTU between these nameservers",
        );
    }
}

/// Describes the broken links. The metrics name those that drop everything, and the readiness checks also reveal those
/// that drop only large packets, or have just failed.
fn broken_links(facts: &Facts) -> Vec<String> {
    let is_unready = |endpoint: &str| facts.unready.contains_key(endpoint);
    let severed = Links::of_answering_members(facts).severed(is_unready);
    if !severed.is_empty() {
        return severed;
    }

    let lists = facts.unready.values().filter_map(|reason| reason.strip_prefix(BROKEN_LINKS));
    lists.map(str::to_owned).collect()
}

/// Returns whether a running voter lags, or has a hung disk or a broken link. The placement knows nothing of these.
pub(crate) fn has_impaired_voter(facts: &Facts) -> bool {
    !lagging_voters(facts).is_empty()
        || !hung_disks(facts).is_empty()
        || !broken_links(facts).is_empty()
}

/// Returns the nameservers whose running sync or readiness check has stalled.
fn hung_disks(facts: &Facts) -> Vec<String> {
    let hung = facts.answering_servers().filter(|(endpoint, metrics)| {
        metrics.get("stela_raft_sync_running_seconds") >= Some(STALL_THRESHOLD_SECS)
            || facts.unready.get(*endpoint).is_some_and(|reason| reason == DISK_HANGS)
    });
    hung.map(|(endpoint, _)| endpoint.clone()).collect()
}

/// Returns the voters whose disks hang, if the others that answer are too few to commit a change.
fn hung_majority(facts: &Facts) -> Option<Vec<String>> {
    let mut hung = hung_disks(facts);
    hung.retain(|endpoint| facts.nameservers.contains(endpoint));

    let working = facts.members.iter().filter(|member| member.voter && member.answers);
    let working = working.filter(|member| !hung.contains(&member.endpoint)).count();
    (!hung.is_empty() && 2 * working <= facts.nameservers.len()).then_some(hung)
}

/// Returns the voters that do not receive the leader's entries. A learner lags while it joins, and no member is ready
/// without a quorum.
fn lagging_voters(facts: &Facts) -> Vec<String> {
    if facts.stalled_leader().is_some() {
        return Vec::new();
    }

    let hung = hung_disks(facts);
    let lags = |voter: &&String| {
        facts.unready.get(*voter).is_some_and(|reason| reason == LAGS) && !hung.contains(voter)
    };
    facts.nameservers.iter().filter(lags).cloned().collect()
}

fn report_missing_leader(facts: &Facts, error: &str, are_far: bool, findings: &mut Findings) {
    let silent = facts.silent_voters();
    let voters = facts.nameservers.len();
    let (title, remedy) = if facts.has_quorum_witness() {
        (
            format!("the nameservers report a quorum, but their leader does not answer: {error}"),
            "try again; if this persists, check the leader's log, disk and network".to_owned(),
        )
    } else if facts.is_majority_silent() {
        let verb = if silent.len() == 1 { "does" } else { "do" };
        (
            format!(
                "the nameservers have no quorum: {} of {voters} {verb} not answer: {}",
                silent.len(),
                list_names(&silent)
            ),
            "start a majority of the nameservers; if their disks are lost: docs/operate/disaster-recovery.md#recover-from-loss-of-quorum".to_owned(),
        )
    } else {
        describe_running_majority(facts, voters - silent.len())
    };

    let impact = "Nothing fails over, no table can be changed, and tablets and tables cannot be checked. Partitions whose replicas are all running are still served.";
    let finding = findings.add("no-majority", Level::Bad, title, impact, remedy);
    if !are_far {
        finding.suggest_start(facts, "nameserver", &silent);
    }
}

/// Returns the title and the remedy for a lost quorum although `running` nameservers would be enough for one.
fn describe_running_majority(facts: &Facts, running: usize) -> (String, String) {
    let voters = facts.nameservers.len();
    let mut title =
        format!("the nameservers have no quorum, although {running} of {voters} are running");

    let links = Links::new(facts);
    let down = links.down();
    if !down.is_empty() {
        title.push_str(&format!("; these links are down: {}", down.join(", ")));
    }

    let mut stale = facts.answering_servers();
    if let Some((endpoint, _)) =
        stale.find(|(_, metrics)| metrics.get("stela_raft_lacks_entries") == Some(1.0))
    {
        title.push_str(&format!("; {endpoint} and all that it reaches lack committed metadata"));
        let remedy = "start or reconnect the nameserver that has it; if that is lost: docs/operate/disaster-recovery.md#recover-a-nameserver-that-has-a-stale-disk";
        return (title, remedy.to_owned());
    }

    let wait = "an election takes a few seconds; if this persists, check their logs and the network between them";
    (title, links.remedy().unwrap_or_else(|| wait.to_owned()))
}
