//! The tables of the drills.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use anyhow::{Context, Result};
use stela_client::{Client, TableHandle};
use stela_types::schema::{Options, Table};

/// The database of the drills.
pub const DB: &str = "drill";

/// The tablet that leads most partitions of a table, and these partitions.
///
/// # Errors
/// The table cannot be shown.
pub async fn busiest_leader(client: &Client, table: &str) -> Result<(String, BTreeSet<u32>)> {
    leaders(client, table)
        .await?
        .into_iter()
        .max_by_key(|(_, pids)| pids.len())
        .context("no partition has a leader")
}

/// The partitions of a table by their leader.
///
/// # Errors
/// The table cannot be shown.
pub async fn leaders(client: &Client, table: &str) -> Result<BTreeMap<String, BTreeSet<u32>>> {
    let shown = client.admin().show_table(DB, table, false).await?;
    let mut led: BTreeMap<String, BTreeSet<u32>> = BTreeMap::new();
    for partition in shown.tables.iter().flat_map(|t| &t.partitions) {
        if let Some(r) = partition.replicas.iter().find(|r| r.leader && r.alive) {
            led.entry(r.endpoint.clone()).or_default().insert(partition.pid);
        }
    }
    Ok(led)
}

/// Creates the drills' database and a table without a schema.
///
/// # Errors
/// It cannot be created.
pub async fn create_table(
    client: &Client,
    name: &str,
    partitions: u32,
    replicas: u32,
) -> Result<Arc<TableHandle>> {
    create(client, name, partitions, replicas, Options::default()).await
}

/// The same with options.
///
/// # Errors
/// It cannot be created.
pub async fn create(
    client: &Client,
    name: &str,
    partitions: u32,
    replicas: u32,
    options: Options,
) -> Result<Arc<TableHandle>> {
    if !client.admin().show_db().await?.names.iter().any(|n| n == DB) {
        client.admin().create_db(DB).await?;
    }
    client.admin().create(&plain(name, partitions, replicas, options)).await?;
    Ok(client.table(DB, name).await?)
}

/// The definition of a table without a schema.
#[must_use]
pub fn plain(name: &str, partitions: u32, replicas: u32, options: Options) -> Table {
    Table { db: DB.into(), options, ..Table::new(name, partitions, replicas) }
}
