//! Backups of a cluster that is written, to a directory or to an object store. A tablet, the leading nameserver
//! and the command are killed meanwhile. Then somebody deletes rows by mistake, everything is wiped, and a new cluster
//! with another number of tablets gets the state of the moment before the mistake.
//!
//! Pass: every row that was acknowledged before that moment is there, and none that was sent after it. A small database
//! is as it was before, between and after changes that lie between two backups: a table is dropped and created anew, and
//! another one gets other indexes and columns.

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
use crate::drills::operations::metrics::wrong_names;
use crate::drills::{Outcome, Plan};
use crate::workload::{DB, await_whole, busiest_leader};

const TABLE: &str = "readings";
const WRITERS: usize = 8;
/// The number of rows that each writer gets acknowledged between two steps.
const ROWS_PER_STEP: usize = 30;
/// The pause after each write in an untimed run, which shares the CPUs with other tests.
const UNTIMED_WRITE_INTERVAL: Duration = Duration::from_millis(25);
const WHOLE: Duration = Duration::from_secs(60);
/// How far the clocks of this program and of the cluster may differ, ms.
const CLOCKS: u64 = 500;

/// A database whose tables change between two backups.
const CHANGED: &str = "changed";
/// An empty one, which is dropped.
const EMPTY: &str = "empty";
/// A schedule that has to come back.
const DAILY: &str = r#"{"to":"/backups","every_s":86400,"keep":7,"log":false}"#;

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
struct Reading {
    writer: String,
    at: u64,
    n: u64,
}

