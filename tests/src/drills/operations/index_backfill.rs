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
use crate::truthfulness::observe;
use crate::workload::{DB, await_fully_replicated, fill};

const TABLE_NAME: &str = "indexed";
/// The number of rows written before any index is added.
const INITIAL_ROWS: u64 = 40_000;
const CARDS: u64 = 500;
const SHOPS: u64 = 97;
const WRITERS: u64 = 4;
/// The base of the request timestamps, chosen so that they differ from the values of the timestamp column.
const REQUEST_TIME_BASE: u64 = 1 << 40;
/// The total number of rows that the writers put before the first index is added.
const WARMUP_ROWS: u64 = 50;
/// The maximum time for backfilling an added index.
const BACKFILL_TIMEOUT: Duration = Duration::from_secs(90);
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
/// The maximum time for which a tablet is isolated from the nameservers.
const MAX_ISOLATION_TIME: Duration = Duration::from_secs(20);
/// The isolated tablet is reconnected, and so learns of the index, once this many entries are pending on it.
const MIN_PENDING_ENTRIES: u64 = 20;
/// The names of the two added indexes, which are both keyed by the `shop` column.
const SHOP_INDEX: &str = "shop";
const PLACE_INDEX: &str = "place";

/// The numbers of the cards deleted through the card index, and of the shops deleted through the first added index.
const DELETED_KEYS: [u64; 3] = [1, 2, 3];
/// The numbers of the shops deleted through the second added index.
const DELETED_BY_SECOND_INDEX: [u64; 3] = [4, 5, 6];

/// Returns the number from which row `n` derives its keys and timestamp. Every eighth row shares them with the previous
/// row.
fn key_number(n: u64) -> u64 {
    n - u64::from(n % 8 == 7)
}

/// Returns the column values of row `n`.
fn values(n: u64) -> [Value; 4] {
    let source = key_number(n);
    let text = |prefix: &str, n| Value::Varchar(format!("{prefix}{n}"));
    #[allow(clippy::cast_possible_wrap)]
    let number = |n: u64| Value::BigInt(n as i64);
    [text("card", source % CARDS), text("shop", source % SHOPS), number(1 + source), number(n)]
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
        ..Table::new(TABLE_NAME, 4, 3)
    }
}

fn row(table: &TableHandle, n: u64) -> Result<Row> {
    Ok(table.row(&values(n), REQUEST_TIME_BASE + key_number(n))?)
}

async fn put(client: &Client, table: &TableHandle, n: u64) -> Result<()> {
    observe(table, None, client.put(table, vec![row(table, n)?]))
        .await
        .map_err(|e| anyhow!("row {n}: {e}"))?;
    Ok(())
}

pub(crate) async fn run(_: Plan) -> Result<Outcome> {
    let mut cluster = Cluster::start(&Setup { links: true, ..Setup::default() }).await?;
    let client = cluster.client().await?;
    client.admin().create_db(DB).await?;
    client.admin().create(&definition()).await?;
    await_fully_replicated(&client, WAIT_TIMEOUT).await?;
    let table = client.table(DB, TABLE_NAME).await?;

    let idle = cluster.client().await?;
    let stale_table = idle.table(DB, TABLE_NAME).await?;
    let rows = (0..INITIAL_ROWS).map(|n| row(&table, n)).collect::<Result<Vec<_>>>()?;
    // Rows with the same key and timestamp are in the same batch, so their order is known.
    fill(&client, &table, rows.into_iter(), 64).await?;
    println!("{INITIAL_ROWS} rows written");

    let stop = Arc::new(AtomicBool::new(false));
    let written = Arc::new(AtomicU64::new(0));
    let writers = spawn_writers(&client, &table, &stop, &written);
    let initial_rows: Vec<u64> = (0..INITIAL_ROWS).collect();
    // A separate client sees the new table definition.
    let observer = cluster.client().await?;

    await_warmup(&written).await?;
    let mut violations = Vec::new();
    let mut backfills = Backfills {
        cluster: &mut cluster,
        client: &client,
        observer: &observer,
        table: &table,
        initial_rows: &initial_rows,
        violations: &mut violations,
    };
    let Interruption { killed, is_conclusive } = backfills.add_with_kills(&written).await?;
    let pending = backfills.add_with_isolated_tablet(killed).await?;

    stop.store(true, Ordering::Relaxed);
    let mut rows = initial_rows;
    for writer in writers {
        rows.extend(writer.await??);
    }
    rows.sort_unstable();
    await_fully_replicated(&client, WAIT_TIMEOUT).await?;
    check_added_indexes(&observer, &rows, &mut violations).await?;

    for card in DELETED_KEYS {
        let key = format!("card{card}");
        idle.delete(&stale_table, 0, key.as_bytes(), Deletion::default()).await?;
    }
    let table = observer.table(DB, TABLE_NAME).await?;
    delete_shops(&observer, &table).await?;
    let remaining: BTreeSet<u64> = rows.iter().copied().filter(|n| !is_deleted(*n)).collect();
    await_fully_replicated(&client, WAIT_TIMEOUT).await?;
    check_replicas(&cluster, &table, &remaining, &mut violations).await?;
    println!("{} rows were deleted", rows.len() - remaining.len());

    violations.extend(cluster.panics());
    for violation in &violations {
        println!("  {violation}");
    }
    if !violations.is_empty() {
        return Ok(Outcome::Fail);
    }
    Ok(if is_conclusive && pending >= MIN_PENDING_ENTRIES {
        Outcome::Pass
    } else {
        Outcome::Unknown
    })
}

