//! Items in which servers crash or are disconnected, and the remaining servers keep serving.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use stela_client::ReadFrom;

use super::bench::{Bench, CONDITION_TIMEOUT, alive_leader};
use crate::cluster::Role;
use crate::net::{Flow, Party, between};
use crate::workload::{DB, create_table};

pub async fn a_killed_leader_is_replaced(b: &mut Bench) -> Result<String> {
    let leader = b.leader("t", 0).await?;
    b.cluster.kill(b.server_index(&leader)?)?;
    let took = b.await_failover_from("t", &leader).await?;
    let partition = b.partition("t", 0).await?;
    let former =
        partition.replicas.iter().find(|r| r.endpoint == leader).context("no former leader")?;
    ensure!(former.leader && !former.alive, "the former leader is shown as {former:?}");
    b.put("t", 20).await?;
    await_followers_caught_up(b, &leader).await?;
    Ok(format!("failed over after {took:.1?}"))
}

/// Waits until every partition of `t` has at least two live replicas outside the tablet `excluded`, all at the same
/// offset.
async fn await_followers_caught_up(b: &Bench, excluded: &str) -> Result<()> {
    b.wait_until("the followers have caught up", || async {
        let partitions = b.partitions("t").await?;
        Ok(partitions.iter().all(|p| {
            let live_replicas = || p.replicas.iter().filter(|r| r.endpoint != excluded && r.alive);
            let offset = live_replicas().map(|r| r.offset).max();
            live_replicas().count() >= 2 && live_replicas().all(|r| Some(r.offset) == offset)
        }))
    })
    .await
    .map(drop)
}

pub async fn an_isolated_leader_is_replaced(b: &mut Bench) -> Result<String> {
    let leader = b.leader("t", 0).await?;
    b.isolate(b.server_index(&leader)?)?;
    let took = b.await_failover_from("t", &leader).await?;
    b.put("t", 20).await?;
    await_followers_caught_up(b, &leader).await?;
    Ok(format!("failed over after {took:.1?}"))
}

pub async fn a_killed_follower_does_not_interrupt_writes(b: &mut Bench) -> Result<String> {
    let before = b.leader("t", 1).await?;
    let follower = b.followers("t", 1).await?.remove(0);
    b.cluster.kill(b.server_index(&follower)?)?;
    let started = Instant::now();
    b.put("t", 20).await?;
    let took = started.elapsed();
    b.await_alive_status("t", &follower, false).await?;
    ensure!(b.leader("t", 1).await? == before, "the leader changed");
    Ok(format!("20 rows in {took:.1?}"))
}

pub async fn a_flapping_leader_stabilizes(b: &mut Bench) -> Result<String> {
    let leader = b.leader("t", 0).await?;
    for _ in 0..2 {
        b.restart(&leader).await?;
        b.put("t", 5).await?;
    }
    let took = b.await_fully_replicated().await?;
    Ok(format!("fully replicated after {took:.1?}"))
}

pub async fn a_former_leader_with_the_complete_log_is_elected(b: &mut Bench) -> Result<String> {
    let first = b.leader("t", 0).await?;
    b.restart(&first).await?;
    b.await_fully_replicated().await?;
    let second = b.leader("t", 0).await?;
    ensure!(second != first, "the restarted leader is still the leader");
    let third =
        b.followers("t", 0).await?.into_iter().find(|f| *f != first).context("no third replica")?;
    // The third replica misses the following writes.
    b.isolate(b.server_index(&third)?)?;
    b.await_alive_status("t", &third, false).await?;
    b.put("t", 20).await?;
    b.cluster.kill(b.server_index(&second)?)?;
    b.wait_until("the first leader leads again", || async { Ok(b.leader("t", 0).await? == first) })
        .await?;
    b.put("t", 5).await?;
    Ok(String::new())
}

pub async fn a_nameserver_and_a_tablet_die_together(b: &mut Bench) -> Result<String> {
    let nameserver = b.client.leader().await?;
    let tablet = b.leader("t", 0).await?;
    b.cluster.kill(b.server_index(&nameserver)?)?;
    b.cluster.kill(b.server_index(&tablet)?)?;
    b.put("t", 20).await?;
    b.start_server(&tablet).await?;
    b.start_server(&nameserver).await?;
    let took = b.await_fully_replicated().await?;
    Ok(format!("offsets equal after {took:.1?}"))
}

