//! Appends the entries of a backup to the log of a leaderless replica, and builds its store from them.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use stela_common::log::{AppendError, Kind, NewRecord, Position};
use stela_engine::recovery::loading::LoadingProgress;
use stela_shard::replica::Replica as _;
use stela_shard::restart::suspend;
use stela_types::code::{Code, Refusal};
use stela_types::ids::{Epoch, Offset, PartitionKey};

use crate::node::Node;
use crate::replica::LocalReplica;

/// Appending blocks while more than this much of the log is unsynced.
const MAX_UNSYNCED_BYTES: u64 = 32 << 20;

/// A running restore of one replica's log. The replica counts as loading until this is finished or dropped.
pub(super) struct LogRestore {
    node: Arc<Node>,
    key: PartitionKey,
    /// Identifies this attempt, by pointer equality.
    progress: Arc<LoadingProgress>,
    /// The end position of the last appended record.
    end: Mutex<Position>,
}

impl LogRestore {
    /// Starts the restore and suspends the replica, if `may_restore` allows it.
    ///
    /// # Errors
    /// Fails if `may_restore` returns false, or if the replica is loading.
    pub(super) fn begin(
        node: &Arc<Node>,
        key: PartitionKey,
        may_restore: fn(&LocalReplica) -> bool,
    ) -> Result<Arc<Self>, Refusal> {
        let progress = Arc::new(LoadingProgress::new(1));
        node.with_shard(key, |context| {
            let replica = context.shard.partitions.get(&key).ok_or(Code::TableNotFound)?;
            if let Some(loading) = replica.loading() {
                return Err(loading.refusal());
            }
            if !may_restore(replica) {
                return Err(not_restoring_error());
            }

            suspend(context, key, Duration::MAX);
            if let Some(replica) = context.shard.partitions.get_mut(&key) {
                replica.begin_loading(progress.clone());
            }
            Ok(())
        })?;
        Ok(Arc::new(Self { node: node.clone(), key, progress, end: Mutex::default() }))
    }

    /// Appends entries after the replica's last one, skipping those it already has. Blocks while too much of the log is
    /// unsynced.
    ///
    /// # Errors
    /// Fails if the entries leave a gap, the restore has ended, or the append fails. Some of the entries may have been
    /// appended.
    pub(super) fn append(&self, epoch: Epoch, entries: &[(Offset, Bytes)]) -> Result<(), Refusal> {
        let Some(end) = self.append_missing(epoch, entries)? else { return Ok(()) };
        *self.end.lock() = end;

        let runtime = tokio::runtime::Handle::current();
        runtime.block_on(self.wait_synced(Position(end.0.saturating_sub(MAX_UNSYNCED_BYTES))))
    }

    /// Appends the entries that the replica lacks. Returns the end of the last record, if there were any.
    fn append_missing(
        &self,
        epoch: Epoch,
        entries: &[(Offset, Bytes)],
    ) -> Result<Option<Position>, Refusal> {
        let node = &self.node;
        let key = self.key;

        // Every record of a partition is appended under its shard's lock.
        let mut shard = node.shard(key);
        let replica = shard.partitions.get_mut(&key).ok_or(Code::TableNotFound)?;
        if !self.is_current_attempt(replica) {
            return Err(not_restoring_error());
        }

        let last = replica.last();
        let missing: Vec<_> = entries.iter().filter(|(offset, _)| *offset > last).collect();
        if missing.is_empty() {
            return Ok(None);
        }
        if !missing.iter().zip(last.next().0..).all(|((offset, _), next)| offset.0 == next) {
            let text = format!("the log of the backup has no entry {}", last.next());
            return Err(Refusal::new(Code::BackupFailed, text));
        }

        let bodies: Vec<[&[u8]; 1]> = missing.iter().map(|(_, body)| [&body[..]]).collect();
        let records: Vec<NewRecord<'_>> = missing
            .iter()
            .zip(&bodies)
            .map(|((offset, _), body)| NewRecord {
                kind: Kind::Entry,
                partition: key,
                offset: *offset,
                epoch,
                commit_lag: 0,
                body,
            })
            .collect();

        let appended =
            node.log.append(&records).inspect_err(|error| node.resources.note_append_error(error));
        let appended = appended.map_err(|error| append_error(&error))?;
        for ((offset, _), position) in missing.iter().zip(appended.positions) {
            // The store is built from all entries at the end.
            replica.appended(*offset, epoch, position);
            replica.applied = *offset;
        }
        shard.mark_report_changed(key);
        Ok(Some(appended.end))
    }

    /// Waits until the log is synced up to `end`.
    async fn wait_synced(&self, end: Position) -> Result<(), Refusal> {
        let mut synced = self.node.log.watch_synced();
        let waited = synced.wait_for(|to| *to >= end).await.map(drop);
        waited.map_err(|_| Refusal::new(Code::NotServing, "the log has ended"))
    }

    fn is_current_attempt(&self, replica: &LocalReplica) -> bool {
        replica.loading().is_some_and(|progress| Arc::ptr_eq(progress, &self.progress))
    }

    /// Waits until the entries are synced, builds the store from them, and resumes the replica.
    ///
    /// # Errors
    /// Fails if the entries cannot be read.
    pub(super) async fn finish(&self) -> Result<(), Refusal> {
        let end = *self.end.lock();
        self.wait_synced(end).await?;
        if !self.close() {
            return Err(not_restoring_error());
        }

        let node = self.node.clone();
        let key = self.key;
        let rebuild = tokio::task::spawn_blocking(move || {
            node.rebuild_store(key);
            let shard = node.shard(key);
            let replica = shard.partitions.get(&key).ok_or_else(not_restoring_error)?;
            match replica.health.quarantine() {
                Some(reason) => Err(Refusal::new(Code::Quarantined, reason.to_owned())),
                None => Ok(()),
            }
        });
        rebuild.await.unwrap_or_else(|error| Err(Refusal::new(Code::NotServing, error.to_string())))
    }

    /// Prevents further appends. Returns `false` if the attempt had already ended.
    fn close(&self) -> bool {
        let mut shard = self.node.shard(self.key);
        let Some(replica) = shard.partitions.get_mut(&self.key) else { return false };
        if !self.is_current_attempt(replica) {
            return false;
        }

        // The replica stays in the loading state, but no longer on behalf of this attempt.
        replica.begin_loading(Arc::new(LoadingProgress::new(1)));
        true
    }
}

impl Drop for LogRestore {
    fn drop(&mut self) {
        // The attempt was abandoned. A later one resumes after the entries appended so far.
        if self.close() {
            let node = self.node.clone();
            let key = self.key;
            std::thread::spawn(move || node.rebuild_store(key));
        }
    }
}

fn not_restoring_error() -> Refusal {
    Refusal::new(Code::InvalidParameter, "the table is not being restored any more")
}

fn append_error(error: &AppendError) -> Refusal {
    let code = if error.is_full() { Code::DiskFull } else { Code::WriteDataFailed };
    Refusal::new(code, format!("{}: {error}", code.text()))
}
