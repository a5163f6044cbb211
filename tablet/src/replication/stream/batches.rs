//! Chooses the records of one shard for the next message to a follower.
//!
//! Partitions in which the follower is in sync come first, because writes wait for them. The backlog of the other
//! partitions is a copy, which gets only the bytes that the [`CopyThrottle`] allows.
//!
//! The bytes that the throttle grants for one message are an *allowance*. A partition is *dirty* if it may have records
//! to send, and its *cursor* points to the next of them.

use std::collections::BTreeSet;
use std::ops::{Bound, Range};

use stela_common::log::{Log, RecordRef};
use stela_engine::recovery::replica_log::EntryReadError;
use stela_proto::replication as pb;
use stela_replica::message::Conn;
use stela_shard::backlog::Backlog;
use stela_shard::outbox::ShipCursor;
use stela_shard::shard::Shard;
use stela_types::ids::{PartitionKey, TableId};

use super::fragments::{Piece, SentPrefix, next_piece};
use crate::node::transfer::{CopiedBytes, CopyThrottle};
use crate::replica::LocalReplica;

/// The records to send for one partition, and the header of the batch that will carry them.
pub(super) struct PendingBatch {
    pub(super) key: PartitionKey,
    pub(super) header: pb::Run,
    pub(super) records: Result<Vec<RecordRef>, EntryReadError>,
}

impl PendingBatch {
    /// Creates the batch for the records at the cursor, and advances the cursor past them.
    fn new(
        key: PartitionKey,
        replica: &LocalReplica,
        cursor: &mut ShipCursor,
        records: Result<Vec<RecordRef>, EntryReadError>,
    ) -> Self {
        let last = records.as_deref().unwrap_or_default().last();
        let header =
            cursor.batch_header(key, &replica.core, last.map(|last| (last.offset(), last.epoch())));
        Self { key, header, records }
    }

    /// Returns the number of records and their total size.
    pub(super) fn size(&self) -> (usize, usize) {
        let records = self.records.as_deref().unwrap_or_default();
        (records.len(), records.iter().map(|record| record.raw().len()).sum())
    }
}

/// The records of a message that is being built.
pub(super) struct Selection<'a> {
    pub(super) log: &'a Log,
    pub(super) conn: Conn,
    pub(super) throttle: &'a CopyThrottle,
    pub(super) batches: Vec<PendingBatch>,
    /// The bytes that the message can still take for in-sync partitions.
    pub(super) capacity_left: usize,
    /// The bytes of the other partitions.
    pub(super) copied: CopiedBytes,
    /// Whether the follower can reassemble fragments.
    pub(super) may_fragment: bool,
    /// The record that is partly sent on this stream. Its partition gets every allowance until the record is complete.
    pub(super) prefix: &'a mut Option<SentPrefix>,
    /// The bytes of a record that the message carries as a fragment.
    pub(super) fragment: Option<(RecordRef, Range<usize>)>,
}

impl Selection<'_> {
    /// Reads the next records of a copy, and returns their batch. If the first one exceeds the allowance, a fragment of
    /// it is added to the message instead.
    fn read_throttled(
        &mut self,
        key: PartitionKey,
        replica: &LocalReplica,
        cursor: &mut ShipCursor,
        allowance: usize,
    ) -> Option<PendingBatch> {
        let prefix = self.prefix.take().filter(|prefix| prefix.key == key);
        let records = replica.entries.read(self.log, key, cursor.next, allowance);

        // A continuation is merged into the partition's earlier batch, so it cannot omit a prefix.
        let may_fragment = self.may_fragment && self.batches.iter().all(|batch| batch.key != key);
        let first = records.as_deref().unwrap_or_default().first().filter(|_| may_fragment);
        let Some(first) = first else {
            return Some(PendingBatch::new(key, replica, cursor, records));
        };

        let position = first.position();
        match next_piece(prefix, (position, first.raw().len()), allowance) {
            Piece::Fragment(range) => {
                *self.prefix = Some(SentPrefix { key, position, bytes: range.end });
                self.copied.throttled += range.len();
                self.fragment = Some((first.clone(), range));
                None
            }
            Piece::Rest { prefix_bytes } => {
                let mut pending = PendingBatch::new(key, replica, cursor, records);
                pending.header.prefix_bytes = prefix_bytes as u32;
                Some(pending)
            }
        }
    }

    /// Adds a batch, or appends its records to the batch that the message already has for the partition.
    fn add_continuation(&mut self, batch: PendingBatch) {
        let earlier = self.batches.iter_mut().find(|earlier| earlier.key == batch.key);
        match (earlier.map(|earlier| &mut earlier.records), batch) {
            (Some(Ok(records)), PendingBatch { records: Ok(more), .. }) => records.extend(more),
            (_, batch) => self.batches.push(batch),
        }
    }
}

/// The round-robin state of one shard on one stream.
#[derive(Default)]
pub(super) struct BatchScheduler {
    /// The table that last filled a message. It goes last in the next one.
    last_filled_by: TableId,
    /// The partitions that wait for the throttle.
    throttled: BTreeSet<PartitionKey>,
    /// The partition that last used up an allowance. It goes last with the next one.
    last_copied: Option<PartitionKey>,
}

impl BatchScheduler {
    /// Returns whether a partition waits for the throttle.
    pub(super) fn has_backlog(&self) -> bool {
        !self.throttled.is_empty()
    }

