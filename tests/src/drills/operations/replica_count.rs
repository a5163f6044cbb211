//! Takes tables with `min_insync=majority` from one replica to three, five and three again, under load. During each
//! change, a tablet and the leading nameserver are killed.
//!
//! Pass: every partition reaches each count and its majority, and no acknowledged row is lost.

use std::time::Duration;

use anyhow::{Result, ensure};
use rand::seq::IndexedRandom as _;
use stela_types::options::{OptionChanges, majority_of};
use stela_types::schema::Options;

use crate::cluster::{Role, Setup};
use crate::drills::stage::{PARTITIONS, Stage, StageConfig, TABLES};
use crate::drills::{Outcome, Plan};
use crate::wait::until_ok;
use crate::workload::{DB, plain};

const CHANGE_TIMEOUT: Duration = Duration::from_secs(120);

pub(crate) async fn run(plan: Plan) -> Result<Outcome> {
    let options = Options::parse(&["min_insync=majority"])?;
    let tables = TABLES.map(|name| plain(name, PARTITIONS, 1, options)).into();
    let setup = Setup { tablets: 5, ..Setup::default() };
    let config = StageConfig { setup, tables: Some(tables), ..StageConfig::default() };
    let mut stage = Stage::start(plan, config).await?;

    for replicas in [3, 5, 3] {
        let changes = OptionChanges { replicas: Some(replicas), ..OptionChanges::default() };
        for name in TABLES {
            stage.client.admin().change_options(DB, name, &changes).await?;
        }
        kill_and_restart(&mut stage).await?;

        let condition = format!("every partition has {replicas} replicas");
        until_ok(&condition, CHANGE_TIMEOUT, async || check_count(&stage, replicas as usize).await)
            .await?;
        println!("{condition} after {:.1?}", stage.elapsed());
        stage.load.await_acked(1000).await?;
    }
    stage.conclude(&[]).await
}

async fn kill_and_restart(stage: &mut Stage) -> Result<()> {
    let tablets = stage.cluster.present(Role::Tablet);
    let mut victims: Vec<usize> = tablets.choose(&mut stage.random).into_iter().copied().collect();
    victims.push(stage.leading_nameserver().await?);

    for victim in &victims {
        stage.cluster.kill(*victim)?;
    }
    for victim in victims {
        stage.cluster.launch(victim)?;
        stage.cluster.await_ready(victim).await?;
    }
    Ok(())
}

async fn check_count(stage: &Stage, replicas: usize) -> Result<()> {
    for table in stage.client.admin().show_table(DB, "", false).await?.tables {
        ensure!(table.replica_change.is_none(), "{:?}", table.replica_change);
        for partition in table.partitions {
            let in_sync = partition.replicas.iter().filter(|replica| replica.in_sync).count();
            let found = (partition.replicas.len(), in_sync, partition.min_insync as usize);
            ensure!(found == (replicas, replicas, majority_of(replicas)), "{partition:?}");
        }
    }
    Ok(())
}
