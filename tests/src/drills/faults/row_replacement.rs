//! Several clients concurrently overwrite sensor readings in a table that keeps one row per sensor and timestamp. A
//! correction may move a reading to another city, which changes its key in a secondary index. Meanwhile a leader is
//! killed, another tablet loses its disk, and two indexes are added. Finally the table is backed up and restored under
//! another name.
//!
//! The drill also cancels writes at random points, and then overwrites the row of every sensor and timestamp.
//!
//! Pass: every sensor has exactly one row for each acknowledged timestamp. All indexes, all replicas and the restored
//! table contain the same rows. Retrying a request with the same request id does not undo a later correction.

use std::collections::{BTreeMap, BTreeSet};
use std::future::IntoFuture as _;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow, ensure};
use rand::RngExt as _;
use serde::{Deserialize, Serialize};
use stela_client::ColumnType::{BigInt, Timestamp, Varchar};
use stela_client::{Client, Code, NewTable, Range, Replace, TableHandle, Value, WriteError};
use stela_proto::nameserver::TableName;
use stela_proto::nameserver::alter_table_request::Change;
use stela_types::schema::Index;
use tokio::process::Command;

use crate::cluster::{Cluster, Role, Setup, stela};
use crate::drills::{Outcome, Plan};
use crate::truthfulness::observe;
use crate::workload::{DB, await_applied, await_fully_replicated};

const TABLE: &str = "corrected";
const WRITERS: usize = 8;
const SENSORS: u64 = 12;
const TIMESTAMPS: u64 = 6;
/// The first timestamp, in milliseconds since the Unix epoch.
const FIRST_TIMESTAMP_MS: u64 = 1_800_000_000_000;
/// The number of distinct cities, and of distinct sites.
const LOCATIONS: u64 = 5;
/// The number of rows written before and after each step.
const WRITES_BETWEEN_STEPS: u64 = 100;
/// How long a cancelled write may still be in flight. The client cannot observe when it completes.
const IN_FLIGHT_GRACE_PERIOD: Duration = Duration::from_secs(3);
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
struct Reading {
    sensor: String,
    city: String,
    site: String,
    at: u64,
    n: u64,
}

impl Reading {
    fn random(n: u64) -> Self {
        let mut random = rand::rng();
        Self {
            sensor: format!("sensor{}", random.random_range(0..SENSORS)),
            city: format!("city{}", random.random_range(0..LOCATIONS)),
            site: format!("site{}", random.random_range(0..LOCATIONS)),
            at: FIRST_TIMESTAMP_MS + random.random_range(0..TIMESTAMPS),
            n,
        }
    }

    fn row_id(&self) -> (String, u64) {
        (self.sensor.clone(), self.at)
    }
}

pub(crate) async fn run(_: Plan) -> Result<Outcome> {
    let home = tempfile::tempdir()?;
    let mut cluster = Cluster::start(&Setup::default()).await?;
    let client = cluster.client().await?;
    client.create_db(DB).await?;
    create(&client).await?;
    await_fully_replicated(&client, WAIT_TIMEOUT).await?;

    let stop = Arc::new(AtomicBool::new(false));
    let next = Arc::new(AtomicU64::new(1));
    let mut writers = tokio::task::JoinSet::new();
    for _ in 0..WRITERS {
        let table = cluster.client().await?.table(DB, TABLE).await?;
        writers.spawn(write_readings(table, stop.clone(), next.clone()));
    }

    await_write_progress(&next).await?;
    let longest_backfill = add_index(&client, "by_city", "city").await?;
    await_write_progress(&next).await?;
    let table = client.table(DB, TABLE).await?;
    let leader = table.leader(0).and_then(|leader| cluster.find(&leader));
    let killed = leader.ok_or_else(|| anyhow!("partition 0 has no leader"))?;
    cluster.kill(killed)?;
    await_write_progress(&next).await?;
    cluster.launch(killed)?;
    await_fully_replicated(&client, WAIT_TIMEOUT).await?;

    let longest_backfill = longest_backfill.max(add_index(&client, "by_site", "site").await?);

    wipe_other_tablet(&mut cluster, killed)?;
    await_fully_replicated(&client, WAIT_TIMEOUT).await?;
    await_write_progress(&next).await?;

    stop.store(true, Ordering::Relaxed);
    let mut written = BTreeMap::<(String, u64), BTreeSet<u64>>::new();
    let mut count = 0;
    while let Some(writer) = writers.join_next().await {
        for reading in writer?? {
            written.entry(reading.row_id()).or_default().insert(reading.n);
            count += 1;
        }
    }
    println!(
        "{count} readings of {} places, indexes were filled after at most {longest_backfill:.1?}",
        written.len()
    );

    let table = client.table(DB, TABLE).await?;
    let mut violations = find_mismatches(&cluster, &client, &table, &written).await?;
    overwrite_cancelled_writes(&cluster, &table, &next, &mut written).await?;
    violations.extend(find_mismatches(&cluster, &client, &table, &written).await?);
    violations.extend(check_retries_and_conditional_puts(&table).await?);
    violations.extend(check_restore(&cluster, &client, &table, home.path()).await?);

    violations.extend(cluster.panics());
    for violation in violations.iter().take(20) {
        println!("  {violation}");
    }
    Ok(match violations.is_empty() {
        false => Outcome::Fail,
        true if count < 300 => Outcome::Unknown,
        true => Outcome::Pass,
    })
}

