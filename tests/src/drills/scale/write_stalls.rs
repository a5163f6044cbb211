//! Checks that large operations do not stall a small workload. Eight writers and eight readers use small tables while
//! the following operations run in sequence:
//!
//! * a table of 2,000 partitions is created and dropped, three times,
//! * a table of 6 million keys is dropped,
//! * a key of 1 million rows is deleted from a table with two indexes,
//! * `stela import` reads a file at full speed into one partition,
//! * each replica makes a snapshot of that partition,
//! * more rows are imported and flushed, until each replica has merged the runs.
//!
//! Pass: no small table gets a new leader or epoch, no tablet is declared offline, and no request of the workload
//! fails. In each phase, the p99 put latency is at most 50 ms, and the longest time without an acknowledged put is at
//! most 250 ms. The start of the cluster is not measured, and neither is loading the tables that are later dropped or
//! deleted from. Stalls of the machine count, because an operation may have caused them.
//!
//! Two delays do not count, because they show only what the machine can do:
//! * Latencies and pauses do not include the time for which the disk stalled although it had almost no work.
//! * Creating the table occupies three nameservers and three tablets at once, which share the machine's cores. As a
//!   control, a second cluster creates the same table. The rise in the p99 latency that this causes is subtracted.

use std::fmt::{self, Write as _};
use std::ops::Range;
use std::path::Path;
use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use stela_client::{Client, Deletion};
use stela_common::fs;
use stela_proto::tablet as pb;
use stela_types::row::Value;
use stela_types::schema::{Column, ColumnType, Index, Options, Table};
use stela_types::wire;

use crate::cluster::{Cluster, ExtraSettings, Role, Setup, stela};
use crate::drills::gaps::Gaps;
use crate::drills::promise::Promise;
use crate::drills::stage::{Stage, StageConfig, TABLES};
use crate::drills::stall_probe::ProbeDelay;
use crate::drills::{Outcome, Plan};
use crate::workload::{DB, LoadOptions, create_table, fill, plain};

const MAX_P99_LATENCY: Duration = Duration::from_millis(50);
/// The longest allowed time without an acknowledged put.
const MAX_WRITE_PAUSE: Duration = Duration::from_millis(250);
/// A phase lasts for this many more puts after its operation returns, because tablets keep working on an operation
/// after they have responded.
const TRAILING_PUTS: usize = 2_000;
/// The first phase begins after this many puts, because new servers spend some seconds zero-filling their logs.
const WARM_UP_PUTS: usize = 15_000;
/// A single creation is so short that its p99 latency depends on a handful of delays.
const CREATION_ROUNDS: usize = 3;
/// The number of rows per request when loading a table.
const BATCH_ROWS: usize = 500;
/// How long to wait until all tablets have dropped a table.
const DROP_TIMEOUT: Duration = Duration::from_secs(60);
/// The number of runs of equal size that are certain to be merged.
const MERGED_RUNS: u64 = 4;
const MERGE_TIMEOUT: Duration = Duration::from_secs(120);
/// The key whose rows are deleted.
const LARGE_KEY: &str = "large";

/// The measurements of the workload during one operation.
struct Phase {
    description: String,
    outcome: Result<()>,
    duration: Duration,
    puts: Gaps,
    /// The part of the p99 latency that the same operation also causes from a second cluster.
    contention: Duration,
    /// The longest time without an acknowledged put.
    pause: Duration,
    /// The total increase in the epochs of the small tables.
    elections: u64,
    machine: ProbeDelay,
}

/// Runs operations and records their effect on the workload.
struct Observer<'a> {
    stage: &'a Stage,
    phases: Vec<Phase>,
}

pub(crate) async fn run(plan: Plan) -> Result<Outcome> {
    let parties = LoadOptions { readers: 8, ..LoadOptions::default() };
    // Remove dropped tables immediately.
    let nameserver =
        ExtraSettings { flags: vec!["--drop_keep=0".into()], ..ExtraSettings::default() };
    let setup = Setup { nameserver, ..plan.measuring_setup() };
    let control = Cluster::start(&setup).await?;
    let stage =
        Stage::start(plan, StageConfig { parties, setup, ..StageConfig::default() }).await?;

    let initial_epochs = epoch_sum(&stage).await?;
    let mut observer = Observer { stage: &stage, phases: Vec::new() };
    Box::pin(run_operations(&mut observer, control, plan)).await?;
    let Observer { phases, .. } = observer;

    let elections = epoch_sum(&stage).await? - initial_epochs;
    let offline = stage.cluster.log_lines_containing("tablet is offline").len();
    let failed = {
        let tally = stage.load.tally.lock();
        tally.write_errors.values().chain(tally.read_errors.values()).sum::<usize>()
    };
    let mut promises = vec![
        Promise::new(format!("no election ({elections})"), elections == 0),
        Promise::new(format!("no tablet was declared offline ({offline})"), offline == 0),
        Promise::new(format!("no call failed ({failed})"), failed == 0),
    ];
    promises.extend(phases.iter().flat_map(Phase::promises));
    stage.conclude(&promises).await
}

