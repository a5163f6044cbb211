//! The frozen Rust programs, which use what the user manual of the last release shows, and nothing else.
//!
//! They are never adapted to a change of the client: if they no longer compile or run, users' programs break too. They
//! change only for a release, when `tests/released/freeze` replaces `examples`, and names what the others lack.

mod aggregates;
#[allow(unused, reason = "each example is a program of its own, which only has to compile")]
#[rustfmt::skip]
mod examples;
mod features;
mod reads;
mod tables;
mod writes;

use anyhow::{Result, ensure};
use serde::{Deserialize, Serialize};
use stela_client::ColumnType::{Double, Timestamp, Varchar};
use stela_client::secure::{Credentials, Security};
use stela_client::{Client, NewTable, TableHandle};

/// 2100-01-01 at midnight UTC, which no time to live reaches.
const START: u64 = 4_102_444_800_000;
const HOUR: u64 = 3_600_000;

#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
struct Reading {
    sensor: String,
    at: u64,
    celsius: f64,
}

fn reading(sensor: &str, hour: u64, celsius: f64) -> Reading {
    Reading { sensor: sensor.into(), at: START + hour * HOUR, celsius }
}

fn definition(name: &str) -> NewTable {
    NewTable::new(name)
        .column("sensor", Varchar)
        .column("at", Timestamp)
        .column("celsius", Double)
        .index("by_sensor", &["sensor"], Some("at"))
}

/// Stores 1, 2, 3 and 6 degrees for the roof at the hours 0, 1, 2 and 4, and 30 degrees for the hall.
async fn fill(readings: &TableHandle) -> Result<()> {
    let roof = [(0, 1.0), (1, 2.0), (2, 3.0), (4, 6.0)];
    readings.put_all(&roof.map(|(hour, celsius)| reading("roof", hour, celsius))).await?;
    readings.put(&reading("hall", 0, 30.0)).await?;
    Ok(())
}

/// Runs all programs on a cluster that has one tablet, and does not require a login.
pub async fn run(nameservers: &str) -> Result<()> {
    let client = Client::connect(nameservers).await?;
    for _ in 0..2 {
        client.create_table(definition("readings").exist_ok()).await?;
    }
    let readings = client.table("", "readings").await?;
    fill(&readings).await?;

    Box::pin(reads::run(&client, &readings)).await?;
    Box::pin(aggregates::run(&readings)).await?;
    Box::pin(features::run(&client)).await?;
    Box::pin(writes::run(&readings)).await?;
    Box::pin(tables::run(&client)).await
}

/// Connects to a cluster that requires a login, and reads its timeline.
pub async fn log_in(nameservers: &str, (name, password): (&str, &str)) -> Result<()> {
    let mut credentials = Credentials::default();
    credentials.user.replace((name.to_owned(), password.to_owned()));
    let security = Security::new(&credentials).map_err(anyhow::Error::msg)?;
    let client = Client::connect_with(nameservers, security).await?;

    let timeline = client.admin().show_timeline(&Default::default()).await?;
    ensure!(!timeline.events.is_empty(), "the timeline is empty");
    Ok(())
}
