//! Restores the tables of a backup as new tables, in the same or another cluster.
//!
//! 1. Create the tables as hidden tables. Their tablets and replica counts may differ from the originals.
//! 2. Every replica loads its rows from the backup location, concurrently. A replica whose tablet fails catches up from
//!    its leader later.
//! 3. Once every partition has its rows, make all tables visible at the same time. A restore that fails or is
//!    interrupted earlier leaves no tables behind.
//! 4. For a cluster-wide restore, also restore the settings and users.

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
use stela_types::schema::{Index, Table, Ttl};

use crate::create::BackupProgress;
use crate::keep::{self, BackupFolder};
use crate::manifest::{Backup, PartitionBackup, TableBackup};
use crate::moment::{self, Moment, without_unfilled};
use crate::place::{Error, Place};
pub use crate::selection::Wanted;
use crate::source::{self, HISTORY, SCHEDULE};
use crate::tablets::{Tablets, passes, waits};
use crate::users;

/// How long to retry an unreachable tablet before the restore continues without it.
const AWAY_LIMIT: Duration = Duration::from_secs(30);
const AGAIN: Duration = Duration::from_millis(200);
/// The number of replicas that are restored concurrently across the cluster.
const AT_ONCE: usize = 64;
/// How often the final step is retried if tablets have restarted during the restore.
const ENDS: usize = 5;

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
pub struct Restored {
    /// The restored point in time, in milliseconds since the Unix epoch.
    pub time: u64,
    /// The name of the backup that was used.
    pub backup: String,
    /// The restored tables.
    pub tables: Vec<TableName>,
    /// Notes for the operator about differences from the original cluster.
    pub notes: Vec<String>,
    /// Messages that describe what was in no backup or could not be restored.
    pub lacks: Vec<String>,
}

/// A table that is being restored.
pub(crate) struct Coming {
    pub(crate) tid: u32,
    pub(crate) created_index: u64,
    table: Table,
    partitions: Vec<PartitionBackup>,
    /// The addresses of the replicas of each partition.
    pub(crate) replicas: Vec<Vec<String>>,
}

/// The state of a running restore.
struct Run<'a> {
    client: &'a Client,
    place: &'a Place,
    until: Option<u64>,
    tablets: Tablets,
    done: AtomicUsize,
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
    place: &'a Place,
    options: &'a Wanted,
    progress: &'a (dyn Fn(BackupProgress) + Sync),
) -> BoxFuture<'a, Result<Restored, Error>> {
    Box::pin(bring_back(client, place, options, progress))
}

async fn bring_back(
    client: &Client,
    place: &Place,
    options: &Wanted,
    progress: &(dyn Fn(BackupProgress) + Sync),
) -> Result<Restored, Error> {
    let found = keep::list(place).await?;
    if let Some(BackupFolder::Damaged(name, why)) =
        found.iter().find(|it| it.name() == options.backup)
    {
        return Err(Error::Refused(format!("backup {name} cannot be read: {why}")));
    }
    let own = source::identity(client).await.unwrap_or_default();
    let unread = if options.backup.is_empty() { keep::unread(&found) } else { String::new() };
    let found = moment::find(place.url(), keep::complete(found).collect(), options, &own);
    let Moment { backup, until, mut tables, databases, lacks } =
        found.map_err(|why| Error::Refused(format!("{why}{unread}")))?;
    let mut restored = Restored {
        time: until.unwrap_or(backup.time),
        backup: backup.name.clone(),
        lacks,
        ..Restored::default()
    };
    let mut unfilled = Vec::new();
    for it in &mut tables {
        adapt(&mut it.table, options);
        let indexes = without_unfilled(&mut it.table);
        let (db, name) = (&it.table.db, &it.table.name);
        unfilled.extend(indexes.into_iter().map(|index| (db.clone(), name.clone(), index)));
    }
    let is_new = free(client, &tables).await?;
    let level = source::level(client).await?;
    let of_tables = || tables.iter().map(|it| &it.table.db).filter(|db| !db.is_empty());
    let mut created = Vec::new();
    if level < HISTORY {
        // From format level 3, databases are created together with their tables.
        for db in of_tables().cloned().collect::<BTreeSet<String>>() {
            if create_db(client, &db).await? {
                created.push(db);
            }
        }
    }
    let mut restoring = Vec::new();
    let made = async {
        for it in tables {
            restoring.push(begin(client, it).await?);
        }
        let replicas = restoring.iter().flat_map(|t| &t.replicas).map(Vec::len).sum();
        let run = Run {
            client,
            place,
            until,
            tablets: Tablets::of(client),
            done: AtomicUsize::new(0),
            partitions: replicas,
            bytes: AtomicU64::new(0),
            progress,
        };
        run.all(&restoring).await
    };
    if let Err(e) = made.await {
        // If this request fails, the cluster removes the hidden tables later.
        for table in &restoring {
            let _ = client.admin().give_up_restore(table.tid).await;
        }
        for db in created {
            let _ = client.admin().drop_db(&db).await;
        }
        return Err(e);
    }
    restored.tables = restoring
        .iter()
        .map(|t| TableName { db: t.table.db.clone(), name: t.table.name.clone() })
        .collect();
    for db in databases {
        if let Err(e) = create_db(client, &db).await {
            restored.lacks.push(e.to_string());
        }
    }
    for (db, table, index) in unfilled {
        if let Err(e) = add_index(client, &db, &table, &index).await {
            let text = format!("index {} of {table} is not added again: {}", index.name, e.text);
            restored.lacks.push(text);
        }
    }
    if options.db.is_none() {
        settings(client, &backup, options, &mut restored.notes).await;
        if level >= HISTORY {
            restored.notes.extend(users::bring_back(client, place, &backup, is_new).await);
        } else {
            restored.notes.push("users are restored from format level 3 on".into());
        }
    }
    Ok(restored)
}

