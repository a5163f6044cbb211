//! Streams the rows of one partition from a reader thread to the cluster.
//!
//! Invariants:
//! * Batching is deterministic from a given [`ImportCheckpoint`], so a retried batch has the same request id.
//! * Rows with the same key and time are stored in their original order.
//! * Memory is bounded by the batches in flight.

use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use crate::rows::{self, rows};
use crate::survey::{ReplicaSummary, Table};
use anyhow::{Context as _, Result, bail};
use futures::StreamExt as _;
use futures::stream::FuturesOrdered;
use stela_client::{Client, Row, TableHandle};
use stela_types::route::murmur64;
use stela_types::schema::Index;
use tokio::sync::mpsc;

use super::checkpoints::{CheckpointStore, ImportCheckpoint};
use super::compare::row_checksum;
use super::fields::{self, InvalidRow};
use super::put::put_once;
use super::strings::FallbackEncoding;

const MAX_BATCH_ROWS: u64 = 500;
/// The size in bytes at which a batch is sent.
const MAX_BATCH_BYTES: usize = 1 << 20;
const MAX_BATCHES_IN_FLIGHT: usize = 8;
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(2);

/// Imports one partition into its target table.
pub(super) struct PartitionImport {
    pub(super) client: Client,
    pub(super) target: Arc<TableHandle>,
    pub(super) checkpoints: CheckpointStore,
    pub(super) table: Arc<Table>,
    pub(super) replica: ReplicaSummary,
    pub(super) encoding: FallbackEncoding,
    /// Whether unreadable rows are skipped instead of failing the import.
    pub(super) skip_corrupt: bool,
    /// The log index of the last stored row.
    pub(super) reached: Arc<AtomicU64>,
}

/// Rows that are stored together.
#[derive(Default)]
struct Batch {
    /// The number of source rows in the batch, including rejected ones.
    read: u64,
    rows: Vec<Row>,
    /// A hash of each row's key and time in the first index.
    key_time_hashes: Vec<u64>,
    /// The log index and checksum of each row.
    sums: Vec<(u64, u64)>,
    bytes: usize,
    /// The log index of the last row.
    last: u64,
    /// The log index and reason of each rejected row.
    rejected: Vec<(u64, String)>,
}

enum ReadEvent {
    Batch(Batch),
    Corrupt(String),
}

/// The result of importing a partition.
pub(super) struct PartitionOutcome {
    pub(super) checkpoint: ImportCheckpoint,
    /// Descriptions of the rows that were lost.
    pub(super) problems: Vec<String>,
}

impl PartitionImport {
    /// Stores the rows after the last checkpoint.
    ///
    /// # Errors
    /// Fails if the cluster rejects the rows, or if there is corruption and `--skip-corrupt` is not set.
    pub(super) async fn run(&self) -> Result<PartitionOutcome> {
        let pid = self.replica.pid;
        let tid = self.target.tid();
        let mut checkpoint = self.load_checkpoint().await?;
        let mut last_checkpoint = Instant::now();
        let mut problems = Vec::new();

        let mut batches = self.spawn_reader(checkpoint.read)?;
        let mut has_more = true;
        let mut sent_rows = checkpoint.read;
        let mut in_flight = FuturesOrdered::new();
        let mut in_flight_keys = HashSet::new();
        let mut next: Option<Batch> = None;
        loop {
            // A row must not overtake one with the same key and time.
            let can_send = |batch: &mut Batch| {
                !batch.key_time_hashes.iter().any(|hash| in_flight_keys.contains(hash))
            };
            if let Some(batch) = next.take_if(can_send) {
                in_flight_keys.extend(batch.key_time_hashes.iter().copied());
                let id = format!("openmldb {tid} {pid} {sent_rows}");
                sent_rows += batch.read;
                in_flight.push_back(self.store(batch, id));
            }

            // Batches are collected in the order in which they were sent, so a checkpoint covers a prefix of the rows.
            let has_capacity =
                has_more && next.is_none() && in_flight.len() < MAX_BATCHES_IN_FLIGHT;
            tokio::select! {
                Some(stored) = in_flight.next() => {
                    let batch: Batch = stored?;
                    for hash in &batch.key_time_hashes {
                        in_flight_keys.remove(hash);
                    }

                    checkpoint.read += batch.read;
                    checkpoint.refused += batch.rejected.len() as u64;
                    checkpoint.sum = batch.sums.iter().fold(checkpoint.sum, |total, (_, sum)| total.wrapping_add(*sum));
                    problems.extend(batch.rejected.into_iter().map(|(entry, reason)| {
                        format!("partition {pid}: entry {entry} is left out: {reason}")
                    }));

                    self.reached.store(batch.last, Ordering::Relaxed);
                    if last_checkpoint.elapsed() > CHECKPOINT_INTERVAL {
                        self.checkpoints.set_import_checkpoint(tid, pid, &checkpoint).await?;
                        last_checkpoint = Instant::now();
                    }
                }
                event = batches.recv(), if has_capacity => match event {
                    Some(ReadEvent::Batch(batch)) => next = Some(batch),
                    Some(ReadEvent::Corrupt(reason)) if self.skip_corrupt => problems.push(reason),
                    Some(ReadEvent::Corrupt(reason)) => {
                        bail!("{reason}; --skip-corrupt imports the other rows");
                    }
                    None => has_more = false,
                },
                else => break,
            }
        }

        self.checkpoints.set_import_checkpoint(tid, pid, &checkpoint).await?;
        Ok(PartitionOutcome { checkpoint, problems })
    }

