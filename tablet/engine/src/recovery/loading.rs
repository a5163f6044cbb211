//! Builds the stores of replicas from their snapshots and the log, several at a time.

use std::collections::VecDeque;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use stela_shard::dedup::Dedup;
use stela_shard::replica::{Applied, ApplyError};
use stela_storage::log::{Log, Position, ReadError, SegmentRef};
use stela_types::code::{Code, Refusal};
use stela_types::ids::{Offset, PartitionKey};
use stela_types::schema::{Ack, Table};

use super::log_scan::{EntryLocation, RecoveredReplica};
use super::offset_index::OffsetIndex;
use super::replay::{ReplayError, ReplaySource};
use super::replica_log::RecentEntry;
use crate::entry::{Content, Entry, Malformed};
use crate::snapshot::Snapshot;
use crate::snapshot::skipped_puts::SkippedPuts;
use crate::store::Store;
use crate::write::bulk::InsertBatch;

/// The replicas of a group take turns reading this much of the log, so that it stays cached.
const LOG_STEP_BYTES: u64 = 1 << 20;
/// The maximum number of replicas that one thread loads together.
const MAX_GROUP_SIZE: usize = 8;
/// How many entries ahead to prefetch. A partition's entries are too far apart for the CPU to predict.
const PREFETCH_DISTANCE: usize = 8;
/// A replica with at most this many rows and entries is loaded synchronously.
const MAX_SYNC_LOAD_ITEMS: u64 = 256;

/// The loading progress of one replica, counted in rows and entries.
#[derive(Debug, Default)]
pub struct LoadingProgress {
    done: AtomicU64,
    total: u64,
}

impl LoadingProgress {
    /// Creates a counter for `total` rows and entries.
    #[must_use]
    pub fn new(total: u64) -> Self {
        Self { done: AtomicU64::new(0), total }
    }

    /// Returns whether the replica is small enough to load synchronously.
    #[must_use]
    pub fn is_small(&self) -> bool {
        self.total <= MAX_SYNC_LOAD_ITEMS
    }

    /// Returns the progress in percent, capped at 99 while loading continues.
    #[must_use]
    pub fn percent(&self) -> u64 {
        let done = self.done.load(Ordering::Relaxed);
        (done.saturating_mul(100) / self.total.max(1)).min(99)
    }

    /// Returns the error for requests to a replica that is still loading.
    #[must_use]
    pub fn refusal(&self) -> Refusal {
        let text = format!("{}: {} %", Code::TableLoading.text(), self.percent());
        Refusal::new(Code::TableLoading, text)
    }

    fn add(&self, rows: u64) {
        self.done.fetch_add(rows, Ordering::Relaxed);
    }
}

/// The result of loading a replica: its store, and the entries that are not yet known to be committed.
pub struct LoadedStore {
    /// The store that can be read.
    pub store: Store,
    /// The request IDs used for deduplication.
    pub dedup: Dedup,
    /// The outcomes of conditional puts.
    pub skipped_puts: SkippedPuts,
    /// The last entry in the store.
    pub applied: Offset,
    /// The entries after `applied`.
    pub tail: VecDeque<RecentEntry>,
    /// The reason why the replica is corrupt, if loading failed.
    pub corruption: Option<String>,
}

/// A replica to load.
pub struct PendingLoad {
    key: PartitionKey,
    table: Arc<Table>,
    snapshot: Option<Arc<Snapshot>>,
    entries: Vec<EntryLocation>,
    dedup: Dedup,
    /// How many of the entries are known to be committed.
    committed: usize,
    progress: Arc<LoadingProgress>,
}

impl PendingLoad {
    /// Takes the snapshot and the entries of a partition out of `recovered`.
    #[must_use]
    pub fn new(key: PartitionKey, table: Arc<Table>, recovered: &mut RecoveredReplica) -> Self {
        // With `ack=leader`, entries are visible as soon as they are written (R34).
        let commit = match table.options.ack {
            Ack::All => recovered.commit,
            Ack::Leader => recovered.last,
        };
        let entries = std::mem::take(&mut recovered.entries);
        let committed = entries.partition_point(|entry| entry.offset <= commit);

        let snapshot = recovered.snapshot.take();
        let dedup = std::mem::take(&mut recovered.dedup);
        let in_snapshot = |snapshot: &Arc<Snapshot>| {
            snapshot.header().indexes.iter().map(|section| section.rows).sum()
        };
        let rows: u64 = snapshot.as_ref().map_or(0, in_snapshot);
        let progress = LoadingProgress::new(rows + committed as u64);
        Self { key, table, snapshot, entries, dedup, committed, progress: Arc::new(progress) }
    }

