//! Imports OpenMLDB tables from their files: first the [samples], then a larger generated table. The large import is
//! killed repeatedly, and the tablet that leads most of the table's partitions is killed once. The data includes
//! identical rows, rows with the same key and timestamp, and deletes.
//!
//! Pass: the cluster contains each row exactly as often as the files do, and rows with the same key and timestamp keep
//! their order.

mod samples;

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use rustix::process::{Pid, Signal, kill_process};
use stela_client::{Client, Value};
use stela_openmldb::rows::Value as Field;
use stela_openmldb::survey::{Column, DataType, Index, Table, Ttl};
use stela_stand_in::write::{SnapshotCompression, Writer, table};
use tokio::process::{Child, Command};

use crate::cluster::{Cluster, Setup, stela};
use crate::drills::{Outcome, Plan};
use crate::workload::{DB, await_fully_replicated, busiest_leader};

const ROWS: usize = 40_000;
const KEYS: usize = 2_000;
const PARTITIONS: u32 = 2;
/// The maximum number of times that the import is killed. It then runs to completion.
const MAX_KILLS: usize = 4;
/// How long the import runs between two counts of its rows.
const COUNT_INTERVAL: Duration = Duration::from_millis(20);
const REPLICATION_TIMEOUT: Duration = Duration::from_secs(60);
const BASE_TIMESTAMP_MS: u64 = 1_700_000_000_000;

/// The row numbers for each key and timestamp, in insertion order.
type Rows = BTreeMap<(String, u64), Vec<i64>>;

pub(crate) async fn run(plan: Plan) -> Result<Outcome> {
    let mut random = StdRng::seed_from_u64(plan.seed);
    let mut cluster = Cluster::start(&Setup::default()).await?;
    let (samples, failed_samples) = samples::check(&cluster).await?;
    println!("{samples} samples were imported, and {failed_samples} have unexpected rows");

    let dir = cluster.root().join("openmldb");
    let expected = write_source_files(&dir, &mut random)?;
    let client = cluster.client().await?;
    let killed_at = import_with_kills(&mut cluster, &client, &dir, &expected, &mut random).await?;
    await_fully_replicated(&client, REPLICATION_TIMEOUT).await?;

    let stored = read_stored_rows(&client).await?;
    println!("{} rows; the import was killed when it had stored {killed_at:?}", count(&stored));
    let mismatch =
        expected.iter().find(|(key_and_time, rows)| stored.get(key_and_time) != Some(rows));
    if let Some((key_and_time, rows)) = mismatch {
        println!(
            "{key_and_time:?} should have the rows {rows:?}, and has {:?}",
            stored.get(key_and_time)
        );
    }

    let is_complete = mismatch.is_none() && stored.len() == expected.len() && failed_samples == 0;
    println!(
        "{} rows were expected: {}",
        count(&expected),
        if is_complete { "PASS" } else { "FAIL" }
    );
    Ok(if !is_complete {
        Outcome::Fail
    } else if killed_at.len() >= MAX_KILLS / 2 {
        Outcome::Pass
    } else {
        Outcome::Unknown
    })
}

fn count(rows: &Rows) -> usize {
    rows.values().map(Vec::len).sum()
}

