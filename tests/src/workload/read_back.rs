//! Reads every row back.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use stela_client::{Client, Range, ReadFrom, TableHandle};

use super::DB;
use super::load::unpadded_value;
use super::tally::Tally;
use crate::history::{Answer, History, Op};

/// The client number of these reads in the history.
const READ_BACK_PROCESS: u64 = 1000;
const APPLY_TIMEOUT: Duration = Duration::from_secs(30);
const APPLY_POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Reads every key of these tables from the leader and from each replica, and records the results in the history.
///
/// # Errors
/// Fails if a table or one of its keys cannot be read.
pub async fn read_back(
    client: &Client,
    tables: &[impl AsRef<str>],
    tally: &Tally,
    history: &History,
) -> Result<()> {
    for (table_index, table) in tables.iter().map(AsRef::as_ref).enumerate() {
        let handle = client.table(DB, table).await?;
        let rows = client.admin().show_table(DB, table, false).await?;
        let table_row = rows.tables.first().context("the nameserver does not list the table")?;

        let mut applied_partitions = BTreeSet::new();
        for key in tally.keys.iter().filter(|(_, table)| **table == table_index).map(|(key, _)| key)
        {
            let pid = handle.partition_of(key.as_bytes());
            let partition = table_row.partitions.iter().find(|partition| partition.pid == pid);
            let replicas =
                &partition.context("the nameserver does not list the partition")?.replicas;

            // Writes have stopped, so one wait for each partition is enough.
            if applied_partitions.insert(pid) {
                for replica in replicas {
                    await_applied(client, &handle, key.as_bytes(), &replica.endpoint).await?;
                }
            }

            let endpoints = replicas.iter().map(|replica| Some(replica.endpoint.clone()));
            for at in std::iter::once(None).chain(endpoints) {
                let context = || format!("key {key} at {at:?}");
                let table = handle.name().to_owned();
                let op = Op::Scan { table, key: key.clone(), limit: 0, at: at.clone() };
                let call = history.invoke(READ_BACK_PROCESS, op);
                match scan(client, &handle, key.as_bytes(), at.as_deref()).await {
                    Ok(rows) => history.ok(call, Answer { rows: Some(rows), ..Answer::default() }),
                    Err(e) => {
                        history.fail(call, e.to_string());
                        return Err(e).with_context(context);
                    }
                }
            }
        }
    }
    Ok(())
}

/// Waits until a replica has applied all entries that the leader of the key's partition has committed. A follower learns
/// of a commit some milliseconds after the writer, and the nameserver's offsets may precede the last write.
pub(crate) async fn await_applied(
    client: &Client,
    table: &TableHandle,
    key: &[u8],
    endpoint: &str,
) -> Result<()> {
    let range = Range { limit: 1, ..Range::default() };
    let started = Instant::now();
    let committed = client.scan(table, 0, key, range, ReadFrom::Leader).await?.commit;

    loop {
        let scanned = client.scan_at(endpoint, table, 0, key, range).await;
        let applied = scanned.with_context(|| format!("the replica at {endpoint}"))?.commit;
        if applied >= committed {
            return Ok(());
        }

        ensure!(
            started.elapsed() < APPLY_TIMEOUT,
            "{endpoint} has applied only {applied} of {committed} entries of table {}",
            table.name()
        );
        tokio::time::sleep(APPLY_POLL_INTERVAL).await;
    }
}

/// Returns all rows of a key, newest first, from the replica `replica`, or from the leader if `replica` is `None`.
async fn scan(
    client: &Client,
    table: &TableHandle,
    key: &[u8],
    replica: Option<&str>,
) -> Result<Vec<(u64, String)>> {
    let mut rows = Vec::new();
    let mut range = Range::default();
    loop {
        let page = match replica {
            None => client.scan(table, 0, key, range, ReadFrom::Leader).await?,
            Some(endpoint) => client.scan_at(endpoint, table, 0, key, range).await?,
        };
        let finished = page.finished;
        for (ts, value) in page.rows {
            rows.push((ts, unpadded_value(&value)));
        }

        // Timestamps are unique within a key, so the next page starts just below the last row.
        match rows.last() {
            Some((ts, _)) if !finished && *ts > 1 => range.st = ts - 1,
            _ => return Ok(rows),
        }
    }
}
