//! The load generator: concurrent callers that send the requests of a workload.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Error, Result, bail, ensure};
use bytes::Bytes;
use futures::StreamExt as _;
use parking_lot::Mutex;
use rand::distr::Distribution as _;
use rand::distr::weighted::WeightedIndex;
use stela_client::{Client, Code, Range, ReadFrom, Row, TableHandle, WriteError};
use stela_common::clock::wall_ms;
use stela_files::rate_quota::{retry_rate_limited, write_rate};
use stela_proto::nameserver::PartitionRow;
use stela_types::schema::{Options, Table};
use tokio::task::JoinSet;

use super::Args;
use super::cpu::CpuUsage;
use super::measure::LatencyRecorder;
use super::report::Report;
use super::target::Target;
use super::workload::Workload;
use crate::local::replication::{self, ReplicationGoal};

/// The maximum CPU utilization of a client's thread. Above it, the client may have been the bottleneck.
const MAX_CLIENT_UTILIZATION: f64 = 0.95;
/// How long to wait for the new table to be fully replicated.
const REPLICATION_TIMEOUT: Duration = Duration::from_secs(60);
/// The maximum number of rows per put while preloading.
const PRELOAD_BATCH_ROWS: u64 = 100;
/// The number of concurrent puts while preloading, unless there is a write rate quota.
const PRELOAD_CONCURRENCY: usize = 64;

/// The distribution from which keys are drawn.
#[derive(Clone, Copy, PartialEq, Eq, Debug, clap::ValueEnum)]
pub(super) enum Distribution {
    /// All keys are equally likely
    Uniform,
    /// The n-th key is chosen 1/n as often as the first
    Zipf,
}

/// Draws random keys from a distribution.
struct KeySampler {
    count: u32,
    weights: Option<WeightedIndex<f64>>,
}

impl KeySampler {
    fn new(count: u32, distribution: Distribution) -> Result<Self> {
        let weights = match distribution {
            Distribution::Uniform => None,
            Distribution::Zipf => {
                Some(WeightedIndex::new((1..=count).map(|n| 1.0 / f64::from(n)))?)
            }
        };
        Ok(Self { count, weights })
    }

    fn choose(&self) -> u32 {
        match &self.weights {
            None => rand::random_range(0..self.count),
            Some(weights) => u32::try_from(weights.sample(&mut rand::rng())).unwrap_or_default(),
        }
    }
}

fn key(number: u32) -> Bytes {
    format!("key{number:09}").into()
}

/// The parameters that all callers of a workload share.
struct LoadPlan {
    workload: Workload,
    keys: KeySampler,
    value: Bytes,
    batch: u32,
    scan: u32,
    puts: u32,
    /// The number of concurrent callers.
    callers: u32,
    /// The interval between two requests of one caller, if the rate is fixed.
    interval: Option<Duration>,
    /// The start of the measurement. The callers start earlier, to warm up.
    begin: Instant,
    end: Instant,
    /// Whether the storage quota has rejected a put, which ends the measurement.
    is_over_quota: AtomicBool,
}

impl LoadPlan {
    /// Returns a batch of rows for one random key, with the current time.
    fn rows(&self, table: &TableHandle) -> Vec<Row> {
        let key = key(self.keys.choose());
        let now = wall_ms();
        (0..self.batch).map(|_| table.plain(key.clone(), self.value.clone(), now)).collect()
    }

    /// Sends one request. `sent` is the number of requests that this caller has sent before.
    async fn send_request(
        &self,
        client: &Client,
        table: &TableHandle,
        caller: u32,
        sent: u32,
    ) -> Result<()> {
        if self.workload == Workload::Metadata {
            return write_metadata(client, table.name(), caller, sent).await;
        }

        let is_put = match self.workload {
            Workload::Put => true,
            Workload::Mixed => rand::random_range(0..100) < self.puts,
            Workload::Get | Workload::Scan | Workload::Metadata => false,
        };
        if is_put {
            let outcome = retry_rate_limited(|| client.put(table, self.rows(table))).await;
            if matches!(&outcome, Err(WriteError::Refused(error)) if error.code == Code::QuotaExceeded)
            {
                self.is_over_quota.store(true, Ordering::Relaxed);
            }
            return outcome.map(drop).map_err(Error::msg);
        }

        let key = key(self.keys.choose());
        if self.workload == Workload::Scan {
            let range = Range { limit: self.scan, ..Range::default() };
            let page =
                client.scan(table, 0, &key, range, ReadFrom::Leader).await.map_err(Error::msg)?;
            return match page.rows.len() {
                count if count == self.scan as usize => Ok(()),
                count => bail!("a scan returned {count} rows instead of {}", self.scan),
            };
        }

        match client.get(table, 0, &key, 0, ReadFrom::Leader).await {
            Ok(Some(_)) => Ok(()),
            Ok(None) => bail!("a key has no row"),
            Err(error) => Err(Error::msg(error)),
        }
    }

