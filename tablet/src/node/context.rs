//! A shard's critical section, which provides the I/O that [`stela_shard`] needs to execute the cores' decisions.

use std::time::{Duration, Instant};

use stela_common::clock::Millis;
use stela_common::failpoint;
use stela_common::log::{
    AppendError, Appended, BatchRecord, Kind, NewRecord, Position, RECORD_HEADER,
};
use stela_engine::recovery::offset_index;
use stela_replica::message::{Conn, Output, Timing, Write};
use stela_replica::mutations::NoMutations;
use stela_shard::batch::{PendingWork, Record};
use stela_shard::host::{Host, TruncateError, WriteFailure};
use stela_shard::replica::{ApplyError, Queue, RequestId};
use stela_shard::shard as common;
use stela_types::code::Code;
use stela_types::ids::{Epoch, Offset, PartitionKey};
use stela_types::schema::Sync;

use super::discard::DeletionProof;
use super::transfer::SnapshotRequest;
use super::{Incoming, Node, Shard};
use crate::admission::batch_queue::{BatchQueue, Batchable};
use crate::admission::waiters::{Waiter, condition_unmet_reply, fail_unwritten, fail_waiters};
use crate::replica::{LocalReplica, ReceivedRecord};

/// Maximum size of one append, unless a single record is larger.
const MAX_APPEND_BYTES: usize = 8 << 20;

/// A locked shard, and the work that its critical section has collected.
pub struct ShardContext<'a> {
    /// The tablet.
    pub node: &'a Node,
    /// The shard, whose lock is held.
    pub shard: &'a mut Shard,
    /// The records and outputs collected so far.
    pub work: PendingWork<LocalReplica>,
}

impl<T: Batchable> Queue<T> for BatchQueue<T> {
    fn fill(&mut self, add: impl FnOnce(&mut T)) {
        Self::fill(self, add);
    }
}

impl stela_shard::replica::Received for ReceivedRecord {
    fn offset(&self) -> Offset {
        self.offset
    }

    fn epoch(&self) -> Epoch {
        self.epoch
    }

    fn request(&self) -> RequestId {
        self.request
    }
}

type PendingRecord = (PartitionKey, Record<LocalReplica>);

fn record_len(record: &Record<LocalReplica>) -> usize {
    match record {
        Record::New { body, .. } => RECORD_HEADER + body.len(),
        Record::Received { entry, .. } => entry.raw.len(),
        // These records have at most one byte of body, which in an epoch record states whether the replica leads.
        Record::Epoch { .. } | Record::Truncate { .. } | Record::Purge => RECORD_HEADER + 1,
    }
}

