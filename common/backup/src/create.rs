//! Makes a backup of a running cluster. The tablets write the rows themselves; this tells them what, and writes down what
//! they wrote.
//!
//! 1. A folder is begun, or one that an interrupted backup has left is continued.
//! 2. The leader of each partition writes what the place does not have yet: the log since the last backup, or all rows.
//!    This takes long. What is done is noted, for a continuation.
//! 3. A time is chosen, and each leader adds its log up to that time, which is short. So all partitions are as they were
//!    at one moment. If one had to write all rows, which may be newer, all go on to a later time.
//! 4. `backup.json` completes it, if all pieces are there.
//!
//! Tables that were dropped are saved once more, so that any moment before that can be restored. Tables that are created
//! meanwhile are added.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use futures::{StreamExt as _, TryStreamExt as _};
use stela_client::Client;
use stela_common::clock::wall_ms;
use stela_proto::nameserver as ns;
use stela_proto::tablet as pb;
use stela_types::code::{Code, Refusal};
use stela_types::level::Level;
use stela_types::schema::{Hidden, Table};

use crate::begun::{Begun, Part};
use crate::keep::{self, BackupFolder};
use crate::layout::{PRIVATE, TOKEN};
use crate::manifest::{Backup, PartitionBackup, TableBackup, scope};
use crate::noted::Made;
use crate::piece::Piece;
use crate::place::{Error, Place};
use crate::probe;
use crate::source::{self, HISTORY, SCHEDULE};
use crate::tablets::{Known, Tablets, for_tablets, outcome, passes, waits};

/// It is written again at this interval while a backup is being made.
const ALIVE: Duration = Duration::from_secs(10);
/// How long a partition may be without a leader.
const NO_LEADER_LIMIT: Duration = Duration::from_secs(60);
const AGAIN: Duration = Duration::from_millis(200);
/// How often a later time is chosen.
const PASSES: usize = 10;
/// The most files behind the rows of a partition.
const LOGS: usize = 200;
/// The partitions that are worked on at a time, in the whole cluster.
const AT_ONCE: usize = 64;

/// What to back up, and how.
#[derive(Clone, Debug, Default)]
pub struct Wanted {
    /// Only this database; `None`: all.
    pub db: Option<String>,
    /// Only this table of the database.
    pub table: Option<String>,
    /// All rows again, not only what has changed since the last backup.
    pub full: bool,
    /// Keeps the log, so that any moment between this backup and the one before can be restored.
    pub log: bool,
    /// The most bytes per second that each tablet reads; 0: no limit.
    pub bytes_s: u64,
    /// The schedule asks for it.
    pub scheduled: bool,
    /// No hashes of passwords and tokens are saved. Only an admin can save them.
    pub without_passwords: bool,
}

/// How far a backup is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BackupProgress {
    /// The partitions that are done.
    pub done: usize,
    /// All partitions.
    pub partitions: usize,
    /// The bytes that were read.
    pub bytes: u64,
}

/// A partition to back up.
struct Work {
    table: Table,
    pid: u32,
    /// What the place has of it.
    has: PartitionBackup,
    /// The time of the backup that has this; 0: there is none.
    before: u64,
    /// All rows are written again.
    whole: bool,
    /// All rows were written in the last pass.
    anew: bool,
}

struct Run<'a> {
    client: &'a Client,
    place: &'a Place,
    begun: Begun,
    wanted: &'a Wanted,
    level: Level,
    /// Tables with the time of a drop until which the place has them.
    ended: BTreeSet<(TableKey, u64)>,
    /// The time of the backup before; 0: there is none.
    previous: u64,
    tablets: Tablets,
    done: AtomicUsize,
    partitions: AtomicUsize,
    bytes: AtomicU64,
    /// The latest time that a tablet has said.
    time: AtomicU64,
    progress: &'a (dyn Fn(BackupProgress) + Sync),
}

