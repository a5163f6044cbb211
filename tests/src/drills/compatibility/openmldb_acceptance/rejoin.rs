//! Items in which servers restart or reconnect, and rejoin the cluster automatically.

use anyhow::{Context as _, Result, ensure};
use stela_common::fs;

use super::bench::Bench;
use crate::cluster::Role;
use crate::net::Flow;
use crate::workload::DB;

pub async fn a_restarted_follower_catches_up(bench: &mut Bench) -> Result<String> {
    let follower = bench.followers("t", 0).await?.remove(0);
    bench.cluster.kill(bench.server_index(&follower)?)?;
    bench.put("t", 40).await?;
    bench.start_server(&follower).await?;
    let took = bench.await_fully_replicated().await?;
    Ok(format!("caught up after {took:.1?}"))
}

pub async fn the_same_tablet_restarts_twice(bench: &mut Bench) -> Result<String> {
    let tablet = bench.leader("t", 0).await?;
    bench.restart(&tablet).await?;
    bench.await_fully_replicated().await?;
    bench.put("t", 10).await?;

    // The second of these restarts interrupts the tablet's recovery.
    bench.restart(&tablet).await?;
    bench.restart(&tablet).await?;
    bench.put("t", 10).await?;
    let took = bench.await_fully_replicated().await?;
    Ok(format!("fully replicated after {took:.1?}"))
}

/// Runs the cases of OpenMLDB's recovery table, which differ in how the leader or a follower fails, what is written
/// before it rejoins, and whether a snapshot is taken. In each case all replicas must converge, and the rejoining
/// replica must receive little more than the entries that it missed, not a full copy.
pub async fn a_rejoin_transfers_only_the_missed_entries(bench: &mut Bench) -> Result<String> {
    let mut results = Vec::new();
    // Write enough rows that a full copy would exceed the byte limit below.
    bench.put("t", 3_000).await?;
    bench.await_fully_replicated().await?;

    for case in REJOIN_CASES {
        let bytes = measure_rejoin(bench, case).await?;
        // The limit allows for the missed entries, heartbeats, read permits and nameserver decisions. A full copy would
        // contain more than 3,000 rows.
        ensure!(bytes < 120_000, "{}: {bytes} bytes were sent", case.name);
        results.push(format!("{}: {bytes} B", case.name));
    }
    Ok(results.join("; "))
}

/// Fails a replica and lets it rejoin. Returns the bytes that its tablet received from other servers while rejoining.
async fn measure_rejoin(bench: &mut Bench, case: RejoinCase) -> Result<u64> {
    let RejoinCase { name, failure, fails_leader, written, snapshot } = case;
    let leader = bench.leader("t", 0).await?;
    let victim = if fails_leader { leader } else { bench.followers("t", 0).await?.remove(0) };
    let server = bench.server_index(&victim)?;
    if snapshot == Some(SnapshotTiming::BeforeFailure) {
        make_snapshots(bench).await?;
    }

    match failure {
        FailureMode::CutFromNameservers => bench.cut_off(server, Role::Nameserver, Flow::Hold)?,
        // Clients can still reach the old leader, and send their next write to it.
        FailureMode::CutFromAllServers => {
            bench.cut_off(server, Role::Nameserver, Flow::Hold)?;
            bench.cut_off(server, Role::Tablet, Flow::Cut)?;
            bench.put("t", 5).await?;
        }
        FailureMode::Killed => bench.cluster.kill(server)?,
    }
    if fails_leader {
        bench.await_failover_from("t", &victim).await.context(name)?;
    } else if failure == FailureMode::Killed {
        bench.await_alive_status("t", &victim, false).await.context(name)?;
    }

    bench.put("t", written).await?;
    if snapshot == Some(SnapshotTiming::AfterFailure) {
        make_snapshots(bench).await?;
    }

    let before = bench.net()?.received(server);
    match failure {
        FailureMode::CutFromNameservers | FailureMode::CutFromAllServers => {
            bench.cluster.heal().await?
        }
        FailureMode::Killed => bench.start_server(&victim).await?,
    }
    bench.await_fully_replicated().await.context(name)?;
    Ok(bench.net()?.received(server) - before)
}

