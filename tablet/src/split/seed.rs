//! Creates the replica of a child from the local replica of its parent (S5, S7).
//!
//! A separate store is built from the parent's snapshot and log, so a seed waits neither for the parent's live store
//! nor for the snapshot lock. Its files are inactive until an `Installed` record names them. A crash before that record
//! leaves the child unseeded and the parent unsplit, and the next attempt starts over.

use std::sync::Arc;
use std::time::{Duration, Instant};

use stela_common::clock::Millis;
use stela_common::failpoint;
use stela_common::fs::{self, SyncReason};
use stela_common::log::Position;
use stela_engine::recovery::loading::StoreRebuild;
use stela_engine::recovery::log_scan::RecoveredReplica;
use stela_engine::seed::SeedPlan;
use stela_engine::snapshot::manifest::{self, Manifest};
use stela_engine::snapshot::{Header, Snapshot, SnapshotFile, files};
use stela_engine::store::Store;
use stela_replica::epochs::Epochs;
use stela_replica::message::Write;
use stela_shard::restart::apply_view;
use stela_shard::split::{Parent, ParentLog, Seed, decide_seed};
use stela_types::backoff::Backoff;
use stela_types::ids::{Offset, PartitionKey};
use stela_types::wire::View;

use crate::background::Maintenance;
use crate::background::snapshot::SnapshotError;
use crate::node::Node;
use crate::replica::LocalReplica;
use crate::replica::split_assignments::UnseededChild;

/// The initial and the maximum delay before a failed seed is retried.
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(20), Duration::from_secs(2));

/// The attempts to seed one child.
pub(super) struct SeedAttempts {
    pub(super) is_running: bool,
    /// The end of the parent's log.
    parent_last: Offset,
    /// The time at which `parent_last` last changed.
    progressed_at: Millis,
    /// The time of the next attempt, if one has failed.
    retry_at: Option<Millis>,
    backoff: Backoff,
}

impl SeedAttempts {
    pub(super) fn new(now: Millis) -> Self {
        Self {
            is_running: false,
            parent_last: Offset(0),
            progressed_at: now,
            retry_at: None,
            backoff: RETRY_BACKOFF,
        }
    }

    pub(super) fn record_failure(&mut self, now: Millis) {
        self.is_running = false;
        self.retry_at = Some(now.plus(self.backoff.next_delay()));
    }

    /// Records the end of the parent's log, and returns how long it has not changed.
    fn measure_stall(&mut self, parent_last: Offset, now: Millis) -> Duration {
        if std::mem::replace(&mut self.parent_last, parent_last) != parent_last {
            self.progressed_at = now;
        }
        now.since(self.progressed_at)
    }
}

/// The origin of a child's first rows.
pub(super) enum SeedSource {
    Empty,
    Parent(Box<ParentState>),
}

/// The inputs of a seed, captured under the parent's shard lock.
pub(super) struct ParentState {
    key: PartitionKey,
    /// The parent's rows up to the last entry of the seed.
    rows: StoreRebuild,
    epochs: Epochs,
    uncleans: u64,
    expires: bool,
    rebuild_count: u64,
}

/// A seed whose `Installed` record is in the log.
struct RecordedSeed {
    store: Store,
    snapshot: Arc<Snapshot>,
    record_start: Position,
    record_end: Position,
}

/// Begins an attempt to seed a child, unless it must wait. The caller must pass the result to [`create_child`].
pub(super) fn begin(
    node: &Node,
    key: PartitionKey,
    attempts: &mut SeedAttempts,
) -> Option<SeedSource> {
    if attempts.is_running || attempts.retry_at.is_some_and(|retry_at| Millis::now() < retry_at) {
        return None;
    }
    let child = node.splits.seedable_child(key)?;

    // A seed that keeps failing blocks the parent, so it is given up once the child can do without this replica.
    let is_abandoned = attempts.retry_at.is_some() && !may_be_elected(node, &child.view);
    let source =
        if is_abandoned { SeedSource::Empty } else { choose_source(node, &child, attempts)? };

    node.splits.begin_seeding(key);
    attempts.is_running = true;
    Some(source)
}

fn may_be_elected(node: &Node, view: &View) -> bool {
    let tablet = node.tablet();
    view.in_sync.iter().any(|member| member.tablet == tablet)
        || view.eligibility.replicas.contains(&tablet)
}

