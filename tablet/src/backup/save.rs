//! Backs up a partition: its snapshot, or the log entries that the backup does not have yet.
//!
//! **Invariants**
//! * Only the leader writes, and only committed entries. They include every write acknowledged before the request.
//! * The backup uses the active snapshot and never creates one. The log has all later entries.
//! * A run that the location already has is not uploaded again. The snapshot's chunk refers to the existing file.
//! * A log chunk ends at each split point, so that the child can share the chunks before it.
//! * All data is verified before it is written, so corrupt bytes never get a fresh checksum.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::stream::BoxStream;
use stela_backup::chunk::{BackupChunk, ChunkWriter};
use stela_backup::lease::BackupLease;
use stela_backup::{BackupLocation, Error};
use stela_common::log::{self, RecordRef};
use stela_engine::entry::accepted_at;
use stela_engine::format::RUNS_LEVEL;
use stela_engine::recovery::history::{HistoryReader, verified_entry};
use stela_engine::snapshot::{CHUNKS_PER_READ, MappedFile, RunFile, Snapshot};
use stela_proto::tablet as pb;
use stela_shard::replica::ReadPosition;
use stela_types::code::{Code, Refusal};
use stela_types::ids::{Epoch, Offset, PartitionKey};
use stela_types::schema::Hidden;
use stela_types::split::SplitPoint;
use stela_types::standby::UNCLEANS_PER_FAILOVER;
use stela_types::wire;
use tokio::time::Instant;
use tonic::Status;

use super::{backup_failed, open_location, run_with_progress, unreadable_error};
use crate::background::Maintenance;
use crate::node::Node;
use crate::node::pins::Pin;
use crate::node::transfer::ByteRateLimiter;
use crate::replica::LocalReplica;

/// Approximate amount of log that is read and compressed at a time, chosen to fit into a CPU cache.
const READ_BATCH_BYTES: usize = 1 << 20;
/// Maximum size of the entries in one backup chunk.
const MAX_LOG_CHUNK_BYTES: u64 = 64 << 30;
/// How far this tablet's clock may lag behind the backup's end time.
const MAX_CLOCK_LAG: Duration = Duration::from_secs(10);
const CLOCK_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// `read_position` yields the leader's read position, and is first polled once the time of the backup has passed.
pub(crate) fn serve(
    maintenance: Arc<Maintenance>,
    request: pb::BackupRequest,
    read_position: impl Future<Output = Result<ReadPosition, Refusal>> + Send + 'static,
) -> BoxStream<'static, Result<pb::BackupReply, Status>> {
    run_with_progress(
        maintenance.node.stop.clone(),
        |done| save(maintenance, request, read_position, done),
        |done| pb::BackupReply { status: wire::ok(), done, ..Default::default() },
        |refusal| pb::BackupReply { status: wire::refused(refusal), ..Default::default() },
    )
}

/// The data that a partition backup must write.
struct BackupPlan {
    snapshot: Option<Arc<Snapshot>>,
    /// Entries up to this offset are already in the backup location or in the snapshot.
    after: Offset,
    /// Whether the backup starts over, which makes earlier chunks obsolete.
    starts_over: bool,
    /// Whether the retained log contradicts the previous backup.
    has_other_history: bool,
    /// The cluster time since which neither a rollback nor an unclean election has happened.
    epoch_since: u64,
    /// The table's partition count.
    partition_num: u32,
    /// The split points that are in the log.
    split_points: Vec<SplitPoint>,
    /// Keeps the log from being deleted while it is read.
    _pin: Option<Pin>,
}