    /// The partition.
    #[must_use]
    pub fn key(&self) -> PartitionKey {
        self.key
    }

    /// Returns whether the replica is small enough to load synchronously.
    #[must_use]
    pub fn is_small(&self) -> bool {
        self.progress.is_small()
    }

    /// Returns the number of rows and entries to load.
    #[must_use]
    pub fn size(&self) -> u64 {
        self.progress.total
    }

    /// The progress.
    #[must_use]
    pub fn progress(&self) -> Arc<LoadingProgress> {
        self.progress.clone()
    }
}

/// The inputs for rebuilding the store of a replica whose applied entries were truncated.
pub struct StoreRebuild {
    /// The table.
    pub table: Arc<Table>,
    /// The active snapshot, if any.
    pub snapshot: Option<Arc<Snapshot>>,
    /// The log positions of the entries.
    pub offset_index: OffsetIndex,
    /// The last entry to apply.
    pub to: Offset,
    /// The entries after `to`.
    pub tail: Vec<EntryLocation>,
}

impl StoreRebuild {
    /// Builds the store from the snapshot and the log. Stops early if `should_continue` returns false.
    #[must_use]
    pub fn fill(
        self,
        log: &Log,
        key: PartitionKey,
        should_continue: &dyn Fn() -> bool,
    ) -> LoadedStore {
        let tail = self
            .tail
            .iter()
            .map(|entry| RecentEntry { at: entry.at, epoch: entry.epoch })
            .collect();
        let mut dedup: Dedup = self
            .snapshot
            .as_ref()
            .map(|snapshot| (&snapshot.header().dedup).into())
            .unwrap_or_default();
        let mut skipped_puts =
            SkippedPuts::of_snapshot(self.snapshot.as_ref().map(|snapshot| snapshot.header()));

        let outcome = load_base_store(&self.table, self.snapshot).and_then(|mut store| {
            let source = ReplaySource { log, offset_index: &self.offset_index, key };
            let entries = store.base().next()..=self.to;
            let mut record = |offset: Offset, applied: Applied, store: &mut Store| {
                skipped_puts.record(offset, applied, store);
            };
            let should_continue = |_: &Store| should_continue();
            source.replay_with(
                entries,
                &mut store,
                Some(&mut dedup),
                &should_continue,
                &mut record,
            )?;

            // The entries of the tail are not applied yet, but a retry of their requests must be recognized.
            let mut reader = Reader { log, segment: None };
            for entry in &self.tail {
                let body = reader.read(entry)?;
                dedup.appended(entry.offset, body.session(), body.seq());
            }
            Ok(store)
        });

        let (store, corruption) = match outcome {
            Ok(store) => (store, None),
            Err(reason) => (Store::new(self.table), Some(reason.to_string())),
        };
        LoadedStore { store, dedup, skipped_puts, applied: self.to, tail, corruption }
    }
}

