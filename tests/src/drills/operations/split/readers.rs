//! Queries over an entire table whose rows do not change, so that any gap or duplicate shows.

use std::sync::Arc;

use anyhow::{Result, ensure};
use bytes::Bytes;
use futures::TryStreamExt as _;
use serde_json::Value as Json;
use stela_client::ColumnType::{BigInt, Timestamp, Varchar};
use stela_client::{Client, NewTable, TableHandle};
use tokio::process::Command;
use tokio_util::sync::CancellationToken;

use super::writers::call_any_server;
use super::{INITIAL_PARTITIONS, THINK_TIME};
use crate::cluster::{Cluster, stela};
use crate::site;
use crate::workload::DB;

pub(super) const TABLE: &str = "archive";
pub(super) const ROWS: u64 = 600;
pub(super) const KEYS: u64 = 100;
const PAGE_ROWS: u32 = 50;

/// Creates the table. Row `n` has the time `n`, starting at 1, and half of the rows are in runs.
pub(super) async fn create(cluster: &Cluster, client: &Client) -> Result<Arc<TableHandle>> {
    let definition = NewTable::new(TABLE)
        .in_db(DB)
        .column("name", Varchar)
        .column("at", Timestamp)
        .column("n", BigInt)
        .index("by_name", &["name"], Some("at"));
    client.create_table(definition).await?;
    let table = client.table(DB, TABLE).await?;

    let rows: Vec<_> = (1..=ROWS).map(|n| (format!("name{}", n % KEYS), n, n)).collect();
    let (flushed, unflushed) = rows.split_at(rows.len() / 2);
    table.put_all(flushed).await?;
    site::run(cluster, &format!("table merge {DB}.{TABLE}")).await?;
    table.put_all(unflushed).await?;
    Ok(table)
}

/// Repeats an aggregate query over HTTP, a columnar scan and an export.
pub(super) async fn query(
    table: Arc<TableHandle>,
    endpoints: Arc<[String]>,
    nameservers: String,
    stop: CancellationToken,
) -> Result<String> {
    let path = format!("/dbs/{DB}/tables/{TABLE}/rows?count=true&sum=n");
    let first_export = export(&nameservers, DB, TABLE).await?;
    ensure!(first_export.len() as u64 == ROWS, "the export has {} rows", first_export.len());

    let mut rounds = 0;
    while !stop.is_cancelled() {
        let response: Json =
            serde_json::from_str(&call_any_server(&endpoints, "GET", &path, "").await?)?;
        let totals = &response["rows"][0];
        ensure!(
            totals["count"] == ROWS && totals["sum_n"] == ROWS * (ROWS + 1) / 2,
            "wrong totals: {totals}"
        );

        let mut scan = table.scan_columns().await?;
        let mut scanned = 0;
        while let Some(batch) = scan.try_next().await? {
            scanned += batch.rows as u64;
        }
        ensure!(scanned == ROWS, "a columnar scan has returned {scanned} rows");

        ensure!(export(&nameservers, DB, TABLE).await? == first_export, "an export differs");
        rounds += 1;
        tokio::time::sleep(THINK_TIME).await;
    }
    Ok(format!("{rounds} aggregates, scans and exports were complete"))
}

/// Returns the rows of a table as sorted lines of CSV.
pub(super) async fn export(nameservers: &str, db: &str, table: &str) -> Result<Vec<String>> {
    let mut command = Command::from(stela()?);
    command.args([
        "export",
        "--nameservers",
        nameservers,
        "--db",
        db,
        "--table",
        table,
        "--to",
        "-",
    ]);
    let output = command.kill_on_drop(true).output().await?;
    ensure!(
        output.status.success(),
        "export of {table}: {}",
        String::from_utf8_lossy(&output.stderr)
    );

    let mut rows: Vec<String> =
        str::from_utf8(&output.stdout)?.lines().skip(1).map(String::from).collect();
    rows.sort();
    Ok(rows)
}

/// A traversal that reads one page of each partition before the split, and the rest after it.
pub(super) struct PausedScan {
    table: Arc<TableHandle>,
    cursors: Vec<(u32, Bytes)>,
    times: Vec<u64>,
}

impl PausedScan {
    pub(super) async fn start(client: &Client, table: Arc<TableHandle>) -> Result<Self> {
        let cursors = (0..INITIAL_PARTITIONS).map(|pid| (pid, Bytes::new())).collect();
        let mut scan = Self { table, cursors, times: Vec::new() };
        scan.read_pages(client).await?;
        ensure!(!scan.cursors.is_empty(), "the traversal has ended before the split");
        Ok(scan)
    }

    pub(super) async fn finish(mut self, client: &Client) -> Result<String> {
        while !self.cursors.is_empty() {
            self.read_pages(client).await?;
        }

        self.times.sort_unstable();
        ensure!(
            self.times.iter().copied().eq(1..=ROWS),
            "the traversal has returned {:?}",
            self.times
        );
        Ok("a traversal that spans the split has returned each row once".to_owned())
    }

    async fn read_pages(&mut self, client: &Client) -> Result<()> {
        for (pid, cursor) in std::mem::take(&mut self.cursors) {
            let page = client.traverse(&self.table, pid, 0, PAGE_ROWS, cursor).await?;
            self.times.extend(page.rows.iter().map(|(_, time, _)| time));
            self.cursors.extend(page.next.map(|next| (pid, next)));
        }
        Ok(())
    }
}
