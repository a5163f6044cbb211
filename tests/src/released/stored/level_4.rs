//! Rows in runs, some of which are deleted, in a table whose times are in seconds.

use std::ops::Range;

use anyhow::{Result, ensure};
use futures::TryStreamExt as _;
use serde::{Deserialize, Serialize};
use stela_client::ColumnType::{BigInt, Double, Varchar};
use stela_client::{Client, NewTable, TableHandle, TimeUnit, Ttl};

use super::flush;

pub const DB: &str = "db4";
pub const METERS: &str = "meters";
/// 2100-01-01 at midnight UTC in seconds, which no time to live reaches.
const START: i64 = 4_102_444_800;
const HOUR: i64 = 3600;
/// The meter whose first rows are deleted from a run.
const TRIMMED: &str = "gas";

#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Reading {
    pub meter: String,
    pub site: String,
    /// The time in seconds.
    pub at: i64,
    pub total: i64,
    pub price: f64,
    pub note: Option<String>,
}

impl Reading {
    /// Returns the reading of an hour. The total grows by 10 per hour, and is reset every 8 hours.
    pub fn new(meter: &str, hour: i32) -> Self {
        Self {
            meter: meter.into(),
            site: "lisbon".into(),
            at: START + i64::from(hour) * HOUR,
            total: i64::from(hour % 8 * 10),
            price: f64::from(hour % 3) / 4.0,
            note: (hour % 5 == 0).then(|| format!("hour {hour} of {meter}; ").repeat(20)),
        }
    }
}

/// Creates the database and its table of readings, which has times in seconds and keeps over 1,000 rows per key.
pub async fn create(client: &Client) -> Result<()> {
    client.create_db(DB).await?;
    let table = NewTable::new(METERS)
        .in_db(DB)
        .required("meter", Varchar)
        .column("site", Varchar)
        .column("at", BigInt)
        .column("total", BigInt)
        .column("price", Double)
        .column("note", Varchar)
        .index("by_meter", &["meter"], Some("at"))
        .time_unit(TimeUnit::Seconds)
        .index("by_site", &["site"], Some("at"))
        .time_unit(TimeUnit::Seconds)
        .ttl(Ttl::either(60, 5000))
        .partitions(1);
    client.create_table(table).await?;
    Ok(())
}

/// Writes the readings of a meter for these hours.
pub async fn put(meters: &TableHandle, meter: &str, hours: Range<i32>) -> Result<()> {
    let readings: Vec<Reading> = hours.map(|hour| Reading::new(meter, hour)).collect();
    meters.put_all(&readings).await?;
    Ok(())
}

/// Writes a run with 16 hours of two meters.
pub async fn write_run(client: &Client) -> Result<()> {
    let meters = client.table(DB, METERS).await?;
    put(&meters, "power", 0..16).await?;
    put(&meters, TRIMMED, 0..16).await?;
    flush(client, DB, METERS, 0).await
}

/// Deletes the hours before `end` of one meter from both indexes. Repeating the call has no effect.
pub async fn trim(meters: &TableHandle, end: i64) -> Result<()> {
    let time = u64::try_from(START + end * HOUR)?;
    meters.delete(TRIMMED).end(time).once(format!("trim {end}")).await?;
    Ok(())
}

/// Deletes rows of the run, and writes a manifest that lists them as dead.
pub async fn write_dead_rows(client: &Client) -> Result<()> {
    trim(&*client.table(DB, METERS).await?, 3).await?;
    flush(client, DB, METERS, 0).await
}

/// Creates the table, and leaves rows in a run, dead rows, and rows in the log.
pub async fn write(client: &Client) -> Result<()> {
    create(client).await?;
    write_run(client).await?;
    write_dead_rows(client).await?;
    put(&*client.table(DB, METERS).await?, "water", 0..2).await
}

/// Lists the indexes and rows of the table, one fact per line.
pub async fn read(client: &Client) -> Result<String> {
    let meters = client.table(DB, METERS).await?;
    let mut lines = Vec::new();
    for index in &meters.schema().indexes {
        let unit = meters.time_unit(Some(&index.name), &[]).await?;
        lines.push(format!(
            "{DB}.{METERS} index {} in {unit:?}, {} rows",
            index.name, index.ttl.lat
        ));
    }
    let by_site = meters.count("lisbon").index("by_site").await?;
    lines.push(format!("{DB}.{METERS} has {by_site} rows by site"));

    let rows: Vec<Reading> = meters.rows().try_collect().await?;
    for Reading { meter, site, at, total, price, note } in rows {
        let note_bytes = note.map(|note| note.len());
        lines.push(format!("{DB}.{METERS} {meter} {site} {at} {total} {price} {note_bytes:?}"));
    }
    lines.sort();
    Ok(lines.join("\n") + "\n")
}

/// Aggregates and changes the rows that [`write()`] has left, and adds an index.
pub async fn change(client: &Client) -> Result<()> {
    let meters = &*client.table(DB, METERS).await?;
    let totals = meters.aggregate_all::<serde_json::Value>().count().sum("total").await?;
    ensure!(totals[0]["count"] == 31 && totals[0]["sum_total"] == 1100, "{totals:?}");

    // The release has applied this deletion, so its retry must spare a later row.
    put(meters, TRIMMED, 1..2).await?;
    trim(meters, 3).await?;
    ensure!(meters.count(TRIMMED).await? == 14, "the retry of a deletion was applied again");

    trim(meters, 5).await?;
    let by_site = meters.count("lisbon").index("by_site").await?;
    ensure!(by_site == 16 + 11 + 2, "the other index has {by_site} rows");

    let unit = Some(TimeUnit::Seconds);
    let omitted = meters.add_index_in_unit("by_total", &["total"], Some("at"), unit).await?;
    ensure!(omitted == 0 && meters.time_unit(Some("by_total"), &[]).await? == TimeUnit::Seconds);
    Ok(())
}
