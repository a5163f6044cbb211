//! Splits a table under load, first between two backups and then while backups run. It is then restored to points in
//! time before, during and after the splits.
//!
//! Pass: each restored table has the rows of its time exactly once, each in the partition of its key, and has the
//! partition count of that time. A partly split one finishes its doubling. Backups from during the split pass a test
//! restore, and the newest one survives the deletion of all others.

use std::collections::BTreeSet;
use std::ops::{Range, RangeInclusive};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use stela_client::{Client, TableHandle};
use stela_common::clock::wall_ms;
use stela_proto::nameserver::TableName;
use stela_types::schema::Table;
use stela_types::split::SPLIT_LEVEL;

use super::backup::run_checked;
use super::backup_location::Location;
use crate::cluster::{Cluster, Setup};
use crate::drills::promise::Promise;
use crate::drills::{Outcome, Plan, verdict};
use crate::workload::{DB, await_fully_replicated, await_level, create_table};

const TABLE: &str = "growing";
/// Each put has one row for each key. The time of its rows is the number of the put, from 1.
const KEYS: usize = 64;
const PAGE_ROWS: u32 = 5000;
/// The tolerated difference between the clocks of the drill and the cluster.
const CLOCK_MARGIN_MS: u64 = 250;
const WAIT_TIMEOUT: Duration = Duration::from_secs(90);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

pub(crate) async fn run(plan: Plan) -> Result<Outcome> {
    let setup = Setup { nameservers: 1, tablets: 2, ..Setup::default() };
    let cluster = Cluster::start(&setup).await?;
    let promises = Box::pin(split_and_restore(&cluster)).await;
    Ok(verdict::conclude(plan, cluster, promises))
}

async fn split_and_restore(cluster: &Cluster) -> Result<Vec<Promise>> {
    let home = tempfile::tempdir()?;
    let client = cluster.client().await?;
    await_level(&client, SPLIT_LEVEL).await?;
    let table = create_table(&client, TABLE, 2, 2).await?;
    await_fully_replicated(&client, WAIT_TIMEOUT).await?;
    let backups = Backups { cluster, client: &client, location: Location::directory(home.path())? };
    let mut writer = Writer { client: &client, table, puts: Vec::new() };

    // The backup of one partition starts with a snapshot, and that of the other with its first entry.
    writer.put().await?;
    let name = TableName { db: DB.into(), name: TABLE.into(), tid: 0 };
    client.admin().make_snapshot(name, 0).await?;
    writer.pass_point_in_time().await?;
    backups.create().await?;
    let before = writer.pass_point_in_time().await?;

    // The next backup finds two generations of children.
    client.admin().split_table(DB, TABLE, 8).await?;
    let during = writer.write_until_count(5).await?;
    writer.write_until_count(8).await?;
    let after = writer.pass_point_in_time().await?;
    backups.create().await?;

    let (beside_backups, ()) = tokio::try_join!(
        async {
            let time = writer.write_until_count(12).await?;
            writer.write_until_count(16).await?;
            anyhow::Ok(time)
        },
        backups.create_during_split(16)
    )?;
    backups.read(&["backup", "verify", "--restore"]).await?;
    writer.pass_point_in_time().await?;
    backups.create().await?;

    let mut promises = Vec::new();
    for (name, time, counts) in [
        ("before", before, 2..=2),
        ("during", during, 4..=8),
        ("after", after, 8..=8),
        ("beside_backups", beside_backups, 8..=16),
    ] {
        backups.restore(name, &["--at", &time.to_string()]).await?;
        promises.extend(writer.check(name, time, counts).await?);
    }

    let url = backups.location.url.as_str();
    let delete = ["backup", "delete", "--keep", "1", "--yes", "--from", url];
    run_checked("", &backups.location, &delete).await?;
    backups.read(&["backup", "verify", "--restore"]).await?;
    backups.restore("latest", &[]).await?;
    promises.extend(writer.check("latest", u64::MAX, 16..=16).await?);
    Ok(promises)
}

async fn definition(client: &Client, name: &str) -> Result<Table> {
    let row = client.admin().show_table(DB, name, false).await?.tables.pop();
    let table =
        row.and_then(|row| row.table).with_context(|| format!("there is no table {name}"))?;
    Ok(Table::try_from(&table)?)
}

/// Runs the commands that use the backup location.
struct Backups<'a> {
    cluster: &'a Cluster,
    client: &'a Client,
    location: Location,
}