/// One case of the recovery table.
#[derive(Clone, Copy)]
struct RejoinCase {
    name: &'static str,
    failure: FailureMode,
    fails_leader: bool,
    /// The number of rows that are written before the replica rejoins.
    written: usize,
    snapshot: Option<SnapshotTiming>,
}

impl RejoinCase {
    const fn leader(name: &'static str, failure: FailureMode) -> Self {
        Self { name, failure, fails_leader: true, written: 50, snapshot: None }
    }

    const fn follower(name: &'static str, failure: FailureMode) -> Self {
        Self { fails_leader: false, ..Self::leader(name, failure) }
    }

    const fn with_snapshot(self, timing: SnapshotTiming) -> Self {
        Self { snapshot: Some(timing), ..self }
    }
}

const REJOIN_CASES: [RejoinCase; 10] = [
    RejoinCase {
        written: 0,
        ..RejoinCase::leader(
            "leader cut from nameservers, nothing written",
            FailureMode::CutFromNameservers,
        )
    },
    RejoinCase::leader("leader cut, written", FailureMode::CutFromNameservers),
    RejoinCase::leader(
        "leader cut, written, snapshot of the new leader",
        FailureMode::CutFromNameservers,
    )
    .with_snapshot(SnapshotTiming::AfterFailure),
    RejoinCase::leader("leader killed, no snapshot", FailureMode::Killed),
    RejoinCase::leader("leader killed after a snapshot everywhere", FailureMode::Killed)
        .with_snapshot(SnapshotTiming::BeforeFailure),
    RejoinCase::leader("leader killed, snapshot of the new leader", FailureMode::Killed)
        .with_snapshot(SnapshotTiming::AfterFailure),
    RejoinCase::leader("leader alone, a write sent to it", FailureMode::CutFromAllServers),
    RejoinCase::leader(
        "leader alone, written, snapshot of the new leader",
        FailureMode::CutFromAllServers,
    )
    .with_snapshot(SnapshotTiming::AfterFailure),
    RejoinCase::follower("follower cut", FailureMode::CutFromNameservers),
    RejoinCase::follower("follower killed, no snapshot", FailureMode::Killed),
];

