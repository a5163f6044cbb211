//! The loads of the drill `steady-state`, each of which has a table of its own and a known number of live rows.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use parking_lot::Mutex;
use stela_client::{Client, ColumnType, NewTable, Replace, TableHandle, Ttl};
use stela_common::clock::wall_ms;
use stela_common::fs;

use crate::cluster::Cluster;
use crate::truthfulness::observe;

/// Each load puts one batch per interval.
const BATCH_INTERVAL: Duration = Duration::from_millis(100);
const BATCH_ROWS: u64 = 200;
/// The number of rows that the loads with overwrites cycle through.
const OVERWRITTEN_ROWS: u64 = 20_000;
const TTL: Duration = Duration::from_secs(60);

/// The way in which a load's rows stop being live.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum LoadKind {
    /// Every row has a new key, and expires by age.
    NewKeys,
    /// All rows have one key, and expire by age.
    HotKey,
    /// A TTL keeps the newest row of each key.
    LatestOne,
    /// Each row replaces one with the same key and time.
    Replacements,
    /// Each batch has a key, which is deleted after a lifetime.
    Deletions,
}

impl LoadKind {
    pub(super) const ALL: [Self; 5] =
        [Self::NewKeys, Self::HotKey, Self::LatestOne, Self::Replacements, Self::Deletions];
}

/// A load and its table.
pub(super) struct Load {
    kind: LoadKind,
    table: Arc<TableHandle>,
    lifetime: Duration,
    progress: Mutex<Progress>,
}

#[derive(Default)]
struct Progress {
    batches: u64,
    /// The start of each batch that was written within the last lifetime, oldest first.
    recent: VecDeque<Instant>,
}

impl Load {
    /// Creates the table of a load whose rows live for `lifetime`, which must not exceed a minute.
    pub(super) async fn create(
        client: &Client,
        kind: LoadKind,
        lifetime: Duration,
    ) -> Result<Self> {
        let name = format!("{kind:?}");
        let mut definition = NewTable::new(&name)
            .column("key", ColumnType::Varchar)
            .column("other", ColumnType::Varchar)
            .column("at", ColumnType::Timestamp)
            .column("noise", ColumnType::Varchar)
            .index("key", &["key"], Some("at"))
            .partitions(2)
            .replicas(2);
        if kind != LoadKind::HotKey {
            definition = definition.index("other", &["other"], Some("at"));
        }
        definition = match kind {
            LoadKind::NewKeys | LoadKind::HotKey => definition.ttl(Ttl::either(1, 0)),
            LoadKind::LatestOne => definition.ttl(Ttl::either(0, 1)),
            LoadKind::Replacements => definition.replace(Replace::Time).partitions(1),
            LoadKind::Deletions => definition,
        };

        client.create_table(definition).await?;
        Ok(Self {
            kind,
            table: client.table("", &name).await?,
            lifetime,
            progress: Mutex::default(),
        })
    }

    pub(super) fn name(&self) -> &str {
        self.table.name()
    }

    pub(super) fn expires_by_age(&self) -> bool {
        matches!(self.kind, LoadKind::NewKeys | LoadKind::HotKey)
    }

    pub(super) fn written_rows(&self) -> u64 {
        self.progress.lock().batches * BATCH_ROWS
    }

    pub(super) fn live_rows(&self) -> u64 {
        match self.kind {
            LoadKind::LatestOne | LoadKind::Replacements => {
                self.written_rows().min(OVERWRITTEN_ROWS)
            }
            LoadKind::Deletions => self.written_rows().min(batches_in(self.lifetime) * BATCH_ROWS),
            LoadKind::NewKeys | LoadKind::HotKey => {
                self.progress.lock().recent.len() as u64 * BATCH_ROWS
            }
        }
    }

    /// Returns the rows of the first index, counting the fullest replica of each partition.
    pub(super) async fn stored_rows(&self, client: &Client) -> Result<u64> {
        let tables = client.admin().show_table("", self.name(), false).await?.tables;
        let partitions = &tables.first().context("the table is missing")?.partitions;
        let fullest = partitions
            .iter()
            .filter_map(|row| row.replicas.iter().map(|replica| replica.record_cnt).max());
        Ok(fullest.sum())
    }

    /// Returns the number of the table's runs on all tablets.
    pub(super) fn run_files(&self, cluster: &Cluster) -> usize {
        let mut runs = 0;
        for server in &cluster.servers {
            for pid in 0..self.table.schema().partition_num {
                let dir = server.dir.join(format!("snapshots/{}_{pid}", self.table.tid()));
                let files = fs::read_dir(dir).unwrap_or_default();
                runs += files
                    .iter()
                    .filter(|file| file.extension().is_some_and(|extension| extension == "run"))
                    .count();
            }
        }
        runs
    }

    /// Writes the batches of `duration` at a constant rate. On a slow machine, that takes longer.
    pub(super) async fn run(&self, duration: Duration) -> Result<()> {
        let mut ticks = tokio::time::interval(BATCH_INTERVAL);
        for batch in 0..batches_in(duration) {
            ticks.tick().await;

            let started = Instant::now();
            let rows: Vec<_> =
                (0..BATCH_ROWS).map(|row| self.row(batch, batch * BATCH_ROWS + row)).collect();
            observe(&self.table, None, self.table.put_all(&rows))
                .await
                .with_context(|| format!("a put to {}", self.name()))?;
            self.record_batch(started);

            if self.kind == LoadKind::Deletions
                && let Some(old_batch) = batch.checked_sub(batches_in(self.lifetime))
            {
                let key = format!("batch{old_batch}");
                self.table.delete(key.as_str()).await.context("a deletion")?;
            }
        }
        Ok(())
    }

    fn record_batch(&self, started: Instant) {
        let mut progress = self.progress.lock();
        progress.batches += 1;
        progress.recent.push_back(started);
        progress.recent.retain(|time| time.elapsed() < self.lifetime);
    }

    /// Returns the values of the row with this number.
    fn row(&self, batch: u64, number: u64) -> (String, String, u64, String) {
        // The shortest TTL is a minute, so rows with a shorter lifetime are dated back.
        let dated_back = wall_ms() - TTL.saturating_sub(self.lifetime).as_millis() as u64;
        let slot = number % OVERWRITTEN_ROWS;

        let (key, other, time) = match self.kind {
            LoadKind::NewKeys => {
                (format!("key{number}"), format!("group{}", number % 50), dated_back)
            }
            LoadKind::HotKey => ("hot".to_owned(), String::new(), dated_back),
            LoadKind::LatestOne => (format!("key{slot}"), format!("other{slot}"), wall_ms()),
            LoadKind::Replacements => {
                (format!("key{}", slot % 1000), "all".to_owned(), 1_790_000_000_000 + slot / 1000)
            }
            LoadKind::Deletions => {
                (format!("batch{batch}"), format!("group{}", number % 50), wall_ms())
            }
        };
        (key, other, time, format!("{:032x}", rand::random::<u128>()))
    }
}

fn batches_in(duration: Duration) -> u64 {
    (duration.as_millis() / BATCH_INTERVAL.as_millis()) as u64
}