impl BackupPlan {
    /// Chooses the data for a backup up to the entry `to`, without pinning the log.
    /// `uncleans` is the partition's number of unclean elections, each of which may have replaced committed entries.
    fn new(
        log: &log::Log,
        replica: &LocalReplica,
        request: &pb::BackupRequest,
        to: Offset,
        uncleans: u64,
    ) -> Self {
        // The previous backup can be continued if it ends in this log's history, and the next entry still exists.
        // A failover between clusters raises the count, but replaces no entry unless it is followed by a reset.
        let after = Offset(request.after);
        let has_same_history = after == Offset(0)
            || (after <= to
                && request.after_uncleans % UNCLEANS_PER_FAILOVER
                    == uncleans % UNCLEANS_PER_FAILOVER
                && replica.entries.epochs.epoch_at(after) == Epoch(request.after_epoch)
                && !was_rolled_back(log, replica, request));
        let floor = replica.entries.history_floor();
        let has_other_history = !has_same_history && after.next() >= floor;

        let is_discarded = request.discards_earlier || !has_same_history;
        let after = if is_discarded { Offset(0) } else { after };
        let is_incremental = after.next() >= floor;

        let needs_snapshot = request.whole || !is_incremental || !has_same_history;
        let snapshot = if needs_snapshot { replica.store.snapshot().cloned() } else { None };
        let (after, starts_over) = match &snapshot {
            // Also back up the log between the previous backup and the snapshot.
            Some(_) if is_incremental && request.log => (after, !has_same_history),
            Some(snapshot) => (snapshot.header().offset, true),
            None if is_incremental => (after, !has_same_history),
            None => (Offset(0), true),
        };

        // The view of a split may arrive before the table's definition.
        let mut split_points =
            replica.core.view().map_or_else(Vec::new, |view| view.split_points.clone());
        let counts = split_points.iter().map(|point| point.child.0.saturating_add(1));
        let partition_num = counts.fold(replica.store.table().partition_num, u32::max);

        // An unclean election may have replaced the entries that a child continues.
        split_points.retain(|SplitPoint { last, .. }| {
            last.offset <= replica.last()
                && replica.entries.epochs.epoch_at(last.offset) == last.epoch
        });
        Self {
            snapshot,
            after,
            starts_over,
            has_other_history,
            epoch_since: replica.epoch_since.1,
            partition_num,
            split_points,
            _pin: None,
        }
    }

    /// Returns the last entry up to `to` that a log chunk may have if it starts at `first`.
    fn chunk_end(&self, first: Offset, to: Offset) -> Offset {
        let offsets = self.split_points.iter().map(|point| point.last.offset);
        offsets.filter(|offset| *offset >= first).fold(to, Offset::min)
    }
}

/// Returns whether the entry at the end of the previous backup may be newer than the chunk that has it. Offsets and epochs
/// repeat after all disks of a cluster have been restored from snapshots, but the times of entries do not.
pub(crate) fn was_rolled_back(
    log: &log::Log,
    replica: &LocalReplica,
    request: &pb::BackupRequest,
) -> bool {
    let after = Offset(request.after);
    if request.after_time == 0 {
        return false;
    }
    if after < replica.entries.history_floor() {
        let header = replica.store.snapshot().map(|snapshot| snapshot.header());
        return header.is_none_or(|header| header.may_be_newer(after, request.after_time));
    }

    // An unreadable entry proves nothing, so the backup starts over.
    let target = request.target.unwrap_or_default();
    let key = PartitionKey::new(target.tid, target.pid);
    let records = replica.entries.read_history(log, key, after, 0);
    records
        .unwrap_or_default()
        .first()
        .is_none_or(|record| accepted_at(record.body()) > request.after_time)
}

/// A running backup of one partition.
struct PartitionBackupTask {
    node: Arc<Node>,
    maintenance: Arc<Maintenance>,
    key: PartitionKey,
    location: BackupLocation,
    folder: String,
    rate_limit: ByteRateLimiter,
    /// The number of bytes read so far, for progress reports.
    done: Arc<AtomicU64>,
}

