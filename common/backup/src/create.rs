//! Coordinates the backup of a running cluster. The tablets upload the rows themselves. The coordinator sends them
//! requests and records the results.
//!
//! 1. Create a backup folder, or resume an interrupted backup.
//! 2. Each partition leader uploads what the location lacks: the log since the previous backup, or a snapshot with
//!    the runs that no earlier backup has. This is the slow step, so each finished partition is checkpointed.
//! 3. Choose a backup time, and let each leader upload the short remainder of its log up to that time, so that all
//!    partitions are consistent. If a leader had to upload a snapshot, which may be newer, repeat this step with a
//!    later time. A standby first gets a few seconds to receive the writes up to that time.
//! 4. Check that all chunks exist, and write `backup.json` to complete the backup.
//!
//! [`upload`] sends the requests of steps 2 and 3, [`children`] adds the partitions that splits create, and
//! [`finish`] implements step 4.
//!
//! A *pass* is one round of uploads over all partitions. A partition's *base* is what the location already has of it.
//! The *scope* is the cluster, a database or a table. The *lease* is a file that reserves the folder for one process.
//!
//! A dropped table is backed up one last time, so that any point in time before the drop can be restored. Tables that
//! are created during the backup are included.

mod children;
mod finish;
mod upload;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use stela_client::Client;
use stela_common::clock::wall_ms;
use stela_types::code::Refusal;
use stela_types::level::Level;
use stela_types::schema::{Hidden, Table};

use self::children::{Continuation, KnownSplits};
use crate::catalog::{self, BackupFolder};
use crate::chunk::BackupChunk;
use crate::completeness::Watermarks;
use crate::gaps::{GAP_LEVEL, LogEnds};
use crate::layout::TOKEN_FILE;
use crate::lease::{BackupLease, PartitionCheckpoint};
use crate::location::{BackupLocation, Error};
use crate::manifest::{Backup, PartitionBackup, scope};
use crate::probe;
use crate::records::LastBackup;
use crate::source::{self, TABLE_HISTORY_LEVEL};
use crate::tablets::TabletConnections;

/// The interval at which a running backup renews its lease.
const LEASE_RENEWAL_INTERVAL: Duration = Duration::from_secs(10);
/// How long a backup waits for a standby to receive the writes up to the backup time.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// The maximum number of attempts to bring all partitions to the same backup time.
const MAX_PASSES: usize = 10;
/// The maximum number of log chunks after a partition's latest snapshot.
const MAX_LOG_CHUNKS: usize = 200;
/// A log of up to this size is never too large, however small its snapshot is.
const SMALL_LOG_BYTES: u64 = 64 << 20;

/// What to back up, and how.
#[derive(Clone, Debug, Default)]
pub struct BackupOptions {
    /// Limits the backup to this database. `None` selects all databases.
    pub db: Option<String>,
    /// Limits the backup to this table of the database.
    pub table: Option<String>,
    /// Makes a full backup instead of an incremental one.
    pub full: bool,
    /// Keeps the log, which allows a point-in-time restore to any time since the previous backup.
    pub log: bool,
    /// The read rate limit of each tablet, in bytes per second. 0 disables the limit.
    pub bytes_s: u64,
    /// Whether the backup schedule started this backup.
    pub scheduled: bool,
    /// Omits the hashes of passwords and tokens, which only an admin may back up.
    pub without_passwords: bool,
}

/// The progress of a backup or restore.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BackupProgress {
    /// The number of finished partitions.
    pub done: usize,
    /// The total number of partitions.
    pub partitions: usize,
    /// The number of bytes read so far.
    pub bytes: u64,
}

