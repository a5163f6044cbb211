//! Backs up a primary and its standby with the log, while replicas move, split and are rebuilt, and the clusters switch
//! over. Each new replica is copied as a snapshot, and is then made the leader.
//!
//! Pass: no backup reports a gap, and random points in time restore exactly. A watch that is paused across each
//! operation sees every row once, and so does one that is paused across all of them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom as _, SliceRandom as _};
use rand::{RngExt as _, SeedableRng as _};
use serde::Deserialize;
use stela_client::{Client, TableHandle, WatchToken};
use stela_common::clock::wall_ms;
use stela_proto::nameserver::{PartitionRow, TableName};
use tokio_util::sync::CancellationToken;

use crate::cluster::{Cluster, Role, Setup};
use crate::drills::promise::Promise;
use crate::drills::{Outcome, Plan, verdict};
use crate::site::{self, WAIT_TIMEOUT, await_standbys};
use crate::wait::until_ok;
use crate::workload::{DB, await_fully_replicated, await_supported_level, create_table, fill};

const TABLE: &str = "events";
/// Each put has one row for each key. The time of its rows is the number of the put, from 1.
const KEYS: u64 = 32;
const RESTORES: usize = 20;
/// The log that a tablet keeps, which is enough for all puts, and the data that pushes the first entries out of it.
const LOG_KEEP_MB: u64 = 32;
const FILLER_MB: u64 = 2 * LOG_KEEP_MB;
/// The tolerated difference between the clocks of the drill and the clusters.
const CLOCK_MARGIN: Duration = Duration::from_millis(100);
const PUT_INTERVAL: Duration = Duration::from_millis(10);

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Operation {
    Move,
    Split,
    Rebuild,
    Switchover,
}

/// A time at which no put was in flight.
struct Checkpoint {
    time: u64,
    /// The number of puts before it.
    puts: u64,
    /// The position of the cluster whose backups cover it.
    cluster: usize,
}

pub(crate) async fn run(plan: Plan) -> Result<Outcome> {
    let mut setup = Setup { nameservers: 1, tablets: 3, ..Setup::default() };
    setup.tablet.flags.push(format!("--log_keep_mb={LOG_KEEP_MB}"));
    setup.tablet.environment.push((crate::SHORT_SEGMENTS_VARIABLE.into(), "1".into()));

    let mut clusters = [Cluster::start(&setup).await?, Cluster::start(&setup).await?];
    let promises = Box::pin(operate(&mut clusters, plan)).await;
    Ok(verdict::conclude_all(plan, clusters, promises))
}

async fn operate(clusters: &mut [Cluster; 2], plan: Plan) -> Result<Vec<Promise>> {
    let mut random = StdRng::seed_from_u64(plan.seed);
    let mut writer = Writer::prepare(clusters, random.random()).await?;
    let locations = [tempfile::tempdir()?, tempfile::tempdir()?];
    let locations = locations.each_ref().map(|dir| dir.path().display().to_string());
    back_up(clusters, &locations).await?;

    let first_put = writer.puts + 1;
    let start = writer.table.watch::<Seen>().await?.token().clone();
    let mut token = start.clone();
    let mut primary = 0;
    for operation in choose_operations(plan.rounds.unwrap_or(2), &mut random) {
        println!("{operation:?} after {} puts", writer.puts);
        let unseen = writer.puts + 1;
        writer.write_until_checkpoint(primary).await?;

        let stop = CancellationToken::new();
        let operating = async {
            let _stop = stop.clone().drop_guard();
            perform(operation, &mut clusters[primary], &mut random).await
        };
        // The writes around a switchover are in the backups of the new primary.
        let next_primary = if operation == Operation::Switchover { 1 } else { primary };
        tokio::try_join!(writer.write_until(&stop, next_primary), operating)
            .with_context(|| format!("{operation:?}"))?;
        primary = next_primary;

        token =
            writer.check_watch(token, unseen).await.with_context(|| format!("{operation:?}"))?;
        await_standbys(&clusters[primary]).await?;
        back_up(clusters, &locations).await?;
    }
    writer.check_watch(start, first_put).await.context("the watch from the start")?;

    let mut promises = vec![Promise::new("no backup has a gap, and no watch misses a row", true)];
    let checkpoints = writer.checkpoints.sample(&mut random, RESTORES);
    for (number, checkpoint) in checkpoints.enumerate() {
        let location = &locations[checkpoint.cluster];
        promises.push(restore(&clusters[primary], location, checkpoint, number).await?);
    }
    Ok(promises)
}

/// Returns `rounds` of each operation in random order, with a switchover in their middle. At most four are splits.
fn choose_operations(rounds: usize, random: &mut StdRng) -> Vec<Operation> {
    let mut operations = [Operation::Move, Operation::Rebuild].repeat(rounds);
    operations.extend([Operation::Split].repeat(rounds.min(4)));
    operations.shuffle(random);
    operations.insert(operations.len() / 2, Operation::Switchover);
    operations
}

