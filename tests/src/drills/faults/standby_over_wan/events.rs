//! The main load: 1,000 numbered rows per second, each with the time of its acknowledgement.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use futures::TryStreamExt as _;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use stela_client::ColumnType::{BigInt, Timestamp, Varchar};
use stela_client::{Client, NewTable, TableHandle, WriteError};
use stela_common::clock::wall_ms;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::truthfulness::observe;
use crate::wait::until_ok;
use crate::workload::DB;

pub(super) const TABLE: &str = "events";
const WRITERS: u64 = 40;
const WRITE_INTERVAL: Duration = Duration::from_millis(40);
const KEYS: u64 = 997;

#[derive(Serialize, Deserialize)]
struct Event {
    n: u64,
    key: String,
    at: u64,
}

/// The outcomes of the writes.
#[derive(Default)]
pub(super) struct Ledger {
    /// The wall-clock time in milliseconds at which each row was acknowledged.
    pub(super) acknowledged: BTreeMap<u64, u64>,
    /// The rows that may or may not be stored.
    pub(super) unknown: BTreeSet<u64>,
    /// The errors, with their counts.
    pub(super) errors: BTreeMap<String, usize>,
}

/// The running writers.
pub(super) struct Events {
    pub(super) ledger: Arc<Mutex<Ledger>>,
    stop: CancellationToken,
    writers: JoinSet<()>,
}

impl Events {
    /// Creates the table, and starts the writers.
    pub(super) async fn start(client: &Client) -> Result<Self> {
        let table = NewTable::new(TABLE)
            .in_db(DB)
            .column("n", BigInt)
            .column("key", Varchar)
            .column("at", Timestamp);
        client.create_table(table.index("by_key", &["key"], Some("at")).partitions(6)).await?;
        let table = client.table(DB, TABLE).await?;

        let mut events = Self {
            ledger: Arc::default(),
            stop: CancellationToken::new(),
            writers: JoinSet::new(),
        };
        for writer in 0..WRITERS {
            events.writers.spawn(write(
                table.clone(),
                writer,
                events.ledger.clone(),
                events.stop.clone(),
            ));
        }
        Ok(events)
    }

    /// Waits until every writer has had a row acknowledged after now, and returns the longest time since `start_ms` in
    /// which one of them had none.
    pub(super) async fn longest_pause_since(&self, start_ms: u64) -> Result<Duration> {
        let end_ms = wall_ms();
        until_ok("all writers have resumed", Duration::from_secs(60), async || {
            let mut last_acks_ms = [start_ms; WRITERS as usize];
            let mut longest_ms = 0;
            for (n, acked_ms) in
                self.ledger.lock().acknowledged.iter().filter(|(_, acked_ms)| **acked_ms > start_ms)
            {
                let previous_ms =
                    std::mem::replace(&mut last_acks_ms[(n % WRITERS) as usize], *acked_ms);
                longest_ms = longest_ms.max(acked_ms.saturating_sub(previous_ms));
            }

            ensure!(last_acks_ms.iter().all(|acked_ms| *acked_ms > end_ms), "a writer is waiting");
            Ok(Duration::from_millis(longest_ms))
        })
        .await
    }

    /// Stops the writers after their current writes.
    pub(super) async fn finish(self) -> Ledger {
        self.stop.cancel();
        self.writers.join_all().await;
        std::mem::take(&mut self.ledger.lock())
    }
}

/// Writes the rows whose numbers leave the remainder `writer`. The writer catches up after a pause.
async fn write(
    table: Arc<TableHandle>,
    writer: u64,
    ledger: Arc<Mutex<Ledger>>,
    stop: CancellationToken,
) {
    let offset = WRITE_INTERVAL * writer as u32 / WRITERS as u32;
    let mut ticks = tokio::time::interval_at(tokio::time::Instant::now() + offset, WRITE_INTERVAL);
    for n in (writer..).step_by(WRITERS as usize).take_while(|_| !stop.is_cancelled()) {
        ticks.tick().await;
        let event = Event { n, key: format!("key{}", n % KEYS), at: wall_ms() };
        let pid = table.partition_of(event.key.as_bytes());
        let outcome = observe(&table, Some(pid), table.put(&event)).await;

        let mut ledger = ledger.lock();
        match outcome {
            Ok(_) => drop(ledger.acknowledged.insert(n, wall_ms())),
            Err(error) => {
                if matches!(error, WriteError::Unknown(_)) {
                    ledger.unknown.insert(n);
                }
                *ledger.errors.entry(error.to_string()).or_default() += 1;
            }
        }
    }
}

/// Returns how often a cluster has each row.
pub(super) async fn stored(client: &Client) -> Result<BTreeMap<u64, usize>> {
    let table = client.table(DB, TABLE).await?;
    let mut counts = BTreeMap::new();
    let mut rows = table.rows::<Event>();
    while let Some(event) = rows.try_next().await? {
        *counts.entry(event.n).or_default() += 1;
    }
    Ok(counts)
}

/// Returns the number of a row from its values, as `stela lost show` prints them.
pub(super) fn number_of(values: &str) -> Result<u64> {
    values
        .split(' ')
        .next()
        .and_then(|n| n.parse().ok())
        .with_context(|| format!("'{values}' is not an event"))
}