/// Creates a database. Returns `false` if it already exists.
async fn create_db(client: &Client, db: &str) -> Result<bool, Error> {
    match client.admin().create_db(db).await {
        Ok(_) => Ok(true),
        Err(e) if e.code == Code::DatabaseExists => Ok(false),
        Err(e) => Err(Error::Refused(format!("database {db}: {}", e.text))),
    }
}

/// Adds an index that was still backfilling at the restored time. The cluster backfills it.
async fn add_index(client: &Client, db: &str, table: &str, index: &Index) -> Result<(), Refusal> {
    let since = Instant::now();
    loop {
        let table = ns::TableName { db: db.into(), name: table.into(), tid: 0 };
        match client.admin().alter_table(table, Change::AddIndex(index.into())).await {
            // Another index is being backfilled.
            Err(e) if e.code == Code::OpExists && since.elapsed() < AWAY_LIMIT => {
                tokio::time::sleep(AGAIN).await;
            }
            added => return added.map(drop),
        }
    }
}

/// Restores the cluster settings. The backup schedule is skipped unless requested, because the source cluster may still
/// be running it.
async fn settings(client: &Client, backup: &Backup, options: &Wanted, notes: &mut Vec<String>) {
    for (key, value) in &backup.settings {
        if key == SCHEDULE && !options.schedule {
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

fn adapt(table: &mut Table, options: &Wanted) {
    if options.keep_expired {
        table.indexes.iter_mut().for_each(|index| index.ttl = Ttl::default());
    }
    table.db = options.new_db.clone().unwrap_or_else(|| std::mem::take(&mut table.db));
    table.name = options.new_name.clone().unwrap_or_else(|| std::mem::take(&mut table.name));
    table.replica_num = options.replicas.unwrap_or(table.replica_num);
    table.options.min_insync = table.options.min_insync.min(table.replica_num);
}

/// Fails if any of the tables already exists. Otherwise returns whether the cluster has no tables at all.
async fn free(client: &Client, tables: &[TableBackup]) -> Result<bool, Error> {
    let refused = |e: Refusal| Error::Refused(format!("cannot list the tables: {}", e.text));
    let existing = client.admin().show_table("", "", true).await.map_err(refused)?.tables;
    let existing: BTreeSet<(String, String)> =
        existing.into_iter().filter_map(|row| row.table).map(|t| (t.db, t.name)).collect();
    let key = |t: &&TableBackup| existing.contains(&(t.table.db.clone(), t.table.name.clone()));
    let taken: Vec<String> = tables.iter().filter(key).map(|t| t.table.full_name()).collect();
    if taken.is_empty() {
        return Ok(existing.is_empty());
    }
    let some = taken[..taken.len().min(5)].join(", ");
    let more =
        if taken.len() > 5 { format!(" and {} more", taken.len() - 5) } else { String::new() };
    Err(Error::Refused(format!(
        "already there: {some}{more}. Drop them first, or restore beside them with --as"
    )))
}

fn is_early(refusal: &Refusal) -> bool {
    matches!(refusal.code, Code::TabletNotHealthy | Code::TooFewTablets | Code::LevelTooLow)
}

/// Creates the hidden table into which `saved` is restored.
pub(crate) async fn begin(client: &Client, saved: TableBackup) -> Result<Coming, Error> {
    let TableBackup { table, partitions } = saved;
    let refused = |e: Refusal| {
        let remedy = match e.code {
            Code::TooFewTablets => ": start more of them, or give --replicas",
            _ => "",
        };
        Error::Refused(format!("table {} cannot be created: {}{remedy}", table.full_name(), e.text))
    };
    let since = Instant::now();
    let tid = loop {
        match client.admin().begin_restore(&table).await {
            Ok(reply) => break reply.tid,
            // Either a tablet has just failed, and the next attempt avoids it, or the cluster has just started.
            Err(e) if is_early(&e) && since.elapsed() < AWAY_LIMIT / 6 => {
                tokio::time::sleep(AGAIN).await;
            }
            Err(e) => return Err(refused(e)),
        }
    };
    let shown = client.admin().show_restoring(tid).await.map_err(refused)?.tables;
    let row = shown.into_iter().next().ok_or_else(|| refused(Code::TableNotFound.into()))?;
    let endpoints = |p: &ns::PartitionRow| p.replicas.iter().map(|r| r.endpoint.clone()).collect();
    Ok(Coming {
        tid,
        created_index: row.table.map_or(0, |t| t.created_index),
        replicas: row.partitions.iter().map(endpoints).collect(),
        table,
        partitions,
    })
}

/// Identifies a replica by its table's position in the restore, its partition, and its tablet's address.
type Replica = (usize, usize, String);

impl Run<'_> {
    /// Loads all replicas, and then makes the tables visible together.
    async fn all(&self, tables: &[Coming]) -> Result<(), Error> {
        let mut loaded: BTreeMap<Replica, Member> = BTreeMap::new();
        let mut tries = 0;
        loop {
            self.fill(tables, &mut loaded).await?;
            let restored =
                (0..).zip(tables).map(|(at, table)| table.restored(at, &loaded)).collect();
            match self.client.admin().end_restore(restored).await {
                Ok(_) => return Ok(()),
                Err(refusal) if refusal.code == Code::TabletNotHealthy && tries < ENDS => {
                    // Tablets have restarted, so query them again for their new incarnations. They still have the rows.
                    tries += 1;
                    loaded.clear();
                    tokio::time::sleep(AGAIN).await;
                }
                Err(refusal) => return Err(Error::Refused(refusal.text)),
            }
        }
    }

    /// Loads the replicas that are not yet in `loaded`.
    async fn fill(
        &self,
        tables: &[Coming],
        loaded: &mut BTreeMap<Replica, Member>,
    ) -> Result<(), Error> {
        let mut remaining: Vec<Replica> = Vec::new();
        for (at, table) in tables.iter().enumerate() {
            for (pid, endpoints) in table.replicas.iter().enumerate() {
                remaining.extend(endpoints.iter().map(|endpoint| (at, pid, endpoint.clone())));
            }
        }
        remaining.retain(|replica| !loaded.contains_key(replica));
        let filled = futures::stream::iter(remaining).map(|replica| async move {
            let filled = self.replica(&tables[replica.0], replica.1, &replica.2).await;
            self.done.fetch_add(1, Ordering::Relaxed);
            self.report();
            (replica, filled)
        });
        let mut filled = filled.buffer_unordered(AT_ONCE);
        let mut failed: BTreeMap<(usize, usize), Refusal> = BTreeMap::new();
        while let Some((replica, outcome)) = filled.next().await {
            match outcome {
                Ok(member) => _ = loaded.insert(replica, member),
                // Another replica may succeed. In contrast, a corrupt chunk or a rejection by the location affects all
                // of them.
                Err(refusal) if passes(&refusal) => {
                    failed.insert((replica.0, replica.1), refusal);
                }
                Err(refusal) => return Err(Error::Refused(refusal.text)),
            }
        }
        for ((at, pid), refusal) in failed {
            if loaded.keys().all(|(table, partition, _)| (*table, *partition) != (at, pid)) {
                let text = format!(
                    "no tablet could restore partition {pid} of table {}: {}",
                    tables[at].table.full_name(),
                    refusal.text
                );
                return Err(Error::Refused(text));
            }
        }
        Ok(())
    }

    fn report(&self) {
        (self.progress)(BackupProgress {
            done: self.done.load(Ordering::Relaxed),
            partitions: self.partitions,
            bytes: self.bytes.load(Ordering::Relaxed),
        });
    }

    async fn replica(&self, table: &Coming, pid: usize, endpoint: &str) -> Result<Member, Refusal> {
        let mut since = Instant::now();
        loop {
            let attempt_start = Instant::now();
            match self.attempt(table, pid, endpoint).await {
                Err(refusal)
                    if passes(&refusal) && waits(&mut since, attempt_start, AWAY_LIMIT) =>
                {
                    tokio::time::sleep(AGAIN).await;
                }
                outcome => return outcome,
            }
        }
    }

    async fn attempt(&self, table: &Coming, pid: usize, endpoint: &str) -> Result<Member, Refusal> {
        let partition = &table.partitions[pid];
        let request = pb::RestoreRequest {
            tid: table.tid,
            pid: u32::try_from(pid).unwrap_or(u32::MAX),
            created_index: table.created_index,
            pieces: partition.pieces.iter().map(Into::into).collect(),
            until: self.until.unwrap_or(0),
            ..Default::default()
        };
        let progress = |bytes| {
            self.bytes.fetch_add(bytes, Ordering::Relaxed);
            self.report();
        };
        let reply = self.tablets.restore(endpoint, self.place, request, progress).await?;
        reply.member.ok_or_else(|| Code::RpcFailed.into())
    }
}

impl Coming {
    /// Lists the loaded replicas of each partition of this table.
    fn restored(
        &self,
        table_index: usize,
        loaded: &BTreeMap<Replica, Member>,
    ) -> ns::RestoredTable {
        let members = |pid: usize| {
            let of = loaded
                .iter()
                .filter(|((table, partition, _), _)| (*table, *partition) == (table_index, pid));
            ns::RestoredPartition { replicas: of.map(|(_, member)| *member).collect() }
        };
        let partitions = (0..self.replicas.len()).map(members).collect();
        ns::RestoredTable { tid: self.tid, partitions }
    }
}
