//! The in-memory index of the Raft log: the position of each entry, a cache of recent entries, and the content of the
//! segment checkpoint.
//!
//! **Invariants**
//! * The index is a function of the records. Replaying them gives the same index whether the oldest segments still
//!   exist or are represented by a checkpoint.
//! * The entries are consecutive and start right after the last purged one.

use std::collections::VecDeque;

use bytes::Bytes;
use prost::Message as _;
use stela_common::log::{Kind, Position, Record};
use stela_proto::raft as pb;
use stela_types::ids::PartitionKey;

use super::PARTITION;
use crate::raft::codec;
use crate::raft::types::{Entry, LogId, Vote};

/// The capacity of the cache of decoded entries, measured by their encoded size.
const CACHE_BYTES: usize = 4 << 20;

/// The reason why the log's index cannot be rebuilt from its checkpoint and records.
#[derive(Debug, thiserror::Error)]
pub(super) enum ReplayError {
    #[error("the checkpoint of its log is not readable: {0}")]
    Checkpoint(#[from] prost::DecodeError),
    #[error("its log holds a record of partition {0}: it is a tablet's")]
    TabletRecord(PartitionKey),
    #[error("its log holds {what} at byte {byte} that is not readable")]
    CorruptRecord { what: &'static str, byte: u64 },
    #[error("its log has entry {index} after entry {previous}")]
    Gap { index: u64, previous: u64 },
}

/// The in-memory index of the log.
#[derive(Default)]
pub(super) struct Tail {
    pub(super) entries: VecDeque<Slot>,
    /// The total encoded size of the cached entries.
    cached_bytes: usize,
    /// The position in `entries` of the first cached entry.
    cached_from: usize,
    pub(super) vote: Option<Vote>,
    pub(super) purged: Option<LogId>,
    pub(super) committed: Option<LogId>,
    /// The commit index last written to the log.
    pub(super) written_commit: Option<LogId>,
    /// The entries and purge point from before a purge beyond the last entry. They are kept until another entry
    /// follows, so that the purge can be undone.
    before_purge: Option<(VecDeque<Slot>, Option<LogId>)>,
}

/// The index slot of one entry.
pub(super) struct Slot {
    pub(super) id: LogId,
    pub(super) position: Position,
    /// The decoded entry, with the length of its encoding.
    pub(super) entry: Option<(Entry, usize)>,
}

impl Tail {
    /// Returns whether neither a vote nor an entry has ever been written.
    pub(super) fn is_pristine(&self) -> bool {
        self.vote.is_none() && self.purged.is_none() && self.entries.is_empty()
    }

    /// Returns the index of the first entry, or the index that it will have if the log is empty.
    pub(super) fn first(&self) -> u64 {
        match self.entries.front() {
            Some(slot) => slot.id.index,
            None => self.purged.map_or(0, |purged| purged.index + 1),
        }
    }

    pub(super) fn last(&self) -> Option<LogId> {
        self.entries.back().map(|slot| slot.id).or(self.purged)
    }

    /// Returns whether the entries start right after the last purged one, or at index 0 if none was purged.
    pub(super) fn follows_purge(&self) -> bool {
        let Some(first) = self.entries.front() else { return true };
        first.id.index == self.purged.map_or(0, |purged| purged.index + 1)
    }

    /// Encodes the commit index if it has changed since it was last written, and marks it as written.
    pub(super) fn take_commit_note(&mut self) -> Option<Vec<u8>> {
        if self.committed == self.written_commit {
            return None;
        }

        self.written_commit = self.committed;
        let last = self.committed.as_ref().map(codec::log_id);
        Some(pb::SnapshotMeta { last, ..Default::default() }.encode_to_vec())
    }

    /// Returns the position in `entries` of the entry at `index`, if the log has it.
    pub(super) fn position_of(&self, index: u64) -> Option<usize> {
        let first_index = self.entries.front()?.id.index;
        let distance = index.checked_sub(first_index)?;
        let slot_index = usize::try_from(distance).ok()?;
        (slot_index < self.entries.len()).then_some(slot_index)
    }

    pub(super) fn push(&mut self, id: LogId, position: Position, entry: Option<(Entry, usize)>) {
        self.cached_bytes += entry.as_ref().map_or(0, |(_, bytes)| *bytes);
        self.entries.push_back(Slot { id, position, entry });

        // The oldest entries leave the cache first, and the newest one always stays.
        while self.cached_bytes > CACHE_BYTES && self.cached_from + 1 < self.entries.len() {
            self.cached_bytes -=
                self.entries[self.cached_from].entry.take().map_or(0, |(_, bytes)| bytes);
            self.cached_from += 1;
        }
    }

    /// Removes the entries from `index` on.
    pub(super) fn truncate(&mut self, index: u64) {
        while self.entries.back().is_some_and(|slot| slot.id.index >= index) {
            if let Some(slot) = self.entries.pop_back() {
                self.cached_bytes -= slot.entry.map_or(0, |(_, bytes)| bytes);
            }
        }
        self.cached_from = self.cached_from.min(self.entries.len());
    }

    /// Removes the entries up to `id`. If the log has a different entry at that index, the later entries are removed
    /// too: their truncation preceded the snapshot that covers `id`, but may not have reached the disk.
    pub(super) fn purge(&mut self, id: LogId) {
        if self.position_of(id.index).is_some_and(|slot_index| self.entries[slot_index].id != id) {
            self.truncate(id.index);
        }

        while self.entries.front().is_some_and(|slot| slot.id.index <= id.index) {
            if let Some(slot) = self.entries.pop_front() {
                self.cached_bytes -= slot.entry.map_or(0, |(_, bytes)| bytes);
            }
            self.cached_from = self.cached_from.saturating_sub(1);
        }

        if self.purged.is_none_or(|purged| purged.index < id.index) {
            self.purged = Some(id);
        }
    }

    /// Undoes a purge beyond the last entry. The first released version wrote such purges before the covering snapshot
    /// was stored.
    pub(super) fn undo_purge(&mut self) -> bool {
        let Some((entries, purged)) = self.before_purge.take() else { return false };
        self.entries = entries;
        self.purged = purged;
        true
    }

    /// Encodes the checkpoint that starts each new segment. It is not a snapshot, and only reuses `SnapshotChunk` as a
    /// container: `meta` holds the ID of the last purged entry, and `data` that of the last committed one.
    pub(super) fn checkpoint(&self) -> Vec<u8> {
        let id = |id: &Option<LogId>| pb::SnapshotMeta {
            last: id.as_ref().map(codec::log_id),
            ..Default::default()
        };
        pb::SnapshotChunk {
            vote: self.vote.as_ref().map(codec::vote),
            meta: Some(id(&self.purged)),
            data: id(&self.committed).encode_to_vec().into(),
            ..Default::default()
        }
        .encode_to_vec()
    }

    pub(super) fn restore(&mut self, blob: &[u8]) -> Result<(), ReplayError> {
        let chunk = pb::SnapshotChunk::decode(blob)?;
        self.vote = chunk.vote.as_ref().map(codec::decode_vote);
        self.purged = chunk.meta.and_then(|meta| meta.last).as_ref().map(codec::decode_log_id);
        let committed = pb::SnapshotMeta::decode(chunk.data)?;
        self.committed = committed.last.as_ref().map(codec::decode_log_id);
        Ok(())
    }

    /// Undoes the last purge if it covers `index`. A later record about a purged entry shows that the purge had been
    /// undone.
    fn undo_purge_covering(&mut self, index: u64) {
        if self.purged.is_some_and(|purged| index <= purged.index) {
            self.undo_purge();
        }
    }

    /// Adds one record to the index.
    pub(super) fn replay(
        &mut self,
        record: &Record<'_>,
        position: Position,
    ) -> Result<(), ReplayError> {
        if record.partition != PARTITION {
            return Err(ReplayError::TabletRecord(record.partition));
        }

        let unreadable = |what| ReplayError::CorruptRecord { what, byte: position.0 };
        match record.kind {
            Kind::Entry => {
                // Only the id is kept: entries are decoded when they are read.
                let entry = codec::entry_from_bytes(Bytes::copy_from_slice(record.body))
                    .map_err(|_| unreadable("an entry"))?;
                self.replay_entry(entry.log_id, position)?;
            }
            Kind::Vote => {
                let vote = pb::Vote::decode(record.body).map_err(|_| unreadable("a vote"))?;
                let vote = codec::decode_vote(&vote);
                if self.vote.is_none_or(|current| current <= vote) {
                    self.vote = Some(vote);
                }
            }
            Kind::Truncate => {
                self.undo_purge_covering(record.offset.0);
                self.truncate(record.offset.0);
            }
            Kind::Purge => {
                let id = pb::LogId::decode(record.body).map_err(|_| unreadable("a purge"))?;
                let id = codec::decode_log_id(&id);

                let is_beyond_end =
                    self.entries.back().is_some_and(|last| last.id.index < id.index);
                self.before_purge = if is_beyond_end {
                    Some((std::mem::take(&mut self.entries), self.purged))
                } else {
                    None
                };
                self.purge(id);
            }
            Kind::Note => {
                let note =
                    pb::SnapshotMeta::decode(record.body).map_err(|_| unreadable("a note"))?;
                self.committed = self.committed.max(note.last.as_ref().map(codec::decode_log_id));
            }
            Kind::EpochStart | Kind::Ends | Kind::Installed | Kind::Inherited => {}
        }
        Ok(())
    }

    /// Indexes a replayed entry, which replaces the entries from its index on.
    fn replay_entry(&mut self, id: LogId, position: Position) -> Result<(), ReplayError> {
        self.undo_purge_covering(id.index);
        self.truncate(id.index);
        if self.purged.is_some_and(|purged| id.index <= purged.index) {
            return Ok(());
        }

        // An entry that follows a purge makes the purge final.
        self.before_purge = None;
        if let Some(last) = self.entries.back().map(|slot| slot.id)
            && id.index != last.index + 1
        {
            return Err(ReplayError::Gap { index: id.index, previous: last.index });
        }

        self.push(id, position, None);
        Ok(())
    }
}