async fn save(
    maintenance: Arc<Maintenance>,
    request: pb::BackupRequest,
    read_position: impl Future<Output = Result<ReadPosition, Refusal>> + Send + 'static,
    done: Arc<AtomicU64>,
) -> Result<pb::BackupReply, Refusal> {
    let node = &maintenance.node;
    let target = request.target.unwrap_or_default();
    let key = PartitionKey::new(target.tid, target.pid);
    let requested = request.place.clone().unwrap_or_default();
    let folder = requested.folder.clone();
    let secret = requested.secret.clone();
    let location = open_location(requested)?;
    check_lease(node, &location, &folder, &secret).await?;

    // A position that is read after the backup's end time covers every write acknowledged until then.
    await_time(node, request.until).await?;
    let ReadPosition { offset: to, unclean_elections: uncleans } = read_position.await?;
    let task = PartitionBackupTask {
        node: node.clone(),
        maintenance,
        key,
        location,
        folder,
        rate_limit: ByteRateLimiter::new(request.bytes_s),
        done,
    };
    let plan = task.plan(&request, to, uncleans)?;

    // An older caller would drop the runs from the reply, and complete a backup that has no rows.
    if !request.accepts_runs && task.node.level() >= RUNS_LEVEL {
        let text = format!(
            "this version of stela cannot back up a cluster at format level {}: use the version that the servers run",
            task.node.level()
        );
        return Err(Refusal::new(Code::BackupFailed, text));
    }

    // A backup without a rate limit competes with merges for the disk.
    let _priority = (request.bytes_s == 0).then(|| task.maintenance.merges.yield_to_backup());
    let mut chunks = Vec::new();
    if let Some(snapshot) = &plan.snapshot {
        chunks.push(task.write_snapshot_chunk(snapshot, &request.stored_runs).await?);
    }

    let mut last = chunks.iter().map(|chunk| Offset(chunk.last)).fold(plan.after, Offset::max);
    let mut next = plan.after.next();
    while let Some(log) =
        task.write_log_chunk(next, plan.chunk_end(next, to), request.until).await?
    {
        last = last.max(Offset(log.last));
        next = Offset(log.last).next();
        chunks.push(log);
    }

    Ok(pb::BackupReply {
        status: wire::ok(),
        done: task.done.load(Ordering::Relaxed),
        finished: true,
        pieces: chunks.iter().map(Into::into).collect(),
        anew: plan.starts_over,
        has_other_history: plan.has_other_history,
        epoch_since: plan.epoch_since,
        last: last.0,
        last_epoch: task.epoch_at(last)?.0,
        uncleans,
        time: task.node.time.now(),
        rows: task.rows_at(last),
        memory: task.memory(),
        partition_num: plan.partition_num,
        split_points: plan.split_points.iter().copied().map(Into::into).collect(),
    })
}

/// Checks the secret of the backup's lease. It proves that the caller can read the location, and that both sides see
/// the same location.
async fn check_lease(
    node: &Node,
    location: &BackupLocation,
    folder: &str,
    secret: &str,
) -> Result<(), Refusal> {
    let lease = BackupLease::read(location, folder).await.map_err(|error| backup_failed(&error))?;
    if lease.is_some_and(|lease| lease.secret == secret) && !secret.is_empty() {
        return Ok(());
    }

    let text = format!(
        "{} is not the same location at {} as where the backup was started: mount the same directory at every server",
        location.url(),
        node.config.endpoint
    );
    Err(Refusal::new(Code::BackupFailed, text))
}

/// Rejects a caller that would save a split table without its new partitions, or without the keys of each.
fn check_caller_knows_splits(
    replica: &LocalReplica,
    request: &pb::BackupRequest,
) -> Result<(), Refusal> {
    let states_count = request.target.is_some_and(|target| target.partition_num != 0);
    if states_count || replica.store.table().split.is_none() {
        return Ok(());
    }

    let text = "this version of stela cannot back up a table whose partitions have split: use the version that the servers run";
    Err(Refusal::new(Code::BackupFailed, text))
}

/// Waits until the cluster time has passed `until`, so that entries accepted later are outside the backup.
async fn await_time(node: &Node, until: u64) -> Result<(), Refusal> {
    let deadline = Instant::now() + MAX_CLOCK_LAG;
    while node.time.now() <= until {
        if Instant::now() > deadline {
            let text =
                "the clock of this tablet is behind: check time synchronization on the servers";
            return Err(Refusal::new(Code::BackupFailed, text));
        }
        tokio::time::sleep(CLOCK_POLL_INTERVAL).await;
    }
    Ok(())
}

impl PartitionBackupTask {
    /// Plans the backup, and pins the log that it needs.
    fn plan(
        &self,
        request: &pb::BackupRequest,
        to: Offset,
        uncleans: u64,
    ) -> Result<BackupPlan, Refusal> {
        loop {
            let shard = self.node.shard(self.key);
            let replica = shard.partitions.get(&self.key).ok_or(Code::TableNotFound)?;
            check_caller_knows_splits(replica, request)?;
            let plan = BackupPlan::new(&self.node.log, replica, request, to, uncleans);
            if plan.after >= to {
                return Ok(plan);
            }
            let log = &self.node.log;
            let records = replica.entries.read_history(log, self.key, plan.after.next(), 0);
            let records = records.map_err(unreadable_error)?;
            let first = records.first().map_or_else(|| log.end(), RecordRef::position);
            drop(shard);

            // The log may have been trimmed since the shard was unlocked, which requires a new plan.
            let pin = self.maintenance.pin(first);
            if self.node.log.start() <= first {
                return Ok(BackupPlan { _pin: Some(pin), ..plan });
            }
        }
    }