    /// Selects the records of the `dirty` partitions that need no allowance. Partitions with more of them stay dirty.
    pub(super) fn select_unthrottled(
        &mut self,
        shard: &mut Shard<LocalReplica>,
        dirty: &BTreeSet<PartitionKey>,
        selection: &mut Selection<'_>,
    ) {
        let Some(outgoing) = shard.outgoing.get_mut(&selection.conn) else { return };
        selection.batches.reserve(dirty.len());
        let mut still_dirty = Vec::new();
        for key in shipping_order(dirty, self.last_filled_by) {
            let Some(cursor) = outgoing.ships.get_mut(&key) else { continue };
            let Some(replica) = shard.partitions.get(&key) else { continue };
            if !can_ship(cursor, replica) {
                continue;
            }

            // An in-sync follower is limited only by the message size. Any other gets the bytes that are exempt from
            // the throttle here, and waits for an allowance for the rest.
            let is_in_sync = replica
                .core
                .followers()
                .any(|follower| follower.tablet == outgoing.peer && follower.in_sync);
            let budget = if is_in_sync {
                cursor.backlog = Backlog::default();
                selection.capacity_left
            } else {
                let allowance =
                    selection.throttle.exempt_allowance().saturating_sub(selection.copied.exempt);
                allowance.min(cursor.backlog.exempt_bytes(cursor.unshipped(replica.last())))
            };
            if !is_in_sync && (budget == 0 || !cursor.backlog.is_empty()) {
                self.throttled.insert(key);
            }
            if budget == 0 {
                if is_in_sync {
                    still_dirty.push(key);
                }
                continue;
            }

            let records = replica.entries.read(selection.log, key, cursor.next, budget);
            let batch = PendingBatch::new(key, replica, cursor, records);
            let (entries, bytes) = batch.size();
            if is_in_sync {
                selection.capacity_left = selection.capacity_left.saturating_sub(bytes);
                if selection.capacity_left == 0 {
                    self.last_filled_by = key.tid;
                }
            } else {
                cursor.backlog.on_exempt_batch(entries, bytes, cursor.unshipped(replica.last()));
                selection.copied.exempt += bytes;
            }

            if entries > 0 && can_ship(cursor, replica) {
                still_dirty.push(key);
            }
            selection.batches.push(batch);
        }

        if !still_dirty.is_empty() {
            outgoing.queue.fill(|outbox| outbox.dirty.extend(still_dirty));
        }
    }

    /// Spends the allowance on the throttled partitions, round-robin, so that a long copy does not delay a short one.
    pub(super) fn select_throttled(
        &mut self,
        shard: &mut Shard<LocalReplica>,
        mut allowance: usize,
        selection: &mut Selection<'_>,
    ) {
        let Some(outgoing) = shard.outgoing.get_mut(&selection.conn) else {
            return self.throttled.clear();
        };

        while allowance > 0
            && let Some(key) = self.next_throttled(*selection.prefix)
        {
            self.throttled.remove(&key);
            let Some(cursor) = outgoing.ships.get_mut(&key) else { continue };
            let Some(replica) = shard.partitions.get(&key) else { continue };
            if !can_ship(cursor, replica) {
                continue;
            }

            let Some(batch) = selection.read_throttled(key, replica, cursor, allowance) else {
                // A fragment has used up the allowance.
                self.throttled.insert(key);
                return;
            };

            let (entries, bytes) = batch.size();
            cursor.backlog.on_throttled_batch(entries, bytes);
            // The prefix was charged when it was sent as fragments.
            let bytes = bytes - batch.header.prefix_bytes as usize;
            selection.copied.throttled += bytes;
            allowance = allowance.saturating_sub(bytes);
            selection.add_continuation(batch);

            // A partition with entries left has used up the allowance, and goes last with the next one.
            if entries > 0 && can_ship(cursor, replica) {
                self.last_copied = Some(key);
                allowance = 0;
                outgoing.queue.fill(|outbox| outbox.dirty(key));
            }
        }
    }

    /// Returns whether the partition with a partly sent record waits for the throttle.
    pub(super) fn continues(&self, prefix: Option<SentPrefix>) -> bool {
        prefix.is_some_and(|prefix| self.throttled.contains(&prefix.key))
    }

    /// Returns the partition with a partly sent record, or else the next one in turn.
    fn next_throttled(&self, prefix: Option<SentPrefix>) -> Option<PartitionKey> {
        if self.continues(prefix) {
            return prefix.map(|prefix| prefix.key);
        }
        let after = self.last_copied.map_or(Bound::Unbounded, Bound::Excluded);
        self.throttled.range((after, Bound::Unbounded)).next().or(self.throttled.first()).copied()
    }
}

/// Returns whether the log has entries at the cursor. If they have been trimmed, the follower rejoins and learns that
/// it needs a snapshot.
fn can_ship(cursor: &ShipCursor, replica: &LocalReplica) -> bool {
    (replica.entries.floor()..=replica.last()).contains(&cursor.next)
}

/// Orders the partitions round-robin by table, so that the writes of one table cannot fill every message.
fn shipping_order(
    dirty: &BTreeSet<PartitionKey>,
    last: TableId,
) -> impl Iterator<Item = PartitionKey> {
    let later = dirty.iter().skip_while(move |key| key.tid <= last);
    later.chain(dirty.iter().take_while(move |key| key.tid <= last)).copied()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_table_that_filled_the_last_message_goes_last() {
        let keys = [(1, 0), (2, 0), (2, 1), (3, 0)].map(|(tid, pid)| PartitionKey::new(tid, pid));
        let order: Vec<_> = shipping_order(&keys.into(), TableId(2)).collect();
        assert_eq!(order, [keys[3], keys[0], keys[1], keys[2]]);
    }
}
