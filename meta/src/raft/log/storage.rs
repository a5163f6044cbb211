//! Implements openraft's storage traits for the [`LogStore`].

use std::fmt::Debug;
use std::io;
use std::ops::{Bound, RangeBounds};

use openraft::storage::{LogFlushed, LogState, RaftLogStorage};
use openraft::{OptionalSend, RaftLogReader, StorageIOError};
use prost::Message as _;
use stela_common::failpoint;
use stela_common::log::Kind;

use super::{LogStore, snapshot_covers};
use crate::raft::codec;
use crate::raft::types::{Entry, LogId, StorageError, TypeConfig, Vote};

/// The maximum size of the entries returned by one limited read, which become one message to a follower.
const MAX_READ_BYTES: usize = 512 << 10;

impl RaftLogReader<TypeConfig> for LogStore {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> Result<Vec<Entry>, StorageError> {
        let from = match range.start_bound() {
            Bound::Included(i) => *i,
            Bound::Excluded(i) => i.saturating_add(1),
            Bound::Unbounded => 0,
        };
        let to = match range.end_bound() {
            Bound::Included(i) => i.saturating_add(1),
            Bound::Excluded(i) => *i,
            Bound::Unbounded => u64::MAX,
        };
        self.entries(from, to, usize::MAX)
    }

    async fn limited_get_log_entries(
        &mut self,
        start: u64,
        end: u64,
    ) -> Result<Vec<Entry>, StorageError> {
        self.entries(start, end, MAX_READ_BYTES)
    }
}

impl RaftLogStorage<TypeConfig> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Result<LogState<TypeConfig>, StorageError> {
        let bounds = self.bounds();
        Ok(LogState { last_purged_log_id: bounds.purged, last_log_id: bounds.last })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> Result<(), StorageError> {
        let body = codec::vote(vote).encode_to_vec();
        let checkpoint = {
            let mut tail = self.inner.tail.lock();
            tail.vote = Some(*vote);
            tail.checkpoint()
        };

        let write_error = |e: io::Error| StorageIOError::write_vote(&e);
        self.write(Kind::Vote, 0, vote.leader_id.term, &body).map_err(write_error)?;
        self.inner.log.set_checkpoint(checkpoint);
        self.synced().await.map_err(write_error)?;
        Ok(())
    }

    async fn read_vote(&mut self) -> Result<Option<Vote>, StorageError> {
        Ok(self.inner.tail.lock().vote)
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> Result<(), StorageError> {
        self.inner.tail.lock().committed = committed;
        Ok(())
    }

    async fn read_committed(&mut self) -> Result<Option<LogId>, StorageError> {
        Ok(self.inner.tail.lock().committed)
    }

    async fn append<I>(
        &mut self,
        entries: I,
        callback: LogFlushed<TypeConfig>,
    ) -> Result<(), StorageError>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries: Vec<Entry> = entries.into_iter().collect();
        self.finish_pending_purge().await.map_err(|e| StorageIOError::write_logs(&e))?;
        self.append_entries(entries).map_err(|e| StorageIOError::write_logs(&e))?;

        // The core awaits the callback inline (O1), so another task would not make this faster.
        self.inner.is_appending.send_replace(true);
        let synced = self.synced().await;
        self.inner.is_appending.send_replace(false);
        callback.log_io_completed(synced);
        Ok(())
    }

    async fn truncate(&mut self, since: LogId) -> Result<(), StorageError> {
        self.finish_pending_purge().await.map_err(|e| StorageIOError::write_logs(&e))?;
        // The record names the last offset to keep. Offsets are indexes plus one, so that is `since.index`.
        self.write(Kind::Truncate, since.index, since.leader_id.term, &[])
            .map_err(|e| StorageIOError::write_logs(&e))?;
        self.inner.tail.lock().truncate(since.index);
        Ok(())
    }

    /// Purges immediately if a snapshot covers the entries, and otherwise before the next append. Deferring lets the
    /// core task keep responding to the leader.
    async fn purge(&mut self, upto: LogId) -> Result<(), StorageError> {
        let purge_upto = {
            let mut purge_upto = self.inner.pending_purge.lock();
            // The purge for an installed snapshot may still be pending, and it reaches further than one for a local
            // snapshot.
            let furthest = purge_upto.filter(|pending| pending.index > upto.index).unwrap_or(upto);
            *purge_upto = Some(furthest);
            furthest
        };

        failpoint::pass(|| Some("raft.purge.owed".into()));
        if snapshot_covers(&self.inner.covered.borrow(), &purge_upto) {
            self.finish_pending_purge().await.map_err(|e| StorageIOError::write_logs(&e))?;
        }
        Ok(())
    }
}
