//! Checks of nameservers, tablets and partitions.

use std::collections::BTreeSet;

use stela_proto::nameserver::{PartitionRow, ReplicaRow, TableRow};
use stela_types::plural::pluralize;
use stela_types::units::count;

use super::leaderless::Obstacle;
use super::replica_counts::set_command;
use super::{Facts, Findings, Level, MAX_LISTED_NAMES, Suspects, list_names, quoted, summarize};
use crate::names::table_name;
use crate::round_trip::{required_deadline_ms, round_trip_remedy};

/// A replica that lags by more entries than this is reported.
const MAX_LAG_ENTRIES: u64 = 10_000;

/// Reports nameservers whose round-trip time is too long for the Raft message deadline. Returns whether that
/// explains a lost quorum.
pub(super) fn check_round_trips(facts: &Facts, findings: &mut Findings) -> bool {
    let far = facts.servers.iter().filter_map(|(endpoint, metrics)| {
        let metrics = metrics.as_ref().ok()?;
        let ms = |name| metrics.get(name).map(|seconds| (seconds * 1000.0).round() as u64);
        let round_trip = ms("stela_raft_round_trip_seconds")?;
        let required_ms = required_deadline_ms(round_trip);
        (required_ms > ms("stela_raft_deadline_seconds")?).then(|| (round_trip, endpoint.clone()))
    });
    let (times, endpoints): (Vec<u64>, Vec<String>) = far.unzip();
    let Some(ms) = times.into_iter().max() else { return false };

    // A busy machine also lengthens the round trips. They are to blame only if a running majority has no leader.
    let prevents_quorum =
        facts.leader_error.is_some() && !facts.has_quorum_witness() && !facts.is_majority_silent();
    let level = if prevents_quorum { Level::Bad } else { Level::Warning };
    let setting = round_trip_remedy(ms).replace('_', "-");
    let finding = findings.add(
        "nameservers-apart",
        level,
        format!("nameservers are {ms} ms away from each other: {}", list_names(&endpoints)),
        "Messages between them may time out, which prevents the leader from committing changes.",
        format!("check their CPU load and what delays the network, or {setting}"),
    );
    if !prevents_quorum {
        finding.group = endpoints;
    }
    prevents_quorum
}

/// Reports nameservers that are down or have no vote, and a group that is too small to survive a failure.
pub(super) fn nameservers(facts: &Facts, findings: &mut Findings) {
    for member in &facts.members {
        let endpoint = &member.endpoint;
        if !member.answers {
            let is_down = !facts.servers.get(endpoint).is_some_and(Result::is_ok);
            let remedy = if is_down {
                "start it; if its machine is gone: stela cluster replace-machine OLD NEW"
            } else {
                "it is running, so check its log, and the network and firewall between the nameservers"
            };
            findings
                .add(
                    "nameserver-down",
                    Level::Warning,
                    format!("nameserver {endpoint} does not answer"),
                    "If a majority of the nameservers is gone, nothing fails over and no table can be changed.",
                    remedy,
                )
                .for_server(endpoint)
                .suggest_start(facts, "nameserver", is_down.then_some(endpoint));
        } else if !member.voter {
            let unready = facts.unready.get(endpoint);
            let remedy = unready.map_or("give it a vote".to_owned(), |reason| {
                format!("give it a vote once it is ready; {reason}")
            });
            let finding = findings
                .add(
                    "nameserver-without-vote",
                    Level::Note,
                    format!("nameserver {endpoint} has no vote"),
                    "It is a learner and does not count towards the quorum.",
                    remedy,
                )
                .for_server(endpoint);
            if unready.is_none() {
                finding.suggest(facts.command(&format!("cluster promote {}", quoted(endpoint))));
            }
        }
    }

    let voters = facts.members.iter().filter(|member| member.voter).count();
    if voters == 1 || voters == 2 {
        findings
            .add(
                "few-nameservers",
                Level::Warning,
                format!(
                    "only {}",
                    pluralize(count(voters as u64), "nameserver votes", "nameservers vote")
                ),
                "With fewer than three, the failure of one stops all changes and failovers.",
                "start another one with an empty directory, and add it",
            )
            .suggest(facts.command("cluster add ENDPOINT"));
    }
}