/// Runs all operations in sequence, using a separate client.
async fn run_operations(observer: &mut Observer<'_>, control: Cluster, plan: Plan) -> Result<()> {
    let cluster = &observer.stage.cluster;
    let sizes = plan.sizes;
    let client = &cluster.client().await?;

    // Writing a file stalls the disk, so it must not happen close to a phase.
    let large_file = cluster.root().join("large.csv");
    let small_file = cluster.root().join("small.csv");
    write_rows(&large_file, sizes.imported).await?;
    write_rows(&small_file, sizes.imported / MERGED_RUNS).await?;
    observer.stage.load.await_acked(WARM_UP_PUTS).await?;

    Box::pin(observe_creation(observer, control, sizes.partitions)).await?;

    let table = create_table(client, "keys", 8, 3).await?;
    let row = |n| table.plain(format!("key{n}"), "value", 1);
    observer.fill("keys", fill(client, &table, (0..sizes.keys).map(row), BATCH_ROWS)).await?;
    let description = format!("a table of {} keys is dropped", sizes.keys);
    observer.phase(&description, Box::pin(drop_table(cluster, client, "keys"))).await?;

    client.admin().create(&indexed_table()).await?;
    let table = client.table(DB, "indexed").await?;
    let text = |text: &str| Value::Varchar(text.into());
    let row = |n| table.row(&[text(LARGE_KEY), text(&format!("other{}", n % 1000))], 1 + n);
    let rows = (0..sizes.rows).map(row).collect::<Result<Vec<_>, _>>()?;
    observer.fill("indexed", fill(client, &table, rows.into_iter(), BATCH_ROWS)).await?;
    // The flushes that the load has caused would otherwise continue during the deletion.
    make_snapshots(cluster, table.tid()).await?;
    let description = format!("a key of {} rows is deleted from two indexes", sizes.rows);
    let delete = client.delete(&table, 0, LARGE_KEY.as_bytes(), Deletion::default());
    observer.phase(&description, async { delete.await.map(drop).map_err(Into::into) }).await?;

    let table = create_table(client, "imported", 1, 3).await?;
    let description = format!("a file of {} rows is imported", sizes.imported);
    observer.phase(&description, import(cluster, &large_file)).await?;
    observer.phase("snapshots of them are made", make_snapshots(cluster, table.tid())).await?;

    let work = merge_runs(cluster, &small_file, table.tid());
    observer.phase("runs are flushed and merged", work).await
}

/// Observes the workload on its own, and while a large table is created in `control` and in its own cluster.
async fn observe_creation(
    observer: &mut Observer<'_>,
    control: Cluster,
    partitions: u32,
) -> Result<()> {
    let stage = observer.stage;
    let idle = observer.measure("nothing else happens", async { Ok(()) }).await?;

    let work = Box::pin(create_and_drop_repeatedly(stage, &control, partitions));
    let beside = observer.measure("a second cluster creates a table, as a control", work).await?;
    let contention = beside.p99().saturating_sub(idle.p99());
    beside.outcome?;

    let description = format!("a table of {partitions} partitions is created and dropped");
    let work = Box::pin(create_and_drop_repeatedly(stage, &stage.cluster, partitions));
    let creation = observer.measure(&description, work).await?;
    observer.phases.extend([idle, Phase { contention, ..creation }]);
    Ok(())
}

async fn create_and_drop_repeatedly(
    stage: &Stage,
    cluster: &Cluster,
    partitions: u32,
) -> Result<()> {
    let client = cluster.client().await?;
    for round in 0..CREATION_ROUNDS {
        if round > 0 {
            stage.load.await_acked(TRAILING_PUTS).await?;
        }
        create_and_drop(cluster, &client, partitions).await?;
    }
    Ok(())
}

