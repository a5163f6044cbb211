//! Checks the storage quota.

use std::ops::RangeInclusive;

use anyhow::{Result, bail, ensure};
use stela_client::{Client, Code, Deletion, ReadFrom, TableHandle, WriteError};

use super::WAIT_TIMEOUT;
use crate::wait::until_ok;
use crate::workload::key_per_partition;

pub const MAX_BYTES: u64 = 1 << 20;
const VALUE: &[u8] = &[b'v'; 64 << 10];
/// The prefix of the keys with the large rows.
const FILLER: &str = "filler";

/// Writes twice the quota to an empty table. Tablets learn the total size with a delay, so they may accept all of it.
pub async fn fill(client: &Client, table: &TableHandle) -> Result<()> {
    let keys = key_per_partition(table, FILLER);
    let offsets = (0..2 * MAX_BYTES).step_by(VALUE.len());
    for (stored, key) in offsets.zip(keys.iter().cycle()) {
        match client.put(table, vec![table.plain(key.clone(), VALUE, 1 + stored)]).await {
            Ok(_) => {}
            Err(WriteError::Refused(e))
                if e.code == Code::QuotaExceeded && stored >= MAX_BYTES * 3 / 4 =>
            {
                break;
            }
            Err(e) => bail!("a put failed with {stored} of {MAX_BYTES} bytes stored: {e}"),
        }
    }
    Ok(())
}

/// Checks a table that [`fill`] has filled, empties it, and fills it again. Tablets keep their last grant while there
/// is no controller, so only these changes prove that the current controller enforces the quota.
pub async fn check(client: &Client, table: &TableHandle, unlimited: &TableHandle) -> Result<()> {
    await_rejection(client, table).await?;
    await_stored_bytes(client, table, MAX_BYTES..=3 * MAX_BYTES).await?;

    // Other databases, reads and deletions are unaffected by the quota.
    put_to_each_partition(client, unlimited).await?;
    for key in key_per_partition(table, FILLER) {
        let row = client.get(table, 0, key.as_bytes(), 0, ReadFrom::Leader).await?;
        ensure!(row.is_some_and(|(_, value)| value == VALUE), "{key} cannot be read at the quota");
        client.delete(table, 0, key.as_bytes(), Deletion::default()).await?;
    }

    await_stored_bytes(client, table, 0..=MAX_BYTES / 8).await?;
    until_ok("puts resume after the deletion", WAIT_TIMEOUT, async || {
        put_to_each_partition(client, table).await
    })
    .await?;

    fill(client, table).await?;
    await_rejection(client, table).await
}

/// Waits until `ShowQuotas` reports a size in this range for the table's database.
async fn await_stored_bytes(
    client: &Client,
    table: &TableHandle,
    expected: RangeInclusive<u64>,
) -> Result<()> {
    until_ok(&format!("the database stores {expected:?} bytes"), WAIT_TIMEOUT, async || {
        let quotas = client.admin().show_quotas().await?.quotas;
        let row = quotas.iter().find(|row| row.db == table.db());
        ensure!(
            row.is_some_and(|row| expected.contains(&row.stored_bytes)),
            "the quotas are {quotas:?}"
        );
        Ok(())
    })
    .await
}

/// Waits until every partition rejects puts with an error that names the database and its quota.
async fn await_rejection(client: &Client, table: &TableHandle) -> Result<()> {
    let expected =
        format!("database '{}' has reached its storage quota of {MAX_BYTES} bytes", table.db());
    until_ok("the storage quota rejects puts", WAIT_TIMEOUT, async || {
        for key in key_per_partition(table, "small") {
            match client.put(table, vec![table.plain(key, "v", 1)]).await {
                Err(WriteError::Refused(e))
                    if e.code == Code::QuotaExceeded && e.text.contains(&expected) => {}
                other => bail!("a put returned {other:?}"),
            }
        }
        Ok(())
    })
    .await
}

async fn put_to_each_partition(client: &Client, table: &TableHandle) -> Result<()> {
    for key in key_per_partition(table, "small") {
        client.put(table, vec![table.plain(key, "v", 1)]).await?;
    }
    Ok(())
}
