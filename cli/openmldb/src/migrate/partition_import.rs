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
    pub(super) marks: CheckpointStore,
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
    pub(super) mark: ImportCheckpoint,
    /// Descriptions of the rows that were lost.
    pub(super) problems: Vec<String>,
}

impl PartitionImport {
    /// Stores the rows after the last checkpoint.
    ///
    /// # Errors
    /// Fails if the cluster rejects the rows, or if there is corruption and `--skip-corrupt` is not set.
    pub(super) async fn run(&self) -> Result<PartitionOutcome> {
        let (pid, tid) = (self.replica.pid, self.target.tid());
        let copy = ImportCheckpoint::replica_id(&self.table, &self.replica);
        let mut mark = self.marks.import_checkpoint(tid, pid).await?.unwrap_or_default();
        if mark.copy.is_empty() {
            mark.copy = copy;
            mark.fingerprint = self.replica.last_fingerprint();
        } else if mark.copy != copy {
            bail!(
                "partition {pid}: its files have changed since the import began: drop table {}, and begin again",
                self.target.schema().full_name()
            );
        }
        let (mut problems, mut last_checkpoint) = (Vec::new(), Instant::now());
        let (mut batches, mut more, mut sent) = (self.spawn_reader(mark.read)?, true, mark.read);
        let (mut in_flight, mut in_flight_keys) = (FuturesOrdered::new(), HashSet::new());
        let mut next: Option<Batch> = None;
        loop {
            // A row must not overtake one with the same key and time.
            let can_send = |batch: &mut Batch| {
                !batch.key_time_hashes.iter().any(|at| in_flight_keys.contains(at))
            };
            if let Some(batch) = next.take_if(can_send) {
                in_flight_keys.extend(batch.key_time_hashes.iter().copied());
                let id = format!("openmldb {tid} {pid} {sent}");
                sent += batch.read;
                in_flight.push_back(self.store(batch, id));
            }
            let has_capacity = more && next.is_none() && in_flight.len() < MAX_BATCHES_IN_FLIGHT;
            tokio::select! {
                Some(stored) = in_flight.next() => {
                    let batch: Batch = stored?;
                    batch.key_time_hashes.iter().for_each(|at| { in_flight_keys.remove(at); });
                    mark.read += batch.read;
                    mark.refused += batch.rejected.len() as u64;
                    mark.sum = batch.sums.iter().fold(mark.sum, |all, (_, one)| all.wrapping_add(*one));
                    problems.extend(batch.rejected.into_iter().map(|(entry, reason)| {
                        format!("partition {pid}: entry {entry} is left out: {reason}")
                    }));
                    self.reached.store(batch.last, Ordering::Relaxed);
                    if last_checkpoint.elapsed() > CHECKPOINT_INTERVAL {
                        self.marks.set_import_checkpoint(tid, pid, &mark).await?;
                        last_checkpoint = Instant::now();
                    }
                }
                read = batches.recv(), if has_capacity => match read {
                    Some(ReadEvent::Batch(batch)) => next = Some(batch),
                    Some(ReadEvent::Corrupt(reason)) if self.skip_corrupt => problems.push(reason),
                    Some(ReadEvent::Corrupt(reason)) => {
                        bail!("{reason}; --skip-corrupt imports the other rows");
                    }
                    None => more = false,
                },
                else => break,
            }
        }
        self.marks.set_import_checkpoint(tid, pid, &mark).await?;
        Ok(PartitionOutcome { mark, problems })
    }

    /// Stores a batch, and records the rows that the table rejects.
    async fn store(&self, mut batch: Batch, id: String) -> Result<Batch> {
        let rows = std::mem::take(&mut batch.rows);
        for (at, reason) in put_once(&self.client, &self.target, rows, &id).await? {
            let (entry, sum) = &mut batch.sums[at];
            *sum = 0;
            batch.rejected.push((*entry, reason));
        }
        Ok(batch)
    }

    /// Starts the reader thread, which skips the first `skip` rows.
    fn spawn_reader(&self, skip: u64) -> Result<mpsc::Receiver<ReadEvent>> {
        let (sender, receiver) = mpsc::channel(MAX_BATCHES_IN_FLIGHT);
        let (table, copy, to) = (self.table.clone(), self.replica.clone(), self.target.clone());
        let encoding = self.encoding;
        let run = move || {
            let found = match rows(&table, &copy) {
                Ok(found) => found,
                Err(error) => {
                    let _ = sender.blocking_send(ReadEvent::Corrupt(error.to_string()));
                    return;
                }
            };
            let (mut batch, mut skip) = (Batch::default(), skip);
            for row in found {
                let row = match row {
                    Ok(_) if skip > 0 => {
                        skip -= 1;
                        continue;
                    }
                    Ok(row) => row,
                    // If the receiver is gone, the result is not needed.
                    Err(reason)
                        if sender.blocking_send(ReadEvent::Corrupt(reason.to_string())).is_ok() =>
                    {
                        continue;
                    }
                    Err(_) => return,
                };
                batch.add(convert_row(&table, &to, &row, encoding), &row);
                if (batch.read >= MAX_BATCH_ROWS || batch.bytes >= MAX_BATCH_BYTES)
                    && sender.blocking_send(ReadEvent::Batch(std::mem::take(&mut batch))).is_err()
                {
                    return;
                }
            }
            if batch.read > 0 {
                let _ = sender.blocking_send(ReadEvent::Batch(batch));
            }
        };
        let thread = std::thread::Builder::new().name("stela-openmldb".into());
        thread.spawn(run).context("cannot start a thread")?;
        Ok(receiver)
    }
}

impl Batch {
    fn add(&mut self, converted: Result<ConvertedRow, InvalidRow>, found: &rows::Row) {
        self.read += 1;
        self.last = found.log_index;
        match converted {
            Ok(converted) => {
                let key = converted.row.dimensions.first().map_or(0, |(_, key)| key.len());
                self.bytes += converted.row.value.len() + key;
                self.key_time_hashes.push(converted.key_time_hash);
                self.sums.push((found.log_index, converted.sum));
                self.rows.push(converted.row);
            }
            Err(reason) => self.rejected.push((found.log_index, reason.to_string())),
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
    found: &rows::Row,
    encoding: FallbackEncoding,
) -> Result<ConvertedRow, InvalidRow> {
    let (row, time) = if table.columns.is_empty() {
        (target.plain(found.key.clone(), found.value.clone(), found.inserted_at), found.inserted_at)
    } else {
        let values = fields::convert_values(table, found, encoding)?;
        fields::check_times(target.schema(), &values)?;
        let mut row = target.row(&values, found.inserted_at)?;
        let schema = target.schema();
        // A row that predates the time column of an index is omitted from that index, as after `addindex`.
        let has_time = |index: &Index| index.ts.is_none() || schema.time(index, &values).is_some();
        row.dimensions.retain(|(at, _)| schema.indexes.get(*at as usize).is_some_and(has_time));
        let index = schema.first_index().map(|at| &schema.indexes[at]);
        let time = index.and_then(|index| schema.time(index, &values));
        (row, time.unwrap_or(found.inserted_at))
    };
    let key = row.dimensions.first().map_or(&[][..], |(_, key)| key);
    Ok(ConvertedRow {
        key_time_hash: murmur64(key, time),
        sum: row_checksum(target, key, time, &row.value),
        row,
    })
}
