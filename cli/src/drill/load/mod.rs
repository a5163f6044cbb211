//! The load of a drill: writers store the newest samples of some metrics row by row, and readers check them.
//!
//! Each partition has its own writers and its own reader, so that a partition without a leader does not block the
//! others. A writer that falls behind skips samples and always writes the newest one. Every request is recorded in the
//! [`ledger`], with which [`check`] compares the stored rows. [`counter`] supplies samples for a drill, and the demo has
//! real ones.

pub(crate) mod check;
pub(crate) mod counter;
mod leader_changes;
pub(crate) mod ledger;

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use stela_client::{Client, ReadFrom, TableHandle};
use stela_types::route::{murmur64, partition_of};
use stela_types::row::Value;
use stela_types::schema::{Column, ColumnType, Index, Table};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use self::ledger::{DataPoint, Ledger, SharedLedger};
use crate::local::screen::{Screen, count};

/// The number of writers per partition.
pub(crate) const WRITERS_PER_PARTITION: u32 = 2;

/// Returns the definition of a table that the load can write to.
pub(crate) fn table_definition(db: &str, name: &str, partitions: u32, replicas: u32) -> Table {
    let column = |name: &str, kind| Column { name: name.into(), kind, not_null: true };
    Table {
        db: db.into(),
        columns: vec![
            column("metric", ColumnType::Varchar),
            column("ts", ColumnType::Timestamp),
            column("value", ColumnType::Double),
        ],
        indexes: vec![Index { ts: Some("ts".into()), ..Index::new("metric", &["metric"]) }],
        ..Table::new(name, partitions, replicas)
    }
}

/// Returns the pause between the requests of one reader, and between the samples of a counter. It limits the load on a
/// large cluster, and is also the resolution with which pauses are measured.
pub(crate) fn request_interval(partitions: u32) -> Duration {
    Duration::from_millis(u64::from(partitions).saturating_mul(2).clamp(50, 100))
}

/// The values of all metrics at one point in time.
#[derive(Debug)]
pub(crate) struct Sample {
    /// The time in ms since 1970, strictly increasing from sample to sample.
    pub(crate) time_ms: u64,
    pub(crate) values: Vec<(String, f64)>,
}

/// A running load.
pub(crate) struct Load {
    pub(crate) ledger: SharedLedger,
    pub(crate) started: Instant,
    stop: CancellationToken,
    workers: JoinSet<Result<()>>,
}

/// A writer or the reader of one partition.
#[derive(Clone)]
struct Worker {
    client: Client,
    table: Arc<TableHandle>,
    ledger: SharedLedger,
    stop: CancellationToken,
    pid: u32,
}

impl Load {
    /// Starts the writers and the readers. Dropping the load ends them.
    pub(crate) fn start(
        client: &Client,
        table: &Arc<TableHandle>,
        samples: &watch::Receiver<Arc<Sample>>,
    ) -> Self {
        let partitions = table.schema().partition_num;
        let started = Instant::now();
        let ledger = Ledger::new_shared(partitions, started);
        let stop = CancellationToken::new();

        let mut workers = JoinSet::new();
        for pid in 0..partitions {
            let worker = Worker {
                client: client.clone(),
                table: table.clone(),
                ledger: ledger.clone(),
                stop: stop.clone(),
                pid,
            };
            for lane in 0..WRITERS_PER_PARTITION {
                workers.spawn(worker.clone().write_samples(lane, samples.clone()));
            }
            workers.spawn(worker.read_newest_rows(request_interval(partitions)));
        }

        Self { ledger, started, stop, workers }
    }

    /// The number of acknowledged rows.
    pub(crate) fn acked(&self) -> u64 {
        self.ledger.lock().acked
    }

    /// Runs the load for a time and shows the progress.
    pub(crate) async fn run_for(&self, time: Duration, screen: &mut Screen) -> Result<()> {
        let started_at = Instant::now();
        let until = started_at + time;
        let acked_before = self.acked();

        while Instant::now() < until {
            tokio::time::sleep(Duration::from_millis(100)).await;
            let acked = self.acked();
            let rate =
                (acked - acked_before) as f64 / started_at.elapsed().as_secs_f64().max(0.001);
            screen.live(&format!("writing: {} rows acknowledged, {rate:.0}/s", count(acked)))?;
        }
        Ok(())
    }

    /// Stops the load and waits for its last requests.
    pub(crate) async fn finish(&mut self) -> Result<()> {
        self.stop.cancel();
        while let Some(joined) = self.workers.join_next().await {
            let outcome = joined?;
            outcome?;
        }
        Ok(())
    }
}

impl Worker {
    /// Writes the metrics of one lane, which is the writer's number among those of its partition.
    async fn write_samples(
        self,
        lane: u32,
        mut samples: watch::Receiver<Arc<Sample>>,
    ) -> Result<()> {
        loop {
            let sample = samples.borrow_and_update().clone();
            for (metric, value) in
                sample.values.iter().filter(|(metric, _)| self.owns(lane, metric))
            {
                if self.stop.is_cancelled() {
                    return Ok(());
                }
                self.write(metric, DataPoint { time: sample.time_ms, value: *value }).await?;
            }

            tokio::select! {
                () = self.stop.cancelled() => return Ok(()),
                changed = samples.changed() => ensure!(changed.is_ok(), "the metrics are not read any more"),
            }
        }
    }

    async fn write(&self, metric: &str, point: DataPoint) -> Result<()> {
        let time = Value::Timestamp(i64::try_from(point.time).unwrap_or(i64::MAX));
        let values = [Value::Varchar(metric.to_owned()), time, Value::Double(point.value)];
        let row = self.table.row(&values, point.time)?;

        let began = Instant::now();
        let outcome = self.client.put(&self.table, vec![row]).await;
        let epoch = outcome.map(|stored| {
            let part = stored.parts.iter().find(|part| part.pid == self.pid);
            part.map_or(0, |part| part.epoch)
        });
        self.ledger.lock().record_write(self.pid, metric, point, began, epoch);
        Ok(())
    }

    /// Returns whether a lane is responsible for a metric. Each metric has exactly one writer, so that its rows reach
    /// the ledger in the order of their times.
    fn owns(&self, lane: u32, metric: &str) -> bool {
        let own_lane = murmur64(metric.as_bytes(), 1) % u64::from(WRITERS_PER_PARTITION);
        // The writers keep their metrics if the table splits, because the handle's count does not change.
        let pid = partition_of(metric.as_bytes(), self.table.schema().partition_num);
        pid.0 == self.pid && own_lane == u64::from(lane)
    }

    /// Repeatedly reads the row that the partition has acknowledged last. A read may fail, but must never miss the row.
    async fn read_newest_rows(self, interval: Duration) -> Result<()> {
        while self.stop.run_until_cancelled(tokio::time::sleep(interval)).await.is_some() {
            let newest = self.ledger.lock().newest.get(&self.pid).cloned();
            let Some((metric, point)) = newest else { continue };

            let began = Instant::now();
            let key = metric.as_bytes();
            let outcome = self.client.get(&self.table, 0, key, point.time, ReadFrom::Leader).await;

            let mut ledger = self.ledger.lock();
            if matches!(outcome, Ok(None)) {
                ledger.record_wrong_read(format!("{metric} at {}", point.time));
            }
            ledger.record_read(self.pid, began, outcome.err().map(|refusal| refusal.text));
        }
        Ok(())
    }
}