/// Adds enough runs of equal size to partition 0 to cause a merge, and waits until each tablet has finished one.
async fn merge_runs(cluster: &Cluster, file: &Path, tid: u32) -> Result<()> {
    let merges = || cluster.log_lines_containing(&format!("merged runs key={tid}_0 ")).len();
    let expected = merges() + cluster.servers_with_role(Role::Tablet).len();
    for _ in 0..MERGED_RUNS {
        import(cluster, file).await?;
        make_snapshots(cluster, tid).await?;
    }

    let started = Instant::now();
    while merges() < expected {
        ensure!(started.elapsed() < MERGE_TIMEOUT, "a tablet has not merged its runs");
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    Ok(())
}

impl Observer<'_> {
    /// Measures a phase, and records it for the verdict.
    async fn phase(
        &mut self,
        description: &str,
        work: impl Future<Output = Result<()>>,
    ) -> Result<()> {
        let phase = self.measure(description, work).await?;
        self.phases.push(phase);
        Ok(())
    }

    /// Runs `work`, and prints and returns the metrics of the workload during that time.
    async fn measure(
        &self,
        description: &str,
        work: impl Future<Output = Result<()>>,
    ) -> Result<Phase> {
        let stage = self.stage;
        stage.history.note(description);
        let initial_epochs = epoch_sum(stage).await?;

        let from = Instant::now();
        let outcome = work.await;
        stage.load.await_acked(TRAILING_PUTS).await?;
        let duration = from.elapsed();

        let probe = stage.stall_probe.as_ref();
        let machine = probe.map(|probe| probe.longest_since(from)).unwrap_or_default();
        let elections = epoch_sum(stage).await? - initial_epochs;
        let (puts, pause) = put_latencies(stage, from, from + duration);

        let phase = Phase {
            description: description.to_owned(),
            outcome,
            duration,
            puts,
            contention: Duration::ZERO,
            pause,
            elections,
            machine,
        };
        println!("{phase}");
        Ok(phase)
    }

    async fn fill(&self, table: &str, filling: impl Future<Output = Result<()>>) -> Result<()> {
        let started = Instant::now();
        filling.await?;
        println!("  table '{table}' was filled in {:.1?}", started.elapsed());
        self.stage.load.await_acked(TRAILING_PUTS).await
    }
}

impl Phase {
    fn p99(&self) -> Duration {
        self.puts.quantile(990)
    }

    fn promises(&self) -> [Promise; 3] {
        let Self { description, outcome, machine, .. } = self;
        let summary = outcome.as_ref().map_or_else(|e| format!("{e:#}"), |()| "done".into());
        let about = |limited: &str| format!("{limited} while {description} ({machine})");
        let latency = match self.contention {
            Duration::ZERO => about("p99 of the puts"),
            contention => about(&format!("p99 of the puts, less {contention:.1?} of contention,")),
        };

        let own_p99 = self.p99().saturating_sub(self.contention);
        [
            Promise::new(format!("{description}: {summary}"), outcome.is_ok()),
            Promise::strictly_within(&latency, own_p99, MAX_P99_LATENCY),
            Promise::strictly_within(&about("longest pause"), self.pause, MAX_WRITE_PAUSE),
        ]
    }
}

impl fmt::Display for Phase {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { description, duration, puts, pause, elections, machine, .. } = self;
        let p50 = puts.median();
        let p99 = self.p99();
        let worst = puts.worst();
        write!(
            f,
            "{description}: {duration:.1?}, {} puts, p50 {p50:.1?}, p99 {p99:.1?}, worst {worst:.1?}, longest pause {pause:.1?}, \
             {elections} elections; {machine}",
            puts.len()
        )
    }
}

/// Returns the latencies of the puts acknowledged between `from` and `to`, and the longest time without an
/// acknowledgement, apart from stalls of an idle disk.
fn put_latencies(stage: &Stage, from: Instant, to: Instant) -> (Gaps, Duration) {
    let counted = |period: Range<Instant>| {
        let stalled = stage.stall_probe.as_ref().map(|probe| probe.idle_disk_stall(&period));
        (period.end - period.start).saturating_sub(stalled.unwrap_or_default())
    };

    let tally = stage.load.tally.lock();
    let first = tally.latencies.partition_point(|(acked_at, _)| *acked_at < from).saturating_sub(1);
    let mut puts = Gaps::default();
    let mut pause = Duration::ZERO;
    for pair in tally.latencies[first..].windows(2).take_while(|pair| pair[0].0 < to) {
        let (acknowledged, latency) = pair[1];
        let sent = acknowledged.checked_sub(latency).unwrap_or(acknowledged);
        puts.add(counted(sent..acknowledged), "");
        pause = pause.max(counted(pair[0].0..acknowledged));
    }
    (puts, pause)
}

