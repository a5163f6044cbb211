//! Items that test manual operations.

use anyhow::{Context as _, Result, ensure};

use super::bench::Bench;
use crate::workload::DB;

const AUTO_FAILOVER_ERROR: &str = "auto_failover is enabled";

pub async fn manual_commands_are_refused_while_the_switch_is_on(b: &mut Bench) -> Result<String> {
    let admin = b.client.admin();
    let endpoint = b.leader("t", 0).await?;
    let other = b.spare_tablet("t", 0).await?;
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
    b.set_auto_failover(false).await?;
    admin.change_leader_by_hand(DB, "t", 0, Some("")).await?;
    b.await_operations().await?;
    admin.offline_endpoint(&endpoint, 0).await?;
    b.await_operations().await?;
    admin.recover_endpoint(&endpoint, false, 0).await?;
    b.await_operations().await?;
    b.await_fully_replicated().await?;
    admin.recover_table(table(), 0, &endpoint).await?;
    Ok(format!("{} commands", rejections.len()))
}

pub async fn changeleader_in_all_its_forms(b: &mut Bench) -> Result<String> {
    b.set_auto_failover(false).await?;
    let admin = b.client.admin();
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
        let before = b.leader("t", 0).await?;
        let to = b.followers("t", 0).await?.remove(0);
        change(0, Some(to.clone())).await?;
        b.wait_until("the candidate leads", || async { Ok(b.leader("t", 0).await? == to) }).await?;
        b.await_fully_replicated().await?;
        ensure!(b.followers("t", 0).await?.contains(&before), "the former leader is lost");
    }
    let before = b.leader("t", 0).await?;
    change(0, Some(String::new())).await?;
    b.wait_until("another replica leads", || async {
        let leader = b.leader("t", 0).await?;
        Ok(!leader.is_empty() && leader != before)
    })
    .await?;
    Ok(String::new())
}

