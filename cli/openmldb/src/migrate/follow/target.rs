//! The followed tables, and the sink that stores their entries.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use crate::entry::Entry;
use crate::push::fetch::SnapshotFetcher;
use crate::push::receiver::{AppendError, Sink};
use crate::push::tables::TableInfo;
use crate::survey::{Index, Table};
use anyhow::{Context as _, Result, bail};
use parking_lot::{Mutex, RwLock};
use stela_client::{Client, Code, Refusal, TableHandle, WriteError};
use stela_types::schema;
use tokio::sync::Notify;

use super::super::checkpoints::CheckpointStore;
use super::super::definition;
use super::super::strings::FallbackEncoding;
use super::applier::{FollowedPartition, WriteContext};
use super::senders::SenderAllowlist;
use super::source::SourceTable;
use super::status::PartitionStatus;

/// The state of a followed table.
pub(super) struct FollowedTable {
    /// The table's definition in Stela when following started.
    pub(super) defined: schema::Table,
    pub(super) source: Mutex<Arc<SourceTable>>,
    /// The table in Stela. It is created once every leader has shown that it still has the entire log.
    pub(super) handle: OnceLock<Arc<TableHandle>>,
    pub(super) parts: Vec<FollowedPartition>,
    /// Whether this process has compared all rows of the table.
    pub(super) is_verified: AtomicBool,
    /// Since when OpenMLDB has counted fewer rows than are stored.
    pub(super) surplus_since: Mutex<Option<Instant>>,
}

impl FollowedTable {
    pub(super) fn name(&self) -> String {
        self.defined.full_name()
    }

    /// Applies the nameserver's current definition of the table, including added columns and added or dropped indexes.
    pub(super) async fn sync_definition(
        &self,
        checkpoints: &CheckpointStore,
        info: &TableInfo,
    ) -> Result<()> {
        for partition in &info.partitions {
            if let Some(part) = self.parts.iter().find(|part| part.pid == partition.pid) {
                part.status.lock().terms.clone_from(&partition.terms);
            }
        }

        let Some(handle) = self.handle.get() else { return Ok(()) };
        let table = info.table();
        let previous = self.source.lock().table.clone();

        // An index that only Stela has was either dropped in OpenMLDB or added here. The checkpoint shows which.
        let is_extra =
            |index: &schema::Index| table.indexes.iter().all(|other| other.name != index.name);
        let imported = if handle.schema().live_indexes().any(|(_, index)| is_extra(index)) {
            checkpoints.indexes(handle.tid()).await?
        } else {
            Vec::new()
        };

        if table.columns != previous.columns
            || table.versions != previous.versions
            || table.indexes != previous.indexes
            || lacks_columns_or_indexes(handle.schema(), &table)
            || outdated_indexes(handle.schema(), &table, &imported).next().is_some()
        {
            let definition = definition::define(&table, &self.defined.name, 1)?;
            self.drop_indexes(handle, &table, &imported).await?;
            checkpoints.set_indexes(handle.tid(), &definition).await?;
            self.extend_schema(handle, &definition).await?;
            *self.source.lock() = SourceTable::new(info);
        }
        Ok(())
    }

    /// Drops the indexes that OpenMLDB has dropped, because they would never get a TTL.
    async fn drop_indexes(
        &self,
        handle: &TableHandle,
        source: &Table,
        imported: &[String],
    ) -> Result<()> {
        handle.refresh().await?;
        for name in outdated_indexes(handle.schema(), source, imported) {
            match handle.drop_index(name).await {
                Err(refusal) if refusal.code == Code::IndexIsNeeded => {
                    bail!(
                        "OpenMLDB has dropped the first index, {name}: drop the table in Stela, and begin again"
                    )
                }
                dropped => dropped.with_context(|| format!("index {name}"))?,
            }
            stela_terminal::eprint_status(&format!(
                "{}: index {name} is dropped, as in OpenMLDB",
                self.name()
            ));
        }
        Ok(())
    }