/// Makes a backup. If it fails or is interrupted, the next one of the same tables continues it.
///
/// # Errors
/// The place or the cluster refuses, or does not answer for a minute.
pub fn create<'a>(
    client: &'a Client,
    place: &'a Place,
    wanted: &'a Wanted,
    progress: &'a (dyn Fn(BackupProgress) + Sync),
) -> BoxFuture<'a, Result<Backup, Error>> {
    Box::pin(make(client, place, wanted, progress))
}

async fn make(
    client: &Client,
    place: &Place,
    wanted: &Wanted,
    progress: &(dyn Fn(BackupProgress) + Sync),
) -> Result<Backup, Error> {
    let refused = |what: &str, e: Refusal| Error::Refused(format!("{what}: {}", e.text));
    let admin = client.admin();
    let cluster = admin.cluster().await.map_err(|e| refused("the cluster", e))?.cluster;
    let level = source::level(client).await?;
    let id = source::new_identity(client)
        .await
        .map_err(|e| refused("the identity of the cluster", e))?;
    let of = scope(wanted.db.as_deref(), wanted.table.as_deref());

    let all = keep::list(place).await?;
    let (db, table) = (wanted.db.as_deref(), wanted.table.as_deref());
    // Backups of some tables alone do not count for the others: they may be deleted at any time.
    let series = |found: &BackupFolder| match found {
        BackupFolder::Complete(backup) => backup.id == id && backup.covers(db, table),
        _ => true,
    };
    let all: Vec<BackupFolder> = all.into_iter().filter(series).collect();
    let earlier: Vec<&Backup> = all.iter().filter_map(BackupFolder::backup).collect();
    let previous = earlier.iter().map(|backup| backup.time).max().unwrap_or(0);
    let ended = earlier.iter().flat_map(|b| b.tables.iter().map(|it| (&it.table, b.time)));
    let ended = ended.filter_map(|(table, end)| dropped_at(table).filter(|(_, at)| *at <= end));
    let ended = ended.collect();
    let (place, begun, mut parts) = probe::begin(place, &all, &id, &of).await?;
    let place = &place;
    let is_new = parts.is_empty();
    if wanted.full {
        // What was begun before may go on from files that are damaged.
        let folder = Backup::path(&begun.name, "");
        parts.retain(|part| part.partition.pieces.iter().all(|p| p.path.starts_with(&folder)));
    }
    let mut known = known(all, wanted.full);
    for part in parts {
        let has = known.entry((part.tid, part.created_index, part.pid)).or_default();
        has.0 = part.partition;
    }
    let run = Run {
        client,
        place,
        wanted,
        level,
        ended,
        previous,
        tablets: Tablets::of(client),
        done: AtomicUsize::new(0),
        partitions: AtomicUsize::new(0),
        bytes: AtomicU64::new(0),
        time: AtomicU64::new(0),
        progress,
        begun,
    };
    let mut early = run.tables().await?;
    if early.is_empty() {
        source::refuse_nothing(wanted.db.as_deref(), wanted.table.as_deref())?;
    }
    let mut work = Vec::new();
    for table in &early {
        for pid in 0..table.partition_num {
            let key = (table.tid.0, table.created_index, pid);
            let (has, before) = known.remove(&key).unwrap_or_default();
            work.push(Work { has, before, ..Work::new(table, pid) });
        }
    }
    let missing = keep::missing(place, work.iter().flat_map(|work| &work.has.pieces)).await?;
    for work in &mut work {
        if work.has.pieces.iter().any(|piece| missing.contains(&piece.path)) {
            let (table, pid) = (&work.table.name, work.pid);
            tracing::warn!(
                table,
                pid,
                "files of an earlier backup are missing: all rows are saved again"
            );
            (work.has, work.before) = Default::default();
        }
        work.whole = work.has.pieces.is_empty() || grown(&work.has);
    }
    let made = async {
        probe::check_ranges(place, &run.begun).await?;
        let mut seen: BTreeSet<TableKey> = early.iter().map(key_of).collect();
        let mut written = run.all(work, 0).await?;
        for _ in 0..PASSES {
            let time = match run.time.load(Ordering::Relaxed) {
                0 => wall_ms(),
                time => time,
            };
            let now = run.tables().await?;
            let new = now.iter().filter(|table| seen.insert(key_of(table)));
            let new = new.flat_map(|t| (0..t.partition_num).map(|pid| Work::new(t, pid)));
            let again = written.into_iter();
            let again = again.map(|work| Work { whole: false, anew: false, ..work });
            written = run.all(again.chain(new).collect(), time).await?;
            if written.iter().all(|work| !work.anew) {
                return run.complete(written, early, time, &cluster).await;
            }
            early = now;
        }
        Err(Error::Refused("leaders change all the time: repeat the command later".into()))
    };
    let made = tokio::select! {
        made = made => made,
        failed = run.keep_alive() => Err(failed),
    };
    if made.is_err() && is_new && run.bytes.load(Ordering::Relaxed) == 0 {
        // Nothing is there to be continued, and maybe nobody else could.
        let _ = place.delete(&Backup::path(&run.begun.name, TOKEN)).await;
    }
    let backup = made?;
    if backup.of.is_empty() && level >= HISTORY {
        let made = Made { time: backup.time, elsewhere: place.is_elsewhere() };
        made.note(client).await;
    }
    Ok(backup)
}