/// A partition to back up.
struct PartitionTask {
    table: Table,
    pid: u32,
    /// The chunks of this partition that the location already has.
    stored: PartitionBackup,
    /// The previous backup, if this one does not build on it. A rollback since then still limits the restorable times.
    discarded: Option<PartitionBackup>,
    /// The time up to which the backup that `stored` comes from is complete, or 0 if there is none.
    previous_time: u64,
    /// Whether to request a snapshot.
    needs_snapshot: bool,
    /// Whether the latest pass uploaded a snapshot.
    wrote_snapshot: bool,
    /// The splits that the leader has reported in this pass.
    known_splits: Option<KnownSplits>,
    /// Whether this pass ends before the split that creates the partition, so that it has nothing to upload.
    precedes_split: bool,
    /// How the latest upload relates to the earlier chunks.
    continuation: Continuation,
    /// The stored runs of the parent, which a new child may share.
    parent_runs: Vec<BackupChunk>,
}

/// The state of a running backup.
struct BackupCoordinator<'a> {
    client: &'a Client,
    location: &'a BackupLocation,
    lease: BackupLease,
    options: &'a BackupOptions,
    level: Level,
    /// The drops up to which earlier backups cover their tables, so that these need no further backup.
    finalized_drops: BTreeSet<TableDrop>,
    /// The time up to which the previous backup is complete, or 0 if there is none.
    previous_time: u64,
    /// The times from which this backup should continue the log of each table.
    log_ends: LogEnds,
    tablets: TabletConnections,
    done: AtomicUsize,
    partitions: AtomicUsize,
    bytes: AtomicU64,
    /// The latest time that any tablet has reported.
    time: AtomicU64,
    progress: &'a (dyn Fn(BackupProgress) + Sync),
}

/// Creates a backup. If it fails or is interrupted, the next backup with the same scope resumes it.
///
/// # Errors
/// Fails if the backup location or the cluster rejects a request or stays unreachable.
pub fn create<'a>(
    client: &'a Client,
    location: &'a BackupLocation,
    options: &'a BackupOptions,
    progress: &'a (dyn Fn(BackupProgress) + Sync),
) -> BoxFuture<'a, Result<Backup, Error>> {
    Box::pin(run_backup(client, location, options, progress))
}

async fn run_backup(
    client: &Client,
    location: &BackupLocation,
    options: &BackupOptions,
    progress: &(dyn Fn(BackupProgress) + Sync),
) -> Result<Backup, Error> {
    let SourceCluster { name: cluster, id, level } = identify_cluster(client).await?;

    // The earlier backups determine which times and which dropped tables are already covered.
    let folders = list_series(location, &id, options).await?;
    let earlier: Vec<&Backup> = folders.iter().filter_map(BackupFolder::backup).collect();
    let previous_time =
        earlier.iter().filter_map(|backup| backup.complete_until()).max().unwrap_or(0);
    let finalized_drops = finalized_drops(&earlier);
    let continues_log = options.log && level >= TABLE_HISTORY_LEVEL;
    let log_ends = if continues_log { LogEnds::of(&earlier) } else { LogEnds::default() };

    // Take the lease on a new folder, or on that of an interrupted backup.
    let scope = scope(options.db.as_deref(), options.table.as_deref());
    let (location, lease, checkpoints) = probe::begin(location, &folders, &id, &scope).await?;
    let is_new = checkpoints.is_empty();
    let mut bases = latest_partition_backups(folders);
    apply_checkpoints(&mut bases, checkpoints, &lease, options.full);

    let coordinator = BackupCoordinator {
        client,
        location: &location,
        options,
        level,
        finalized_drops,
        previous_time,
        log_ends,
        tablets: TabletConnections::for_client(client),
        done: AtomicUsize::new(0),
        partitions: AtomicUsize::new(0),
        bytes: AtomicU64::new(0),
        time: AtomicU64::new(0),
        progress,
        lease,
    };
    let backup = coordinator.run(bases, &cluster, is_new).await?;
    coordinator.record_last_backup(&backup).await;
    Ok(backup)
}

/// The cluster that is backed up.
struct SourceCluster {
    name: String,
    id: String,
    level: Level,
}

/// Describes the cluster, and gives it an ID if it has none yet.
async fn identify_cluster(client: &Client) -> Result<SourceCluster, Error> {
    let refused = |subject: &str, e: Refusal| Error::Rejected(format!("{subject}: {}", e.text));
    let name = client.admin().cluster().await.map_err(|e| refused("the cluster", e))?.cluster;
    let level = source::format_level(client).await?;
    let id = source::ensure_identity(client)
        .await
        .map_err(|e| refused("the identity of the cluster", e))?;
    Ok(SourceCluster { name, id, level })
}