/// Returns the sum of the epochs of all partitions of the small tables.
async fn epoch_sum(stage: &Stage) -> Result<u64> {
    let mut sum = 0;
    for table in TABLES {
        let listing = stage.client.admin().show_table(DB, table, false).await?;
        sum += listing
            .tables
            .iter()
            .flat_map(|row| &row.partitions)
            .map(|partition| partition.epoch)
            .sum::<u64>();
    }
    Ok(sum)
}

/// Creates a table, puts rows into most of its partitions, and drops it.
async fn create_and_drop(cluster: &Cluster, client: &Client, partitions: u32) -> Result<()> {
    // On the drill's thread, the work for thousands of routes and requests would delay the measured puts.
    let creator = client.clone();
    let on_own_thread = tokio::task::spawn_blocking(move || -> Result<()> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        runtime.block_on(create_and_fill(&creator, partitions))
    });
    on_own_thread.await??;

    drop_table(cluster, client, "partitions").await
}

async fn create_and_fill(client: &Client, partitions: u32) -> Result<()> {
    let table = create_table(client, "partitions", partitions, 3).await?;
    let row = |n| table.plain(format!("key{n}"), "value", 1);
    fill(client, &table, (0..2 * partitions).map(row), BATCH_ROWS).await
}

/// Drops a table, and waits until no tablet has it any more.
async fn drop_table(cluster: &Cluster, client: &Client, name: &str) -> Result<()> {
    let tid = client.table(DB, name).await?.tid();
    client.admin().drop_table(DB, name).await?;

    let started = Instant::now();
    for index in cluster.servers_with_role(Role::Tablet) {
        let mut tablet = cluster.tablet_at(index, 0)?;
        let request = pb::GetTableStatusRequest { tid: Some(tid), pid: None };
        while !tablet.get_table_status(request).await?.into_inner().rows.is_empty() {
            ensure!(started.elapsed() < DROP_TIMEOUT, "a tablet still has table '{name}'");
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }
    Ok(())
}

/// Defines a table with two indexes and a single partition, so that one log entry deletes a key from both indexes.
fn indexed_table() -> Table {
    let column =
        |name: &str| Column { name: name.into(), kind: ColumnType::Varchar, not_null: true };
    let mut table = plain("indexed", 1, 3, Options::default());
    table.columns = vec![column("one"), column("other")];
    table.indexes = vec![Index::new("one", &["one"]), Index::new("other", &["other"])];
    table
}

/// Writes the file on another thread, so that the workload is not blocked.
async fn write_rows(path: &Path, rows: u64) -> Result<()> {
    let path = path.to_owned();
    tokio::task::spawn_blocking(move || write_csv(&path, rows)).await?
}

/// Writes a CSV file for `stela import`, with 100 rows per key and values of 100 bytes.
fn write_csv(path: &Path, rows: u64) -> Result<()> {
    let mut text = String::from("key,time,value\n");
    for n in 0..rows {
        writeln!(text, "key{},{},{n:0100}", n / 100, 1 + n)?;
    }
    // Without a sync, the kernel would write the file back during a measured phase, and delay the tablets' syncs.
    Ok(fs::replace(&fs::Disk::real(), path, text)?)
}

async fn import(cluster: &Cluster, file: &Path) -> Result<()> {
    let mut command = stela()?;
    command.args(["import", "--quiet", "--db", DB, "--table", "imported"]);
    command.args(["--nameservers", cluster.nameservers()]).arg(file).stdin(Stdio::null());
    let output = tokio::task::spawn_blocking(move || command.output()).await??;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}

/// Makes each tablet in turn take a snapshot of partition 0.
async fn make_snapshots(cluster: &Cluster, tid: u32) -> Result<()> {
    for index in cluster.servers_with_role(Role::Tablet) {
        let request = pb::MakeSnapshotRequest { tid, pid: 0 };
        let reply = cluster.tablet_at(index, 0)?.make_snapshot(request).await?.into_inner();
        wire::outcome(reply.status.as_ref())?;
    }
    Ok(())
}