impl ShardContext<'_> {
    /// Returns the longest prefix of `records` that fits into one append, and at least one record.
    fn batch<'r>(&self, records: &'r [PendingRecord]) -> &'r [PendingRecord] {
        // Stay well below the size of a segment.
        let max_bytes = MAX_APPEND_BYTES.min(self.node.config.segment_bytes as usize / 4);
        let mut bytes = 0;
        let fit = records.iter().take_while(|(_, record)| {
            bytes += record_len(record);
            bytes <= max_bytes
        });
        &records[..fit.count().max(1)]
    }

    /// Returns how long the sync of these records may be delayed: the shortest `sync=interval` of their tables. Records
    /// other than entries are synced immediately.
    fn max_sync_delay(&self, records: &[PendingRecord]) -> Duration {
        let mut min_ms = u32::MAX;
        let mut previous: Option<(PartitionKey, u32)> = None;
        for (key, record) in records {
            if !matches!(record, Record::New { .. } | Record::Received { .. }) {
                return Duration::ZERO;
            }

            // Consecutive records of one partition need only one lookup.
            let interval_ms = match previous.filter(|(previous_key, _)| previous_key == key) {
                Some((_, interval_ms)) => interval_ms,
                None => {
                    let replica = self.shard.partitions.get(key);
                    match replica.map(|replica| replica.store.table().options.sync) {
                        Some(Sync::Interval(interval_ms)) => interval_ms,
                        _ => return Duration::ZERO,
                    }
                }
            };
            previous = Some((*key, interval_ms));
            min_ms = min_ms.min(interval_ms);
        }

        Duration::from_millis(min_ms.into())
    }

    /// Converts a record into the log's input format, with `body` as its content.
    fn to_log_record<'r>(
        &self,
        (key, record): &'r PendingRecord,
        body: &'r [&'r [u8]],
    ) -> BatchRecord<'r> {
        let new = |kind, offset, epoch, commit_lag| {
            BatchRecord::New(NewRecord { kind, partition: *key, offset, epoch, commit_lag, body })
        };

        match record {
            Record::New { accepted, .. } => {
                let lag = accepted.offset.0.saturating_sub(accepted.commit.0);
                let lag = u32::try_from(lag).unwrap_or(u32::MAX);
                new(Kind::Entry, accepted.offset, accepted.epoch, lag)
            }
            Record::Received { entry, .. } => BatchRecord::Raw(&entry.raw),
            Record::Epoch { epoch, first, .. } => new(Kind::EpochStart, *first, *epoch, 0),
            Record::Truncate { to, .. } => {
                let replica = self.shard.partitions.get(key);
                let epoch =
                    replica.map_or(Epoch(0), |replica| replica.entries.epochs.epoch_at(*to));
                new(Kind::Truncate, *to, epoch, 0)
            }
            Record::Purge => new(Kind::Purge, Offset(0), Epoch(0), 0),
        }
    }

    /// Notifies the reads and the nameserver, which may be waiting for a replica's new key space.
    fn on_split_applied(&mut self, key: PartitionKey) {
        let Some(replica) = self.shard.partitions.get(&key) else { return };
        tracing::info!(%key, modulus = replica.store.key_space(key.pid).modulus, "replica has split");
        failpoint::pass(|| Some("tablet.split.entry.applied".into()));

        replica.parked.notify_waiters();
        self.shard.mark_report_changed(key);
        self.node.signals.report.notify_one();
    }

    /// Saves the entries after `to` in `lost+found`. Returns the last saved offset, or `to` if there was nothing to
    /// save.
    fn save_entries_after(&self, key: PartitionKey, to: Offset) -> std::io::Result<Offset> {
        let Some(replica) = self.shard.partitions.get(&key) else { return Ok(to) };
        let last = replica.last();
        if last <= to {
            return Ok(to);
        }

        let log = &self.node.log;
        let positions = &replica.entries.offset_index;
        let records = offset_index::read_entries(log, positions, key, to.next(), last, usize::MAX)
            .map_err(std::io::Error::other)?;
        let raw: Vec<u8> = records.iter().flat_map(|record| record.raw().iter().copied()).collect();

        let mut origin = self.node.origin_of(replica);
        if let Some(origin) = &mut origin {
            self.node.record_divergence(origin, key, positions, to);
        }
        let path = self.node.files.save_tail(
            key,
            replica.entries.epoch,
            to.next(),
            last,
            &raw,
            origin.as_ref(),
        )?;
        tracing::warn!(%key, from = %to.next(), to = %last, file = %path.display(), "a divergent tail was saved in lost+found");
        Ok(last)
    }
}

