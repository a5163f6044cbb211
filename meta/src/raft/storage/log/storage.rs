//! Implements openraft's storage traits for the [`LogStore`].

use std::fmt::Debug;
use std::io;
use std::ops::{Bound, RangeBounds};

use openraft::storage::{IOFlushed, LogState, RaftLogStorage};
use openraft::{OptionalSend, RaftLogReader};
use prost::Message as _;
use stela_common::failpoint;
use stela_common::log::Kind;

use super::{LogStore, snapshot_covers};
use crate::raft::codec;
use crate::raft::types::{Entry, LogId, TypeConfig, Vote};

/// The maximum size of the entries returned by one limited read, which become one message to a follower.
const MAX_READ_BYTES: usize = 512 << 10;

impl RaftLogReader<TypeConfig> for LogStore {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> io::Result<Vec<Entry>> {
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

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        Ok(self.inner.tail.lock().vote)
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<Entry>> {
        self.entries(start, end, MAX_READ_BYTES)
    }
}

impl RaftLogStorage<TypeConfig> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<TypeConfig>> {
        let bounds = self.bounds();
        Ok(LogState { last_purged_log_id: bounds.purged, last_log_id: bounds.last })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        let body = codec::vote(vote).encode_to_vec();
        let checkpoint = {
            let mut tail = self.inner.tail.lock();
            tail.vote = Some(*vote);
            tail.checkpoint()
        };

        self.write(Kind::Vote, 0, vote.leader_id.term, &body)?;
        self.inner.log.set_checkpoint(checkpoint);
        self.commit_progress().reset();
        self.last_sync().measure(self.synced()).await
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> io::Result<()> {
        let mut tail = self.inner.tail.lock();
        tail.committed = committed;

        self.commit_progress().reset();
        if committed < tail.last() {
            self.commit_progress().await_commit();
        }
        Ok(())
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogId>> {
        Ok(self.inner.tail.lock().committed)
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<TypeConfig>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries: Vec<Entry> = entries.into_iter().collect();
        self.finish_pending_purge().await?;
        self.append_entries(entries)?;
        self.commit_progress().await_commit();

        // Heartbeats and replication continue during the sync.
        let synced = self.synced();
        let log = self.clone();
        tokio::spawn(async move { callback.io_completed(log.last_sync().measure(synced).await) });
        Ok(())
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> io::Result<()> {
        self.finish_pending_purge().await?;
        let since = last.map_or(0, |id| id.index + 1);
        let term = self.id_at(since).map_or(0, |id| id.leader_id.term);

        // The record names the last offset to keep. Offsets are indexes plus one, so that is `since`.
        self.write(Kind::Truncate, since, term, &[])?;
        self.inner.tail.lock().truncate(since);
        Ok(())
    }

    /// Purges immediately if a snapshot covers the entries, and otherwise before the next append. Deferring lets the
    /// core task keep responding to the leader.
    async fn purge(&mut self, upto: LogId) -> io::Result<()> {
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
            self.finish_pending_purge().await?;
        }
        Ok(())
    }
}
