//! The tables whose rows make reads expensive, and those that receive the writes.

use std::collections::BTreeMap;

use anyhow::Result;
use serde_json::{Value, json};
use stela_client::{Client, ColumnType, NewTable, Ttl};
use stela_proto::tablet::Target;
use stela_types::schema::limits;

pub(super) const PROBE_KEY: &str = "probe";
pub(super) const FIRST_TIME: u64 = 1_790_000_000_000;
/// The rows of the key `a` in the table `many`, one per ms.
pub(super) const MANY_ROWS: u64 = 300_000;
/// The integer columns of `many` and of `sink`.
pub(super) const NUMBER_COLUMNS: usize = 8;
/// The most rows that the client sends in one put, each with a key of one byte and no value.
const MAX_PUT_ROWS: usize = limits::REQUEST / 25;
/// The longest string that fits into a row.
pub(super) const HUGE_STRING_BYTES: usize = limits::VALUE - 100;
const WIDE_COLUMNS: usize = 1000;
const WIDE_ROWS: u64 = 10_000;
/// The rows of each of the keys `d0` and `d1` in the table `indexed`.
const DELETED_ROWS: u64 = 500;

/// The ID of each table.
#[derive(Default)]
pub(super) struct Tables(BTreeMap<String, u32>);

impl Tables {
    /// Returns the ID of a table, or 0 if it was not created.
    pub(super) fn tid(&self, name: &str) -> u32 {
        self.0.get(name).copied().unwrap_or(0)
    }

    /// Returns the first partition of a table.
    pub(super) fn target(&self, name: &str) -> Option<Target> {
        Some(Target { tid: self.tid(name), ..Target::default() })
    }
}

/// Returns a table with the columns `k` and `at`, and an index on them.
fn keyed(name: &str) -> NewTable {
    let table =
        NewTable::new(name).column("k", ColumnType::Varchar).column("at", ColumnType::Timestamp);
    table.index("k", &["k"], Some("at")).partitions(1)
}

fn with_numbers(name: &str) -> NewTable {
    let table = keyed(name).column("text", ColumnType::Varchar);
    (0..NUMBER_COLUMNS).fold(table, |table, n| table.column(&format!("v{n}"), ColumnType::Int))
}

fn definitions() -> [NewTable; 9] {
    let long_name = |n: usize| format!("{n:_>200}");
    let wide = (0..WIDE_COLUMNS)
        .fold(keyed("wide"), |table, n| table.column(&long_name(n), ColumnType::Int));
    let indexed = (1..limits::INDEXES).fold(keyed("indexed").partitions(2), |table, n| {
        let name = format!("c{n}");
        table.column(&name, ColumnType::Int).index(&name, &[&name], Some("at"))
    });
    let plain = |name| NewTable::new(name).partitions(1);
    [
        keyed("large").column("text", ColumnType::Varchar),
        with_numbers("many"),
        wide,
        indexed,
        with_numbers("spread").partitions(512),
        plain("tiny"),
        plain("probe"),
        with_numbers("sink").ttl(Ttl::either(0, 1)),
        plain("plain_sink").ttl(Ttl::either(0, 1)),
    ]
}

pub(super) async fn create(client: &Client) -> Result<Tables> {
    client.create_db("influx").await?;
    for definition in definitions() {
        client.create_table(definition).await?;
    }
    let put = async |name: &str, rows: Vec<Value>| {
        client.table("", name).await?.put_all(&rows).await?;
        anyhow::Ok(())
    };

    // JSON escapes each of these bytes with six, and a page does not end between rows with the same time.
    let control_characters = "\u{1}".repeat(HUGE_STRING_BYTES);
    put("large", vec![json!(["huge", FIRST_TIME, control_characters]); 3]).await?;
    let large = |n: u64| json!(["a", FIRST_TIME + n, format!("{n:03}{}", "x".repeat(300_000))]);
    put("large", (0..100).map(large).collect()).await?;

    let many = |n: u64| {
        json!(["a", FIRST_TIME + n, format!("visitor-{n:032}"), n, n % 7, n % 50, n, n, n, n, n])
    };
    put("many", (0..MANY_ROWS).map(many).collect()).await?;
    put("wide", (0..WIDE_ROWS).map(|n| json!({"k": "a", "at": FIRST_TIME + n})).collect()).await?;
    let deleted = |n: u64| json!({"k": format!("d{}", n % 2), "at": FIRST_TIME + n});
    put("indexed", (0..2 * DELETED_ROWS).map(deleted).collect()).await?;
    put("probe", vec![json!({"key": PROBE_KEY, "value": "value"})]).await?;

    // One log entry has all of these rows.
    let tiny = client.table("", "tiny").await?;
    let rows = (0..MAX_PUT_ROWS as u64).map(|n| tiny.plain("k", "", FIRST_TIME + n));
    client.put(&tiny, rows.collect()).await?;

    let created = client.tables("").await?.into_iter().map(|table| table.definition);
    Ok(Tables(created.map(|table| (table.name, table.tid.0)).collect()))
}
