//! Stores rows in a table that splits, and lists what is stored.

use std::ops::Range;

use anyhow::{Context as _, Result, ensure};
use futures::TryStreamExt as _;
use serde::{Deserialize, Serialize};
use stela_client::ColumnType::{BigInt, Double, Timestamp, Varchar};
use stela_client::{Client, NewTable, TableHandle};
use stela_proto::nameserver::TableName;

use super::DB;
use crate::site::WAIT_TIMEOUT;
use crate::wait::until_ok;

pub const TRADES: &str = "trades";
pub const SYMBOLS: [&str; 8] = ["ada", "btc", "dot", "eth", "ltc", "sol", "xlm", "xrp"];
/// 2100-01-01 at midnight UTC, which no time to live reaches.
pub const START: u64 = 4_102_444_800_000;
pub const MINUTE: u64 = 60_000;
/// The number of minutes for which [`write()`] stores a trade of each symbol.
pub const MINUTES: u8 = 6;

#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Trade {
    pub symbol: String,
    pub at: u64,
    pub volume: i64,
    pub price: f64,
}

impl Trade {
    /// Returns the trade of a minute. The volume grows by 10 per minute.
    pub fn new(symbol: &str, minute: u8) -> Self {
        Self {
            symbol: symbol.into(),
            at: START + u64::from(minute) * MINUTE,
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

/// Makes a snapshot of the table's first partition, and waits until it is complete.
async fn flush(client: &Client) -> Result<()> {
    let admin = client.admin();
    admin.make_snapshot(TableName { db: DB.into(), name: TRADES.into(), tid: 0 }, 0).await?;
    until_ok("the snapshot is complete", WAIT_TIMEOUT, async || {
        let ops = admin.show_op_status("", "", None).await?.ops;
        ensure!(ops.iter().all(|op| op.end_time != 0), "{ops:?}");
        Ok(())
    })
    .await
}

/// Doubles the partitions of the table, and waits until the job has succeeded.
pub async fn split(client: &Client) -> Result<()> {
    let admin = client.admin();
    let trades = client.table(DB, TRADES).await?;
    let partitions = 2 * trades.schema().partition_num;

    let plan = until_ok("the table can split", WAIT_TIMEOUT, async || {
        Ok(admin.plan_split(DB, TRADES, partitions).await?)
    })
    .await?;
    ensure!(plan.job == 0 && plan.target_partitions == partitions, "{plan:?}");

    let id = admin.split_table(DB, TRADES, partitions).await?.job;
    until_ok("the split has succeeded", WAIT_TIMEOUT, async || {
        let jobs = admin.show_jobs(id).await?.jobs;
        let job = jobs.first().context("the job is not listed")?;
        ensure!(job.kind == "split" && job.status == "kDone", "{job:?}");
        Ok(())
    })
    .await
}

/// Creates the table, and leaves rows in a run from before its split, and in the log from before and after it.
pub async fn write(client: &Client) -> Result<()> {
    create(client).await?;
    let trades = client.table(DB, TRADES).await?;
    put(&trades, 0..4).await?;
    flush(client).await?;

    put(&trades, 4..5).await?;
    split(client).await?;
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

/// Splits the table again, adds columns to it, and checks that each key has its rows.
pub async fn change(client: &Client) -> Result<()> {
    split(client).await?;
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
