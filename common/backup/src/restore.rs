//! Restores the tables of a backup as new tables, in the same or another cluster.
//!
//! 1. Create the tables as hidden tables. Their tablets and replica counts may differ from the originals.
//! 2. Every replica loads its rows from the backup location, concurrently. A replica whose tablet fails catches up from
//!    its leader later.
//! 3. Once every partition has its rows, make all tables visible at the same time. A restore that fails or is
//!    interrupted earlier leaves no tables behind.
//! 4. For a cluster-wide restore, also restore the settings and users. If the rows need a login that the cluster does
//!    not require yet, the users come before step 1.

mod defaults;
mod expiry;
mod quotas;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use futures::StreamExt as _;
use futures::future::BoxFuture;
use stela_client::Client;
use stela_proto::common::Member;
use stela_proto::nameserver as ns;
use stela_proto::nameserver::alter_table_request::Change;
use stela_proto::tablet as pb;
use stela_types::code::{Code, Refusal};
use stela_types::level::Level;
use stela_types::schema::{Index, Table, Ttl};

use crate::catalog::{self, BackupFolder, NewestUnreadable};
use crate::chunk::{EXPIRY_RULES_LEVEL, RUNS_LEVEL};
use crate::create::BackupProgress;
use crate::location::{BackupLocation, Error};
use crate::manifest::{Backup, PartitionBackup, TableBackup};
use crate::point_in_time::{self, RestorePlan, take_unfilled_indexes};
pub use crate::selection::{OpenTarget, RestoreOptions};
use crate::source::{self, SCHEDULE_SETTING, TABLE_HISTORY_LEVEL};
use crate::tablets::{TabletConnections, is_retryable, should_retry};
use crate::{users, zones};

/// How long to retry an unreachable tablet before the restore continues without it.
const TABLET_RETRY_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// The number of replicas that are restored concurrently across the cluster.
const MAX_CONCURRENT_REPLICAS: usize = 64;
/// How often the final step is retried if tablets have restarted during the restore.
const MAX_FINISH_RETRIES: usize = 5;
/// The maximum number of existing tables that an error names.
const MAX_LISTED_NAMES: usize = 5;

/// The qualified name of a table.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TableName {
    /// The database, or an empty string if the table is in none.
    pub db: String,
    /// The name of the table within the database.
    pub name: String,
}

/// The result of a restore.
#[derive(Clone, Debug, Default)]
pub struct RestoreSummary {
    /// The restored point in time, in milliseconds since the Unix epoch. It is 0 if a table is complete up to no time.
    pub time: u64,
    /// The name of the backup that was used.
    pub backup: String,
    /// The restored tables.
    pub tables: Vec<TableName>,
    /// Notes for the operator about differences from the original cluster.
    pub notes: Vec<String>,
    /// Messages that describe what was in no backup or could not be restored.
    pub omissions: Vec<String>,
}

impl RestoreSummary {
    /// Reports the writes that a table lacks because it was backed up on a lagging standby.
    fn report_lag(&mut self, saved: &TableBackup) {
        let Some(until) = saved.complete_until else { return };
        self.time = self.time.min(until);
        let messages = if until == 0 { &mut self.omissions } else { &mut self.notes };
        messages.extend(saved.lag_warning());
    }
}

/// A table that is being restored.
pub(crate) struct RestoringTable {
    pub(crate) tid: u32,
    pub(crate) created_index: u64,
    table: Table,
    partitions: Vec<PartitionBackup>,
    /// The addresses of the replicas of each partition.
    pub(crate) replicas: Vec<Vec<String>>,
}

/// The state of a running restore.
struct RestoreCoordinator<'a> {
    client: &'a Client,
    location: &'a BackupLocation,
    until: Option<u64>,
    tablets: TabletConnections,
    done: AtomicUsize,
    /// The number of replicas to load, each of which counts as a partition in the progress.
    partitions: usize,
    bytes: AtomicU64,
    progress: &'a (dyn Fn(BackupProgress) + Sync),
}