/// Lists the folders of the location, without the complete backups that cannot serve as a base.
async fn list_series(
    location: &BackupLocation,
    cluster_id: &str,
    options: &BackupOptions,
) -> Result<Vec<BackupFolder>, Error> {
    let db = options.db.as_deref();
    let table = options.table.as_deref();

    // Only backups that cover this scope can serve as a base. Narrower ones may be deleted at any time.
    let mut folders = catalog::list(location).await?;
    folders.retain(|folder| match folder {
        BackupFolder::Complete(backup) => {
            let is_same_cluster = backup.id == cluster_id;
            is_same_cluster && backup.covers(db, table)
        }
        _ => true,
    });
    Ok(folders)
}

/// Replaces what the complete backups have of each partition with the progress of an interrupted attempt.
fn apply_checkpoints(
    bases: &mut PartitionBases,
    checkpoints: Vec<PartitionCheckpoint>,
    lease: &BackupLease,
    full: bool,
) {
    for PartitionCheckpoint { tid, pid, created_index, partition } in checkpoints {
        if full && uses_earlier_chunks(&partition, lease) {
            continue;
        }

        let table: TableKey = (tid, created_index);
        let (stored, previous_time) = bases.entry((table, pid)).or_default();
        *stored = partition;
        if full {
            *previous_time = 0;
        }
    }
}

/// Returns whether a partition has chunks of earlier backups. A full backup must not use these, as they may be corrupt.
fn uses_earlier_chunks(partition: &PartitionBackup, lease: &BackupLease) -> bool {
    let folder = Backup::path(&lease.name, "");
    partition.all_chunks().any(|chunk| !chunk.path.starts_with(&folder))
}

/// Returns the dropped tables, with their drop times, that `backups` cover up to the drop.
fn finalized_drops(backups: &[&Backup]) -> BTreeSet<TableDrop> {
    let mut drops = BTreeSet::new();
    for backup in backups {
        for saved in &backup.tables {
            let complete_until = saved.complete_until.unwrap_or(backup.time);
            drops.extend(dropped_at(&saved.table).filter(|(_, time)| *time <= complete_until));
        }
    }
    drops
}

/// Identifies a table by its ID and the log index of its creation.
type TableKey = (u32, u64);

/// A dropped table and the time of its drop. A table that is undropped can be dropped again at another time.
type TableDrop = (TableKey, u64);

fn table_key(table: &Table) -> TableKey {
    (table.tid.0, table.created_index)
}

/// Returns the key and the drop time of a table, if it was dropped.
fn dropped_at(table: &Table) -> Option<TableDrop> {
    match table.hidden {
        Some(Hidden::Dropped(time)) => Some((table_key(table), time)),
        _ => None,
    }
}

impl PartitionTask {
    /// Creates the task for a partition that has no earlier backup.
    fn new(table: &Table, pid: u32) -> Self {
        Self {
            table: table.clone(),
            pid,
            stored: PartitionBackup::default(),
            discarded: None,
            previous_time: 0,
            needs_snapshot: false,
            wrote_snapshot: false,
            known_splits: None,
            precedes_split: false,
            continuation: Continuation::InOwnLog,
            parent_runs: Vec::new(),
        }
    }

    /// Makes the task back up everything again.
    fn discard_stored(&mut self) {
        let started_over_at = self.stored.started_over_at;
        let empty = PartitionBackup { started_over_at, ..PartitionBackup::default() };
        self.discarded = Some(std::mem::replace(&mut self.stored, empty));
        self.previous_time = 0;
    }
}

/// Identifies a partition by its table and its partition ID.
type PartitionKey = (TableKey, u32);

/// The stored state on which each partition builds, with the time up to which its backup is complete.
type PartitionBases = BTreeMap<PartitionKey, (PartitionBackup, u64)>;

