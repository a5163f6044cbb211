//! Checks that a bulk load on one table does not starve a small table. Sequential puts to the small table are measured
//! while 200 bulk requests are in flight, alternately to another table of the same cluster and to a second cluster. The
//! bulk load uses the machine's CPUs and disk in both phases, so the difference is what the two tables share inside a
//! cluster. Each round measures both loads through the native client, and then both through HTTP. It starts new
//! clusters, which bounds the disk space of a long run. Flushes and the preparation of log segments continue after a
//! load has ended, and most of all after the native load on the second cluster, which is the fastest. Four rounds
//! therefore cover every combination of the two protocols' orders, so that both sides are equally exposed to that work.
//!
//! Pass: the small table has every acknowledged row. For each protocol, its p99 latency beside the bulk load is at most
//! twice that with the load on the second cluster. The drill prints both values, their ratio and the bulk throughputs.
//! In addition, a table at the memory limit does not stop puts to a small table.

mod bulk;
mod memory_limit;
mod writer;

use std::fmt;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use stela_types::schema::{Options, Ttl};

use self::bulk::BulkLoad;
use self::writer::{Protocol, Writer};
use crate::cluster::{Cluster, Setup};
use crate::drills::gaps::Gaps;
use crate::drills::promise::Promise;
use crate::drills::{Outcome, Plan, verdict};
use crate::workload::{
    RowDigest, await_fully_replicated, create_defined_table, create_table, key_per_partition, plain,
};

const SMALL_TABLE: &str = "small";
const BULK_TABLE: &str = "bulk";
const PROTOCOLS: [Protocol; 2] = [Protocol::Native, Protocol::Http];
/// The highest allowed ratio of the two p99 latencies.
const MAX_RATIO: u32 = 2;
const PUTS_PER_PHASE: usize = 100;
const PUT_PAUSE: Duration = Duration::from_millis(10);
/// A phase ends early after this time, or when the bulk load has reached its size limit.
const MAX_PHASE_DURATION: Duration = Duration::from_secs(4);
/// The minimum number of puts that a p99 latency is based on.
const MIN_PUTS: usize = 50;
const REPLICATION_TIMEOUT: Duration = Duration::from_secs(60);

/// The totals of all phases with the same protocol and bulk target.
#[derive(Default)]
struct Phases {
    latencies: Gaps,
    bulk_bytes: u64,
    duration: Duration,
}

/// The measurements of one protocol.
#[derive(Default)]
struct Comparison {
    same_cluster: Phases,
    other_cluster: Phases,
}

pub(crate) async fn run(plan: Plan) -> Result<Outcome> {
    let mut outcome = Box::pin(memory_limit::run(plan)).await?;

    let mut comparisons: [Comparison; PROTOCOLS.len()] = Default::default();
    let started = Instant::now();
    let mut rounds = 0;
    while plan.should_continue(rounds, started.elapsed(), 60) {
        rounds += 1;
        let (own, other) = tokio::try_join!(Box::pin(start_cluster()), Box::pin(start_cluster()))?;
        let is_reversed = [rounds % 2 == 0, rounds % 4 >= 2];
        let measured = Box::pin(run_round(&own, &other, is_reversed, &mut comparisons)).await;

        let own_outcome = verdict::conclude(plan, own, measured.map(|()| Vec::new()));
        if own_outcome.max(verdict::conclude(plan, other, Ok(Vec::new()))) == Outcome::Fail {
            return Ok(Outcome::Fail);
        }
    }

    for (protocol, comparison) in PROTOCOLS.into_iter().zip(&comparisons) {
        outcome = outcome.max(comparison.report(protocol, plan));
    }
    Ok(outcome)
}

async fn start_cluster() -> Result<Cluster> {
    let cluster = Cluster::start(&Setup { nameservers: 1, ..Setup::default() }).await?;

    let client = cluster.client().await?;
    create_table(&client, SMALL_TABLE, 3, 3).await?;
    let mut bulk = plain(BULK_TABLE, 6, 3, Options::default());
    for index in &mut bulk.indexes {
        index.ttl = Ttl::either(0, 1000);
    }
    create_defined_table(&client, &bulk).await?;
    await_fully_replicated(&client, REPLICATION_TIMEOUT).await?;
    Ok(cluster)
}