/// Restores the selected tables. They become visible together, once all of them have their rows.
///
/// # Errors
/// Fails without changing anything if a table name is taken, no backup has the tables at the requested time, a chunk is
/// corrupt, or the cluster rejects a request.
pub fn restore<'a>(
    client: &'a Client,
    location: &'a BackupLocation,
    options: &'a RestoreOptions,
    progress: &'a (dyn Fn(BackupProgress) + Sync),
) -> BoxFuture<'a, Result<RestoreSummary, Error>> {
    Box::pin(run_restore(client, location, options, progress))
}

async fn run_restore(
    client: &Client,
    location: &BackupLocation,
    options: &RestoreOptions,
    progress: &(dyn Fn(BackupProgress) + Sync),
) -> Result<RestoreSummary, Error> {
    let RestorePlan { backup, until, mut tables, databases, omissions } =
        load_plan(client, location, options).await?;
    let mut summary = RestoreSummary {
        time: until.unwrap_or(backup.time),
        backup: backup.name.clone(),
        omissions,
        ..RestoreSummary::default()
    };
    if options.at.is_none() {
        for saved in &tables {
            summary.report_lag(saved);
        }
    }
    let unfilled = prepare_definitions(&mut tables, options);
    let expiring = expiry::tables_at_risk(&tables);

    // Check what can be checked before anything is created.
    let is_new = check_names_available(client, &tables).await?;
    summary.notes.extend(zones::lower_options(client, &mut tables).await?);
    let level = source::format_level(client).await?;
    for saved in &tables {
        check_level(saved, backup.level, level)?;
    }
    users::protect_rows(client, location, &backup, options, is_new).await?;

    summary.tables = create_and_load(client, location, tables, until, level, progress).await?;

    // The tables are visible now, so later failures are only reported.
    restore_databases(client, &databases, &mut summary.omissions).await;
    defaults::restore(client, &backup, options, &mut summary).await;
    add_unfilled_indexes(client, unfilled, &mut summary.omissions).await;
    quotas::restore(client, &backup, options, &mut summary).await;
    expiry::report(client, &expiring, options, &mut summary).await;

    // Settings and users belong to the cluster, so only a cluster-wide restore includes them.
    if options.db.is_none() {
        restore_settings(client, &backup, options, &mut summary.notes).await;
        if level >= TABLE_HISTORY_LEVEL {
            match users::restore_users(client, location, &backup, is_new).await {
                Ok(note) => summary.notes.extend(note),
                Err(omission) => summary.omissions.push(omission),
            }
        } else {
            summary.notes.push("users are restored from format level 3 on".into());
        }
    }
    Ok(summary)
}

/// An index that was still backfilling at the restored time. It is added again once the rows are restored.
struct UnfilledIndex {
    db: String,
    table: String,
    index: Index,
}

/// Applies the options to the table definitions, and takes out their unfilled indexes.
fn prepare_definitions(tables: &mut [TableBackup], options: &RestoreOptions) -> Vec<UnfilledIndex> {
    let mut unfilled = Vec::new();
    for TableBackup { table, .. } in tables {
        apply_overrides(table, options);
        for index in take_unfilled_indexes(table) {
            unfilled.push(UnfilledIndex { db: table.db.clone(), table: table.name.clone(), index });
        }
    }
    unfilled
}

/// Creates the tables, loads their rows and makes them visible, or removes them again. Returns their names.
async fn create_and_load(
    client: &Client,
    location: &BackupLocation,
    tables: Vec<TableBackup>,
    until: Option<u64>,
    level: Level,
    progress: &(dyn Fn(BackupProgress) + Sync),
) -> Result<Vec<TableName>, Error> {
    let created_dbs = create_dbs_in_advance(client, &tables, level).await?;

    let mut restoring = Vec::new();
    let loading = async {
        for saved in tables {
            restoring.push(create_hidden_table(client, saved).await?);
        }

        let replicas = restoring.iter().flat_map(|restored| &restored.replicas).map(Vec::len).sum();
        let coordinator = RestoreCoordinator {
            client,
            location,
            until,
            tablets: TabletConnections::for_client(client),
            done: AtomicUsize::new(0),
            partitions: replicas,
            bytes: AtomicU64::new(0),
            progress,
        };
        coordinator.restore_tables(&restoring).await
    };
    if let Err(e) = loading.await {
        roll_back(client, &restoring, &created_dbs).await;
        return Err(e);
    }

    let name = |RestoringTable { table, .. }| TableName { db: table.db, name: table.name };
    Ok(restoring.into_iter().map(name).collect())
}