impl Host for ShardContext<'_> {
    type Mutations = NoMutations;
    type Replica = LocalReplica;

    fn shard(&mut self) -> &mut common::Shard<LocalReplica> {
        self.shard
    }

    fn work(&mut self) -> &mut PendingWork<LocalReplica> {
        &mut self.work
    }

    fn now(&self) -> Millis {
        Millis::now()
    }

    fn timing(&self) -> Timing {
        self.node.config.timing
    }

    fn lease_until(&self) -> Millis {
        self.node.lease.until()
    }

    fn append(&mut self, records: &[PendingRecord]) -> Result<Appended, AppendError> {
        let records = self.batch(records);
        let bodies: Vec<[&[u8]; 1]> = records
            .iter()
            .map(|(_, record)| match record {
                Record::New { body, .. } => [&body[..]],
                Record::Epoch { leads, .. } => [if *leads { &[1][..] } else { &[0] }],
                Record::Received { .. } | Record::Truncate { .. } | Record::Purge => [&[][..]],
            })
            .collect();
        let log_records =
            records.iter().zip(&bodies).map(|(record, body)| self.to_log_record(record, body));
        let log_records: Vec<BatchRecord<'_>> = log_records.collect();

        let appended = self.node.log.append_within(&log_records, self.max_sync_delay(records));
        if let Err(error) = &appended {
            self.node.resources.note_append_error(error);
        }

        // Only the transitions are logged, so that a full disk does not cause a message for every write.
        let was_failing = std::mem::replace(&mut self.shard.append_failing, appended.is_err());
        match &appended {
            Ok(_) if was_failing => tracing::info!("log appends succeed again"),
            Err(error) if !was_failing => tracing::error!(%error, "cannot append to the log"),
            _ => {}
        }
        appended
    }

    fn save_tail(&mut self, key: PartitionKey, to: Offset) -> Result<(), TruncateError> {
        if let Some(replica) = self.shard.partitions.get(&key) {
            let base = replica.store.base();
            if to < base {
                // Only an unclean election can require truncating into the snapshot (R16).
                return Err(TruncateError::Corrupt(format!(
                    "its leader has entries up to {to} only, and its snapshot those up to {base}: it must be rebuilt"
                )));
            }
            if replica.snapshots.forbids_truncation(to) {
                tracing::warn!(%key, %to, "cannot truncate entries of a running snapshot; will retry");
                return Err(TruncateError::Transient);
            }
        }

        let saved = self.save_entries_after(key, to).map_err(|error| {
            tracing::error!(%key, %error, "cannot save a divergent tail; the log was not truncated");
            TruncateError::Transient
        })?;
        DeletionProof::PreservedUpTo(saved).check(self.shard, key);
        Ok(())
    }

    fn truncated(&mut self, key: PartitionKey, to: Offset, position: Position) {
        let Some(replica) = self.shard.partitions.get_mut(&key) else { return };
        replica.truncated(&self.node.log, key, to, position);
        if replica.loading().is_some() {
            self.shard.needs_rebuild.insert(key);
        }
    }

    fn purged(&mut self, key: PartitionKey, end: Position) {
        if let Some(purge_end) = self.shard.purging.get_mut(&key) {
            purge_end.get_or_insert(end);
        }
    }

    fn apply(&mut self, key: PartitionKey) -> Result<(), ApplyError> {
        let until = self.shard.lock_deadline;
        let Some(replica) = self.shard.partitions.get_mut(&key) else { return Ok(()) };
        let earlier_splits = replica.store.splits().len();
        let applied = replica.apply(&self.node.log, &self.node.splits, key, until);
        let has_split = replica.store.splits().len() != earlier_splits;
        let is_overfull = replica.store.has_overfull_keys();
        let read = replica.disk_wait.take_request();
        self.shard.pending_reads.extend(read.map(|read| (key, read)));

        if is_overfull {
            self.shard.overfull.insert(key);
        }
        if has_split {
            self.on_split_applied(key);
        }
        applied
    }

    fn acknowledge(&mut self, key: PartitionKey, waiters: Vec<(Offset, Waiter)>) {
        let Shard { common, writes, .. } = &mut *self.shard;
        let Some(replica) = common.partitions.get(&key) else { return };
        let mut reply = replica.ack_reply();
        let now = Instant::now();

        for (offset, waiter) in waiters {
            reply.offset = offset.0;
            reply.skipped_rows = replica.skipped_puts.bounds_of_skipped_rows(offset);
            reply.counts = replica.row_counts.get(offset);
            reply.repeated = waiter.is_repeated;
            let Some(was_skipped) = replica.skipped_puts.was_skipped(offset) else {
                fail_waiters([waiter], &Code::UnknownOutcome.into(), "", replica.core.epoch());
                continue;
            };

            let skipped_reply = was_skipped.then(|| condition_unmet_reply(&reply));
            writes.add(now.saturating_duration_since(waiter.accepted_at));
            waiter.caller.answer(skipped_reply.as_ref().unwrap_or(&reply));
            if let Some(permit) = waiter.permit {
                permit.acknowledge(waiter.level, now);
            }
        }
    }

    fn fail_waiters(&mut self, key: PartitionKey, waiters: Vec<Waiter>, reason: WriteFailure<'_>) {
        let Some(replica) = self.shard.partitions.get(&key) else { return };
        let epoch = replica.core.epoch();
        match reason {
            WriteFailure::NotWritten(error) => fail_unwritten(waiters, error),
            WriteFailure::NoLease => fail_waiters(waiters, &Code::LeaseExpired.into(), "", epoch),
            WriteFailure::NotLeading => {
                let leader = self.node.leader_hint(self.shard, key);
                fail_waiters(waiters, &Code::TableIsFollower.into(), &leader, epoch);
                replica.wake_waiting();
            }
        }
    }

    fn on_output(&mut self, key: PartitionKey, output: &Output) {
        let node = self.node;
        let shard = &mut *self.shard;

        // The outputs that do not return early change the replica's role, which is reported immediately.
        match output {
            Output::Ship { conn, .. } => {
                if let Some(outgoing) = shard.outgoing.get(conn) {
                    node.transfers.on_follower_joined(key, outgoing.peer);
                }
                return;
            }
            Output::FetchSnapshot { peer, incarnation, common, offset } => {
                let request = SnapshotRequest {
                    peer: *peer,
                    incarnation: *incarnation,
                    common: *common,
                    offset: *offset,
                };
                return node.transfers.request_snapshot(key, request);
            }
            Output::Propose { .. } => {
                // Writes now wait for a proposed member, so its remaining entries must bypass the throttle.
                for outgoing in
                    shard.outgoing.values().filter(|stream| stream.ships.contains_key(&key))
                {
                    outgoing.queue.fill(|outbox| outbox.dirty(key));
                }
                return node.signals.propose.notify_one();
            }
            Output::Serving { epoch, start } => {
                tracing::info!(%key, %epoch, %start, "serves as leader");
                if let Some(replica) = shard.partitions.get(&key) {
                    replica.parked.notify_waiters();
                    if replica.store.table().split.is_some() {
                        node.signals.split.notify_one();
                    }
                }
            }
            Output::SteppedDown => {
                let epoch = shard.partitions.get(&key).map(|replica| replica.core.epoch().0);
                tracing::info!(%key, epoch, "steps down");
            }
            Output::Surrendered(epoch) => tracing::info!(%key, %epoch, "surrendered"),
            Output::Quarantined(reason) => {
                tracing::error!(%key, why = %reason, "replica has diverged: it is kept as it is, and stela ops elect --unclean can let it lead");
                if let Some(replica) = shard.partitions.get(&key) {
                    replica.parked.notify_waiters();
                }
            }
            Output::TakesPart => {
                tracing::info!(%key, "diverged replica rejoins in a new epoch");
            }
            _ => return,
        }

        node.signals.report.notify_one();
    }

    fn changed(&mut self, key: PartitionKey) {
        self.shard.mark_report_changed(key);
    }

    fn on_corruption(&mut self, key: PartitionKey, reason: &str) {
        if self.shard.partitions.contains_key(&key) {
            tracing::error!(%key, why = %reason, "replica is quarantined");
            self.node.signals.report.notify_one();
        }
    }

    fn restart(&mut self, key: PartitionKey, written: Write) -> bool {
        // A replica that is being removed stays suspended.
        if self.shard.leaving.contains_key(&key) {
            return false;
        }

        let Some(replica) = self.shard.partitions.get_mut(&key) else { return false };
        let identity = self.node.identity(key, replica.store.table());
        replica.restart(identity, written, Millis::now());
        true
    }

    fn close(&mut self, _: Conn, stream: Incoming) {
        stream.queue.close();
    }
}