async fn run_round(
    own: &Cluster,
    other: &Cluster,
    is_reversed: [bool; PROTOCOLS.len()],
    comparisons: &mut [Comparison],
) -> Result<()> {
    let mut acknowledged = 0;
    let protocols = PROTOCOLS.into_iter().zip(is_reversed);
    for ((protocol, is_reversed), comparison) in protocols.zip(comparisons) {
        let small = Writer::connect(own.nameservers(), SMALL_TABLE, protocol).await?;
        let mut phases =
            [(own, &mut comparison.same_cluster), (other, &mut comparison.other_cluster)];
        if is_reversed {
            phases.reverse();
        }

        for (target, phases) in phases {
            acknowledged += phases
                .measure(&small, target, protocol)
                .await
                .with_context(|| format!("through {protocol}"))?;
        }
    }

    let stored = RowDigest::of_table(&own.client().await?, SMALL_TABLE, "").await?.rows();
    ensure!(stored == acknowledged, "the small table has {stored} of {acknowledged} rows");
    Ok(())
}

impl Phases {
    /// Adds a phase in which `small` writes while the bulk load runs on `target`. Returns the number of its rows.
    async fn measure(
        &mut self,
        small: &Writer,
        target: &Cluster,
        protocol: Protocol,
    ) -> Result<u64> {
        let keys = key_per_partition(small.table(), "key");
        let batches: Vec<_> = keys.iter().map(|key| small.batch(key, 1)).collect();
        // These puts open the connections.
        for batch in &batches {
            small.put(batch).await?;
        }
        let mut rows = batches.len() as u64;

        let bulk = BulkLoad::start(target.nameservers(), protocol).await?;
        let started = Instant::now();
        let bytes_before = bulk.acked_bytes();
        for batch in batches.iter().cycle().take(PUTS_PER_PHASE) {
            tokio::time::sleep(PUT_PAUSE).await;
            if !bulk.is_running() || started.elapsed() > MAX_PHASE_DURATION {
                break;
            }
            let sent_at = Instant::now();
            small.put(batch).await.context("a put to the small table failed")?;
            self.latencies.add(sent_at.elapsed(), "");
            rows += 1;
        }

        self.bulk_bytes += bulk.acked_bytes() - bytes_before;
        self.duration += started.elapsed();
        bulk.finish().await?;
        Ok(rows)
    }

    fn p99(&self) -> Duration {
        self.latencies.quantile(990)
    }
}

impl fmt::Display for Phases {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let puts = self.latencies.len();
        let median = self.latencies.median();
        let p99 = self.p99();
        let throughput = self.bulk_bytes as f64 / 1e6 / self.duration.as_secs_f64();
        write!(f, "{puts} puts, p50 {median:.1?}, p99 {p99:.1?}; bulk load {throughput:.1} MB/s")
    }
}

impl Comparison {
    /// Prints the measurements, and returns their verdict.
    fn report(&self, protocol: Protocol, plan: Plan) -> Outcome {
        let Self { same_cluster, other_cluster } = self;
        println!("{protocol}, bulk load on the same cluster: {same_cluster}");
        println!("{protocol}, bulk load on the second cluster: {other_cluster}");

        let ratio = same_cluster.p99().div_duration_f64(other_cluster.p99());
        let description =
            format!("p99 beside the bulk load through {protocol}, with a ratio of {ratio:.2}");
        let promise = Promise::strictly_within(
            &description,
            same_cluster.p99(),
            MAX_RATIO * other_cluster.p99(),
        );
        println!("{promise}");

        let min_puts = if plan.enforce_time_limits { MIN_PUTS } else { 1 };
        let has_evidence =
            |phases: &Phases| phases.latencies.len() >= min_puts && phases.bulk_bytes > 0;
        if promise.is_violated(plan.enforce_time_limits) {
            Outcome::Fail
        } else if has_evidence(same_cluster) && has_evidence(other_cluster) {
            Outcome::Pass
        } else {
            println!("too few puts or bulk requests were measured: raise --rounds");
            Outcome::Unknown
        }
    }
}
