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