/// Returns the latest backup of each partition, with its time.
fn latest_partition_backups(folders: Vec<BackupFolder>) -> PartitionBases {
    // The oldest backup comes first, so that later ones overwrite its entries.
    let mut complete: Vec<Backup> = catalog::complete(folders).collect();
    complete.sort_by_key(|backup| backup.time);

    let mut bases = BTreeMap::new();
    for backup in complete {
        // The next backup must keep the log of all tables for the times that this one does not cover.
        let time = backup.complete_until().unwrap_or(0);
        for table in backup.tables {
            for (pid, partition) in (0..).zip(table.partitions) {
                let key = (table_key(&table.table), pid);
                bases.insert(key, (partition, time));
            }
        }
    }
    bases
}

/// Returns whether the log after the latest snapshot would take too long to restore, because it is larger than the
/// snapshot with its runs or has too many chunks.
fn is_log_too_long(stored: &PartitionBackup) -> bool {
    let last_snapshot = stored.chunks.iter().rposition(|chunk| chunk.rows);
    let (base, log) = stored.chunks.split_at(last_snapshot.map_or(0, |position| position + 1));
    let snapshot_bytes: u64 =
        base.last().map_or(0, |snapshot| snapshot.with_runs().map(|chunk| chunk.bytes).sum());
    let log_bytes: u64 = log.iter().map(|chunk| chunk.bytes).sum();
    log.len() > MAX_LOG_CHUNKS || log_bytes > snapshot_bytes.max(SMALL_LOG_BYTES)
}

fn taken_over_error() -> Error {
    Error::Rejected("another backup has taken over from this one".into())
}

