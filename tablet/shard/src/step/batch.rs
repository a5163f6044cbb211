//! Writes the records of a critical section as one batch, and handles the success or failure of that write.

use std::collections::BTreeSet;

use stela_storage::log::{AppendError, Position};
use stela_types::ids::{Offset, PartitionKey};
use stela_types::schema::Ack;

use super::outputs::{commit, fail_all_waiters};
use super::restart::suspend_after_write_failure;
use crate::core::Core as _;
use crate::host::{Host, Waiter, WriteFailure};
pub use crate::record::{PendingWork, Record};
use crate::replica::{Queue as _, Received as _, Replica, RequestId};
use crate::shard::Unsynced;

/// Writes the pending records as one batch, or as several if they exceed the batch size.
pub fn flush<H: Host>(host: &mut H) {
    let mut records = std::mem::take(&mut host.work().records).into_iter();
    while !records.as_slice().is_empty() {
        match host.append(records.as_slice()) {
            Ok(appended) => {
                let last_index = appended.positions.len().saturating_sub(1);
                for (index, position) in appended.positions.into_iter().enumerate() {
                    let Some((key, record)) = records.next() else { break };
                    let is_client_write = matches!(record, Record::New { .. });
                    on_record_written(host, key, record, position, appended.end);

                    // Consecutive writes to a partition are scheduled together.
                    let next = records.as_slice().first().filter(|_| index < last_index);
                    let has_successor =
                        matches!(next, Some((next_key, Record::New { .. })) if *next_key == key);
                    if is_client_write && !has_successor {
                        schedule_shipping(host, key);
                    }
                }
            }
            // Later records may depend on the failed one, so they fail too.
            Err(error) => return on_append_failed(host, records.collect(), &error),
        }
    }
}

/// Updates the replica for a record that is now in the log at `position`, in a batch that ends at `end`.
fn on_record_written<H: Host>(
    host: &mut H,
    key: PartitionKey,
    record: Record<H::Replica>,
    position: Position,
    end: Position,
) {
    let replica = host.shard().partitions.get_mut(&key);
    let write = match record {
        Record::New { accepted, waiter, .. } => {
            if let Some(replica) = replica {
                replica.appended(accepted.offset, accepted.epoch, position);
            }
            on_client_write_appended(host, key, accepted.offset, waiter);
            accepted.write
        }
        Record::Received { entry, write } => {
            if let Some(replica) = replica {
                let RequestId { session, seq } = entry.request();
                replica.appended(entry.offset(), entry.epoch(), position);
                replica.dedup.appended(entry.offset(), session, seq);
            }
            apply_if_leader_ack(host, key);
            write
        }
        Record::Epoch { epoch, write, .. } => {
            if let Some(replica) = replica {
                replica.entered_epoch(epoch);
            }
            write
        }
        Record::Truncate { to, write } => {
            host.truncated(key, to, position);
            write
        }
        Record::Purge => return host.purged(key, end),
    };

    let shard = host.shard();
    if let Some(replica) = shard.partitions.get_mut(&key) {
        replica.health.reset_backoff();
    }

    // A batch is synced as a unit, so consecutive writes of a partition in it need only the last write number.
    match shard.unsynced.back_mut() {
        Some(last) if (last.key, last.end) == (key, end) => last.write = write,
        _ => shard.unsynced.push_back(Unsynced { end, key, write }),
    }
}

/// Registers the caller of a write that is now in the log.
fn on_client_write_appended<H: Host>(
    host: &mut H,
    key: PartitionKey,
    offset: Offset,
    waiter: Waiter<H>,
) {
    host.shard().wait(key, offset, waiter);

    apply_if_leader_ack(host, key);
    if host.shard().is_suspended(key) {
        // An entry could not be applied. The earlier waiters were failed then, so fail this one too.
        fail_all_waiters(host, key, WriteFailure::NotLeading);
    }
}

/// Schedules the new entries of a leader for shipping, and its replica for ticks and for a report.
fn schedule_shipping<H: Host>(host: &mut H, key: PartitionKey) {
    host.shard().wake(key);
    for outgoing in host.shard().outgoing.values_mut() {
        if outgoing.ships.contains_key(&key) {
            outgoing.queue.fill(|outbox| outbox.dirty(key));
        }
    }
    host.changed(key);
}

/// Rolls back a record that the log rejected, and all records after it.
fn on_append_failed<H: Host>(
    host: &mut H,
    records: Vec<(PartitionKey, Record<H::Replica>)>,
    error: &AppendError,
) {
    // A core can only revoke its last entry, so the records are undone in reverse order.
    let mut failed_partitions = BTreeSet::new();
    for (key, record) in records.into_iter().rev() {
        match record {
            Record::New { accepted, waiter, .. } => {
                let mut waiters = vec![waiter];
                if let Some(replica) = host.shard().partitions.get_mut(&key) {
                    replica.core.revoke(accepted);
                    replica.revoke_split(accepted.offset);
                    replica.dedup.truncated(Offset(accepted.offset.0.saturating_sub(1)));
                    // Retries of this write may have arrived in the same batch.
                    waiters.extend(replica.waiting.remove(accepted.offset));
                }
                host.fail_waiters(key, waiters, WriteFailure::NotWritten(error));
            }
            Record::Received { .. } | Record::Epoch { .. } | Record::Truncate { .. } => {
                failed_partitions.insert(key);
            }
            // The host retries a purge.
            Record::Purge => {}
        }
    }

    // Other records cannot be revoked, so their cores must be rebuilt from the log.
    for key in failed_partitions {
        suspend_after_write_failure(host, key);
    }
}

/// Makes new entries visible immediately if the table has `ack=leader` (R34).
pub fn apply_if_leader_ack<H: Host>(host: &mut H, key: PartitionKey) {
    let Some(replica) = host.shard().partitions.get(&key) else { return };
    if replica.options().ack == Ack::Leader {
        let last = replica.last();
        commit(host, key, last);
    }
}
