//! Adds two indexes to a table under load. During the backfill of the first, a partition leader and the leading
//! nameserver are killed. The second index takes its timestamps from the requests, and one tablet learns of it only
//! after receiving log entries that use it. Rows are then deleted through each index, including by a client that opened
//! the table before the indexes were added.
//!
//! Pass: an index returns every acknowledged row exactly once, both as soon as it is readable and at the end. Writers
//! that opened the table earlier see no errors, deleted rows are in no index, and all replicas have the same rows. One
//! row in eight has the same key and timestamp as an earlier row, and such pairs must keep their insertion order.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, ensure};
use stela_client::{Client, Deletion, Range, ReadFrom, Row, TableHandle};
use stela_proto::nameserver as pb;
use stela_proto::nameserver::alter_table_request::Change;
use stela_proto::tablet as tablet_pb;
use stela_types::row::Value;
use stela_types::schema::{Column, ColumnType, Index, Table};

use crate::cluster::{Cluster, Role, Setup};
use crate::drills::{Outcome, Plan};
use crate::net::{Flow, Party, between};
use crate::workload::{DB, await_whole, fill};

const NAME: &str = "indexed";
/// The number of rows written before any index is added.
const BEFORE: u64 = 40_000;
const CARDS: u64 = 500;
const SHOPS: u64 = 97;
const WRITERS: u64 = 4;
/// The base of the request timestamps, chosen so that they differ from the values of the timestamp column.
const REQUESTED: u64 = 1 << 40;
/// The total number of rows that the writers put before the first index is added.
const WARM: u64 = 50;
/// The maximum time for backfilling an added index.
const FILLED: Duration = Duration::from_secs(90);
const WHOLE: Duration = Duration::from_secs(60);
/// The maximum time for which a tablet is isolated from the nameservers.
const KEPT: Duration = Duration::from_secs(20);
/// The isolated tablet is reconnected, and so learns of the index, once this many entries are pending on it.
const WAIT: u64 = 20;
/// The names of the two added indexes, which are both keyed by the `shop` column.
const SHOP: &str = "shop";
const PLACE: &str = "place";

/// The numbers of the cards deleted through the card index, and of the shops deleted through the first added index.
const DELETED: [u64; 3] = [1, 2, 3];
/// The numbers of the shops deleted through the second added index.
const ALSO_DELETED: [u64; 3] = [4, 5, 6];

/// Returns the number from which row `n` derives its keys and timestamp. Every eighth row shares them with the previous
/// row.
fn same(n: u64) -> u64 {
    n - u64::from(n % 8 == 7)
}

/// Returns the column values of row `n`.
fn values(n: u64) -> [Value; 4] {
    let same = same(n);
    let text = |prefix: &str, n| Value::Varchar(format!("{prefix}{n}"));
    #[allow(clippy::cast_possible_wrap)]
    let number = |n: u64| Value::BigInt(n as i64);
    [text("card", same % CARDS), text("shop", same % SHOPS), number(1 + same), number(n)]
}

fn index(name: &str, column: &str, ts: Option<&str>) -> Index {
    Index { ts: ts.map(Into::into), ..Index::new(name, &[column]) }
}

fn definition() -> Table {
    let column = |name: &str, kind| Column { name: name.into(), kind, not_null: true };
    Table {
        db: DB.into(),
        columns: vec![
            column("card", ColumnType::Varchar),
            column("shop", ColumnType::Varchar),
            column("at", ColumnType::BigInt),
            column("number", ColumnType::BigInt),
        ],
        indexes: vec![index("card", "card", None)],
        ..Table::new(NAME, 4, 3)
    }
}

fn row(table: &TableHandle, n: u64) -> Result<Row> {
    Ok(table.row(&values(n), REQUESTED + same(n))?)
}

async fn put(client: &Client, table: &TableHandle, n: u64) -> Result<()> {
    client.put(table, vec![row(table, n)?]).await.map_err(|e| anyhow!("row {n}: {e}"))?;
    Ok(())
}