    fn epoch_at(&self, offset: Offset) -> Result<Epoch, Refusal> {
        let shard = self.node.shard(self.key);
        let replica = shard.partitions.get(&self.key).ok_or(Code::TableNotFound)?;
        Ok(replica.entries.epochs.epoch_at(offset))
    }

    /// Returns the row count as of offset `last`, or `None` if the replica has applied a different offset.
    fn rows_at(&self, last: Offset) -> Option<u64> {
        let shard = self.node.shard(self.key);
        let replica = shard.partitions.get(&self.key).filter(|replica| replica.applied == last)?;
        Some(replica.store.records())
    }

    fn memory(&self) -> u64 {
        let shard = self.node.shard(self.key);
        shard.partitions.get(&self.key).map_or(0, |replica| replica.store.memory())
    }

    /// Starts a chunk of about `expected` bytes. The name is random, so it cannot collide with an abandoned attempt
    /// that is still running.
    async fn start_chunk(
        &self,
        label: &str,
        kind: &str,
        expected: u64,
    ) -> Result<ChunkWriter, Refusal> {
        let path = format!(
            "{}/{}_{label}_{:08x}.{kind}.zst",
            self.folder,
            self.key,
            rand::random::<u32>()
        );
        ChunkWriter::create(&self.location, path, expected)
            .await
            .map_err(|error| backup_failed(&error))
    }

    async fn record_and_throttle(&self, bytes: u64) {
        self.done.fetch_add(bytes, Ordering::Relaxed);
        self.rate_limit.take(usize::try_from(bytes).unwrap_or(usize::MAX)).await;
    }

    /// Returns an upper bound on the timestamps of all entries. Entries of a dropped table predate the drop.
    fn max_entry_time(&self) -> u64 {
        let now = self.node.time.now();
        let shard = self.node.shard(self.key);
        let hidden =
            shard.partitions.get(&self.key).and_then(|replica| replica.store.table().hidden);
        match hidden {
            Some(Hidden::Dropped(dropped_at)) => now.min(dropped_at.saturating_sub(1)),
            _ => now,
        }
    }

    /// Writes the snapshot file, and each of its runs that is not among `stored_runs`.
    async fn write_snapshot_chunk(
        &self,
        snapshot: &Snapshot,
        stored_runs: &[pb::BackupPiece],
    ) -> Result<BackupChunk, Refusal> {
        let last = snapshot.header().offset;
        let until = self.max_entry_time();

        let files: Vec<&Arc<RunFile>> = snapshot.run_files().collect();
        let mut runs = Vec::new();
        for run in files {
            runs.push(self.write_run_chunk(run, stored_runs).await?);
        }

        let chunk = self.write_file(snapshot.file(), &last.to_string(), "snapshot").await?;
        let body = snapshot.body_end();
        Ok(BackupChunk { rows: true, last: last.0, until, body, runs, ..chunk })
    }

    /// Returns the chunk of a run, and writes it unless it is among `stored_runs`.
    async fn write_run_chunk(
        &self,
        run: &RunFile,
        stored_runs: &[pb::BackupPiece],
    ) -> Result<BackupChunk, Refusal> {
        let id = run.id();
        let bytes = run.file().bytes();
        if let Some(stored) =
            stored_runs.iter().find(|chunk| chunk.run == Some(id) && chunk.content == bytes)
        {
            return Ok(stored.clone().into());
        }

        let chunk = self.write_file(run.file(), &format!("{id:016x}"), "run").await?;
        Ok(BackupChunk { run: Some(id), ..chunk })
    }

