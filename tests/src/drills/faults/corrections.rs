//! Readings of sensors are corrected by several programs at a time, in a table that keeps one row for a sensor and a time.
//! A sensor may then be in another city. Meanwhile a leader is killed, another tablet loses its disk, and two more indexes
//! are added. Then the table is backed up and restored beside itself.
//!
//! Writes are also given up at any step, and followed by another one for each sensor and time.
//!
//! Pass: every sensor has one row for each time that was acknowledged, each index has the same rows as the first, and so
//! has every replica and the restored table. A request that is repeated under its id does not undo a later correction.

use std::collections::{BTreeMap, BTreeSet};
use std::future::IntoFuture as _;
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
use crate::workload::{DB, await_whole};

const TABLE: &str = "corrected";
const WRITERS: usize = 8;
const SENSORS: u64 = 12;
const TIMES: u64 = 6;
/// The first of them, ms since 1970.
const FIRST: u64 = 1_800_000_000_000;
const PLACES: u64 = 5;
/// How many rows are written before and after each step.
const WRITES_BETWEEN_STEPS: u64 = 100;
/// How long a write that was given up may still be under way. Nothing tells when it has ended.
const UNDER_WAY: Duration = Duration::from_secs(3);
const WHOLE: Duration = Duration::from_secs(60);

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
            city: format!("city{}", random.random_range(0..PLACES)),
            site: format!("site{}", random.random_range(0..PLACES)),
            at: FIRST + random.random_range(0..TIMES),
            n,
        }
    }

    fn place(&self) -> (String, u64) {
        (self.sensor.clone(), self.at)
    }
}

pub(crate) async fn run(_: Plan) -> Result<Outcome> {
    let home = tempfile::tempdir()?;
    let mut cluster = Cluster::start(&Setup::default()).await?;
    let client = cluster.client().await?;
    client.create_db(DB).await?;
    create(&client).await?;
    await_whole(&client, WHOLE).await?;
    let (stop, next) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicU64::new(1)));
    let mut writers = tokio::task::JoinSet::new();
    for _ in 0..WRITERS {
        let table = cluster.client().await?.table(DB, TABLE).await?;
        writers.spawn(write(table, stop.clone(), next.clone()));
    }

    writers_go_on(&next).await?;
    let filled = add(&client, "by_city", "city").await?;
    writers_go_on(&next).await?;
    let table = client.table(DB, TABLE).await?;
    let leader = table.leader(0).and_then(|leader| cluster.find(&leader));
    let killed = leader.ok_or_else(|| anyhow!("partition 0 has no leader"))?;
    cluster.kill(killed)?;
    writers_go_on(&next).await?;
    cluster.launch(killed)?;
    await_whole(&client, WHOLE).await?;

    let filled = filled.max(add(&client, "by_site", "site").await?);

    let tablets = cluster.of(Role::Tablet);
    let wiped = tablets.into_iter().find(|at| *at != killed).unwrap_or(killed);
    cluster.kill(wiped)?;
    cluster.wipe(wiped)?;
    cluster.launch(wiped)?;
    await_whole(&client, WHOLE).await?;
    writers_go_on(&next).await?;
    stop.store(true, Ordering::Relaxed);
    let (mut written, mut count) = (BTreeMap::<(String, u64), BTreeSet<u64>>::new(), 0);
    while let Some(writer) = writers.join_next().await {
        for reading in writer?? {
            written.entry(reading.place()).or_default().insert(reading.n);
            count += 1;
        }
    }
    println!(
        "{count} readings of {} places, indexes were filled after at most {filled:.1?}",
        written.len()
    );

    let table = client.table(DB, TABLE).await?;
    await_whole(&client, WHOLE).await?;
    let mut wrong = differences(&cluster, &client, &table, &written).await?;
    let ended = interrupt(&cluster, &next).await?;
    println!("{ended} writes were given up, and followed by others");
    for (place, numbers) in &mut written {
        let n = next.fetch_add(1, Ordering::Relaxed);
        let reading = Reading { sensor: place.0.clone(), at: place.1, ..Reading::random(n) };
        table.put(&reading).await?;
        *numbers = BTreeSet::from([n]);
    }
    await_whole(&client, WHOLE).await?;
    wrong.extend(differences(&cluster, &client, &table, &written).await?);
    wrong.extend(repeat(&table).await?);

    let rows = found(&client, &table, "by_sensor", None).await?;
    let to = home.path().to_string_lossy().into_owned();
    stela_runs(&cluster, &["backup", "create", "--to", &to]).await?;
    let (of, name) = (format!("{DB}/{TABLE}"), format!("{TABLE}_before"));
    stela_runs(&cluster, &["restore", "--from", &to, "--table", &of, "--as", &name]).await?;
    let restored = client.table(DB, &name).await?;
    for index in ["by_sensor", "by_city", "by_site"] {
        let there = found(&client, &restored, index, None).await?;
        wrong.extend(compare(&format!("{index} of the restored table"), &rows, &there));
    }
    wrong.extend(cluster.panics());
    wrong.iter().take(20).for_each(|wrong| println!("  {wrong}"));
    Ok(match wrong.is_empty() {
        false => Outcome::Fail,
        true if count < 300 => Outcome::Unknown,
        true => Outcome::Pass,
    })
}