pub async fn the_in_sync_set_never_becomes_empty(b: &mut Bench) -> Result<String> {
    for at in b.cluster.servers_with_role(Role::Tablet) {
        b.isolate(at)?;
        // Stay isolated until the cluster reacts: the in-sync set shrinks, or the tablet is reported as offline.
        let endpoint = b.cluster.servers[at].endpoint.clone();
        b.await_alive_status("t", &endpoint, false).await?;
    }
    for partition in b.partitions("t").await? {
        let members = partition.replicas.iter().filter(|r| r.in_sync).count();
        ensure!(members >= 1, "the in-sync set is empty in {partition:?}");
    }
    b.cluster.heal().await?;
    let took = b.await_fully_replicated().await?;
    Ok(format!("fully replicated {took:.1?} after the links healed"))
}

pub async fn nameserver_failover_keeps_all_metadata(b: &mut Bench) -> Result<String> {
    let admin = b.client.admin();
    b.set_auto_failover(false).await?;
    let spare = b.spare_tablet("t", 0).await?;
    admin.add_replica(Bench::table_name("t"), vec![0], &spare).await?;
    let tables =
        |shown: stela_proto::nameserver::ShowTableReply| -> BTreeSet<(u32, String, usize)> {
            let row = |t: stela_proto::nameserver::TableRow| {
                let table = t.table.unwrap_or_default();
                (table.tid, table.name, t.partitions.len())
            };
            shown.tables.into_iter().map(row).collect()
        };
    let before = tables(admin.show_table(DB, "", false).await?);
    for _ in 0..2 {
        let leader = b.client.leader().await?;
        b.cluster.kill(b.server_index(&leader)?)?;
        b.wait_until("another nameserver leads", || async {
            Ok(b.client.leader().await? != leader)
        })
        .await?;
        let shown = tables(b.client.admin().show_table(DB, "", false).await?);
        ensure!(shown == before, "tables before {before:?}, now {shown:?}");
        let conf = b.client.admin().conf_get("auto_failover").await?.rows;
        ensure!(conf.iter().any(|r| r.value == "false"), "auto_failover was reset: {conf:?}");
        let healthy = b.client.admin().show_tablet().await?.tablets;
        ensure!(healthy.iter().all(|t| t.healthy) && healthy.len() == 4, "{healthy:?}");
        b.start_server(&leader).await?;
    }
    b.await_operations().await?;
    let ops = b.client.admin().show_op_status(DB, "t", Some(0)).await?.ops;
    let added = ops.iter().rfind(|op| op.r#type == "kAddReplicaOP").context("the op is lost")?;
    ensure!(added.status == "kDone", "{added:?}");
    Ok(String::new())
}

pub async fn a_nameserver_restart_does_not_interrupt_writes(b: &mut Bench) -> Result<String> {
    let leader = b.client.leader().await?;
    let standby = b.cluster.servers_with_role(Role::Nameserver).into_iter();
    let standby = standby
        .map(|at| b.cluster.servers[at].endpoint.clone())
        .find(|e| *e != leader)
        .context("no standby")?;
    let started = Instant::now();
    b.cluster.kill(b.server_index(&standby)?)?;
    b.put("t", 20).await?;
    b.client.admin().conf_set("auto_failover", "true").await?;
    let took = started.elapsed();
    b.start_server(&standby).await?;
    Ok(format!("20 rows and a confset in {took:.1?}"))
}

pub async fn two_nameservers_fail_and_then_all(b: &mut Bench) -> Result<String> {
    let holders: Vec<String> =
        b.partition("t", 0).await?.replicas.into_iter().map(|r| r.endpoint).collect();
    for holder in &holders[..2] {
        b.cluster.kill(b.server_index(holder)?)?;
    }
    let killed = Instant::now();
    b.wait_until("partition 0 is served", || async {
        let p = b.partition("t", 0).await?;
        Ok(p.serving && alive_leader(&p) == holders[2])
    })
    .await?;
    b.put("t", 10).await?;
    // Only `t` is verified, because the single replicas of table `one` may be on the killed tablets.
    b.verify_table("t").await?;
    let took = killed.elapsed();
    ensure!(took < CONDITION_TIMEOUT, "{took:?}");
    b.cluster.kill(b.server_index(&holders[2])?)?;
    // Without replicas, a read must return an error, never an empty result.
    let client = b.cluster.client_of(0, Duration::from_secs(3)).await?;
    let handle = client.table(DB, "t").await?;
    let index = handle.first_index();
    let mut errors = 0;
    for n in 1..=40 {
        let key = format!("k{n}");
        if handle.partition_of(key.as_bytes()) != 0 {
            continue;
        }
        match client.get(&handle, index, key.as_bytes(), 0, ReadFrom::Leader).await {
            Err(_) => errors += 1,
            Ok(got) => anyhow::bail!("without replicas, {key} reads as {got:?}"),
        }
        if errors == 2 {
            break;
        }
    }
    ensure!(errors > 0, "no key of partition 0 was read");
    for holder in &holders {
        b.start_server(holder).await?;
    }
    let recovery_time = b.await_fully_replicated().await?;
    Ok(format!(
        "10 rows written and all read {took:.1?} after two failed; fully replicated {recovery_time:.1?} after all came back"
    ))
}

pub async fn a_leader_is_isolated_from_each_kind_of_peer(b: &mut Bench) -> Result<String> {
    let mut timings = Vec::new();
    for (peers, kind) in [
        ("nameservers", Some(Role::Nameserver)),
        ("tablets", Some(Role::Tablet)),
        ("clients", None),
    ] {
        let leader = b.leader("t", 0).await?;
        let at = b.server_index(&leader)?;
        match kind {
            Some(role) => b.cut_off(at, role, Flow::Cut)?,
            None => {
                let links = between(&[Party::Server(at)], &[Party::Clients(0)], Flow::Cut);
                b.net()?.set(links);
            }
        }
        let started = Instant::now();
        if kind.is_none() {
            // A leader that is cut off only from clients keeps its role. The writes therefore go through a second
            // client, whose links are intact.
            let other = b.cluster.client_of(1, CONDITION_TIMEOUT).await?;
            let disconnected = std::mem::replace(&mut b.client, other);
            b.put("t", 10).await?;
            b.client = disconnected;
        } else {
            b.put("t", 10).await?;
        }
        timings.push(format!("{peers} {:.1?}", started.elapsed()));
        b.cluster.heal().await?;
        b.await_fully_replicated().await?;
        b.verify().await?;
    }
    Ok(format!("10 rows while cut off from: {}", timings.join(", ")))
}

pub async fn one_name_is_created_and_dropped_concurrently(b: &mut Bench) -> Result<String> {
    let (mut created, started) = (0, Instant::now());
    // Drops race with creations, so an unpredictable number of creations fail. Retry until enough of them have
    // succeeded.
    while created < 5 {
        ensure!(started.elapsed() < CONDITION_TIMEOUT * 2, "only {created} were created");
        let attempts = (0..4).map(|n| {
            let cluster = &b.cluster;
            async move {
                let client = cluster.client_of(n, CONDITION_TIMEOUT).await?;
                let succeeded = create_table(&client, "same", 2, 3).await.is_ok();
                if n % 2 == 1 {
                    let _ = client.admin().drop_table(DB, "same").await;
                }
                anyhow::Ok(succeeded)
            }
        });
        let succeeded = futures::future::try_join_all(attempts).await?;
        created += succeeded.iter().filter(|succeeded| **succeeded).count();
        let shown = b.partitions("same").await?;
        ensure!(shown.is_empty() || shown.len() == 2, "the table is incomplete: {shown:?}");
        // Drop the table if it still exists.
        let _ = b.client.admin().drop_table(DB, "same").await;
    }
    // No tablet may keep a replica of a dropped table.
    let tids: BTreeSet<u32> = {
        let shown = b.client.admin().show_table(DB, "", false).await?;
        shown.tables.iter().filter_map(|t| t.table.as_ref()).map(|t| t.tid).collect()
    };
    for at in b.cluster.servers_with_role(Role::Tablet) {
        b.wait_until("the dropped tables are deleted", || async {
            let mut tablet = b.cluster.tablet_at(at, 0)?;
            let rows =
                tablet.get_table_status(stela_proto::tablet::GetTableStatusRequest::default());
            Ok(rows.await?.into_inner().rows.iter().all(|r| tids.contains(&r.tid)))
        })
        .await?;
    }
    Ok(format!("created {created} times"))
}