/// The reason why a replica's store cannot be loaded.
#[derive(Debug, thiserror::Error)]
enum LoadError {
    #[error("{} is of another creation of the table", .0.display())]
    ForeignSnapshot(PathBuf),
    #[error(transparent)]
    Snapshot(#[from] std::io::Error),
    #[error(transparent)]
    Log(#[from] ReadError),
    #[error("no record at the expected log position")]
    MissingRecord,
    #[error(transparent)]
    MalformedEntry(#[from] Malformed),
    #[error(transparent)]
    Apply(ApplyError),
    #[error(transparent)]
    Replay(#[from] ReplayError),
}

/// A replica that is being loaded.
struct ReplicaLoader {
    key: PartitionKey,
    progress: Arc<LoadingProgress>,
    store: Store,
    dedup: Dedup,
    skipped_puts: SkippedPuts,
    corruption: Option<String>,
    bulk: InsertBatch,
    /// The last offset in the snapshot.
    base: Offset,
    entries: Vec<EntryLocation>,
    /// How many of the entries to apply: the committed ones, up to a split or an entry with an unknown index.
    committed: usize,
    /// How many of the entries are in the store.
    done: usize,
}

impl ReplicaLoader {
    fn new(pending: PendingLoad) -> Self {
        let PendingLoad { key, table, snapshot, entries, dedup, committed, progress } = pending;
        let base = snapshot.as_ref().map_or(Offset(0), |snapshot| snapshot.header().offset);
        let skipped_puts =
            SkippedPuts::of_snapshot(snapshot.as_ref().map(|snapshot| snapshot.header()));

        let (store, corruption) = match load_base_store(&table, snapshot) {
            Ok(store) => (store, None),
            Err(reason) => (Store::new(table), Some(reason.to_string())),
        };

        // The rows of the snapshot are loaded, so only the committed entries remain.
        progress.add(progress.total - committed as u64);
        let bulk = InsertBatch::default();
        Self {
            key,
            progress,
            store,
            dedup,
            skipped_puts,
            corruption,
            bulk,
            base,
            entries,
            committed,
            done: 0,
        }
    }

    /// Returns the position of the next entry to load, or `None` if loading has finished or failed.
    fn next(&self) -> Option<Position> {
        let entry = self.entries[..self.committed].get(self.done);
        entry.filter(|_| self.corruption.is_none()).map(|entry| entry.at)
    }

    /// Loads the entries before a position.
    fn advance(&mut self, reader: &mut Reader<'_>, until: Position) {
        let log = reader.log;
        let from = self.done;
        for (i, entry) in (from..).zip(&self.entries[from..self.committed]) {
            if let Some(ahead) = self.entries.get(i + PREFETCH_DISTANCE) {
                reader.prefetch(ahead);
            }
            if entry.at >= until || self.corruption.is_some() {
                break;
            }

            let outcome = reader.read(entry).and_then(|body| {
                if !self.store.knows_indexes_of(&body)
                    || matches!(body.content(), Content::Split(_))
                {
                    return Ok(false);
                }
                self.dedup.appended(entry.offset, body.session(), body.seq());
                self.dedup.applied(entry.offset, body.accepted_at());
                let outcome = self.store.apply_batched(log, &mut self.bulk, entry.at, &body);
                let applied = outcome.map_err(LoadError::Apply)?;
                self.skipped_puts.record(entry.offset, applied, &mut self.store);
                Ok(true)
            });
            match outcome {
                Ok(true) => self.done += 1,
                // The rest waits for the definition of an index, or until the child of a split is seeded (S6).
                Ok(false) => {
                    self.committed = self.done;
                    break;
                }
                Err(error) => {
                    self.corruption =
                        Some(format!("entry {} cannot be read: {error}", entry.offset))
                }
            }
        }

        self.dedup.committed(self.applied());
        self.progress.add((self.done - from) as u64);
    }

    fn applied(&self) -> Offset {
        Offset(self.base.0 + self.done as u64)
    }

    fn finish(mut self, reader: &mut Reader<'_>) -> LoadedStore {
        self.store.flush_batch(&mut self.bulk);

        // Sampling runs would delay the start, so it is left to the background task.
        if !self.store.has_runs() {
            for sample in self.store.sample_rows(reader.log) {
                self.store.correct_size(&sample.measure());
            }
        }

        // The remaining entries are not applied yet, but a retry of their requests must be recognized.
        let tail = &self.entries[self.done..];
        for entry in tail {
            match reader.read(entry) {
                Ok(body) => self.dedup.appended(entry.offset, body.session(), body.seq()),
                Err(error) => {
                    let reason = format!("entry {} cannot be read: {error}", entry.offset);
                    self.corruption.get_or_insert(reason);
                    break;
                }
            }
        }

        let tail =
            tail.iter().map(|entry| RecentEntry { at: entry.at, epoch: entry.epoch }).collect();
        let applied = self.applied();
        LoadedStore {
            store: self.store,
            dedup: self.dedup,
            skipped_puts: self.skipped_puts,
            applied,
            tail,
            corruption: self.corruption,
        }
    }
}

/// Loads a group of replicas in one pass over the log, so that adjacent entries are read together. Calls `on_loaded`
/// for each loaded replica, and stops early if `should_continue` returns false.
pub fn load_group(
    pending: Vec<PendingLoad>,
    log: &Log,
    should_continue: impl Fn() -> bool,
    mut on_loaded: impl FnMut(PartitionKey, &Arc<LoadingProgress>, LoadedStore),
) {
    let mut reader = Reader { log, segment: None };
    let mut loaders: Vec<ReplicaLoader> = Vec::new();

    // A replica that needs nothing from the log is finished immediately.
    for pending in pending {
        if !should_continue() {
            return;
        }
        let loader = ReplicaLoader::new(pending);
        if loader.next().is_some() {
            loaders.push(loader);
        } else {
            on_loaded(loader.key, &loader.progress.clone(), loader.finish(&mut reader));
        }
    }

    // The others advance through the log together, one range at a time.
    while let Some(next) = loaders.iter().filter_map(ReplicaLoader::next).min() {
        for loader in &mut loaders {
            if !should_continue() {
                return;
            }
            loader.advance(&mut reader, Position(next.0 + LOG_STEP_BYTES));
        }
        for loader in loaders.extract_if(.., |loader| loader.next().is_none()) {
            on_loaded(loader.key, &loader.progress.clone(), loader.finish(&mut reader));
        }
    }
}

/// Reads entries in log order, caching the current segment.
struct Reader<'a> {
    log: &'a Log,
    segment: Option<SegmentRef>,
}

impl Reader<'_> {
    /// Prefetches an entry that will be read soon.
    fn prefetch(&self, entry: &EntryLocation) {
        if let Some(segment) = &self.segment {
            segment.fetch(entry.at);
        }
    }

    fn read(&mut self, entry: &EntryLocation) -> Result<Entry<'_>, LoadError> {
        if self.segment.as_ref().is_none_or(|segment| segment.from(entry.at).is_none()) {
            self.segment = Some(self.log.hold(entry.at)?);
        }
        let record = self.segment.as_ref().and_then(|segment| segment.record(entry.at));
        let record = record.ok_or(LoadError::MissingRecord)?;
        Ok(Entry::parse(record.body)?)
    }
}

/// Loads the store from a replica's snapshot, or creates an empty one if there is none.
fn load_base_store(
    table: &Arc<Table>,
    snapshot: Option<Arc<Snapshot>>,
) -> Result<Store, LoadError> {
    let Some(snapshot) = snapshot else { return Ok(Store::new(table.clone())) };

    // A snapshot records 0 if it does not know when its table was created.
    let created_index = snapshot.header().created_index;
    if created_index != 0 && created_index != table.created_index {
        return Err(LoadError::ForeignSnapshot(snapshot.path().to_owned()));
    }
    Ok(Store::load(table.clone(), snapshot)?)
}

/// Splits the replicas into groups, aiming for at least one group per core.
pub fn split_into_groups(mut pending: Vec<PendingLoad>) -> Vec<Vec<PendingLoad>> {
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    let size = pending.len().div_ceil(threads).clamp(1, MAX_GROUP_SIZE);
    let mut groups = Vec::new();
    while !pending.is_empty() {
        groups.push(pending.drain(..size.min(pending.len())).collect());
    }
    groups
}

/// Calls `work` for each item, on one thread per core.
pub fn in_parallel<T: Send, R: Send>(items: Vec<T>, work: impl Fn(T) -> R + Sync) -> Vec<R> {
    let threads = std::thread::available_parallelism().map_or(1, usize::from).min(items.len());
    let items = Mutex::new(items.into_iter());

    let drain = || -> Vec<R> {
        std::iter::from_fn(|| {
            // The lock is released before the work starts.
            let item = items.lock().next();
            item.map(&work)
        })
        .collect()
    };

    std::thread::scope(|scope| {
        let workers: Vec<_> = (1..threads).map(|_| scope.spawn(drain)).collect();
        let mut results = drain();
        for worker in workers {
            // Propagate a panic of another thread.
            results.extend(worker.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)));
        }
        results
    })
}
