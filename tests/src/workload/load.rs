//! The writers and readers that put load on a cluster during a drill.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use parking_lot::Mutex;
use rand::RngExt as _;
use stela_client::{Client, Range, ReadFrom, TableHandle, WriteError};
use tokio_util::sync::CancellationToken;

use super::DB;
use super::tally::{Tally, key_of};
use crate::history::{Answer, History, Op};
use crate::truthfulness::observe;

const KEYS_PER_WRITER: usize = 32;
/// The number of rows that a read requests, newest first.
const ROWS_PER_READ: u32 = 8;
/// The pause of a reader between two reads, which leaves time for the writers.
const READER_PAUSE: Duration = Duration::from_millis(5);
/// The pause of every writer and reader of a short drill. Unoptimized servers would otherwise use all CPU time, and starve
/// those of other tests until they miss their timeouts.
const SHORT_DRILL_PAUSE: Duration = Duration::from_millis(30);
/// The longest time for which a drill waits for the next acknowledged write.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(60);

/// The numbers of writers and readers, and their settings.
#[derive(Clone, Copy, Debug)]
pub struct LoadOptions {
    /// The number of writers. Each has one write in flight at a time.
    pub writers: u64,
    /// The number of readers. Each has one read in flight at a time, and reads from the leader.
    pub readers: u64,
    /// The minimum size of a row's value, in bytes.
    pub min_value_bytes: usize,
    /// The time after which the writers and readers stop automatically.
    pub max_duration: Duration,
    /// Whether the drill is short, in which case the load is light and the drill waits for only a fifth of the rows.
    pub short: bool,
    /// Whether each writer keeps to one partition, so that a partition's write gaps include no waits for other
    /// partitions. All tables must then have the same number of partitions, and each partition needs a writer.
    pub pinned: bool,
}

impl Default for LoadOptions {
    fn default() -> Self {
        Self {
            writers: 8,
            readers: 4,
            min_value_bytes: 0,
            max_duration: Duration::from_secs(1800),
            short: false,
            pinned: false,
        }
    }
}

/// A running load.
pub struct Load {
    /// The statistics of the responses so far.
    pub tally: Arc<Mutex<Tally>>,
    stop: CancellationToken,
    tasks: tokio::task::JoinSet<()>,
    started: Instant,
    short: bool,
}

/// One writer or reader.
struct Worker {
    client: Client,
    tables: Vec<Arc<TableHandle>>,
    number: u64,
    min_value_bytes: usize,
    short: bool,
    pinned: bool,
    history: History,
    tally: Arc<Mutex<Tally>>,
    stop: CancellationToken,
    deadline: Instant,
}

impl Load {
    /// Starts the writers and readers, and distributes them over the tables and the clients.
    ///
    /// # Errors
    /// Fails if a table cannot be opened.
    pub async fn start(
        history: &History,
        clients: &[&Client],
        tables: &[impl AsRef<str>],
        options: LoadOptions,
    ) -> Result<Self> {
        let tally = Arc::new(Mutex::new(Tally::default()));
        let stop = CancellationToken::new();
        let mut tasks = tokio::task::JoinSet::new();
        let deadline = Instant::now() + options.max_duration;

        let mut opened = Vec::new();
        for client in clients {
            let mut handles = Vec::new();
            for table in tables {
                handles.push(client.table(DB, table.as_ref()).await?);
            }
            opened.push(((*client).clone(), handles));
        }

        let new_worker = |(client, tables): &(Client, Vec<Arc<TableHandle>>), number| Worker {
            client: client.clone(),
            tables: tables.clone(),
            number,
            min_value_bytes: options.min_value_bytes,
            short: options.short,
            pinned: options.pinned,
            history: history.clone(),
            tally: tally.clone(),
            stop: stop.clone(),
            deadline,
        };

        // Each client gets the same number of writers, on any table.
        for (number, connection) in (0..options.writers).zip(opened.iter().cycle()) {
            tasks.spawn(new_worker(connection, number).write(tables.len(), clients.len()));
        }
        for (number, connection) in (0..options.readers).zip(opened.iter().cycle()) {
            tasks.spawn(new_worker(connection, number).read(options.writers + number));
        }

        Ok(Self { tally, stop, tasks, started: Instant::now(), short: options.short })
    }

    /// Waits until `more` additional rows are acknowledged, or a fifth as many if the drill is short.
    ///
    /// # Errors
    /// Fails if no write is acknowledged for a minute.
    pub async fn await_acked(&self, more: usize) -> Result<()> {
        let total = self.tally.lock().count + self.scaled(more);
        self.await_count(total).await
    }

    /// Waits until `total` rows have been acknowledged since the start, or a fifth as many if the drill is short.
    ///
    /// # Errors
    /// Fails if no write is acknowledged for a minute.
    pub async fn await_total(&self, total: usize) -> Result<()> {
        self.await_count(self.scaled(total)).await
    }

    fn scaled(&self, rows: usize) -> usize {
        if self.short { rows.div_ceil(5) } else { rows }
    }

