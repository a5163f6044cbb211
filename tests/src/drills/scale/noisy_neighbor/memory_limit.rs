//! Fills one table until its tablet is at the memory limit, and checks that a small table still accepts puts.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use stela_client::{Client, Code, TableHandle, WriteError};
use stela_proto::tablet as pb;
use stela_types::wire;

use super::{BULK_TABLE, PUT_PAUSE, REPLICATION_TIMEOUT, SMALL_TABLE};
use crate::cluster::{Cluster, Role, Setup};
use crate::drills::promise::Promise;
use crate::drills::{Outcome, Plan, verdict};
use crate::workload::{await_fully_replicated, create_table};

const MEMORY_LIMIT_MB: u64 = 16;
const KEYS_PER_REQUEST: u64 = 500;
/// The index of this many keys is several times as large as the limit.
const MAX_KEYS: u64 = 4_000_000;
/// How long the small table is written. The tablet checks its memory several times during this period.
const OBSERVATION_PERIOD: Duration = Duration::from_millis(1500);

/// Runs the check on a cluster with a single tablet, so that no leader can move away.
pub async fn run(plan: Plan) -> Result<Outcome> {
    let mut setup = Setup { nameservers: 1, tablets: 1, ..Setup::default() };
    setup.tablet.flags.push(format!("--max_memory_mb={MEMORY_LIMIT_MB}"));
    let cluster = Cluster::start(&setup).await?;
    cluster.audit.allow_broken_end("a table must stay at the memory limit");
    let scenario = run_scenario(&cluster).await;
    Ok(verdict::conclude(plan, cluster, scenario))
}

async fn run_scenario(cluster: &Cluster) -> Result<Vec<Promise>> {
    let client = cluster.client().await?;
    let small = create_table(&client, SMALL_TABLE, 1, 1).await?;
    let large = create_table(&client, BULK_TABLE, 1, 1).await?;
    await_fully_replicated(&client, REPLICATION_TIMEOUT).await?;

    // Flushes would keep the table below the limit.
    let replica = pb::ReplicaRequest { tid: large.tid(), pid: 0 };
    let mut tablet = cluster.tablet_at(cluster.servers_with_role(Role::Tablet)[0], 0)?;
    wire::outcome(tablet.pause_snapshot(replica).await?.into_inner().status.as_ref())?;

    let mut keys = 0;
    while put_keys(&client, &large, keys).await? {
        keys += KEYS_PER_REQUEST;
        ensure!(keys < MAX_KEYS, "{keys} keys were accepted with a limit of {MEMORY_LIMIT_MB} MiB");
    }

    let started = Instant::now();
    let mut puts = 0;
    while started.elapsed() < OBSERVATION_PERIOD {
        puts += 1;
        let put = client.put(&small, vec![small.plain("key", "value", puts)]).await;
        put.context("a table at the memory limit stops puts to a small table")?;
        tokio::time::sleep(PUT_PAUSE).await;
    }

    let description = format!(
        "a table of {keys} keys stays at the memory limit, while a small one accepts {puts} puts"
    );
    Ok(vec![Promise::new(description, !put_keys(&client, &large, keys).await?)])
}

/// Stores new keys, starting with the number `first`. Returns `false` if they are rejected for lack of memory.
async fn put_keys(client: &Client, table: &TableHandle, first: u64) -> Result<bool> {
    let rows =
        (first..first + KEYS_PER_REQUEST).map(|n| table.plain(format!("key{n}"), "value", 1));
    match client.put(table, rows.collect()).await {
        Ok(_) => Ok(true),
        Err(WriteError::Refused(error)) if error.code == Code::MemoryFull => Ok(false),
        Err(error) => bail!("a put to the large table failed: {error}"),
    }
}
