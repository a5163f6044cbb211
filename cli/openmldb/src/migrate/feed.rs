//! The rows of one partition, from a thread that reads them to the cluster.
//!
//! Invariants:
//! * Batches are the same whenever the partition is read from a [`Mark`] on, so that each has the same id.
//! * Rows with the same key and time are stored in their order.
//! * Memory is bounded by the batches under way.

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

/// The most rows of a batch.
const ROWS: u64 = 500;
/// The size in bytes at which a batch is sent.
const BYTES: usize = 1 << 20;
/// The batches that are under way.
const AT_ONCE: usize = 8;
/// The time between two marks.
const MARK: Duration = Duration::from_secs(2);

/// A partition, and where its rows go.
pub(super) struct Feed {
    pub(super) client: Client,
    pub(super) to: Arc<TableHandle>,
    pub(super) marks: Marks,
    pub(super) table: Arc<Table>,
    pub(super) copy: Copy,
    pub(super) encoding: Other,
    /// Rows that cannot be read do not stop it.
    pub(super) skip_corrupt: bool,
    /// The log index of the last row that is stored.
    pub(super) reached: Arc<AtomicU64>,
}

/// Rows that are stored together.
#[derive(Default)]
struct Batch {
    /// How many rows were read for it.
    read: u64,
    rows: Vec<Row>,
    /// Key and time of each row under the first index.
    places: Vec<u64>,
    /// The log index of each row, and what it adds to the sum.
    sums: Vec<(u64, u64)>,
    bytes: usize,
    /// The log index of the last row.
    last: u64,
    /// The rows that the table cannot take, with the reason.
    refused: Vec<(u64, String)>,
}

enum Read {
    Batch(Batch),
    Damaged(String),
}

/// What became of a partition.
pub(super) struct Fed {
    pub(super) mark: Mark,
    /// What is lost.
    pub(super) problems: Vec<String>,
}

impl Feed {
    /// Stores the rows behind the last mark.
    ///
    /// # Errors
    /// The cluster does not take them, or there is damage that may not be skipped.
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
        let (mut problems, mut marked) = (Vec::new(), Instant::now());
        let (mut batches, mut more, mut sent) = (self.read(mark.read)?, true, mark.read);
        let (mut under_way, mut places) = (FuturesOrdered::new(), HashSet::new());
        let mut next: Option<Batch> = None;
        loop {
            // A row must not overtake one with the same key and time.
            let may_go = |batch: &mut Batch| !batch.places.iter().any(|at| places.contains(at));
            if let Some(batch) = next.take_if(may_go) {
                places.extend(batch.places.iter().copied());
                let id = format!("openmldb {tid} {pid} {sent}");
                sent += batch.read;
                under_way.push_back(self.store(batch, id));
            }
            let has_room = more && next.is_none() && under_way.len() < AT_ONCE;
            tokio::select! {
                Some(stored) = under_way.next() => {
                    let batch: Batch = stored?;
                    batch.places.iter().for_each(|at| { places.remove(at); });
                    mark.read += batch.read;
                    mark.refused += batch.refused.len() as u64;
                    mark.sum = batch.sums.iter().fold(mark.sum, |all, (_, one)| all.wrapping_add(*one));
                    problems.extend(batch.refused.into_iter().map(|(entry, why)| {
                        format!("partition {pid}: entry {entry} is left out: {why}")
                    }));
                    self.reached.store(batch.last, Ordering::Relaxed);
                    if marked.elapsed() > MARK {
                        self.marks.set_mark(tid, pid, &mark).await?;
                        marked = Instant::now();
                    }
                }
                read = batches.recv(), if has_room => match read {
                    Some(Read::Batch(batch)) => next = Some(batch),
                    Some(Read::Damaged(why)) if self.skip_corrupt => problems.push(why),
                    Some(Read::Damaged(why)) => {
                        bail!("{why}; --skip-corrupt brings the other rows");
                    }
                    None => more = false,
                },
                else => break,
            }
        }
        self.marks.set_mark(tid, pid, &mark).await?;
        Ok(Fed { mark, problems })
    }

    /// Stores a batch. Rows that the table does not take are moved to the refused ones.
    async fn store(&self, mut batch: Batch, id: String) -> Result<Batch> {
        let rows = std::mem::take(&mut batch.rows);
        for (at, why) in put_once(&self.client, &self.to, rows, &id).await? {
            let (entry, sum) = &mut batch.sums[at];
            *sum = 0;
            batch.refused.push((*entry, why));
        }
        Ok(batch)
    }

    /// Starts the thread that reads, behind the first `skip` rows.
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
                    // If the receiver is gone, nobody needs the result.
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
    fn add(&mut self, given: Result<Given, InvalidRow>, found: &rows::Row) {
        self.read += 1;
        self.last = found.log_index;
        match given {
            Ok(given) => {
                let key = given.row.dimensions.first().map_or(0, |(_, key)| key.len());
                self.bytes += given.row.value.len() + key;
                self.places.push(given.place);
                self.sums.push((found.log_index, given.sum));
                self.rows.push(given.row);
            }
            Err(why) => self.refused.push((found.log_index, why.to_string())),
        }
    }
}

/// A row as it is stored.
pub(super) struct Given {
    pub(super) row: Row,
    /// Its key and time under the first index.
    pub(super) place: u64,
    /// What it adds to the sum.
    pub(super) sum: u64,
}

/// A row of OpenMLDB for Stela.
///
/// # Errors
/// The table cannot take it.
pub(super) fn give(
    table: &Table,
    to: &TableHandle,
    found: &rows::Row,
    encoding: Other,
) -> Result<Given, InvalidRow> {
    let (row, time) = if table.columns.is_empty() {
        (to.plain(found.key.clone(), found.value.clone(), found.put), found.put)
    } else {
        let values = fields::values(table, found, encoding)?;
        fields::check_times(to.schema(), &values)?;
        let mut row = to.row(&values, found.put)?;
        let schema = to.schema();
        // A row that is older than the time column of an index is not in that index, as after `addindex`.
        let has_time = |index: &Index| index.ts.is_none() || schema.time(index, &values).is_some();
        row.dimensions.retain(|(at, _)| schema.indexes.get(*at as usize).is_some_and(has_time));
        let index = schema.first_index().map(|at| &schema.indexes[at]);
        let time = index.and_then(|index| schema.time(index, &values));
        (row, time.unwrap_or(found.put))
    };
    let key = row.dimensions.first().map_or(&[][..], |(_, key)| key);
    Ok(Given { place: murmur64(key, time), sum: sum(to, key, time, &row.value), row })
}