#[derive(Clone, Copy, PartialEq, Eq)]
enum FailureMode {
    /// The tablet is cut off from the nameservers.
    CutFromNameservers,
    /// The tablet is cut off from all servers, but not from clients.
    CutFromAllServers,
    Killed,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum SnapshotTiming {
    BeforeFailure,
    AfterFailure,
}

/// Takes a snapshot on the leader of every partition of `t`.
async fn make_snapshots(bench: &Bench) -> Result<()> {
    for partition in bench.partitions("t").await? {
        bench.client.admin().make_snapshot(Bench::table_name("t"), partition.pid).await?;
    }
    bench.await_operations().await
}

pub async fn a_single_replica_leads_again(bench: &mut Bench) -> Result<String> {
    let tablet = bench.leader("one", 0).await?;
    bench.cluster.kill(bench.server_index(&tablet)?)?;
    bench
        .wait_until("there is no leader", || async { Ok(bench.leader("one", 0).await?.is_empty()) })
        .await?;

    bench.start_server(&tablet).await?;
    let took = bench
        .wait_until("the replica leads", || async { Ok(bench.leader("one", 0).await? == tablet) })
        .await?;
    bench.put("one", 10).await?;
    Ok(format!("after {took:.1?}"))
}

pub async fn the_cluster_recovers_after_all_servers_die(bench: &mut Bench) -> Result<String> {
    for server in 0..bench.cluster.servers.len() {
        bench.cluster.kill(server)?;
    }
    bench.cluster.launch_all().await?;
    let took = bench.await_fully_replicated().await?;
    bench.verify().await?;
    bench.put("t", 10).await?;
    Ok(format!("fully replicated {took:.1?} after all were up"))
}

pub async fn every_tablet_restarts_in_turn(bench: &mut Bench) -> Result<String> {
    let rows = bench.acknowledged_in("t") as u64;
    bench
        .wait_until("the offsets cover all rows", || async {
            Ok(total_leader_offset(bench).await? >= rows)
        })
        .await?;

    let mut offsets = total_leader_offset(bench).await?;
    let tablets = bench.cluster.servers_with_role(Role::Tablet);
    for server in &tablets {
        let endpoint = bench.cluster.servers[*server].endpoint.clone();
        bench.restart(&endpoint).await?;
        bench.put("t", 10).await?;
        bench.await_fully_replicated().await?;

        // The restart must neither lose nor duplicate an entry.
        bench
            .wait_until("the offsets have grown", || async {
                Ok(total_leader_offset(bench).await? >= offsets + 10)
            })
            .await?;
        let grown = total_leader_offset(bench).await?;
        ensure!(grown == offsets + 10, "10 rows made the offsets grow by {}", grown - offsets);
        offsets = grown;
    }
    Ok(format!("{} tablets", tablets.len()))
}

/// Returns the sum of the leaders' offsets in table `t`.
async fn total_leader_offset(bench: &Bench) -> Result<u64> {
    let partitions = bench.partitions("t").await?;
    let leaders = partitions.iter().flat_map(|partition| {
        partition.replicas.iter().find(|replica| replica.leader && replica.alive)
    });
    Ok(leaders.map(|replica| replica.offset).sum())
}

pub async fn a_missing_directory_is_never_loaded_as_empty(bench: &mut Bench) -> Result<String> {
    let victim = bench.followers("t", 0).await?.remove(0);
    let server = bench.server_index(&victim)?;

    // The tablet may hold the only replica of a partition of `one`. The directory is moved rather than deleted, so that
    // this replica can be restored.
    let holds_sole_replica = bench.partitions("one").await?;
    let holds_sole_replica = holds_sole_replica
        .iter()
        .flat_map(|partition| &partition.replicas)
        .any(|replica| replica.endpoint == victim);
    bench.cluster.kill(server)?;
    let dir = bench.cluster.servers[server].dir.join("tables");
    let saved_dir = bench.cluster.servers[server].dir.with_extension("aside");
    fs::rename(&bench.cluster.servers[server].dir, &saved_dir)?;
    ensure!(!dir.exists(), "the directory still exists");

    bench.put("t", 10).await?;
    bench.start_server(&victim).await?;
    if holds_sole_replica {
        // A partition also reports that it is waiting while its tablet is merely down. Only the `untrusted` flag of its
        // replica proves that the tablet has registered with the empty directory.
        bench
            .wait_until("the loss of the only replica is reported", || async {
                let partitions = bench.partitions("one").await?;
                let lost = partitions.iter().find(|partition| {
                    partition.replicas.iter().any(|replica| replica.endpoint == victim)
                });
                let lost = lost.context("the tablet holds no partition")?;
                let candidates = bench.client.admin().candidates(DB, "one", lost.pid).await?;
                let is_untrusted = candidates.rows.iter().any(|row| row.untrusted);
                Ok(is_untrusted && !lost.serving && !lost.waits.is_empty())
            })
            .await?;

        bench.cluster.kill(server)?;
        fs::remove_dir_all(&bench.cluster.servers[server].dir)?;
        fs::rename(&saved_dir, &bench.cluster.servers[server].dir)?;
        bench.start_server(&victim).await?;
        elect_restored_replicas(bench, &victim).await?;
    }

    let took = bench.await_fully_replicated().await?;
    Ok(format!("rebuilt from the others after {took:.1?}"))
}

/// Elects the tablet's replicas of `one` again after its original directory was restored. The tablet has registered
/// with another disk in between, so its replicas are untrusted (R14) and only an operator can elect them (R16). Each
/// replica must be listed as a candidate, with its offset, before the election.
async fn elect_restored_replicas(bench: &Bench, endpoint: &str) -> Result<()> {
    let admin = bench.client.admin();
    for partition in bench.partitions("one").await? {
        if partition.replicas.iter().all(|replica| replica.endpoint != endpoint) {
            continue;
        }

        bench
            .wait_until("the replica can be elected", || async {
                let candidates = admin.candidates(DB, "one", partition.pid).await?;
                let row = candidates.rows.first().context("no candidate is shown")?;
                if !(row.known && row.untrusted && row.offset > 0) {
                    return Ok(false);
                }
                let elected =
                    admin.elect(DB, "one", partition.pid, endpoint, candidates.version).await;
                Ok(elected.is_ok())
            })
            .await?;
    }
    Ok(())
}