/// Creates the databases that are still missing, and reports failures in `omissions`.
async fn restore_databases(
    client: &Client,
    databases: &BTreeSet<String>,
    omissions: &mut Vec<String>,
) {
    for db in databases {
        if let Err(e) = create_db(client, db).await {
            omissions.push(e.to_string());
        }
    }
}

/// Adds the indexes to the restored tables, and reports failures in `omissions`.
async fn add_unfilled_indexes(
    client: &Client,
    indexes: Vec<UnfilledIndex>,
    omissions: &mut Vec<String>,
) {
    for UnfilledIndex { db, table, index } in indexes {
        if let Err(e) = add_index(client, &db, &table, &index).await {
            omissions
                .push(format!("index {} of {table} is not added again: {}", index.name, e.text));
        }
    }
}

/// Lists the backups in the location, and plans the restore from them.
async fn load_plan(
    client: &Client,
    location: &BackupLocation,
    options: &RestoreOptions,
) -> Result<RestorePlan, Error> {
    let folders = catalog::list(location).await?;
    if let Some(BackupFolder::Unreadable(name, reason)) =
        folders.iter().find(|folder| folder.name() == options.backup)
    {
        return Err(Error::Rejected(format!("backup {name} cannot be read: {reason}")));
    }

    let cluster_id = source::identity(client).await.unwrap_or_default();
    let unreadable = NewestUnreadable::among(&folders);
    let hint = if options.backup.is_empty() { unreadable.hint() } else { String::new() };
    let backups = catalog::complete(folders).collect();
    let plan = point_in_time::plan_restore(location.url(), backups, options, &cluster_id)
        .map_err(|reason| Error::Rejected(format!("{reason}{hint}")))?;

    // A name or a point in time selects a state that newer backups do not affect.
    if options.backup.is_empty() && options.at.is_none() {
        unreadable.check_older_than(&plan.backup)?;
    }
    Ok(plan)
}

/// Creates the databases of the tables if the format level requires that. Returns those that did not exist.
async fn create_dbs_in_advance(
    client: &Client,
    tables: &[TableBackup],
    level: Level,
) -> Result<Vec<String>, Error> {
    let databases = || tables.iter().map(|saved| &saved.table.db).filter(|db| !db.is_empty());
    let mut created = Vec::new();
    if level < TABLE_HISTORY_LEVEL {
        // From format level 3, databases are created together with their tables.
        for db in databases().cloned().collect::<BTreeSet<String>>() {
            if create_db(client, &db).await? {
                created.push(db);
            }
        }
    }
    Ok(created)
}

/// Removes the hidden tables and the databases that a failed restore has created.
async fn roll_back(client: &Client, tables: &[RestoringTable], databases: &[String]) {
    // If this request fails, the cluster removes the hidden tables later.
    for table in tables {
        let _ = client.admin().give_up_restore(table.tid).await;
    }
    for db in databases {
        let _ = client.admin().drop_db(db).await;
    }
}

/// Fails if a cluster at format level `level` cannot store the chunks of a table that was backed up at `saved_at`.
pub(crate) fn check_level(saved: &TableBackup, saved_at: Level, level: Level) -> Result<(), Error> {
    let needed = if saved_at >= EXPIRY_RULES_LEVEL {
        EXPIRY_RULES_LEVEL
    } else if saved.has_runs() {
        RUNS_LEVEL
    } else {
        Level::FIRST
    };
    if level >= needed {
        return Ok(());
    }

    Err(Error::Rejected(format!(
        "the backup of table {} needs format level {needed}, but the cluster is at level {level}: upgrade all servers and let the level rise (see stela cluster level), or restore an older backup",
        saved.table.full_name()
    )))
}

