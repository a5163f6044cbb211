//! Splits tables from 4 to 32 partitions under load, beside a standby and a backup schedule, while a server is killed
//! at every step ([`kills`]). Besides the shared load and the [application workload](crate::drills::app_workload), the
//! clients are [`writers`], and [`readers`] of an entire table.
//!
//! Pass: no row is lost or duplicated on any replica, on the standby or in a restored backup. No client gets a wrong
//! result. `--rounds` sets in how many of the five tables each step has a kill.

mod kills;
mod readers;
mod writers;

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use serde_json::json;
use stela_common::clock::wall_ms;
use stela_common::fs::{self, Disk};
use stela_types::schema::Options;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use self::kills::Killer;
use crate::cluster::{Cluster, ExtraSettings, Setup};
use crate::drills::app_workload::{self, AppWorkload};
use crate::drills::promise::Promise;
use crate::drills::stage::{Stage, StageConfig};
use crate::drills::{Outcome, Plan};
use crate::faults::points;
use crate::site::{self, WAIT_TIMEOUT};
use crate::wait::until_ok;
use crate::workload::{DB, LoadOptions, plain};

const INITIAL_PARTITIONS: u32 = 4;
const FINAL_PARTITIONS: u32 = 32;
const LOAD_TABLE: &str = "load";
const TABLES: [&str; 5] =
    [readers::TABLE, LOAD_TABLE, app_workload::TABLE, writers::LEDGER, writers::POINTS];
/// The pause of each client between two requests.
const THINK_TIME: Duration = Duration::from_millis(40);

pub(crate) async fn run(plan: Plan) -> Result<Outcome> {
    let failpoint_dir = tempfile::tempdir()?;
    let variable = (points::ENVIRONMENT.to_owned(), failpoint_dir.path().display().to_string());
    let settings = ExtraSettings { environment: vec![variable], ..ExtraSettings::default() };
    let config = StageConfig {
        setup: Setup { nameserver: settings.clone(), tablet: settings, ..Setup::default() },
        parties: LoadOptions { short: true, ..LoadOptions::default() },
        tables: Some(vec![plain(LOAD_TABLE, INITIAL_PARTITIONS, 3, Options::default())]),
        ..StageConfig::default()
    };
    let mut stage = Stage::start(plan, config).await?;
    let standby = Cluster::start(&Setup { nameservers: 1, ..Setup::default() }).await?;

    let scenario = Box::pin(async {
        let rounds = plan.rounds.unwrap_or(TABLES.len());
        let killer = Killer::discover(&stage, failpoint_dir.path(), rounds).await?;
        split_tables(&mut stage, &standby, killer).await
    })
    .await;

    let mut promises = scenario.unwrap_or_else(|e| vec![Promise::new(format!("{e:#}"), false)]);
    promises.extend(standby.panics().into_iter().map(|panic| Promise::new(panic, false)));
    standby.check_recovery();
    let outcome = stage.conclude(&promises).await?;
    if outcome == Outcome::Fail {
        println!("the standby's directories and output are in {}", standby.keep().display());
    }
    Ok(outcome)
}

/// Splits one table after another under the load of all clients, and then checks every copy of their rows.
async fn split_tables(
    stage: &mut Stage,
    standby: &Cluster,
    mut killer: Killer,
) -> Result<Vec<Promise>> {
    let client = stage.client.clone();
    let endpoints: Arc<[String]> =
        stage.cluster.servers.iter().map(|server| server.endpoint.clone()).collect();
    let defaults = format!("defaults set {DB} partitions={INITIAL_PARTITIONS}");
    site::run(&stage.cluster, &defaults).await?;
    let add_standby = format!("replication add west --standby {}", standby.nameservers());
    site::run(&stage.cluster, &add_standby).await?;

    // Every client has opened its table before the first split.
    let stop = CancellationToken::new();
    let mut clients = JoinSet::new();
    let archive = readers::create(&stage.cluster, &client).await?;
    let paused_scan = readers::PausedScan::start(&client, archive.clone()).await?;
    let applications =
        AppWorkload::start(&client, endpoints.clone(), THINK_TIME, Some(&stage.history)).await?;
    let ledger = writers::create_ledger(&client).await?;
    writers::write_point_batch(&endpoints, 0).await?;
    clients.spawn(writers::write_ledger(ledger, stop.clone()));
    clients.spawn(writers::write_points(client.clone(), endpoints.clone(), stop.clone()));

    // The readers are expensive, so they run only while their own table splits.
    let stop_readers = stop.child_token();
    let nameservers = stage.cluster.nameservers().to_owned();
    clients.spawn(readers::query(archive, endpoints, nameservers, stop_readers.clone()));

    // The command line accepts no interval below a minute.
    let backups = stage.cluster.root().join("backups").display().to_string();
    fs::create_dir_all(&Disk::real(), &backups)?;
    let schedule = json!({ "to": backups, "every_s": 5, "keep": 0, "log": true });
    client.admin().conf_set("backup_schedule", &schedule.to_string()).await?;
    site::await_standbys(&stage.cluster).await?;

    for (position, table) in TABLES.iter().enumerate() {
        killer.split(stage, position).await.with_context(|| format!("splitting {table}"))?;
        stop_readers.cancel();
    }

    stop.cancel();
    let mut promises = vec![killer.coverage()];
    while let Some(summary) = clients.join_next().await {
        promises.push(Promise::new(summary??, true));
    }
    promises.push(Promise::new(paused_scan.finish(&client).await?, true));
    let is_consistent = applications.finish().await?.report() == Outcome::Pass;
    promises.push(Promise::new("writes, watches and counters agree", is_consistent));

    check_copies(&stage.cluster, standby, &backups).await?;
    promises.push(Promise::new("the standby and the restored backup have the same rows", true));
    Ok(promises)
}

/// Compares the tables with those of the standby, and with those that the next scheduled backup restores.
async fn check_copies(primary: &Cluster, standby: &Cluster, backups: &str) -> Result<()> {
    let restore = format!("restore --from {backups} --db {DB} --as restored --at {}", wall_ms());
    site::await_standbys(primary).await?;
    site::run(primary, "replication verify").await?;
    site::run(primary, &format!("table check-indexes {DB}.{}", writers::LEDGER)).await?;
    until_ok("a scheduled backup covers the splits", WAIT_TIMEOUT, async || {
        site::run(primary, &restore).await
    })
    .await?;
    site::run(primary, "backup schedule --off").await?;

    let standby_client = standby.client().await?;
    for table in TABLES {
        let partitions = standby_client.table(DB, table).await?.schema().partition_num;
        ensure!(
            partitions == FINAL_PARTITIONS,
            "the standby has {partitions} partitions of {table}"
        );

        // The shared load is still running.
        if table == LOAD_TABLE {
            continue;
        }
        let rows = readers::export(primary.nameservers(), DB, table).await?;
        for (cluster, db) in [(standby, DB), (primary, "restored")] {
            let copy = readers::export(cluster.nameservers(), db, table).await?;
            ensure!(copy == rows, "{db}.{table} differs: {} rows for {}", copy.len(), rows.len());
        }
    }
    Ok(())
}
