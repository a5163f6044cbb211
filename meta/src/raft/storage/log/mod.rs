//! The Raft log and the vote, stored in their own segment log.
//!
//! Raft index `i` is stored at offset `i + 1` of partition 0_0, because offsets start at 1. The record kinds are
//! `Entry` (body: the entry), `Vote` (body: the vote), `Truncate` (invalidates the entries above the offset), `Purge`
//! (deletes the entries up to the offset; body: the ID of the last one) and `Note` (body: the commit index).
//!
//! **Invariants**
//! * Votes and entries are synced before they are acknowledged to openraft, although entries can be read earlier. All
//!   writes come from openraft's single core task, so votes and entries keep their order (O17).
//! * The checkpoint of each segment holds the vote, the last purged id and the commit index, so deleting a segment
//!   never loses them. A purge is synced before a segment is deleted.
//! * A purge is written only once a snapshot on disk covers the purged entries. openraft requests the purge right after
//!   it starts installing a snapshot, without waiting for the installation to finish. Until then the purge is
//!   *pending*, and no entry is appended.
//! * If the log ends before the snapshot when it is opened, the process exited between installing and purging, and the
//!   log is restarted after the snapshot.
//! * The position of every entry is kept in memory, and the most recent entries are cached.
//! * The commit index is a hint (O14): it is written with the next append and never synced for its own sake.

#[cfg(test)]
mod released;
mod storage;
mod tail;

use std::any::Any;
use std::collections::VecDeque;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use prost::Message as _;
use stela_common::clock::Millis;
use stela_common::failpoint;
use stela_common::fs::Disk;
use stela_common::log::{Kind, Log, NewRecord, Options};
use stela_meta_state::command::Batch;
use stela_types::ids::{Epoch, Offset, PartitionKey};

use super::snapshot::Covered;
use crate::error::StartError;
use crate::host::{self, SegmentLog};
use crate::raft::codec;
use crate::raft::election::last_sync::LastSync;
use crate::raft::election::stall::CommitProgress;
use crate::raft::types::{CodecError, Entry, LogId, Vote};
use tail::Tail;

/// The only partition of this log.
const PARTITION: PartitionKey =
    PartitionKey { tid: stela_types::ids::TableId(0), pid: stela_types::ids::PartitionId(0) };
/// The size that is assumed for an entry in addition to its payload.
const ENTRY_OVERHEAD_BYTES: usize = 64;
/// The size that is assumed for a blank entry or a membership.
const CONTROL_ENTRY_BYTES: usize = 256;

