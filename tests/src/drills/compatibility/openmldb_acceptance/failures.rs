//! Items in which servers crash or are disconnected, and the remaining servers keep serving.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use stela_client::ReadFrom;

use super::bench::{Bench, CONDITION_TIMEOUT, alive_leader};
use crate::cluster::Role;
use crate::net::{Flow, Party, between};
use crate::workload::{DB, create_table};

pub async fn a_killed_leader_is_replaced(bench: &mut Bench) -> Result<String> {
    let leader = bench.leader("t", 0).await?;
    bench.cluster.kill(bench.server_index(&leader)?)?;
    let took = bench.await_failover_from("t", &leader).await?;

    let partition = bench.partition("t", 0).await?;
    let former = partition
        .replicas
        .iter()
        .find(|replica| replica.endpoint == leader)
        .context("no former leader")?;
    ensure!(former.leader && !former.alive, "the former leader is shown as {former:?}");

    bench.put("t", 20).await?;
    await_followers_caught_up(bench, &leader).await?;
    Ok(format!("failed over after {took:.1?}"))
}

/// Waits until every partition of `t` has at least two live replicas outside the tablet `excluded`, all at the same
/// offset.
async fn await_followers_caught_up(bench: &Bench, excluded: &str) -> Result<()> {
    bench
        .wait_until("the followers have caught up", || async {
            let partitions = bench.partitions("t").await?;
            Ok(partitions.iter().all(|partition| {
                let live_replicas = || {
                    partition
                        .replicas
                        .iter()
                        .filter(|replica| replica.endpoint != excluded && replica.alive)
                };
                let offset = live_replicas().map(|replica| replica.offset).max();
                live_replicas().count() >= 2
                    && live_replicas().all(|replica| Some(replica.offset) == offset)
            }))
        })
        .await
        .map(drop)
}

pub async fn an_isolated_leader_is_replaced(bench: &mut Bench) -> Result<String> {
    let leader = bench.leader("t", 0).await?;
    bench.isolate(bench.server_index(&leader)?)?;
    let took = bench.await_failover_from("t", &leader).await?;
    bench.put("t", 20).await?;
    await_followers_caught_up(bench, &leader).await?;
    Ok(format!("failed over after {took:.1?}"))
}

pub async fn a_killed_follower_does_not_interrupt_writes(bench: &mut Bench) -> Result<String> {
    let before = bench.leader("t", 1).await?;
    let follower = bench.followers("t", 1).await?.remove(0);
    bench.cluster.kill(bench.server_index(&follower)?)?;

    let started = Instant::now();
    bench.put("t", 20).await?;
    let took = started.elapsed();
    bench.await_alive_status("t", &follower, false).await?;
    ensure!(bench.leader("t", 1).await? == before, "the leader changed");
    Ok(format!("20 rows in {took:.1?}"))
}

pub async fn a_flapping_leader_stabilizes(bench: &mut Bench) -> Result<String> {
    let leader = bench.leader("t", 0).await?;
    for _ in 0..2 {
        bench.restart(&leader).await?;
        bench.put("t", 5).await?;
    }
    let took = bench.await_fully_replicated().await?;
    Ok(format!("fully replicated after {took:.1?}"))
}

pub async fn a_former_leader_with_the_complete_log_is_elected(bench: &mut Bench) -> Result<String> {
    let first = bench.leader("t", 0).await?;
    bench.restart(&first).await?;
    bench.await_fully_replicated().await?;
    let second = bench.leader("t", 0).await?;
    ensure!(second != first, "the restarted leader is still the leader");
    let third = bench
        .followers("t", 0)
        .await?
        .into_iter()
        .find(|follower| *follower != first)
        .context("no third replica")?;

    // The third replica misses the following writes.
    bench.isolate(bench.server_index(&third)?)?;
    bench.await_alive_status("t", &third, false).await?;
    bench.put("t", 20).await?;

    bench.cluster.kill(bench.server_index(&second)?)?;
    bench
        .wait_until("the first leader leads again", || async {
            Ok(bench.leader("t", 0).await? == first)
        })
        .await?;
    bench.put("t", 5).await?;
    Ok(String::new())
}

pub async fn a_nameserver_and_a_tablet_die_together(bench: &mut Bench) -> Result<String> {
    let nameserver = bench.client.leader().await?;
    let tablet = bench.leader("t", 0).await?;
    bench.cluster.kill(bench.server_index(&nameserver)?)?;
    bench.cluster.kill(bench.server_index(&tablet)?)?;
    bench.put("t", 20).await?;

    bench.start_server(&tablet).await?;
    bench.start_server(&nameserver).await?;
    let took = bench.await_fully_replicated().await?;
    Ok(format!("offsets equal after {took:.1?}"))
}