pub(crate) async fn run(_: Plan) -> Result<Outcome> {
    let mut cluster = Cluster::start(&Setup { links: true, ..Setup::default() }).await?;
    let client = cluster.client().await?;
    client.admin().create_db(DB).await?;
    client.admin().create(&definition()).await?;
    await_whole(&client, WHOLE).await?;
    let table = client.table(DB, NAME).await?;
    let idle = cluster.client().await?;
    let opened = idle.table(DB, NAME).await?;
    let rows = (0..BEFORE).map(|n| row(&table, n)).collect::<Result<Vec<_>>>()?;
    // Rows with the same key and timestamp are in the same batch, so their order is known.
    fill(&client, &table, rows.into_iter(), 64).await?;
    println!("{BEFORE} rows written");

    let stop = Arc::new(AtomicBool::new(false));
    let written = Arc::new(AtomicU64::new(0));
    let writers: Vec<_> = (0..WRITERS)
        .map(|writer| {
            let (client, table) = (client.clone(), table.clone());
            let (stop, written) = (stop.clone(), written.clone());
            tokio::spawn(async move { write(&client, &table, writer, &stop, &written).await })
        })
        .collect();
    let initial_rows: Vec<u64> = (0..BEFORE).collect();
    // A separate client sees the new table definition.
    let other = cluster.client().await?;

    let started = Instant::now();
    while written.load(Ordering::Relaxed) < WARM {
        ensure!(started.elapsed() < WHOLE, "the writers make no progress");
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    add(&client, &index(SHOP, "shop", Some("at"))).await?;
    let leader = table.leader(0).context("partition 0 has no leader")?;
    let killed = cluster.find(&leader).context("no such tablet")?;
    let leading = cluster.find(&client.leader().await?).context("no such nameserver")?;
    let killed_during_backfill = !is_filled(&other, SHOP).await?;
    cluster.kill(killed)?;
    cluster.kill(leading)?;
    tokio::time::sleep(Duration::from_millis(500)).await;
    cluster.launch(killed)?;
    cluster.launch(leading)?;
    let filled = await_filled(&other, SHOP).await?;
    let concurrent_rows = written.load(Ordering::Relaxed).saturating_sub(WARM);
    let mut violations = Vec::new();
    // The index must contain the rows that were acknowledged before this read.
    check(SHOP, &found(&other, SHOP).await?, &initial_rows, &mut violations);
    println!(
        "the first index: filled after {filled:.1?}, {concurrent_rows} rows were written meanwhile, one of each kind of server killed"
    );

    // A tablet that cannot reach the nameservers keeps replicating as a follower.
    await_whole(&client, WHOLE).await?;
    let nameservers: Vec<Party> =
        cluster.of(Role::Nameserver).into_iter().map(Party::Server).collect();
    cluster.net()?.set(between(&[Party::Server(killed)], &nameservers, Flow::Hold));
    add(&client, &index(PLACE, "shop", None)).await?;
    let pending = await_late(&cluster, killed, table.tid()).await?;
    cluster.net()?.heal();
    let filled = await_filled(&other, PLACE).await?;
    check(PLACE, &found(&other, PLACE).await?, &initial_rows, &mut violations);
    println!(
        "the second index: filled after {filled:.1?}, {pending} entries waited for a tablet to learn of it"
    );

    stop.store(true, Ordering::Relaxed);
    let mut rows = initial_rows;
    for writer in writers {
        rows.extend(writer.await??);
    }
    rows.sort_unstable();
    await_whole(&client, WHOLE).await?;
    for index in [SHOP, PLACE] {
        let found = found(&other, index).await?;
        check(index, &found, &rows, &mut violations);
        let count: usize = found.values().map(Vec::len).sum();
        println!("{count} rows are found by {index}, {} were put", rows.len());
        if count != rows.len() {
            violations.push(format!("{index}: {count} rows found, but {} were put", rows.len()));
        }
    }

    for card in DELETED {
        let key = format!("card{card}");
        idle.delete(&opened, 0, key.as_bytes(), Deletion::default()).await?;
    }
    let table = other.table(DB, NAME).await?;
    for (index, shops) in [(SHOP, DELETED), (PLACE, ALSO_DELETED)] {
        let index = u32::try_from(table.schema().index(index).context("no such index")?)?;
        for shop in shops {
            let key = format!("shop{shop}");
            other.delete(&table, index, key.as_bytes(), Deletion::default()).await?;
        }
    }
    let is_deleted = |n: &u64| {
        let same = same(*n);
        let (card, shop) = (same % CARDS, same % SHOPS);
        DELETED.contains(&card) || DELETED.contains(&shop) || ALSO_DELETED.contains(&shop)
    };
    let remaining: BTreeSet<u64> = rows.iter().filter(|n| !is_deleted(n)).copied().collect();
    await_whole(&client, WHOLE).await?;
    for tablet in cluster.of(Role::Tablet) {
        let held = held(&cluster, tablet, &table).await?;
        for (index, held) in table.schema().indexes.iter().zip(held) {
            let what = format!("{} of {}", index.name, cluster.servers[tablet].endpoint);
            let all: BTreeSet<u64> = held.iter().copied().collect();
            let (missing, undeleted) =
                (remaining.difference(&all).count(), all.difference(&remaining).count());
            let duplicated = held.len() - all.len();
            if (missing, undeleted, duplicated) != (0, 0, 0) {
                violations.push(format!(
                    "{what}: {missing} rows are missing, {undeleted} deleted rows are still present, {duplicated} are duplicated"
                ));
            }
        }
    }
    println!("{} rows were deleted", rows.len() - remaining.len());
    violations.extend(cluster.panics());
    for violation in &violations {
        println!("  {violation}");
    }
    if !violations.is_empty() {
        return Ok(Outcome::Fail);
    }
    Ok(if killed_during_backfill && concurrent_rows >= WRITERS && pending >= WAIT {
        Outcome::Pass
    } else {
        Outcome::Unknown
    })
}

/// Puts rows until `stop` is set, and returns their numbers.
async fn write(
    client: &Client,
    table: &TableHandle,
    writer: u64,
    stop: &AtomicBool,
    written: &AtomicU64,
) -> Result<Vec<u64>> {
    let mut rows = Vec::new();
    for chunk in 0.. {
        if stop.load(Ordering::Relaxed) {
            break;
        }
        let first = BEFORE + (chunk * WRITERS + writer) * 8;
        for n in first..first + 8 {
            put(client, table, n).await?;
            rows.push(n);
            written.fetch_add(1, Ordering::Relaxed);
        }
    }
    Ok(rows)
}

async fn add(client: &Client, index: &Index) -> Result<()> {
    let name = pb::TableName { db: DB.into(), name: NAME.into(), ..Default::default() };
    client.admin().alter_table(name, Change::AddIndex(index.into())).await?;
    Ok(())
}

async fn is_filled(client: &Client, index: &str) -> Result<bool> {
    let table = client.table(DB, NAME).await?;
    Ok(table.schema().index(index).is_some() && table.schema().filling().is_none())
}

async fn await_filled(client: &Client, index: &str) -> Result<Duration> {
    let started = Instant::now();
    while !is_filled(client, index).await? {
        ensure!(started.elapsed() < FILLED, "{index} is not filled after {FILLED:?}");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    Ok(started.elapsed())
}

/// Waits until a tablet has [`WAIT`] entries that it cannot apply yet in one partition, or until [`KEPT`] has elapsed.
/// Returns the largest such backlog seen.
async fn await_late(cluster: &Cluster, tablet: usize, tid: u32) -> Result<u64> {
    let started = Instant::now();
    let mut max_pending = 0;
    while max_pending < WAIT && started.elapsed() < KEPT {
        let all = tablet_pb::GetTableStatusRequest { tid: Some(tid), pid: None };
        let reply = cluster.tablet_at(tablet, 0)?.get_table_status(all).await?.into_inner();
        let waiting = reply.rows.iter().map(|r| r.offset.saturating_sub(r.commit));
        max_pending = max_pending.max(waiting.max().unwrap_or_default());
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    Ok(max_pending)
}

fn number(table: &TableHandle, value: &[u8]) -> Result<u64> {
    match table.decode(value)?.pop() {
        Some(Value::BigInt(n)) => Ok(n.unsigned_abs()),
        other => Err(anyhow!("expected a row number, got {other:?}")),
    }
}

/// Scans an index, and returns the row numbers of each shop in scan order.
async fn found(client: &Client, index: &str) -> Result<BTreeMap<u64, Vec<u64>>> {
    let table = client.table(DB, NAME).await?;
    let index = table.schema().index(index).context("the index does not exist")?;
    let index = u32::try_from(index)?;
    let mut found = BTreeMap::new();
    for shop in 0..SHOPS {
        let key = format!("shop{shop}");
        let range = Range::default();
        let all = client.scan(&table, index, key.as_bytes(), range, ReadFrom::Leader).await?;
        ensure!(all.finished, "{key} has more rows than fit into one reply");
        let numbers = all.rows.iter().map(|(_, value)| number(&table, value));
        found.insert(shop, numbers.collect::<Result<_>>()?);
    }
    Ok(found)
}

/// Returns the row numbers stored on one tablet, for each index.
async fn held(cluster: &Cluster, tablet: usize, table: &TableHandle) -> Result<Vec<Vec<u64>>> {
    let mut tablet = cluster.tablet_at(tablet, 0)?;
    let mut held = Vec::new();
    for (index, (prefix, keys)) in (0..).zip([("card", CARDS), ("shop", SHOPS), ("shop", SHOPS)]) {
        let mut numbers = Vec::new();
        for key in (0..keys).map(|key| format!("{prefix}{key}")) {
            let pid = table.partition_of(key.as_bytes());
            let request = tablet_pb::ScanRequest {
                target: Some(tablet_pb::Target { tid: table.tid(), pid, epoch: 0 }),
                key: key.clone().into(),
                index,
                from: tablet_pb::ReadFrom::Any.into(),
                ..Default::default()
            };
            let reply = tablet.scan(request).await?.into_inner();
            stela_types::wire::outcome(reply.status.as_ref())?;
            ensure!(reply.finished, "{key} has more rows than fit into one reply");
            for row in &reply.rows {
                numbers.push(number(table, &row.value)?);
            }
        }
        held.push(numbers);
    }
    Ok(held)
}

/// Checks that `found` contains all of `rows`, and that the later insert comes first among rows with the same key and
/// timestamp.
fn check(index: &str, found: &BTreeMap<u64, Vec<u64>>, rows: &[u64], violations: &mut Vec<String>) {
    let positions: BTreeMap<u64, usize> = found
        .values()
        .flat_map(|numbers| numbers.iter().enumerate().map(|(at, n)| (*n, at)))
        .collect();
    let missing = rows.iter().filter(|n| !positions.contains_key(n)).count();
    // The two rows of a pair with the same key and timestamp were put consecutively.
    let pairs = rows.iter().filter(|n| *n % 8 == 7 && **n < BEFORE);
    let swapped = pairs.filter(|n| positions.get(n) > positions.get(&(*n - 1))).count();
    if (missing, swapped) != (0, 0) {
        violations.push(format!(
            "{index}: {missing} rows are not found, {swapped} pairs are in the wrong order"
        ));
    }
}
