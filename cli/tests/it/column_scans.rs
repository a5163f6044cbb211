//! Columnar scans through the Rust client, compared with traversals.

use std::sync::Arc;

use bytes::Bytes;
use futures::TryStreamExt as _;
use stela_client::{
    Client, Code, ColumnType, NewTable, Options, ScanBatch, ScanColumns, TableHandle, Value,
};
use stela_test_support::{Metadata, Nameserver};

use crate::settings::cluster::{Cluster, WAIT_TIMEOUT};

const FIRST_TIME: u64 = 1_700_000_000_000;
const ROWS: u64 = 3000;
const PARTITIONS: u32 = 2;
/// Each partition has more keys than fit into one request.
const KEYS: u64 = 200;

async fn connect(endpoint: String) -> Client {
    Client::connect(Options { timeout: WAIT_TIMEOUT, ..Options::new(vec![endpoint]) })
        .await
        .unwrap()
}

/// Creates the table `t`, whose rows share their times and fill several batches in each partition.
async fn create_table(client: &Client, replicas: u32) -> Arc<TableHandle> {
    let definition = NewTable::new("t")
        .partitions(PARTITIONS)
        .replicas(replicas)
        .column("sensor", ColumnType::BigInt)
        .column("at", ColumnType::Timestamp)
        .column("serial", ColumnType::BigInt)
        .column("note", ColumnType::Varchar)
        .index("by_sensor", &["sensor"], Some("at"));
    client.create_table(definition).await.unwrap();

    let table = client.table("", "t").await.unwrap();
    let note = "x".repeat(1200);
    let row = |serial: u64| (serial % KEYS, FIRST_TIME + serial / 1000, serial, &note);
    table.put_all(&(0..ROWS).map(row).collect::<Vec<_>>()).await.unwrap();
    table
}

async fn traverse(client: &Client, table: &TableHandle) -> Vec<Vec<Value>> {
    let mut rows = Vec::new();
    for pid in 0..PARTITIONS {
        let mut next = Some(Bytes::new());
        while let Some(cursor) = next {
            let page = client.traverse(table, pid, 0, 0, cursor).await.unwrap();
            rows.extend(page.rows.iter().map(|(_, _, value)| table.decode(value).unwrap()));
            next = page.next;
        }
    }
    assert_eq!(rows.len() as u64, ROWS);
    rows
}

/// Returns the rows in the order of their partitions.
fn rows_of(mut batches: Vec<ScanBatch>) -> Vec<Vec<Value>> {
    batches.sort_by_key(|batch| batch.partition);
    let mut rows = Vec::new();
    for batch in &batches {
        for row in 0..batch.rows {
            rows.push(batch.columns.iter().map(|column| column.value(row)).collect());
        }
    }
    rows
}

async fn read(scan: ScanColumns<'_>) -> Vec<Vec<Value>> {
    rows_of(scan.await.unwrap().try_collect().await.unwrap())
}

async fn sorted_serials(scan: ScanColumns<'_>) -> Vec<u64> {
    let rows = read(scan.select(["serial"])).await;
    let mut serials: Vec<u64> = rows.iter().map(|row| row[0].text().parse().unwrap()).collect();
    serials.sort_unstable();
    serials
}

async fn check_options(table: &TableHandle, expected: &[Vec<Value>]) {
    let scan = || table.scan_columns();
    assert!(read(scan()).await == expected, "all rows");
    assert!(read(scan().concurrency(1).limit(1700)).await == expected[..1700], "the first rows");
    assert_eq!(read(scan().select(Vec::<String>::new()).limit(7)).await.len(), 7);
    assert_eq!(read(scan().limit(0)).await.len(), 0);
    assert_eq!(read(scan().keys(Vec::<u64>::new())).await.len(), 0);

    let serials_where = |holds: &dyn Fn(&u64) -> bool| (0..ROWS).filter(holds).collect::<Vec<_>>();
    let is_selected = |serial: &u64| (1000..2000).contains(serial) && serial % KEYS < 180;
    let in_range = || scan().after(FIRST_TIME).until(FIRST_TIME + 1);
    assert_eq!(
        sorted_serials(in_range().filter("sensor < 180")).await,
        serials_where(&is_selected)
    );
    assert_eq!(
        sorted_serials(in_range().keys((0..180).chain([7, KEYS]))).await,
        serials_where(&is_selected)
    );

    let is_in_second =
        |serial: &u64| table.partition_of((serial % KEYS).to_string().as_bytes()) == 1;
    assert_eq!(sorted_serials(scan().partitions([1])).await, serials_where(&is_in_second));

    let invalid_scans = vec![
        scan().select(["none"]),
        scan().partitions([PARTITIONS]),
        scan().start(FIRST_TIME + 1).end(FIRST_TIME),
    ];
    for invalid in invalid_scans {
        assert_eq!(invalid.await.err().map(|error| error.code), Some(Code::InvalidParameter));
    }
}

#[tokio::test]
async fn tablets_and_the_fallback_return_the_selected_rows() {
    let cluster = Cluster::start(1);
    let client = connect(cluster.nameserver_endpoint()).await;
    let table = Box::pin(create_table(&client, 1)).await;
    let expected = Box::pin(traverse(&client, &table)).await;
    let batches_served =
        || cluster.tablet_metric(0, r#"stela_tablet_call_seconds_count{kind="scan_columns"}"#);

    Box::pin(check_options(&table, &expected)).await;
    let served_before_fallback = batches_served();
    assert!(served_before_fallback > 0.0);

    // The scripted nameserver routes to the same tablet, but reports format level 3.
    let listing = client.admin().show_table("", "t", false).await.unwrap();
    let old_nameserver = Nameserver::start(Metadata {
        cluster: "openmldb".into(),
        cluster_id: listing.cluster_id,
        tables: listing.tables,
        ..Metadata::default()
    });
    let old_client = connect(old_nameserver.endpoint.clone()).await;
    let old_table = old_client.table("", "t").await.unwrap();
    Box::pin(check_options(&old_table, &expected)).await;
    assert_eq!(batches_served(), served_before_fallback);

    // A scan returns a column that another client has added.
    let other_client = connect(cluster.nameserver_endpoint()).await;
    let other_table = other_client.table("", "t").await.unwrap();
    other_table.add_column("added", ColumnType::Bool).await.unwrap();
    assert_eq!(read(other_table.scan_columns().key(1).select(["added"])).await[0], [Value::Null]);
    assert_eq!(table.scan_columns().key(1).await.unwrap().fields()[4].name, "added");
}

#[tokio::test]
async fn scan_resumes_after_a_merge_and_a_failover() {
    let mut cluster = Cluster::start(3);
    let client = connect(cluster.nameserver_endpoint()).await;
    let table = Box::pin(create_table(&client, 3)).await;
    let expected = Box::pin(traverse(&client, &table)).await;

    let mut scan = table.scan_columns().concurrency(1).await.unwrap();
    let mut batches = vec![scan.try_next().await.unwrap().unwrap()];

    cluster.stela(&["table", "merge", "t"]);
    let old_leader = table.leader(0).unwrap();
    let number = (0..3).find(|number| cluster.tablet_endpoint(*number) == old_leader).unwrap();
    cluster.tablets[number].kill();

    batches.extend(scan.try_collect::<Vec<_>>().await.unwrap());
    assert_eq!(batches[1].partition, 0, "the new leader must continue the partition");
    assert!(rows_of(batches) == expected, "each row must be returned once, and in order");
}