/// Backs up both clusters. The command fails if a backup has a gap.
async fn back_up(clusters: &[Cluster; 2], locations: &[String; 2]) -> Result<()> {
    for (cluster, location) in clusters.iter().zip(locations) {
        site::run(cluster, &format!("backup create --log --to {location}")).await?;
    }
    Ok(())
}

/// Flushes the table, so that a new replica's snapshot hides the latest entries, and performs an operation.
async fn perform(operation: Operation, cluster: &mut Cluster, random: &mut StdRng) -> Result<()> {
    let client = cluster.client().await?;
    await_fully_replicated(&client, WAIT_TIMEOUT).await?;
    site::run(cluster, &format!("table merge {DB}.{TABLE}")).await?;
    let partitions = partitions(&client).await?;

    let tablets = cluster.present(Role::Tablet);
    let tablet = *tablets.choose(random).context("there is no tablet")?;
    let endpoint = cluster.servers[tablet].endpoint.clone();
    match operation {
        Operation::Move => move_all_to(&client, &partitions, &endpoint).await?,
        Operation::Rebuild => {
            cluster.stop(tablet)?;
            cluster.wipe(tablet)?;
            cluster.launch(tablet)?;
            cluster.await_ready(tablet).await?;
        }
        Operation::Split => {
            let count = 2 * partitions.len();
            let split = format!("table split {DB}.{TABLE} --partitions {count} --wait");
            until_ok(&split, WAIT_TIMEOUT, async || site::run(cluster, &split).await).await?;
        }
        Operation::Switchover => {
            await_standbys(cluster).await?;
            return site::run(cluster, "replication switchover west").await.map(drop);
        }
    }
    lead_all_on(&client, &endpoint).await
}

async fn partitions(client: &Client) -> Result<Vec<PartitionRow>> {
    let row = client.admin().show_table(DB, TABLE, false).await?.tables.pop();
    Ok(row.context("the table is gone")?.partitions)
}

/// Moves a follower of each partition to a tablet, unless that has a replica already.
async fn move_all_to(client: &Client, partitions: &[PartitionRow], endpoint: &str) -> Result<()> {
    let admin = client.admin();
    for partition in partitions {
        if partition.replicas.iter().any(|replica| replica.endpoint == endpoint) {
            continue;
        }
        let follower = partition.replicas.iter().find(|replica| !replica.leader);
        let from = &follower.context("a partition has no follower")?.endpoint;
        let table = TableName { db: DB.into(), name: TABLE.into(), tid: 0 };
        admin.migrate(from, table, vec![partition.pid], endpoint).await?;
    }

    until_ok("the replicas have moved", WAIT_TIMEOUT, async || {
        for partition in self::partitions(client).await? {
            let has_moved = partition.replicas.iter().any(|replica| replica.endpoint == endpoint);
            ensure!(has_moved && partition.replicas.len() == 2, "{partition:?}");
        }
        Ok(())
    })
    .await
}

/// Makes a tablet the leader of every partition of which it has a replica.
async fn lead_all_on(client: &Client, endpoint: &str) -> Result<()> {
    await_fully_replicated(client, WAIT_TIMEOUT).await?;
    until_ok("the tablet leads", WAIT_TIMEOUT, async || {
        let mut followed = partitions(client).await?;
        followed.retain(|partition| {
            partition.replicas.iter().any(|replica| replica.endpoint == endpoint && !replica.leader)
        });
        for partition in &followed {
            client.admin().change_leader(DB, TABLE, partition.pid, endpoint).await?;
        }
        ensure!(followed.is_empty(), "it follows in {} partitions", followed.len());
        Ok(())
    })
    .await
}

/// Restores the table to a checkpoint, and compares it with the puts before that.
async fn restore(
    cluster: &Cluster,
    location: &str,
    checkpoint: &Checkpoint,
    number: usize,
) -> Result<Promise> {
    let Checkpoint { time, puts, .. } = *checkpoint;
    let name = format!("restored{number}");
    let arguments = format!("--from {location} --table {DB}/{TABLE} --as {DB}/{name} --at {time}");
    site::run(cluster, &format!("restore {arguments} --replicas 1")).await?;

    let csv = site::run(cluster, &format!("export --table {DB}.{name} --to -")).await?;
    let mut rows: Vec<&str> = csv.lines().skip(1).collect();
    let count = rows.len() as u64;
    rows.sort_unstable();
    rows.dedup();

    // The value of a row is the number of its put, so distinct rows up to that number are all rows.
    let is_early = |row: &&&str| {
        let value =
            row.split(',').find_map(|field| field.strip_prefix("put-")?.parse::<u64>().ok());
        value.is_some_and(|put| put <= puts)
    };
    let expected = puts * KEYS;
    let is_exact = count == expected && rows.iter().filter(is_early).count() as u64 == expected;
    Ok(Promise::new(format!("{count} of {expected} rows are restored at {time}"), is_exact))
}

