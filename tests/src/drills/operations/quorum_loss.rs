//! The disks of two of three nameservers are lost, while clients write rows. The third one goes on alone, and two new
//! ones are added.
//!
//! Pass: nothing lost, all tables are there, and the three nameservers vote again.

use std::time::Instant;

use anyhow::Result;

use crate::cluster::Role;
use crate::drills::operations::membership::{await_voters, promote};
use crate::drills::operations::metadata_loss::command;
use crate::drills::promise::Promise;
use crate::drills::stage::{Scene, Stage, TABLES};
use crate::drills::{Outcome, Plan};
use crate::workload::DB;

pub(crate) async fn run(plan: Plan) -> Result<Outcome> {
    let mut stage = Stage::begin(plan, Scene::default()).await?;
    stage.load.await_acked(2000).await?;
    let nameservers = stage.cluster.of(Role::Nameserver);
    for at in &nameservers {
        stage.cluster.kill(*at)?;
    }
    let begun = Instant::now();
    let (left, lost) = (nameservers[0], &nameservers[1..]);
    for at in lost {
        stage.cluster.wipe(*at)?;
    }
    let dir = stage.cluster.servers[left].dir.clone();
    let dir = dir.to_string_lossy();
    command(&["cluster", "recover", &dir, "--accept-loss", "--yes"]).await?;
    stage.cluster.launch(left)?;
    stage.cluster.await_ready(left).await?;
    let endpoint = stage.cluster.servers[left].endpoint.clone();
    command(&["cluster", "adopt", "--yes", "--nameservers", &endpoint]).await?;
    stage.await_whole().await?;
    println!("every partition is served {:.3?} after the loss", begun.elapsed());
    for at in lost {
        stage.cluster.launch(*at)?;
        stage.cluster.await_ready(*at).await?;
        promote(&stage, *at).await?;
    }
    await_voters(&stage, nameservers.len()).await?;
    stage.load.await_acked(2000).await?;
    let tables = stage.client.admin().show_table(DB, "", false).await?.tables.len();
    let promises = [Promise::new(format!("{tables} tables are there"), tables == TABLES.len())];
    stage.conclude(&promises).await
}
