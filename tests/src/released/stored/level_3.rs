//! Escaped keys, rows that replace others, and a table whose definition has changed.

use anyhow::{Result, ensure};
use futures::TryStreamExt as _;
use serde::{Deserialize, Serialize};
use stela_client::ColumnType::{Double, Timestamp, Varchar};
use stela_client::{Client, NewTable, Replace, Ttl};

use super::LATER;

pub const DB: &str = "db3";
const HOUR_MS: u64 = 3_600_000;
/// The key with a series of values.
const ROOF: (&str, &str) = ("lisbon", "roof");
/// Keys that only an index with escapes distinguishes, and the empty string.
const ESCAPED_KEYS: [(&str, Option<&str>); 6] = [
    ("a|b", Some("c")),
    ("a", Some("b|c")),
    ("a\\", Some("c")),
    ("a", Some("-")),
    ("a", None),
    ("", Some("")),
];

#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
struct Sample {
    site: String,
    room: Option<String>,
    at: u64,
    value: f64,
}

impl Sample {
    fn new(site: &str, room: Option<&str>, hour: u32, value: f64) -> Self {
        let at = LATER + u64::from(hour) * HOUR_MS;
        Self { site: site.into(), room: room.map(Into::into), at, value }
    }

    fn roof(hour: u32, value: f64) -> Self {
        Self::new(ROOF.0, Some(ROOF.1), hour, value)
    }
}

/// Returns the definition of a table for samples.
fn samples(name: &str) -> NewTable {
    NewTable::new(name)
        .in_db(DB)
        .required("site", Varchar)
        .column("room", Varchar)
        .column("at", Timestamp)
        .column("value", Double)
        .index("by_room", &["site", "room"], Some("at"))
        .index("by_site", &["site"], Some("at"))
}

/// Creates the database and its tables. The roof has the values 1, 2, 3 and 6 at the hours 0, 1, 2 and 4.
pub async fn write(client: &Client) -> Result<()> {
    client.create_db(DB).await?;
    client.create_table(samples("samples").partitions(1).replace(Replace::Time)).await?;
    let samples = client.table(DB, "samples").await?;
    let series = [(0, 1.0), (1, 99.0), (2, 3.0), (4, 6.0)];
    samples.put_all(&series.map(|(hour, value)| Sample::roof(hour, value))).await?;
    samples.put(&Sample::roof(1, 2.0)).await?;
    ensure!(samples.put(&Sample::roof(2, 3.0)).if_absent().await?.existed);
    samples.put(&Sample::new("lisbon", Some("hall"), 0, 10.0)).await?;
    for (n, (site, room)) in (20..).zip(ESCAPED_KEYS) {
        samples.put(&Sample::new(site, room, 0, f64::from(n))).await?;
    }
    write_changed_table(client).await
}

/// Creates a table, and changes its rows, columns, indexes and TTLs.
async fn write_changed_table(client: &Client) -> Result<()> {
    client.create_table(samples("changed").partitions(1)).await?;
    let table = client.table(DB, "changed").await?;
    table.put_all(&[0, 1, 2].map(|hour| Sample::roof(hour, 1.5))).await?;
    table.delete(ROOF).start(LATER + HOUR_MS).end(LATER + 2 * HOUR_MS).await?;

    table.add_column("note", Varchar).await?;
    table.add_index("room_only", &["room"], Some("at")).await?;
    table.drop_index("by_site").await?;
    table.set_ttl(Ttl::either(0, 50), None).await?;
    table.set_ttl(Ttl::either(0, 40), Some("room_only")).await?;
    Ok(())
}

/// Lists the definitions and rows of the tables, one fact per line.
pub async fn read(client: &Client) -> Result<String> {
    let mut lines = Vec::new();
    for name in ["samples", "changed"] {
        let table = client.table(DB, name).await?;
        let schema = table.schema();
        lines.push(format!("{DB}.{name} replace {:?}", schema.options.replace));
        for index in schema.indexes.iter().filter(|index| !index.deleted) {
            let (index, escaped, rows) = (&index.name, index.escaped, index.ttl.lat);
            lines.push(format!("{DB}.{name} index {index}, escaped {escaped}, {rows} rows"));
        }
        let rows: Vec<Sample> = table.rows().try_collect().await?;
        lines.extend(rows.iter().map(|row| format!("{DB}.{name} {row:?}")));
    }
    let samples = client.table(DB, "samples").await?;
    for key in ESCAPED_KEYS {
        let rows: Vec<Sample> = samples.scan(key).await?;
        ensure!(rows.len() == 1, "the key {key:?} must have one row, and has {rows:?}");
        lines.push(format!("{DB}.samples key {key:?} has {}", rows[0].value));
    }
    lines.sort();
    Ok(lines.join("\n") + "\n")
}

/// Replaces a stored row in every index.
pub async fn change(client: &Client) -> Result<()> {
    let samples = client.table(DB, "samples").await?;
    samples.put(&Sample::roof(1, 70.0)).await?;

    let rows: Vec<Sample> = samples.scan(ROOF).await?;
    ensure!(rows.iter().map(|row| row.value).eq([6.0, 3.0, 70.0, 1.0]), "the rows are {rows:?}");
    let by_site = samples.count(ROOF.0).index("by_site").await?;
    ensure!(by_site == 5, "the other index has {by_site} rows");
    Ok(())
}
