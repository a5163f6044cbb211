//! Creates and inspects the tables that the drills use.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use anyhow::{Context, Result};
use stela_client::{Client, TableHandle};
use stela_types::schema::{Options, Table};

/// The database of the drills.
pub const DB: &str = "drill";

/// Returns the tablet that leads the most partitions of a table, and those partitions.
///
/// # Errors
/// Fails if the table cannot be looked up, or if no partition has a leader.
pub async fn busiest_leader(client: &Client, table: &str) -> Result<(String, BTreeSet<u32>)> {
    leaders(client, table)
        .await?
        .into_iter()
        .max_by_key(|(_, pids)| pids.len())
        .context("no partition has a leader")
}

/// Returns the partitions of a table, grouped by the endpoint of their leader.
///
/// # Errors
/// Fails if the table cannot be looked up.
pub async fn leaders(client: &Client, table: &str) -> Result<BTreeMap<String, BTreeSet<u32>>> {
    let reply = client.admin().show_table(DB, table, false).await?;
    let mut by_leader: BTreeMap<String, BTreeSet<u32>> = BTreeMap::new();
    for partition in reply.tables.iter().flat_map(|row| &row.partitions) {
        if let Some(replica) =
            partition.replicas.iter().find(|replica| replica.leader && replica.alive)
        {
            by_leader.entry(replica.endpoint.clone()).or_default().insert(partition.pid);
        }
    }
    Ok(by_leader)
}

/// Creates a table without a schema, and the drills' database if it does not exist.
///
/// # Errors
/// Fails if the database or the table cannot be created.
pub async fn create_table(
    client: &Client,
    name: &str,
    partitions: u32,
    replicas: u32,
) -> Result<Arc<TableHandle>> {
    create_table_with_options(client, name, partitions, replicas, Options::default()).await
}

/// Like [`create_table`], but with the given table options.
///
/// # Errors
/// Fails if the database or the table cannot be created.
pub async fn create_table_with_options(
    client: &Client,
    name: &str,
    partitions: u32,
    replicas: u32,
    options: Options,
) -> Result<Arc<TableHandle>> {
    create_defined_table(client, &plain(name, partitions, replicas, options)).await
}

/// Creates a table from its definition, and its database if it does not exist.
///
/// # Errors
/// Fails if the database or the table cannot be created.
pub async fn create_defined_table(client: &Client, table: &Table) -> Result<Arc<TableHandle>> {
    if !client.admin().show_db().await?.names.contains(&table.db) {
        client.admin().create_db(&table.db).await?;
    }
    client.admin().create(table).await?;
    Ok(client.table(&table.db, &table.name).await?)
}

/// Returns one key for each partition of a table, in the order of the partitions. The keys start with `prefix`.
#[must_use]
pub fn key_per_partition(table: &TableHandle, prefix: &str) -> Vec<String> {
    let key_of = |pid| {
        (0u64..)
            .map(|n| format!("{prefix}-{n}"))
            .find(|key| table.partition_of(key.as_bytes()) == pid)
    };
    (0..table.schema().partition_num).filter_map(key_of).collect()
}

/// Returns the definition of a table without a schema.
#[must_use]
pub fn plain(name: &str, partitions: u32, replicas: u32, options: Options) -> Table {
    Table { db: DB.into(), options, ..Table::new(name, partitions, replicas) }
}
