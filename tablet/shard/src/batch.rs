//! The records that one critical section writes as one batch, and what follows when the log has taken or refused them.

use std::collections::{BTreeSet, VecDeque};

use stela_replica::core::Admitted;
use stela_replica::message::{Output, Write};
use stela_storage::log::{AppendError, Position};
use stela_types::ids::{Epoch, Offset, PartitionKey};
use stela_types::schema::Ack;

use super::core::Core as _;
use super::host::{Host, Unanswered};
use super::outputs::{commit, turn_away};
use super::replica::{Queue as _, Received as _, Replica, RequestId};
use super::restart::pause;
use super::shard::Unsynced;

/// A record to be written.
pub enum Record<R: Replica> {
    /// A new entry, of someone who waits for it.
    New {
        /// Its place.
        admitted: Admitted,
        /// Its content. The replica has its request id already.
        body: R::Body,
        /// Who waits.
        waiter: R::Waiter,
    },
    /// An entry that the leader has sent.
    Received {
        /// The entry.
        entry: R::Received,
        /// The write of the core that it belongs to.
        write: Write,
    },
    /// The replica acts in another epoch.
    Epoch {
        /// The epoch.
        epoch: Epoch,
        /// The next entry.
        first: Offset,
        /// Whether it leads.
        leads: bool,
        /// The write of the core.
        write: Write,
    },
    /// Later entries are void. The first record of its partition in a batch.
    Truncate {
        /// The last entry that stays.
        to: Offset,
        /// The write of the core.
        write: Write,
    },
    /// All records of the partition are void.
    Purge,
}

/// What a critical section has gathered: records to write, and what to do when they are in the log.
pub struct Work<R: Replica> {
    pub(crate) records: Vec<(PartitionKey, Record<R>)>,
    pub(crate) later: VecDeque<(PartitionKey, Output)>,
}

impl<R: Replica> Default for Work<R> {
    fn default() -> Self {
        Self { records: Vec::new(), later: VecDeque::new() }
    }
}

impl<R: Replica> Work<R> {
    /// Adds a record of a partition.
    pub fn write(&mut self, key: PartitionKey, record: Record<R>) {
        self.records.push((key, record));
    }
}

/// Writes the records as one batch, or as several if it is long.
pub fn flush<H: Host>(host: &mut H) {
    let mut records = std::mem::take(&mut host.work().records).into_iter();
    while !records.as_slice().is_empty() {
        match host.append(records.as_slice()) {
            Ok(appended) => {
                for (at, (key, record)) in appended.positions.into_iter().zip(records.by_ref()) {
                    written(host, key, record, at, appended.end);
                }
            }
            // Later records may depend on it.
            Err(e) => return not_written(host, records.collect(), &e),
        }
    }
}

fn written<H: Host>(
    host: &mut H,
    key: PartitionKey,
    record: Record<H::Replica>,
    at: Position,
    end: Position,
) {
    let replica = host.shard().partitions.get_mut(&key);
    let write = match record {
        Record::New { admitted, waiter, .. } => {
            if let Some(p) = replica {
                p.appended(admitted.offset, admitted.epoch, at);
            }
            let shard = host.shard();
            shard.wake(key);
            shard.wait(key, admitted.offset, waiter);
            show_at_once(host, key);
            if host.shard().is_suspended(key) {
                // An entry could not be applied, and those who waited before were told.
                turn_away(host, key, Unanswered::NotLeading);
            }
            for outgoing in host.shard().outgoing.values_mut() {
                if outgoing.ships.contains_key(&key) {
                    outgoing.queue.fill(|b| b.dirty(key));
                }
            }
            host.changed(key);
            admitted.write
        }
        Record::Received { entry, write } => {
            if let Some(p) = replica {
                let RequestId { session, seq } = entry.request();
                p.appended(entry.offset(), entry.epoch(), at);
                p.dedup.appended(entry.offset(), session, seq);
            }
            show_at_once(host, key);
            write
        }
        Record::Epoch { epoch, write, .. } => {
            if let Some(p) = replica {
                p.acts_in(epoch);
            }
            write
        }
        Record::Truncate { to, write } => {
            host.truncated(key, to, at);
            write
        }
        Record::Purge => return host.purged(key, end),
    };
    let shard = host.shard();
    if let Some(p) = shard.partitions.get_mut(&key) {
        p.health.writes_again();
    }
    match shard.unsynced.back_mut() {
        Some(last) if (last.key, last.end) == (key, end) => last.write = write,
        _ => shard.unsynced.push_back(Unsynced { end, key, write }),
    }
}

/// The log refused a record: neither it nor those behind it take effect.
fn not_written<H: Host>(
    host: &mut H,
    records: Vec<(PartitionKey, Record<H::Replica>)>,
    error: &AppendError,
) {
    let mut failed = BTreeSet::new();
    for (key, record) in records.into_iter().rev() {
        match record {
            Record::New { admitted, waiter, .. } => {
                let mut waiters = vec![waiter];
                if let Some(p) = host.shard().partitions.get_mut(&key) {
                    p.core.revoke(admitted);
                    p.dedup.truncated(Offset(admitted.offset.0.saturating_sub(1)));
                    // Repetitions in the same batch.
                    waiters.extend(p.waiting.remove(admitted.offset));
                }
                host.refuse(key, waiters, Unanswered::NotWritten(error));
            }
            Record::Received { .. } | Record::Epoch { .. } | Record::Truncate { .. } => {
                failed.insert(key);
            }
            // The host repeats it.
            Record::Purge => {}
        }
    }
    for key in failed {
        pause(host, key);
    }
}

/// Makes entries readable at once in tables where the leader alone acknowledges (R34).
pub fn show_at_once<H: Host>(host: &mut H, key: PartitionKey) {
    let Some(p) = host.shard().partitions.get(&key) else { return };
    if p.options().ack == Ack::Leader {
        let last = p.last();
        commit(host, key, last);
    }
}