/// Cancels writes, and then overwrites every row in `written`, which must replace whatever they have left behind.
async fn overwrite_cancelled_writes(
    cluster: &Cluster,
    table: &TableHandle,
    next: &AtomicU64,
    written: &mut BTreeMap<(String, u64), BTreeSet<u64>>,
) -> Result<()> {
    let cancelled = cancel_writes(cluster, next).await?;
    println!("{cancelled} writes were given up, and followed by others");

    for (row_id, numbers) in written {
        let n = next.fetch_add(1, Ordering::Relaxed);
        let reading = Reading { sensor: row_id.0.clone(), at: row_id.1, ..Reading::random(n) };
        table.put(&reading).await?;
        *numbers = BTreeSet::from([n]);
    }
    Ok(())
}

/// Restarts a tablet other than `killed` with an empty disk.
fn wipe_other_tablet(cluster: &mut Cluster, killed: usize) -> Result<()> {
    let tablets = cluster.servers_with_role(Role::Tablet);
    let wiped = tablets.into_iter().find(|tablet| *tablet != killed).unwrap_or(killed);
    cluster.kill(wiped)?;
    cluster.wipe(wiped)?;
    cluster.launch(wiped)
}

/// Backs the table up into `dir`, restores it under another name, and returns the differences between the two.
async fn check_restore(
    cluster: &Cluster,
    client: &Client,
    table: &TableHandle,
    dir: &Path,
) -> Result<Vec<String>> {
    let rows = scan_index(client, table, "by_sensor", None).await?;
    let to = dir.to_string_lossy().into_owned();
    run_stela(cluster, &["backup", "create", "--to", &to]).await?;

    let source = format!("{DB}/{TABLE}");
    let name = format!("{TABLE}_before");
    run_stela(cluster, &["restore", "--from", &to, "--table", &source, "--as", &name]).await?;
    let restored = client.table(DB, &name).await?;

    let mut violations = Vec::new();
    for index in ["by_sensor", "by_city", "by_site"] {
        let restored_rows = scan_index(client, &restored, index, None).await?;
        violations.extend(compare(
            &format!("{index} of the restored table"),
            &rows,
            &restored_rows,
        ));
    }
    Ok(violations)
}

