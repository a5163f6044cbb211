//! Backs up a cluster under write load, to a directory or an object store, while a tablet, the leading nameserver and
//! the backup command are killed. Rows are then deleted "by mistake", the cluster is wiped, and a new cluster with a
//! different number of tablets is restored to the point in time before the deletion.
//!
//! Pass: the restored table has every row that was acknowledged before the restore point, and none that was sent after
//! it. A second, small database is restored correctly to points before, between and after schema changes made between
//! two backups: one table is dropped and recreated, and another has its indexes and columns altered.

use std::collections::{BTreeMap, BTreeSet};
use std::process::{Output, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use serde::{Deserialize, Serialize};
use stela_client::ColumnType::{BigInt, Timestamp, Varchar};
use stela_client::{Client, NewTable, ReadFrom, TableHandle};
use stela_common::clock::wall_ms;
use stela_proto::common::{Column, ColumnType, Index};
use stela_proto::nameserver::TableName;
use stela_proto::nameserver::alter_table_request::Change;
use tokio::process::Command;
use tokio::sync::watch;

use crate::cluster::{Cluster, Role, Setup, stela};
use crate::drills::operations::backup_location::Location;
use crate::drills::operations::metrics::metric_name_mismatches;
use crate::drills::{Outcome, Plan};
use crate::truthfulness::observe;
use crate::workload::{DB, await_fully_replicated, busiest_leader};

const TABLE: &str = "readings";
const WRITERS: usize = 8;
/// The number of acknowledged rows that each writer adds between two steps of the drill.
const ROWS_PER_STEP: usize = 30;
/// The pause after each write in an untimed run, which shares the CPUs with other tests.
const UNTIMED_WRITE_INTERVAL: Duration = Duration::from_millis(25);
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
/// The maximum clock skew between the drill and the cluster.
const MAX_CLOCK_SKEW_MS: u64 = 500;

/// A database whose tables change between two backups.
const CHANGED_DB: &str = "changed";
/// An empty database, which is dropped after the restore point.
const EMPTY_DB: &str = "empty";
/// A backup schedule that the restore must bring back.
const DAILY_SCHEDULE: &str = r#"{"to":"/backups","every_s":86400,"keep":7,"log":false}"#;

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
struct Reading {
    writer: String,
    at: u64,
    n: u64,
}

/// The expected state of a table in [`CHANGED_DB`]: its name, its column count, its live indexes, and whether it contains
/// its one row.
type ExpectedTable = (&'static str, usize, &'static [&'static str], bool);

/// Restore timestamps, each with the tables that [`CHANGED_DB`] had at that time.
type RestorePoints = Vec<(u64, &'static [ExpectedTable])>;

/// Maps each row number to the wall-clock times, in ms, at which the row was sent and acknowledged.
type WriteTimes = BTreeMap<u64, (u64, u64)>;

/// Runs the drill with backups in a directory.
pub(crate) async fn run(plan: Plan) -> Result<Outcome> {
    let home = tempfile::tempdir()?;
    back_up_and_restore(plan, &Location::directory(home.path())?).await
}

/// Runs the drill with backups in an S3 bucket with object lock.
pub(crate) async fn run_with_s3(plan: Plan) -> Result<Outcome> {
    back_up_and_restore(plan, &Location::moto().await?).await
}

/// Runs the drill with backups in an Azure container.
pub(crate) async fn run_with_azure(plan: Plan) -> Result<Outcome> {
    back_up_and_restore(plan, &Location::azurite().await?).await
}

async fn back_up_and_restore(plan: Plan, location: &Location) -> Result<Outcome> {
    let mut cluster = Cluster::start(&Setup::default()).await?;
    let client = cluster.client().await?;
    let table = create_readings_table(&client).await?;

    let stop = Arc::new(AtomicBool::new(false));
    let mut writers = tokio::task::JoinSet::new();
    let interval = (!plan.enforce_time_limits).then_some(UNTIMED_WRITE_INTERVAL);
    let mut progress = Vec::new();
    for writer in 0..WRITERS {
        let (acked, receiver) = watch::channel(0);
        progress.push(receiver);
        writers.spawn(write(table.clone(), writer, interval, acked, stop.clone()));
    }

    create_changed_tables(&client).await?;
    schedule_backups(&cluster, &client).await?;

    await_rows(&mut progress).await?;
    run_checked(cluster.nameservers(), location, &["backup", "create", "--to", &location.url])
        .await?;
    // From now on, backups read the rows from snapshots and the log entries after them.
    snapshot_partitions(&client).await?;

    let interruptions = plan.rounds.unwrap_or(5);
    for round in 0..interruptions {
        interrupt_backup(&mut cluster, location, round).await?;
    }

    // The deletion must follow the restore point by more than the clocks can differ.
    await_rows(&mut progress).await?;
    let restore_time = wall_ms();
    tokio::time::sleep(Duration::from_millis(2 * MAX_CLOCK_SKEW_MS)).await;
    table.delete("writer0").await?;
    let restore_points = change_schemas(&client, restore_time).await?;
    await_rows(&mut progress).await?;

    let args = ["backup", "create", "--log", "--to", &location.url];
    run_checked(cluster.nameservers(), location, &args).await?;
    run_checked("", location, &["backup", "verify", "--from", &location.url]).await?;

    stop.store(true, Ordering::Relaxed);
    let mut written = BTreeMap::new();
    while let Some(writer) = writers.join_next().await {
        let (name, rows) = writer??;
        written.insert(name, rows);
    }

    let panics = cluster.panics();
    ensure!(panics.is_empty(), "{panics:?}");
    drop(cluster);
    println!(
        "{} rows written, everything is wiped",
        written.values().map(WriteTimes::len).sum::<usize>()
    );

    let violations = restore_and_verify(location, restore_time, &written, &restore_points).await?;
    println!(
        "restored from {}: {}",
        location.url,
        if violations.is_empty() { "ok" } else { "BROKEN" }
    );
    for line in violations.iter().take(10) {
        println!("  {line}");
    }
    Ok(if violations.is_empty() { Outcome::Pass } else { Outcome::Fail })
}

/// Creates the table that the writers fill, and waits until it is fully replicated.
async fn create_readings_table(client: &Client) -> Result<Arc<TableHandle>> {
    client.create_db(DB).await?;
    let table = NewTable::new(TABLE).in_db(DB).column("writer", Varchar).column("at", Timestamp);
    let table = table.column("n", BigInt).index("by_writer", &["writer"], Some("at"));
    client.create_table(table.index("by_number", &["n"], Some("at"))).await?;
    await_fully_replicated(client, WAIT_TIMEOUT).await?;
    Ok(client.table(DB, TABLE).await?)
}

/// Sets [`DAILY_SCHEDULE`], and checks the names of the metrics.
async fn schedule_backups(cluster: &Cluster, client: &Client) -> Result<()> {
    // Record a recent backup, so that the schedule does not trigger during the drill.
    client.admin().conf_set("backup_last", &wall_ms().to_string()).await?;
    client.admin().conf_set("backup_schedule", DAILY_SCHEDULE).await?;

    // A server exports all of its metrics only if a backup schedule is set.
    let mismatches = metric_name_mismatches(cluster)?;
    ensure!(mismatches.is_empty(), "metric name mismatches: {mismatches:?}");
    Ok(())
}

/// Requests a snapshot of each partition of [`TABLE`].
async fn snapshot_partitions(client: &Client) -> Result<()> {
    for partition in client.admin().show_table(DB, TABLE, false).await?.tables[0].partitions.iter()
    {
        let name = TableName { db: DB.into(), name: TABLE.into(), tid: 0 };
        client.admin().make_snapshot(name, partition.pid).await?;
    }
    Ok(())
}

/// Builds a `stela` command. `--nameservers` is passed only if `nameservers` is not empty.
fn stela_command(nameservers: &str, location: &Location, args: &[&str]) -> Result<Command> {
    let mut command = Command::from(stela()?);
    command.args(args).kill_on_drop(true);
    command.envs(location.environment.iter().map(|(name, value)| (name, value)));
    if !nameservers.is_empty() {
        command.args(["--nameservers", nameservers]);
    }
    Ok(command)
}

/// Runs a `stela` command, and returns an error unless it succeeds.
pub(super) async fn run_checked(
    nameservers: &str,
    location: &Location,
    args: &[&str],
) -> Result<Output> {
    let started = Instant::now();
    let output = stela_command(nameservers, location, args)?.output().await?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{args:?}: {stderr}");
    println!("{} in {:.1?}", args.join(" "), started.elapsed());
    Ok(output)
}

/// Kills a backup command midway, and then kills a server during the next backup, which resumes the interrupted one.
async fn interrupt_backup(cluster: &mut Cluster, location: &Location, round: usize) -> Result<()> {
    let args = ["backup", "create", "--full", "--to", &location.url];
    let mut running = stela_command(cluster.nameservers(), location, &args)?;
    let mut running = running.stdout(Stdio::null()).stderr(Stdio::null()).spawn()?;
    tokio::time::sleep(Duration::from_millis(20 * (round as u64 % 5 + 1))).await;
    running.kill().await?;

    let client = cluster.client().await?;
    let victim = if round.is_multiple_of(2) {
        cluster.find(&busiest_leader(&client, TABLE).await?.0)
    } else {
        cluster.find(&client.leader().await?)
    };
    let victim = victim.context("unknown server endpoint")?;
    println!("kill {} of {} and of the command", round + 1, cluster.servers[victim].endpoint);

    let args = ["backup", "create", "--log", "--to", &location.url];
    let retry = stela_command(cluster.nameservers(), location, &args)?.output();
    let kill = async {
        tokio::time::sleep(Duration::from_millis(30)).await;
        cluster.kill(victim)
    };
    let (retry, killed) = tokio::join!(retry, kill);
    killed?;
    let retry = retry?;
    ensure!(retry.status.success(), "{}", String::from_utf8_lossy(&retry.stderr));

    cluster.launch(victim)?;
    cluster.await_ready(victim).await?;
    await_fully_replicated(&client, WAIT_TIMEOUT).await.map(drop)
}

/// Creates an empty database, and the tables of [`CHANGED_DB`] with one row each.
async fn create_changed_tables(client: &Client) -> Result<()> {
    client.create_db(EMPTY_DB).await?;
    client.create_db(CHANGED_DB).await?;
    for name in ["kept", "gone"] {
        client.create_table(changed_table_definition(name)).await?;
        let table = client.table(CHANGED_DB, name).await?;
        await_fully_replicated(client, WAIT_TIMEOUT).await?;
        table.put(&Reading { writer: name.into(), at: wall_ms(), n: 7 }).await?;
    }
    Ok(())
}

fn changed_table_definition(name: &str) -> NewTable {
    let table = NewTable::new(name).in_db(CHANGED_DB).column("writer", Varchar);
    let table = table.column("at", Timestamp).column("n", BigInt);
    table.index("by_writer", &["writer"], Some("at")).index("by_number", &["n"], Some("at"))
}

/// Changes the schemas in two steps, and returns the restore points before, between and after them. `before` is a
/// timestamp that precedes all changes.
async fn change_schemas(client: &Client, before: u64) -> Result<RestorePoints> {
    let pause = Duration::from_millis(2 * MAX_CLOCK_SKEW_MS);
    let admin = client.admin();
    let kept = || TableName { db: CHANGED_DB.into(), name: "kept".into(), tid: 0 };

    admin.drop_db(EMPTY_DB).await?;
    admin.drop_table(CHANGED_DB, "gone").await?;
    admin.alter_table(kept(), Change::DeleteIndex("by_number".into())).await?;
    tokio::time::sleep(pause).await;
    let between = wall_ms();
    tokio::time::sleep(pause).await;

    client.create_table(changed_table_definition("gone")).await?;
    let column =
        Column { name: "more".into(), r#type: ColumnType::Varchar.into(), not_null: false };
    admin.alter_table(kept(), Change::AddColumn(column)).await?;
    let index = Index {
        name: "later".into(),
        columns: vec!["n".into()],
        ts_column: "at".into(),
        ..Default::default()
    };
    admin.alter_table(kept(), Change::AddIndex(index)).await?;

    let started = Instant::now();
    while admin.show_op_status("", "", None).await?.ops.iter().any(|op| op.end_time == 0) {
        ensure!(
            started.elapsed() < WAIT_TIMEOUT,
            "timed out waiting for the backfill of the new index"
        );
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    tokio::time::sleep(pause).await;

    const BEFORE: &[ExpectedTable] = &[
        ("gone", 3, &["by_writer", "by_number"], true),
        ("kept", 3, &["by_writer", "by_number"], true),
    ];
    const BETWEEN: &[ExpectedTable] = &[("kept", 3, &["by_writer"], true)];
    const AFTER: &[ExpectedTable] = &[
        ("gone", 3, &["by_writer", "by_number"], false),
        ("kept", 4, &["by_writer", "later"], true),
    ];
    Ok(vec![(before, BEFORE), (between, BETWEEN), (wall_ms(), AFTER)])
}

/// Restores [`CHANGED_DB`] to each restore point under a new name, and returns the differences from the expected tables.
async fn verify_schema_restores(
    cluster: &Cluster,
    client: &Client,
    location: &Location,
    restore_points: &RestorePoints,
) -> Result<Vec<String>> {
    let mut violations = Vec::new();
    for (number, (timestamp, tables)) in restore_points.iter().enumerate() {
        let db = format!("at{number}");
        let time = timestamp.to_string();
        let args =
            ["restore", "--from", &location.url, "--db", CHANGED_DB, "--as", &db, "--at", &time];
        run_checked(cluster.nameservers(), location, &args).await?;
        await_fully_replicated(client, WAIT_TIMEOUT).await?;

        let listed = client.admin().show_table(&db, "", false).await?.tables;
        let names = listed.iter().filter_map(|row| row.table.as_ref());
        let names: Vec<&str> =
            names.filter(|table| table.db == db).map(|table| table.name.as_str()).collect();
        if !names.iter().eq(tables.iter().map(|expected| &expected.0)) {
            violations.push(format!("{db} has the tables {names:?}"));
            continue;
        }

        for (name, columns, indexes, has_row) in *tables {
            let table = client.table(&db, name).await?;
            let live: Vec<(usize, String)> = table
                .schema()
                .live_indexes()
                .map(|(index_id, index)| (index_id, index.name.clone()))
                .collect();
            let mut is_expected = table.schema().columns.len() == *columns
                && live.iter().map(|(_, name)| name).eq(indexes.iter());
            for (index_id, index) in &live {
                let key = if index == "by_writer" { name.as_bytes() } else { b"7" };
                let index_id = u32::try_from(*index_id)?;
                let rows = client.count(&table, index_id, key, None, ReadFrom::Leader).await?;
                is_expected &= rows == u64::from(*has_row);
            }
            if !is_expected {
                violations.push(format!("{db}/{name} is {:?}", table.schema()));
            }
        }
    }
    Ok(violations)
}

/// Waits until each writer has had [`ROWS_PER_STEP`] more rows acknowledged.
async fn await_rows(progress: &mut [watch::Receiver<usize>]) -> Result<()> {
    let targets: Vec<usize> =
        progress.iter().map(|acked| *acked.borrow() + ROWS_PER_STEP).collect();
    for (acked, target) in progress.iter_mut().zip(targets) {
        let reached =
            tokio::time::timeout(WAIT_TIMEOUT, acked.wait_for(|rows| *rows >= target)).await;
        reached.context("a writer makes no progress")?.context("a write has failed")?;
    }
    Ok(())
}

async fn write(
    table: Arc<TableHandle>,
    writer: usize,
    interval: Option<Duration>,
    acked: watch::Sender<usize>,
    stop: Arc<AtomicBool>,
) -> Result<(String, WriteTimes)> {
    let name = format!("writer{writer}");
    let mut rows = WriteTimes::new();
    while !stop.load(Ordering::Relaxed) {
        let n = rows.len() as u64;
        let sent_ms = wall_ms();
        observe(&table, None, table.put(&Reading { writer: name.clone(), at: sent_ms, n })).await?;
        rows.insert(n, (sent_ms, wall_ms()));
        acked.send_replace(rows.len());
        if let Some(interval) = interval {
            tokio::time::sleep(interval).await;
        }
    }
    Ok((name, rows))
}

/// Restores the backup into a new cluster while a tablet is killed, and returns the violations found.
async fn restore_and_verify(
    location: &Location,
    restore_time: u64,
    written: &BTreeMap<String, WriteTimes>,
    restore_points: &RestorePoints,
) -> Result<Vec<String>> {
    let mut cluster = Cluster::start(&Setup { tablets: 4, ..Setup::default() }).await?;
    let time = restore_time.to_string();
    let args = ["restore", "--from", &location.url, "--schedule", "--at", &time];
    let mut interrupted = stela_command(cluster.nameservers(), location, &args)?;
    let mut interrupted = interrupted.stdout(Stdio::null()).stderr(Stdio::null()).spawn()?;
    tokio::time::sleep(Duration::from_millis(40)).await;
    interrupted.kill().await?;

    // The restore is repeated only if the interrupted command has left no table.
    let client = cluster.client().await?;
    let tables = client.admin().show_table("", "", true).await?.tables;
    let mut violations = Vec::new();
    if tables.is_empty() {
        let tablet = cluster.servers_with_role(Role::Tablet)[1];
        let restore = stela_command(cluster.nameservers(), location, &args)?.output();
        let kill = async {
            tokio::time::sleep(Duration::from_millis(60)).await;
            cluster.kill(tablet)
        };
        let (restore, killed) = tokio::join!(restore, kill);
        killed?;
        let restore = restore?;
        ensure!(restore.status.success(), "{}", String::from_utf8_lossy(&restore.stderr));
        cluster.launch(tablet)?;
        cluster.await_ready(tablet).await?;
    }

    await_fully_replicated(&client, WAIT_TIMEOUT).await?;
    let schedule = client.admin().conf_get("backup_schedule").await?.rows;
    if schedule.first().is_none_or(|row| !row.value.contains(r#""every_s":86400"#)) {
        violations.push(format!("the schedule is {schedule:?}"));
    }
    if !client.databases().await?.iter().any(|name| name == EMPTY_DB) {
        violations.push("the empty database is missing".into());
    }

    violations.extend(verify_schema_restores(&cluster, &client, location, restore_points).await?);
    let args = ["backup", "verify", "--restore", "--from", &location.url];
    run_checked(cluster.nameservers(), location, &args).await?;

    let table = client.table(DB, TABLE).await?;
    violations.extend(verify_rows(&table, restore_time, written).await?);
    violations.extend(cluster.panics());
    Ok(violations)
}

/// Compares each writer's restored rows with those that it wrote, and returns the violations.
async fn verify_rows(
    table: &TableHandle,
    restore_time: u64,
    written: &BTreeMap<String, WriteTimes>,
) -> Result<Vec<String>> {
    let mut violations = Vec::new();
    for (writer, rows) in written {
        let restored: Vec<Reading> = table.scan(writer).await?;
        let numbers: BTreeSet<u64> = restored.iter().map(|row| row.n).collect();

        // A row that was written within the clock skew of the restore point may be present or absent.
        let before = rows.iter().filter(|(_, (_, acked))| acked + MAX_CLOCK_SKEW_MS < restore_time);
        let lost = before.clone().filter(|(n, _)| !numbers.contains(n)).count();
        let later = rows.iter().filter(|(_, (sent, _))| *sent > restore_time + MAX_CLOCK_SKEW_MS);
        let too_new = later.filter(|(n, _)| numbers.contains(n)).count();
        let changed =
            restored.iter().filter(|row| rows.get(&row.n).is_none_or(|times| times.0 != row.at));
        let changed = changed.count();
        let duplicated = restored.len() - numbers.len();

        if lost + too_new + changed + duplicated > 0 || before.count() == 0 {
            violations.push(format!(
                "{writer}: {lost} lost, {too_new} too new, {changed} changed, {duplicated} duplicated, {} found",
                restored.len()
            ));
        }
    }
    Ok(violations)
}