    /// Returns whether the callers have had a second measurement period to send the requests that were due.
    fn is_long_over(&self) -> bool {
        Instant::now() > self.end + (self.end - self.begin)
    }

    /// Sends requests until the measurement ends. With a fixed rate, the callers' start times are staggered.
    async fn run_caller(
        &self,
        client: Client,
        table: Arc<TableHandle>,
        caller: u32,
        recorder: &Mutex<LatencyRecorder>,
    ) {
        let phase = f64::from(caller) / f64::from(self.callers);
        let first_start = Instant::now() + self.interval.unwrap_or_default().mul_f64(phase);

        for sent in 0.. {
            let start = match self.interval {
                Some(interval) => wait_until_due(first_start + interval * sent, self.end).await,
                None => Instant::now(),
            };

            let is_overdue = start < self.end && self.interval.is_some() && self.is_long_over();
            if is_overdue {
                let advice = "the cluster is too slow for --rate: lower it, or give more --callers";
                recorder.lock().record_failure(advice.into());
            }

            if start >= self.end || is_overdue || self.is_over_quota.load(Ordering::Relaxed) {
                if self.workload == Workload::Metadata && sent % 2 == 1 {
                    // The last request created a database, which must be dropped again.
                    if let Err(error) = write_metadata(&client, table.name(), caller, sent).await {
                        recorder.lock().record_failure(format!("{error:#}"));
                    }
                }
                return;
            }

            match self.send_request(&client, &table, caller, sent).await {
                Ok(()) => recorder.lock().record_success(start, Instant::now()),
                Err(error) => recorder.lock().record_failure(format!("{error:#}")),
            }
        }
    }
}

/// Waits until a request is due, and returns the time from which its latency counts. That time is before the `end` of
/// the measurement if `due` is.
pub(super) async fn wait_until_due(due: Instant, end: Instant) -> Instant {
    // After a late response, the delay counts towards this request's latency.
    if !(Instant::now()..end).contains(&due) {
        return due;
    }

    tokio::time::sleep_until(due.into()).await;
    // If this process has stalled past the end, its backlog must still be sent.
    let woken = Instant::now();
    if woken < end { woken } else { due }
}

/// Alternately creates and drops the caller's database.
async fn write_metadata(client: &Client, table: &str, caller: u32, sent: u32) -> Result<()> {
    let admin = client.admin();
    let name = format!("{table}_{caller}");
    let result = if sent.is_multiple_of(2) {
        admin.create_db(&name).await
    } else {
        admin.drop_db(&name).await
    };
    result.map(drop).map_err(Error::msg)
}

/// Creates the table that all workloads share, and preloads the rows that they read.
pub(super) async fn prepare(
    args: &Args,
    options: Options,
    target: &mut Target,
    live: &mut impl FnMut(&str) -> std::io::Result<()>,
) -> Result<()> {
    let client = target.client().await?;
    let name = format!("stela_bench_{:08x}", rand::random::<u32>());
    let definition = Table { options, ..Table::new(&name, args.partitions, args.replicas) };

    live("creating a table")?;
    client.admin().create(&definition).await.context("cannot create a table")?;
    target.table = Some(name.clone());

    replication::wait(
        &client,
        ("", &name),
        ReplicationGoal::FullyReplicated,
        REPLICATION_TIMEOUT,
        |missing| Ok(live(missing)?),
    )
    .await?;

    // Every key needs as many rows as the most demanding workload reads.
    let table = client.table("", &name).await?;
    let rows_read = args.workloads.iter().map(|workload| match workload {
        Workload::Put | Workload::Metadata => 0,
        Workload::Get | Workload::Mixed => 1,
        Workload::Scan => args.scan,
    });
    let rows = rows_read.max().unwrap_or(0).max(args.rows);
    preload_rows(&client, &table, args.keys, rows, &value(args), live).await
}

