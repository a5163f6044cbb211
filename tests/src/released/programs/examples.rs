//! The Rust examples of the last release. `tests/released/freeze` writes this file.

mod bulk {
//! Loads many rows: `cargo run --release -p stela-client --example bulk -- 127.0.0.1:6527 1000000`
//!
//! Rows are sent in several concurrent batches. Each batch has an idempotency key, so the example can be restarted
//! after an error without storing any row twice.

use std::time::Instant;

use futures::{StreamExt as _, TryStreamExt as _, stream};
use stela_client::ColumnType::{BigInt, Timestamp, Varchar};
use stela_client::{Client, Code, NewTable};

#[derive(serde::Serialize)]
struct Event {
    user: String,
    at: u64,
    amount: i64,
}

const BATCH_ROWS: u64 = 1000;
const CONCURRENCY: usize = 8;

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let mut arguments = std::env::args().skip(1);
    let nameservers = arguments.next().unwrap_or_else(|| "127.0.0.1:6527".into());
    let rows: u64 = arguments.next().map_or(Ok(100_000), |rows| rows.parse())?;
    let client = Client::connect(nameservers).await?;

    let table = NewTable::new("events")
        .column("user", Varchar)
        .column("at", Timestamp)
        .column("amount", BigInt)
        .index("by_user", &["user"], Some("at"));
    match client.create_table(table).await {
        Err(e) if e.code != Code::TableExists => return Err(e.into()),
        _ => {}
    }
    let events = client.table("", "events").await?;

    let started = Instant::now();
    let event = |number: u64| Event {
        user: format!("user{}", number % 1000),
        at: 1_766_000_000_000 + number,
        amount: i64::try_from(number % 100).unwrap_or_default(),
    };
    let batches = stream::iter(0..rows.div_ceil(BATCH_ROWS)).map(|batch| {
        let events = &events;
        async move {
            let first_row = batch * BATCH_ROWS;
            let end_row = rows.min(first_row + BATCH_ROWS);
            let rows: Vec<Event> = (first_row..end_row).map(event).collect();
            events.put_all(&rows).once(format!("events {batch}")).await
        }
    });
    batches.buffer_unordered(CONCURRENCY).try_for_each(|_| async { Ok(()) }).await?;

    let seconds = started.elapsed().as_secs_f64();
    println!("{rows} rows in {seconds:.1} s: {:.0} per second", rows as f64 / seconds);
    Ok(())
}
}

mod newest {
//! Prints the newest reading of every sensor, and then each new reading: `cargo run -p stela-client --example newest`
//!
//! The `sensors` example writes the readings. Pass a row's token as the second argument to resume after that row.

use futures::TryStreamExt as _;
use stela_client::Client;

#[derive(Debug, serde::Deserialize)]
#[allow(dead_code)] // printed
struct Reading {
    sensor: String,
    at: u64,
    celsius: f64,
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let mut arguments = std::env::args().skip(1);
    let nameservers = arguments.next().unwrap_or_else(|| "127.0.0.1:6527".into());
    let readings = Client::connect(nameservers).await?.table("", "readings").await?;

    // Start the watch first, so that no row written during the initial read is missed.
    let mut watch = readings.watch::<Reading>();
    if let Some(token) = arguments.next() {
        watch = watch.after(token.parse()?);
    }
    let mut watch = watch.await?;

    let mut newest = readings.newest::<Reading>();
    while let Some(reading) = newest.try_next().await? {
        println!("{reading:?}");
    }

    while let Some(new) = watch.next().await {
        match new {
            Ok(new) => println!("{:?}\n  token {}", new.row, new.token),
            // A partition currently has no leader. Its rows arrive later.
            Err(error) => eprintln!("{error}"),
        }
    }
    Ok(())
}
}

mod sensors {
//! Writes sensor readings as they are produced: `cargo run -p stela-client --example sensors -- 127.0.0.1:6527`
//!
//! Each sensor has its own task. The tasks share one client, which batches their rows. The table is created if it does
//! not exist, and its rows expire after a day.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use stela_client::ColumnType::{Double, Timestamp, Varchar};
use stela_client::{Client, Code, NewTable, Ttl, TtlKind};

#[derive(serde::Serialize)]
struct Reading {
    sensor: String,
    at: u64,
    celsius: f64,
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let nameservers = std::env::args().nth(1).unwrap_or_else(|| "127.0.0.1:6527".into());
    let client = Client::connect(nameservers).await?;

    let table = NewTable::new("readings")
        .column("sensor", Varchar)
        .column("at", Timestamp)
        .column("celsius", Double)
        .index("by_sensor", &["sensor"], Some("at"))
        .ttl(Ttl { kind: TtlKind::Absolute, abs: 24 * 60, lat: 0 });
    match client.create_table(table).await {
        Err(e) if e.code != Code::TableExists => return Err(e.into()),
        _ => {}
    }
    let readings = client.table("", "readings").await?;

