//! Finds or creates the table into which a file is inserted, and reads and writes its rows.
//!
//! That table is the *target*. It is an `UnopenedTarget` while only its cluster and name are known, so that the
//! operator can confirm the insert before anything is created.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Instant;

use anyhow::{Context as _, Result, bail, ensure};
use bytes::Bytes;
use stela_client::{
    Client, Code, Filter, Range, ReadFrom, Row, TableHandle, Throttling, TimeMatch, WriteError,
};
use stela_common::clock::wall_ms;
use stela_files::rate_quota::retry_rate_limited;
use stela_types::schema::Table;
use tokio::sync::Semaphore;

use super::mapping::content_hash;
use crate::admin::lost::file::SavedFile;
use crate::admin::lost::list::Catalog;
use crate::admin::lost::replay::{IndexEntry, identity_hash};
use crate::admin::{Cluster, resolve_table, with_prefix};

/// The name of the target, and a client of the cluster that accepts its writes. The table may not exist yet.
pub(super) struct UnopenedTarget {
    client: Client,
    pub db: String,
    pub name: String,
}

impl UnopenedTarget {
    /// Finds the named table, or else the one from which the file was saved.
    pub(super) async fn find(
        cluster: &Cluster,
        local: Client,
        file: &SavedFile,
        table_name: Option<&str>,
    ) -> Result<Self> {
        if let Some(table_name) = table_name {
            let (db, name) = resolve_table(&local, table_name).await?;
            let client = primary_of(cluster, &local, db).await?.unwrap_or(local);
            return Ok(Self { client, db: db.into(), name: name.into() });
        }

        let dropped = || dropped_table_error(file);
        let current = file.current.as_ref().filter(|table| table.hidden.is_none());
        let current = current.with_context(dropped)?;
        let Some(client) = primary_of(cluster, &local, &current.db).await? else {
            return Ok(Self { client: local, db: current.db.clone(), name: current.name.clone() });
        };

        // The standby may not know yet that the primary has renamed the table, or has given its name to another.
        // The table is therefore found by its stream ID, which is the same in both clusters.
        let catalog = Catalog::read(&client).await?;
        let table = current.stream.and_then(|stream| catalog.visible_with_stream(stream));
        let table = table.with_context(dropped)?;
        Ok(Self { client, db: table.db.clone(), name: table.name.clone() })
    }

    /// Creates the table with the saved definition, unless it exists already, as it does when an insert is repeated.
    pub(super) async fn create(&self, saved: &Table) -> Result<()> {
        let admin = self.client.admin();
        let tablets = admin.show_tablet().await.map_err(with_prefix("no tablets"))?.tablets.len();
        let replicas = saved.replica_num.min(u32::try_from(tablets)?);

        // The other options concern placement and durability, and may not suit this cluster.
        let mut table = Table::new(&self.name, saved.partition_num, replicas);
        table.db.clone_from(&self.db);
        table.columns.clone_from(&saved.columns);
        table.column_sources.clone_from(&saved.column_sources);
        table.indexes = saved.live_indexes().map(|(_, index)| index.clone()).collect();
        table.options.replace = saved.options.replace;

        match admin.create(&table).await {
            Err(error) if error.code != Code::TableExists => {
                bail!("cannot create table {}: {}", table.full_name(), error.text)
            }
            _ => Ok(()),
        }
    }

    pub(super) async fn open(self) -> Result<Target> {
        let handle = self.client.table(&self.db, &self.name).await;
        let handle = handle.map_err(with_prefix(&format!("table {}", self.name)))?;
        let table = handle.schema().clone();
        let merges = handle.merges_points() && table.options.replace.is_nothing();
        let layout = stela_types::point::layout_of(&table).filter(|_| merges);
        Ok(Target { table, layout, client: self.client, handle })
    }
}

fn dropped_table_error(file: &SavedFile) -> String {
    let Table { db, name, .. } = &file.table;
    if !file.is_defined {
        return format!(
            "table {} was dropped, and the file does not record its definition: create a table with the same columns and indexes, and name it with --table",
            file.listing.tid
        );
    }
    format!(
        "the file belongs to a table {db}.{name} that was dropped, or replaced after a failover: insert the rows into a new table with --table NAME --create, or into an existing one with --table NAME"
    )
}

/// Connects to the primary if the cluster is a standby for this database.
async fn primary_of(cluster: &Cluster, local: &Client, db: &str) -> Result<Option<Client>> {
    let status = match local.admin().show_replication().await {
        Err(error) if error.code == Code::LevelTooLow => return Ok(None),
        status => status.map_err(with_prefix("cannot show the replication"))?,
    };

    let is_replicated =
        status.databases.is_empty() || status.databases.iter().any(|name| name == db);
    let primary =
        status.clusters.iter().find(|row| row.is_primary && !row.is_self && is_replicated);
    let Some(primary) = primary else { return Ok(None) };

    // Listing the tables only tests whether the primary accepts the caller's credentials.
    let cause = match cluster.connect_to(primary).await {
        Ok(client) => match client.admin().show_table(db, "", false).await {
            Err(error) if error.code == Code::NotAllowed => error.text,
            _ => return Ok(Some(client)),
        },
        Err(error) => format!("{error:#}"),
    };
    bail!(
        "cannot write to the primary {}: {cause}; if the clusters have separate users, add an admin with the same name and password to both, and log in with --user and --password_file",
        primary.alias
    )
}