    /// Verifies a file and writes it as one chunk.
    async fn write_file(
        &self,
        file: &Arc<MappedFile>,
        label: &str,
        kind: &str,
    ) -> Result<BackupChunk, Refusal> {
        let mut writer = self.start_chunk(label, kind, file.bytes()).await?;

        let chunks = file.chunks();
        let step = CHUNKS_PER_READ * 4;
        for from in (0..chunks).step_by(step) {
            let file = file.clone();
            let to = chunks.min(from + step);
            let previous_len = writer.uncompressed_len();
            writer
                .write(move |out| {
                    out.extend_from_slice(file.verified(from..to)?);
                    Ok(())
                })
                .await
                .map_err(save_error)?;
            self.record_and_throttle(writer.uncompressed_len() - previous_len).await;
        }
        writer.finish().await.map_err(save_error)
    }

    /// Writes the entries in `from..=to` that were accepted by `until`, or as many as fit into one chunk. Returns
    /// `None` if there are none.
    async fn write_log_chunk(
        &self,
        from: Offset,
        to: Offset,
        until: u64,
    ) -> Result<Option<BackupChunk>, Refusal> {
        let entries = {
            let shard = self.node.shard(self.key);
            let replica = shard.partitions.get(&self.key).ok_or(Code::TableNotFound)?;
            Arc::new(CommittedEntryReader {
                node: self.node.clone(),
                key: self.key,
                history: replica.entries.history_reader(),
                to,
                until,
            })
        };

        // The first entry is read ahead, so that no empty chunk is created.
        let reader = entries.clone();
        let first = tokio::task::spawn_blocking(move || reader.read(from, 0)).await;
        let first =
            first.unwrap_or_else(|error| Err(io::Error::other(error))).map_err(unreadable_error)?;
        let Some(first) = first.first() else { return Ok(None) };
        let mut chunk = BackupChunk {
            first: from.0,
            since: accepted_at(first.body()),
            ..BackupChunk::default()
        };

        let mut writer = self.start_chunk(&to.to_string(), "log", MAX_LOG_CHUNK_BYTES).await?;
        let mut next = from;
        while next <= to && writer.uncompressed_len() < MAX_LOG_CHUNK_BYTES {
            let entries = entries.clone();
            let write = move |out: &mut Vec<u8>| {
                let batch = entries.read(next, READ_BATCH_BYTES)?;
                for record in &batch {
                    let entry = verified_entry(record).map_err(|_| {
                        io::Error::other(format!("the record at {} is corrupt", record.position()))
                    })?;
                    out.extend_from_slice(&entry);
                }
                let newest = batch.iter().map(|record| accepted_at(record.body())).max();
                Ok(batch.last().map(|last| (last.offset(), newest.unwrap_or_default())))
            };

            let previous_len = writer.uncompressed_len();
            let Some((last, newest)) = writer.write(write).await.map_err(save_error)? else {
                break;
            };
            chunk.last = last.0;
            chunk.until = chunk.until.max(newest);
            next = last.next();
            self.record_and_throttle(writer.uncompressed_len() - previous_len).await;
        }

        let written = writer.finish().await.map_err(save_error)?;
        let BackupChunk { first, last, since, until, .. } = chunk;
        Ok(Some(BackupChunk { first, last, since, until, ..written }))
    }
}

/// Converts a failure to read local data, or an error of the backup location, into an RPC error.
fn save_error(error: Error) -> Refusal {
    match error {
        Error::Corrupt(reason) => unreadable_error(reason),
        error => backup_failed(&error),
    }
}

/// A reader of a partition's committed entries up to an offset. The positions stay valid because the log is pinned.
struct CommittedEntryReader {
    node: Arc<Node>,
    key: PartitionKey,
    history: HistoryReader,
    to: Offset,
    /// Entries accepted after this timestamp are skipped; 0 disables the limit.
    until: u64,
}

impl CommittedEntryReader {
    /// Reads up to `bytes` of entries, but at least one. The result is empty if no entries remain or the
    /// next one is too new. May block on the disk.
    fn read(&self, from: Offset, bytes: usize) -> io::Result<Vec<RecordRef>> {
        if from > self.to {
            return Ok(Vec::new());
        }

        let read = self.history.read(&self.node.log, self.key, from..=self.to, bytes);
        let mut records = read.map_err(io::Error::other)?;

        // The record that ends the backup is not written, but its time must be intact too.
        let is_too_new =
            |record: &RecordRef| self.until != 0 && accepted_at(record.body()) > self.until;
        if let Some(position) = records.iter().position(is_too_new) {
            verified_entry(&records[position]).map_err(io::Error::other)?;
            records.truncate(position);
        }
        Ok(records)
    }
}
