//! Writers and readers.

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

/// Keys of each writer.
const KEYS: u64 = 32;
/// The number of rows of a read.
const NEWEST: u32 = 8;
/// The pause of a reader between two reads, which leaves time for the writers.
const REST: Duration = Duration::from_millis(5);
/// The pause of every writer and reader of a short drill. Unoptimized servers would otherwise use all CPU time, and starve
/// those of other tests until they miss their timeouts.
const SHORT_DRILL_PAUSE: Duration = Duration::from_millis(30);
/// The longest time for which a drill waits for the next acknowledged write.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(60);

/// The numbers of writers and readers, and their settings.
#[derive(Clone, Copy, Debug)]
pub struct Parties {
    /// Writers, each with one write at a time.
    pub writers: u64,
    /// Readers at the leaders, each with one read at a time.
    pub readers: u64,
    /// The smallest size of a row's value, in bytes.
    pub value: usize,
    /// They stop by themselves after this time.
    pub limit: Duration,
    /// The load is light, and drills wait for a fifth of the rows.
    pub short: bool,
}

impl Default for Parties {
    fn default() -> Self {
        Self { writers: 8, readers: 4, value: 0, limit: Duration::from_secs(1800), short: false }
    }
}

/// A running load.
pub struct Load {
    /// The answers so far.
    pub tally: Arc<Mutex<Tally>>,
    stop: CancellationToken,
    tasks: tokio::task::JoinSet<()>,
    began: Instant,
    short: bool,
}

/// One writer or reader.
struct Worker {
    client: Client,
    tables: Vec<Arc<TableHandle>>,
    number: u64,
    value: usize,
    short: bool,
    history: History,
    tally: Arc<Mutex<Tally>>,
    stop: CancellationToken,
    until: Instant,
}

impl Load {
    /// Starts the writers and readers, and distributes them over the tables and the clients.
    ///
    /// # Errors
    /// A table cannot be opened.
    pub async fn start(
        history: &History,
        clients: &[&Client],
        tables: &[&str],
        parties: Parties,
    ) -> Result<Self> {
        let (tally, stop) = (Arc::new(Mutex::new(Tally::default())), CancellationToken::new());
        let mut tasks = tokio::task::JoinSet::new();
        let until = Instant::now() + parties.limit;
        let mut opened = Vec::new();
        for client in clients {
            let mut handles = Vec::new();
            for table in tables {
                handles.push(client.table(DB, table).await?);
            }
            opened.push(((*client).clone(), handles));
        }
        let work = |(client, tables): &(Client, Vec<Arc<TableHandle>>), number| Worker {
            client: client.clone(),
            tables: tables.clone(),
            number,
            value: parties.value,
            short: parties.short,
            history: history.clone(),
            tally: tally.clone(),
            stop: stop.clone(),
            until,
        };
        // Each client gets the same number of writers, on any table.
        for (number, place) in (0..parties.writers).zip(opened.iter().cycle()) {
            tasks.spawn(work(place, number).write(tables.len(), clients.len()));
        }
        for (number, place) in (0..parties.readers).zip(opened.iter().cycle()) {
            tasks.spawn(work(place, number).read(parties.writers + number));
        }
        Ok(Self { tally, stop, tasks, began: Instant::now(), short: parties.short })
    }

    /// Waits until `more` further rows were acknowledged; a fifth of them if the drill is short.
    ///
    /// # Errors
    /// No write was acknowledged for a minute.
    pub async fn await_acked(&self, more: usize) -> Result<()> {
        let total = self.tally.lock().count + self.scaled(more);
        self.await_count(total).await
    }

    /// Waits until `total` rows were acknowledged since the start; a fifth of them if the drill is short.
    ///
    /// # Errors
    /// No write was acknowledged for a minute.
    pub async fn await_total(&self, total: usize) -> Result<()> {
        self.await_count(self.scaled(total)).await
    }

    fn scaled(&self, rows: usize) -> usize {
        if self.short { rows.div_ceil(5) } else { rows }
    }

