//! Suspends replicas, and rebuilds their cores from the log while the tablet keeps running.

use std::time::Duration;

use stela_replica::message::{Input, ToFollower, Write};
use stela_types::ids::{PartitionKey, TabletId};
use stela_types::wire::View;

use super::outputs::fail_all_waiters;
use super::step;
use crate::core::Core as _;
use crate::host::{Host, WriteFailure};
use crate::replica::Replica;

/// Suspends a replica after a write that its core depends on has failed. The delay gives a full disk time to recover.
pub fn suspend_after_write_failure<H: Host>(host: &mut H, key: PartitionKey) {
    let pause = host
        .shard()
        .partitions
        .get_mut(&key)
        .map_or(Duration::ZERO, |replica| replica.health.next_pause());
    suspend(host, key, pause);
}

/// Quarantines a corrupt replica. Its core is rebuilt in a state in which it neither serves reads nor leads (R30).
pub fn quarantine<H: Host>(host: &mut H, key: PartitionKey, reason: String) {
    host.on_corruption(key, &reason);
    let Some(replica) = host.shard().partitions.get_mut(&key) else { return };
    replica.health.mark_corrupt(reason);
    suspend(host, key, Duration::ZERO);
}

/// Suspends a replica for `length`, after which its core is rebuilt. Its deferred outputs are discarded.
pub fn suspend<H: Host>(host: &mut H, key: PartitionKey, length: Duration) {
    let until = host.now().plus(length);
    fail_all_waiters(host, key, WriteFailure::NotLeading);
    host.work().deferred.retain(|(output_key, _)| *output_key != key);

    let shard = host.shard();
    let Some(replica) = shard.partitions.get_mut(&key) else { return };
    let view = replica.core.view().cloned();
    replica.health.suspend(until, view);

    // The stopped core must neither propose nor ship.
    shard.suspended.insert(key);
    shard.proposals.remove(&key);
    shard.stop_shipping(key);
    host.changed(key);
}

/// Resumes the replicas whose suspension has expired.
pub fn resume_expired<H: Host>(host: &mut H) {
    let now = host.now();
    let shard = host.shard();
    let partitions = &shard.partitions;
    shard
        .suspended
        .retain(|key| partitions.get(key).is_some_and(|replica| replica.health.is_suspended()));

    let expired = shard.suspended.iter().filter(|key| partitions[*key].health.may_resume(now));
    for key in expired.copied().collect::<Vec<_>>() {
        resume(host, key);
    }
}

/// Rebuilds the core of a suspended replica and passes it the latest view. Closes the streams on which the old core had
/// joined.
pub fn resume<H: Host>(host: &mut H, key: PartitionKey) {
    let shard = host.shard();
    if !shard.is_suspended(key) {
        return;
    }

    // The new core must not count the old core's unsynced writes as durable.
    let written = shard
        .unsynced
        .iter()
        .rev()
        .find(|unsynced| unsynced.key == key)
        .map_or(Write(0), |unsynced| unsynced.write);
    if !host.restart(key, written) {
        return;
    }

    let Some(replica) = host.shard().partitions.get_mut(&key) else { return };
    let view = replica.health.resume();
    let greeted = replica.take_greeted();

    // On these streams, a permit would cover this partition although the new core has not joined there. Close and
    // forget them immediately, so that a late frame gets no reply (R11). Other streams stay open: only other partitions
    // have joined on them, and this partition's leader will resend `Lead`.
    for conn in greeted {
        if let Some(incoming) = host.shard().incoming.remove(&conn) {
            host.close(conn, incoming);
        }
    }

    host.changed(key);
    if let Some(view) = view {
        apply_view(host, view);
    }
}

/// Passes a view from the meta group to its replica. Returns whether the replica has become the leader.
pub fn apply_view<H: Host>(host: &mut H, view: View) -> bool {
    let key = view.key;
    let is_child = view.split_point(key.pid).is_some();
    let (was_leader, former_replicas) = leadership(host, key);
    step(host, key, Input::View(view), &[]);
    if let Some(replica) = host.shard().partitions.get_mut(&key) {
        replica.count_uncleans();
        // The nameserver may be waiting for this proof, which names the view (R48).
        if replica.core.eligible_version().is_some() {
            host.changed(key);
        }
    }

    let (is_leader, replicas) = leadership(host, key);
    if !is_leader {
        if is_child {
            deliver_missed_lead(host, key);
        }
        return false;
    }
    let until = host.lease_until();
    step(host, key, Input::MetaLease(until), &[]);

    // Announce the connections that were opened before this replica needed them.
    let mut announcements = Vec::new();
    for (&conn, outgoing) in &host.shard().outgoing {
        let peer = outgoing.peer;
        let was_follower = was_leader && former_replicas.contains(&peer);
        if replicas.contains(&peer) && !was_follower {
            announcements.push(Input::Connected { conn, peer, incarnation: outgoing.incarnation });
        }
    }
    for input in announcements {
        step(host, key, input, &[]);
    }

    !was_leader
}

/// Passes a replica the `Lead` message that arrived before it was running, if its stream is still open.
fn deliver_missed_lead<H: Host>(host: &mut H, key: PartitionKey) {
    let shard = host.shard();
    if shard.is_suspended(key) {
        return;
    }

    let Some(created_index) = shard.partitions.get(&key).map(Replica::created_index) else {
        return;
    };
    let Some(lead) = shard.missed_leads.remove(key) else { return };
    let Some(incoming) = shard.incoming.get(&lead.conn) else { return };
    if lead.created_index.is_some_and(|index| index != created_index) {
        return;
    }

    let input = Input::FromLeader {
        conn: lead.conn,
        peer: incoming.peer,
        incarnation: incoming.incarnation,
        message: ToFollower::Lead { epoch: lead.epoch },
    };
    step(host, key, input, &[]);
}

/// Returns whether the replica is the leader, and the tablets that host its partition.
fn leadership<H: Host>(host: &mut H, key: PartitionKey) -> (bool, Vec<TabletId>) {
    let Some(replica) = host.shard().partitions.get(&key) else { return (false, Vec::new()) };
    (replica.core.leads(), replica.core.view().map_or(Vec::new(), |view| view.replicas.clone()))
}
