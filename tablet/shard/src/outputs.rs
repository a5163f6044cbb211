//! Carries out the outputs of the cores: records are collected for the batch, the rest is done when they are in the
//! log. So nothing that is sent or shown depends on a write that failed.

use stela_replica::message::{Output, Write};
use stela_types::ids::{Offset, PartitionKey};

use super::batch::{Record, flush};
use super::core::Core as _;
use super::host::{Host, Received, Unanswered, Uncut};
use super::outbox::Ship;
use super::replica::{Queue as _, Replica as _};
use super::restart::{pause, quarantine};
use super::shard::Proposal;

/// Adds the records of an output to the batch, or keeps the output until the batch is written.
pub(crate) fn gather<H: Host>(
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
            // The entries must be in the log, and saved, before they are cut (R4).
            flush(host);
            if !host.shard().is_suspended(key) {
                cut(host, key, to, write);
            }
        }
        other => host.work().later.push_back((key, other)),
    }
}

fn cut<H: Host>(host: &mut H, key: PartitionKey, to: Offset, write: Write) {
    match host.save_tail(key, to) {
        Ok(()) => host.work().write(key, Record::Truncate { to, write }),
        Err(Uncut::NotNow) => pause(host, key),
        Err(Uncut::Never(why)) => quarantine(host, key, why),
    }
}

/// Carries out an output when all records before it are in the log.
pub(crate) fn perform<H: Host>(host: &mut H, key: PartitionKey, output: Output) {
    host.performs(key, &output);
    let shard = host.shard();
    let replica = shard.partitions.get_mut(&key);
    match output {
        Output::SendFollower(conn, message) => {
            if let Some(o) = shard.outgoing.get_mut(&conn)
                && let Some(p) = replica
            {
                let created = p.created_index();
                o.queue.fill(|b| b.message(key, created, message));
            }
        }
        Output::SendLeader(conn, message) => {
            if let Some(i) = shard.incoming.get_mut(&conn) {
                if let Some(p) = replica {
                    p.said(conn, &message);
                }
                i.queue.fill(|b| b.message(key, message));
            }
        }
        Output::Ship { conn, from, prev } => {
            if let Some(o) = shard.outgoing.get_mut(&conn) {
                o.ships.insert(key, Ship { next: from, prev });
                o.queue.fill(|b| b.dirty(key));
            }
        }
        Output::StopShip(conn) => {
            if let Some(o) = shard.outgoing.get_mut(&conn) {
                o.ships.remove(&key);
            }
        }
        Output::Propose { epoch, expected, in_sync } => {
            shard.proposals.insert(key, Proposal { epoch, expected, in_sync });
        }
        Output::Committed(to) => commit(host, key, to),
        Output::Acknowledged(to) => {
            if let Some(p) = replica {
                p.acknowledges(to);
            }
            acknowledge(host, key);
        }
        Output::Serving { epoch, start } => {
            if let Some(p) = replica {
                p.joins(epoch);
                p.served = Some((epoch, start));
            }
        }
        Output::SteppedDown => {
            turn_away(host, key, Unanswered::NotLeading);
            host.shard().stop_shipping(key);
        }
        Output::FailWaiting => turn_away(host, key, Unanswered::NoLease),
        Output::Quarantined(why) => {
            if let Some(p) = replica {
                let epoch = p.core.epoch();
                p.health.set_aside(epoch, why);
            }
        }
        Output::TakesPart => {
            if let Some(p) = replica {
                p.health.take_part();
            }
        }
        // The host does these.
        Output::FetchSnapshot { .. } | Output::Surrendered(_) => {}
        // `gather` has written these.
        Output::StoreEpoch { .. } | Output::Truncate { .. } | Output::Append { .. } => {}
    }
}

/// Makes entries up to `to` readable, on leader and follower alike, and acknowledges them. What takes too long for one
/// critical section is done in the next ones.
pub fn commit<H: Host>(host: &mut H, key: PartitionKey, to: Offset) {
    let Some(p) = host.shard().partitions.get_mut(&key).filter(|p| p.health.is_whole()) else {
        return;
    };
    p.commits(to);
    if p.is_loading() {
        return;
    }
    if let Err(why) = host.apply(key) {
        let next = host.shard().partitions.get(&key).map_or(to, |p| p.applied.next());
        return quarantine(host, key, format!("committed entry {next} cannot be applied: {why}"));
    }
    let shard = host.shard();
    if shard.partitions.get(&key).is_some_and(|p| p.is_behind()) {
        shard.behind.insert(key);
    }
    acknowledge(host, key);
}

/// Acknowledges the writes that may be, and can be read.
fn acknowledge<H: Host>(host: &mut H, key: PartitionKey) {
    let replica = host.shard().partitions.get_mut(&key);
    let done = replica.map(|p| p.take_acknowledged()).unwrap_or_default();
    if !done.is_empty() {
        host.acknowledge(key, done);
    }
}

/// Acknowledges the writes that ask for the leader alone (R34).
pub(crate) fn acknowledge_early<H: Host>(host: &mut H) {
    if host.shard().early.is_empty() {
        return;
    }
    let now = host.now();
    for key in std::mem::take(&mut host.shard().early) {
        let shard = host.shard();
        let Some(p) = shard.partitions.get_mut(&key) else { continue };
        let stored = p.core.stored(now).map(|to| to.min(p.applied));
        let done = stored.map(|to| p.waiting.take_early(to)).unwrap_or_default();
        if p.waiting.any_early() {
            shard.early.insert(key);
        }
        if !done.is_empty() {
            host.acknowledge(key, done);
        }
    }
}

/// Answers everyone who waits for a write of a replica: it will not be acknowledged here.
pub fn turn_away<H: Host>(host: &mut H, key: PartitionKey, why: Unanswered<'_>) {
    let Some(p) = host.shard().partitions.get_mut(&key) else { return };
    let waiters = p.waiting.take().collect();
    host.refuse(key, waiters, why);
}