    /// Waits for as long as the writers make progress.
    async fn await_count(&self, total: usize) -> Result<()> {
        let (mut acked, mut last_progress) = (self.tally.lock().count, Instant::now());
        while acked < total {
            ensure!(
                last_progress.elapsed() < PROGRESS_TIMEOUT,
                "no write was acknowledged for {PROGRESS_TIMEOUT:?}; errors: {:?}",
                self.tally.lock().errors
            );
            tokio::time::sleep(Duration::from_millis(2)).await;
            let count = self.tally.lock().count;
            if count > acked {
                (acked, last_progress) = (count, Instant::now());
            }
        }
        Ok(())
    }

    /// Stops them. Returns the answers, and how long they ran.
    pub async fn finish(mut self) -> (Tally, Duration) {
        let elapsed = self.began.elapsed();
        self.stop.cancel();
        while self.tasks.join_next().await.is_some() {}
        (std::mem::take(&mut *self.tally.lock()), elapsed)
    }
}

impl Worker {
    fn goes_on(&self) -> bool {
        !self.stop.is_cancelled() && Instant::now() < self.until
    }

    async fn write(self, tables: usize, clients: usize) {
        let Self { client, number, history, .. } = &self;
        let at = usize::try_from(*number).unwrap_or(0) / clients % tables;
        let table = &self.tables[at];
        for ts in 1u64.. {
            if self.short {
                tokio::time::sleep(SHORT_DRILL_PAUSE).await;
            }
            if !self.goes_on() {
                return;
            }
            let key = key_of(at, *number, ts % KEYS);
            let value = format!("{number}:{ts}:{:016x}", rand::random::<u64>());
            let pid = table.partition_of(key.as_bytes());
            let padded = format!("{value:.<width$}", width = self.value);
            let row = table.plain(key.clone(), padded, ts);
            self.tally.lock().keys.insert(key.clone(), at);
            let put = Op::Put { table: table.name().into(), key, ts, value };
            let call = history.invoke(*number, put);
            let sent = Instant::now();
            let outcome = client.put(table, vec![row]).await;
            let took = sent.elapsed();
            let mut tally = self.tally.lock();
            match outcome {
                Ok(told) => {
                    let epoch = told.parts.first().map(|p| p.epoch);
                    history.ok(call, Answer { pid: Some(pid), epoch, ..Answer::default() });
                    let now = Instant::now();
                    tally.times.entry((at, pid)).or_default().push(now);
                    tally.took.push((now, took));
                    tally.count += 1;
                }
                Err(e) => {
                    let why = e.to_string();
                    *tally.errors.entry(why.clone()).or_default() += 1;
                    match e {
                        WriteError::Refused(_) => history.fail(call, why),
                        WriteError::Unknown(_) => history.info(call, why),
                    }
                }
            }
        }
    }

    /// Reads the newest rows of a random key at the leader.
    async fn read(self, process: u64) {
        let Self { client, history, .. } = &self;
        while self.goes_on() {
            tokio::time::sleep(if self.short { SHORT_DRILL_PAUSE } else { REST }).await;
            let Some((key, at)) = pick(&self.tally.lock().keys) else { continue };
            let table = &self.tables[at];
            let (name, limit) = (table.name().to_owned(), NEWEST as usize);
            let scan = Op::Scan { table: name, key: key.clone(), limit, at: None };
            let call = history.invoke(process, scan);
            let range = Range { limit: NEWEST, ..Range::default() };
            let found = client.scan(table, 0, key.as_bytes(), range, ReadFrom::Leader).await;
            match found {
                Ok(found) => {
                    let rows = found.rows.iter().map(|(ts, value)| (*ts, text(value))).collect();
                    history.ok(call, Answer { rows: Some(rows), ..Answer::default() });
                }
                Err(e) => {
                    let why = e.to_string();
                    *self.tally.lock().unread.entry(why.clone()).or_default() += 1;
                    history.fail(call, why);
                }
            }
        }
    }
}

/// The value as the history has it, without the padding.
pub(super) fn text(value: &[u8]) -> String {
    String::from_utf8_lossy(value).trim_end_matches('.').to_owned()
}

/// A random key, and its table.
fn pick(keys: &BTreeMap<String, usize>) -> Option<(String, usize)> {
    let at = rand::rng().random_range(0..keys.len().max(1));
    keys.iter().nth(at).map(|(key, table)| (key.clone(), *table))
}
