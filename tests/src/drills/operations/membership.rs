//! Changes the nameservers' Raft membership while clients write rows and create and drop databases. The group grows
//! from one member to three and then to five, one member loses its disk, and two members, including the leader, are
//! removed.
//!
//! Pass: no data is lost, no metadata write fails permanently, `auto_failover` and all tables are unchanged, and the
//! voters are exactly the three remaining nameservers.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use stela_client::Client;
use stela_proto::nameserver::ChangeMembersRequest;
use stela_proto::nameserver::change_members_request::Change;
use tokio_util::sync::CancellationToken;

use crate::cluster::{Role, Setup};
use crate::drills::promise::Promise;
use crate::drills::stage::{Stage, StageConfig, TABLES};
use crate::drills::{Outcome, Plan};
use crate::workload::DB;

/// The maximum time for one membership change.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(60);
const RETRY_DELAY: Duration = Duration::from_millis(200);

pub(crate) async fn run(plan: Plan) -> Result<Outcome> {
    let setup = Setup { nameservers: 1, ..Setup::default() };
    let mut stage = Stage::start(plan, StageConfig { setup, ..StageConfig::default() }).await?;
    stage.client.admin().conf_set("auto_failover", "true").await?;
    let stop = CancellationToken::new();
    let metadata = tokio::spawn(create_and_drop(stage.cluster.client().await?, stop.clone()));

    for size in [3, 5] {
        while stage.cluster.servers_with_role(Role::Nameserver).len() < size {
            let nameserver = stage.cluster.add_nameserver();
            stage.cluster.launch(nameserver)?;
            stage.cluster.await_ready(nameserver).await?;
            promote(&stage, nameserver).await?;
        }
        await_voters(&stage, size).await?;
        stage.load.await_acked(2000).await?;
    }

    let leader = stage.leading_nameserver().await?;
    let others = stage
        .cluster
        .servers_with_role(Role::Nameserver)
        .into_iter()
        .filter(|nameserver| *nameserver != leader);
    let others: Vec<usize> = others.collect();
    lose_disk(&mut stage, others[0]).await?;

    for removed in [leader, others[1]] {
        remove(&stage, removed).await?;
        let exited = stage.cluster.await_exit(removed, CHANGE_TIMEOUT).await?;
        ensure!(
            exited,
            "{} is still running after its removal",
            stage.cluster.servers[removed].endpoint
        );
        stage.cluster.retire(removed);
        stage.load.await_acked(2000).await?;
    }
    await_voters(&stage, 3).await?;

    stop.cancel();
    let (writes, errors) = metadata.await?;
    for error in errors.iter().take(5) {
        println!("  {error}");
    }

    let setting = stage.client.admin().conf_get("auto_failover").await?.rows;
    let tables = stage.client.admin().show_table(DB, "", false).await?.tables.len();
    let promises = [
        Promise::new(
            format!("{writes} metadata writes, {} failed", errors.len()),
            writes > 0 && errors.is_empty(),
        ),
        Promise::new("auto_failover is on", setting.iter().all(|row| row.value == "true")),
        Promise::new(format!("{tables} tables are there"), tables == TABLES.len()),
    ];
    stage.conclude(&promises).await
}

/// Wipes the disk of one of five nameservers, which must become a voter again without a command.
async fn lose_disk(stage: &mut Stage, wiped: usize) -> Result<()> {
    stage.cluster.kill(wiped)?;
    stage.cluster.wipe(wiped)?;
    stage.load.await_acked(2000).await?;

    stage.cluster.launch(wiped)?;
    stage.cluster.await_ready(wiped).await?;
    await_voters(stage, 5).await?;
    println!("{} votes again with an empty disk", stage.cluster.servers[wiped].endpoint);
    Ok(())
}

/// Applies a membership change, retrying until it succeeds.
async fn change_membership(stage: &Stage, change: Change, nameserver: usize) -> Result<()> {
    let endpoint = stage.cluster.servers[nameserver].endpoint.clone();
    let started = Instant::now();
    let request = ChangeMembersRequest {
        change: change.into(),
        endpoint: endpoint.clone(),
        ..Default::default()
    };

    while let Err(error) = stage.client.admin().change_members(request.clone()).await {
        ensure!(started.elapsed() < CHANGE_TIMEOUT, "{change:?} {endpoint}: {error}");
        tokio::time::sleep(RETRY_DELAY).await;

        // An attempt with an unknown outcome may have applied the change.
        let Ok(reply) = stage.client.admin().members().await else { continue };
        let votes = reply
            .members
            .iter()
            .find(|member| member.endpoint == endpoint)
            .map(|member| member.voter);
        if votes == (change == Change::Promote).then_some(true) {
            break;
        }
    }

    println!("{change:?} {endpoint}: {:.3?}", started.elapsed());
    Ok(())
}

/// Promotes a nameserver to a voter.
pub(crate) async fn promote(stage: &Stage, nameserver: usize) -> Result<()> {
    change_membership(stage, Change::Promote, nameserver).await
}

/// Removes a nameserver from the Raft group, which makes its process exit.
pub(crate) async fn remove(stage: &Stage, nameserver: usize) -> Result<()> {
    change_membership(stage, Change::Remove, nameserver).await
}

/// Waits until the Raft group has exactly `count` members, and all of them are responsive voters.
pub(crate) async fn await_voters(stage: &Stage, count: usize) -> Result<()> {
    let started = Instant::now();
    loop {
        let members = stage.client.admin().members().await?.members;
        if members.len() == count && members.iter().all(|member| member.voter && member.answers) {
            return Ok(());
        }
        ensure!(started.elapsed() < CHANGE_TIMEOUT, "expected {count} voters, got {members:?}");
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

/// Creates and drops databases until `stop` is cancelled. Returns the number of writes, and the errors.
async fn create_and_drop(client: Client, stop: CancellationToken) -> (usize, Vec<String>) {
    let mut writes = 0;
    let mut errors = Vec::new();
    while !stop.is_cancelled() {
        let name = format!("db{writes}");
        let cycle = async {
            client.admin().create_db(&name).await.context("create")?;
            client.admin().drop_db(&name).await.context("drop")
        };
        match cycle.await {
            Ok(_) => writes += 2,
            Err(error) => errors.push(format!("{name}: {error:#}")),
        }
    }
    (writes, errors)
}