    let sensors = (0..100).map(|number| {
        let readings = readings.clone();
        tokio::spawn(async move {
            for step in 0..10 {
                let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
                let at = u64::try_from(since_epoch.as_millis()).unwrap_or_default();
                let celsius = 20.0 + f64::from(number % 7) + f64::from(step) / 10.0;
                readings.put(&Reading { sensor: format!("s{number}"), at, celsius }).await?;
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
            Ok::<_, stela_client::WriteError>(())
        })
    });

    // Collecting starts all tasks before the first one is awaited.
    for sensor in sensors.collect::<Vec<_>>() {
        sensor.await??;
    }

    println!("{} readings of s0", readings.count("s0").await?);
    Ok(())
}
}

mod manual_1 {
use stela_client::{Client, ColumnType::{Double, Timestamp, Varchar}, NewTable};

#[derive(Debug, serde::Serialize, serde::Deserialize)]
struct Reading { sensor: String, at: u64, celsius: f64 } // `at` in ms since 1970

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let client = Client::connect("127.0.0.1:6527").await?;
    let table = NewTable::new("readings").column("sensor", Varchar).column("at", Timestamp).column("celsius", Double);
    client.create_table(table.index("by_sensor", &["sensor"], Some("at")).exist_ok()).await?;
    let readings = client.table("", "readings").await?;
    readings.put(&Reading { sensor: "roof".into(), at: 1_766_200_000_000, celsius: 21.5 }).await?;
    let newest: Option<Reading> = readings.get("roof").await?;
    println!("{newest:?}");
    Ok(())
}
}

mod manual_2 {
use futures::TryStreamExt as _;
use stela_client::{Refusal, TableHandle};

async fn print_warm(readings: &TableHandle) -> Result<(), Refusal> {
    let mut scan = readings.scan_columns().select(["sensor", "celsius"]).filter("celsius > 20").await?;
    while let Some(batch) = scan.try_next().await? {
        println!("{} rows, the first of {:?}", batch.rows, batch.columns[0].value(0));
    }
    Ok(())
}
}

mod rustdoc_arrow_1 {
use futures::TryStreamExt as _;

async fn f(readings: &stela_client::TableHandle) -> Result<(), stela_client::Refusal> {
let scan = readings.scan_columns().select(["sensor", "celsius"]).filter("celsius > 20").await?;
let mut batches = scan.into_arrow();
while let Some(batch) = batches.try_next().await? {
    println!("{} rows", batch.num_rows());
}
Ok(()) }
}

mod rustdoc_features_1 {
async fn f(client: &stela_client::Client) -> Result<(), stela_client::Refusal> {
#[derive(serde::Serialize)]
struct Card<'a> {
    card: &'a str,
}
#[derive(serde::Deserialize)]
struct Risk {
    hour_count: u64,
}
let definition = r#"{"table": "payments",
    "windows": [{"name": "hour", "range": "1h", "aggregates": ["count(*)"]}]}"#;
let features = client.features("shop", &definition.parse()?).await?;
let risk: Risk = features.get(&Card { card: "4711" }).await?;
Ok(()) }
}

mod rustdoc_lib_1 {
use stela_client::Client;

#[derive(serde::Serialize, serde::Deserialize)]
struct Reading {
    sensor: String,
    at: u64,
    celsius: f64,
}

async fn example() -> Result<(), Box<dyn std::error::Error>> {
let client = Client::connect("10.0.0.1:6527,10.0.0.2:6527,10.0.0.3:6527").await?;
let readings = client.table("db1", "readings").await?;
readings.put(&Reading { sensor: "roof".into(), at: 1_766_200_000_000, celsius: 21.5 }).await?;
let newest: Option<Reading> = readings.get("roof").await?;
let hour: Vec<Reading> = readings.scan("roof").after(1_766_196_400_000).await?;
Ok(())
}
}

mod rustdoc_requests_columns_1 {
use futures::TryStreamExt as _;
async fn f(readings: &stela_client::TableHandle) -> Result<(), stela_client::Refusal> {
let mut scan = readings.scan_columns().select(["room", "celsius"]).filter("celsius > 20").await?;
while let Some(batch) = scan.try_next().await? {
    println!("{} rows, starting with {:?}", batch.rows, batch.columns[0].value(0));
}
Ok(()) }
}

mod rustdoc_requests_1 {
async fn f(readings: &stela_client::TableHandle) -> Result<(), stela_client::Refusal> {
#[derive(serde::Deserialize)]
struct Hour {
    time: u64,
    avg_celsius: Option<f64>,
}
let hours: Vec<Hour> = readings.aggregate("roof").every("1h").avg("celsius").await?;
Ok(()) }
}
