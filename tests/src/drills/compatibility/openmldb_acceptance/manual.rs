//! Items that test manual operations.

use anyhow::{Context as _, Result, ensure};

use super::bench::Bench;
use crate::workload::DB;

const AUTO_FAILOVER_ERROR: &str = "auto_failover is enabled";

pub async fn manual_commands_are_refused_while_the_switch_is_on(
    bench: &mut Bench,
) -> Result<String> {
    let admin = bench.client.admin();
    let endpoint = bench.leader("t", 0).await?;
    let other = bench.spare_tablet("t", 0).await?;
    let table = || Bench::table_name("t");

    let rejections = [
        Bench::expect_rejection(admin.offline_endpoint(&endpoint, 0).await)?,
        Bench::expect_rejection(admin.recover_endpoint(&endpoint, false, 0).await)?,
        Bench::expect_rejection(admin.recover_table(table(), 0, &endpoint).await)?,
        Bench::expect_rejection(admin.change_leader_by_hand(DB, "t", 0, Some("")).await)?,
        Bench::expect_rejection(admin.migrate(&endpoint, table(), vec![0], &other).await)?,
        Bench::expect_rejection(admin.update_table_alive(table(), None, &endpoint, false).await)?,
        Bench::expect_rejection(admin.set_table_partition(table(), 0, Vec::new()).await)?,
        Bench::expect_rejection(admin.cancel_op(1).await)?,
    ];
    ensure!(rejections.iter().all(|text| text == AUTO_FAILOVER_ERROR), "{rejections:?}");

    // Manual commands are accepted once `auto_failover` is off.
    bench.set_auto_failover(false).await?;
    admin.change_leader_by_hand(DB, "t", 0, Some("")).await?;
    bench.await_operations().await?;
    // The tablet is running, and may have the only replica of another item's table (R22c).
    admin.force_offline_endpoint(&endpoint, 0).await?;
    bench.await_operations().await?;
    admin.recover_endpoint(&endpoint, false, 0).await?;
    bench.await_operations().await?;
    bench.await_fully_replicated().await?;
    admin.recover_table(table(), 0, &endpoint).await?;
    Ok(format!("{} commands", rejections.len()))
}

pub async fn changeleader_in_all_its_forms(bench: &mut Bench) -> Result<String> {
    bench.set_auto_failover(false).await?;
    let admin = bench.client.admin();
    let change = async |pid: u32, candidate: Option<String>| {
        admin.change_leader_by_hand(DB, "t", pid, candidate.as_deref()).await
    };

    let text = Bench::expect_rejection(change(0, None).await)?;
    ensure!(text == "leader is alive", "{text}");
    let text = Bench::expect_rejection(change(99, Some(String::new())).await)?;
    ensure!(text == "pid does not exist", "{text}");
    let text = Bench::expect_rejection(change(0, Some("127.0.0.1:1".into())).await)?;
    ensure!(text == "create op failed", "{text}");
    let text = Bench::expect_rejection(admin.change_leader_by_hand(DB, "none", 0, Some("")).await)?;
    ensure!(text == "table does not exist", "{text}");

    // OpenMLDB rejects the third consecutive leader change, because it does not reattach former leaders.
    for _ in 0..3 {
        let before = bench.leader("t", 0).await?;
        let to = bench.followers("t", 0).await?.remove(0);
        change(0, Some(to.clone())).await?;
        bench
            .wait_until("the candidate leads", || async { Ok(bench.leader("t", 0).await? == to) })
            .await?;
        bench.await_fully_replicated().await?;
        ensure!(bench.followers("t", 0).await?.contains(&before), "the former leader is lost");
    }

    // An empty candidate lets the nameserver choose.
    let before = bench.leader("t", 0).await?;
    change(0, Some(String::new())).await?;
    bench
        .wait_until("another replica leads", || async {
            let leader = bench.leader("t", 0).await?;
            Ok(!leader.is_empty() && leader != before)
        })
        .await?;
    Ok(String::new())
}

