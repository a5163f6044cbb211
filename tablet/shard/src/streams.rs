//! Handles the events of replication streams: opening, closing and incoming messages.

use stela_replica::message::{Conn, Input, ToFollower, ToLeader};
use stela_types::clock::Millis;
use stela_types::ids::{PartitionKey, TabletId};

use super::core::Core as _;
use super::host::{Host, Received};
use super::missed_leads::MissedLead;
use super::replica::Replica;
use super::shard::Outgoing;
use super::step::{step, step_all};
use super::wire::LeaderMessage;

/// Returns whether `peer` hosts a replica of the same partition.
fn has_replica_on<R: Replica>(replica: &R, peer: TabletId) -> bool {
    replica.core.view().is_some_and(|view| view.replicas.contains(&peer))
}

/// Registers a new stream to a follower, and notifies each local leader that has a replica there.
pub fn connected<H: Host>(
    host: &mut H,
    conn: Conn,
    stream: Outgoing<<H::Replica as Replica>::ToFollower>,
) {
    let Outgoing { peer, incarnation, .. } = stream;
    host.shard().outgoing.insert(conn, stream);
    host.shard().lags.on_connected(peer, incarnation);

    step_all(
        host,
        |replica| replica.core.leads() && has_replica_on(replica, peer),
        || Input::Connected { conn, peer, incarnation },
    );
}

/// Removes and returns a closed stream to a follower, and notifies the replicas.
pub fn disconnected<H: Host>(
    host: &mut H,
    conn: Conn,
) -> Option<Outgoing<<H::Replica as Replica>::ToFollower>> {
    let timing = host.timing();
    let shard = host.shard();
    let outgoing = shard.outgoing.remove(&conn)?;
    let peer = outgoing.peer;

    shard.permits.remove_connection(conn);
    shard.lags.on_disconnected(peer, &timing);

    step_all(host, |replica| has_replica_on(replica, peer), || Input::Disconnected(conn));
    Some(outgoing)
}

/// Removes a closed stream from a leader, and notifies the replicas.
pub fn leader_disconnected<H: Host>(host: &mut H, conn: Conn, peer: TabletId) {
    let shard = host.shard();
    let incoming = shard.incoming.remove(&conn);
    for replica in shard.partitions.values_mut() {
        replica.disconnected(conn);
    }
    if let Some(incoming) = incoming {
        host.close(conn, incoming);
    }

    step_all(host, |replica| has_replica_on(replica, peer), || Input::Disconnected(conn));
}

/// Handles a leader's messages, each with the entries that arrived with it.
pub fn handle_leader_messages<H: Host>(
    host: &mut H,
    conn: Conn,
    messages: impl IntoIterator<Item = (LeaderMessage, impl AsRef<[Received<H>]>)>,
) {
    for (LeaderMessage { key, created_index, message }, entries) in messages {
        let shard = host.shard();
        // One of the replicas may have closed the stream.
        let Some(incoming) = shard.incoming.get(&conn) else { return };
        let peer = incoming.peer;
        let incarnation = incoming.incarnation;

        if let ToFollower::Lead { epoch } = message {
            if shard.partitions.contains_key(&key) && !shard.is_suspended(key) {
                shard.missed_leads.remove(key);
            } else {
                shard.missed_leads.insert(MissedLead { key, created_index, conn, epoch });
            }
        }

        let local_created_index = shard.partitions.get(&key).map(Replica::created_index);
        if created_index.is_some() && local_created_index != created_index {
            // The message is for another table with the same ID (H26). The leader resends it, and it is accepted once
            // the nameserver has sent the definition.
            continue;
        }

        if let Some(replica) = shard.partitions.get_mut(&key) {
            replica.record_received(conn, &message);
        }
        step(host, key, Input::FromLeader { conn, peer, incarnation, message }, entries.as_ref());
    }
}

/// Handles a follower's messages. `granted` is the request timestamp of the permit that it grants, or 0 if there is
/// none.
pub fn handle_follower_messages<H: Host>(
    host: &mut H,
    conn: Conn,
    messages: impl IntoIterator<Item = (PartitionKey, ToLeader)>,
    granted: u64,
) {
    let now = host.now();
    let timing = host.timing();
    let Some(peer) = host.shard().outgoing.get(&conn).map(|outgoing| outgoing.peer) else { return };

    for (key, message) in messages {
        step(host, key, Input::FromFollower { conn, message }, &[]);
    }

    // The permit is recorded last, so that it never covers a replica that has sent `Left` in this frame (R11).
    if granted != 0 {
        let requested_at = Millis(granted);
        let shard = host.shard();
        shard.permits.granted(conn, requested_at);
        shard.lags.record_round_trip(peer, now.since(requested_at), &timing);
        shard.lags.on_granted(peer, now);
    }
}