/// Restarts the import until it completes. Returns the number of stored rows at each of its kills.
async fn import_with_kills(
    cluster: &mut Cluster,
    client: &Client,
    dir: &std::path::Path,
    expected: &Rows,
    random: &mut StdRng,
) -> Result<Vec<usize>> {
    let mut killed_at = Vec::new();
    loop {
        let mut import = Command::from(stela()?);
        import.args(["openmldb", "import", "--nameservers", cluster.nameservers()]).arg(dir);
        let mut import = import.kill_on_drop(true).spawn()?;

        let before = killed_at.last().copied().unwrap_or(0);
        let kill_threshold = before + random.random_range(1..ROWS / 4);
        let status = loop {
            if let Some(status) = import.try_wait()? {
                break Some(status);
            }
            if killed_at.len() < MAX_KILLS {
                // Suspend the import while its rows are counted. Otherwise a fast import could finish before it is
                // killed.
                signal(&import, Signal::STOP)?;
                let imported = read_stored_rows(client).await.map_or(0, |rows| count(&rows));
                if (kill_threshold..count(expected)).contains(&imported) {
                    killed_at.push(imported);
                    import.kill().await?;
                    break None;
                }
                signal(&import, Signal::CONT)?;
            }
            tokio::time::sleep(COUNT_INTERVAL).await;
        };
        if let Some(status) = status {
            ensure!(status.success(), "the import exited with {status}");
            return Ok(killed_at);
        }

        if killed_at.len() == MAX_KILLS / 2 {
            let (leader, _) = busiest_leader(client, "moved").await?;
            let tablet = cluster.find(&leader).context("unknown tablet")?;
            cluster.kill(tablet)?;
            cluster.launch(tablet)?;
        }
    }
}

fn signal(import: &Child, signal: Signal) -> Result<()> {
    let pid = import.id().and_then(|id| Pid::from_raw(id.try_into().ok()?));
    Ok(kill_process(pid.context("the import has exited")?, signal)?)
}

/// Writes the OpenMLDB files, and returns the rows that an import must produce.
fn write_source_files(dir: &std::path::Path, random: &mut StdRng) -> Result<Rows> {
    let column = |name: &str, kind| Column { name: name.into(), kind, not_null: false };
    let columns = vec![column("name", DataType::Text), column("number", DataType::BigInt)];
    let index = |name: &str, column: &str| Index {
        name: name.into(),
        columns: vec![column.into()],
        time: None,
        ttl: Ttl::default(),
        dropped: false,
    };
    let indexes = vec![index("by_name", "name"), index("by_number", "number")];
    let table = Table { db: DB.into(), ..table(7, "moved", columns, indexes, PARTITIONS) };

    let mut rows = Rows::new();
    for pid in 0..PARTITIONS {
        let mut writer = Writer::new(dir, &table, pid)?;
        for number in 0..ROWS {
            // One hot key has many rows with the same timestamp.
            let is_hot = random.random_bool(0.0005);
            let key = if is_hot { 0 } else { random.random_range(1..KEYS) };
            let name = format!("{pid} {key}");
            if random.random_bool(0.001) {
                writer.delete(0, name.as_bytes())?;
                rows.retain(|(key, _), _| *key != name);
            }

            let time = if is_hot { BASE_TIMESTAMP_MS } else { BASE_TIMESTAMP_MS + number as u64 };
            let number = number as i64;
            let fields = [Field::Text(Bytes::from(name.clone())), Field::BigInt(number)];
            let copies = if random.random_bool(0.01) { 2 } else { 1 };
            for _ in 0..copies {
                writer.put(time, &fields)?;
                rows.entry((name.clone(), time)).or_default().push(number);
            }

            // The import must read both a snapshot and the binlog that follows it.
            if number == 10_000 {
                writer.snapshot(SnapshotCompression::Snappy)?;
                writer.roll()?;
            }
        }
        writer.finish()?;
    }
    Ok(rows)
}

async fn read_stored_rows(client: &Client) -> Result<Rows> {
    let table = client.table(DB, "moved").await?;
    let mut rows = Rows::new();
    for pid in 0..PARTITIONS {
        let mut cursor = Bytes::new();
        loop {
            let page = client.traverse(&table, pid, table.first_index(), 0, cursor).await?;
            for (_, time, value) in page.rows {
                let [Value::Varchar(name), Value::BigInt(number)] = &table.decode(&value)?[..]
                else {
                    anyhow::bail!("a row has unexpected columns");
                };
                rows.entry((name.clone(), time)).or_default().push(*number);
            }
            match page.next {
                Some(next) => cursor = next,
                None => break,
            }
        }
    }

    // A traversal returns the newest row first.
    for rows in rows.values_mut() {
        rows.reverse();
    }
    Ok(rows)
}
