//! Gives one database a storage quota and another one a write rate quota, and checks both concurrently. The checks are
//! repeated after each round. Odd rounds kill the leading nameserver, and even rounds kill and restart all servers.
//!
//! Pass: both quotas remain set and enforced after every round.
//! * At the storage quota, puts fail with an error that names the database and the limit. Reads, deletions and other
//!   databases continue, and puts resume after rows are deleted.
//! * The total write rate of three leading tablets is within 30% of the rate quota. An untimed run requires only that
//!   it is below twice the quota. HTTP requests get status 429 with `Retry-After`, and no rejected row is stored.

mod rate;
mod storage;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use stela_client::{Client, TableHandle};
use stela_types::schema::Table;

use crate::cluster::{Cluster, Setup};
use crate::drills::promise::Promise;
use crate::drills::{Outcome, Plan, verdict};
use crate::workload::{await_fully_replicated, create_defined_table};

/// The number of tablets, which is also the number of partitions and replicas of each table.
const TABLETS: u32 = 3;
const WAIT_TIMEOUT: Duration = Duration::from_secs(30);

/// The tables, each of which is in its own database.
struct Tables {
    /// The table with the storage quota.
    capped: Arc<TableHandle>,
    /// The table with the write rate quota.
    throttled: Arc<TableHandle>,
    unlimited: Arc<TableHandle>,
}

pub(crate) async fn run(plan: Plan) -> Result<Outcome> {
    let mut cluster =
        Cluster::start(&Setup { tablets: TABLETS as usize, ..plan.measuring_setup() }).await?;
    let scenario = Box::pin(run_scenario(&mut cluster, plan)).await;
    Ok(verdict::conclude(plan, cluster, scenario))
}

async fn run_scenario(cluster: &mut Cluster, plan: Plan) -> Result<Vec<Promise>> {
    let started = Instant::now();
    let client = cluster.client().await?;
    let create = async |db: &str| {
        create_defined_table(&client, &Table { db: db.into(), ..Table::new("t", TABLETS, TABLETS) })
            .await
    };
    let tables = Tables {
        capped: create("capped").await?,
        throttled: create("throttled").await?,
        unlimited: create("unlimited").await?,
    };

    client.admin().set_quota(tables.capped.db(), Some(storage::MAX_BYTES), None).await?;
    client.admin().set_quota(tables.throttled.db(), None, Some(rate::BYTES_PER_SECOND)).await?;
    storage::fill(&client, &tables.capped).await?;

    let mut promises = Vec::new();
    let mut rounds = 0;
    let mut phase = "at the start";
    loop {
        let rate = check_quotas(cluster, &client, &tables, rounds).await.context(phase)?;
        promises.push(rate::promise(phase, rate, plan.enforce_time_limits));
        if !plan.should_continue(rounds, started.elapsed(), 30) {
            // A reached quota is a bad state, which must end when the quota is removed.
            client.admin().set_quota(tables.capped.db(), Some(0), None).await?;
            return Ok(promises);
        }

        cluster.launch_all().await?;
        rounds += 1;
        phase = if rounds % 2 == 1 {
            let leader =
                cluster.find(&client.leader().await?).context("unknown nameserver endpoint")?;
            cluster.kill(leader)?;
            "after a nameserver failover"
        } else {
            for server in 0..cluster.servers.len() {
                cluster.kill(server)?;
            }
            cluster.launch_all().await?;
            "after a restart of all servers"
        };
    }
}

/// Checks both quotas, and returns the measured write rate in bytes per second.
async fn check_quotas(
    cluster: &Cluster,
    client: &Client,
    tables: &Tables,
    round: usize,
) -> Result<f64> {
    await_fully_replicated(client, WAIT_TIMEOUT).await?;

    let listed = client.admin().show_quotas().await?.quotas;
    let limits: BTreeMap<&str, (u64, u64)> = listed
        .iter()
        .filter_map(|row| {
            Some((
                row.db.as_str(),
                row.quota.map(|quota| (quota.max_bytes, quota.write_bytes_per_second))?,
            ))
        })
        .collect();
    let expected = [
        (tables.capped.db(), (storage::MAX_BYTES, 0)),
        (tables.throttled.db(), (0, rate::BYTES_PER_SECOND)),
    ];
    ensure!(limits == expected.into(), "the quotas are {listed:?}");

    let ((), rate) = tokio::try_join!(
        storage::check(client, &tables.capped, &tables.unlimited),
        rate::measure(cluster, client, &tables.throttled, round)
    )?;
    Ok(rate)
}