/// The state that the two backfills share.
struct Backfills<'a> {
    cluster: &'a mut Cluster,
    /// The writers' client, which also adds the indexes.
    client: &'a Client,
    /// The client that reads the added indexes.
    observer: &'a Client,
    table: &'a TableHandle,
    initial_rows: &'a [u64],
    violations: &'a mut Vec<String>,
}

/// How the first backfill was interrupted.
struct Interruption {
    /// The tablet that was killed.
    killed: usize,
    /// Whether both the kills and enough writes overlapped the backfill.
    is_conclusive: bool,
}

impl Backfills<'_> {
    /// Adds the first index, kills a partition leader and the leading nameserver, and checks the filled index.
    async fn add_with_kills(&mut self, written: &AtomicU64) -> Result<Interruption> {
        let Self { cluster, client, observer, table, initial_rows, violations } = self;
        add_index(client, &index(SHOP_INDEX, "shop", Some("at"))).await?;

        let leader = table.leader(0).context("partition 0 has no leader")?;
        let killed = cluster.find(&leader).context("no such tablet")?;
        let nameserver = cluster.find(&client.leader().await?).context("no such nameserver")?;
        let killed_during_backfill = !is_filled(observer, SHOP_INDEX).await?;
        cluster.kill(killed)?;
        cluster.kill(nameserver)?;
        tokio::time::sleep(Duration::from_millis(500)).await;
        cluster.launch(killed)?;
        cluster.launch(nameserver)?;

        let backfill_time = await_filled(observer, SHOP_INDEX).await?;
        let concurrent_rows = written.load(Ordering::Relaxed).saturating_sub(WARMUP_ROWS);
        // The index must contain the rows that were acknowledged before this read.
        check_index(SHOP_INDEX, &scan_index(observer, SHOP_INDEX).await?, initial_rows, violations);
        println!(
            "the first index: filled after {backfill_time:.1?}, {concurrent_rows} rows were written meanwhile, \
             one of each kind of server killed"
        );

        let is_conclusive = killed_during_backfill && concurrent_rows >= WRITERS;
        Ok(Interruption { killed, is_conclusive })
    }

    /// Adds the second index while `tablet` cannot learn of it, and checks the filled index. Returns the number of
    /// entries that were pending on that tablet.
    async fn add_with_isolated_tablet(&mut self, tablet: usize) -> Result<u64> {
        let Self { cluster, client, observer, table, initial_rows, violations } = self;
        await_fully_replicated(client, WAIT_TIMEOUT).await?;

        // A tablet that cannot reach the nameservers keeps replicating as a follower.
        let nameservers: Vec<Party> =
            cluster.servers_with_role(Role::Nameserver).into_iter().map(Party::Server).collect();
        cluster.net()?.set(between(&[Party::Server(tablet)], &nameservers, Flow::Hold));
        add_index(client, &index(PLACE_INDEX, "shop", None)).await?;
        let pending = await_pending_entries(cluster, tablet, table.tid()).await?;
        cluster.net()?.heal();

        let backfill_time = await_filled(observer, PLACE_INDEX).await?;
        let rows_by_shop = scan_index(observer, PLACE_INDEX).await?;
        check_index(PLACE_INDEX, &rows_by_shop, initial_rows, violations);
        println!(
            "the second index: filled after {backfill_time:.1?}, {pending} entries waited for a tablet to learn of it"
        );
        Ok(pending)
    }
}