fn value(args: &Args) -> Bytes {
    (0..args.value_size).map(|_| rand::random()).collect::<Vec<u8>>().into()
}

/// Measures one workload.
pub(super) async fn measure(
    args: &Args,
    workload: Workload,
    target: &Target,
    live: &mut impl FnMut(&str) -> std::io::Result<()>,
) -> Result<Report> {
    let client = target.client().await?;
    let name = target.table.as_deref().unwrap_or_default();

    let before = healthy_partitions(&client, name).await?;
    let report = run(args, workload, target, value(args), &before, live).await?;
    let after = healthy_partitions(&client, name).await?;

    // A leader change pauses its partition, which would distort the result.
    let moved = before.iter().zip(&after).filter(|(a, b)| a.epoch != b.epoch).count();
    ensure!(
        moved == 0,
        "{moved} partitions changed their leaders during the run: check the logs of the tablets"
    );
    Ok(report)
}

/// Returns the table's partitions, or an error unless all replicas are in sync.
async fn healthy_partitions(client: &Client, name: &str) -> Result<Vec<PartitionRow>> {
    let partitions = replication::partitions(client, "", name).await?;
    if let Some(missing) = partitions
        .iter()
        .find_map(|partition| replication::missing(partition, ReplicationGoal::InSync))
    {
        bail!("the cluster is not healthy: {missing}");
    }
    Ok(partitions)
}

/// Preloads `rows` rows for each key.
async fn preload_rows(
    client: &Client,
    table: &Arc<TableHandle>,
    keys: u32,
    rows: u32,
    value: &Bytes,
    live: &mut impl FnMut(&str) -> std::io::Result<()>,
) -> Result<()> {
    let total_rows = u64::from(keys) * u64::from(rows);
    let now = wall_ms();

    // Under a write rate quota, batches of about one second's allowance are sent one at a time.
    let rate = write_rate(client, "").await.unwrap_or(0);
    if rate > 0 {
        crate::eprint_status(&format!(
            "a quota limits the writes of the benchmark to {rate} bytes per second"
        ));
    }
    let (batch_rows, concurrency) = match rate {
        0 => (PRELOAD_BATCH_ROWS, PRELOAD_CONCURRENCY),
        rate => ((rate / value.len().max(1) as u64).clamp(1, PRELOAD_BATCH_ROWS), 1),
    };

    let mut chunks = futures::stream::iter((0..total_rows).step_by(batch_rows as usize))
        .map(|from| {
            // Interleave the keys, as in time series that grow concurrently.
            let rows = (from..total_rows.min(from + batch_rows)).map(|n| {
                let row = n / u64::from(keys);
                let number = (n % u64::from(keys)) as u32;
                table.plain(key(number), value.clone(), now - u64::from(rows) + row)
            });
            let rows: Vec<_> = rows.collect();
            let client = client.clone();
            let table = table.clone();
            async move { retry_rate_limited(|| client.put(&table, rows.clone())).await }
        })
        .buffer_unordered(concurrency);

    let mut stored = 0;
    while let Some(outcome) = chunks.next().await {
        outcome.context("cannot store the rows to be read")?;
        stored = total_rows.min(stored + batch_rows);
        live(&format!("storing rows: {stored} of {total_rows}"))?;
    }
    Ok(())
}

