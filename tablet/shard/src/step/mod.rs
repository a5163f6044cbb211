//! The critical sections of a shard. Each one passes inputs to the cores and ends with [`finish`].
//!
//! [`batch`] writes the records, [`outputs`] executes the outputs of the cores, and [`restart`] suspends a replica if
//! either fails.

pub mod batch;
pub mod outputs;
pub mod restart;

use std::collections::BTreeMap;
use std::time::Duration;

use stela_replica::core::Env;
use stela_replica::message::{Input, Write};
use stela_types::clock::Millis;
use stela_types::ids::PartitionKey;
use stela_types::position::Position;
use stela_types::wire::View;

use self::batch::flush;
use self::outputs::{acknowledge_early, enqueue_output, execute_output};
use crate::core::Core as _;
use crate::host::{Host, Received};
use crate::shard::Shard;

/// Passes an input to the core of one replica. `frame` holds the entries that arrived with it.
pub fn step<H: Host>(host: &mut H, key: PartitionKey, input: Input, frame: &[Received<H>]) {
    let now = host.now();
    let shard = host.shard();
    let Some(replica) = shard.partitions.get_mut(&key) else { return };
    if replica.health.is_suspended() {
        // The core will be rebuilt and its connections will rejoin, so only views need to be kept.
        if let Input::View(view) = input {
            replica.health.defer_view(view);
        }
        return;
    }

    // Any other input may start work that needs ticks.
    if !matches!(input, Input::Tick | Input::MetaLease(_)) {
        shard.wake(key);
    }

    let Shard { partitions, permits, grants, paces, stragglers, .. } = shard;
    let Some(replica) = partitions.get_mut(&key) else { return };
    let mut outputs = Vec::new();
    replica.core.step(now, &Env { permits, grants, paces, stragglers }, input, &mut outputs);

    // A leader without connections starts waiting without any output, and the nameserver must still learn of it (R23).
    if !outputs.is_empty() || replica.core.waits_for_others() {
        host.changed(key);
    }

    for output in outputs {
        enqueue_output(host, key, output, frame);
        // A write has failed, so discard the remaining outputs.
        if host.shard().is_suspended(key) {
            break;
        }
    }
}

/// Passes an input to every replica that `filter` selects.
pub fn step_all<H: Host>(
    host: &mut H,
    filter: impl Fn(&H::Replica) -> bool,
    input: impl Fn() -> Input,
) {
    let replicas = host.shard().partitions.iter().filter(|(_, replica)| filter(replica));
    for key in replicas.map(|(key, _)| *key).collect::<Vec<_>>() {
        step(host, key, input(), &[]);
    }
}

/// Ends a critical section: writes its records, and then executes the deferred outputs.
pub fn finish<H: Host>(host: &mut H) {
    loop {
        flush(host);
        let Some((key, output)) = host.work().deferred.pop_front() else { break };
        execute_output(host, key, output);
    }
    acknowledge_early(host);
}

/// Notifies the cores that the log is synced up to `to`.
pub fn synced<H: Host>(host: &mut H, to: Position) {
    // Each core only needs its latest synced write, which covers the earlier ones.
    let unsynced = &mut host.shard().unsynced;
    let count = unsynced.partition_point(|pending| pending.end <= to);
    let synced_writes: BTreeMap<PartitionKey, Write> =
        unsynced.drain(..count).map(|pending| (pending.key, pending.write)).collect();
    let last_key = synced_writes.keys().next_back().copied();
    for (key, write) in synced_writes {
        step(host, key, Input::Synced(write), &[]);
    }

    // Followers are timed per tablet, so one partition is enough as a sample (R7b).
    let now = host.now();
    let Shard { partitions, paces, .. } = host.shard();
    if let Some(replica) = last_key.and_then(|key| partitions.get(&key)) {
        replica.core.time_followers(paces, now);
    }
}

/// Ticks the active replicas. This must be called at intervals of `interval`.
///
/// Quiescent replicas only need ticks while a follower may be unresponsive. They are then ticked in slices, so that
/// each gets a tick within a quarter of `replica_lag`.
pub fn tick<H: Host>(host: &mut H, interval: Duration) {
    let now = host.now();
    let timing = host.timing();
    host.shard().permits.tick(now, &timing);
    watch_stragglers(host, interval);

    // A replica stays awake until its core is quiescent.
    let shard = host.shard();
    for key in std::mem::take(&mut shard.awake) {
        step(host, key, Input::Tick, &[]);
        let shard = host.shard();
        let Some(replica) = shard.partitions.get_mut(&key) else { continue };
        replica.awake = replica.core.wants_tick(false);
        if replica.awake {
            shard.awake.push(key);
        }
    }

    // A quiescent leader has nothing to detect while all followers keep granting permits.
    let shard = host.shard();
    if !shard.permits.is_any_stale(shard.outgoing.keys().copied(), &timing) {
        return;
    }

    let slice_count = (timing.replica_lag / 4).as_millis() / interval.as_millis().max(1);
    for key in shard.next_tick_slice(usize::try_from(slice_count).unwrap_or(1).max(1)) {
        let replica = host.shard().partitions.get(&key);
        if replica.is_some_and(|replica| !replica.awake && replica.core.wants_tick(true)) {
            step(host, key, Input::Tick, &[]);
        }
    }
}

/// Compares the followers with each other. If one has started to straggle, all its leaders are woken for this tick, so
/// that their proposals to remove it leave together, before its permit expires (R7c).
fn watch_stragglers<H: Host>(host: &mut H, interval: Duration) {
    let now = host.now();
    let timing = host.timing();
    let Shard { partitions, stragglers, paces, awake, .. } = host.shard();
    if !stragglers.is_enabled(&timing) {
        return;
    }

    stragglers.retain_awaited(|tablet, key, offset| {
        partitions.get(&key).is_some_and(|replica| replica.core.waits_for(tablet, offset))
    });
    let lapsed = stragglers.tick(now, interval, paces, &timing);
    for replica in awake.iter().filter_map(|key| partitions.get(key)) {
        replica.core.time_stragglers(stragglers);
    }
    if lapsed.is_empty() {
        return;
    }

    let has_straggler =
        |view: &View| view.in_sync.iter().any(|member| lapsed.contains(&member.tablet));
    let affected = partitions.iter().filter(|(_, replica)| {
        replica.core.leads() && replica.core.view().is_some_and(has_straggler)
    });
    for key in affected.map(|(key, _)| *key).collect::<Vec<_>>() {
        host.shard().wake(key);
    }
}

/// Extends the lease of the partitions that `filter` selects (R17).
pub fn renew<H: Host>(host: &mut H, until: Millis, filter: impl Fn(PartitionKey) -> bool) {
    let mut waiting = Vec::new();
    for (key, replica) in &mut host.shard().partitions {
        if !filter(*key) {
            continue;
        }
        let awaits_lease = replica.core.extend_lease(until);
        if awaits_lease {
            waiting.push(*key);
        }
    }

    for key in waiting {
        step(host, key, Input::MetaLease(until), &[]);
    }
}