/// Reports tablets that are unreachable or offline, and a cluster that has none.
pub(super) fn tablets(facts: &Facts, findings: &mut Findings) {
    if facts.tablets.is_empty() && facts.missing.is_empty() && !facts.members.is_empty() {
        findings.add(
            "no-tablets",
            Level::Warning,
            "no tablet has registered yet".into(),
            "No table can be created.",
            "start a tablet; if one is running, its log says why it cannot register",
        );
    }

    for tablet in facts.tablets.iter().filter(|tablet| !tablet.leaving || tablet.replicas > 0) {
        let endpoint = &tablet.endpoint;
        if !tablet.unreachable.is_empty() {
            let finding = findings.add(
                "tablet-unreachable",
                Level::Bad,
                format!("nobody can connect to tablet {endpoint}: {}", tablet.unreachable),
                "It sends heartbeats, but neither clients nor other tablets reach it.",
                if tablet.unreachable.contains("TLS") {
                    "correct its --tls-cert, --tls-key or --tls-ca"
                } else {
                    "correct its --endpoint or --listen, or the firewall"
                },
            );
            finding.for_server(endpoint);
        } else if !tablet.healthy {
            let is_down = facts.is_tablet_down(endpoint);
            let remedy = if is_down {
                format!("start it; if its machine is gone, {}", describe_rebuild(facts, endpoint))
            } else {
                "it is running, so check its log, its disk and its network".to_owned()
            };
            let noun = if tablet.replicas == 1 { "replica" } else { "replicas" };
            findings
                .add(
                    "tablet-offline",
                    Level::Warning,
                    format!("tablet {endpoint} is offline, with {} {noun}", tablet.replicas),
                    "Its partitions have one replica less.",
                    remedy,
                )
                .for_server(endpoint)
                .suggest_start(facts, "tablet", is_down.then_some(endpoint));
        }
    }
}

/// Tells what becomes of the replicas of an offline tablet, according to the planner.
fn describe_rebuild(facts: &Facts, endpoint: &str) -> String {
    let mut tablets = facts.placement.iter().flat_map(|placement| &placement.tablets);
    let obstacle =
        tablets.find(|row| row.endpoint == endpoint).and_then(|row| row.rebuild_obstacles.first());

    let mut servers = facts.servers.values().flatten();
    let is_manual = servers.any(|metrics| metrics.get("stela_auto_failover") == Some(0.0));
    match obstacle {
        Some(obstacle) => format!(
            "replace it with stela cluster replace-machine, because not all lost replicas can be rebuilt now ({obstacle})"
        ),
        None if is_manual => format!(
            "rebuild its replicas on others with stela ops scalein --endpoints {endpoint}, because auto_failover is off"
        ),
        None => "its replicas are rebuilt on others after --replace-after".to_owned(),
    }
}

/// Partitions, grouped by problem.
#[derive(Default)]
struct PartitionProblems {
    leaderless: Vec<String>,
    under_replicated: Vec<String>,
    lagging: Vec<String>,
    diverged: Vec<String>,
    /// The reasons why the leaderless partitions are not served.
    obstacles: BTreeSet<Obstacle>,
    /// The stopped tablets that host replicas of the leaderless partitions.
    stopped_tablets: BTreeSet<String>,
    /// The commands that let leaders serve which are below their tables' minimums (R48).
    overrides: BTreeSet<String>,
    /// The unreachable tablets that host replicas of the diverged partitions.
    unreachable_tablets: BTreeSet<String>,
    /// For each diverged partition, the `ops elect` arguments for its best candidate.
    elections: Vec<String>,
    /// The tablets of each leaderless partition.
    leaderless_suspects: Suspects,
    /// The tablets that each under-replicated partition lacks.
    under_replicated_suspects: Suspects,
}

/// Reports the partitions that have a problem, with one finding for each kind of problem.
pub(super) fn partitions(facts: &Facts, findings: &mut Findings) {
    let problems = classify_partitions(facts);
    report_leaderless(facts, &problems, findings);
    report_diverged(facts, &problems, findings);
    report_under_replicated(facts, &problems, findings);
    report_lagging(&problems.lagging, findings);
}