/// A row as a watch returns it.
#[derive(Deserialize)]
struct Seen {
    key: String,
    time: u64,
}

/// Writes to whichever cluster is the primary, and knows which rows the table had at its checkpoints.
struct Writer {
    client: Client,
    table: Arc<TableHandle>,
    puts: u64,
    checkpoints: Vec<Checkpoint>,
    random: StdRng,
}

impl Writer {
    /// Creates the table, has its first entries trimmed from the logs, and adds the standby.
    async fn prepare([east, west]: &[Cluster; 2], seed: u64) -> Result<Self> {
        let client = east.client().await?;
        for cluster in [east, west] {
            let client = cluster.client().await?;
            await_supported_level(&client).await?;
            client.admin().conf_set("auto_balance", "false").await?;
        }

        let table = create_table(&client, TABLE, 2, 2).await?;
        let random = StdRng::seed_from_u64(seed);
        let mut writer = Self { client, table, puts: 0, checkpoints: Vec::new(), random };
        writer.put().await?;
        writer.trim_logs(east).await?;

        let add = format!("replication add west --standby {}", west.nameservers());
        site::run(east, &format!("{add} --databases {DB}")).await?;
        await_standbys(east).await?;

        let both = format!("{},{}", east.nameservers(), west.nameservers());
        writer.client = Client::connect(both.as_str()).await?;
        writer.table = writer.client.table(DB, TABLE).await?;
        Ok(writer)
    }

    /// Fills the logs until no replica has the table's first entry, so that no new replica can catch up from the log.
    async fn trim_logs(&mut self, cluster: &Cluster) -> Result<()> {
        let start = self.table.watch::<Seen>().await?.token().clone();
        self.put().await?;

        let admin = self.client.admin();
        admin.create_db("filler").await?;
        let filler = stela_types::schema::Table::new("filler", 1, 3);
        admin.create(&stela_types::schema::Table { db: "filler".into(), ..filler }).await?;
        let filler = self.client.table("filler", "filler").await?;
        let rows = (0..FILLER_MB << 4).map(|n| filler.plain("key", vec![0; 64 << 10], n + 1));
        fill(&self.client, &filler, rows, 4).await?;

        for name in ["filler.filler".to_owned(), format!("{DB}.{TABLE}")] {
            site::run(cluster, &format!("table merge {name}")).await?;
        }
        until_ok("the log is trimmed", WAIT_TIMEOUT, async || {
            let first = self.table.watch::<Seen>().after(start.clone()).await?.next().await;
            ensure!(matches!(first, Some(Err(_))), "a watch can still read it");
            Ok(())
        })
        .await
    }

    async fn put(&mut self) -> Result<()> {
        let number = self.puts + 1;
        let row = |key| self.table.plain(format!("key-{key}"), format!("put-{number}"), number);
        self.client.put(&self.table, (0..KEYS).map(row).collect()).await?;
        self.puts = number;
        Ok(())
    }

    /// Writes a random number of puts, and records a checkpoint after them.
    async fn write_until_checkpoint(&mut self, cluster: usize) -> Result<()> {
        for _ in 0..self.random.random_range(1..20) {
            self.put().await?;
            tokio::time::sleep(PUT_INTERVAL).await;
        }

        tokio::time::sleep(CLOCK_MARGIN).await;
        self.checkpoints.push(Checkpoint { time: wall_ms(), puts: self.puts, cluster });
        tokio::time::sleep(CLOCK_MARGIN).await;
        Ok(())
    }

    async fn write_until(&mut self, stop: &CancellationToken, cluster: usize) -> Result<()> {
        while !stop.is_cancelled() {
            self.write_until_checkpoint(cluster).await?;
        }
        self.write_until_checkpoint(cluster).await
    }

    /// Checks that a watch from `token` returns the puts from the number `first` on, in order for each key. Returns the
    /// token after them.
    async fn check_watch(&self, token: WatchToken, first: u64) -> Result<WatchToken> {
        let mut watch = self.table.watch::<Seen>().after(token).await?;
        let mut next_puts: BTreeMap<String, u64> = BTreeMap::new();
        for _ in 0..(self.puts + 1 - first) * KEYS {
            let next = tokio::time::timeout(WAIT_TIMEOUT, watch.next()).await;
            let Seen { key, time } = next.context("rows are missing")?.context("it ends")??.row;

            let expected = next_puts.entry(key.clone()).or_insert(first);
            ensure!(time == *expected, "a watch returns put {time} of {key} instead of {expected}");
            *expected += 1;
        }
        Ok(watch.token().clone())
    }
}
