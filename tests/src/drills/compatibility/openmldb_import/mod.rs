//! Tables of OpenMLDB are imported from its files: first [samples], then a larger one. Its import is killed again and again,
//! and so is the tablet that leads most of the table. Some rows are equal, some have the same key and time, and some are
//! deleted.
//!
//! Pass: the cluster has the rows that stand in the files, each as often as there, and those with the same key and time in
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
use stela_openmldb::survey::{Column, Index, Kind, Table, Ttl};
use stela_stand_in::write::{Packing, Writer, table};
use tokio::process::{Child, Command};

use crate::cluster::{Cluster, Setup, stela};
use crate::drills::{Outcome, Plan};
use crate::workload::{DB, await_whole, busiest_leader};

const ROWS: usize = 40_000;
const KEYS: usize = 2_000;
const PARTITIONS: u32 = 2;
/// The import is killed so often at most. Then it gets the time that it needs.
const KILLS: usize = 4;
/// How long the import runs between two counts of its rows.
const RUN_BETWEEN_COUNTS: Duration = Duration::from_millis(20);
const WHOLE: Duration = Duration::from_secs(60);
const BEGIN: u64 = 1_700_000_000_000;

/// The numbers of the rows of each key and time, in the order of their insertion.
type Rows = BTreeMap<(String, u64), Vec<i64>>;

pub(crate) async fn run(plan: Plan) -> Result<Outcome> {
    let mut random = StdRng::seed_from_u64(plan.seed);
    let mut cluster = Cluster::start(&Setup::default()).await?;
    let (samples, wrong_samples) = samples::check(&cluster).await?;
    println!(
        "{samples} samples were imported, and {wrong_samples} give other rows than they should"
    );
    let dir = cluster.root().join("openmldb");
    let expected = write(&dir, &mut random)?;
    let count = |rows: &Rows| rows.values().map(Vec::len).sum::<usize>();
    let client = cluster.client().await?;
    let mut killed_at = Vec::new();
    loop {
        let mut import = Command::from(stela()?);
        import.args(["openmldb", "import", "--nameservers", cluster.nameservers()]).arg(&dir);
        let mut import = import.kill_on_drop(true).spawn()?;
        let before = killed_at.last().copied().unwrap_or(0);
        let enough = before + random.random_range(1..ROWS / 4);
        let status = loop {
            if let Some(status) = import.try_wait()? {
                break Some(status);
            }
            if killed_at.len() < KILLS {
                // The import is suspended while its rows are counted, or a fast one would end before it is killed.
                signal(&import, Signal::STOP)?;
                let there = stored(&client).await.map_or(0, |rows| count(&rows));
                if (enough..count(&expected)).contains(&there) {
                    killed_at.push(there);
                    import.kill().await?;
                    break None;
                }
                signal(&import, Signal::CONT)?;
            }
            tokio::time::sleep(RUN_BETWEEN_COUNTS).await;
        };
        if let Some(status) = status {
            ensure!(status.success(), "the import ended with {status}");
            break;
        }
        if killed_at.len() == KILLS / 2 {
            let (leader, _) = busiest_leader(&client, "moved").await?;
            let at = cluster.find(&leader).context("a tablet that is not ours")?;
            cluster.kill(at)?;
            cluster.launch(at)?;
        }
    }
    await_whole(&client, WHOLE).await?;
    let found = stored(&client).await?;
    println!("{} rows; the import was killed when it had stored {killed_at:?}", count(&found));
    let wrong = expected.iter().find(|(place, rows)| found.get(place) != Some(rows));
    if let Some((place, rows)) = wrong {
        println!("{place:?} should have the rows {rows:?}, and has {:?}", found.get(place));
    }
    let is_whole = wrong.is_none() && found.len() == expected.len() && wrong_samples == 0;
    println!("{} rows were expected: {}", count(&expected), if is_whole { "PASS" } else { "FAIL" });
    Ok(if !is_whole {
        Outcome::Fail
    } else if killed_at.len() >= KILLS / 2 {
        Outcome::Pass
    } else {
        Outcome::Unknown
    })
}

fn signal(import: &Child, signal: Signal) -> Result<()> {
    let pid = import.id().and_then(|id| Pid::from_raw(id.try_into().ok()?));
    Ok(kill_process(pid.context("the import has ended")?, signal)?)
}

/// Writes the files. Returns the rows that stand in them.
fn write(dir: &std::path::Path, random: &mut StdRng) -> Result<Rows> {
    let column = |name: &str, kind| Column { name: name.into(), kind, not_null: false };
    let columns = vec![column("name", Kind::Text), column("number", Kind::BigInt)];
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
            // One key has many rows with the same time.
            let is_hot = random.random_bool(0.0005);
            let key = if is_hot { 0 } else { random.random_range(1..KEYS) };
            let name = format!("{pid} {key}");
            if random.random_bool(0.001) {
                writer.delete(0, name.as_bytes())?;
                rows.retain(|(key, _), _| *key != name);
            }
            let (time, number) =
                (if is_hot { BEGIN } else { BEGIN + number as u64 }, number as i64);
            let fields = [Field::Text(Bytes::from(name.clone())), Field::BigInt(number)];
            let equal = if random.random_bool(0.01) { 2 } else { 1 };
            for _ in 0..equal {
                writer.put(time, &fields)?;
                rows.entry((name.clone(), time)).or_default().push(number);
            }
            if number == 10_000 {
                writer.snapshot(Packing::Snappy)?;
                writer.roll()?;
            }
        }
        writer.finish()?;
    }
    Ok(rows)
}

async fn stored(client: &Client) -> Result<Rows> {
    let table = client.table(DB, "moved").await?;
    let mut rows = Rows::new();
    for pid in 0..PARTITIONS {
        let mut cursor = Bytes::new();
        loop {
            let page = client.traverse(&table, pid, table.first_index(), 0, cursor).await?;
            for (_, time, value) in page.rows {
                let [Value::Varchar(name), Value::BigInt(number)] = &table.decode(&value)?[..]
                else {
                    anyhow::bail!("a row has other columns");
                };
                rows.entry((name.clone(), time)).or_default().push(*number);
            }
            match page.next {
                Some(next) => cursor = next,
                None => break,
            }
        }
    }
    // The newest comes first.
    rows.values_mut().for_each(|rows| rows.reverse());
    Ok(rows)
}