/// Checks that both added indexes return exactly `rows`.
async fn check_added_indexes(
    client: &Client,
    rows: &[u64],
    violations: &mut Vec<String>,
) -> Result<()> {
    for index in [SHOP_INDEX, PLACE_INDEX] {
        let rows_by_shop = scan_index(client, index).await?;
        check_index(index, &rows_by_shop, rows, violations);

        let count: usize = rows_by_shop.values().map(Vec::len).sum();
        println!("{count} rows are found by {index}, {} were put", rows.len());
        if count != rows.len() {
            violations.push(format!("{index}: {count} rows found, but {} were put", rows.len()));
        }
    }
    Ok(())
}

/// Deletes some shops through each added index.
async fn delete_shops(client: &Client, table: &TableHandle) -> Result<()> {
    for (index, shops) in [(SHOP_INDEX, DELETED_KEYS), (PLACE_INDEX, DELETED_BY_SECOND_INDEX)] {
        let index = u32::try_from(table.schema().index(index).context("no such index")?)?;
        for shop in shops {
            let key = format!("shop{shop}");
            client.delete(table, index, key.as_bytes(), Deletion::default()).await?;
        }
    }
    Ok(())
}

/// Returns whether the drill deletes row `n` through any index.
fn is_deleted(n: u64) -> bool {
    let source = key_number(n);
    let card = source % CARDS;
    let shop = source % SHOPS;
    DELETED_KEYS.contains(&card)
        || DELETED_KEYS.contains(&shop)
        || DELETED_BY_SECOND_INDEX.contains(&shop)
}

/// Checks that every index on every tablet has each of the `remaining` rows once, and no others.
async fn check_replicas(
    cluster: &Cluster,
    table: &TableHandle,
    remaining: &BTreeSet<u64>,
    violations: &mut Vec<String>,
) -> Result<()> {
    for tablet in cluster.servers_with_role(Role::Tablet) {
        let rows_by_index = rows_on_tablet(cluster, tablet, table).await?;
        for (index, numbers) in table.schema().indexes.iter().zip(rows_by_index) {
            let subject = format!("{} of {}", index.name, cluster.servers[tablet].endpoint);
            let distinct: BTreeSet<u64> = numbers.iter().copied().collect();
            let missing = remaining.difference(&distinct).count();
            let undeleted = distinct.difference(remaining).count();
            let duplicated = numbers.len() - distinct.len();

            if (missing, undeleted, duplicated) != (0, 0, 0) {
                violations.push(format!(
                    "{subject}: {missing} rows are missing, {undeleted} deleted rows are still present, \
                     {duplicated} are duplicated"
                ));
            }
        }
    }
    Ok(())
}

/// Starts the writers. Each task returns the numbers of its rows.
fn spawn_writers(
    client: &Client,
    table: &Arc<TableHandle>,
    stop: &Arc<AtomicBool>,
    written: &Arc<AtomicU64>,
) -> Vec<tokio::task::JoinHandle<Result<Vec<u64>>>> {
    (0..WRITERS)
        .map(|writer| {
            let client = client.clone();
            let table = table.clone();
            let stop = stop.clone();
            let written = written.clone();
            tokio::spawn(async move { write(&client, &table, writer, &stop, &written).await })
        })
        .collect()
}

/// Waits until the writers have put [`WARMUP_ROWS`] rows.
async fn await_warmup(written: &AtomicU64) -> Result<()> {
    let started = Instant::now();
    while written.load(Ordering::Relaxed) < WARMUP_ROWS {
        ensure!(started.elapsed() < WAIT_TIMEOUT, "the writers make no progress");
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    Ok(())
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
        let first = INITIAL_ROWS + (chunk * WRITERS + writer) * 8;
        for n in first..first + 8 {
            put(client, table, n).await?;
            rows.push(n);
            written.fetch_add(1, Ordering::Relaxed);
        }
    }
    Ok(rows)
}

async fn add_index(client: &Client, index: &Index) -> Result<()> {
    let name = pb::TableName { db: DB.into(), name: TABLE_NAME.into(), ..Default::default() };
    client.admin().alter_table(name, Change::AddIndex(index.into())).await?;
    Ok(())
}

async fn is_filled(client: &Client, index: &str) -> Result<bool> {
    let table = client.table(DB, TABLE_NAME).await?;
    Ok(table.schema().index(index).is_some() && table.schema().filling().is_none())
}

