//! The group of nameservers grows from one to three and to five, one of them loses its disk, and it shrinks to three
//! again without its leader, while clients write rows and create and drop databases.
//!
//! Pass: nothing lost, no metadata write failed for good, `auto_failover` and all tables are as before, and exactly the
//! three nameservers that are left vote.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use stela_client::Client;
use stela_proto::nameserver::ChangeMembersRequest;
use stela_proto::nameserver::change_members_request::Change;
use tokio_util::sync::CancellationToken;

use crate::cluster::{Role, Setup};
use crate::drills::promise::Promise;
use crate::drills::stage::{Scene, Stage, TABLES};
use crate::drills::{Outcome, Plan};
use crate::workload::DB;

/// The longest time for a change of the members.
const LIMIT: Duration = Duration::from_secs(60);
const AGAIN: Duration = Duration::from_millis(200);

pub(crate) async fn run(plan: Plan) -> Result<Outcome> {
    let setup = Setup { nameservers: 1, ..Setup::default() };
    let mut stage = Stage::begin(plan, Scene { setup, ..Scene::default() }).await?;
    stage.client.admin().conf_set("auto_failover", "true").await?;
    let stop = CancellationToken::new();
    let metadata = tokio::spawn(create_and_drop(stage.cluster.client().await?, stop.clone()));

    for size in [3, 5] {
        while stage.cluster.of(Role::Nameserver).len() < size {
            let at = stage.cluster.add_nameserver();
            stage.cluster.launch(at)?;
            stage.cluster.await_ready(at).await?;
            promote(&stage, at).await?;
        }
        await_voters(&stage, size).await?;
        stage.load.await_acked(2000).await?;
    }
    let leader = stage.leading_nameserver().await?;
    let others = stage.cluster.of(Role::Nameserver).into_iter().filter(|at| *at != leader);
    let others: Vec<usize> = others.collect();
    let wiped = others[0];
    stage.cluster.kill(wiped)?;
    stage.cluster.wipe(wiped)?;
    stage.load.await_acked(2000).await?;
    stage.cluster.launch(wiped)?;
    stage.cluster.await_ready(wiped).await?;
    await_voters(&stage, 5).await?;
    println!("{} votes again with an empty disk", stage.cluster.servers[wiped].endpoint);
    for gone in [leader, others[1]] {
        remove(&stage, gone).await?;
        let ended = stage.cluster.await_end(gone, LIMIT).await?;
        ensure!(ended, "{} goes on after it was removed", stage.cluster.servers[gone].endpoint);
        stage.cluster.retire(gone);
        stage.load.await_acked(2000).await?;
    }
    await_voters(&stage, 3).await?;
    stop.cancel();
    let (writes, errors) = metadata.await?;
    errors.iter().take(5).for_each(|error| println!("  {error}"));
    let switch = stage.client.admin().conf_get("auto_failover").await?.rows;
    let tables = stage.client.admin().show_table(DB, "", false).await?.tables.len();
    let promises = [
        Promise::new(
            format!("{writes} metadata writes, {} failed", errors.len()),
            writes > 0 && errors.is_empty(),
        ),
        Promise::new("auto_failover is on", switch.iter().all(|row| row.value == "true")),
        Promise::new(format!("{tables} tables are there"), tables == TABLES.len()),
    ];
    stage.conclude(&promises).await
}

/// Changes the members, as soon as that is possible.
async fn change(stage: &Stage, change: Change, at: usize) -> Result<()> {
    let endpoint = stage.cluster.servers[at].endpoint.clone();
    let (begun, request) = (
        Instant::now(),
        ChangeMembersRequest {
            change: change.into(),
            endpoint: endpoint.clone(),
            ..Default::default()
        },
    );
    while let Err(refusal) = stage.client.admin().change_members(request.clone()).await {
        ensure!(begun.elapsed() < LIMIT, "{change:?} {endpoint}: {refusal}");
        tokio::time::sleep(AGAIN).await;
        // An attempt whose outcome was not known may have made the change.
        let Ok(reply) = stage.client.admin().members().await else { continue };
        let votes = reply.members.iter().find(|m| m.endpoint == endpoint).map(|m| m.voter);
        if votes == (change == Change::Promote).then_some(true) {
            break;
        }
    }
    println!("{change:?} {endpoint}: {:.3?}", begun.elapsed());
    Ok(())
}

/// Gives a vote to a nameserver.
pub(crate) async fn promote(stage: &Stage, at: usize) -> Result<()> {
    change(stage, Change::Promote, at).await
}

/// Removes a nameserver. Its process ends.
pub(crate) async fn remove(stage: &Stage, at: usize) -> Result<()> {
    change(stage, Change::Remove, at).await
}

/// Waits until that many nameservers vote and answer, and no other is a member.
pub(crate) async fn await_voters(stage: &Stage, count: usize) -> Result<()> {
    let begun = Instant::now();
    loop {
        let members = stage.client.admin().members().await?.members;
        if members.len() == count && members.iter().all(|m| m.voter && m.answers) {
            return Ok(());
        }
        ensure!(begun.elapsed() < LIMIT, "{count} were expected to vote: {members:?}");
        tokio::time::sleep(AGAIN).await;
    }
}

/// Creates and drops databases until `stop`. Returns the number of writes, and the errors.
async fn create_and_drop(client: Client, stop: CancellationToken) -> (usize, Vec<String>) {
    let (mut writes, mut errors) = (0, Vec::new());
    while !stop.is_cancelled() {
        let name = format!("db{writes}");
        let both = async {
            client.admin().create_db(&name).await.context("create")?;
            client.admin().drop_db(&name).await.context("drop")
        };
        match both.await {
            Ok(_) => writes += 2,
            Err(error) => errors.push(format!("{name}: {error:#}")),
        }
    }
    (writes, errors)
}
