//! The defaults of a database, a table that has split, and its events in the timeline.

use std::ops::Range;

use anyhow::{Result, ensure};
use futures::TryStreamExt as _;
use serde::{Deserialize, Serialize};
use stela_client::ColumnType::{BigInt, Double, Timestamp, Varchar};
use stela_client::{Client, NewTable, TableHandle};
use stela_proto::nameserver::ShowTimelineRequest;

use super::{LATER, flush, split};

pub const DB: &str = "db5";
pub const TRADES: &str = "trades";
const SYMBOLS: [&str; 8] = ["ada", "btc", "dot", "eth", "ltc", "sol", "xlm", "xrp"];
const MINUTE: u64 = 60_000;
/// The number of minutes for which [`write()`] stores a trade of each symbol.
const MINUTES: u8 = 6;

#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
struct Trade {
    symbol: String,
    at: u64,
    volume: i64,
    price: f64,
}

impl Trade {
    /// Returns the trade of a minute. The volume grows by 10 per minute.
    fn new(symbol: &str, minute: u8) -> Self {
        Self {
            symbol: symbol.into(),
            at: LATER + u64::from(minute) * MINUTE,
            volume: i64::from(minute) * 10,
            price: f64::from(minute) / 4.0,
        }
    }
}

/// Creates the database with defaults, and a table that inherits them.
async fn create(client: &Client) -> Result<()> {
    let defaults = [("partitions", "1"), ("ttl_minutes", "60"), ("split_size_mb", "4096")];
    client.admin().create_db_with_defaults(DB, &defaults).await?;

    let table = NewTable::new(TRADES)
        .in_db(DB)
        .required("symbol", Varchar)
        .column("at", Timestamp)
        .column("volume", BigInt)
        .column("price", Double)
        .index("by_symbol", &["symbol"], Some("at"));
    client.create_table(table).await?;
    Ok(())
}

/// Writes a trade of each symbol for these minutes.
async fn put(trades: &TableHandle, minutes: Range<u8>) -> Result<()> {
    let of_minute = |minute| SYMBOLS.map(|symbol| Trade::new(symbol, minute));
    let rows: Vec<Trade> = minutes.flat_map(of_minute).collect();
    trades.put_all(&rows).await?;
    Ok(())
}

/// Creates the table, and leaves rows in a run from before its split, and in the log from before and after it.
pub async fn write(client: &Client) -> Result<()> {
    create(client).await?;
    let trades = client.table(DB, TRADES).await?;
    put(&trades, 0..4).await?;
    flush(client, DB, TRADES, 0).await?;

    put(&trades, 4..5).await?;
    split(client, DB, TRADES).await?;
    put(&trades, 5..MINUTES).await
}

/// Lists the defaults, the definition and the rows of the table, one fact per line.
pub async fn read(client: &Client) -> Result<String> {
    let mut lines = Vec::new();
    for (name, value) in client.table_defaults(DB).await?.iter() {
        lines.push(format!("{DB} has the default {name} = {value}"));
    }

    let trades = client.table(DB, TRADES).await?;
    let schema = trades.schema();
    let split_size_mb = schema.options.split_size_mb;
    lines.push(format!("{DB}.{TRADES} has {} partitions", schema.partition_num));
    lines.push(format!("{DB}.{TRADES} splits at {split_size_mb} MiB"));

    let rows: Vec<Trade> = trades.rows().try_collect().await?;
    for Trade { symbol, at, volume, price } in rows {
        lines.push(format!("{DB}.{TRADES} {symbol} {at} {volume} {price}"));
    }
    lines.sort();
    Ok(lines.join("\n") + "\n")
}

/// Lists the events of the table's definition, one fact per line.
pub async fn read_timeline(client: &Client) -> Result<String> {
    let filter = ShowTimelineRequest {
        kinds: vec!["table".into()],
        table: format!("{DB}/{TRADES}"),
        ..ShowTimelineRequest::default()
    };
    let events = client.admin().show_timeline(&filter).await?.events;
    ensure!(!events.is_empty(), "the timeline has no event of {DB}.{TRADES}");

    let mut facts = String::new();
    for event in events {
        facts += &format!("event at {} of {:?}, {}\n", event.time_ms, event.tables, event.level);
    }
    Ok(facts)
}

/// Checks that the stored runs can be scanned and summed, that the defaults apply, and that the table can split again.
pub async fn change(client: &Client) -> Result<()> {
    scan_and_sum(&*client.table(DB, TRADES).await?).await?;

    client.create_table(NewTable::new("inheriting").in_db(DB)).await?;
    let inheriting = client.table(DB, "inheriting").await?;
    let schema = inheriting.schema();
    ensure!(schema.partition_num == 1 && schema.options.split_size_mb == 4096, "{schema:?}");

    split_again(client).await
}

async fn scan_and_sum(trades: &TableHandle) -> Result<()> {
    let batches: Vec<_> = trades.scan_columns().await?.try_collect().await?;
    let rows: usize = batches.iter().map(|batch| batch.rows).sum();
    ensure!(rows == SYMBOLS.len() * usize::from(MINUTES), "a columnar scan finds {rows} rows");

    let totals = trades.aggregate_all::<serde_json::Value>().sum("volume").await?;
    ensure!(totals[0]["sum_volume"] == 1200, "{totals:?}");
    Ok(())
}

/// Splits the table, adds columns to it, and checks that each key has its rows.
async fn split_again(client: &Client) -> Result<()> {
    split(client, DB, TRADES).await?;
    let trades = client.table(DB, TRADES).await?;
    put(&trades, MINUTES..MINUTES + 1).await?;

    trades.add_columns(&[("venue".into(), Varchar), ("fee".into(), Double)]).await?;
    ensure!(trades.schema().columns.len() == 6, "the columns were not added");

    for symbol in SYMBOLS {
        let newest_first = (0..=MINUTES).rev();
        let expected: Vec<Trade> = newest_first.map(|minute| Trade::new(symbol, minute)).collect();
        let found: Vec<Trade> = trades.scan(symbol).await?;
        ensure!(found == expected, "the trades of {symbol} are {found:?}");
    }
    Ok(())
}