/// Groups the partitions of all tables by their problem.
fn classify_partitions(facts: &Facts) -> PartitionProblems {
    let mut problems = PartitionProblems::default();
    let open_ops =
        facts.ops.iter().filter(|op| ["kInited", "kDoing"].contains(&op.status.as_str()));
    let changing: BTreeSet<_> =
        open_ops.map(|op| (op.db.as_str(), op.name.as_str(), op.pid)).collect();

    for row in &facts.tables {
        let table = row.table.clone().unwrap_or_default();
        let title = table_name(&table.db, &table.name);
        for partition in &row.partitions {
            // A replica beyond the table's number must be in sync too, unless an operation is still copying it.
            let is_changing =
                changing.contains(&(table.db.as_str(), table.name.as_str(), Some(partition.pid)));
            let placed = if is_changing { 0 } else { partition.replicas.len() };
            let required_in_sync = placed.max(table.replica_num as usize);
            classify_partition(facts, &title, required_in_sync, partition, &mut problems);

            if !partition.serving && Obstacle::of(facts, partition) == Obstacle::UnconfirmedEntries
            {
                let zones = if table.min_insync_zones > 1 { " min_insync_zones=1" } else { "" };
                problems.overrides.insert(set_command(
                    facts,
                    &table,
                    &format!("min_insync=1{zones}"),
                ));
            }
        }
    }
    problems
}

/// Reports the partitions that are not served.
fn report_leaderless(facts: &Facts, problems: &PartitionProblems, findings: &mut Findings) {
    if problems.leaderless.is_empty() {
        return;
    }

    let finding = findings.add(
        "partition-not-served",
        Level::Bad,
        summarize(&problems.leaderless, "partition is", "partitions are", "not served"),
        "Their rows can be neither read nor written.",
        "",
    );
    finding.suspecting(problems.leaderless_suspects.clone());
    finding.suggest_recovery(
        facts,
        &problems.obstacles,
        &problems.stopped_tablets,
        &problems.overrides,
    );
}

/// Reports the partitions with diverged replicas, and suggests the elections that resolve them.
fn report_diverged(facts: &Facts, problems: &PartitionProblems, findings: &mut Findings) {
    if problems.diverged.is_empty() {
        return;
    }

    let unreachable = &problems.unreachable_tablets;
    let finding = findings.add(
        "copies-set-aside",
        Level::Bad,
        summarize(&problems.diverged, "partition has", "partitions have", "diverged replicas"),
        "Their leader lacks entries that these replicas know to be committed; its disk may be stale. The diverged replicas are intact, but serve no requests and are not rebuilt.",
        if unreachable.is_empty() {
            "let one of them lead: stela ops elect --unclean TABLE PARTITION ENDPOINT"
        } else {
            "start the tablets that are down first, since they may have more entries; then elect one replica: stela ops elect --unclean"
        },
    );

    let stopped = unreachable.iter().filter(|tablet| !facts.running_offline.contains_key(*tablet));
    finding.suggest_start(facts, "tablet", stopped);
    for election in &problems.elections {
        finding.suggest(facts.command(&format!("ops elect --unclean {election}")));
    }
}

/// Reports the partitions with too few in-sync replicas. The remedy depends on the likely cause.
fn report_under_replicated(facts: &Facts, problems: &PartitionProblems, findings: &mut Findings) {
    if problems.under_replicated.is_empty() {
        return;
    }

    let is_offline = facts.tablets.iter().any(|tablet| !tablet.healthy && !tablet.leaving);
    let is_slow = facts.has_slow_follower();
    let is_flapping = facts
        .placement
        .iter()
        .flat_map(|placement| &placement.tablets)
        .any(|tablet| tablet.flapping);
    let short_tables = tables_that_lack_replicas(facts);
    let change = short_tables.iter().find_map(|row| row.replica_change.as_ref());
    let growth = change.map(|change| {
        format!("replicas are being added, as stela table show tells; {}", change.detail)
    });
    let remedy = if is_offline && !facts.running_offline.is_empty() {
        "bring the offline tablets back: the replicas rejoin automatically"
    } else if is_offline {
        "start the tablets that are offline: the replicas rejoin automatically"
    } else if is_slow {
        "see the slow disk: the replicas come back when it is fast"
    } else if is_flapping {
        "see the tablet that keeps falling behind: its replicas come back when it keeps up"
    } else if let Some(growth) = &growth {
        growth.trim_end_matches("; ")
    } else if !short_tables.is_empty() {
        "replicas were removed with delreplica: add them again, or lower the table's replica count"
    } else {
        "wait if a tablet was started just now; if it stays so, bring them back"
    };

    let finding = findings.add(
        "replicas-missing",
        Level::Warning,
        summarize(
            &problems.under_replicated,
            "partition has",
            "partitions have",
            "too few replicas in sync",
        ),
        "They are served. The next failure may stop them.",
        remedy,
    );
    finding.suspecting(problems.under_replicated_suspects.clone());
    if is_offline || is_slow || is_flapping {
        return;
    }

    let settled = facts.tables.iter().filter(|row| row.replica_change.is_none());
    let mut replicas =
        settled.flat_map(|row| &row.partitions).flat_map(|partition| &partition.replicas);
    if short_tables.is_empty() || replicas.any(|replica| !replica.in_sync) {
        finding.suggest(facts.command("ops recoverdata --wait"));
    }
    for table in short_tables.iter().filter_map(|row| row.table.as_ref()).take(MAX_LISTED_NAMES) {
        let assignment = format!("replicas={} --wait", table.replica_num);
        finding.suggest(set_command(facts, table, &assignment));
    }
}