async fn await_filled(client: &Client, index: &str) -> Result<Duration> {
    let started = Instant::now();
    while !is_filled(client, index).await? {
        ensure!(
            started.elapsed() < BACKFILL_TIMEOUT,
            "{index} is not filled after {BACKFILL_TIMEOUT:?}"
        );
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    Ok(started.elapsed())
}

/// Waits until a tablet has [`MIN_PENDING_ENTRIES`] entries that it cannot apply yet in one partition, or until
/// [`MAX_ISOLATION_TIME`] has elapsed. Returns the largest such backlog seen.
async fn await_pending_entries(cluster: &Cluster, tablet: usize, tid: u32) -> Result<u64> {
    let started = Instant::now();
    let mut max_pending = 0;
    while max_pending < MIN_PENDING_ENTRIES && started.elapsed() < MAX_ISOLATION_TIME {
        let request = tablet_pb::GetTableStatusRequest { tid: Some(tid), pid: None };
        let reply = cluster.tablet_at(tablet, 0)?.get_table_status(request).await?.into_inner();
        let backlogs = reply.rows.iter().map(|row| row.offset.saturating_sub(row.commit));
        max_pending = max_pending.max(backlogs.max().unwrap_or_default());
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    Ok(max_pending)
}

fn row_number(table: &TableHandle, value: &[u8]) -> Result<u64> {
    match table.decode(value)?.pop() {
        Some(Value::BigInt(n)) => Ok(n.unsigned_abs()),
        other => Err(anyhow!("expected a row number, got {other:?}")),
    }
}

/// Scans an index, and returns the row numbers of each shop in scan order.
async fn scan_index(client: &Client, index: &str) -> Result<BTreeMap<u64, Vec<u64>>> {
    let table = client.table(DB, TABLE_NAME).await?;
    let index = table.schema().index(index).context("the index does not exist")?;
    let index = u32::try_from(index)?;

    let mut rows_by_shop = BTreeMap::new();
    for shop in 0..SHOPS {
        let key = format!("shop{shop}");
        let range = Range::default();
        let page = client.scan(&table, index, key.as_bytes(), range, ReadFrom::Leader).await?;
        ensure!(page.finished, "{key} has more rows than fit into one reply");
        let numbers = page.rows.iter().map(|(_, value)| row_number(&table, value));
        rows_by_shop.insert(shop, numbers.collect::<Result<_>>()?);
    }
    Ok(rows_by_shop)
}

/// Returns the row numbers stored on one tablet, for each index.
async fn rows_on_tablet(
    cluster: &Cluster,
    tablet: usize,
    table: &TableHandle,
) -> Result<Vec<Vec<u64>>> {
    let mut tablet = cluster.tablet_at(tablet, 0)?;
    let mut rows_by_index = Vec::new();
    for (index, (prefix, keys)) in (0..).zip([("card", CARDS), ("shop", SHOPS), ("shop", SHOPS)]) {
        let mut numbers = Vec::new();
        for key in (0..keys).map(|key| format!("{prefix}{key}")) {
            let pid = table.partition_of(key.as_bytes());
            let request = tablet_pb::ScanRequest {
                target: Some(tablet_pb::Target {
                    tid: table.tid(),
                    pid,
                    epoch: 0,
                    partition_num: 0,
                    created: 0,
                    signature: 0,
                }),
                key: key.clone().into(),
                index,
                from: tablet_pb::ReadFrom::Any.into(),
                ..Default::default()
            };

            let reply = tablet.scan(request).await?.into_inner();
            stela_types::wire::outcome(reply.status.as_ref())?;
            ensure!(reply.finished, "{key} has more rows than fit into one reply");
            for row in &reply.rows {
                numbers.push(row_number(table, &row.value)?);
            }
        }
        rows_by_index.push(numbers);
    }
    Ok(rows_by_index)
}

/// Checks that `rows_by_shop` contains all of `rows`, and that the later insert comes first among rows with the same
/// key and timestamp.
fn check_index(
    index: &str,
    rows_by_shop: &BTreeMap<u64, Vec<u64>>,
    rows: &[u64],
    violations: &mut Vec<String>,
) {
    let positions: BTreeMap<u64, usize> = rows_by_shop
        .values()
        .flat_map(|numbers| numbers.iter().enumerate().map(|(position, n)| (*n, position)))
        .collect();
    let missing = rows.iter().filter(|n| !positions.contains_key(n)).count();
    // The two rows of a pair with the same key and timestamp were put consecutively.
    let pairs = rows.iter().filter(|n| *n % 8 == 7 && **n < INITIAL_ROWS);
    let swapped = pairs.filter(|n| positions.get(n) > positions.get(&(*n - 1))).count();

    if (missing, swapped) != (0, 0) {
        violations.push(format!(
            "{index}: {missing} rows are not found, {swapped} pairs are in the wrong order"
        ));
    }
}