pub async fn the_in_sync_set_never_becomes_empty(bench: &mut Bench) -> Result<String> {
    for server in bench.cluster.servers_with_role(Role::Tablet) {
        bench.isolate(server)?;
        // Stay isolated until the cluster reacts: the in-sync set shrinks, or the tablet is reported as offline.
        let endpoint = bench.cluster.servers[server].endpoint.clone();
        bench.await_alive_status("t", &endpoint, false).await?;
    }

    for partition in bench.partitions("t").await? {
        let members = partition.replicas.iter().filter(|replica| replica.in_sync).count();
        ensure!(members >= 1, "the in-sync set is empty in {partition:?}");
    }

    bench.cluster.heal().await?;
    let took = bench.await_fully_replicated().await?;
    Ok(format!("fully replicated {took:.1?} after the links healed"))
}

pub async fn nameserver_failover_keeps_all_metadata(bench: &mut Bench) -> Result<String> {
    let admin = bench.client.admin();

    // A changed setting and an operation are part of the metadata that must survive.
    bench.set_auto_failover(false).await?;
    let spare = bench.spare_tablet("t", 0).await?;
    admin.add_replica(Bench::table_name("t"), vec![0], &spare).await?;

    let tables =
        |listed: stela_proto::nameserver::ShowTableReply| -> BTreeSet<(u32, String, usize)> {
            let row = |listing: stela_proto::nameserver::TableRow| {
                let table = listing.table.unwrap_or_default();
                (table.tid, table.name, listing.partitions.len())
            };
            listed.tables.into_iter().map(row).collect()
        };
    let before = tables(admin.show_table(DB, "", false).await?);

    for _ in 0..2 {
        let leader = bench.client.leader().await?;
        bench.cluster.kill(bench.server_index(&leader)?)?;
        bench
            .wait_until("another nameserver leads", || async {
                Ok(bench.client.leader().await? != leader)
            })
            .await?;

        let listed = tables(bench.client.admin().show_table(DB, "", false).await?);
        ensure!(listed == before, "tables before {before:?}, now {listed:?}");
        let conf = bench.client.admin().conf_get("auto_failover").await?.rows;
        ensure!(conf.iter().any(|row| row.value == "false"), "auto_failover was reset: {conf:?}");
        let healthy = bench.client.admin().show_tablet().await?.tablets;
        ensure!(healthy.iter().all(|tablet| tablet.healthy) && healthy.len() == 4, "{healthy:?}");
        bench.start_server(&leader).await?;
    }

    // The operation that began under the first leader must have completed.
    bench.await_operations().await?;
    let ops = bench.client.admin().show_op_status(DB, "t", Some(0)).await?.ops;
    let added = ops.iter().rfind(|op| op.r#type == "kAddReplicaOP").context("the op is lost")?;
    ensure!(added.status == "kDone", "{added:?}");
    Ok(String::new())
}

pub async fn a_nameserver_restart_does_not_interrupt_writes(bench: &mut Bench) -> Result<String> {
    let leader = bench.client.leader().await?;
    let standby = bench.cluster.servers_with_role(Role::Nameserver).into_iter();
    let standby = standby
        .map(|server| bench.cluster.servers[server].endpoint.clone())
        .find(|endpoint| *endpoint != leader)
        .context("no standby")?;

    let started = Instant::now();
    bench.cluster.kill(bench.server_index(&standby)?)?;
    bench.put("t", 20).await?;
    bench.client.admin().conf_set("auto_failover", "true").await?;
    let took = started.elapsed();
    bench.start_server(&standby).await?;
    Ok(format!("20 rows and a confset in {took:.1?}"))
}

pub async fn two_nameservers_fail_and_then_all(bench: &mut Bench) -> Result<String> {
    let holders: Vec<String> = bench
        .partition("t", 0)
        .await?
        .replicas
        .into_iter()
        .map(|replica| replica.endpoint)
        .collect();
    for holder in &holders[..2] {
        bench.cluster.kill(bench.server_index(holder)?)?;
    }

    let killed = Instant::now();
    bench
        .wait_until("partition 0 is served", || async {
            let partition = bench.partition("t", 0).await?;
            Ok(partition.serving && alive_leader(&partition) == holders[2])
        })
        .await?;
    bench.put("t", 10).await?;
    // Only `t` is verified, because the single replicas of table `one` may be on the killed tablets.
    bench.verify_table("t").await?;
    let took = killed.elapsed();
    ensure!(took < CONDITION_TIMEOUT, "{took:?}");

    bench.cluster.kill(bench.server_index(&holders[2])?)?;
    // Without replicas, a read must return an error, never an empty result.
    let client = bench.cluster.client_of(0, Duration::from_secs(3)).await?;
    let handle = client.table(DB, "t").await?;
    let index = handle.first_index();
    let mut errors = 0;
    for number in 1..=40 {
        let key = format!("k{number}");
        if handle.partition_of(key.as_bytes()) != 0 {
            continue;
        }
        match client.get(&handle, index, key.as_bytes(), 0, ReadFrom::Leader).await {
            Err(_) => errors += 1,
            Ok(row) => anyhow::bail!("without replicas, {key} reads as {row:?}"),
        }
        if errors == 2 {
            break;
        }
    }
    ensure!(errors > 0, "no key of partition 0 was read");

    for holder in &holders {
        bench.start_server(holder).await?;
    }
    let recovery_time = bench.await_fully_replicated().await?;
    Ok(format!(
        "10 rows written and all read {took:.1?} after two failed; fully replicated {recovery_time:.1?} after all came back"
    ))
}

pub async fn a_leader_is_isolated_from_each_kind_of_peer(bench: &mut Bench) -> Result<String> {
    let mut timings = Vec::new();
    for (peers, kind) in [
        ("nameservers", Some(Role::Nameserver)),
        ("tablets", Some(Role::Tablet)),
        ("clients", None),
    ] {
        let leader = bench.leader("t", 0).await?;
        let server = bench.server_index(&leader)?;
        match kind {
            Some(role) => bench.cut_off(server, role, Flow::Cut)?,
            None => {
                let links = between(&[Party::Server(server)], &[Party::Clients(0)], Flow::Cut);
                bench.net()?.set(links);
            }
        }

        let started = Instant::now();
        if kind.is_none() {
            // A leader that is cut off only from clients keeps its role. The writes therefore go through a second
            // client, whose links are intact.
            let other = bench.cluster.client_of(1, CONDITION_TIMEOUT).await?;
            let disconnected = std::mem::replace(&mut bench.client, other);
            bench.put("t", 10).await?;
            bench.client = disconnected;
        } else {
            bench.put("t", 10).await?;
        }
        timings.push(format!("{peers} {:.1?}", started.elapsed()));

        bench.cluster.heal().await?;
        bench.await_fully_replicated().await?;
        bench.verify().await?;
    }
    Ok(format!("10 rows while cut off from: {}", timings.join(", ")))
}

pub async fn one_name_is_created_and_dropped_concurrently(bench: &mut Bench) -> Result<String> {
    let mut created = 0;
    let started = Instant::now();
    // Drops race with creations, so an unpredictable number of creations fail. Retry until enough of them have
    // succeeded.
    while created < 5 {
        ensure!(started.elapsed() < CONDITION_TIMEOUT * 2, "only {created} were created");
        let attempts = (0..4).map(|number| {
            let cluster = &bench.cluster;
            async move {
                let client = cluster.client_of(number, CONDITION_TIMEOUT).await?;
                let succeeded = create_table(&client, "same", 2, 3).await.is_ok();
                if number % 2 == 1 {
                    let _ = client.admin().drop_table(DB, "same").await;
                }
                anyhow::Ok(succeeded)
            }
        });
        let succeeded = futures::future::try_join_all(attempts).await?;
        created += succeeded.iter().filter(|succeeded| **succeeded).count();

        let listed = bench.partitions("same").await?;
        ensure!(listed.is_empty() || listed.len() == 2, "the table is incomplete: {listed:?}");
        // Drop the table if it still exists.
        let _ = bench.client.admin().drop_table(DB, "same").await;
    }

    // No tablet may keep a replica of a dropped table.
    let tids: BTreeSet<u32> = {
        let listed = bench.client.admin().show_table(DB, "", false).await?;
        listed
            .tables
            .iter()
            .filter_map(|table| table.table.as_ref())
            .map(|table| table.tid)
            .collect()
    };
    for server in bench.cluster.servers_with_role(Role::Tablet) {
        bench
            .wait_until("the dropped tables are deleted", || async {
                let mut tablet = bench.cluster.tablet_at(server, 0)?;
                let rows =
                    tablet.get_table_status(stela_proto::tablet::GetTableStatusRequest::default());
                Ok(rows.await?.into_inner().rows.iter().all(|replica| tids.contains(&replica.tid)))
            })
            .await?;
    }
    Ok(format!("created {created} times"))
}
