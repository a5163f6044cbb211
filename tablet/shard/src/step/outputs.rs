//! Executes the outputs of the cores. Records are collected into a batch, and all other outputs are deferred until the
//! batch is in the log. Nothing that is sent or made visible can therefore depend on a failed write.

use stela_replica::message::{Output, Write};
use stela_types::ids::{Offset, PartitionKey};

use super::batch::{Record, flush};
use super::restart::{quarantine, suspend_after_write_failure};
use crate::backlog::Backlog;
use crate::core::Core as _;
use crate::host::{Host, Received, TruncateError, WriteFailure};
use crate::outbox::ShipCursor;
use crate::replica::{Queue as _, Replica as _};
use crate::shard::Proposal;

/// Adds the records of an output to the batch, or defers the output until the batch is written.
pub(crate) fn enqueue_output<H: Host>(
    host: &mut H,
    key: PartitionKey,
    output: Output,
    frame: &[Received<H>],
) {
    match output {
        Output::StoreEpoch { write, epoch, first, leads } => {
            host.work().write(key, Record::Epoch { epoch, first, leads, write });
        }
        Output::Append { write, from, to } => {
            for entry in frame.get(from..to).unwrap_or_default() {
                host.work().write(key, Record::Received { entry: entry.clone(), write });
            }
        }
        Output::Truncate { write, to } => {
            // The entries must be in the log, and saved, before they are truncated (R4).
            flush(host);
            if !host.shard().is_suspended(key) {
                save_and_truncate(host, key, to, write);
            }
        }
        other => host.work().deferred.push_back((key, other)),
    }
}

/// Queues the truncation after `to`, unless the entries that it removes cannot be saved (R4).
fn save_and_truncate<H: Host>(host: &mut H, key: PartitionKey, to: Offset, write: Write) {
    match host.save_tail(key, to) {
        Ok(()) => host.work().write(key, Record::Truncate { to, write }),
        Err(TruncateError::Transient) => suspend_after_write_failure(host, key),
        Err(TruncateError::Corrupt(reason)) => quarantine(host, key, reason),
    }
}

/// Executes a deferred output. All earlier records must be in the log.
pub(crate) fn execute_output<H: Host>(host: &mut H, key: PartitionKey, output: Output) {
    host.on_output(key, &output);

    let shard = host.shard();
    let replica = shard.partitions.get_mut(&key);
    match output {
        Output::SendFollower(conn, message) => {
            if let Some(outgoing) = shard.outgoing.get_mut(&conn)
                && let Some(replica) = replica
            {
                let created_index = replica.created_index();
                outgoing.queue.fill(|outbox| outbox.message(key, created_index, message));
            }
        }
        Output::SendLeader(conn, message) => {
            if let Some(incoming) = shard.incoming.get_mut(&conn) {
                if let Some(replica) = replica {
                    replica.record_sent(conn, &message);
                }
                incoming.queue.fill(|outbox| outbox.message(key, message));
            }
        }
        Output::Ship { conn, from, prev } => {
            if let Some(outgoing) = shard.outgoing.get_mut(&conn) {
                let lag =
                    replica.map_or(0, |replica| replica.core.last().0.saturating_sub(prev.0.0));
                outgoing
                    .ships
                    .insert(key, ShipCursor { next: from, prev, backlog: Backlog::new(lag) });
                outgoing.queue.fill(|outbox| outbox.dirty(key));
            }
        }
        Output::StopShip(conn) => {
            if let Some(outgoing) = shard.outgoing.get_mut(&conn) {
                outgoing.ships.remove(&key);
            }
        }

        Output::Propose { epoch, expected, in_sync, eligibility } => {
            shard.proposals.insert(key, Proposal { epoch, expected, in_sync, eligibility });
        }
        Output::Removed(standing) => *shard.removals.entry(standing).or_default() += 1,
        Output::Committed(to) => commit(host, key, to),
        Output::Acknowledged(to) => {
            if let Some(replica) = replica {
                replica.release_writes(to);
            }
            acknowledge(host, key);
        }
        Output::Serving { epoch, start } => {
            if let Some(replica) = replica {
                replica.mark_joined(epoch);
                replica.served = Some((epoch, start));
            }
        }

        Output::SteppedDown => {
            fail_all_waiters(host, key, WriteFailure::NotLeading);
            host.shard().stop_shipping(key);
        }
        Output::FailWaiting => fail_all_waiters(host, key, WriteFailure::NoLease),
        Output::Quarantined(reason) => {
            if let Some(replica) = replica {
                let epoch = replica.core.epoch();
                replica.health.mark_diverged(epoch, reason);
            }
        }
        Output::TakesPart => {
            if let Some(replica) = replica {
                replica.health.clear_divergence();
            }
        }

        // The host handles these outputs.
        Output::FetchSnapshot { .. } | Output::Surrendered(_) => {}
        // `enqueue_output` has already turned these into records.
        Output::StoreEpoch { .. } | Output::Truncate { .. } | Output::Append { .. } => {}
    }
}

/// Applies the entries up to `to`, on leaders and followers alike, and acknowledges them. Work that takes too long for
/// one critical section continues in later ones.
pub fn commit<H: Host>(host: &mut H, key: PartitionKey, to: Offset) {
    let Some(replica) = host.shard().partitions.get_mut(&key) else { return };
    if !replica.health.is_intact() {
        return;
    }

    // A store that is still loading applies the entries later.
    replica.advance_committed(to);
    if replica.is_loading() {
        return;
    }

    if let Err(reason) = host.apply(key) {
        let next = host.shard().partitions.get(&key).map_or(to, |replica| replica.applied.next());
        return quarantine(
            host,
            key,
            format!("committed entry {next} cannot be applied: {reason}"),
        );
    }

    // The host continues with the remaining entries in a later critical section.
    let shard = host.shard();
    if shard.partitions.get(&key).is_some_and(|replica| replica.is_behind()) {
        shard.behind.insert(key);
    }
    acknowledge(host, key);
}

/// Acknowledges the writes that the core has released and that are visible to reads.
fn acknowledge<H: Host>(host: &mut H, key: PartitionKey) {
    let Some(replica) = host.shard().partitions.get_mut(&key) else { return };
    let writes = replica.take_acknowledged();
    if !writes.is_empty() {
        host.acknowledge(key, writes);
    }
}

/// Acknowledges the writes with `ack=leader` that are durable on the leader (R34).
pub(crate) fn acknowledge_early<H: Host>(host: &mut H) {
    if host.shard().early.is_empty() {
        return;
    }

    let now = host.now();
    for key in std::mem::take(&mut host.shard().early) {
        let shard = host.shard();
        let Some(replica) = shard.partitions.get_mut(&key) else { continue };

        // A write must also be applied, so that its caller can read it after the acknowledgement.
        let ack_offset = replica.core.leader_ack_offset(now).map(|to| to.min(replica.applied));
        let writes = ack_offset.map(|to| replica.waiting.take_early(to)).unwrap_or_default();

        if replica.waiting.any_early() {
            shard.early.insert(key);
        }
        if !writes.is_empty() {
            host.acknowledge(key, writes);
        }
    }
}

/// Fails all callers that wait for a write on this replica.
pub fn fail_all_waiters<H: Host>(host: &mut H, key: PartitionKey, failure: WriteFailure<'_>) {
    let Some(replica) = host.shard().partitions.get_mut(&key) else { return };
    let waiters = replica.waiting.take().collect();
    host.fail_waiters(key, waiters, failure);
}