/// What a table of [`CHANGED`] had: its name, the number of its columns, the indexes that find its row, and whether it has
/// one.
type Was = (&'static str, usize, &'static [&'static str], bool);

/// Moments, each with the tables of [`CHANGED`] at that time.
type Moments = Vec<(u64, &'static [Was])>;

/// When a row was sent and acknowledged, wall time in ms.
type Written = BTreeMap<u64, (u64, u64)>;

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

async fn back_up_and_restore(plan: Plan, place: &Location) -> Result<Outcome> {
    let mut cluster = Cluster::start(&Setup::default().with_generous_timeouts()).await?;
    let client = cluster.client().await?;
    client.create_db(DB).await?;
    let table = NewTable::new(TABLE).in_db(DB).column("writer", Varchar).column("at", Timestamp);
    let table = table.column("n", BigInt).index("by_writer", &["writer"], Some("at"));
    client.create_table(table.index("by_number", &["n"], Some("at"))).await?;
    await_whole(&client, WHOLE).await?;
    let table = client.table(DB, TABLE).await?;
    let stop = Arc::new(AtomicBool::new(false));
    let mut writers = tokio::task::JoinSet::new();
    let interval = (!plan.times).then_some(UNTIMED_WRITE_INTERVAL);
    let mut progress = Vec::new();
    for writer in 0..WRITERS {
        let (acked, receiver) = watch::channel(0);
        progress.push(receiver);
        writers.spawn(write(table.clone(), writer, interval, acked, stop.clone()));
    }

    create_changing(&client).await?;
    // It is not due in the drill.
    client.admin().conf_set("backup_last", &wall_ms().to_string()).await?;
    client.admin().conf_set("backup_schedule", DAILY).await?;
    // A server has all metrics only with a schedule.
    let names = wrong_names(&cluster)?;
    ensure!(names.is_empty(), "the names of the metrics: {names:?}");

    await_rows(&mut progress).await?;
    succeed(cluster.nameservers(), place, &["backup", "create", "--to", &place.url]).await?;
    // From here on, the rows come from snapshots and the log behind them.
    for partition in client.admin().show_table(DB, TABLE, false).await?.tables[0].partitions.iter()
    {
        let name = TableName { db: DB.into(), name: TABLE.into(), tid: 0 };
        client.admin().make_snapshot(name, partition.pid).await?;
    }
    let interruptions = plan.rounds.unwrap_or(5);
    for round in 0..interruptions {
        interrupt(&mut cluster, place, round).await?;
    }
    await_rows(&mut progress).await?;
    let moment = wall_ms();
    tokio::time::sleep(Duration::from_millis(2 * CLOCKS)).await;
    table.delete("writer0").await?;
    let moments = change(&client, moment).await?;
    await_rows(&mut progress).await?;
    let args = ["backup", "create", "--log", "--to", &place.url];
    succeed(cluster.nameservers(), place, &args).await?;
    succeed("", place, &["backup", "verify", "--from", &place.url]).await?;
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
        written.values().map(Written::len).sum::<usize>()
    );

    let wrong = restored(place, moment, &written, &moments).await?;
    println!("restored from {}: {}", place.url, if wrong.is_empty() { "ok" } else { "BROKEN" });
    wrong.iter().take(10).for_each(|line| println!("  {line}"));
    Ok(if wrong.is_empty() { Outcome::Pass } else { Outcome::Fail })
}

/// A command of `stela`, for the cluster if there is a list of nameservers.
fn command(nameservers: &str, place: &Location, args: &[&str]) -> Result<Command> {
    let mut command = Command::from(stela()?);
    command.args(args).kill_on_drop(true);
    command.envs(place.environment.iter().map(|(name, value)| (name, value)));
    if !nameservers.is_empty() {
        command.args(["--nameservers", nameservers]);
    }
    Ok(command)
}

async fn succeed(nameservers: &str, place: &Location, args: &[&str]) -> Result<Output> {
    let begun = Instant::now();
    let output = command(nameservers, place, args)?.output().await?;
    let said = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{args:?}: {said}");
    println!("{} in {:.1?}", args.join(" "), begun.elapsed());
    Ok(output)
}

/// Kills the command in the middle, and a server. The next backup continues the one that was interrupted.
async fn interrupt(cluster: &mut Cluster, place: &Location, round: usize) -> Result<()> {
    let args = ["backup", "create", "--full", "--to", &place.url];
    let mut running = command(cluster.nameservers(), place, &args)?;
    let mut running = running.stdout(Stdio::null()).stderr(Stdio::null()).spawn()?;
    tokio::time::sleep(Duration::from_millis(20 * (round as u64 % 5 + 1))).await;
    running.kill().await?;
    let client = cluster.client().await?;
    let at = if round.is_multiple_of(2) {
        cluster.find(&busiest_leader(&client, TABLE).await?.0)
    } else {
        cluster.find(&client.leader().await?)
    };
    let at = at.context("a server that is not ours")?;
    println!("kill {} of {} and of the command", round + 1, cluster.servers[at].endpoint);
    let args = ["backup", "create", "--log", "--to", &place.url];
    let again = command(cluster.nameservers(), place, &args)?.output();
    let kill = async {
        tokio::time::sleep(Duration::from_millis(30)).await;
        cluster.kill(at)
    };
    let (again, killed) = tokio::join!(again, kill);
    killed?;
    let again = again?;
    ensure!(again.status.success(), "{}", String::from_utf8_lossy(&again.stderr));
    cluster.launch(at)?;
    cluster.await_ready(at).await?;
    await_whole(&client, WHOLE).await.map(drop)
}

/// Creates tables with a row, and an empty database.
async fn create_changing(client: &Client) -> Result<()> {
    client.create_db(EMPTY).await?;
    client.create_db(CHANGED).await?;
    for name in ["kept", "gone"] {
        client.create_table(changing(name)).await?;
        let table = client.table(CHANGED, name).await?;
        await_whole(client, WHOLE).await?;
        table.put(&Reading { writer: name.into(), at: wall_ms(), n: 7 }).await?;
    }
    Ok(())
}

fn changing(name: &str) -> NewTable {
    let table = NewTable::new(name).in_db(CHANGED).column("writer", Varchar);
    let table = table.column("at", Timestamp).column("n", BigInt);
    table.index("by_writer", &["writer"], Some("at")).index("by_number", &["n"], Some("at"))
}

/// Changes the definitions, step by step. `before`: the moment before.
async fn change(client: &Client, before: u64) -> Result<Moments> {
    let pause = Duration::from_millis(2 * CLOCKS);
    let admin = client.admin();
    let kept = || TableName { db: CHANGED.into(), name: "kept".into(), tid: 0 };
    admin.drop_db(EMPTY).await?;
    admin.drop_table(CHANGED, "gone").await?;
    admin.alter_table(kept(), Change::DeleteIndex("by_number".into())).await?;
    tokio::time::sleep(pause).await;
    let between = wall_ms();
    tokio::time::sleep(pause).await;
    client.create_table(changing("gone")).await?;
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
    let begun = Instant::now();
    while admin.show_op_status("", "", None).await?.ops.iter().any(|op| op.end_time == 0) {
        ensure!(begun.elapsed() < WHOLE, "the new index is not filled");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    tokio::time::sleep(pause).await;
    const BEFORE: &[Was] = &[
        ("gone", 3, &["by_writer", "by_number"], true),
        ("kept", 3, &["by_writer", "by_number"], true),
    ];
    const BETWEEN: &[Was] = &[("kept", 3, &["by_writer"], true)];
    const AFTER: &[Was] = &[
        ("gone", 3, &["by_writer", "by_number"], false),
        ("kept", 4, &["by_writer", "later"], true),
    ];
    Ok(vec![(before, BEFORE), (between, BETWEEN), (wall_ms(), AFTER)])
}

/// Restores the database with these tables for each moment. Returns what is wrong.
async fn restored_changes(
    cluster: &Cluster,
    client: &Client,
    place: &Location,
    moments: &Moments,
) -> Result<Vec<String>> {
    let mut wrong = Vec::new();
    for (number, (moment, tables)) in moments.iter().enumerate() {
        let (db, at) = (format!("at{number}"), moment.to_string());
        let args = ["restore", "--from", &place.url, "--db", CHANGED, "--as", &db, "--at", &at];
        succeed(cluster.nameservers(), place, &args).await?;
        await_whole(client, WHOLE).await?;
        let shown = client.admin().show_table(&db, "", false).await?.tables;
        let names = shown.iter().filter_map(|row| row.table.as_ref());
        let names: Vec<&str> = names.filter(|t| t.db == db).map(|t| t.name.as_str()).collect();
        if !names.iter().eq(tables.iter().map(|was| &was.0)) {
            wrong.push(format!("{db} has the tables {names:?}"));
            continue;
        }
        for (name, columns, indexes, has_row) in *tables {
            let table = client.table(&db, name).await?;
            let live: Vec<(usize, String)> =
                table.schema().live_indexes().map(|(at, index)| (at, index.name.clone())).collect();
            let mut same = table.schema().columns.len() == *columns
                && live.iter().map(|(_, name)| name).eq(indexes.iter());
            for (at, index) in &live {
                let key = if index == "by_writer" { name.as_bytes() } else { b"7" };
                let at = u32::try_from(*at)?;
                let rows = client.count(&table, at, key, None, ReadFrom::Leader).await?;
                same &= rows == u64::from(*has_row);
            }
            if !same {
                wrong.push(format!("{db}/{name} is {:?}", table.schema()));
            }
        }
    }
    Ok(wrong)
}

/// Waits until each writer has had [`ROWS_PER_STEP`] more rows acknowledged.
async fn await_rows(progress: &mut [watch::Receiver<usize>]) -> Result<()> {
    let targets: Vec<usize> =
        progress.iter().map(|acked| *acked.borrow() + ROWS_PER_STEP).collect();
    for (acked, target) in progress.iter_mut().zip(targets) {
        let reached = tokio::time::timeout(WHOLE, acked.wait_for(|rows| *rows >= target)).await;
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
) -> Result<(String, Written)> {
    let (name, mut rows) = (format!("writer{writer}"), Written::new());
    while !stop.load(Ordering::Relaxed) {
        let (n, sent) = (rows.len() as u64, wall_ms());
        table.put(&Reading { writer: name.clone(), at: sent, n }).await?;
        rows.insert(n, (sent, wall_ms()));
        acked.send_replace(rows.len());
        if let Some(interval) = interval {
            tokio::time::sleep(interval).await;
        }
    }
    Ok((name, rows))
}

/// Restores into a new cluster, in which a tablet is killed meanwhile. Returns what is wrong.
async fn restored(
    place: &Location,
    moment: u64,
    written: &BTreeMap<String, Written>,
    moments: &Moments,
) -> Result<Vec<String>> {
    let mut cluster =
        Cluster::start(&Setup { tablets: 4, ..Setup::default() }.with_generous_timeouts()).await?;
    let at = moment.to_string();
    let args = ["restore", "--from", &place.url, "--schedule", "--at", &at];
    let mut cut_off = command(cluster.nameservers(), place, &args)?;
    let mut cut_off = cut_off.stdout(Stdio::null()).stderr(Stdio::null()).spawn()?;
    tokio::time::sleep(Duration::from_millis(40)).await;
    cut_off.kill().await?;
    let client = cluster.client().await?;
    let tables = client.admin().show_table("", "", true).await?.tables;
    let mut wrong = Vec::new();
    if tables.is_empty() {
        let tablet = cluster.of(Role::Tablet)[1];
        let restore = command(cluster.nameservers(), place, &args)?.output();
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
    await_whole(&client, WHOLE).await?;
    let schedule = client.admin().conf_get("backup_schedule").await?.rows;
    if schedule.first().is_none_or(|row| !row.value.contains(r#""every_s":86400"#)) {
        wrong.push(format!("the schedule is {schedule:?}"));
    }
    if !client.databases().await?.iter().any(|name| name == EMPTY) {
        wrong.push("the empty database is missing".into());
    }
    wrong.extend(restored_changes(&cluster, &client, place, moments).await?);
    let args = ["backup", "verify", "--restore", "--from", &place.url];
    succeed(cluster.nameservers(), place, &args).await?;
    let table = client.table(DB, TABLE).await?;
    for (writer, rows) in written {
        let found: Vec<Reading> = table.scan(writer).await?;
        let numbers: BTreeSet<u64> = found.iter().map(|row| row.n).collect();
        let before = rows.iter().filter(|(_, (_, acked))| acked + CLOCKS < moment);
        let lost = before.clone().filter(|(n, _)| !numbers.contains(n)).count();
        let later = rows.iter().filter(|(_, (sent, _))| *sent > moment + CLOCKS);
        let more = later.filter(|(n, _)| numbers.contains(n)).count();
        let changed = found.iter().filter(|row| rows.get(&row.n).is_none_or(|w| w.0 != row.at));
        let (changed, twice) = (changed.count(), found.len() - numbers.len());
        if lost + more + changed + twice > 0 || before.count() == 0 {
            wrong.push(format!(
                "{writer}: {lost} lost, {more} too new, {changed} changed, {twice} twice, {} there",
                found.len()
            ));
        }
    }
    wrong.extend(cluster.panics());
    Ok(wrong)
}
