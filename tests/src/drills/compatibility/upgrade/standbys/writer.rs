//! Writes to whichever cluster is the primary, in the background.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use stela_client::{Client, Options, TableHandle};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use super::{TABLE, key};
use crate::cluster::Cluster;
use crate::site::{self, WAIT_TIMEOUT, await_standbys};
use crate::truthfulness::observe;
use crate::wait::until_ok;
use crate::workload::DB;

/// The number of rows that must be acknowledged between two steps.
const ROWS_PER_STEP: u64 = 20;

/// A client of both clusters that writes consecutive rows.
pub(super) struct Writer {
    /// The number of rows that are acknowledged.
    rows: Arc<AtomicU64>,
    stop: CancellationToken,
    task: JoinHandle<Result<()>>,
}

impl Writer {
    /// Starts writing after the first `rows` rows.
    pub(super) async fn start(clusters: [&Cluster; 2], rows: u64) -> Result<Self> {
        let nameservers = clusters.map(|cluster| cluster.nameservers().to_owned()).to_vec();
        let client =
            Client::connect(Options { timeout: WAIT_TIMEOUT, ..Options::new(nameservers) }).await?;
        let table = client.table(DB, TABLE).await?;
        let rows = Arc::new(AtomicU64::new(rows));
        let stop = CancellationToken::new();
        let task = tokio::spawn(write_rows(client, table, rows.clone(), stop.clone()));
        Ok(Self { rows, stop, task })
    }

    pub(super) async fn await_progress(&self) -> Result<()> {
        let target = self.rows.load(Ordering::Relaxed) + ROWS_PER_STEP;
        until_ok("more rows are acknowledged", WAIT_TIMEOUT, async || {
            // If the writer has failed, `finish` reports its error.
            ensure!(self.task.is_finished() || self.rows.load(Ordering::Relaxed) >= target);
            Ok(())
        })
        .await
    }

    /// Waits for further writes, and compares the checksums of both clusters while the writes continue.
    pub(super) async fn verify(&self, primary: &Cluster) -> Result<()> {
        self.await_progress().await?;
        await_standbys(primary).await?;
        site::run(primary, "replication verify").await.map(drop)
    }

    /// Stops writing, and returns the number of rows.
    pub(super) async fn finish(mut self) -> Result<u64> {
        self.stop.cancel();
        (&mut self.task).await?.context("a write failed")?;
        Ok(self.rows.load(Ordering::Relaxed))
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn write_rows(
    client: Client,
    table: Arc<TableHandle>,
    rows: Arc<AtomicU64>,
    stop: CancellationToken,
) -> Result<()> {
    /// Keeps the load light, because the drill is not about throughput.
    const WRITE_INTERVAL: Duration = Duration::from_millis(10);
    while !stop.is_cancelled() {
        let row = rows.load(Ordering::Relaxed);
        observe(&table, None, client.put(&table, vec![table.plain(key(row), "value", row + 1)]))
            .await?;
        rows.store(row + 1, Ordering::Relaxed);
        tokio::time::sleep(WRITE_INTERVAL).await;
    }
    Ok(())
}