/// Returns the source of a child's seed, or `None` if it must wait for the parent.
fn choose_source(
    node: &Node,
    child: &UnseededChild,
    attempts: &mut SeedAttempts,
) -> Option<SeedSource> {
    let pid = child.view.key.pid;
    let Some((key, point)) = child.parent().zip(child.view.split_point(pid)) else {
        return Some(SeedSource::Empty);
    };

    let shard = node.shard(key);
    let replica = shard.partitions.get(&key).filter(|replica| replica.health.is_intact());
    let parent = match replica {
        None if node.splits.awaits_seed(key) => Parent::Pending,
        None => Parent::Unusable,
        Some(replica) if replica.loading().is_some() => Parent::Pending,
        Some(replica) => Parent::Loaded(ParentLog {
            stored: replica.store.key_space(key.pid),
            epochs: &replica.entries.epochs,
            last: replica.last(),
            commit: replica.core.commit().min(replica.last()),
            earliest_base: earliest_base(&replica.store),
            is_leaving: shard.leaving.contains_key(&key) || replica.core.awaits_snapshot(),
            stalled_for: attempts.measure_stall(replica.last(), Millis::now()),
        }),
    };

    match decide_seed(child.table.partitioning().first_key_space(pid), point, parent) {
        Seed::Wait => None,
        Seed::Empty => Some(SeedSource::Empty),
        Seed::At(base) => Some(SeedSource::Parent(Box::new(capture(replica?, key, base.offset)))),
    }
}

/// Returns the offset of a store's snapshot, less the markers at its end, which change no row.
fn earliest_base(store: &Store) -> Offset {
    let mut base = store.base();
    while store.markers().is_marker(base) {
        base.0 -= 1;
    }
    base
}

fn capture(parent: &LocalReplica, key: PartitionKey, base: Offset) -> ParentState {
    ParentState {
        key,
        rows: StoreRebuild { to: base, tail: Vec::new(), ..parent.rebuild_plan() },
        epochs: parent.entries.epochs.clone(),
        uncleans: parent.uncleans,
        expires: parent.store.expires(),
        rebuild_count: parent.rebuild_count,
    }
}

/// Seeds and starts the replica of a child, and returns whether that has succeeded. It blocks on the disk.
pub(super) fn create_child(
    maintenance: &Maintenance,
    key: PartitionKey,
    source: SeedSource,
) -> bool {
    let node = &maintenance.node;
    let began = Instant::now();
    failpoint::pass(|| Some("tablet.split.seed.before".into()));

    // An attempt before a crash may have left files.
    node.remove_obsolete_snapshots(key);
    let outcome = match source {
        SeedSource::Empty => start_replica(node, key, None),
        SeedSource::Parent(parent) => seed_from(maintenance, key, *parent),
    };

    match &outcome {
        Ok(offset) => {
            tracing::info!(%key, %offset, ms = began.elapsed().as_millis(), "replica is seeded");
            failpoint::pass(|| Some("tablet.split.seed.after".into()));
        }
        Err(error) if node.splits.is_seeding(key) => {
            tracing::warn!(%key, %error, "cannot seed the replica of a new partition; will retry");
            node.splits.record_failure(key);
        }
        // The replica has been dropped.
        Err(_) => {}
    }
    outcome.is_ok()
}

fn seed_from(
    maintenance: &Maintenance,
    key: PartitionKey,
    parent: ParentState,
) -> Result<Offset, SnapshotError> {
    let node = &maintenance.node;
    let parent_key = parent.key;
    let rebuild_count = parent.rebuild_count;

    // No replica retains the `Installed` record yet, and a flush of the parent would release its entries.
    let _pin = maintenance.pin(node.log.start());
    let seed = record_seed(maintenance, key, parent).inspect_err(|error| {
        maintenance.quarantine_if_unreadable(parent_key, rebuild_count, error);
        if let SnapshotError::Disk(cause) = error {
            node.resources.note_write_error(cause);
        }
        // After a stop, the directory may belong to the next tablet.
        if !node.stop.is_cancelled() {
            node.remove_obsolete_snapshots(key);
        }
    })?;

    maintenance.await_synced(seed.record_end)?;
    failpoint::pass(|| Some("tablet.split.seed.recorded".into()));
    start_replica(node, key, Some(seed))
}

/// Writes the files of a seed, and appends the record that activates them.
fn record_seed(
    maintenance: &Maintenance,
    key: PartitionKey,
    parent: ParentState,
) -> Result<RecordedSeed, SnapshotError> {
    let table = parent.rows.table.clone();
    let expires = parent.expires;
    let snapshot = Arc::new(write_files(maintenance, key, parent)?);
    let mut store = Store::load(table, snapshot.clone())?;
    store.set_expires(expires);
    failpoint::pass(|| Some("tablet.split.seed.written".into()));

    let splits = &maintenance.node.splits;
    let (record_start, record_end) =
        maintenance.append_installed_record(key, &snapshot, |_| splits.is_seeding(key))?;
    Ok(RecordedSeed { store, snapshot, record_start, record_end })
}

