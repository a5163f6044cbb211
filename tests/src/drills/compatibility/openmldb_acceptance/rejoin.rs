//! Items in which servers restart or reconnect, and rejoin the cluster automatically.

use anyhow::{Context as _, Result, ensure};
use stela_common::fs;

use super::bench::Bench;
use crate::cluster::Role;
use crate::net::Flow;
use crate::workload::DB;

pub async fn a_restarted_follower_catches_up(b: &mut Bench) -> Result<String> {
    let follower = b.followers("t", 0).await?.remove(0);
    b.cluster.kill(b.server_index(&follower)?)?;
    b.put("t", 40).await?;
    b.start_server(&follower).await?;
    let took = b.await_fully_replicated().await?;
    Ok(format!("caught up after {took:.1?}"))
}

pub async fn the_same_tablet_restarts_twice(b: &mut Bench) -> Result<String> {
    let tablet = b.leader("t", 0).await?;
    b.restart(&tablet).await?;
    b.await_fully_replicated().await?;
    b.put("t", 10).await?;
    // The second of these restarts interrupts the tablet's recovery.
    b.restart(&tablet).await?;
    b.restart(&tablet).await?;
    b.put("t", 10).await?;
    let took = b.await_fully_replicated().await?;
    Ok(format!("fully replicated after {took:.1?}"))
}

/// Runs the cases of OpenMLDB's recovery table, which differ in how the leader or a follower fails, what is written
/// before it rejoins, and whether a snapshot is taken. In each case all replicas must converge, and the rejoining
/// replica must receive little more than the entries that it missed, not a full copy.
pub async fn a_rejoin_transfers_only_the_missed_entries(b: &mut Bench) -> Result<String> {
    let mut results = Vec::new();
    // Write enough rows that a full copy would exceed the byte limit below.
    b.put("t", 3_000).await?;
    b.await_fully_replicated().await?;
    for (case, failure, fails_leader, written, snapshot) in [
        (
            "leader cut from nameservers, nothing written",
            FailureMode::CutFromNameservers,
            true,
            0,
            None,
        ),
        ("leader cut, written", FailureMode::CutFromNameservers, true, 50, None),
        (
            "leader cut, written, snapshot of the new leader",
            FailureMode::CutFromNameservers,
            true,
            50,
            Some(SnapshotTiming::AfterFailure),
        ),
        ("leader killed, no snapshot", FailureMode::Killed, true, 50, None),
        (
            "leader killed after a snapshot everywhere",
            FailureMode::Killed,
            true,
            50,
            Some(SnapshotTiming::BeforeFailure),
        ),
        (
            "leader killed, snapshot of the new leader",
            FailureMode::Killed,
            true,
            50,
            Some(SnapshotTiming::AfterFailure),
        ),
        ("leader alone, a write sent to it", FailureMode::CutFromAllServers, true, 50, None),
        (
            "leader alone, written, snapshot of the new leader",
            FailureMode::CutFromAllServers,
            true,
            50,
            Some(SnapshotTiming::AfterFailure),
        ),
        ("follower cut", FailureMode::CutFromNameservers, false, 50, None),
        ("follower killed, no snapshot", FailureMode::Killed, false, 50, None),
    ] {
        let leader = b.leader("t", 0).await?;
        let victim = if fails_leader { leader } else { b.followers("t", 0).await?.remove(0) };
        let at = b.server_index(&victim)?;
        if snapshot == Some(SnapshotTiming::BeforeFailure) {
            make_snapshots(b).await?;
        }
        match failure {
            FailureMode::CutFromNameservers => b.cut_off(at, Role::Nameserver, Flow::Hold)?,
            // Clients can still reach the old leader, and send their next write to it.
            FailureMode::CutFromAllServers => {
                b.cut_off(at, Role::Nameserver, Flow::Hold)?;
                b.cut_off(at, Role::Tablet, Flow::Cut)?;
                b.put("t", 5).await?;
            }
            FailureMode::Killed => b.cluster.kill(at)?,
        }
        if fails_leader {
            b.await_failover_from("t", &victim).await.with_context(|| case.to_owned())?;
        } else if failure == FailureMode::Killed {
            b.await_alive_status("t", &victim, false).await.with_context(|| case.to_owned())?;
        }
        b.put("t", written).await?;
        if snapshot == Some(SnapshotTiming::AfterFailure) {
            make_snapshots(b).await?;
        }
        let before = b.net()?.received(at);
        match failure {
            FailureMode::CutFromNameservers | FailureMode::CutFromAllServers => {
                b.cluster.heal().await?
            }
            FailureMode::Killed => b.start_server(&victim).await?,
        }
        b.await_fully_replicated().await.with_context(|| case.to_owned())?;
        let bytes = b.net()?.received(at) - before;
        // The limit allows for the missed entries, heartbeats, read permits and nameserver decisions. A full copy would
        // contain more than 3,000 rows.
        ensure!(bytes < 120_000, "{case}: {bytes} bytes were sent");
        results.push(format!("{case}: {bytes} B"));
    }
    Ok(results.join("; "))
}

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
async fn make_snapshots(b: &Bench) -> Result<()> {
    for partition in b.partitions("t").await? {
        b.client.admin().make_snapshot(Bench::table_name("t"), partition.pid).await?;
    }
    b.await_operations().await
}

