//! Streams the rows of one partition from a reader thread to the cluster.
//!
//! Invariants:
//! * Batching is deterministic from a given [`Mark`], so a retried batch has the same request id.
//! * Rows with the same key and time are stored in their original order.
//! * Memory is bounded by the batches in flight.

use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use crate::rows::{self, rows};
use crate::survey::{Copy, Table};
use anyhow::{Context as _, Result, bail};
use futures::StreamExt as _;
use futures::stream::FuturesOrdered;
use stela_client::{Client, Row, TableHandle};
use stela_types::route::murmur64;
use stela_types::schema::Index;
use tokio::sync::mpsc;

use super::compare::sum;
use super::fields::{self, InvalidRow};
use super::marks::{Mark, Marks};
use super::put::put_once;
use super::texts::Other;

const ROWS: u64 = 500;
/// The size in bytes at which a batch is sent.
const BYTES: usize = 1 << 20;
const AT_ONCE: usize = 8;
const MARK: Duration = Duration::from_secs(2);

/// Imports one partition into its target table.
pub(super) struct Feed {
    pub(super) client: Client,
    pub(super) to: Arc<TableHandle>,
    pub(super) marks: Marks,
    pub(super) table: Arc<Table>,
    pub(super) copy: Copy,
    pub(super) encoding: Other,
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
    places: Vec<u64>,
    /// The log index and checksum of each row.
    sums: Vec<(u64, u64)>,
    bytes: usize,
    /// The log index of the last row.
    last: u64,
    /// The log index and reason of each rejected row.
    refused: Vec<(u64, String)>,
}

enum Read {
    Batch(Batch),
    Damaged(String),
}

/// The result of importing a partition.
pub(super) struct Fed {
    pub(super) mark: Mark,
    /// Descriptions of the rows that were lost.
    pub(super) problems: Vec<String>,
}

impl Feed {
    /// Stores the rows after the last checkpoint.
    ///
    /// # Errors
    /// Fails if the cluster rejects the rows, or if there is corruption and `--skip-corrupt` is not set.
    pub(super) async fn run(&self) -> Result<Fed> {
        let (pid, tid) = (self.copy.pid, self.to.tid());
        let copy = Mark::name_of(&self.table, &self.copy);
        let mut mark = self.marks.mark(tid, pid).await?.unwrap_or_default();
        if mark.copy.is_empty() {
            mark.copy = copy;
            mark.fingerprint = self.copy.last_fingerprint();
        } else if mark.copy != copy {
            bail!(
                "partition {pid}: its files have changed since the import began: drop table {}, and begin again",
                self.to.schema().full_name()
            );
        }
        let (mut problems, mut last_checkpoint) = (Vec::new(), Instant::now());
        let (mut batches, mut more, mut sent) = (self.read(mark.read)?, true, mark.read);
        let (mut in_flight, mut in_flight_keys) = (FuturesOrdered::new(), HashSet::new());
        let mut next: Option<Batch> = None;
        loop {
            // A row must not overtake one with the same key and time.
            let can_send =
                |batch: &mut Batch| !batch.places.iter().any(|at| in_flight_keys.contains(at));
            if let Some(batch) = next.take_if(can_send) {
                in_flight_keys.extend(batch.places.iter().copied());
                let id = format!("openmldb {tid} {pid} {sent}");
                sent += batch.read;
                in_flight.push_back(self.store(batch, id));
            }
            let has_capacity = more && next.is_none() && in_flight.len() < AT_ONCE;
            tokio::select! {
                Some(stored) = in_flight.next() => {
                    let batch: Batch = stored?;
                    batch.places.iter().for_each(|at| { in_flight_keys.remove(at); });
                    mark.read += batch.read;
                    mark.refused += batch.refused.len() as u64;
                    mark.sum = batch.sums.iter().fold(mark.sum, |all, (_, one)| all.wrapping_add(*one));
                    problems.extend(batch.refused.into_iter().map(|(entry, reason)| {
                        format!("partition {pid}: entry {entry} is left out: {reason}")
                    }));
                    self.reached.store(batch.last, Ordering::Relaxed);
                    if last_checkpoint.elapsed() > MARK {
                        self.marks.set_mark(tid, pid, &mark).await?;
                        last_checkpoint = Instant::now();
                    }
                }
                read = batches.recv(), if has_capacity => match read {
                    Some(Read::Batch(batch)) => next = Some(batch),
                    Some(Read::Damaged(reason)) if self.skip_corrupt => problems.push(reason),
                    Some(Read::Damaged(reason)) => {
                        bail!("{reason}; --skip-corrupt imports the other rows");
                    }
                    None => more = false,
                },
                else => break,
            }
        }
        self.marks.set_mark(tid, pid, &mark).await?;
        Ok(Fed { mark, problems })
    }

