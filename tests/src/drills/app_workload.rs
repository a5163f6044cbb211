//! An application workload on one table, and the checks of its final state. The workload consists of writers that use
//! the Rust client or HTTP, two watches on the entire table, one of them slow, and counters that several clients
//! increment concurrently with compare-and-set.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use http_body_util::{BodyExt as _, Full};
use hyper_util::client::legacy::Client as Http;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioExecutor;
use serde::{Deserialize, Serialize};
use stela_client::ColumnType::{BigInt, Timestamp, Varchar};
use stela_client::{Client, NewTable, TableHandle, WriteError};
use tokio::task::{JoinHandle, JoinSet};
use tonic::codegen::http;

use crate::check::Outcome;
use crate::history::{Answer, History, Op};
use crate::truthfulness::observe;
use crate::workload::{DB, await_fully_replicated};

/// The table that the workload uses.
pub(super) const TABLE: &str = "numbers";
/// A writer that is asked to stop continues until this many of its rows are acknowledged.
const MIN_ROWS_PER_WRITER: u64 = 250;
/// A counter that is asked to stop continues until this many of its increments have succeeded.
const MIN_INCREMENTS_PER_COUNTER: u64 = 10;
/// The number of writers of each kind (Rust and HTTP).
const WRITERS: u64 = 8;
const COUNTERS: u64 = 4;
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
/// The pause of the slow watch after each row, until the writers are stopped.
const SLOW_WATCH_DELAY: Duration = Duration::from_millis(20);
/// The timestamp of row 0.
const BASE_TIMESTAMP_MS: u64 = 1_766_000_000_000;
/// The row number that marks the end of a writer's rows.
const END_MARKER: u64 = 1 << 40;
/// How long each counter key is used. All operations on one key are checked together, so the key is changed regularly
/// to keep that history short.
const COUNTER_SLOT_SECONDS: u64 = 10;
/// The process id of the first counter client in the history.
const FIRST_PROCESS_ID: u64 = 2000;

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
struct NumberRow {
    writer: String,
    at: u64,
    n: u64,
}

impl NumberRow {
    fn new(writer: &str, n: u64) -> Self {
        Self { writer: writer.to_owned(), at: BASE_TIMESTAMP_MS + n, n }
    }
}

/// Rows grouped by writer.
type RowsByWriter = BTreeMap<String, Vec<NumberRow>>;

/// The running workload.
pub(super) struct AppWorkload {
    table: Arc<TableHandle>,
    started: Instant,
    stop: Arc<AtomicBool>,
    writers: JoinSet<Result<(String, u64)>>,
    counters: JoinSet<Result<(u64, u64)>>,
    watches: Vec<(&'static str, JoinHandle<Result<RowsByWriter>>)>,
}

/// The results of the workload's final checks.
pub(super) struct Findings {
    /// The name of each check, with the violations that it found.
    pub(super) verdicts: Vec<(&'static str, Vec<String>)>,
}

impl Findings {
    /// Prints the result of each check, and returns `Fail` if any of them found a violation.
    pub(super) fn report(&self) -> Outcome {
        let mut outcome = Outcome::Pass;
        for (name, violations) in &self.verdicts {
            println!("{name}: {}", if violations.is_empty() { "ok" } else { "BROKEN" });
            for line in violations.iter().take(10) {
                println!("  {line}");
            }
            if !violations.is_empty() {
                outcome = Outcome::Fail;
            }
        }
        outcome
    }
}

impl AppWorkload {
    /// Creates the table and starts the workload. Writers and counters pause for `write_interval` between writes. The
    /// counters' requests are recorded in `history`, if it is given.
    ///
    /// # Errors
    /// Returns an error if the table cannot be created.
    pub(super) async fn start(
        client: &Client,
        endpoints: Arc<[String]>,
        write_interval: Duration,
        history: Option<&History>,
    ) -> Result<Self> {
        let table =
            NewTable::new(TABLE).in_db(DB).column("writer", Varchar).column("at", Timestamp);
        let table = table.column("n", BigInt).index("by_writer", &["writer"], Some("at"));
        if !client.admin().show_db().await?.names.iter().any(|n| n == DB) {
            client.create_db(DB).await?;
        }
        client.create_table(table).await?;
        await_fully_replicated(client, WAIT_TIMEOUT).await?;
        let table = client.table(DB, TABLE).await?;

        // The watches start before the writers, so that they must see every row.
        let stop = Arc::new(AtomicBool::new(false));
        let mut watches = Vec::new();
        for (name, pause) in [("a watch", Duration::ZERO), ("a slow watch", SLOW_WATCH_DELAY)] {
            let (ready, watch_ready) = tokio::sync::oneshot::channel();
            let watching = tokio::spawn(watch(table.clone(), ready, pause, stop.clone()));
            watch_ready.await.context("the watch failed to start")?;
            watches.push((name, watching));
        }

        let mut writers = JoinSet::new();
        for writer in 0..WRITERS {
            writers.spawn(write(
                table.clone(),
                format!("rust{writer}"),
                write_interval,
                stop.clone(),
            ));
            writers.spawn(post(
                endpoints.clone(),
                format!("http{writer}"),
                write_interval,
                stop.clone(),
            ));
        }

        let started = Instant::now();
        let mut counters = JoinSet::new();
        for number in 0..COUNTERS {
            let history = history.map(|history| (history.clone(), FIRST_PROCESS_ID + number));
            counters.spawn(increment_counters(
                table.clone(),
                started,
                write_interval,
                history,
                stop.clone(),
            ));
        }

        Ok(Self { table, started, stop, writers, counters, watches })
    }

