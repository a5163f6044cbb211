//! Requests of the Rust client and over HTTP that begin before a table splits and end afterwards.

use std::ops::Range;
use std::sync::Arc;

use futures::TryStreamExt as _;
use serde::Deserialize;
use serde_json::{Value, json};
use stela_client::{
    Client, Code, ColumnType, NewTable, Options, ReadFrom, ScanBatch, TableHandle, Watch,
};
use stela_types::route::partition_of;

use crate::settings::cluster::{Cluster, WAIT_TIMEOUT, wait_until};

const FIRST_TIME: u64 = 1_700_000_000_000;
const KEYS: u64 = 90;
/// The rows before the split, which fill several pages and batches.
const OLD_ROWS: u64 = 15 * KEYS;
const ALL_ROWS: u64 = OLD_ROWS + KEYS;

#[derive(Deserialize)]
struct Reading {
    serial: u64,
}

async fn connect(cluster: &Cluster) -> Client {
    let options = Options::new(vec![cluster.nameserver_endpoint()]);
    Client::connect(Options { timeout: WAIT_TIMEOUT, ..options }).await.unwrap()
}

/// Returns a handle with routes of its own, which has to discover the split without the help of others.
async fn open(cluster: &Cluster) -> Arc<TableHandle> {
    Box::pin(connect(cluster).await.table("", "t")).await.unwrap()
}

async fn create_table(cluster: &Cluster) -> Arc<TableHandle> {
    let definition = NewTable::new("t")
        .partitions(1)
        .replicas(1)
        .column("sensor", ColumnType::BigInt)
        .column("at", ColumnType::Timestamp)
        .column("serial", ColumnType::BigInt)
        .column("note", ColumnType::Varchar)
        .index("by_sensor", &["sensor"], Some("at"))
        .index("by_serial", &["serial"], Some("at"));
    Box::pin(connect(cluster).await.create_table(definition)).await.unwrap();
    open(cluster).await
}

fn split_into_eight(cluster: &Cluster) {
    let command = |mode| ["table", "split", "t", "--partitions=8", mode];
    wait_until("the table can split", || cluster.try_stela(&command("--dry-run")).status == 0);
    cluster.stela(&command("--wait"));
}

fn row(serial: u64) -> (u64, u64, u64, String) {
    (serial % KEYS, FIRST_TIME + serial, serial, "x".repeat(1200))
}

fn rows(serials: Range<u64>) -> Vec<(u64, u64, u64, String)> {
    serials.map(row).collect()
}

/// Returns a sensor that moves in every doubling.
fn moving_sensor() -> u64 {
    (0..KEYS).find(|sensor| partition_of(sensor.to_string().as_bytes(), 8).0 == 7).unwrap()
}

#[track_caller]
fn assert_each_once(mut serials: Vec<u64>, expected: Range<u64>) {
    serials.sort_unstable();
    assert_eq!(serials, Vec::from_iter(expected));
}

/// Asserts that a scan has returned each old row once, and the rows of each key together.
#[track_caller]
fn assert_complete_scan(serials: Vec<u64>) {
    assert_eq!(serials.chunk_by(|a, b| a % KEYS == b % KEYS).count() as u64, KEYS);
    assert_each_once(serials, 0..OLD_ROWS);
}

fn serials_of(batch: &ScanBatch) -> Vec<u64> {
    (0..batch.rows).map(|row| batch.columns[2].value(row).text().parse().unwrap()).collect()
}

/// Returns the serials of an HTTP page and of all that follow it.
fn follow_pages(cluster: &Cluster, mut page: Value) -> Vec<u64> {
    let mut serials = Vec::new();
    loop {
        let rows = page["rows"].as_array().unwrap();
        serials.extend(rows.iter().map(|row| row["serial"].as_u64().unwrap()));
        let Some(next) = page["next"].as_str() else { return serials };
        page = cluster.http("GET", &format!("/tables/t/rows?limit=200&page={next}"), "");
    }
}

async fn next_serials(watch: &mut Watch<'_, Reading>, count: u64) -> Vec<u64> {
    let mut serials = Vec::new();
    for _ in 0..count {
        let new = tokio::time::timeout(WAIT_TIMEOUT, watch.next()).await.unwrap();
        serials.push(new.unwrap().unwrap().row.serial);
    }
    serials
}