impl Backups<'_> {
    async fn create(&self) -> Result<()> {
        let args = ["backup", "create", "--log", "--to", &self.location.url];
        run_checked(self.cluster.nameservers(), &self.location, &args).await.map(drop)
    }

    /// Starts a split, and makes one backup after another until the table has `count` partitions.
    async fn create_during_split(&self, count: u32) -> Result<()> {
        await_fully_replicated(self.client, WAIT_TIMEOUT).await?;
        self.client.admin().split_table(DB, TABLE, count).await?;
        while definition(self.client, TABLE).await?.partition_num < count {
            self.create().await?;
        }
        Ok(())
    }

    async fn read(&self, command: &[&str]) -> Result<()> {
        let args = [command, &["--from", self.location.url.as_str()]].concat();
        run_checked(self.cluster.nameservers(), &self.location, &args).await.map(drop)
    }

    /// Restores the table under a new name, and waits until it has finished any split.
    async fn restore(&self, name: &str, options: &[&str]) -> Result<()> {
        let source = format!("{DB}/{TABLE}");
        let target = format!("{DB}/{name}");
        let args = ["restore", "--table", &source, "--as", &target];
        self.read(&[&args[..], options].concat()).await?;

        let started = Instant::now();
        while definition(self.client, name).await?.is_splitting() {
            ensure!(
                started.elapsed() < WAIT_TIMEOUT,
                "the restored table {name} stays partly split"
            );
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        await_fully_replicated(self.client, WAIT_TIMEOUT).await?;
        Ok(())
    }
}

/// Writes the table, and knows which rows it had at each time.
struct Writer<'a> {
    client: &'a Client,
    table: Arc<TableHandle>,
    /// The times at which each put was sent and acknowledged.
    puts: Vec<Range<u64>>,
}

impl Writer<'_> {
    async fn put(&mut self) -> Result<()> {
        let number = self.puts.len() as u64 + 1;
        let rows = (0..KEYS).map(|key| self.table.plain(format!("key-{key}"), "value", number));
        let rows: Vec<_> = rows.collect();

        let sent = wall_ms();
        self.client.put(&self.table, rows).await?;
        self.puts.push(sent..wall_ms());
        tokio::time::sleep(POLL_INTERVAL).await;
        Ok(())
    }

    /// Returns a time that has puts on both sides, beyond the margin of the clocks.
    async fn pass_point_in_time(&mut self) -> Result<u64> {
        let time = wall_ms() + 2 * CLOCK_MARGIN_MS;
        while wall_ms() < time + 2 * CLOCK_MARGIN_MS {
            self.put().await?;
        }
        Ok(time)
    }

    /// Writes until the table has at least `count` partitions, and returns a time just afterwards.
    async fn write_until_count(&mut self, count: u32) -> Result<u64> {
        let started = Instant::now();
        while definition(self.client, TABLE).await?.partition_num < count {
            ensure!(
                started.elapsed() < WAIT_TIMEOUT,
                "the table does not reach {count} partitions"
            );
            self.put().await?;
        }
        self.put().await?;
        Ok(wall_ms())
    }

    /// Compares a restored table with the puts up to `time`.
    async fn check(
        &self,
        name: &str,
        time: u64,
        counts: RangeInclusive<u32>,
    ) -> Result<Vec<Promise>> {
        let required = self.puts.iter().filter(|put| put.end + CLOCK_MARGIN_MS < time).count();
        let allowed = self.puts.iter().filter(|put| put.start - CLOCK_MARGIN_MS <= time).count();

        let table = self.client.table(DB, name).await?;
        let count = table.schema().partition_num;
        let mut rows = BTreeSet::new();
        let mut surplus = 0;
        for pid in 0..count {
            let mut next = Some(Bytes::new());
            while let Some(cursor) = next {
                let page = self.client.traverse(&table, pid, 0, PAGE_ROWS, cursor).await?;
                for (key, number, _) in page.rows {
                    let belongs = table.partition_of(&key) == pid && number <= allowed as u64;
                    surplus += usize::from(!belongs || !rows.insert((number, key)));
                }
                next = page.next;
            }
        }

        let found = rows.iter().filter(|(number, _)| *number <= required as u64).count();
        let expected = required * KEYS;
        Ok(vec![
            Promise::new(
                format!("{name}: every row is restored ({found} of {expected})"),
                found == expected,
            ),
            Promise::new(
                format!("{name}: no row is duplicated, misplaced or too new ({surplus})"),
                surplus == 0,
            ),
            Promise::new(
                format!("{name}: the partition count is that of the time ({count})"),
                counts.contains(&count) && count.is_power_of_two(),
            ),
        ])
    }
}