    /// Returns the checkpoint from which to resume, or a new one. A checkpoint counts rows, so it is valid only for the
    /// files from which it was made.
    async fn load_checkpoint(&self) -> Result<ImportCheckpoint> {
        let pid = self.replica.pid;
        let replica_id = ImportCheckpoint::replica_id(&self.table, &self.replica);
        let mut checkpoint =
            self.checkpoints.import_checkpoint(self.target.tid(), pid).await?.unwrap_or_default();

        if checkpoint.copy.is_empty() {
            checkpoint.copy = replica_id;
            checkpoint.fingerprint = self.replica.last_fingerprint();
        } else if checkpoint.copy != replica_id {
            bail!(
                "partition {pid}: its files have changed since the import began: drop table {}, and begin again",
                self.target.schema().full_name()
            );
        }
        Ok(checkpoint)
    }

    /// Stores a batch, and records the rows that the table rejects.
    async fn store(&self, mut batch: Batch, id: String) -> Result<Batch> {
        let rows = std::mem::take(&mut batch.rows);
        for (i, reason) in put_once(&self.client, &self.target, rows, &id).await? {
            // A rejected row is not stored, so it must not count towards the checksum.
            let (entry, sum) = &mut batch.sums[i];
            *sum = 0;
            batch.rejected.push((*entry, reason));
        }
        Ok(batch)
    }

    /// Starts the reader thread, which skips the first `skip` rows.
    fn spawn_reader(&self, skip: u64) -> Result<mpsc::Receiver<ReadEvent>> {
        let (sender, receiver) = mpsc::channel(MAX_BATCHES_IN_FLIGHT);
        let table = self.table.clone();
        let replica = self.replica.clone();
        let target = self.target.clone();
        let encoding = self.encoding;
        let run = move || {
            // If the receiver is gone, the remaining rows are not needed.
            let _ = read_batches(&table, &replica, &target, encoding, skip, &sender);
        };

        let thread = std::thread::Builder::new().name("stela-openmldb".into());
        thread.spawn(run).context("cannot start a thread")?;
        Ok(receiver)
    }
}

/// Sends the rows after the first `skip` in batches. Returns `None` as soon as the receiver is gone.
fn read_batches(
    table: &Table,
    replica: &ReplicaSummary,
    target: &TableHandle,
    encoding: FallbackEncoding,
    mut skip: u64,
    sender: &mpsc::Sender<ReadEvent>,
) -> Option<()> {
    let send = |event| sender.blocking_send(event).ok();
    let source_rows = match rows(table, replica) {
        Ok(source_rows) => source_rows,
        Err(error) => return send(ReadEvent::Corrupt(error.to_string())),
    };

    let mut batch = Batch::default();
    for row in source_rows {
        match row {
            Ok(_) if skip > 0 => skip -= 1,
            Ok(row) => {
                batch.add(convert_row(table, target, &row, encoding), &row);
                if batch.read >= MAX_BATCH_ROWS || batch.bytes >= MAX_BATCH_BYTES {
                    send(ReadEvent::Batch(std::mem::take(&mut batch)))?;
                }
            }
            Err(problem) => send(ReadEvent::Corrupt(problem.to_string()))?,
        }
    }

    if batch.read > 0 {
        send(ReadEvent::Batch(batch))?;
    }
    Some(())
}

impl Batch {
    fn add(&mut self, converted: Result<ConvertedRow, InvalidRow>, source_row: &rows::Row) {
        self.read += 1;
        self.last = source_row.log_index;
        match converted {
            Ok(converted) => {
                let key = converted.row.dimensions.first().map_or(0, |(_, key)| key.len());
                self.bytes += converted.row.value.len() + key;
                self.key_time_hashes.push(converted.key_time_hash);
                self.sums.push((source_row.log_index, converted.sum));
                self.rows.push(converted.row);
            }
            Err(reason) => self.rejected.push((source_row.log_index, reason.to_string())),
        }
    }
}

/// A row converted for Stela.
pub(super) struct ConvertedRow {
    pub(super) row: Row,
    /// A hash of the row's key and time in the first index.
    pub(super) key_time_hash: u64,
    /// The row's contribution to the checksum.
    pub(super) sum: u64,
}

/// Converts an OpenMLDB row to a row of the target table.
///
/// # Errors
/// Fails if the row is not valid in the target table.
pub(super) fn convert_row(
    table: &Table,
    target: &TableHandle,
    source_row: &rows::Row,
    encoding: FallbackEncoding,
) -> Result<ConvertedRow, InvalidRow> {
    let (row, time) = if table.columns.is_empty() {
        (
            target.plain(source_row.key.clone(), source_row.value.clone(), source_row.inserted_at),
            source_row.inserted_at,
        )
    } else {
        let values = fields::convert_values(table, source_row, encoding)?;
        fields::check_times(target.schema(), &values)?;
        let mut row = target.row(&values, source_row.inserted_at)?;
        let schema = target.schema();

        // A row that predates the time column of an index is omitted from that index, as after `addindex`.
        let has_time = |index: &Index| index.ts.is_none() || schema.time(index, &values).is_some();
        row.dimensions.retain(|(i, _)| schema.indexes.get(*i as usize).is_some_and(has_time));

        let index = schema.first_index().map(|i| &schema.indexes[i]);
        let time = index.and_then(|index| schema.time(index, &values));
        (row, time.unwrap_or(source_row.inserted_at))
    };

    let key = row.dimensions.first().map_or(&[][..], |(_, key)| key);
    Ok(ConvertedRow {
        key_time_hash: murmur64(key, time),
        sum: row_checksum(target, key, time, &row.value),
        row,
    })
}