/// Creates a database. Returns `false` if it already exists.
async fn create_db(client: &Client, db: &str) -> Result<bool, Error> {
    match client.admin().create_db(db).await {
        Ok(_) => Ok(true),
        Err(e) if e.code == Code::DatabaseExists => Ok(false),
        Err(e) => Err(Error::Rejected(format!("database {db}: {}", e.text))),
    }
}

/// Adds an index that was still backfilling at the restored time. The cluster backfills it.
async fn add_index(client: &Client, db: &str, table: &str, index: &Index) -> Result<(), Refusal> {
    let since = Instant::now();
    loop {
        let table = ns::TableName { db: db.into(), name: table.into(), tid: 0 };
        match client.admin().alter_table(table, Change::AddIndex(index.into())).await {
            // Another index is being backfilled.
            Err(e) if e.code == Code::OpExists && since.elapsed() < TABLET_RETRY_TIMEOUT => {
                tokio::time::sleep(RETRY_DELAY).await;
            }
            added => return added.map(drop),
        }
    }
}

/// Restores the cluster settings. The backup schedule is skipped unless requested, because the source cluster may still
/// be running it.
async fn restore_settings(
    client: &Client,
    backup: &Backup,
    options: &RestoreOptions,
    notes: &mut Vec<String>,
) {
    for (key, value) in &backup.settings {
        if key == SCHEDULE_SETTING && !options.schedule {
            if !value.is_empty() {
                let text = "the schedule of backups is not restored: stela backup schedule sets a new one, or restore with --schedule";
                notes.push(text.into());
            }
            continue;
        }

        if let Err(e) = client.admin().conf_set(key, value).await {
            notes.push(format!("setting {key} is not {value}: {}", e.text));
        }
    }
}

fn apply_overrides(table: &mut Table, options: &RestoreOptions) {
    if options.keep_expired {
        for index in &mut table.indexes {
            index.ttl = Ttl::default();
        }
    }
    if let Some(db) = &options.new_db {
        table.db.clone_from(db);
    }
    if let Some(name) = &options.new_name {
        table.name.clone_from(name);
    }
    if let Some(replicas) = options.replicas {
        table.replica_num = replicas;
        table.declared_replicas = replicas;
    }
    table.options = table.options.for_replicas(table.replica_num);
}

/// Fails if any of the tables already exists. Otherwise returns whether the cluster has no tables at all.
async fn check_names_available(client: &Client, tables: &[TableBackup]) -> Result<bool, Error> {
    let refused = |e: Refusal| Error::Rejected(format!("cannot list the tables: {}", e.text));
    let existing = client.admin().show_table("", "", true).await.map_err(refused)?.tables;
    let existing: BTreeSet<(String, String)> = existing
        .into_iter()
        .filter_map(|row| row.table)
        .map(|table| (table.db, table.name))
        .collect();
    let exists = |saved: &&TableBackup| {
        existing.contains(&(saved.table.db.clone(), saved.table.name.clone()))
    };
    let taken: Vec<String> =
        tables.iter().filter(exists).map(|saved| saved.table.full_name()).collect();
    if taken.is_empty() {
        return Ok(existing.is_empty());
    }

    let (listed, unlisted) = taken.split_at(taken.len().min(MAX_LISTED_NAMES));
    let names = listed.join(", ");
    let more =
        if unlisted.is_empty() { String::new() } else { format!(" and {} more", unlisted.len()) };
    Err(Error::Rejected(format!(
        "already there: {names}{more}. Drop them first, or restore beside them with --as"
    )))
}

fn is_cluster_not_ready(refusal: &Refusal) -> bool {
    matches!(refusal.code, Code::TabletNotHealthy | Code::TooFewTablets | Code::LevelTooLow)
}

