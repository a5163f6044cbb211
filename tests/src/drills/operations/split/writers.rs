//! Writers whose requests span partitions, so that a split divides them.

use std::sync::Arc;
use std::time::Instant;

use anyhow::{Result, ensure};
use serde::{Deserialize, Serialize};
use stela_client::ColumnType::{Timestamp, Varchar};
use stela_client::{Client, NewTable, TableHandle};
use tokio_util::sync::CancellationToken;

use super::THINK_TIME;
use crate::released::http;
use crate::site::WAIT_TIMEOUT;
use crate::truthfulness::observe;
use crate::workload::DB;

/// A table with two indexes.
pub(super) const LEDGER: &str = "ledger";
/// A table that line protocol creates.
pub(super) const POINTS: &str = "points";
/// The number of keys, all of which get a row in each batch.
const KEYS: u64 = 24;
const FIRST_TIME_MS: u64 = 1_766_000_000_000;

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct Payment {
    card: String,
    shop: String,
    at: u64,
}

#[derive(Deserialize)]
struct PointCounts {
    count: u64,
    count_a: u64,
    count_b: u64,
}

pub(super) async fn create_ledger(client: &Client) -> Result<Arc<TableHandle>> {
    let table = NewTable::new(LEDGER)
        .in_db(DB)
        .column("card", Varchar)
        .column("shop", Varchar)
        .column("at", Timestamp)
        .index("by_card", &["card"], Some("at"))
        .index("by_shop", &["shop"], Some("at"));
    client.create_table(table).await?;
    Ok(client.table(DB, LEDGER).await?)
}

/// Writes batches, and deletes one row of each from both indexes. Every second batch has an idempotency key, and is
/// repeated after the split, which must have no effect.
pub(super) async fn write_ledger(
    table: Arc<TableHandle>,
    stop: CancellationToken,
) -> Result<String> {
    let mut expected = Vec::new();
    let mut batches = 0;
    while !stop.is_cancelled() {
        let mut rows = payments(batches);
        let put = table.put_all(&rows);
        let put = if batches % 2 == 0 { put.once(batches.to_string()) } else { put };
        observe(&table, None, put).await?;

        let deleted = rows.swap_remove(usize::try_from(batches % KEYS)?);
        table.delete(&deleted.card).start(deleted.at).await?;
        expected.extend(rows);
        batches += 1;
        tokio::time::sleep(THINK_TIME).await;
    }

    for batch in (0..batches).step_by(2) {
        table.put_all(&payments(batch)).once(batch.to_string()).await?;
    }

    expected.sort();
    for column in ["card", "shop"] {
        let index = format!("by_{column}");
        let mut stored = Vec::new();
        for key in 0..KEYS {
            let rows: Vec<Payment> = table.scan(format!("{column}{key}")).index(&index).await?;
            stored.extend(rows);
        }
        stored.sort();
        ensure!(
            stored == expected,
            "{index} differs: {} rows for {}",
            stored.len(),
            expected.len()
        );
    }
    Ok(format!("both indexes have the rows of {batches} batches once"))
}

fn payments(batch: u64) -> Vec<Payment> {
    let payment = |key| Payment {
        card: format!("card{key}"),
        shop: format!("shop{}", (key + batch / KEYS) % KEYS),
        at: FIRST_TIME_MS + batch,
    };
    (0..KEYS).map(payment).collect()
}

/// Writes batches of points, and checks that each point is stored once and has both of its fields.
pub(super) async fn write_points(
    client: Client,
    endpoints: Arc<[String]>,
    stop: CancellationToken,
) -> Result<String> {
    let mut batches = 0;
    while !stop.is_cancelled() {
        write_point_batch(&endpoints, batches).await?;
        batches += 1;
        tokio::time::sleep(THINK_TIME).await;
    }

    let table = client.table(DB, POINTS).await?;
    let count = stela_client::Function::Count;
    let totals: Vec<PointCounts> =
        table.aggregate_all().count().of(count, "a").of(count, "b").await?;
    let counts: Vec<_> =
        totals.iter().map(|total| [total.count, total.count_a, total.count_b]).collect();
    let points = batches * KEYS;
    ensure!(counts == [[points; 3]], "{points} points were written, but the counts are {counts:?}");
    Ok(format!("{points} points have both fields"))
}

/// Sends each field of a batch in its own request, so that the servers have to merge them.
pub(super) async fn write_point_batch(endpoints: &[String], batch: u64) -> Result<()> {
    let path = format!("/write?db={DB}&precision=ms");
    let time = FIRST_TIME_MS + batch;
    for field in ["a", "b"] {
        let lines: Vec<String> =
            (0..KEYS).map(|key| format!("{POINTS},host=h{key} {field}=1 {time}")).collect();
        call_any_server(endpoints, "POST", &path, &lines.join("\n")).await?;
    }
    Ok(())
}

/// Sends an HTTP request to random servers until one is available, and returns the body of its response.
pub(super) async fn call_any_server(
    endpoints: &[String],
    method: &str,
    path: &str,
    body: &str,
) -> Result<String> {
    let started = Instant::now();
    loop {
        let endpoint = &endpoints[rand::random_range(0..endpoints.len())];
        match http::call(endpoint, method, path, body).await {
            Ok((200..300, response)) => return Ok(response),
            failure => {
                let is_retryable = matches!(failure, Ok((500.., _)) | Err(_));
                ensure!(
                    is_retryable && started.elapsed() < WAIT_TIMEOUT,
                    "{method} {path}: {failure:?}"
                );
            }
        }
        tokio::time::sleep(THINK_TIME).await;
    }
}