#[tokio::test]
async fn scans_continue_across_splits() {
    let cluster = Cluster::start(1);
    let table = create_table(&cluster).await;
    table.put_all(&rows(0..OLD_ROWS)).await.unwrap();

    let keyed_table = open(&cluster).await;
    let aggregated_table = open(&cluster).await;
    let mut traversal = table.rows::<Reading>().map_ok(|row| row.serial);
    let mut traversed = vec![traversal.try_next().await.unwrap().unwrap()];
    let all_keys = table.scan_columns().partitions([0]).await.unwrap();
    let listed_keys = keyed_table.scan_columns().keys(0..KEYS).await.unwrap();
    let first_page = || cluster.http("GET", "/tables/t/rows?limit=20", "");
    let old_page = first_page();

    split_into_eight(&cluster);

    traversed.extend(traversal.try_collect::<Vec<u64>>().await.unwrap());
    assert_complete_scan(traversed);
    for scan in [all_keys, listed_keys] {
        let batches: Vec<ScanBatch> = scan.try_collect().await.unwrap();
        assert!(batches.len() > 2, "the scan has ended before the split");
        assert_complete_scan(batches.iter().flat_map(serials_of).collect());
    }
    assert_complete_scan(follow_pages(&cluster, old_page));
    assert_complete_scan(follow_pages(&cluster, first_page()));

    let totals: Vec<Value> = aggregated_table.aggregate_all().count().await.unwrap();
    assert_eq!(totals[0]["count"], json!(OLD_ROWS));
}

#[tokio::test]
async fn writes_and_watches_continue_across_splits() {
    let cluster = Cluster::start(1);
    let table = create_table(&cluster).await;
    let sensor = moving_sensor();
    let watched_table = open(&cluster).await;
    let resuming_table = open(&cluster).await;
    let deleting_table = open(&cluster).await;
    let comparing_table = open(&cluster).await;

    let mut watch = watched_table.watch::<Reading>().await.unwrap();
    let key_token = table.watch::<Reading>().key(sensor).await.unwrap().token().clone();
    let old_write = table.put_all(&rows(0..OLD_ROWS)).once("old").await.unwrap();
    let mut watched = next_serials(&mut watch, 7).await;
    let put_existing = || table.put(&row(sensor)).if_absent().once("existing");
    assert!(put_existing().await.unwrap().existed);

    split_into_eight(&cluster);

    // Each batch is sent once by the new partitioning and once by the old one.
    let new_table = open(&cluster).await;
    new_table.put_all(&rows(0..OLD_ROWS)).once("old").await.unwrap();
    for writer in [&new_table, &table] {
        writer.put_all(&rows(OLD_ROWS..ALL_ROWS)).once("new").await.unwrap();
    }
    let count = table.count(sensor).read_from(ReadFrom::After(old_write.parts[0])).await;
    assert_eq!(count, Ok(ALL_ROWS / KEYS));
    assert!(put_existing().await.unwrap().existed, "the retry has another outcome");

    watched.extend(next_serials(&mut watch, OLD_ROWS).await);
    let token = watch.token().to_string().parse().unwrap();
    let mut resumed = resuming_table.watch::<Reading>().after(token).await.unwrap();
    watched.extend(next_serials(&mut resumed, KEYS - 7).await);
    assert_each_once(watched, 0..ALL_ROWS);

    let mut key_watch = new_table.watch::<Reading>().key(sensor).after(key_token).await.unwrap();
    let expected: Vec<u64> = (sensor..ALL_ROWS).step_by(KEYS as usize).collect();
    assert_eq!(next_serials(&mut key_watch, ALL_ROWS / KEYS).await, expected);
    let mismatch = table.watch::<Reading>().after(key_watch.token().clone()).await;
    assert_eq!(mismatch.err().map(|error| error.code), Some(Code::InvalidParameter));

    // The other index has the entries of these rows in all partitions.
    deleting_table.delete(sensor).await.unwrap();
    assert_eq!(Box::pin(comparing_table.put_if_newest(None, &row(sensor))).await, Ok(true));
    for index in ["by_sensor", "by_serial"] {
        let totals: Vec<Value> = table.aggregate_all().index(index).count().await.unwrap();
        assert_eq!(totals[0]["count"], json!(ALL_ROWS - ALL_ROWS / KEYS + 1), "{index}");
    }
}

#[tokio::test]
async fn a_watch_passes_splits_whose_entries_a_moved_replica_lacks() {
    let mut cluster = Cluster::start(1);
    let table = create_table(&cluster).await;
    table.put_all(&rows(0..KEYS)).await.unwrap();
    let token = table.watch::<Reading>().await.unwrap().token().clone();
    split_into_eight(&cluster);

    // The flush puts the split entries into the snapshots that the new tablet receives.
    cluster.stela(&["table", "merge", "t"]);
    cluster.add_tablet();
    let old_tablet = format!("--endpoints={}", cluster.tablet_endpoint(0));
    cluster.stela(&["ops", "scalein", &old_tablet, "--wait"]);

    table.put_all(&rows(KEYS..2 * KEYS)).await.unwrap();
    let mut watch = table.watch::<Reading>().after(token).await.unwrap();
    assert_each_once(next_serials(&mut watch, KEYS).await, KEYS..2 * KEYS);
}