    /// Waits until `total` writes are acknowledged, as long as the writers keep making progress.
    async fn await_count(&self, total: usize) -> Result<()> {
        let mut acked = self.tally.lock().count;
        let mut last_progress = Instant::now();
        while acked < total {
            ensure!(
                last_progress.elapsed() < PROGRESS_TIMEOUT,
                "no write was acknowledged for {PROGRESS_TIMEOUT:?}; errors: {:?}",
                self.tally.lock().write_errors
            );

            tokio::time::sleep(Duration::from_millis(2)).await;
            let count = self.tally.lock().count;
            if count > acked {
                acked = count;
                last_progress = Instant::now();
            }
        }
        Ok(())
    }

    /// Stops the writers and readers. Returns their statistics and how long they ran.
    pub async fn finish(mut self) -> (Tally, Duration) {
        let elapsed = self.started.elapsed();
        self.stop.cancel();
        while self.tasks.join_next().await.is_some() {}
        (std::mem::take(&mut *self.tally.lock()), elapsed)
    }
}

impl Worker {
    fn should_continue(&self) -> bool {
        !self.stop.is_cancelled() && Instant::now() < self.deadline
    }

    async fn write(self, tables: usize, clients: usize) {
        let Self { client, number, history, .. } = &self;
        let rank = usize::try_from(*number).unwrap_or(0) / clients;
        let table_index = rank % tables;
        let table = &self.tables[table_index];
        let own_pid = u32::try_from(rank / tables).unwrap_or(0) % table.schema().partition_num;

        let keys: Vec<String> = (0..)
            .map(|n| key_of(table_index, *number, n))
            .filter(|key| !self.pinned || table.partition_of(key.as_bytes()) == own_pid)
            .take(KEYS_PER_WRITER)
            .collect();

        for (ts, key) in (1u64..).zip(keys.iter().cycle().skip(1).cloned()) {
            if self.short {
                tokio::time::sleep(SHORT_DRILL_PAUSE).await;
            }
            if !self.should_continue() {
                return;
            }

            let value = format!("{number}:{ts}:{:016x}", rand::random::<u64>());
            let pid = table.partition_of(key.as_bytes());
            let padded = format!("{value:.<width$}", width = self.min_value_bytes);
            let row = table.plain(key.clone(), padded, ts);
            self.tally.lock().keys.insert(key.clone(), table_index);

            // The history omits the padding, which reads strip again.
            let put = Op::Put { table: table.name().into(), key, ts, value };
            let call = history.invoke(*number, put);
            let sent = Instant::now();
            let outcome = observe(table, Some(pid), client.put(table, vec![row])).await;
            let latency = sent.elapsed();

            let mut tally = self.tally.lock();
            match outcome {
                Ok(stored) => {
                    let epoch = stored.parts.first().map(|part| part.epoch);
                    history.ok(call, Answer { pid: Some(pid), epoch, ..Answer::default() });
                    let now = Instant::now();
                    tally.ack_times.entry((table_index, pid)).or_default().push(now);
                    tally.latencies.push((now, latency));
                    tally.count += 1;
                }
                Err(e) => {
                    let message = e.to_string();
                    *tally.write_errors.entry(message.clone()).or_default() += 1;
                    match e {
                        WriteError::Refused(_) => history.fail(call, message),
                        WriteError::Unknown(_) => history.info(call, message),
                    }
                }
            }
        }
    }

    /// Reads the newest rows of a random key at the leader.
    async fn read(self, process: u64) {
        let Self { client, history, .. } = &self;
        while self.should_continue() {
            tokio::time::sleep(if self.short { SHORT_DRILL_PAUSE } else { READER_PAUSE }).await;
            let Some((key, table_index)) = pick_random_key(&self.tally.lock().keys) else {
                continue;
            };

            let table = &self.tables[table_index];
            let name = table.name().to_owned();
            let limit = ROWS_PER_READ as usize;
            let scan = Op::Scan { table: name, key: key.clone(), limit, at: None };
            let call = history.invoke(process, scan);
            let range = Range { limit: ROWS_PER_READ, ..Range::default() };
            let scanned = client.scan(table, 0, key.as_bytes(), range, ReadFrom::Leader).await;

            match scanned {
                Ok(scanned) => {
                    let rows = scanned
                        .rows
                        .iter()
                        .map(|(ts, value)| (*ts, unpadded_value(value)))
                        .collect();
                    history.ok(call, Answer { rows: Some(rows), ..Answer::default() });
                }
                Err(e) => {
                    let message = e.to_string();
                    *self.tally.lock().read_errors.entry(message.clone()).or_default() += 1;
                    history.fail(call, message);
                }
            }
        }
    }
}

/// Returns a value as the history records it, without the padding.
pub(super) fn unpadded_value(value: &[u8]) -> String {
    String::from_utf8_lossy(value).trim_end_matches('.').to_owned()
}

/// Picks a random key, and returns it with the index of its table.
fn pick_random_key(keys: &BTreeMap<String, usize>) -> Option<(String, usize)> {
    let index = rand::rng().random_range(0..keys.len().max(1));
    keys.iter().nth(index).map(|(key, table)| (key.clone(), *table))
}