    /// Adds the missing columns and indexes. Some may already have been added before an interruption.
    async fn extend_schema(&self, handle: &TableHandle, definition: &schema::Table) -> Result<()> {
        handle.refresh().await?;
        for column in &definition.columns {
            let name = &column.name;
            if handle.schema().column(name).is_none() {
                handle
                    .add_column(name, column.kind)
                    .await
                    .with_context(|| format!("column {name}"))?;
                stela_terminal::eprint_status(&format!(
                    "{}: column {name} is added, as in OpenMLDB",
                    self.name()
                ));
            }
        }

        for index in &definition.indexes {
            let name = &index.name;
            if !handle.schema().live_indexes().any(|(_, existing)| existing.name == *name) {
                let columns: Vec<&str> = index.columns.iter().map(String::as_str).collect();
                let added = handle.add_index(name, &columns, index.ts.as_deref()).await;
                added.with_context(|| format!("index {name}"))?;
                stela_terminal::eprint_status(&format!(
                    "{}: index {name} is added, as in OpenMLDB",
                    self.name()
                ));
            }
        }
        Ok(())
    }
}

/// Returns the Stela error code in an error chain, if there is one.
fn cluster_error_code(error: &anyhow::Error) -> Option<Code> {
    error.chain().find_map(|cause| match cause.downcast_ref() {
        Some(WriteError::Refused(refusal)) => Some(refusal.code),
        Some(WriteError::Unknown(_)) => None,
        None => cause.downcast_ref::<Refusal>().map(|refusal| refusal.code),
    })
}

/// Whether columns or indexes were added in OpenMLDB while no `follow` was running.
fn lacks_columns_or_indexes(target: &schema::Table, source: &Table) -> bool {
    let has = |name: &String| target.live_indexes().any(|(_, index)| index.name == *name);
    target.columns.len() < source.columns.len()
        || source.indexes.iter().any(|index| !index.dropped && !has(&index.name))
}

/// Returns the names of the indexes that OpenMLDB has dropped or redefined. Its nameserver does not list dropped
/// indexes, so `imported` distinguishes them from indexes added in Stela, which are kept.
fn outdated_indexes<'a>(
    target: &'a schema::Table,
    source: &'a Table,
    imported: &'a [String],
) -> impl Iterator<Item = &'a str> {
    let is_outdated = |index: &&schema::Index| {
        let named = || source.indexes.iter().filter(|other| other.name == index.name);
        let is_same = |other: &Index| other.columns == index.columns && other.time == index.ts;
        let is_from_source = named().next().is_some() || imported.contains(&index.name);
        let is_current = named().any(|other| !other.dropped && is_same(other));
        is_from_source && !is_current
    };
    target.live_indexes().map(|(_, index)| index).filter(is_outdated).map(|index| &*index.name)
}

/// Stores the received entries of all followed tables, which are keyed by their OpenMLDB ids.
pub(super) struct FollowSink {
    pub(super) client: Client,
    pub(super) checkpoints: CheckpointStore,
    pub(super) encoding: FallbackEncoding,
    /// The snapshot transfers in progress.
    pub(super) fetch: Arc<SnapshotFetcher>,
    pub(super) targets: RwLock<BTreeMap<u32, Arc<FollowedTable>>>,
    /// Wakes the polling loop when entries cannot be stored until it has run.
    pub(super) wake: Notify,
    pub(super) senders: SenderAllowlist,
}

impl FollowSink {
    pub(super) fn target(&self, tid: u32) -> Option<Arc<FollowedTable>> {
        self.targets.read().get(&tid).cloned()
    }

    fn with_status<T>(
        &self,
        tid: u32,
        pid: u32,
        change: impl FnOnce(&mut PartitionStatus) -> T,
    ) -> Option<T> {
        let target = self.target(tid)?;
        let part = target.parts.iter().find(|part| part.pid == pid)?;
        Some(change(&mut part.status.lock()))
    }

    fn write_context<'a>(&'a self, table: &'a TableHandle) -> WriteContext<'a> {
        WriteContext {
            client: &self.client,
            checkpoints: &self.checkpoints,
            table,
            encoding: self.encoding,
        }
    }

