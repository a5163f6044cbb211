//! Suspends replicas, and rebuilds their cores from the log while the tablet keeps running.

use std::time::Duration;

use stela_replica::message::{Input, Write};
use stela_types::ids::{PartitionKey, TabletId};
use stela_types::wire::View;

use super::core::Core as _;
use super::host::{Host, Unanswered};
use super::outputs::turn_away;
use super::step::step;

/// A write on which the core of a replica depends failed. Suspends it for a while, after which the disk may have room
/// again.
pub fn pause<H: Host>(host: &mut H, key: PartitionKey) {
    let pause =
        host.shard().partitions.get_mut(&key).map_or(Duration::ZERO, |p| p.health.next_pause());
    suspend(host, key, pause);
}

/// Quarantines a replica whose copy is damaged. Its core is rebuilt as one that neither serves reads nor leads (R30).
pub fn quarantine<H: Host>(host: &mut H, key: PartitionKey, why: String) {
    host.damaged(key, &why);
    let Some(p) = host.shard().partitions.get_mut(&key) else { return };
    p.health.set_damage(why);
    suspend(host, key, Duration::ZERO);
}

/// Suspends a replica for that long. Its core is rebuilt afterwards. What it still wanted to be done is void.
pub fn suspend<H: Host>(host: &mut H, key: PartitionKey, length: Duration) {
    let until = host.now().plus(length);
    turn_away(host, key, Unanswered::NotLeading);
    host.work().later.retain(|(k, _)| *k != key);
    let shard = host.shard();
    let Some(p) = shard.partitions.get_mut(&key) else { return };
    let view = p.core.view().cloned();
    p.health.suspend(until, view);
    shard.suspended.insert(key);
    shard.proposals.remove(&key);
    shard.stop_shipping(key);
    host.changed(key);
}

/// Resumes replicas whose suspension has lasted long enough.
pub fn resume_due<H: Host>(host: &mut H) {
    let now = host.now();
    let shard = host.shard();
    let partitions = &shard.partitions;
    shard.suspended.retain(|key| partitions.get(key).is_some_and(|p| p.health.is_suspended()));
    let due = shard.suspended.iter().filter(|key| partitions[*key].health.may_resume(now));
    for key in due.copied().collect::<Vec<_>>() {
        resume(host, key);
    }
}

/// Rebuilds the core of a suspended replica, and tells it what the meta group has decided meanwhile. Closes the streams
/// on which it had joined.
pub fn resume<H: Host>(host: &mut H, key: PartitionKey) {
    let shard = host.shard();
    if !shard.is_suspended(key) {
        return;
    }
    let written = shard.unsynced.iter().rev().find(|u| u.key == key).map_or(Write(0), |u| u.write);
    if !host.restart(key, written) {
        return;
    }
    let Some(p) = host.shard().partitions.get_mut(&key) else { return };
    let (view, greeted) = (p.health.resume(), p.take_greeted());
    // On these streams a grant covers this partition although the new core has not joined there. They are closed and
    // forgotten at once, so that a late frame is not answered (R11). Other streams stay: their leaders have only other
    // partitions joined there, and a leader of this one repeats its message.
    for conn in greeted {
        if let Some(incoming) = host.shard().incoming.remove(&conn) {
            host.close(conn, incoming);
        }
    }
    host.changed(key);
    if let Some(view) = view {
        decide(host, view);
    }
}

/// Tells a replica what the meta group decided. Returns whether it becomes leader by that.
pub fn decide<H: Host>(host: &mut H, view: View) -> bool {
    let key = view.key;
    let (led, before) = leads(host, key);
    step(host, key, Input::View(view), &[]);
    if let Some(p) = host.shard().partitions.get_mut(&key) {
        p.count_uncleans();
    }
    let (leads, followers) = leads(host, key);
    if !leads {
        return false;
    }
    let until = host.lease_until();
    step(host, key, Input::MetaLease(until), &[]);
    // Followers that were connected before this replica needed them.
    let new = |tablet| followers.contains(tablet) && !(led && before.contains(tablet));
    let conns = host.shard().outgoing.iter().filter(|(_, o)| new(&o.peer));
    let conns: Vec<_> = conns.map(|(conn, o)| (*conn, o.peer, o.incarnation)).collect();
    for (conn, peer, incarnation) in conns {
        step(host, key, Input::Connected { conn, peer, incarnation }, &[]);
    }
    !led
}

/// Whether a replica leads, and which tablets have one of its partition.
fn leads<H: Host>(host: &mut H, key: PartitionKey) -> (bool, Vec<TabletId>) {
    let Some(p) = host.shard().partitions.get(&key) else { return (false, Vec::new()) };
    (p.core.leads(), p.core.view().map_or(Vec::new(), |view| view.replicas.clone()))
}