pub async fn recoverendpoint_and_leadership_back(b: &mut Bench) -> Result<String> {
    b.set_auto_failover(false).await?;
    let admin = b.client.admin();
    let leader = b.leader("t", 0).await?;
    b.cluster.kill(b.server_index(&leader)?)?;
    b.wait_until("the tablet is offline", || async {
        let tablets = b.client.admin().show_tablet().await?.tablets;
        Ok(tablets.iter().any(|t| t.endpoint == leader && !t.healthy))
    })
    .await?;
    let text = Bench::expect_rejection(admin.recover_endpoint(&leader, false, 0).await)?;
    ensure!(text == "tablet is not healthy", "{text}");
    let text = Bench::expect_rejection(admin.recover_endpoint("127.0.0.1:1", false, 0).await)?;
    ensure!(text == "endpoint does not exist", "{text}");
    admin.offline_endpoint(&leader, 0).await?;
    b.await_failover_from("t", &leader).await?;
    b.put("t", 10).await?;
    b.start_server(&leader).await?;
    admin.recover_endpoint(&leader, true, 2).await?;
    b.wait_until("the former leader leads again", || async {
        Ok(b.leader("t", 0).await? == leader)
    })
    .await?;
    b.await_operations().await?;
    b.await_fully_replicated().await?;
    let ops = admin.show_op_status(DB, "t", Some(0)).await?.ops;
    let kinds: Vec<&str> = ops.iter().rev().take(3).map(|op| op.r#type.as_str()).collect();
    ensure!(kinds.contains(&"kRecoverTableOP") && kinds.contains(&"kReAddReplicaOP"), "{kinds:?}");
    Ok(String::new())
}

pub async fn offlineendpoint_of_leader_follower_and_live_tablet(b: &mut Bench) -> Result<String> {
    b.set_auto_failover(false).await?;
    let admin = b.client.admin();
    let text = Bench::expect_rejection(admin.offline_endpoint("127.0.0.1:1", 0).await)?;
    ensure!(text == "endpoint does not exist", "{text}");
    let text = Bench::expect_rejection(admin.offline_endpoint(&b.leader("t", 0).await?, 9).await)?;
    ensure!(text == "invalid parameter", "{text}");
    // Take a live tablet offline that leads some partitions and follows in others.
    let leader = b.leader("t", 0).await?;
    admin.offline_endpoint(&leader, 0).await?;
    b.await_operations().await?;
    b.await_failover_from("t", &leader).await?;
    b.await_alive_status("t", &leader, false).await?;
    b.put("t", 20).await?;
    // The replica does not rejoin automatically, although its tablet is healthy.
    let partition = b.partition("t", 0).await?;
    let former =
        partition.replicas.iter().find(|r| r.endpoint == leader).context("no former leader")?;
    ensure!(former.leader && !former.alive && !former.in_sync, "{former:?}");
    admin.recover_endpoint(&leader, false, 0).await?;
    b.await_operations().await?;
    b.await_fully_replicated().await?;
    Ok(String::new())
}

pub async fn a_failover_wins_over_a_migration(b: &mut Bench) -> Result<String> {
    b.set_auto_failover(false).await?;
    let admin = b.client.admin();
    let table = || Bench::table_name("t");
    let leader = b.leader("t", 0).await?;
    let followers = b.followers("t", 0).await?;
    let spare = b.spare_tablet("t", 0).await?;
    let text = Bench::expect_rejection(admin.migrate(&leader, table(), vec![0], &spare).await)?;
    ensure!(text == "cannot migrate leader. name[t] pid[0]", "{text}");
    let text = Bench::expect_rejection(
        admin.migrate(&followers[0], table(), vec![0], &followers[1]).await,
    )?;
    ensure!(text.starts_with("partition[0] is already in des_endpoint["), "{text}");
    // The other tablets cannot reach the destination, so the migration hangs. The leader is then killed, and the
    // replica that is being migrated is elected.
    b.cut_off(b.server_index(&spare)?, crate::cluster::Role::Tablet, crate::net::Flow::Hold)?;
    admin.migrate(&followers[0], table(), vec![0], &spare).await?;
    b.set_auto_failover(true).await?;
    let other = b.server_index(&followers[1])?;
    b.cluster.kill(other)?;
    b.await_alive_status("t", &followers[1], false).await?;
    b.cluster.kill(b.server_index(&leader)?)?;
    b.wait_until("the source of the migration leads", || async {
        Ok(b.leader("t", 0).await? == followers[0])
    })
    .await?;
    b.await_operations().await?;
    let ops = admin.show_op_status(DB, "t", Some(0)).await?.ops;
    let migration = ops.iter().rfind(|op| op.r#type == "kMigrateOP").context("no migration")?;
    ensure!(migration.status == "kFailed", "{migration:?}");
    b.put("t", 10).await?;
    b.cluster.heal().await?;
    b.await_fully_replicated().await?;
    let replicas = b.partition("t", 0).await?.replicas;
    ensure!(replicas.len() == 3 && replicas.iter().all(|r| r.endpoint != spare), "{replicas:?}");
    // A new migration succeeds once the cluster has recovered.
    b.set_auto_failover(false).await?;
    let follower = b.followers("t", 0).await?.remove(0);
    admin.migrate(&follower, table(), vec![0], &spare).await?;
    b.await_operations().await?;
    let replicas = b.partition("t", 0).await?.replicas;
    let moved = replicas.iter().any(|r| r.endpoint == spare)
        && replicas.iter().all(|r| r.endpoint != follower);
    ensure!(moved && replicas.len() == 3, "{replicas:?}");
    Ok(migration.why.clone())
}

pub async fn replicas_are_added_and_removed(b: &mut Bench) -> Result<String> {
    let admin = b.client.admin();
    let table = || Bench::table_name("t");
    let spare = b.spare_tablet("t", 1).await?;
    let leader = b.leader("t", 1).await?;
    let text = Bench::expect_rejection(admin.add_replica(table(), vec![1, 99], &spare).await)?;
    ensure!(text == "invalid parameter", "{text}");
    let text = Bench::expect_rejection(admin.add_replica(table(), vec![1], &leader).await)?;
    ensure!(text == format!("pid 1 is exist in {leader}"), "{text}");
    let text = Bench::expect_rejection(admin.add_replica(table(), vec![1], "127.0.0.1:1").await)?;
    ensure!(text == "tablet is not healthy", "{text}");
    admin.add_replica(table(), vec![1], &spare).await?;
    b.await_operations().await?;
    b.await_fully_replicated().await?;
    ensure!(b.partition("t", 1).await?.replicas.len() == 4, "the replica was not added");
    let text = Bench::expect_rejection(admin.del_replica(table(), vec![99], &spare).await)?;
    ensure!(text == "max pid is greater than partition size", "{text}");
    let text = Bench::expect_rejection(admin.del_replica(table(), vec![1], &leader).await)?;
    ensure!(text == format!("can not del leader. pid 1 endpoint {leader}"), "{text}");
    admin.del_replica(table(), vec![1], &spare).await?;
    b.await_operations().await?;
    let text = Bench::expect_rejection(admin.del_replica(table(), vec![1], &spare).await)?;
    ensure!(text == format!("pid 1 is not in {spare}"), "{text}");
    b.cluster.kill(b.server_index(&spare)?)?;
    b.wait_until("the tablet is offline", || async {
        let tablets = b.client.admin().show_tablet().await?.tablets;
        Ok(tablets.iter().any(|t| t.endpoint == spare && !t.healthy))
    })
    .await?;
    let text = Bench::expect_rejection(admin.add_replica(table(), vec![1], &spare).await)?;
    ensure!(text == "tablet is not healthy", "{text}");
    Ok(String::new())
}

pub async fn confset_takes_true_and_false(b: &mut Bench) -> Result<String> {
    let admin = b.client.admin();
    for (key, value) in [("auto_failover", "maybe"), ("auto_failover", ""), ("other", "true")] {
        let text = Bench::expect_rejection(admin.conf_set(key, value).await)?;
        ensure!(text == "invalid parameter", "{key}={value}: {text}");
    }
    for value in ["false", "TRUE", "False", "true"] {
        admin.conf_set("auto_failover", value).await?;
        let settings = admin.conf_get("auto_failover").await?.rows;
        let expected = value.to_ascii_lowercase();
        ensure!(settings.iter().all(|r| r.value == expected), "{settings:?}");
    }
    Ok(String::new())
}