pub async fn recoverendpoint_and_leadership_back(bench: &mut Bench) -> Result<String> {
    bench.set_auto_failover(false).await?;
    let admin = bench.client.admin();
    let leader = bench.leader("t", 0).await?;
    bench.cluster.kill(bench.server_index(&leader)?)?;
    bench
        .wait_until("the tablet is offline", || async {
            let tablets = bench.client.admin().show_tablet().await?.tablets;
            Ok(tablets.iter().any(|tablet| tablet.endpoint == leader && !tablet.healthy))
        })
        .await?;

    let text = Bench::expect_rejection(admin.recover_endpoint(&leader, false, 0).await)?;
    ensure!(text == "tablet is not healthy", "{text}");
    let text = Bench::expect_rejection(admin.recover_endpoint("127.0.0.1:1", false, 0).await)?;
    ensure!(text == "endpoint does not exist", "{text}");

    admin.offline_endpoint(&leader, 0).await?;
    bench.await_failover_from("t", &leader).await?;
    bench.put("t", 10).await?;

    // Recovering the endpoint also returns its leaderships on request.
    bench.start_server(&leader).await?;
    admin.recover_endpoint(&leader, true, 2).await?;
    bench
        .wait_until("the former leader leads again", || async {
            Ok(bench.leader("t", 0).await? == leader)
        })
        .await?;
    bench.await_operations().await?;
    bench.await_fully_replicated().await?;

    let ops = admin.show_op_status(DB, "t", Some(0)).await?.ops;
    let kinds: Vec<&str> = ops.iter().rev().take(3).map(|op| op.r#type.as_str()).collect();
    ensure!(kinds.contains(&"kRecoverTableOP") && kinds.contains(&"kReAddReplicaOP"), "{kinds:?}");
    Ok(String::new())
}

pub async fn offlineendpoint_of_leader_follower_and_live_tablet(
    bench: &mut Bench,
) -> Result<String> {
    bench.set_auto_failover(false).await?;
    let admin = bench.client.admin();
    let text = Bench::expect_rejection(admin.offline_endpoint("127.0.0.1:1", 0).await)?;
    ensure!(text == "endpoint does not exist", "{text}");
    let text =
        Bench::expect_rejection(admin.offline_endpoint(&bench.leader("t", 0).await?, 9).await)?;
    ensure!(text == "invalid parameter", "{text}");

    // Take a live tablet offline that leads some partitions and follows in others.
    let leader = bench.leader("t", 0).await?;
    admin.offline_endpoint(&leader, 0).await?;
    bench.await_operations().await?;
    bench.await_failover_from("t", &leader).await?;
    bench.await_alive_status("t", &leader, false).await?;
    bench.put("t", 20).await?;

    // The replica does not rejoin automatically, although its tablet is healthy.
    let partition = bench.partition("t", 0).await?;
    let former = partition
        .replicas
        .iter()
        .find(|replica| replica.endpoint == leader)
        .context("no former leader")?;
    ensure!(former.leader && !former.alive && !former.in_sync, "{former:?}");

    admin.recover_endpoint(&leader, false, 0).await?;
    bench.await_operations().await?;
    bench.await_fully_replicated().await?;
    Ok(String::new())
}

pub async fn a_failover_wins_over_a_migration(bench: &mut Bench) -> Result<String> {
    bench.set_auto_failover(false).await?;
    let admin = bench.client.admin();
    let table = || Bench::table_name("t");
    let leader = bench.leader("t", 0).await?;
    let followers = bench.followers("t", 0).await?;
    let spare = bench.spare_tablet("t", 0).await?;

    let text = Bench::expect_rejection(admin.migrate(&leader, table(), vec![0], &spare).await)?;
    ensure!(text == "cannot migrate leader. name[t] pid[0]", "{text}");
    let text = Bench::expect_rejection(
        admin.migrate(&followers[0], table(), vec![0], &followers[1]).await,
    )?;
    ensure!(text.starts_with("partition[0] is already in des_endpoint["), "{text}");

    // The other tablets cannot reach the destination, so the migration hangs. The leader is then killed, and the
    // replica that is being migrated is elected.
    bench.cut_off(
        bench.server_index(&spare)?,
        crate::cluster::Role::Tablet,
        crate::net::Flow::Hold,
    )?;
    admin.migrate(&followers[0], table(), vec![0], &spare).await?;
    bench.set_auto_failover(true).await?;
    let other = bench.server_index(&followers[1])?;
    bench.cluster.kill(other)?;
    bench.await_alive_status("t", &followers[1], false).await?;
    bench.cluster.kill(bench.server_index(&leader)?)?;
    bench
        .wait_until("the source of the migration leads", || async {
            Ok(bench.leader("t", 0).await? == followers[0])
        })
        .await?;

    bench.await_operations().await?;
    let ops = admin.show_op_status(DB, "t", Some(0)).await?.ops;
    let migration = ops.iter().rfind(|op| op.r#type == "kMigrateOP").context("no migration")?;
    ensure!(migration.status == "kFailed", "{migration:?}");

    bench.put("t", 10).await?;
    bench.cluster.heal().await?;
    bench.await_fully_replicated().await?;
    let replicas = bench.partition("t", 0).await?.replicas;
    ensure!(
        replicas.len() == 3 && replicas.iter().all(|replica| replica.endpoint != spare),
        "{replicas:?}"
    );

    // A new migration succeeds once the cluster has recovered.
    bench.set_auto_failover(false).await?;
    let follower = bench.followers("t", 0).await?.remove(0);
    admin.migrate(&follower, table(), vec![0], &spare).await?;
    bench.await_operations().await?;
    let replicas = bench.partition("t", 0).await?.replicas;
    let moved = replicas.iter().any(|replica| replica.endpoint == spare)
        && replicas.iter().all(|replica| replica.endpoint != follower);
    ensure!(moved && replicas.len() == 3, "{replicas:?}");
    Ok(migration.why.clone())
}

pub async fn replicas_are_added_and_removed(bench: &mut Bench) -> Result<String> {
    let admin = bench.client.admin();
    let table = || Bench::table_name("t");
    let spare = bench.spare_tablet("t", 1).await?;
    let leader = bench.leader("t", 1).await?;

    let text = Bench::expect_rejection(admin.add_replica(table(), vec![1, 99], &spare).await)?;
    ensure!(text == "invalid parameter", "{text}");
    let text = Bench::expect_rejection(admin.add_replica(table(), vec![1], &leader).await)?;
    ensure!(text == format!("pid 1 is exist in {leader}"), "{text}");
    let text = Bench::expect_rejection(admin.add_replica(table(), vec![1], "127.0.0.1:1").await)?;
    ensure!(text == "tablet is not healthy", "{text}");

    admin.add_replica(table(), vec![1], &spare).await?;
    bench.await_operations().await?;
    bench.await_fully_replicated().await?;
    ensure!(bench.partition("t", 1).await?.replicas.len() == 4, "the replica was not added");

    let text = Bench::expect_rejection(admin.del_replica(table(), vec![99], &spare).await)?;
    ensure!(text == "max pid is greater than partition size", "{text}");
    let text = Bench::expect_rejection(admin.del_replica(table(), vec![1], &leader).await)?;
    ensure!(text == format!("can not del leader. pid 1 endpoint {leader}"), "{text}");

    admin.del_replica(table(), vec![1], &spare).await?;
    bench.await_operations().await?;
    let text = Bench::expect_rejection(admin.del_replica(table(), vec![1], &spare).await)?;
    ensure!(text == format!("pid 1 is not in {spare}"), "{text}");

    // A registered tablet that is down is rejected like an unknown one.
    bench.cluster.kill(bench.server_index(&spare)?)?;
    bench
        .wait_until("the tablet is offline", || async {
            let tablets = bench.client.admin().show_tablet().await?.tablets;
            Ok(tablets.iter().any(|tablet| tablet.endpoint == spare && !tablet.healthy))
        })
        .await?;
    let text = Bench::expect_rejection(admin.add_replica(table(), vec![1], &spare).await)?;
    ensure!(text == "tablet is not healthy", "{text}");
    Ok(String::new())
}

pub async fn confset_takes_true_and_false(bench: &mut Bench) -> Result<String> {
    let admin = bench.client.admin();
    for (key, value) in [("auto_failover", "maybe"), ("auto_failover", ""), ("other", "true")] {
        let text = Bench::expect_rejection(admin.conf_set(key, value).await)?;
        ensure!(text == "invalid parameter", "{key}={value}: {text}");
    }

    for value in ["false", "TRUE", "False", "true"] {
        admin.conf_set("auto_failover", value).await?;
        let settings = admin.conf_get("auto_failover").await?.rows;
        let expected = value.to_ascii_lowercase();
        ensure!(settings.iter().all(|row| row.value == expected), "{settings:?}");
    }
    Ok(String::new())
}