    pub(super) fn followed_tables(&self) -> Vec<(u32, Arc<FollowedTable>)> {
        self.targets.read().iter().map(|(tid, target)| (*tid, target.clone())).collect()
    }
}

impl Sink for FollowSink {
    type Error = anyhow::Error;

    async fn last_stored(&self, tid: u32, pid: u32) -> Option<u64> {
        self.with_status(tid, pid, |status| status.progress.last)
    }

    fn accepts(&self, from: IpAddr) -> bool {
        self.senders.accepts(from)
    }

    fn attach(&self, tid: u32, pid: u32, last: u64) -> u64 {
        self.with_status(tid, pid, PartitionStatus::attach).unwrap_or(last)
    }

    fn verify(&self, tid: u32, pid: u32, entry: &Entry) -> Result<()> {
        let verified = self.with_status(tid, pid, |status| status.verify(entry)).unwrap_or(Ok(()));
        self.wake.notify_one();
        verified
    }

    async fn store(&self, tid: u32, pid: u32, _term: u64, entries: Vec<Entry>) -> Result<()> {
        let target = self.target(tid).context("the table is not followed")?;
        let part = target.parts.iter().find(|part| part.pid == pid).context("no such partition")?;
        {
            let mut status = part.status.lock();
            status.has_received = true;
            status.silent_since = None;
        }

        let Some(table) = target.handle.get() else {
            self.wake.notify_one();
            bail!("the table is not created yet");
        };

        let source = target.source.lock().clone();
        part.status.lock().storing = true;
        let stored = Box::pin(part.store(self.write_context(table), &source, entries)).await;
        {
            let mut status = part.status.lock();
            status.storing = false;
            status.last_rejection = None;
        }

        stored.inspect_err(|error| {
            part.status.lock().dropped = cluster_error_code(error) == Some(Code::TableNotFound);
            self.wake.notify_one();
        })
    }

    fn snapshot_fetcher(&self) -> Option<Arc<SnapshotFetcher>> {
        Some(self.fetch.clone())
    }

    fn on_rejected(&self, tid: u32, pid: u32, error: &AppendError<Self::Error>) {
        self.with_status(tid, pid, |status| status.record_rejection(error));
    }
}

#[cfg(test)]
mod tests {
    use crate::survey::{Column, DataType, Ttl};

    use super::*;

    #[test]
    fn indexes_that_openmldb_has_dropped_or_redefined_are_outdated() {
        let column =
            |name: &str| Column { name: name.into(), kind: DataType::Text, not_null: false };
        let index = |(name, column, dropped): (&str, &str, bool)| {
            let name = name.into();
            let columns = vec![column.into()];
            Index { name, columns, time: None, ttl: Ttl::default(), dropped }
        };
        let with = |indexes: &[_]| {
            let indexes = indexes.iter().copied().map(index).collect();
            let columns = ["a", "b", "c", "d", "e"].map(column).into();
            Table {
                db: "db".into(),
                columns,
                indexes,
                partitions: 1,
                ..TableInfo::default().table()
            }
        };

        let before =
            with(&[("i", "a", false), ("j", "b", false), ("k", "c", false), ("own", "d", false)]);
        let here = definition::define(&before, "t", 1).unwrap();
        assert_eq!(outdated_indexes(&here, &before, &[]).count(), 0);

        // OpenMLDB drops `j` and redefines `k` on another column.
        let later =
            with(&[("i", "a", false), ("j", "b", true), ("k", "c", true), ("k", "e", false)]);
        assert_eq!(outdated_indexes(&here, &later, &[]).collect::<Vec<_>>(), ["j", "k"]);

        // An index that OpenMLDB does not list is outdated only if it was imported.
        let unlisted = with(&[("i", "a", false)]);
        let imported = ["i", "j"].map(String::from);
        assert_eq!(outdated_indexes(&here, &unlisted, &imported).collect::<Vec<_>>(), ["j"]);
    }
}