    /// Stores a batch, and records the rows that the table rejects.
    async fn store(&self, mut batch: Batch, id: String) -> Result<Batch> {
        let rows = std::mem::take(&mut batch.rows);
        for (at, reason) in put_once(&self.client, &self.to, rows, &id).await? {
            let (entry, sum) = &mut batch.sums[at];
            *sum = 0;
            batch.refused.push((*entry, reason));
        }
        Ok(batch)
    }

    /// Starts the reader thread, which skips the first `skip` rows.
    fn read(&self, skip: u64) -> Result<mpsc::Receiver<Read>> {
        let (sender, receiver) = mpsc::channel(AT_ONCE);
        let (table, copy, to) = (self.table.clone(), self.copy.clone(), self.to.clone());
        let encoding = self.encoding;
        let run = move || {
            let found = match rows(&table, &copy) {
                Ok(found) => found,
                Err(error) => {
                    let _ = sender.blocking_send(Read::Damaged(error.to_string()));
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
                    Err(why) if sender.blocking_send(Read::Damaged(why.to_string())).is_ok() => {
                        continue;
                    }
                    Err(_) => return,
                };
                batch.add(give(&table, &to, &row, encoding), &row);
                if (batch.read >= ROWS || batch.bytes >= BYTES)
                    && sender.blocking_send(Read::Batch(std::mem::take(&mut batch))).is_err()
                {
                    return;
                }
            }
            if batch.read > 0 {
                let _ = sender.blocking_send(Read::Batch(batch));
            }
        };
        let thread = std::thread::Builder::new().name("stela-openmldb".into());
        thread.spawn(run).context("cannot start a thread")?;
        Ok(receiver)
    }
}

impl Batch {
    fn add(&mut self, converted: Result<Given, InvalidRow>, found: &rows::Row) {
        self.read += 1;
        self.last = found.log_index;
        match converted {
            Ok(converted) => {
                let key = converted.row.dimensions.first().map_or(0, |(_, key)| key.len());
                self.bytes += converted.row.value.len() + key;
                self.places.push(converted.place);
                self.sums.push((found.log_index, converted.sum));
                self.rows.push(converted.row);
            }
            Err(why) => self.refused.push((found.log_index, why.to_string())),
        }
    }
}

/// A row converted for Stela.
pub(super) struct Given {
    pub(super) row: Row,
    /// A hash of the row's key and time in the first index.
    pub(super) place: u64,
    /// The row's contribution to the checksum.
    pub(super) sum: u64,
}

/// Converts an OpenMLDB row to a row of the target table.
///
/// # Errors
/// Fails if the row is not valid in the target table.
pub(super) fn give(
    table: &Table,
    target: &TableHandle,
    found: &rows::Row,
    encoding: Other,
) -> Result<Given, InvalidRow> {
    let (row, time) = if table.columns.is_empty() {
        (target.plain(found.key.clone(), found.value.clone(), found.put), found.put)
    } else {
        let values = fields::values(table, found, encoding)?;
        fields::check_times(target.schema(), &values)?;
        let mut row = target.row(&values, found.put)?;
        let schema = target.schema();
        // A row that predates the time column of an index is omitted from that index, as after `addindex`.
        let has_time = |index: &Index| index.ts.is_none() || schema.time(index, &values).is_some();
        row.dimensions.retain(|(at, _)| schema.indexes.get(*at as usize).is_some_and(has_time));
        let index = schema.first_index().map(|at| &schema.indexes[at]);
        let time = index.and_then(|index| schema.time(index, &values));
        (row, time.unwrap_or(found.put))
    };
    let key = row.dimensions.first().map_or(&[][..], |(_, key)| key);
    Ok(Given { place: murmur64(key, time), sum: sum(target, key, time, &row.value), row })
}
