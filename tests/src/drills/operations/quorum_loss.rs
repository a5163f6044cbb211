//! Two of three nameservers lose their disks while clients write rows. The Raft group is recovered from the survivor,
//! and two new nameservers are added.
//!
//! Pass: no data is lost, all tables exist, and three nameservers are voters again.

use std::time::Instant;

use anyhow::Result;

use crate::cluster::Role;
use crate::drills::operations::membership::{await_voters, promote};
use crate::drills::operations::metadata_loss::run_stela;
use crate::drills::promise::Promise;
use crate::drills::stage::{Stage, StageConfig, TABLES};
use crate::drills::{Outcome, Plan};
use crate::workload::DB;

pub(crate) async fn run(plan: Plan) -> Result<Outcome> {
    let mut stage = Stage::start(plan, StageConfig::default()).await?;
    stage.load.await_acked(2000).await?;

    let nameservers = stage.cluster.servers_with_role(Role::Nameserver);
    for nameserver in &nameservers {
        stage.cluster.kill(*nameserver)?;
    }
    let started = Instant::now();
    let survivor = nameservers[0];
    let lost = &nameservers[1..];
    for nameserver in lost {
        stage.cluster.wipe(*nameserver)?;
    }

    // The survivor restarts as a group of one, and adopts the state of the tablets.
    let dir = stage.cluster.servers[survivor].dir.clone();
    let dir = dir.to_string_lossy();
    run_stela(&["cluster", "recover", &dir, "--accept-loss", "--yes"]).await?;
    stage.cluster.launch(survivor)?;
    stage.cluster.await_ready(survivor).await?;
    let endpoint = stage.cluster.servers[survivor].endpoint.clone();
    run_stela(&["cluster", "adopt", "--yes", "--nameservers", &endpoint]).await?;
    stage.await_fully_replicated().await?;
    println!("every partition is served {:.3?} after the loss", started.elapsed());

    for nameserver in lost {
        stage.cluster.launch(*nameserver)?;
        stage.cluster.await_ready(*nameserver).await?;
        promote(&stage, *nameserver).await?;
    }
    await_voters(&stage, nameservers.len()).await?;
    stage.load.await_acked(2000).await?;

    let tables = stage.client.admin().show_table(DB, "", false).await?.tables.len();
    let promises = [Promise::new(format!("{tables} tables are there"), tables == TABLES.len())];
    stage.conclude(&promises).await
}