/// Makes the runs and the manifest of a seed durable.
fn write_files(
    maintenance: &Maintenance,
    key: PartitionKey,
    parent: ParentState,
) -> Result<Snapshot, SnapshotError> {
    let node = &maintenance.node;
    let base = parent.rows.to;
    let (store, header) = rebuild_parent(maintenance, parent)?;

    let disk = node.files.disk();
    let dir = node.files.snapshots_of(key);
    fs::create_dir_all(disk, &dir)?;
    let key_space = store.table().partitioning().first_key_space(key.pid);
    let run_path = |id: u64| files::run(&dir, id);
    let plan = SeedPlan {
        disk,
        level: node.level(),
        key_space,
        base,
        parent: header,
        run_path: &run_path,
    };
    let seed = store.into_seed(&node.log, plan)?;

    // The manifest is inactive without its record, so it needs no temporary name.
    let path = files::installed(&dir, seed.header.id);
    manifest::write(disk, &path, seed.header, &seed.runs)?;
    disk.sync_dir(&dir, SyncReason::Replace)?;
    let file = SnapshotFile::open(disk, &path)?;
    file.read_back(disk)?;
    Ok(Snapshot::new(file, seed.runs))
}

/// Returns a separate store with the parent's rows, and a header with the rest of its state.
fn rebuild_parent(
    maintenance: &Maintenance,
    parent: ParentState,
) -> Result<(Store, Header), SnapshotError> {
    let node = &maintenance.node;

    // The rows of a full snapshot are rewritten, and corrupt ones must not get a new checksum.
    if let Some(full) = parent.rows.snapshot.as_ref().filter(|snapshot| !snapshot.is_manifest()) {
        full.verify().map_err(|error| SnapshotError::corrupt(&error))?;
    }

    let base = parent.rows.snapshot.as_ref().map_or(Offset(0), |snapshot| snapshot.header().offset);
    let mut loaded = parent.rows.fill(&node.log, parent.key, &|| !node.stop.is_cancelled());
    maintenance.check_not_stopping()?;
    if let Some(reason) = loaded.corruption {
        // A flush or a truncation may have released the entries meanwhile. Otherwise the parent is corrupt.
        let is_unchanged = |replica: &LocalReplica| {
            replica.store.base() == base && replica.entries.epochs == parent.epochs
        };
        let is_corrupt =
            node.shard(parent.key).partitions.get(&parent.key).is_some_and(is_unchanged);
        return Err(if is_corrupt {
            SnapshotError::corrupt(&reason)
        } else {
            SnapshotError::Unreadable(reason)
        });
    }
    loaded.store.set_expires(parent.expires);

    let header = Header {
        key: parent.key,
        created_index: loaded.store.table().created_index,
        epochs: parent.epochs,
        dedup: loaded.dedup.to_snapshot(),
        uncleans: parent.uncleans,
        manifest: Some(Manifest { skipped_puts: loaded.skipped_puts, ..Manifest::default() }),
        ..Header::default()
    };
    Ok((loaded.store, header))
}

/// Adds the replica of a child, and applies its view. Returns the offset of its last entry.
fn start_replica(
    node: &Node,
    key: PartitionKey,
    seed: Option<RecordedSeed>,
) -> Result<Offset, SnapshotError> {
    let last = node.with_shard(key, |context| {
        if !node.splits.is_seeding(key) {
            return None;
        }
        let UnseededChild { table, view, .. } = node.splits.remove(key)?;

        let identity = node.identity(key, &table);
        let now = Millis::now();
        let mut replica =
            LocalReplica::new(identity.clone(), table.clone(), RecoveredReplica::default(), now);
        if let Some(RecordedSeed { mut store, snapshot, record_start, .. }) = seed {
            store.set_table(table);
            replica.store.set_expires(store.expires());
            replica.uncleans = snapshot.header().uncleans;
            drop(replica.replace_with_snapshot(store, &snapshot, record_start));
        }
        replica.restart(identity, Write(0), now);

        let last = replica.last();
        context.shard.partitions.insert(key, replica);
        context.shard.mark_report_changed(key);
        apply_view(context, view);
        Some(last)
    });

    node.signals.peers.notify_one();
    node.signals.report.notify_one();
    last.ok_or(SnapshotError::Aborted("the replica has been dropped"))
}