/// Runs the callers through the warm-up and the measurement, and reports their combined result.
async fn run(
    args: &Args,
    workload: Workload,
    target: &Target,
    value: Bytes,
    partitions: &[PartitionRow],
    live: &mut impl FnMut(&str) -> std::io::Result<()>,
) -> Result<Report> {
    let name = target.table.as_deref().unwrap_or_default();
    let mut clients = Vec::new();
    for _ in 0..args.clients {
        let client = target.client().await?;
        let table = client.table("", name).await?;
        clients.push((client, table));
    }

    let mut tablets: Vec<String> = partitions
        .iter()
        .flat_map(|partition| &partition.replicas)
        .map(|replica| replica.endpoint.clone())
        .collect();
    tablets.sort_unstable();
    tablets.dedup();

    let callers = args.callers * args.pipeline;
    let begin = Instant::now() + args.warmup();
    let plan = Arc::new(LoadPlan {
        workload,
        keys: KeySampler::new(args.keys, args.distribution)?,
        value,
        batch: args.batch,
        scan: args.scan,
        puts: args.puts,
        callers,
        interval: args.rate.map(|rate| Duration::from_secs(1) * callers / rate),
        begin,
        end: begin + args.duration(),
        is_over_quota: AtomicBool::new(false),
    });

    let recorders: Vec<Arc<Mutex<LatencyRecorder>>> = clients
        .iter()
        .map(|_| Arc::new(Mutex::new(LatencyRecorder::new(begin, args.duration()))))
        .collect();
    let mut tasks = spawn_callers(&plan, &clients, &recorders);

    live("warming up")?;
    tokio::time::sleep_until(plan.begin.into()).await;

    // CPU time is sampled at both ends of the measurement, so that the warm-up does not count.
    let started_at = Instant::now();
    let cpu_before = CpuUsage::now(&tablets, &clients).await;
    // A stalled tablet delays the first sample, which then misses the work of these requests.
    let unsampled: u64 = recorders.iter().map(|recorder| recorder.lock().completions).sum();
    wait_for_end(&plan, live).await?;
    let cpu = CpuUsage::now(&tablets, &clients).await.since(&cpu_before);
    let elapsed = started_at.elapsed();

    while let Some(result) = tasks.join_next().await {
        result.context("a caller failed")?;
    }

    let mut latencies = LatencyRecorder::new(begin, args.duration());
    for recorder in &recorders {
        latencies.add(&recorder.lock());
    }
    let sampled_requests = latencies.completions - unsampled;
    check_validity(args, &latencies, &cpu, sampled_requests, elapsed)?;
    Ok(Report::new(args, workload, latencies, &cpu, sampled_requests))
}

/// Divides the callers among the clients. Each runs on its client's thread and uses that client's recorder.
fn spawn_callers(
    plan: &Arc<LoadPlan>,
    clients: &[(Client, Arc<TableHandle>)],
    recorders: &[Arc<Mutex<LatencyRecorder>>],
) -> JoinSet<()> {
    let mut tasks = JoinSet::new();
    for caller in 0..plan.callers {
        let client_index = caller as usize % clients.len();
        let (client, table) = clients[client_index].clone();
        let recorder = recorders[client_index].clone();
        let plan = plan.clone();

        let runtime = client.runtime();
        tasks.spawn_on(
            async move { plan.run_caller(client, table, caller, &recorder).await },
            &runtime,
        );
    }
    tasks
}

/// Shows a countdown until the measurement ends.
async fn wait_for_end(
    plan: &LoadPlan,
    live: &mut impl FnMut(&str) -> std::io::Result<()>,
) -> Result<()> {
    while Instant::now() < plan.end && !plan.is_over_quota.load(Ordering::Relaxed) {
        let remaining = plan.end.saturating_duration_since(Instant::now());
        live(&format!("measuring, {} s left", remaining.as_secs() + 1))?;
        tokio::time::sleep(remaining.min(Duration::from_millis(500))).await;
    }
    Ok(())
}

/// Rejects a measurement in which a request failed, none completed, or the client was the bottleneck.
fn check_validity(
    args: &Args,
    latencies: &LatencyRecorder,
    cpu: &CpuUsage,
    sampled_requests: u64,
    elapsed: Duration,
) -> Result<()> {
    if let Some(first) = &latencies.first_error {
        bail!("{} requests failed; the first: {first}", latencies.failures);
    }
    let has_answers = !latencies.total.is_empty() && latencies.completions > 0;
    ensure!(has_answers, "no request was answered in time: increase --duration");
    ensure!(
        sampled_requests > latencies.completions / 2,
        "a tablet stalled when the measurement began: check its log, or increase --duration"
    );

    let busiest = cpu.clients.iter().max().copied().unwrap_or_default();
    if busiest.as_secs_f64() > elapsed.as_secs_f64() * MAX_CLIENT_UTILIZATION {
        bail!(
            "the client was the bottleneck: its thread had no time to spare; give more --clients than {}",
            args.clients
        );
    }
    Ok(())
}
