//! Verifies that the stored rows match the rows that were read.

use anyhow::{Result, anyhow};
use bytes::Bytes;
use futures::stream::{self, StreamExt as _, TryStreamExt as _};
use stela_client::{Client, Code, TableHandle, Value};
use stela_types::route::murmur64;
use stela_types::row;

/// The number of rows fetched per request.
const PAGE_ROWS: u32 = 1000;
const MAX_CONCURRENT_PARTITIONS: usize = 8;

/// A row count and an order-independent checksum.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) struct Tally {
    pub(super) rows: u64,
    pub(super) sum: u64,
}

/// Returns a row's contribution to the checksum, from its key and time in the first index and its value. The result is
/// the same whether the row was stored before or after a column was added.
pub(super) fn row_checksum(table: &TableHandle, key: &[u8], time: u64, value: &[u8]) -> u64 {
    let normalized = without_added_nulls(table, value);
    murmur64(normalized.as_deref().unwrap_or(value), murmur64(key, time))
}

/// Drops the trailing nulls in added columns, which gives a row's encoding from before they were added. Returns `None`
/// if the table has no added columns or the row is invalid.
fn without_added_nulls(table: &TableHandle, value: &[u8]) -> Option<Vec<u8>> {
    let schema = table.schema();
    let original_columns = schema.first_columns();
    if schema.columns.len() <= original_columns {
        return None;
    }

    let mut values = table.decode(value).ok()?;
    let last = values.iter().rposition(|value| *value != Value::Null);
    values.truncate(last.map_or(0, |last| last + 1).max(original_columns));
    row::encode(&schema.columns[..values.len()], &values).ok()
}

/// Returns the row count of a table without fetching its rows, or `None` if the cluster's format level is too low for
/// that.
pub(super) async fn count_rows(table: &TableHandle) -> Result<Option<u64>> {
    #[derive(serde::Deserialize)]
    struct Counted {
        count: u64,
    }

    match table.aggregate_all::<Counted>().count().await {
        Ok(groups) => Ok(Some(groups.iter().map(|group| group.count).sum())),
        Err(refusal) if refusal.code == Code::LevelTooLow => Ok(None),
        Err(refusal) => Err(refusal.into()),
    }
}

/// Reads all stored rows of a table and returns their count and checksum.
pub(super) async fn tally_stored(client: &Client, table: &TableHandle) -> Result<Tally> {
    let partitions = stream::iter(0..table.schema().partition_num).map(|pid| async move {
        let mut tally = Tally::default();
        let mut cursor = Bytes::new();
        loop {
            let page = client.traverse(table, pid, table.first_index(), PAGE_ROWS, cursor).await;
            let page = page.map_err(|e| anyhow!("partition {pid} cannot be read: {}", e.text))?;
            for (key, time, value) in &page.rows {
                tally.rows += 1;
                tally.sum = tally.sum.wrapping_add(row_checksum(table, key, *time, value));
            }

            match page.next {
                Some(next) => cursor = next,
                None => return Ok::<_, anyhow::Error>(tally),
            }
        }
    });

    let add = async |total: Tally, tally: Tally| {
        Ok(Tally { rows: total.rows + tally.rows, sum: total.sum.wrapping_add(tally.sum) })
    };
    partitions.buffer_unordered(MAX_CONCURRENT_PARTITIONS).try_fold(Tally::default(), add).await
}
