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
    let Shard { partitions, permits, grants, lags, awake, spare_outputs, .. } = host.shard();
    let Some(replica) = partitions.get_mut(&key) else { return };
    if replica.health.is_suspended() {
        // The core will be rebuilt and its connections will rejoin, so only views need to be kept.
        if let Input::View(view) = input {
            replica.health.defer_view(view);
        }
        return;
    }

    let is_periodic = matches!(input, Input::Tick | Input::MetaLease(_));
    let mut outputs = std::mem::take(spare_outputs);
    replica.core.step(now, &Env { permits, grants, lags }, input, &mut outputs);

    // Any other input may be the progress of a replica, and may start work that needs ticks. A follower needs none.
    if !is_periodic && replica.core.leads() {
        replica.core.report_progress(lags, now);
        if !std::mem::replace(&mut replica.awake, true) {
            awake.push(key);
        }
    }

    // A leader without connections starts waiting without any output, and the nameserver must still learn of it (R23).
    if !outputs.is_empty() || replica.core.waits_for_others() {
        host.changed(key);
    }

    for output in outputs.drain(..) {
        enqueue_output(host, key, output, frame);
        // A write has failed, so discard the remaining outputs.
        if host.shard().is_suspended(key) {
            break;
        }
    }
    host.shard().spare_outputs = outputs;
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
    for (key, write) in synced_writes {
        step(host, key, Input::Synced(write), &[]);
    }
}

/// Ticks the active replicas. This must be called at intervals of `interval`.
///
/// Quiescent replicas only need ticks while a follower may be unresponsive. They are then ticked in slices, so that
/// each gets a tick within a quarter of `replica_lag`.
pub fn tick<H: Host>(host: &mut H, interval: Duration) {
    let now = host.now();
    let timing = host.timing();
    judge_servers(host, interval);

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
    if !shard.permits.is_any_stale(shard.outgoing.keys().copied(), now, &timing) {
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

/// Judges this tablet and its followers. If a follower's standing has worsened, all its leaders are woken for this tick,
/// so that their proposals to remove it leave together, before its permit expires (R7b).
fn judge_servers<H: Host>(host: &mut H, interval: Duration) {
    let now = host.now();
    let timing = host.timing();
    let Shard { partitions, lags, .. } = host.shard();

    lags.retain_awaited(|lags, server, key| {
        let replica = partitions.get(&key).filter(|replica| !replica.health.is_suspended());
        replica.is_some_and(|replica| replica.core.is_timed(server, lags))
    });
    let worsened = lags.tick::<H::Mutations>(now, interval, &timing);
    if worsened.is_empty() {
        return;
    }

    let is_affected =
        |view: &View| view.in_sync.iter().any(|member| worsened.contains(&member.tablet));
    let affected = partitions.iter().filter(|(_, replica)| {
        replica.core.leads() && replica.core.view().is_some_and(is_affected)
    });
    for key in affected.map(|(key, _)| *key).collect::<Vec<_>>() {
        host.shard().wake(key);
    }
}

/// Extends the lease of the partitions that `filter` selects (R17).
pub fn renew<H: Host>(host: &mut H, until: Millis, filter: impl Fn(PartitionKey) -> bool) {
    let mut waiting = Vec::new();
    for (key, replica) in host.shard().partitions.iter_mut() {
        if !filter(*key) {
            continue;
        }
        let awaits_lease = replica.core.extend_lease(until);
        if awaits_lease {
            waiting.push(*key);
        }
    }

    waiting.sort_unstable();
    for key in waiting {
        step(host, key, Input::MetaLease(until), &[]);
    }
}
