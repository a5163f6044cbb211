//! The sender's side of the [history](stela_engine::recovery::history) that a copied replica inherits.
//!
//! The log is not pinned for it. If a part is trimmed meanwhile, the transfer continues after that part, and the receiver
//! forgets what came before. The new replica thus has no less history than its sender would have had.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use stela_engine::recovery::history::{HistoryReader, verified_entry};
use stela_proto::replication as pb;
use stela_types::ids::{Epoch, Offset, PartitionKey};

use crate::node::Node;

/// The approximate amount of log that is read at a time.
const READ_BATCH_BYTES: usize = 1 << 20;

/// The raw records of a range of entries, which are cut into chunks regardless of their boundaries.
pub(super) struct OutgoingHistory {
    node: Arc<Node>,
    key: PartitionKey,
    range: pb::HistoryRange,
    /// The positions of the entries, or `None` once there is nothing more to read.
    reader: Option<Arc<HistoryReader>>,
    /// The next entry to read.
    next: Offset,
    /// The bytes that have been read but not sent.
    unsent: Bytes,
}

impl OutgoingHistory {
    pub(super) fn new(node: &Arc<Node>, key: PartitionKey, range: pb::HistoryRange) -> Self {
        let node = node.clone();
        let next = Offset(range.first);
        let mut history = Self { node, key, range, reader: None, next, unsent: Bytes::new() };
        history.locate_entries();
        history
    }

    pub(super) fn is_finished(&self) -> bool {
        self.reader.is_none() && self.unsent.is_empty()
    }

    /// Returns the next bytes, at most `max_bytes`. The result may be empty before the end.
    pub(super) async fn read(&mut self, max_bytes: usize) -> Bytes {
        if self.unsent.is_empty() {
            self.read_batch().await;
        }
        self.unsent.split_to(max_bytes.min(self.unsent.len()))
    }

    /// Skips the entries that have been trimmed, and finds the others if they lead up to the receiver's snapshot.
    fn locate_entries(&mut self) {
        let last = Offset(self.range.last);
        let shard = self.node.shard(self.key);
        let replica = shard.partitions.get(&self.key).filter(|replica| {
            let epoch = replica.entries.epochs.epoch_at(last);
            last <= replica.last() && epoch == Epoch(self.range.last_epoch)
        });

        self.reader = None;
        let Some(replica) = replica else { return };
        self.next = self.next.max(replica.entries.history_floor());
        if self.next <= last {
            self.reader = Some(Arc::new(replica.entries.history_reader()));
        }
    }

    async fn read_batch(&mut self) {
        let Some(reader) = self.reader.clone() else { return };
        let node = self.node.clone();
        let key = self.key;
        let offsets = self.next..=Offset(self.range.last);
        let read = move || -> io::Result<(Vec<u8>, u64)> {
            let records = reader.read(&node.log, key, offsets, READ_BATCH_BYTES);
            let records = records.map_err(io::Error::other)?;
            let mut bytes = Vec::new();
            for record in &records {
                bytes.extend_from_slice(&verified_entry(record).map_err(io::Error::other)?);
            }
            Ok((bytes, records.len() as u64))
        };

        match tokio::task::spawn_blocking(read).await.unwrap_or_else(|e| Err(io::Error::other(e))) {
            Ok((bytes, entries)) => {
                self.unsent = bytes.into();
                self.next.0 += entries;
                self.reader.take_if(|_| self.next.0 > self.range.last);
            }
            Err(error) => self.skip_unreadable_entries(&error),
        }
    }

    /// Continues after the entries that have just been trimmed. Any other failure ends the transfer, because a replica
    /// without its history is better than none.
    fn skip_unreadable_entries(&mut self, error: &io::Error) {
        let failed = self.next;
        self.locate_entries();
        if self.next == failed && self.reader.take().is_some() {
            tracing::warn!(key = %self.key, %error, "cannot read the log before a snapshot: the new replica will lack it");
        }
    }
}
