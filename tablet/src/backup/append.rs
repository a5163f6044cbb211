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
pub(crate) struct LogRestore {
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
    pub(crate) fn begin(
        node: &Arc<Node>,
        key: PartitionKey,
        may_restore: fn(&LocalReplica) -> bool,
    ) -> Result<Arc<Self>, Refusal> {
        let progress = Arc::new(LoadingProgress::new(1));
        node.with_shard(key, |context| {
            let p = context.shard.partitions.get(&key).ok_or(Code::TableNotFound)?;
            if let Some(loading) = p.loading() {
                return Err(loading.refusal());
            }
            if !may_restore(p) {
                return Err(not_restoring_error());
            }
            suspend(context, key, Duration::MAX);
            if let Some(p) = context.shard.partitions.get_mut(&key) {
                p.begin_loading(progress.clone());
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
    pub(crate) fn append(&self, epoch: Epoch, entries: &[(Offset, Bytes)]) -> Result<(), Refusal> {
        let (node, key) = (&self.node, self.key);
        let end = {
            // Every record of a partition is appended under its shard's lock.
            let mut shard = node.shard(key);
            let p = shard.partitions.get_mut(&key).ok_or(Code::TableNotFound)?;
            if !self.is_current_attempt(p) {
                return Err(not_restoring_error());
            }
            let have = p.last();
            let new: Vec<_> = entries.iter().filter(|(offset, _)| *offset > have).collect();
            if new.is_empty() {
                return Ok(());
            }
            if !new.iter().zip(have.next().0..).all(|((offset, _), next)| offset.0 == next) {
                let text = format!("the log of the backup has no entry {}", have.next());
                return Err(Refusal::new(Code::BackupFailed, text));
            }
            let bodies: Vec<[&[u8]; 1]> = new.iter().map(|(_, body)| [&body[..]]).collect();
            let records: Vec<NewRecord<'_>> = new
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
                node.log.append(&records).inspect_err(|e| node.resources.note_append_error(e));
            let appended = appended.map_err(|e| append_error(&e))?;
            for ((offset, _), at) in new.iter().zip(appended.positions) {
                // The store is built from all entries at the end.
                p.appended(*offset, epoch, at);
                p.applied = *offset;
            }
            shard.mark_report_changed(key);
            appended.end
        };
        *self.end.lock() = end;
        let runtime = tokio::runtime::Handle::current();
        runtime.block_on(self.wait_synced(Position(end.0.saturating_sub(MAX_UNSYNCED_BYTES))))
    }

    /// Waits until the log is synced up to `end`.
    async fn wait_synced(&self, end: Position) -> Result<(), Refusal> {
        let mut synced = self.node.log.watch_synced();
        let waited = synced.wait_for(|to| *to >= end).await.map(drop);
        waited.map_err(|_| Refusal::new(Code::NotServing, "the log has ended"))
    }

    fn is_current_attempt(&self, p: &LocalReplica) -> bool {
        p.loading().is_some_and(|progress| Arc::ptr_eq(progress, &self.progress))
    }

    /// Waits until the entries are synced, builds the store from them, and resumes the replica.
    ///
    /// # Errors
    /// Fails if the entries cannot be read.
    pub(crate) async fn finish(&self) -> Result<(), Refusal> {
        let (node, key, end) = (self.node.clone(), self.key, *self.end.lock());
        self.wait_synced(end).await?;
        if !self.close() {
            return Err(not_restoring_error());
        }
        let filled = tokio::task::spawn_blocking(move || {
            node.rebuild_store(key);
            let shard = node.shard(key);
            let p = shard.partitions.get(&key).ok_or_else(not_restoring_error)?;
            match p.health.quarantine() {
                Some(reason) => Err(Refusal::new(Code::Quarantined, reason.to_owned())),
                None => Ok(()),
            }
        });
        filled.await.unwrap_or_else(|e| Err(Refusal::new(Code::NotServing, e.to_string())))
    }

    /// Prevents further appends. Returns `false` if the attempt had already ended.
    fn close(&self) -> bool {
        let mut shard = self.node.shard(self.key);
        let p = shard.partitions.get_mut(&self.key).filter(|p| self.is_current_attempt(p));
        p.map(|p| p.begin_loading(Arc::new(LoadingProgress::new(1)))).is_some()
    }
}

impl Drop for LogRestore {
    fn drop(&mut self) {
        // The attempt was abandoned. A later one resumes after the entries appended so far.
        if self.close() {
            let (node, key) = (self.node.clone(), self.key);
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