/// The rows that an index has for one key and time.
#[derive(Default)]
pub(super) struct ExistingRows {
    /// The number of copies of each value, by its [`content_hash`].
    pub copies: HashMap<u64, u64>,
    /// The newest row of each point, by its [`identity_hash`].
    pub points: HashMap<u64, Bytes>,
    /// Whether the index's TTL would not keep another such row.
    pub is_expired: bool,
}

/// The open table that receives the rows.
pub(super) struct Target {
    pub client: Client,
    pub handle: Arc<TableHandle>,
    pub table: Table,
    /// The layout of the identity, if the table can have several points with one key and time.
    pub layout: Option<Vec<u8>>,
}

impl Target {
    pub(super) fn replaces_rows(&self) -> bool {
        !self.table.options.replace.is_nothing()
    }

    /// Reads the rows that have the key and the time of an entry.
    pub(super) async fn rows_at(&self, entry: &IndexEntry) -> Result<ExistingRows> {
        let IndexEntry { index, ref key, ts, .. } = *entry;

        // A scan runs backwards in time, from `st` (inclusive) to `et` (exclusive). That cannot select time 0, because
        // a bound of 0 means no bound. A scan returns rows with time 0 only while it has fewer than `at_least` rows, so
        // that case asks for as many as possible from time 1 downwards, and the loop ignores those with time 1.
        let mut range = match ts {
            0 => Range { st: 1, limit: u32::MAX, at_least: u32::MAX, ..Range::default() },
            _ => Range { st: ts, et: ts - 1, ..Range::default() },
        };

        let mut existing = ExistingRows::default();
        loop {
            let page = self.client.scan(&self.handle, index, key, range, ReadFrom::Leader).await?;
            for (_, value) in page.rows.iter().filter(|(time, _)| *time == ts) {
                *existing.copies.entry(content_hash(&self.table, value)).or_default() += 1;
                if let Some(identity) = identity_hash(self.layout.as_deref(), value) {
                    existing.points.entry(identity).or_insert_with(|| value.clone());
                }
            }

            if page.finished {
                break;
            }
            ensure!(ts != 0, "a key has too many rows with time 0: use stela lost export instead");
            range.skip += u32::try_from(page.rows.len())?;
        }

        existing.is_expired = self.is_expired(entry).await?;
        Ok(existing)
    }

    /// Returns whether the TTL would remove a new row with this entry, or would make room for it by removing a row that
    /// is at least as new.
    async fn is_expired(&self, entry: &IndexEntry) -> Result<bool> {
        let retention = self.table.indexes[entry.index as usize].retention();

        // A TTL by count (`lat`) keeps the newest rows of a key, so it matters how many rows rank before the new one.
        // Rows with the same time count too, unless the new row would replace them.
        let mut position = 0;
        if retention.ttl.lat != 0 {
            let et_kind = if self.replaces_rows() { TimeMatch::Gt } else { TimeMatch::Ge };
            let newer = Some(Filter { et: entry.ts, et_kind, ..Filter::default() });
            position = self
                .client
                .count(&self.handle, entry.index, &entry.key, newer, ReadFrom::Leader)
                .await?;
        }
        Ok(retention.expired(entry.ts, position, wall_ms()))
    }

    /// Merges rows into their points.
    pub(super) async fn merge(&self, rows: &[Row]) -> Result<()> {
        // `merge_points` requires a semaphore for its reads. This one imposes no limit.
        let reads = Semaphore::new(Semaphore::MAX_PERMITS);
        let throttling =
            Throttling { reads: &reads, wait_until: Instant::now(), reads_first: true };
        let merge = || async {
            self.handle.merge_points(rows.to_vec(), throttling).await.map_err(WriteError::Refused)
        };
        let oversized = retry_rate_limited(merge).await?.oversized;
        ensure!(oversized == 0, "{oversized} points would become too large: use stela lost export");
        Ok(())
    }

    /// Writes a batch. If `are_unique`, a concurrent insert of the same rows cannot duplicate them.
    pub(super) async fn write(&self, rows: &[Row], are_unique: bool) -> Result<(), WriteError> {
        if are_unique && !self.replaces_rows() {
            match retry_rate_limited(|| self.client.put_if_absent(&self.handle, rows.to_vec()))
                .await
            {
                // Tablets with `--data_format=1` have no conditional puts.
                Err(WriteError::Refused(error)) if error.code == Code::InvalidParameter => {}
                outcome => return outcome.map(drop),
            }
        }
        retry_rate_limited(|| self.client.put(&self.handle, rows.to_vec())).await.map(drop)
    }
}
