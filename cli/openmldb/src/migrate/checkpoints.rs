//! Checkpoints of a migration. They are stored in a table of the cluster, so that the migration can resume on any
//! machine.
//!
//! A checkpoint may lag the stored rows by a few seconds. The requests since then are retried with the same ids, and
//! the cluster deduplicates them.

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::survey::{ReplicaSummary, Table};
use anyhow::{Context as _, Result};
use serde::de::{DeserializeOwned, IgnoredAny};
use serde::{Deserialize, Serialize};
use stela_client::{Client, Code, NewTable, ReadFrom, TableHandle, Ttl};
use stela_common::clock::wall_ms;
use stela_files::rate_quota::retry_rate_limited;

use super::level;

/// The checkpoint table. It is dropped when every table is complete. No split starts while it exists.
pub(super) const CHECKPOINT_TABLE: &str = stela_types::split::MIGRATION_TABLE;
/// The number of rows fetched per request.
const PAGE_ROWS: u32 = 1000;

/// The import progress of one OpenMLDB partition.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(super) struct ImportCheckpoint {
    /// Identifies the replica that is being read.
    pub(super) copy: String,
    /// The number of rows read.
    pub(super) read: u64,
    /// The number of those rows that the table rejected.
    pub(super) refused: u64,
    /// The [checksum](super::compare::row_checksum) of the accepted rows.
    pub(super) sum: u64,
    /// The fingerprint of the replica's last entry, by which `follow` checks that the leader has the same history.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) fingerprint: Option<u64>,
}

impl ImportCheckpoint {
    /// Identifies a replica by the term and log index of its last entry, its table id and its size.
    pub(super) fn replica_id(table: &Table, replica: &ReplicaSummary) -> String {
        format!("{} {} {} {}", replica.term, replica.last, table.tid, replica.bytes)
    }
}

/// The migration state of a table, stored under its name in Stela.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) enum MigrationState {
    /// An import has started.
    Begun,
    /// New entries are replicated as OpenMLDB writes them.
    Follows,
    Complete,
}

/// Reads and writes the checkpoint table.
#[derive(Clone)]
pub(super) struct CheckpointStore {
    client: Client,
    table: Arc<TableHandle>,
}

impl CheckpointStore {
    /// Opens the checkpoint table, creating it if necessary.
    ///
    /// # Errors
    /// Fails if the checkpoint table cannot be created, or the cluster's format level is too low.
    pub(super) async fn open(client: &Client) -> Result<Self> {
        level::check_format_level(client).await?;

        // The TTL keeps the newest row of each key, whatever its age.
        let table = NewTable::new(CHECKPOINT_TABLE).ttl(Ttl::either(0, 1)).partitions(1).exist_ok();
        client.create_table(table).await.with_context(|| format!("table {CHECKPOINT_TABLE}"))?;
        Ok(Self { client: client.clone(), table: client.table("", CHECKPOINT_TABLE).await? })
    }

    /// Returns the state of a table, or `None` if its import has not started.
    pub(super) async fn state(&self, table: &str) -> Result<Option<MigrationState>> {
        self.get(&format!("table {table}")).await
    }

    pub(super) async fn set_state(&self, table: &str, state: MigrationState) -> Result<()> {
        self.set(&format!("table {table}"), &state).await
    }

    /// Returns the checkpoint of OpenMLDB partition `pid`, whose rows go to Stela table `tid`.
    pub(super) async fn import_checkpoint(
        &self,
        tid: u32,
        pid: u32,
    ) -> Result<Option<ImportCheckpoint>> {
        self.get(&format!("partition {tid} {pid}")).await
    }

    pub(super) async fn set_import_checkpoint(
        &self,
        tid: u32,
        pid: u32,
        checkpoint: &ImportCheckpoint,
    ) -> Result<()> {
        self.set(&format!("partition {tid} {pid}"), checkpoint).await
    }

    /// Returns the names of a table's indexes that came from OpenMLDB, as opposed to those added in Stela.
    pub(super) async fn indexes(&self, tid: u32) -> Result<Vec<String>> {
        Ok(self.get(&format!("indexes {tid}")).await?.unwrap_or_default())
    }

