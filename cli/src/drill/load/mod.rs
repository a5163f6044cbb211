//! The writers: each writes the newest samples of the machine's metrics to the table, row by row.
//!
//! Each partition has two dedicated writers, so that a partition without a leader does not block the others. A writer
//! that falls behind skips samples and always writes the newest one.

pub(crate) mod check;
mod leader_changes;
pub(crate) mod ledger;

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use stela_client::{Client, TableHandle};
use stela_types::route::{murmur64, partition_of};
use stela_types::row::Value;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use self::ledger::{DataPoint, Ledger, SharedLedger};
use crate::local::screen::{Screen, count};

/// The number of writers per partition.
pub(crate) const WRITERS_PER_PARTITION: u32 = 2;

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
    writers: JoinSet<Result<()>>,
}

/// A writer and its metrics.
struct Writer {
    client: Client,
    table: Arc<TableHandle>,
    ledger: SharedLedger,
    pid: u32,
    /// The writer's number among those of its partition.
    lane: u32,
}

impl Load {
    /// Starts the writers.
    pub(crate) fn start(
        client: &Client,
        table: &Arc<TableHandle>,
        samples: &watch::Receiver<Arc<Sample>>,
    ) -> Self {
        let partitions = table.schema().partition_num;
        let ledger = Ledger::new_shared(partitions);
        let stop = CancellationToken::new();

        let mut writers = JoinSet::new();
        for pid in 0..partitions {
            for lane in 0..WRITERS_PER_PARTITION {
                let writer = Writer {
                    client: client.clone(),
                    table: table.clone(),
                    ledger: ledger.clone(),
                    pid,
                    lane,
                };
                writers.spawn(writer.run(samples.clone(), stop.clone()));
            }
        }

        Self { ledger, started: Instant::now(), stop, writers }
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

    /// Stops the writers and waits for their last rows.
    pub(crate) async fn finish(&mut self) -> Result<()> {
        self.stop.cancel();
        while let Some(joined) = self.writers.join_next().await {
            let outcome = joined?;
            outcome?;
        }
        Ok(())
    }
}

impl Writer {
    async fn run(
        self,
        mut samples: watch::Receiver<Arc<Sample>>,
        stop: CancellationToken,
    ) -> Result<()> {
        loop {
            let sample = samples.borrow_and_update().clone();
            for (metric, value) in sample.values.iter().filter(|(metric, _)| self.owns(metric)) {
                if stop.is_cancelled() {
                    return Ok(());
                }
                self.write(metric, sample.time_ms, *value).await?;
            }

            tokio::select! {
                () = stop.cancelled() => return Ok(()),
                changed = samples.changed() => ensure!(changed.is_ok(), "the metrics are not read any more"),
            }
        }
    }

    async fn write(&self, metric: &str, time_ms: u64, value: f64) -> Result<()> {
        let time = Value::Timestamp(i64::try_from(time_ms).unwrap_or(i64::MAX));
        let row = self
            .table
            .row(&[Value::Varchar(metric.to_owned()), time, Value::Double(value)], time_ms)?;
        let outcome = self.client.put(&self.table, vec![row]).await;
        let now = Instant::now();

        let mut ledger = self.ledger.lock();
        match outcome {
            Ok(stored) => {
                let epoch = stored
                    .parts
                    .iter()
                    .find(|part| part.pid == self.pid)
                    .map_or(0, |part| part.epoch);
                ledger.acknowledged(
                    metric,
                    DataPoint { time: time_ms, value },
                    self.pid,
                    epoch,
                    now,
                );
            }
            Err(error) => ledger.failed(metric, DataPoint { time: time_ms, value }, &error),
        }
        Ok(())
    }

    /// Returns whether this writer is responsible for a metric. Each metric has exactly one writer, so that its rows
    /// reach the ledger in the order of their times.
    fn owns(&self, metric: &str) -> bool {
        let lane = murmur64(metric.as_bytes(), 1) % u64::from(WRITERS_PER_PARTITION);
        // The writers keep their metrics if the table splits, because the handle's count does not change.
        let pid = partition_of(metric.as_bytes(), self.table.schema().partition_num);
        pid.0 == self.pid && lane == u64::from(self.lane)
    }
}