impl BackupCoordinator<'_> {
    /// Runs the backup while it renews the lease. `is_new` means that no earlier attempt has left a checkpoint.
    async fn run(
        &self,
        bases: PartitionBases,
        cluster: &str,
        is_new: bool,
    ) -> Result<Backup, Error> {
        let tables = self.tables().await?;
        if tables.is_empty() {
            source::reject_empty_selection(
                self.options.db.as_deref(),
                self.options.table.as_deref(),
            )?;
        }
        let tasks = self.plan_tasks(&tables, bases).await?;

        let outcome = tokio::select! {
            outcome = self.run_passes(tasks, tables, cluster) => outcome,
            error = self.keep_alive() => Err(error),
        };
        if outcome.is_err() && is_new && self.bytes.load(Ordering::Relaxed) == 0 {
            // There is nothing to resume, so delete the lease, which another user might be unable to take over.
            let _ = self.location.delete(&Backup::path(&self.lease.name, TOKEN_FILE)).await;
        }
        outcome
    }

    /// Records the time of a backup in the cluster, if the backup covers all of it.
    async fn record_last_backup(&self, backup: &Backup) {
        let is_cluster_wide = backup.of.is_empty();
        if is_cluster_wide
            && self.level >= TABLE_HISTORY_LEVEL
            && let Some(time) = backup.complete_until()
        {
            let gap_ms = if self.level >= GAP_LEVEL { backup.longest_gap_ms() } else { 0 };
            let last_backup = LastBackup { time, elsewhere: self.location.is_remote(), gap_ms };
            last_backup.record(self.client).await;
        }
    }

    /// Creates a task for each partition, which builds on its base if the location still has all chunks of that.
    async fn plan_tasks(
        &self,
        tables: &[Table],
        mut bases: PartitionBases,
    ) -> Result<Vec<PartitionTask>, Error> {
        let mut tasks = Vec::new();
        for table in tables {
            for pid in 0..table.partition_num {
                let key = (table_key(table), pid);
                let (stored, previous_time) = bases.remove(&key).unwrap_or_default();
                let mut task =
                    PartitionTask { stored, previous_time, ..PartitionTask::new(table, pid) };
                if self.options.full && uses_earlier_chunks(&task.stored, &self.lease) {
                    task.discard_stored();
                }
                tasks.push(task);
            }
        }

        let stored: Vec<&BackupChunk> =
            tasks.iter().flat_map(|task| task.stored.all_chunks()).collect();
        let missing = catalog::missing_chunks(self.location, stored.into_iter()).await?;
        for task in &mut tasks {
            if task.stored.all_chunks().any(|chunk| missing.contains(&chunk.path)) {
                let table = &task.table.name;
                let pid = task.pid;
                tracing::warn!(
                    table,
                    pid,
                    "files of an earlier backup are missing: all rows are saved again"
                );
                task.discard_stored();
            }
            task.needs_snapshot = task.stored.chunks.is_empty() || is_log_too_long(&task.stored);
        }
        children::replace_shared_chunks(&mut tasks);
        Ok(tasks)
    }

    /// Uploads the partitions, brings them to a common backup time, and completes the backup.
    async fn run_passes(
        &self,
        tasks: Vec<PartitionTask>,
        mut earlier_tables: Vec<Table>,
        cluster: &str,
    ) -> Result<Backup, Error> {
        probe::check_ranges(self.location, &self.lease).await?;

        // The first pass has no backup time, and uploads most of the data.
        let mut seen: BTreeSet<TableKey> = earlier_tables.iter().map(table_key).collect();
        let watermarks = Watermarks::read(self.client).await?;
        let mut written = self.back_up_partitions(tasks, 0, &watermarks).await?;
        children::restart_unverified(&mut written);

        for _ in 0..MAX_PASSES {
            // The backup time comes from the tablets. The local clock serves only if none has reported a time.
            let time = match self.time.load(Ordering::Relaxed) {
                0 => wall_ms(),
                time => time,
            };
            let (tables, watermarks) = self.tables_complete_at(time).await?;

            let mut tasks = written;
            for task in &mut tasks {
                task.needs_snapshot = false;
                task.wrote_snapshot = false;
            }

            // Tables that were created meanwhile join the backup.
            for table in &tables {
                if seen.insert(table_key(table)) {
                    tasks
                        .extend((0..table.partition_num).map(|pid| PartitionTask::new(table, pid)));
                }
            }
            written = self.back_up_partitions(tasks, time, &watermarks).await?;

            // A snapshot may be newer than the backup time, and so requires another pass.
            if written.iter().all(|task| !task.wrote_snapshot) {
                return self.complete(written, earlier_tables, time, watermarks, cluster).await;
            }
            earlier_tables = tables;
        }
        Err(Error::Rejected("partition leaders keep changing: retry the command later".into()))
    }

    /// Returns the current table definitions, plus the dropped tables that no earlier backup covers up to their drop.
    async fn tables(&self) -> Result<Vec<Table>, Error> {
        let db = self.options.db.as_deref();
        let table = self.options.table.as_deref();
        let mut tables = source::tables(self.client, db, table).await?;
        if self.level >= TABLE_HISTORY_LEVEL {
            let dropped = source::dropped_tables(self.client, db, table).await?;
            let is_new = |table: &Table| {
                dropped_at(table).is_none_or(|key| !self.finalized_drops.contains(&key))
            };
            tables.extend(dropped.into_iter().filter(is_new));
        }
        Ok(tables)
    }

    /// Returns the tables and their watermarks once a standby has received their writes up to `time`, or after a
    /// timeout. Any other cluster has them already.
    async fn tables_complete_at(&self, time: u64) -> Result<(Vec<Table>, Watermarks), Error> {
        let deadline = Instant::now() + CATCH_UP_TIMEOUT;
        loop {
            let tables = self.tables().await?;
            let watermarks = Watermarks::read(self.client).await?;
            if watermarks.have_reached(&tables, time) || Instant::now() >= deadline {
                return Ok((tables, watermarks));
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    /// Renews the lease periodically, so that the backup is not considered interrupted. Returns only if another process
    /// has taken over.
    async fn keep_alive(&self) -> Error {
        loop {
            tokio::time::sleep(LEASE_RENEWAL_INTERVAL).await;
            match BackupLease::read(self.location, &self.lease.name).await {
                Ok(Some(lease)) if lease != self.lease => return taken_over_error(),
                Ok(_) | Err(_) => self.lease.renew(self.location).await,
            }
        }
    }
}