/// Waits until the writers have taken further numbers from `next`, one for each write.
async fn writers_go_on(next: &AtomicU64) -> Result<()> {
    let (begun, enough) = (Instant::now(), next.load(Ordering::Relaxed) + WRITES_BETWEEN_STEPS);
    while next.load(Ordering::Relaxed) < enough {
        ensure!(begun.elapsed() < WHOLE, "the writers stand still");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    Ok(())
}

/// Adds an index. Returns after what time it has all rows.
async fn add(client: &Client, name: &str, column: &str) -> Result<Duration> {
    let table = TableName { db: DB.into(), name: TABLE.into(), tid: 0 };
    let index = Index { ts: Some("at".into()), ..Index::new(name, &[column]) };
    client.admin().alter_table(table, Change::AddIndex((&index).into())).await?;
    let begun = Instant::now();
    while client.table(DB, TABLE).await?.schema().filling().is_some() {
        ensure!(begun.elapsed() < WHOLE, "{name} is not filled after {WHOLE:?}");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    Ok(begun.elapsed())
}

/// What is wrong with the rows, if these were written.
async fn differences(
    cluster: &Cluster,
    client: &Client,
    table: &TableHandle,
    written: &BTreeMap<(String, u64), BTreeSet<u64>>,
) -> Result<Vec<String>> {
    let mut wrong = Vec::new();
    let rows = found(client, table, "by_sensor", None).await?;
    for (place, rows) in &rows {
        let known = written.get(place);
        if rows.len() != 1 || !known.is_some_and(|known| known.contains(&rows[0].n)) {
            wrong.push(format!("{place:?} has {rows:?}"));
        }
    }
    if rows.len() != written.len() {
        wrong.push(format!("{} places have rows, {} were written", rows.len(), written.len()));
    }
    let tablets = cluster.of(Role::Tablet).into_iter();
    let endpoints = tablets.map(|at| Some(cluster.servers[at].endpoint.clone()));
    for endpoint in [None].into_iter().chain(endpoints) {
        for index in ["by_sensor", "by_city", "by_site"] {
            let there = found(client, table, index, endpoint.as_deref()).await?;
            wrong.extend(compare(&format!("{index} of {endpoint:?}"), &rows, &there));
        }
    }
    Ok(wrong)
}

/// Gives up writes at any step. Returns how many.
async fn interrupt(cluster: &Cluster, next: &AtomicU64) -> Result<usize> {
    let table = cluster.client().await?.table(DB, TABLE).await?;
    let mut ended = 0;
    for _ in 0..150 {
        let reading = Reading::random(next.fetch_add(1, Ordering::Relaxed));
        let patience = Duration::from_micros(rand::rng().random_range(0..120_000));
        ended += usize::from(
            tokio::time::timeout(patience, table.put(&reading).into_future()).await.is_err(),
        );
    }
    // What is under way arrives.
    tokio::time::sleep(UNDER_WAY).await;
    Ok(ended)
}

/// Creates the table, once the format level allows it.
async fn create(client: &Client) -> Result<()> {
    let begun = Instant::now();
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
            Err(e) if e.code == Code::LevelTooLow && begun.elapsed() < WHOLE => {
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
            done => return Ok(done?),
        }
    }
}

/// Writes readings until it is stopped, and returns them. One whose outcome is unknown is put again.
async fn write(
    table: Arc<TableHandle>,
    stop: Arc<AtomicBool>,
    next: Arc<AtomicU64>,
) -> Result<Vec<Reading>> {
    let mut written = Vec::new();
    while !stop.load(Ordering::Relaxed) {
        let some = rand::rng().random_range(1..4);
        let readings: Vec<Reading> =
            (0..some).map(|_| Reading::random(next.fetch_add(1, Ordering::Relaxed))).collect();
        loop {
            match table.put_all(&readings).await {
                Ok(_) => break,
                Err(WriteError::Unknown(why)) => println!("again: {why}"),
                Err(e) => return Err(e.into()),
            }
        }
        written.extend(readings);
    }
    Ok(written)
}

/// The rows of an index by sensor and time, from the leaders or from one tablet.
async fn found(
    client: &Client,
    table: &TableHandle,
    index: &str,
    endpoint: Option<&str>,
) -> Result<BTreeMap<(String, u64), Vec<Reading>>> {
    let at = table.schema().index(index).ok_or_else(|| anyhow!("no index {index}"))?;
    let at = u32::try_from(at)?;
    let (prefix, keys) = match index {
        "by_sensor" => ("sensor", SENSORS),
        "by_city" => ("city", PLACES),
        _ => ("site", PLACES),
    };
    let mut found: BTreeMap<_, Vec<Reading>> = BTreeMap::new();
    for key in (0..keys).map(|key| format!("{prefix}{key}")) {
        let (key, range) = (key.as_bytes(), Range::default());
        let scanned = match endpoint {
            Some(endpoint) => client.scan_at(endpoint, table, at, key, range).await?,
            None => client.scan(table, at, key, range, stela_client::ReadFrom::Leader).await?,
        };
        ensure!(scanned.finished, "a key has more rows than an answer takes");
        for (_, value) in scanned.rows {
            let reading = reading(&table.decode(&value)?)?;
            found.entry(reading.place()).or_default().push(reading);
        }
    }
    Ok(found)
}

fn reading(values: &[Value]) -> Result<Reading> {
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
    what: &str,
    rows: &BTreeMap<(String, u64), Vec<Reading>>,
    there: &BTreeMap<(String, u64), Vec<Reading>>,
) -> Vec<String> {
    let places: BTreeSet<_> = rows.keys().chain(there.keys()).collect();
    let differ = places.into_iter().filter(|place| rows.get(place) != there.get(place));
    differ
        .map(|place| {
            format!("{what}: {place:?} is {:?}, not {:?}", there.get(place), rows.get(place))
        })
        .collect()
}

/// Repeats a request with an id after its row was corrected, and replaces a row that is the newest.
async fn repeat(table: &TableHandle) -> Result<Vec<String>> {
    let reading = |city: &str, n| Reading {
        sensor: "sensor0".into(),
        city: city.into(),
        site: "site0".into(),
        at: FIRST + TIMES,
        n,
    };
    let (first, second, third) = (reading("city0", 1), reading("city1", 2), reading("city2", 3));
    table.put(&first).once("a file").await?;
    table.put(&second).await?;
    table.put(&first).once("a file").await?;
    let mut wrong = Vec::new();
    let newest: Option<Reading> = table.get("sensor0").await?;
    if newest.as_ref() != Some(&second) {
        wrong.push(format!("a repeated request left {newest:?}"));
    }
    if table.put_if_newest(Some(&first), &third).await?
        || !table.put_if_newest(Some(&second), &third).await?
        || !table.put(&third).if_absent().await?.existed
    {
        wrong.push("a condition is judged wrongly".into());
    }
    for (city, count) in [("city0", 0), ("city1", 0), ("city2", 1)] {
        let at = FIRST + TIMES;
        let rows = table.count(city).index("by_city").start(at).until(at).await?;
        if rows != count {
            wrong.push(format!("{city} has {rows} rows of that time, not {count}"));
        }
    }
    Ok(wrong)
}

async fn stela_runs(cluster: &Cluster, args: &[&str]) -> Result<()> {
    let mut command = Command::from(stela()?);
    command.args(args).args(["--nameservers", cluster.nameservers()]).kill_on_drop(true);
    let output = command.output().await?;
    let said = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{args:?}: {said}");
    Ok(())
}