pub async fn a_single_replica_leads_again(b: &mut Bench) -> Result<String> {
    let tablet = b.leader("one", 0).await?;
    b.cluster.kill(b.server_index(&tablet)?)?;
    b.wait_until("there is no leader", || async { Ok(b.leader("one", 0).await?.is_empty()) })
        .await?;
    b.start_server(&tablet).await?;
    let took = b
        .wait_until("the replica leads", || async { Ok(b.leader("one", 0).await? == tablet) })
        .await?;
    b.put("one", 10).await?;
    Ok(format!("after {took:.1?}"))
}

pub async fn the_cluster_recovers_after_all_servers_die(b: &mut Bench) -> Result<String> {
    for at in 0..b.cluster.servers.len() {
        b.cluster.kill(at)?;
    }
    b.cluster.launch_all().await?;
    let took = b.await_fully_replicated().await?;
    b.verify().await?;
    b.put("t", 10).await?;
    Ok(format!("fully replicated {took:.1?} after all were up"))
}

pub async fn every_tablet_restarts_in_turn(b: &mut Bench) -> Result<String> {
    let rows = b.acknowledged_in("t") as u64;
    b.wait_until("the offsets cover all rows", || async {
        Ok(total_leader_offset(b).await? >= rows)
    })
    .await?;
    let mut offsets = total_leader_offset(b).await?;
    let tablets = b.cluster.servers_with_role(Role::Tablet);
    for at in &tablets {
        let endpoint = b.cluster.servers[*at].endpoint.clone();
        b.restart(&endpoint).await?;
        b.put("t", 10).await?;
        b.await_fully_replicated().await?;
        b.wait_until("the offsets have grown", || async {
            Ok(total_leader_offset(b).await? >= offsets + 10)
        })
        .await?;
        let now = total_leader_offset(b).await?;
        ensure!(now == offsets + 10, "10 rows made the offsets grow by {}", now - offsets);
        offsets = now;
    }
    Ok(format!("{} tablets", tablets.len()))
}

/// Returns the sum of the leaders' offsets in table `t`.
async fn total_leader_offset(b: &Bench) -> Result<u64> {
    let partitions = b.partitions("t").await?;
    let leaders = partitions.iter().flat_map(|p| p.replicas.iter().find(|r| r.leader && r.alive));
    Ok(leaders.map(|r| r.offset).sum())
}

pub async fn a_missing_directory_is_never_loaded_as_empty(b: &mut Bench) -> Result<String> {
    let victim = b.followers("t", 0).await?.remove(0);
    let at = b.server_index(&victim)?;
    // The tablet may hold the only replica of a partition of `one`. The directory is moved rather than deleted, so that
    // this replica can be restored.
    let holds_sole_replica = b.partitions("one").await?;
    let holds_sole_replica =
        holds_sole_replica.iter().flat_map(|p| &p.replicas).any(|r| r.endpoint == victim);
    b.cluster.kill(at)?;
    let dir = b.cluster.servers[at].dir.join("tables");
    let saved_dir = b.cluster.servers[at].dir.with_extension("aside");
    fs::rename(&b.cluster.servers[at].dir, &saved_dir)?;
    ensure!(!dir.exists(), "the directory still exists");
    b.put("t", 10).await?;
    b.start_server(&victim).await?;
    if holds_sole_replica {
        // A partition also reports that it is waiting while its tablet is merely down. Only the `untrusted` flag of its
        // replica proves that the tablet has registered with the empty directory.
        b.wait_until("the loss of the only replica is reported", || async {
            let partitions = b.partitions("one").await?;
            let lost = partitions.iter().find(|p| p.replicas.iter().any(|r| r.endpoint == victim));
            let lost = lost.context("the tablet holds no partition")?;
            let candidates = b.client.admin().candidates(DB, "one", lost.pid).await?;
            let is_untrusted = candidates.rows.iter().any(|row| row.untrusted);
            Ok(is_untrusted && !lost.serving && !lost.waits.is_empty())
        })
        .await?;
        b.cluster.kill(at)?;
        fs::remove_dir_all(&b.cluster.servers[at].dir)?;
        fs::rename(&saved_dir, &b.cluster.servers[at].dir)?;
        b.start_server(&victim).await?;
        elect_restored_replicas(b, &victim).await?;
    }
    let took = b.await_fully_replicated().await?;
    Ok(format!("rebuilt from the others after {took:.1?}"))
}

/// Elects the tablet's replicas of `one` again after its original directory was restored. The tablet has registered
/// with another disk in between, so its replicas are untrusted (R14) and only an operator can elect them (R16). Each
/// replica must be listed as a candidate, with its offset, before the election.
async fn elect_restored_replicas(b: &Bench, endpoint: &str) -> Result<()> {
    let admin = b.client.admin();
    for partition in b.partitions("one").await? {
        if partition.replicas.iter().all(|r| r.endpoint != endpoint) {
            continue;
        }
        b.wait_until("the replica can be elected", || async {
            let shown = admin.candidates(DB, "one", partition.pid).await?;
            let row = shown.rows.first().context("no candidate is shown")?;
            if !(row.known && row.untrusted && row.offset > 0) {
                return Ok(false);
            }
            let elected = admin.elect(DB, "one", partition.pid, endpoint, shown.version).await;
            Ok(elected.is_ok())
        })
        .await?;
    }
    Ok(())
}