/// The reason why the commands of a range of log entries cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum ReadBatchesError {
    /// The log cannot be read.
    #[error(transparent)]
    Storage(#[from] io::Error),
    /// The log does not contain the entire range.
    #[error("entries {first} to {last} are not all in the log")]
    Missing {
        /// The index of the first requested entry.
        first: u64,
        /// The index of the last requested entry.
        last: u64,
    },
    /// An entry does not contain a valid batch.
    #[error(transparent)]
    Codec(#[from] CodecError),
}

/// The Raft log. Clones share it.
#[derive(Clone)]
pub struct LogStore {
    inner: Arc<Inner>,
}

struct Inner {
    log: Box<dyn SegmentLog>,
    max_batch_bytes: usize,
    tail: Mutex<Tail>,
    covered: Covered,
    /// A purge that is waiting for the snapshot that covers it.
    pending_purge: Mutex<Option<LogId>>,
    commit_progress: CommitProgress,
    last_sync: LastSync,
    /// The directory lock, which is dropped after the log.
    _keep: Arc<dyn Any + Send + Sync>,
}

/// The bounds of the log.
#[derive(Clone, Copy, Debug)]
pub struct LogBounds {
    /// The last entry that was purged.
    pub purged: Option<LogId>,
    /// The last entry, or the last purged one if the log is empty.
    pub last: Option<LogId>,
    /// Whether neither a vote nor an entry has ever been written.
    pub pristine: bool,
}

impl LogStore {
    /// Opens or creates the log in `dir`, continuing after the snapshot that `covered` reports. `on_fatal` is called if
    /// a sync fails, and must stop the process. `keep` is held for as long as the log can write.
    ///
    /// # Errors
    /// Fails if the log cannot be opened, or is corrupt or incomplete.
    pub fn open(
        disk: Disk,
        dir: &Path,
        segment_bytes: u64,
        covered: Covered,
        keep: Arc<dyn Any + Send + Sync>,
        on_fatal: impl Fn(io::Error) + Send + Sync + 'static,
    ) -> Result<Self, StartError> {
        let options = Options { segment_bytes, ..Options::default() };
        let (log, recovery): (Box<dyn SegmentLog>, _) = match host::simulation() {
            Some(simulation) => simulation.open_log(dir),
            None => match Log::open(disk, dir, options, on_fatal) {
                Ok((log, recovery)) => (Box::new(log), recovery),
                Err(error) => return Err(StartError::Log(error.to_string())),
            },
        };
        let corrupt = |what: String| StartError::Corrupt { dir: dir.to_owned(), what };

        let mut tail = Tail::default();
        if let Some(checkpoint) = &recovery.checkpoint {
            tail.restore(checkpoint).map_err(|e| corrupt(e.to_string()))?;
        }

        // Corruption may have destroyed votes or entries, so it is always an error. The other members still have the
        // data.
        if let Some(corruption) = recovery.corruption.first() {
            return Err(corrupt(format!(
                "its log is corrupt at byte {}, in {}: {}",
                corruption.at,
                corruption.path.display(),
                corruption.reason
            )));
        }

        let mut replayed = Ok(());
        log.visit(&mut |record, position| {
            if replayed.is_ok() {
                replayed = tail.replay(record, position);
            }
        });
        replayed.map_err(|e| corrupt(e.to_string()))?;
        if !tail.follows_purge() {
            return Err(corrupt("its log lacks entries after the last purge".into()));
        }

        if let Some(committed) = tail.committed {
            // The hint may be ahead of the entries on this disk, so cap it at the last entry.
            tail.committed = Some(committed.min(tail.last().unwrap_or(committed)));
        }
        tail.written_commit = tail.committed;
        log.set_checkpoint(tail.checkpoint());

        // The process may have exited between installing a snapshot and purging the log.
        let ends_before = |snapshot: &LogId| !tail.is_pristine() && tail.last() < Some(*snapshot);
        let newer_snapshot = (*covered.borrow()).filter(ends_before);

        let store = Self {
            inner: Arc::new(Inner {
                log,
                max_batch_bytes: usize::try_from(segment_bytes / 2).unwrap_or(usize::MAX),
                tail: Mutex::new(tail),
                covered,
                pending_purge: Mutex::new(None),
                commit_progress: CommitProgress::default(),
                last_sync: LastSync::default(),
                _keep: keep,
            }),
        };

        if let Some(snapshot) = newer_snapshot {
            store.write_purge(snapshot).map_err(StartError::io(dir))?;
        }
        Ok(store)
    }

    /// Returns the record of how long the entries of this log have been waiting for a commit.
    pub(in crate::raft) fn commit_progress(&self) -> &CommitProgress {
        &self.inner.commit_progress
    }

    /// Returns the record of how long the last sync took.
    pub(in crate::raft) fn last_sync(&self) -> &LastSync {
        &self.inner.last_sync
    }

    /// Marks the stored vote as uncommitted, so that a restarted process neither resumes its earlier leadership nor
    /// honors the lease of its earlier leader. Nothing relies on that lease, and it would delay the first election. The
    /// old leadership thus counts as a lost candidacy, and votes still only increase.
    pub fn forget_leadership(&self) {
        if let Some(vote) = &mut self.inner.tail.lock().vote {
            vote.committed = false;
        }
    }

    /// Returns the last entry that the log records as committed.
    #[must_use]
    pub fn committed(&self) -> Option<LogId> {
        self.inner.tail.lock().committed
    }

    /// Returns this member's current vote, which may not be on disk yet.
    #[must_use]
    pub fn vote(&self) -> Option<Vote> {
        self.inner.tail.lock().vote
    }

    /// Returns the bounds of the log.
    #[must_use]
    pub fn bounds(&self) -> LogBounds {
        let tail = self.inner.tail.lock();
        LogBounds { purged: tail.purged, last: tail.last(), pristine: tail.is_pristine() }
    }

    /// Undoes a purge that no snapshot covers, if the purged entries still exist. Returns whether it was undone.
    #[must_use]
    pub fn undo_purge(&self) -> bool {
        let mut tail = self.inner.tail.lock();
        let was_undone = tail.undo_purge();
        self.inner.log.set_checkpoint(tail.checkpoint());
        was_undone
    }

    /// Returns the ID of the entry at `index`, if it is in the log.
    #[must_use]
    pub fn id_at(&self, index: u64) -> Option<LogId> {
        let tail = self.inner.tail.lock();
        if let Some(purged) = tail.purged.filter(|purged| purged.index == index) {
            return Some(purged);
        }
        tail.position_of(index).map(|slot_index| tail.entries[slot_index].id)
    }

    /// Returns the command batches of the entries from `first` to `last`, each with its index.
    ///
    /// # Errors
    /// Fails if any of the entries is missing or unreadable.
    pub fn batches(
        &self,
        first: u64,
        last: u64,
    ) -> Result<Vec<(u64, Arc<Batch>)>, ReadBatchesError> {
        let entries = self.entries(first, last + 1, usize::MAX)?;
        if entries.len() as u64 != (last + 1).saturating_sub(first) {
            return Err(ReadBatchesError::Missing { first, last });
        }

        let mut batches = Vec::new();
        for entry in &entries {
            if let openraft::EntryPayload::Normal(payload) = &entry.payload {
                batches.push((entry.log_id.index, payload.batch()?));
            }
        }
        Ok(batches)
    }

    /// Returns the histogram of sync latencies.
    #[must_use]
    pub fn sync_times(&self) -> stela_common::metrics::Histogram {
        self.inner.log.sync_times()
    }

    /// Returns how long the running sync has taken, or zero if none runs.
    pub(in crate::raft) fn running_sync(&self) -> Duration {
        self.inner.log.syncing_since().map(|since| Millis::now().since(since)).unwrap_or_default()
    }

    /// Returns the size of the log on disk, in bytes.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.inner.log.bytes()
    }

    /// Closes the log cleanly.
    ///
    /// # Errors
    /// Fails if the log cannot be written or synced.
    pub fn close(&self) -> io::Result<()> {
        self.inner.log.close()
    }

    /// Writes one record that is not an entry.
    fn write(&self, kind: Kind, offset: u64, epoch: u64, body: &[u8]) -> io::Result<()> {
        let body = [body];
        let record = NewRecord {
            kind,
            partition: PARTITION,
            offset: Offset(offset),
            epoch: Epoch(epoch),
            commit_lag: 0,
            body: &body,
        };
        self.inner.log.append(&[record]).map(drop)
    }

    /// Returns whether everything appended so far is synced.
    pub(in crate::raft) fn is_synced(&self) -> bool {
        *self.inner.log.watch_synced().borrow() >= self.inner.log.end()
    }

    /// Returns a future that completes once everything appended before this call is synced.
    pub(in crate::raft) fn synced(&self) -> impl Future<Output = io::Result<()>> + use<> {
        let end = self.inner.log.end();
        let mut synced = self.inner.log.watch_synced();
        async move {
            let reached = synced.wait_for(|position| *position >= end).await;
            reached.map(drop).map_err(|_| io::Error::other("the log has stopped"))
        }
    }

    /// Waits until a snapshot covers the pending purge, then writes the purge. All later writes depend on it.
    ///
    /// # Errors
    /// Fails on a disk error, or if the snapshot store was closed before storing that snapshot.
    async fn finish_pending_purge(&self) -> io::Result<()> {
        let Some(upto) = *self.inner.pending_purge.lock() else { return Ok(()) };
        let mut covered = self.inner.covered.clone();
        covered.wait_for(|snapshot| snapshot_covers(snapshot, &upto)).await.map_err(|_| {
            io::Error::other(format!("the snapshot up to entry {} was not stored", upto.index))
        })?;

        failpoint::pass(|| Some("raft.purge.covered".into()));
        self.write_purge(upto)?;
        failpoint::pass(|| Some("raft.purge.written".into()));
        tokio::spawn(self.delete_purged_segments());
        *self.inner.pending_purge.lock() = None;
        Ok(())
    }

    /// Purges the entries up to `upto`, which a snapshot covers.
    fn write_purge(&self, upto: LogId) -> io::Result<()> {
        let body = codec::log_id(&upto).encode_to_vec();
        self.write(Kind::Purge, upto.index + 1, upto.leader_id.term, &body)?;
        let checkpoint = {
            let mut tail = self.inner.tail.lock();
            tail.purge(upto);
            tail.checkpoint()
        };
        self.inner.log.set_checkpoint(checkpoint);
        Ok(())
    }

    /// Returns a task that deletes the segments with only purged entries, once the purge is synced. openraft must not
    /// wait for that sync, because a leader sends no heartbeats meanwhile.
    fn delete_purged_segments(&self) -> impl Future<Output = ()> + use<> {
        let first_entry = self.inner.tail.lock().entries.front().map(|slot| slot.position);
        let first_needed = first_entry.unwrap_or_else(|| self.inner.log.end());
        let synced = self.synced();
        let inner = Arc::downgrade(&self.inner);

        async move {
            let Ok(()) = synced.await else { return };
            let Some(inner) = inner.upgrade() else { return };
            failpoint::pass(|| Some("raft.purge.synced".into()));
            if let Err(error) = inner.log.purge(first_needed) {
                tracing::warn!(%error, "cannot delete old segments of the log; the next purge retries");
            }
            failpoint::pass(|| Some("raft.purge.done".into()));
        }
    }

    /// Appends entries without waiting for a sync.
    fn append_entries(&self, entries: Vec<Entry>) -> io::Result<()> {
        let mut tail = self.inner.tail.lock();

        // A changed commit index is written together with the first batch.
        let note = tail.take_commit_note();
        let note_body = note.as_deref().map(|bytes| [bytes]);
        let mut note_record = note_body.as_ref().map(|body| NewRecord {
            kind: Kind::Note,
            partition: PARTITION,
            offset: Offset(0),
            epoch: Epoch(0),
            commit_lag: 0,
            body,
        });

        let bodies: Vec<Vec<u8>> = entries.iter().map(codec::entry_bytes).collect();
        let mut rest: VecDeque<(Entry, &[u8])> =
            entries.into_iter().zip(bodies.iter().map(Vec::as_slice)).collect();
        while !rest.is_empty() {
            let count = self.next_batch_len(&rest);
            let batch: Vec<(Entry, [&[u8]; 1])> =
                rest.drain(..count).map(|(entry, body)| (entry, [body])).collect();
            let mut records: Vec<NewRecord<'_>> = batch
                .iter()
                .map(|(entry, body)| NewRecord {
                    kind: Kind::Entry,
                    partition: PARTITION,
                    offset: Offset(entry.log_id.index + 1),
                    epoch: Epoch(entry.log_id.leader_id.term),
                    commit_lag: 0,
                    body,
                })
                .collect();
            records.extend(note_record.take());

            let positions = self.inner.log.append(&records)?;
            drop(records);
            for ((entry, [body]), position) in batch.into_iter().zip(positions) {
                tail.push(entry.log_id, position, Some((entry, body.len())));
            }
        }
        Ok(())
    }

    /// Returns how many of the encoded entries form the next batch, which must fit into a segment. It is at least 1.
    fn next_batch_len(&self, entries: &VecDeque<(Entry, &[u8])>) -> usize {
        let mut size = 0;
        for (count, (_, body)) in entries.iter().enumerate() {
            size += body.len() + ENTRY_OVERHEAD_BYTES;
            if size > self.inner.max_batch_bytes {
                return count.max(1);
            }
        }
        entries.len()
    }

    /// Returns the entry in a slot of the index, from the cache or else from disk.
    fn entry_at(&self, tail: &Tail, slot_index: usize) -> io::Result<Entry> {
        let slot = &tail.entries[slot_index];
        if let Some((entry, _)) = &slot.entry {
            return Ok(entry.clone());
        }

        let read_error = |e: String| io::Error::other(format!("entry {}: {e}", slot.id.index));
        let body = self.inner.log.read(slot.position).map_err(|e| read_error(e.to_string()))?;
        let entry = codec::entry_from_bytes(body).map_err(|e| read_error(e.to_string()))?;

        if entry.log_id != slot.id {
            return Err(read_error(format!(
                "the log holds {} at the position of {}",
                entry.log_id, slot.id
            )));
        }
        Ok(entry)
    }

    /// Returns up to `limit` cached entries after `index`, newest first.
    pub(in crate::raft) fn cached_after(&self, index: u64, limit: usize) -> Vec<Entry> {
        let tail = self.inner.tail.lock();
        let newest = tail.entries.iter().rev().take_while(|slot| slot.id.index > index).take(limit);
        newest.filter_map(|slot| slot.entry.as_ref()).map(|(entry, _)| entry.clone()).collect()
    }

    /// Reads the entries in `from..to`, up to about `max_bytes`. The first one is returned whatever its size.
    fn entries(&self, from: u64, to: u64, max_bytes: usize) -> io::Result<Vec<Entry>> {
        let tail = self.inner.tail.lock();
        let from = from.max(tail.first());
        let mut entries = Vec::new();
        let mut size = 0;

        for index in from..to {
            let Some(slot_index) = tail.position_of(index) else { break };
            let entry = self.entry_at(&tail, slot_index)?;
            size += match &entry.payload {
                openraft::EntryPayload::Normal(payload) => {
                    payload.bytes().len() + ENTRY_OVERHEAD_BYTES
                }
                _ => CONTROL_ENTRY_BYTES,
            };
            if size > max_bytes && !entries.is_empty() {
                break;
            }
            entries.push(entry);
        }
        Ok(entries)
    }
}

fn snapshot_covers(snapshot: &Option<LogId>, upto: &LogId) -> bool {
    snapshot.is_some_and(|snapshot| snapshot.index >= upto.index)
}