/// Creates the hidden table into which `saved` is restored.
pub(crate) async fn create_hidden_table(
    client: &Client,
    saved: TableBackup,
) -> Result<RestoringTable, Error> {
    let TableBackup { table, partitions, .. } = saved;
    let refused = |e: Refusal| {
        let remedy = match e.code {
            Code::TooFewTablets => ": start more of them, or give --replicas",
            _ => "",
        };
        Error::Rejected(format!(
            "table {} cannot be created: {}{remedy}",
            table.full_name(),
            e.text
        ))
    };

    let since = Instant::now();
    let tid = loop {
        match client.admin().begin_restore(&table).await {
            Ok(reply) => break reply.tid,
            // Either a tablet has just failed, and the next attempt avoids it, or the cluster has just started.
            Err(e) if is_cluster_not_ready(&e) && since.elapsed() < TABLET_RETRY_TIMEOUT / 6 => {
                tokio::time::sleep(RETRY_DELAY).await;
            }
            Err(e) => return Err(refused(e)),
        }
    };

    let rows = client.admin().show_restoring(tid).await.map_err(refused)?.tables;
    let row = rows.into_iter().next().ok_or_else(|| refused(Code::TableNotFound.into()))?;
    let endpoints = |partition: &ns::PartitionRow| {
        partition.replicas.iter().map(|replica| replica.endpoint.clone()).collect()
    };
    Ok(RestoringTable {
        tid,
        created_index: row.table.map_or(0, |table| table.created_index),
        replicas: row.partitions.iter().map(endpoints).collect(),
        table,
        partitions,
    })
}

/// Identifies a replica by its table's position in the restore, its partition, and its tablet's address.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct ReplicaKey {
    table_index: usize,
    pid: usize,
    endpoint: String,
}

impl ReplicaKey {
    fn belongs_to(&self, table_index: usize, pid: usize) -> bool {
        self.table_index == table_index && self.pid == pid
    }
}