/// Waits until the writers have started [`WRITES_BETWEEN_STEPS`] more writes. Each write takes one number from `next`.
async fn await_write_progress(next: &AtomicU64) -> Result<()> {
    let started = Instant::now();
    let target = next.load(Ordering::Relaxed) + WRITES_BETWEEN_STEPS;
    while next.load(Ordering::Relaxed) < target {
        ensure!(started.elapsed() < WAIT_TIMEOUT, "the writers are not making progress");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    Ok(())
}

/// Adds an index, and returns how long its backfill took.
async fn add_index(client: &Client, name: &str, column: &str) -> Result<Duration> {
    let table = TableName { db: DB.into(), name: TABLE.into(), tid: 0 };
    let index = Index { ts: Some("at".into()), ..Index::new(name, &[column]) };
    client.admin().alter_table(table, Change::AddIndex((&index).into())).await?;

    let started = Instant::now();
    while client.table(DB, TABLE).await?.schema().filling().is_some() {
        ensure!(
            started.elapsed() < WAIT_TIMEOUT,
            "the backfill of index {name} has not finished after {WAIT_TIMEOUT:?}"
        );
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    Ok(started.elapsed())
}

/// Checks the stored rows against `written`, and compares them across all indexes and replicas. Returns the mismatches.
async fn find_mismatches(
    cluster: &Cluster,
    client: &Client,
    table: &TableHandle,
    written: &BTreeMap<(String, u64), BTreeSet<u64>>,
) -> Result<Vec<String>> {
    await_fully_replicated(client, WAIT_TIMEOUT).await?;
    let mut mismatches = Vec::new();
    let rows = scan_index(client, table, "by_sensor", None).await?;
    for (row_id, rows) in &rows {
        let acknowledged = written.get(row_id);
        if rows.len() != 1
            || !acknowledged.is_some_and(|acknowledged| acknowledged.contains(&rows[0].n))
        {
            mismatches.push(format!("{row_id:?} has {rows:?}"));
        }
    }

    if rows.len() != written.len() {
        mismatches.push(format!(
            "{} pairs of sensor and timestamp have rows, but {} were written",
            rows.len(),
            written.len()
        ));
    }

    // Every index of every replica must agree with the first index on the leader.
    let tablets = cluster.servers_with_role(Role::Tablet).into_iter();
    let endpoints = tablets.map(|tablet| Some(cluster.servers[tablet].endpoint.clone()));
    for endpoint in [None].into_iter().chain(endpoints) {
        if let Some(endpoint) = &endpoint {
            // The table has one partition, so any key selects it.
            await_applied(client, table, b"sensor0", endpoint).await?;
        }
        for index in ["by_sensor", "by_city", "by_site"] {
            let actual = scan_index(client, table, index, endpoint.as_deref()).await?;
            mismatches.extend(compare(&format!("{index} of {endpoint:?}"), &rows, &actual));
        }
    }
    Ok(mismatches)
}

/// Starts writes with random short timeouts, so that they are cancelled at arbitrary steps. Returns the number of
/// cancelled writes.
async fn cancel_writes(cluster: &Cluster, next: &AtomicU64) -> Result<usize> {
    let table = cluster.client().await?.table(DB, TABLE).await?;
    let mut cancelled = 0;
    for _ in 0..150 {
        let reading = Reading::random(next.fetch_add(1, Ordering::Relaxed));
        let time_limit = Duration::from_micros(rand::rng().random_range(0..120_000));
        cancelled += usize::from(
            tokio::time::timeout(time_limit, table.put(&reading).into_future()).await.is_err(),
        );
    }
    // Let the writes that are still in flight complete.
    tokio::time::sleep(IN_FLIGHT_GRACE_PERIOD).await;
    Ok(cancelled)
}

/// Creates the table, retrying until the format level of the cluster is high enough.
async fn create(client: &Client) -> Result<()> {
    let started = Instant::now();
    loop {
        let table = NewTable::new(TABLE)
            .in_db(DB)
            .column("sensor", Varchar)
            .column("city", Varchar)
            .column("site", Varchar)
            .column("at", Timestamp)
            .column("n", BigInt)
            .index("by_sensor", &["sensor"], Some("at"))
            .partitions(1)
            .replace(Replace::Time);
        match client.create_table(table).await {
            Err(e) if e.code == Code::LevelTooLow && started.elapsed() < WAIT_TIMEOUT => {
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
            done => return Ok(done?),
        }
    }
}

/// Writes readings until `stop` is set, and returns them. A write whose outcome is unknown is retried.
async fn write_readings(
    table: Arc<TableHandle>,
    stop: Arc<AtomicBool>,
    next: Arc<AtomicU64>,
) -> Result<Vec<Reading>> {
    let mut written = Vec::new();
    while !stop.load(Ordering::Relaxed) {
        let batch_size = rand::rng().random_range(1..4);
        let readings: Vec<Reading> = (0..batch_size)
            .map(|_| Reading::random(next.fetch_add(1, Ordering::Relaxed)))
            .collect();
        loop {
            match observe(&table, None, table.put_all(&readings)).await {
                Ok(_) => break,
                Err(WriteError::Unknown(error)) => {
                    println!("retrying a write with unknown outcome: {error}")
                }
                Err(e) => return Err(e.into()),
            }
        }
        written.extend(readings);
    }
    Ok(written)
}

/// Scans an index and groups its rows by sensor and timestamp. Reads from the tablet at `endpoint` if one is given, and
/// otherwise from the leader.
async fn scan_index(
    client: &Client,
    table: &TableHandle,
    index: &str,
    endpoint: Option<&str>,
) -> Result<BTreeMap<(String, u64), Vec<Reading>>> {
    let index_id = table.schema().index(index).ok_or_else(|| anyhow!("no index {index}"))?;
    let index_id = u32::try_from(index_id)?;
    let (prefix, keys) = match index {
        "by_sensor" => ("sensor", SENSORS),
        "by_city" => ("city", LOCATIONS),
        _ => ("site", LOCATIONS),
    };

    let mut readings: BTreeMap<_, Vec<Reading>> = BTreeMap::new();
    for key in (0..keys).map(|key| format!("{prefix}{key}")) {
        let key = key.as_bytes();
        let range = Range::default();
        let scanned = match endpoint {
            Some(endpoint) => client.scan_at(endpoint, table, index_id, key, range).await?,
            None => {
                client.scan(table, index_id, key, range, stela_client::ReadFrom::Leader).await?
            }
        };
        ensure!(scanned.finished, "the rows of a key do not fit into one response");
        for (_, value) in scanned.rows {
            let reading = decode_reading(&table.decode(&value)?)?;
            readings.entry(reading.row_id()).or_default().push(reading);
        }
    }
    Ok(readings)
}

fn decode_reading(values: &[Value]) -> Result<Reading> {
    match values {
        [
            Value::Varchar(sensor),
            Value::Varchar(city),
            Value::Varchar(site),
            Value::Timestamp(at),
            Value::BigInt(n),
        ] => Ok(Reading {
            sensor: sensor.clone(),
            city: city.clone(),
            site: site.clone(),
            at: at.unsigned_abs(),
            n: n.unsigned_abs(),
        }),
        other => Err(anyhow!("not a reading: {other:?}")),
    }
}

fn compare(
    subject: &str,
    expected: &BTreeMap<(String, u64), Vec<Reading>>,
    actual: &BTreeMap<(String, u64), Vec<Reading>>,
) -> Vec<String> {
    let row_ids: BTreeSet<_> = expected.keys().chain(actual.keys()).collect();
    let differ = row_ids.into_iter().filter(|row_id| expected.get(row_id) != actual.get(row_id));
    differ
        .map(|row_id| {
            format!(
                "{subject}: {row_id:?} is {:?}, not {:?}",
                actual.get(row_id),
                expected.get(row_id)
            )
        })
        .collect()
}

/// Retries a request with the same id after its row was corrected, and then exercises conditional puts. Returns the
/// violations.
async fn check_retries_and_conditional_puts(table: &TableHandle) -> Result<Vec<String>> {
    let reading = |city: &str, n| Reading {
        sensor: "sensor0".into(),
        city: city.into(),
        site: "site0".into(),
        at: FIRST_TIMESTAMP_MS + TIMESTAMPS,
        n,
    };
    let first = reading("city0", 1);
    let second = reading("city1", 2);
    let third = reading("city2", 3);

    table.put(&first).once("a file").await?;
    table.put(&second).await?;
    table.put(&first).once("a file").await?;
    let mut violations = Vec::new();
    let newest: Option<Reading> = table.get("sensor0").await?;
    if newest.as_ref() != Some(&second) {
        violations
            .push(format!("a retried request undid a correction: the newest row is {newest:?}"));
    }

    if table.put_if_newest(Some(&first), &third).await?
        || !table.put_if_newest(Some(&second), &third).await?
        || !table.put(&third).if_absent().await?.existed
    {
        violations.push("a conditional put had an unexpected outcome".into());
    }

    // The row must have left the secondary index under its two earlier cities.
    for (city, count) in [("city0", 0), ("city1", 0), ("city2", 1)] {
        let timestamp = FIRST_TIMESTAMP_MS + TIMESTAMPS;
        let rows = table.count(city).index("by_city").start(timestamp).until(timestamp).await?;
        if rows != count {
            violations.push(format!("{city} has {rows} rows of that time, not {count}"));
        }
    }
    Ok(violations)
}

async fn run_stela(cluster: &Cluster, args: &[&str]) -> Result<()> {
    let mut command = Command::from(stela()?);
    command.args(args).args(["--nameservers", cluster.nameservers()]).kill_on_drop(true);
    let output = command.output().await?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{args:?}: {stderr}");
    Ok(())
}