    pub(super) async fn set_indexes(
        &self,
        tid: u32,
        defined: &stela_types::schema::Table,
    ) -> Result<()> {
        let names: Vec<&str> = defined.indexes.iter().map(|index| &*index.name).collect();
        self.replace(&format!("indexes {tid}"), &names).await
    }

    /// Returns the newest term that an OpenMLDB partition had when its snapshot was fetched.
    pub(super) async fn fetched_in(&self, source: u32, pid: u32) -> Result<Option<u64>> {
        self.get(&format!("fetched {source} {pid}")).await
    }

    pub(super) async fn set_fetched_in(&self, source: u32, pid: u32, term: u64) -> Result<()> {
        self.replace(&format!("fetched {source} {pid}"), &term).await
    }

    async fn get<T: DeserializeOwned>(&self, key: &str) -> Result<Option<T>> {
        Ok(self.newest(key).await?.map(|(_, value)| value))
    }

    async fn set(&self, key: &str, value: &impl Serialize) -> Result<()> {
        self.set_at(key, value, wall_ms()).await
    }

    /// Returns the timestamp and the newest value of a key.
    pub(super) async fn newest<T: DeserializeOwned>(&self, key: &str) -> Result<Option<(u64, T)>> {
        let index = self.table.first_index();
        let row = self.client.get(&self.table, index, key.as_bytes(), 0, ReadFrom::Leader).await?;

        let decode = |(time, value): (u64, bytes::Bytes)| {
            serde_json::from_slice(&value).map(|value| (time, value))
        };
        row.map(decode)
            .transpose()
            .with_context(|| format!("table {CHECKPOINT_TABLE} has an invalid row"))
    }

    /// Writes a value that becomes the newest, even if the previous one came from a machine whose clock is ahead.
    pub(super) async fn replace(&self, key: &str, value: &impl Serialize) -> Result<()> {
        let previous_time = self.newest::<IgnoredAny>(key).await?.map_or(0, |(time, _)| time);
        self.set_at(key, value, wall_ms().max(previous_time + 1)).await
    }

    /// Writes a value with the given timestamp. The value with the latest timestamp wins.
    pub(super) async fn set_at(&self, key: &str, value: &impl Serialize, time: u64) -> Result<()> {
        let row = self.table.plain(key.to_owned(), serde_json::to_vec(value)?, time);
        retry_rate_limited(|| self.client.put(&self.table, vec![row.clone()])).await?;
        Ok(())
    }

    /// Whether the checkpoint table was dropped because the migration is complete.
    pub(super) async fn is_dropped(&self) -> bool {
        self.client.table("", CHECKPOINT_TABLE).await.is_err_and(|e| e.code == Code::TableNotFound)
    }

    /// Returns the names of the tables whose migration has started but is not complete.
    pub(super) async fn incomplete_tables(&self) -> Result<BTreeSet<String>> {
        let mut tables = BTreeSet::new();
        let mut cursor = Some(bytes::Bytes::new());
        while let Some(start) = cursor {
            let index = self.table.first_index();
            let page = self.client.traverse(&self.table, 0, index, PAGE_ROWS, start).await?;
            for (key, ..) in &page.rows {
                let table = str::from_utf8(key).ok().and_then(|key| key.strip_prefix("table "));
                if let Some(table) = table
                    && self.state(table).await? != Some(MigrationState::Complete)
                {
                    tables.insert(table.to_owned());
                }
            }
            cursor = page.next;
        }
        Ok(tables)
    }

    /// Drops the checkpoint table if every table in it is complete.
    pub(super) async fn drop_if_complete(&self) -> Result<()> {
        if !self.incomplete_tables().await?.is_empty() {
            return Ok(());
        }
        match self.client.drop_table("", CHECKPOINT_TABLE).await {
            Err(e) if e.code != Code::TableNotFound => Err(e.into()),
            _ => Ok(()),
        }
    }
}
