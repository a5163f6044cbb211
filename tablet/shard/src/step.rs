//! The critical sections of a shard. Each one passes inputs to the cores and ends with [`finish`].

use std::collections::BTreeMap;
use std::time::Duration;

use stela_replica::core::Env;
use stela_replica::message::{Input, Write};
use stela_types::clock::Millis;
use stela_types::ids::PartitionKey;
use stela_types::position::Position;
use stela_types::wire::View;

use super::batch::flush;
use super::core::Core as _;
use super::host::{Host, Received};
use super::outputs::{acknowledge_early, enqueue_output, execute_output};
use super::shard::Shard;

/// Passes an input to the core of one replica. `frame` holds the entries that arrived with it.
pub fn step<H: Host>(host: &mut H, key: PartitionKey, input: Input, frame: &[Received<H>]) {
    let now = host.now();
    let shard = host.shard();
    let Some(p) = shard.partitions.get_mut(&key) else { return };
    if p.health.is_suspended() {
        // The core will be rebuilt and its connections will rejoin, so only views need to be kept.
        if let Input::View(view) = input {
            p.health.defer_view(view);
        }
        return;
    }
    if !matches!(input, Input::Tick | Input::MetaLease(_)) {
        shard.wake(key);
    }
    let Shard { partitions, permits, grants, paces, stragglers, .. } = shard;
    let Some(p) = partitions.get_mut(&key) else { return };
    let mut outputs = Vec::new();
    p.core.step(now, &Env { permits, grants, paces, stragglers }, input, &mut outputs);
    if !outputs.is_empty() {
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

/// Passes an input to every replica that `wants` selects.
pub fn step_all<H: Host>(
    host: &mut H,
    wants: impl Fn(&H::Replica) -> bool,
    input: impl Fn() -> Input,
) {
    let wanting = host.shard().partitions.iter().filter(|(_, p)| wants(p));
    for key in wanting.map(|(key, _)| *key).collect::<Vec<_>>() {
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
    let unsynced = &mut host.shard().unsynced;
    let count = unsynced.partition_point(|u| u.end <= to);
    let done: BTreeMap<PartitionKey, Write> =
        unsynced.drain(..count).map(|u| (u.key, u.write)).collect();
    let last = done.keys().next_back().copied();
    for (key, write) in done {
        step(host, key, Input::Synced(write), &[]);
    }
    let now = host.now();
    let Shard { partitions, paces, .. } = host.shard();
    if let Some(p) = last.and_then(|key| partitions.get(&key)) {
        p.core.time_followers(paces, now);
    }
}

/// Ticks the active replicas. This must be called at intervals of `every`.
///
/// Quiescent replicas only need ticks while a follower may be unresponsive. They are then ticked in slices, so that
/// each gets a tick within a quarter of `replica_lag`.
pub fn tick<H: Host>(host: &mut H, every: Duration) {
    let (now, timing) = (host.now(), host.timing());
    host.shard().permits.tick(now, &timing);
    watch_stragglers(host, every);

    let shard = host.shard();
    for key in std::mem::take(&mut shard.awake) {
        step(host, key, Input::Tick, &[]);
        let shard = host.shard();
        let Some(p) = shard.partitions.get_mut(&key) else { continue };
        p.awake = p.core.wants_tick(false);
        if p.awake {
            shard.awake.push(key);
        }
    }
    let shard = host.shard();
    if !shard.permits.is_any_stale(shard.outgoing.keys().copied(), &timing) {
        return;
    }
    let parts = (timing.replica_lag / 4).as_millis() / every.as_millis().max(1);
    for key in shard.next_tick_slice(usize::try_from(parts).unwrap_or(1).max(1)) {
        let replica = host.shard().partitions.get(&key);
        if replica.is_some_and(|p| !p.awake && p.core.wants_tick(true)) {
            step(host, key, Input::Tick, &[]);
        }
    }
}

/// Compares the followers with each other. If one has started to straggle, all its leaders are woken for this tick, so
/// that their proposals to remove it leave together, before its permit expires (R7c).
fn watch_stragglers<H: Host>(host: &mut H, every: Duration) {
    let now = host.now();
    let timing = host.timing();
    let Shard { partitions, stragglers, paces, awake, .. } = host.shard();
    if !stragglers.is_enabled(&timing) {
        return;
    }

    stragglers.retain_awaited(|tablet, key, offset| {
        partitions.get(&key).is_some_and(|p| p.core.waits_for(tablet, offset))
    });
    let lapsed = stragglers.tick(now, every, paces, &timing);
    for replica in awake.iter().filter_map(|key| partitions.get(key)) {
        replica.core.time_stragglers(stragglers);
    }
    if lapsed.is_empty() {
        return;
    }

    let has_straggler =
        |view: &View| view.in_sync.iter().any(|member| lapsed.contains(&member.tablet));
    let affected = partitions
        .iter()
        .filter(|(_, p)| p.core.leads() && p.core.view().is_some_and(has_straggler));
    for key in affected.map(|(key, _)| *key).collect::<Vec<_>>() {
        host.shard().wake(key);
    }
}

/// Extends the lease of the partitions that `which` selects (R17).
pub fn renew<H: Host>(host: &mut H, until: Millis, which: impl Fn(PartitionKey) -> bool) {
    let all = host.shard().partitions.iter_mut().filter(|(key, _)| which(**key));
    let waiting = all.filter_map(|(key, p)| p.core.extend_lease(until).then_some(*key));
    for key in waiting.collect::<Vec<_>>() {
        step(host, key, Input::MetaLease(until), &[]);
    }
}