/// A table by its number and its creation.
type TableKey = (u32, u64);

fn key_of(table: &Table) -> TableKey {
    (table.tid.0, table.created_index)
}

/// A dropped table, and when it was dropped.
fn dropped_at(table: &Table) -> Option<(TableKey, u64)> {
    match table.hidden {
        Some(Hidden::Dropped(at)) => Some((key_of(table), at)),
        _ => None,
    }
}

impl Work {
    /// The place has nothing of it.
    fn new(table: &Table, pid: u32) -> Self {
        let (has, table) = (PartitionBackup::default(), table.clone());
        Self { table, pid, has, before: 0, whole: false, anew: false }
    }
}

/// A partition by the number of its table, its creation, and its own number.
type Key = (u32, u64, u32);

/// What the newest backup of each partition has of it, and the time of that. If all rows are written again, nothing.
fn known(all: Vec<BackupFolder>, full: bool) -> BTreeMap<Key, (PartitionBackup, u64)> {
    let mut complete: Vec<Backup> = keep::complete(all).filter(|_| !full).collect();
    complete.sort_by_key(|backup| backup.time);
    let mut known = BTreeMap::new();
    for backup in complete {
        for table in backup.tables {
            for (pid, partition) in (0..).zip(table.partitions) {
                let key = (table.table.tid.0, table.table.created_index, pid);
                known.insert(key, (partition, backup.time));
            }
        }
    }
    known
}

/// Whether the log since the last rows is longer than these, or in too many files: restoring would take too long.
fn grown(has: &PartitionBackup) -> bool {
    let rows = has.pieces.iter().rposition(|p| p.rows);
    let (base, log) = has.pieces.split_at(rows.map_or(0, |at| at + 1));
    let base = base.last().map_or(0, |p| p.bytes);
    log.len() > LOGS || log.iter().map(|p| p.bytes).sum::<u64>() > base.max(64 << 20)
}

fn taken_over() -> Error {
    Error::Refused("another backup has taken over from this one".into())
}

/// Before level 3, a table does not say how it was when the time of the backup was chosen: an index that did not have all
/// rows before is still filling.
fn as_filled(mut table: Table, early: &BTreeMap<u32, Table>) -> Table {
    let Some(before) = early.get(&table.tid.0) else { return table };
    for (at, index) in table.indexes.iter_mut().enumerate() {
        index.added.filling |= before.indexes.get(at).is_none_or(|before| before.added.filling);
    }
    table
}