/// Returns the tables with a partition that has fewer replicas than the table, whether they are in sync or not.
fn tables_that_lack_replicas(facts: &Facts) -> Vec<&TableRow> {
    let lacks_replicas = |row: &&TableRow| {
        let count = row.table.as_ref().map_or(0, |table| table.replica_num as usize);
        row.replica_change.is_some()
            || row.partitions.iter().any(|partition| partition.replicas.len() < count)
    };
    facts.tables.iter().filter(lacks_replicas).collect()
}

/// Reports the partitions in which a replica lags by more than [`MAX_LAG_ENTRIES`].
fn report_lagging(lagging: &[String], findings: &mut Findings) {
    if !lagging.is_empty() {
        findings.add(
            "replica-behind",
            Level::Warning,
            summarize(lagging, "partition has", "partitions have", "a replica that lags"),
            "A replica lacks more than 10,000 entries.",
            "check the other findings for a slow disk or network, and run getfollower",
        );
    }
}

/// Reports served partitions that reject writes for lack of replicas, or acknowledge them on a single disk. Too few
/// zones are reported with the placement.
pub(super) fn degraded_writes(facts: &Facts, findings: &mut Findings) {
    let mut rejecting = Vec::new();
    let mut rejecting_suspects = Suspects::new();
    let mut on_single_disk = Vec::new();
    let mut single_disk_suspects = Suspects::new();
    for row in &facts.tables {
        let Some(table) = &row.table else { continue };
        for partition in row.partitions.iter().filter(|partition| partition.serving) {
            let name = format!("{} {}", table_name(&table.db, &table.name), partition.pid);
            let in_sync = partition.replicas.iter().filter(|replica| replica.in_sync).count();
            let is_replicated = table.replica_num > 1 && partition.replicas.len() > 1;
            // A nameserver of an earlier release reports only the table's number.
            let min_insync =
                if partition.min_insync == 0 { table.min_insync } else { partition.min_insync };
            if in_sync < min_insync as usize {
                rejecting.push(name);
                rejecting_suspects.insert(out_of_sync_tablets(partition));
            } else if in_sync == 1 && is_replicated && table.min_insync_zones <= 1 {
                on_single_disk.push(name);
                single_disk_suspects.insert(out_of_sync_tablets(partition));
            }
        }
    }

    if !rejecting.is_empty() {
        findings.add(
            "writes-rejected",
            Level::Bad,
            summarize(&rejecting, "partition rejects", "partitions reject", "writes"),
            "Fewer replicas are in sync than min_insync requires. Their rows can still be read.",
            "bring the other replicas back, or lower min_insync with stela table set",
        )
        .suspecting(rejecting_suspects);
    }
    if !on_single_disk.is_empty() {
        findings.add(
            "single-disk",
            Level::Warning,
            summarize(&on_single_disk, "partition acknowledges", "partitions acknowledge", "writes on a single disk"),
            "Only their leader is in sync. If its disk is lost now, so are the writes since the other replicas left.",
            "bring the other replicas back; with min_insync=2, such writes are rejected instead",
        )
        .suspecting(single_disk_suspects);
    }
}

