//! The last step of a backup: builds the manifest from the uploaded partitions, and writes it after the metadata.

use std::collections::{BTreeMap, BTreeSet};

use stela_types::code::{Code, Refusal};
use stela_types::schema::Table;
use stela_types::split::SPLIT_LEVEL;

use super::{BackupCoordinator, PartitionTask, taken_over_error};
use crate::chunk::RUNS_LEVEL;
use crate::completeness::Watermarks;
use crate::layout::PRIVATE_FILES;
use crate::lease::BackupLease;
use crate::location::Error;
use crate::manifest::{Backup, TableBackup};
use crate::source::{self, SCHEDULE_SETTING, TABLE_HISTORY_LEVEL};
use crate::{catalog, probe, split};

impl BackupCoordinator<'_> {
    /// Writes the metadata and the manifest, which completes the backup.
    pub(super) async fn complete(
        &self,
        written: Vec<PartitionTask>,
        earlier_tables: Vec<Table>,
        time: u64,
        mut watermarks: Watermarks,
        cluster: &str,
    ) -> Result<Backup, Error> {
        let refused = |e: Refusal| Error::Rejected(e.text);
        let mut tables = self.assemble_tables(written, earlier_tables).await?;
        watermarks.lower_to(Watermarks::read(self.client).await?);
        for saved in &mut tables {
            watermarks.annotate(saved, time);
        }

        let since = earliest_restorable(&tables);
        let gaps = self.log_ends.find_gaps(&tables, time);

        // Only a cluster-wide backup has the settings and the list of databases.
        let mut settings = Vec::new();
        let mut databases = Vec::new();
        if self.lease.source.is_empty() {
            settings = self.read_settings().await.map_err(refused)?;
            databases = self.client.admin().show_db().await.map_err(refused)?.names;
        }
        let table_defaults = source::table_defaults(
            self.client,
            self.options.db.as_deref(),
            self.options.table.as_deref(),
        )
        .await
        .map_err(refused)?;

        // Servers before version 0.4, which introduced runs, have no quotas. Neither has a single table.
        let mut quotas = Vec::new();
        if self.level >= RUNS_LEVEL && self.options.table.is_none() {
            quotas = source::quotas(self.client).await.map_err(refused)?;
            quotas.retain(|(db, _)| self.options.db.as_ref().is_none_or(|selected| selected == db));
        }

        // The level may have risen during the backup. A version that ignores runs would delete them as unneeded.
        let has_runs = tables.iter().any(TableBackup::has_runs);
        let level = if has_runs { self.level.max(RUNS_LEVEL) } else { self.level };
        let has_splits = tables.iter().any(|saved| saved.table.split.is_some());
        let level = if has_splits { level.max(SPLIT_LEVEL) } else { level };
        let backup = Backup {
            format: Backup::format(),
            name: self.lease.name.clone(),
            cluster: cluster.to_owned(),
            level,
            time,
            started_at: self.lease.started_at,
            id: self.lease.id.clone(),
            of: self.lease.source.clone(),
            // Tables that were dropped before the previous backup are only in that one.
            since: since.unwrap_or(time).max(self.previous_time).min(time),
            databases,
            table_defaults,
            quotas,
            settings,
            tables,
            scheduled: self.options.scheduled,
            gaps,
        };

        if backup.of.is_empty() {
            self.write_metadata(&backup).await?;
        }
        self.write_manifest(&backup).await?;
        self.remove_leftovers(&backup).await;
        Ok(backup)
    }

    /// Groups the uploaded partitions by table, and keeps only the chunks that a restore may need.
    async fn assemble_tables(
        &self,
        written: Vec<PartitionTask>,
        earlier_tables: Vec<Table>,
    ) -> Result<Vec<TableBackup>, Error> {
        // Definitions may have changed since the backup started.
        let current_tables = self.tables().await?;
        let earlier_tables: BTreeMap<u32, Table> =
            earlier_tables.into_iter().map(|table| (table.tid.0, table)).collect();
        let mut definitions: BTreeMap<u32, Table> = BTreeMap::new();
        for mut table in current_tables {
            if self.level < TABLE_HISTORY_LEVEL {
                table = mark_unfilled_indexes(table, &earlier_tables);
            }
            definitions.insert(table.tid.0, table);
        }

        let mut tables: Vec<TableBackup> = Vec::new();
        for mut task in written {
            if self.options.log {
                task.stored.prune_before(task.previous_time);
            } else {
                // Without the log, only the final state can be restored.
                task.stored.chunks =
                    task.stored.required_chunks(None).unwrap_or(task.stored.chunks);
            }

            // The tasks of a table are adjacent and ordered by partition ID.
            match tables.last_mut().filter(|saved| saved.table.tid == task.table.tid) {
                Some(table) => table.partitions.push(task.stored),
                None => {
                    let Some(table) = definitions.get(&task.table.tid.0) else { continue };
                    tables.push(TableBackup {
                        table: table.clone(),
                        partitions: vec![task.stored],
                        complete_until: None,
                    });
                }
            }
        }

        // A partition that has split since its upload was saved with all its keys.
        for saved in &mut tables {
            split::set_partition_count(&mut saved.table, saved.partitions.len());
        }
        Ok(tables)
    }

    /// Returns the settings of the cluster, including the backup schedule.
    async fn read_settings(&self) -> Result<Vec<(String, String)>, Refusal> {
        let admin = self.client.admin();
        let mut rows = admin.conf_get("").await?.rows;
        match admin.conf_get(SCHEDULE_SETTING).await {
            Ok(schedule) => rows.extend(schedule.rows),
            // No schedule is configured.
            Err(e) if e.code == Code::InvalidParameter => {}
            Err(e) => return Err(e),
        }
        Ok(rows.into_iter().map(|row| (row.key, row.value)).collect())
    }

    /// Saves the cluster metadata and the access policy, if the nameserver provides them as requested.
    async fn write_metadata(&self, backup: &Backup) -> Result<(), Error> {
        let private = PRIVATE_FILES.map(|name| Backup::path(&backup.name, name));
        match self.client.admin().saved_metadata(!self.options.without_passwords).await {
            // An older nameserver ignores the request to omit password hashes.
            Ok(saved) if self.options.without_passwords && !saved.without_passwords => {
                tracing::warn!("the backup has no metadata, since it would have passwords");
            }
            Ok(saved) => {
                let [metadata, access] = &private;
                self.location.write(metadata, saved.data).await?;
                if !saved.access.is_empty() {
                    self.location.write(access, saved.access).await?;
                }
            }
            // An older nameserver gives the metadata to admins only.
            Err(e) if e.code == Code::NotAllowed => {
                tracing::warn!(error = e.text, "the backup has no metadata");
            }
            Err(e) => return Err(Error::Rejected(e.text)),
        }
        Ok(())
    }

    /// Checks the chunks and the lease, and then writes the manifest.
    async fn write_manifest(&self, backup: &Backup) -> Result<(), Error> {
        // Another process may have deleted files or taken over the backup.
        let missing = catalog::missing_chunks(self.location, backup.chunks()).await?;
        if BackupLease::read(self.location, &backup.name).await?.as_ref() != Some(&self.lease) {
            return Err(taken_over_error());
        }
        if let Some(path) = missing.first() {
            let text = format!("{path} was deleted during the backup: retry the command");
            return Err(Error::Rejected(text));
        }

        probe::read_back(self.location, backup).await?;
        backup.for_storage().write(self.location).await
    }

    /// Removes the files that were only needed to resume. Any that remain are removed when the backup is deleted.
    async fn remove_leftovers(&self, backup: &Backup) {
        let private = PRIVATE_FILES.map(|name| Backup::path(&backup.name, name));
        let needed: BTreeSet<&str> = backup.chunks().map(|chunk| chunk.path.as_str()).collect();
        let manifest = Backup::path(&backup.name, crate::manifest::FILE);
        for (path, _) in self.location.files(&backup.name).await.unwrap_or_default() {
            if path != manifest && !private.contains(&path) && !needed.contains(path.as_str()) {
                let _ = self.location.delete(&path).await;
            }
        }
    }
}

/// Returns the earliest point in time to which all partitions can be restored, or `None` if one has no such time.
fn earliest_restorable(tables: &[TableBackup]) -> Option<u64> {
    let mut earliest: u64 = 0;
    for partition in tables.iter().flat_map(|saved| &saved.partitions) {
        earliest = earliest.max(partition.earliest_restorable()?);
    }
    Some(earliest)
}

/// Marks an index as still backfilling unless it was complete in the `earlier_tables` definition. Below format level 3,
/// a table has no history from which to get its definition at the backup time.
fn mark_unfilled_indexes(mut table: Table, earlier_tables: &BTreeMap<u32, Table>) -> Table {
    let Some(before) = earlier_tables.get(&table.tid.0) else { return table };
    for (position, index) in table.indexes.iter_mut().enumerate() {
        index.added.filling |=
            before.indexes.get(position).is_none_or(|before| before.added.filling);
    }
    table
}