impl Run<'_> {
    /// The tables as they are defined now, and dropped ones that the place does not have up to their end.
    async fn tables(&self) -> Result<Vec<Table>, Error> {
        let (db, table) = (self.wanted.db.as_deref(), self.wanted.table.as_deref());
        let mut tables = source::tables(self.client, db, table).await?;
        if self.level >= HISTORY {
            let gone = source::dropped(self.client, db, table).await?;
            let is_new = |table: &Table| dropped_at(table).is_none_or(|d| !self.ended.contains(&d));
            tables.extend(gone.into_iter().filter(is_new));
        }
        Ok(tables)
    }

    /// Writes the token again and again, so that nobody else takes this backup for interrupted.
    async fn keep_alive(&self) -> Error {
        loop {
            tokio::time::sleep(ALIVE).await;
            match Begun::read(self.place, &self.begun.name).await {
                Ok(Some(now)) if now != self.begun => return taken_over(),
                Ok(_) | Err(_) => self.begun.renew(self.place).await,
            }
        }
    }

    /// Works on all partitions, many at a time. Tables that are dropped meanwhile are left out.
    async fn all(&self, work: Vec<Work>, until: u64) -> Result<Vec<Work>, Error> {
        self.done.store(0, Ordering::Relaxed);
        self.partitions.store(work.len(), Ordering::Relaxed);
        let done = futures::stream::iter(work).map(|work| async {
            let written = self.one(work, until).await;
            self.done.fetch_add(1, Ordering::Relaxed);
            self.show();
            written
        });
        let written: Vec<Option<Work>> = done.buffered(AT_ONCE).try_collect().await?;
        Ok(written.into_iter().flatten().collect())
    }

    fn show(&self) {
        (self.progress)(BackupProgress {
            done: self.done.load(Ordering::Relaxed),
            partitions: self.partitions.load(Ordering::Relaxed),
            bytes: self.bytes.load(Ordering::Relaxed),
        });
    }

    /// Has one partition written by its leader, whoever that is. `None`: its table was dropped, and cannot be saved.
    async fn one(&self, mut work: Work, until: u64) -> Result<Option<Work>, Error> {
        let mut since = Instant::now();
        // Such a table may have lost its tablets, and nobody would miss them.
        let is_dropped = work.table.hidden.is_some();
        let patience = if is_dropped { NO_LEADER_LIMIT / 10 } else { NO_LEADER_LIMIT };
        loop {
            let begun = Instant::now();
            let Some(leader) = self.leader(&work).await? else { return Ok(None) };
            let attempt = match leader {
                Some(leader) => self.write(&leader, &mut work, until).await,
                None => Err(Refusal::new(Code::TableIsFollower, "it has no leader")),
            };
            match attempt {
                Ok(changed) => {
                    if changed && until == 0 {
                        self.note(&work).await?;
                    }
                    return Ok(Some(work));
                }
                Err(refusal) if passes(&refusal) && waits(&mut since, begun, patience) => {
                    tokio::time::sleep(AGAIN).await;
                }
                Err(refusal) if is_dropped => {
                    let table = work.table.full_name();
                    tracing::warn!(table, why = refusal.text, "a dropped table is not saved");
                    return Ok(None);
                }
                Err(refusal) => {
                    let goes_on = match self.bytes.load(Ordering::Relaxed) {
                        0 => "",
                        _ => "; what is done is kept, and the same command continues",
                    };
                    let (pid, table, why) = (work.pid, work.table.full_name(), refusal.text);
                    let text =
                        format!("partition {pid} of table {table} is not saved: {why}{goes_on}");
                    return Err(Error::Refused(text));
                }
            }
        }
    }

    /// The address of the leader of a partition, if it has one; `None`: the table is gone.
    async fn leader(&self, work: &Work) -> Result<Option<Option<String>>, Error> {
        let (db, name, admin) = (&work.table.db, &work.table.name, self.client.admin());
        let refused =
            |e: Refusal| Error::Refused(format!("no nameserver says who leads: {}", e.text));
        let mut shown = match admin.show_table(db, name, false).await {
            Ok(shown) => shown.tables,
            Err(e) if e.code == Code::TableNotFound => Vec::new(),
            Err(e) => return Err(refused(e)),
        };
        let is_it = |row: &ns::TableRow| {
            row.table.as_ref().is_some_and(|t| t.tid == work.table.tid.0 && t.db == *db)
        };
        if self.level >= HISTORY && !shown.iter().any(is_it) {
            shown = admin.show_dropped().await.map_err(refused)?.tables;
            if !shown.iter().any(is_it) {
                // It may have been brought back under another name.
                shown = admin.show_table(db, "", true).await.map_err(refused)?.tables;
            }
        }
        let Some(row) = shown.iter().find(|row| is_it(row)) else { return Ok(None) };
        let partition = row.partitions.iter().find(|p| p.pid == work.pid);
        let leader = partition.and_then(|p| p.replicas.iter().find(|r| r.leader && r.alive));
        Ok(Some(leader.map(|r| r.endpoint.clone())))
    }

    /// Has the leader write what the place does not have. Returns whether it wrote something.
    async fn write(&self, leader: &str, work: &mut Work, until: u64) -> Result<bool, Refusal> {
        let Known { mut tablet, places, answered } = self.tablets.at(leader)?;
        let _place = places.acquire().await;
        let place = pb::BackupPlace {
            folder: self.begun.name.clone(),
            secret: self.begun.secret.clone(),
            ..for_tablets(self.place, &answered)
        };
        let request = pb::BackupRequest {
            target: Some(pb::Target { tid: work.table.tid.0, pid: work.pid, epoch: 0 }),
            place: Some(place),
            after: work.has.last,
            after_epoch: work.has.epoch,
            after_uncleans: work.has.uncleans,
            whole: work.whole,
            log: self.wanted.log,
            until,
            bytes_s: self.wanted.bytes_s,
        };
        let mut replies = match tablet.backup(request).await {
            Ok(replies) => replies.into_inner(),
            Err(status) => {
                return Err(outcome(Err(&status)).err().unwrap_or(Code::RpcFailed.into()));
            }
        };
        let mut read = 0;
        loop {
            let reply = match replies.message().await {
                Ok(Some(reply)) => reply,
                Ok(None) => return Err(Refusal::new(Code::RpcFailed, "it ended in the middle")),
                Err(status) => {
                    return Err(outcome(Err(&status)).err().unwrap_or(Code::RpcFailed.into()));
                }
            };
            outcome(Ok(reply.status.as_ref()))?;
            self.bytes.fetch_add(reply.done.saturating_sub(read), Ordering::Relaxed);
            read = read.max(reply.done);
            self.show();
            if reply.done > 0 || reply.finished {
                answered.store(true, Ordering::Relaxed);
            }
            if !reply.finished {
                continue;
            }
            self.time.fetch_max(reply.time, Ordering::Relaxed);
            let changed = !reply.pieces.is_empty();
            if reply.anew {
                // Its log does not go on where the last backup ended.
                work.has.pieces.clear();
            }
            work.anew |= reply.pieces.iter().any(|piece| piece.rows);
            work.has.pieces.extend(reply.pieces.into_iter().map(Piece::from));
            (work.has.last, work.has.epoch) = (reply.last, reply.last_epoch);
            work.has.uncleans = reply.uncleans;
            if self.level >= HISTORY {
                (work.has.rows, work.has.memory) = (reply.rows, reply.memory);
            }
            return Ok(changed);
        }
    }

    /// Notes what was written of a partition.
    async fn note(&self, work: &Work) -> Result<(), Error> {
        let (tid, pid) = (work.table.tid.0, work.pid);
        let created_index = work.table.created_index;
        let part = Part { tid, pid, created_index, partition: work.has.clone() };
        let text = serde_json::to_vec(&part).map_err(|e| Error::Refused(e.to_string()))?;
        self.place.write(&Backup::path(&self.begun.name, &format!("{tid}_{pid}.part")), text).await
    }

    async fn complete(
        &self,
        written: Vec<Work>,
        early: Vec<Table>,
        time: u64,
        cluster: &str,
    ) -> Result<Backup, Error> {
        let refused = |e: Refusal| Error::Refused(e.text);
        // Definitions may have changed since the backup was begun.
        let now = self.tables().await?;
        let early: BTreeMap<u32, Table> = early.into_iter().map(|t| (t.tid.0, t)).collect();
        let is_known = self.level >= HISTORY;
        let defined = |table| if is_known { table } else { as_filled(table, &early) };
        let now = now.into_iter().map(|t| (t.tid.0, defined(t)));
        let now: BTreeMap<u32, Table> = now.collect();
        let mut tables: Vec<TableBackup> = Vec::new();
        for mut work in written {
            if self.wanted.log {
                work.has.forget_before(work.before);
            } else {
                // Only the end of it is restored.
                work.has.pieces = work.has.needed(None).unwrap_or(work.has.pieces);
            }
            match tables.last_mut().filter(|t| t.table.tid == work.table.tid) {
                Some(table) => table.partitions.push(work.has),
                None => {
                    let Some(table) = now.get(&work.table.tid.0) else { continue };
                    tables.push(TableBackup { table: table.clone(), partitions: vec![work.has] });
                }
            }
        }
        // A table that was dropped in the middle is left out as a whole.
        tables.retain(|t| t.partitions.len() == t.table.partition_num as usize);
        let partitions = || tables.iter().flat_map(|t| &t.partitions);
        let since = partitions()
            .map(PartitionBackup::since)
            .try_fold(0, |most, since| since.map(|since| since.max(most)));
        let admin = self.client.admin();
        let (databases, settings) = if self.begun.of.is_empty() {
            let settings = admin.conf_get("").await.map_err(refused)?.rows;
            let mut settings: Vec<_> =
                settings.into_iter().map(|row| (row.key, row.value)).collect();
            match admin.conf_get(SCHEDULE).await {
                Ok(schedule) => {
                    settings.extend(schedule.rows.into_iter().map(|row| (row.key, row.value)));
                }
                // There is none.
                Err(e) if e.code == Code::InvalidParameter => {}
                Err(e) => return Err(refused(e)),
            }
            (admin.show_db().await.map_err(refused)?.names, settings)
        } else {
            (Vec::new(), Vec::new())
        };
        let backup = Backup {
            format: Backup::format(),
            name: self.begun.name.clone(),
            cluster: cluster.to_owned(),
            level: self.level,
            time,
            begun: self.begun.begun,
            id: self.begun.id.clone(),
            of: self.begun.of.clone(),
            // Tables that were dropped before the previous backup are only in that one.
            since: since.unwrap_or(time).max(self.previous).min(time),
            databases,
            settings,
            tables,
            scheduled: self.wanted.scheduled,
        };
        let private = PRIVATE.map(|name| Backup::path(&backup.name, name));
        if backup.of.is_empty() {
            match admin.saved_metadata(!self.wanted.without_passwords).await {
                // So does an older nameserver to whoever gets it at all.
                Ok(saved) if self.wanted.without_passwords && !saved.without_passwords => {
                    tracing::warn!("the backup has no metadata, since it would have passwords");
                }
                Ok(saved) => {
                    let [metadata, access] = &private;
                    self.place.write(metadata, saved.data).await?;
                    if !saved.access.is_empty() {
                        self.place.write(access, saved.access).await?;
                    }
                }
                // An older nameserver gives the metadata to admins only.
                Err(e) if e.code == Code::NotAllowed => {
                    tracing::warn!(error = e.text, "the backup has no metadata");
                }
                Err(e) => return Err(refused(e)),
            }
        }
        // Somebody may have deleted files, or taken over.
        let missing = keep::missing(self.place, backup.pieces()).await?;
        if Begun::read(self.place, &backup.name).await?.as_ref() != Some(&self.begun) {
            return Err(taken_over());
        }
        if let Some(path) = missing.first() {
            let text = format!("{path} was deleted meanwhile: repeat the command");
            return Err(Error::Refused(text));
        }
        probe::read_back(self.place, &backup).await?;
        backup.write(self.place).await?;
        // What only a continuation needs; if it stays, the next deletion removes it.
        let needed: BTreeSet<&str> = backup.pieces().map(|p| p.path.as_str()).collect();
        let kept = Backup::path(&backup.name, crate::manifest::FILE);
        for (path, _) in self.place.files(&backup.name).await.unwrap_or_default() {
            if path != kept && !private.contains(&path) && !needed.contains(path.as_str()) {
                let _ = self.place.delete(&path).await;
            }
        }
        Ok(backup)
    }
}