/// Records the most severe problem of a partition, if it has one.
fn classify_partition(
    facts: &Facts,
    title: &str,
    required_in_sync: usize,
    partition: &PartitionRow,
    problems: &mut PartitionProblems,
) {
    let name = format!("{title} {}", partition.pid);
    let newest = partition.replicas.iter().map(|replica| replica.offset).max().unwrap_or(0);
    let is_lagging =
        |replica: &ReplicaRow| replica.known && newest - replica.offset > MAX_LAG_ENTRIES;
    let in_sync = partition.replicas.iter().filter(|replica| replica.in_sync).count();

    let is_offline = |endpoint: &String| {
        facts.tablets.iter().any(|tablet| tablet.endpoint == *endpoint && !tablet.healthy)
    };
    // A returning tablet reports that it serves before it is marked as online.
    let is_leader_offline = is_leader_held(partition)
        && partition
            .replicas
            .iter()
            .filter(|replica| replica.leader)
            .all(|replica| is_offline(&replica.endpoint));

    if partition.replicas.iter().any(|replica| replica.set_aside) {
        let copies = partition.replicas.iter().map(describe_replica).collect::<Vec<_>>().join("; ");
        problems.diverged.push(format!("{name} ({copies})"));

        // The best candidate has the latest epoch and, within it, the most entries. An election is suggested only if
        // all replicas could be compared.
        let candidates =
            partition.replicas.iter().filter(|replica| replica.set_aside && replica.known);
        let longest = candidates.max_by_key(|replica| (replica.last_epoch, replica.offset));
        let unreachable = partition
            .replicas
            .iter()
            .filter(|replica| !replica.known)
            .map(|replica| replica.endpoint.clone());
        let unreachable: Vec<String> = unreachable.collect();
        if unreachable.is_empty() {
            let elect = |replica: &ReplicaRow| {
                format!("{} {} {}", quoted(title), partition.pid, quoted(&replica.endpoint))
            };
            problems.elections.extend(longest.map(elect));
        }
        // An unreachable replica may have a longer log.
        problems.unreachable_tablets.extend(unreachable);
    } else if !partition.serving || is_leader_offline {
        let replicas = partition.replicas.iter().map(|replica| replica.endpoint.clone());
        problems.leaderless_suspects.insert(replicas.clone().collect());
        problems.stopped_tablets.extend(replicas.filter(|tablet| facts.is_tablet_down(tablet)));
        problems.obstacles.insert(Obstacle::of(facts, partition));
        problems.leaderless.push(match partition.waits.as_str() {
            "" => name,
            waits => format!("{name} ({waits})"),
        });
    } else if is_leader_held(partition) {
        let reason = "its leader is held back: updatetablealive releases it";
        // An operator has caused this, so no tablet explains it.
        problems.leaderless_suspects.insert(Vec::new());
        problems.obstacles.insert(Obstacle::ManualControl);
        problems.leaderless.push(format!("{name} ({reason})"));
    } else if in_sync < required_in_sync {
        problems.under_replicated_suspects.insert(out_of_sync_tablets(partition));
        problems.under_replicated.push(name);
    } else if partition.replicas.iter().any(is_lagging) {
        problems.lagging.push(name);
    }
}

/// Returns the tablets whose replicas of the partition are not in sync.
pub(super) fn out_of_sync_tablets(partition: &PartitionRow) -> Vec<String> {
    let absent = partition.replicas.iter().filter(|replica| !replica.in_sync);
    absent.map(|replica| replica.endpoint.clone()).collect()
}

/// Returns whether a serving leader is hidden from clients, which shows as a leader that is not `alive`. Former leaders
/// look the same, so this holds only if no replica is a live leader.
fn is_leader_held(partition: &PartitionRow) -> bool {
    let mut leaders = partition.replicas.iter().filter(|replica| replica.leader).peekable();
    leaders.peek().is_some() && leaders.all(|leader| !leader.alive)
}

/// Describes a replica's role and log position.
fn describe_replica(replica: &ReplicaRow) -> String {
    let ReplicaRow { endpoint, last_epoch, offset, commit, .. } = replica;
    let role = if replica.set_aside {
        " diverged"
    } else if replica.leader && replica.alive {
        " leads"
    } else {
        ""
    };
    if replica.known {
        format!("{endpoint}{role}: epoch {last_epoch}, offset {offset}, commit {commit}")
    } else {
        format!("{endpoint}: unknown")
    }
}