impl RestoreCoordinator<'_> {
    /// Loads all replicas, and then makes the tables visible together.
    async fn restore_tables(&self, tables: &[RestoringTable]) -> Result<(), Error> {
        let mut loaded: BTreeMap<ReplicaKey, Member> = BTreeMap::new();
        let mut retries = 0;
        loop {
            self.load_replicas(tables, &mut loaded).await?;

            let restored = (0..)
                .zip(tables)
                .map(|(table_index, table)| table.loaded_replicas(table_index, &loaded))
                .collect();
            match self.client.admin().end_restore(restored).await {
                Ok(_) => return Ok(()),
                Err(refusal)
                    if refusal.code == Code::TabletNotHealthy && retries < MAX_FINISH_RETRIES =>
                {
                    // Tablets have restarted, so query them again for their new incarnations. They still have the rows.
                    retries += 1;
                    loaded.clear();
                    tokio::time::sleep(RETRY_DELAY).await;
                }
                Err(refusal) => return Err(Error::Rejected(refusal.text)),
            }
        }
    }

    /// Loads the replicas that are not yet in `loaded`.
    async fn load_replicas(
        &self,
        tables: &[RestoringTable],
        loaded: &mut BTreeMap<ReplicaKey, Member>,
    ) -> Result<(), Error> {
        let mut remaining: Vec<ReplicaKey> = Vec::new();
        for (table_index, table) in tables.iter().enumerate() {
            for (pid, endpoints) in table.replicas.iter().enumerate() {
                for endpoint in endpoints {
                    remaining.push(ReplicaKey { table_index, pid, endpoint: endpoint.clone() });
                }
            }
        }
        remaining.retain(|replica| !loaded.contains_key(replica));

        let loads = futures::stream::iter(remaining).map(|replica| async move {
            let table = &tables[replica.table_index];
            let outcome = self.load_replica(table, replica.pid, &replica.endpoint).await;
            self.done.fetch_add(1, Ordering::Relaxed);
            self.report_progress();
            (replica, outcome)
        });
        let mut loads = loads.buffer_unordered(MAX_CONCURRENT_REPLICAS);

        let mut failed: BTreeMap<(usize, usize), Refusal> = BTreeMap::new();
        while let Some((replica, outcome)) = loads.next().await {
            match outcome {
                Ok(member) => _ = loaded.insert(replica, member),
                // Another replica may succeed. In contrast, a corrupt chunk or a rejection by the location affects all
                // of them.
                Err(refusal) if is_retryable(&refusal) => {
                    failed.insert((replica.table_index, replica.pid), refusal);
                }
                Err(refusal) => return Err(Error::Rejected(refusal.text)),
            }
        }

        // One loaded replica per partition is enough, because the others catch up from it.
        for ((table_index, pid), refusal) in failed {
            if !loaded.keys().any(|replica| replica.belongs_to(table_index, pid)) {
                let text = format!(
                    "no tablet could restore partition {pid} of table {}: {}",
                    tables[table_index].table.full_name(),
                    refusal.text
                );
                return Err(Error::Rejected(text));
            }
        }
        Ok(())
    }

    fn report_progress(&self) {
        (self.progress)(BackupProgress {
            done: self.done.load(Ordering::Relaxed),
            partitions: self.partitions,
            bytes: self.bytes.load(Ordering::Relaxed),
        });
    }

    async fn load_replica(
        &self,
        table: &RestoringTable,
        pid: usize,
        endpoint: &str,
    ) -> Result<Member, Refusal> {
        let mut failing_since = Instant::now();
        loop {
            let attempt_start = Instant::now();
            match self.try_load_replica(table, pid, endpoint).await {
                Err(refusal)
                    if is_retryable(&refusal)
                        && should_retry(
                            &mut failing_since,
                            attempt_start,
                            TABLET_RETRY_TIMEOUT,
                        ) =>
                {
                    tokio::time::sleep(RETRY_DELAY).await;
                }
                outcome => return outcome,
            }
        }
    }

    async fn try_load_replica(
        &self,
        table: &RestoringTable,
        pid: usize,
        endpoint: &str,
    ) -> Result<Member, Refusal> {
        let partition = &table.partitions[pid];
        let pid = u32::try_from(pid).unwrap_or(u32::MAX);
        let request = pb::RestoreRequest {
            tid: table.tid,
            pid,
            source_pid: pid,
            initial_partition_num: table.table.split.map_or(0, |split| split.initial),
            created_index: table.created_index,
            pieces: partition.chunks.iter().map(Into::into).collect(),
            until: self.until.unwrap_or(0),
            ..Default::default()
        };

        let progress = |bytes| {
            self.bytes.fetch_add(bytes, Ordering::Relaxed);
            self.report_progress();
        };
        let reply = self.tablets.restore(endpoint, self.location, request, progress).await?;
        reply.member.ok_or_else(|| Code::RpcFailed.into())
    }
}

impl RestoringTable {
    /// Lists the loaded replicas of each partition of this table.
    fn loaded_replicas(
        &self,
        table_index: usize,
        loaded: &BTreeMap<ReplicaKey, Member>,
    ) -> ns::RestoredTable {
        let members = |pid: usize| {
            let replicas =
                loaded.iter().filter(|(replica, _)| replica.belongs_to(table_index, pid));
            ns::RestoredPartition { replicas: replicas.map(|(_, member)| *member).collect() }
        };
        let partitions = (0..self.replicas.len()).map(members).collect();
        ns::RestoredTable { tid: self.tid, partitions }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_backup_of_level_5_needs_a_cluster_at_that_level() {
        let saved = TableBackup {
            table: Table::new("t", 1, 1),
            partitions: Vec::new(),
            complete_until: None,
        };

        assert!(check_level(&saved, Level(4), Level(3)).is_ok());
        assert!(check_level(&saved, Level(5), Level(5)).is_ok());
        let error = check_level(&saved, Level(5), Level(4)).unwrap_err().to_string();
        assert!(error.contains("needs format level 5, but the cluster is at level 4"), "{error}");
    }
}