    /// Stops the workload, and compares what its clients observed with the table. The cluster must be healthy.
    ///
    /// # Errors
    /// Returns an error if a client failed, or if the table cannot be read.
    pub(super) async fn finish(mut self) -> Result<Findings> {
        self.stop.store(true, Ordering::Relaxed);
        let mut acknowledged = BTreeMap::new();
        while let Some(writer) = self.writers.join_next().await {
            let (name, rows) = writer??;
            acknowledged.insert(name, rows);
        }

        let mut increments = 0;
        let mut indeterminate = 0;
        while let Some(counter) = self.counters.join_next().await {
            let (succeeded, unknown) = counter??;
            increments += succeeded;
            indeterminate += unknown;
        }
        let rows: u64 = acknowledged.values().sum();
        println!(
            "{rows} rows acknowledged, {increments} increments, {indeterminate} of unknown outcome"
        );

        let mut stored = RowsByWriter::new();
        for writer in acknowledged.keys() {
            let mut rows: Vec<NumberRow> = self.table.scan(writer).await?;
            rows.reverse();
            stored.insert(writer.clone(), rows);
        }
        let mut verdicts =
            vec![("every row is there once", check_stored_rows(&stored, &acknowledged))];

        // An end marker for each writer makes the watches finish.
        for writer in acknowledged.keys() {
            self.table.put(&NumberRow::new(writer, END_MARKER)).await?;
        }
        for (name, watching) in self.watches {
            let seen = tokio::time::timeout(2 * WAIT_TIMEOUT, watching).await;
            let seen =
                seen.with_context(|| format!("timed out waiting for {name} to finish"))???;
            verdicts.push((name, check_watched_rows(&seen, &stored)));
        }

        // An increment with an unknown outcome may or may not have been applied.
        let mut total = 0;
        for slot in 0..=self.started.elapsed().as_secs() / COUNTER_SLOT_SECONDS {
            let last: Option<NumberRow> = self.table.get(counter_key(slot)).await?;
            total += last.map_or(0, |last| last.n);
        }
        let mut mismatch = Vec::new();
        if !(increments..=increments + indeterminate).contains(&total) {
            mismatch.push(format!("the counters add up to {total}"));
        }
        verdicts.push(("the counters", mismatch));
        Ok(Findings { verdicts })
    }
}

/// Returns the counter key for a time slot.
fn counter_key(slot: u64) -> String {
    format!("counter{slot}")
}

/// Returns a message for each writer with lost, duplicated or unexpected rows. `acknowledged` holds each writer's
/// number of acknowledged rows. One further, unacknowledged row may also be stored.
fn check_stored_rows(stored: &RowsByWriter, acknowledged: &BTreeMap<String, u64>) -> Vec<String> {
    let mut violations = Vec::new();
    for (writer, rows) in stored {
        let acked = acknowledged.get(writer).copied().unwrap_or(0);
        let numbers: BTreeSet<u64> = rows.iter().map(|row| row.n).collect();
        let lost = (0..acked).filter(|n| !numbers.contains(n)).count();
        let duplicated = rows.len() - numbers.len();
        if lost + duplicated > 0 || numbers.len() as u64 > acked + 1 {
            violations.push(format!(
                "{writer}: {acked} acknowledged, {lost} lost, {duplicated} duplicated, {} stored",
                rows.len()
            ));
        }
    }
    violations
}

/// Returns a message for each writer whose rows a watch did not report exactly once and in order.
fn check_watched_rows(seen: &RowsByWriter, stored: &RowsByWriter) -> Vec<String> {
    let differ = stored.iter().filter(|(writer, rows)| seen.get(*writer) != Some(rows));
    let differ = differ.map(|(writer, rows)| {
        let seen = seen.get(writer).map(Vec::as_slice).unwrap_or_default();
        let index = seen.iter().zip(rows).take_while(|(a, b)| a == b).count();
        format!(
            "{writer}: {} rows reported, {} stored; the first difference is at {index}: {:?} instead of {:?}",
            seen.len(),
            rows.len(),
            seen.get(index),
            rows.get(index)
        )
    });
    differ.collect()
}

/// Collects new rows by writer, until every writer's end marker has arrived.
async fn watch(
    table: Arc<TableHandle>,
    ready: tokio::sync::oneshot::Sender<()>,
    pause: Duration,
    stop: Arc<AtomicBool>,
) -> Result<RowsByWriter> {
    let mut watch = table.watch::<NumberRow>().await?;
    ready.send(()).map_err(|()| anyhow::anyhow!("the receiver of the ready signal was dropped"))?;

    let mut seen = RowsByWriter::new();
    let mut ended = 0;
    while ended < 2 * WRITERS {
        // Errors, such as a partition without a leader, do not end the watch.
        let Some(Ok(new)) = watch.next().await else { continue };
        if new.row.n == END_MARKER {
            ended += 1;
        } else if !new.row.writer.starts_with("counter") {
            seen.entry(new.row.writer.clone()).or_default().push(new.row);
        }
        if !pause.is_zero() && !stop.load(Ordering::Relaxed) {
            tokio::time::sleep(pause).await;
        }
    }
    Ok(seen)
}

async fn write(
    table: Arc<TableHandle>,
    writer: String,
    write_interval: Duration,
    stop: Arc<AtomicBool>,
) -> Result<(String, u64)> {
    let mut acknowledged = 0;
    while acknowledged < MIN_ROWS_PER_WRITER || !stop.load(Ordering::Relaxed) {
        observe(&table, None, table.put(&NumberRow::new(&writer, acknowledged))).await?;
        tokio::time::sleep(write_interval).await;
        acknowledged += 1;
    }
    Ok((writer, acknowledged))
}

/// Posts rows to the servers in round-robin order. A failed request is retried on the next server.
async fn post(
    endpoints: Arc<[String]>,
    writer: String,
    write_interval: Duration,
    stop: Arc<AtomicBool>,
) -> Result<(String, u64)> {
    static NEXT_SERVER: AtomicU64 = AtomicU64::new(0);
    let http: Http<HttpConnector, Full<bytes::Bytes>> =
        Http::builder(TokioExecutor::new()).build_http();

    let mut acknowledged = 0;
    while acknowledged < MIN_ROWS_PER_WRITER || !stop.load(Ordering::Relaxed) {
        let body = serde_json::to_vec(&NumberRow::new(&writer, acknowledged))?;
        let deadline = Instant::now() + WAIT_TIMEOUT;
        loop {
            ensure!(Instant::now() < deadline, "no server accepts a row from {writer}");
            let next = NEXT_SERVER.fetch_add(1, Ordering::Relaxed);
            let server = &endpoints[usize::try_from(next)? % endpoints.len()];

            // The idempotency key keeps a retry from storing the row twice.
            let request =
                http::Request::post(format!("http://{server}/dbs/{DB}/tables/{TABLE}/rows"))
                    .header("Idempotency-Key", format!("{writer} {acknowledged}"))
                    .body(Full::from(body.clone()))?;
            if let Ok(Ok(reply)) =
                tokio::time::timeout(Duration::from_secs(5), http.request(request)).await
            {
                let status = reply.status();
                let response_body = reply.into_body().collect().await;
                if status.is_success() && response_body.is_ok() {
                    break;
                }
                ensure!(
                    status.is_success() || status.is_server_error(),
                    "{status}: {response_body:?}"
                );
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }

        tokio::time::sleep(write_interval).await;
        acknowledged += 1;
    }
    Ok((writer, acknowledged))
}

/// Increments the shared counters with compare-and-set. Returns the number of successful increments, and the number
/// with an unknown outcome.
async fn increment_counters(
    table: Arc<TableHandle>,
    started: Instant,
    write_interval: Duration,
    history: Option<(History, u64)>,
    stop: Arc<AtomicBool>,
) -> Result<(u64, u64)> {
    let invoke = |op| history.as_ref().map(|(history, process)| history.invoke(*process, op));
    let ok = |call, answer| {
        if let (Some((history, _)), Some(call)) = (&history, call) {
            history.ok(call, answer);
        }
    };

    let mut succeeded = 0;
    let mut unknown = 0;
    while succeeded < MIN_INCREMENTS_PER_COUNTER || !stop.load(Ordering::Relaxed) {
        tokio::time::sleep(write_interval).await;
        let name = counter_key(started.elapsed().as_secs() / COUNTER_SLOT_SECONDS);
        let call = invoke(Op::Read { key: name.clone() });
        let last: Option<NumberRow> = table.get(&name).await?;
        let from = last.as_ref().map_or(0, |last| last.n);
        ok(call, Answer { got: Some(from.to_string()), ..Answer::default() });

        let next = NumberRow::new(&name, from + 1);
        let call =
            invoke(Op::Cas { key: name, from: from.to_string(), to: (from + 1).to_string() });
        match table.put_if_newest(last.as_ref(), &next).await {
            Ok(stored) => {
                succeeded += u64::from(stored);
                ok(call, Answer { swapped: Some(stored), ..Answer::default() });
            }
            Err(WriteError::Unknown(reason)) => {
                unknown += 1;
                if let (Some((history, _)), Some(call)) = (&history, call) {
                    history.info(call, reason.to_string());
                }
            }
            Err(e) => return Err(e.into()),
        }
    }
    Ok((succeeded, unknown))
}
