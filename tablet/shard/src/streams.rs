//! What follows when a stream to another tablet opens, ends, or brings a message.

use stela_replica::message::{Conn, Input, ToLeader};
use stela_types::clock::Millis;
use stela_types::ids::{PartitionKey, TabletId};

use super::core::Core as _;
use super::host::{Host, Received};
use super::replica::Replica;
use super::shard::Outgoing;
use super::step::{step, step_all};
use super::wire::Heard;

/// Whether the partition of a replica has another one on that tablet.
fn has_replica_on<R: Replica>(p: &R, peer: TabletId) -> bool {
    p.core.view().is_some_and(|v| v.replicas.contains(&peer))
}

/// A stream to a follower is open: tells every replica that is led here, and has one there.
pub fn connected<H: Host>(
    host: &mut H,
    conn: Conn,
    stream: Outgoing<<H::Replica as Replica>::ToFollower>,
) {
    let (peer, incarnation) = (stream.peer, stream.incarnation);
    host.shard().outgoing.insert(conn, stream);
    step_all(
        host,
        |p| p.core.leads() && has_replica_on(p, peer),
        || Input::Connected { conn, peer, incarnation },
    );
}

/// A stream to a follower has ended. Returns it.
pub fn disconnected<H: Host>(
    host: &mut H,
    conn: Conn,
) -> Option<Outgoing<<H::Replica as Replica>::ToFollower>> {
    let shard = host.shard();
    let outgoing = shard.outgoing.remove(&conn)?;
    let peer = outgoing.peer;
    shard.permits.dropped(conn);
    shard.paces.dropped(peer);
    step_all(host, |p| has_replica_on(p, peer), || Input::Disconnected(conn));
    Some(outgoing)
}

/// A stream from a leader has ended.
pub fn left_by_leader<H: Host>(host: &mut H, conn: Conn, peer: TabletId) {
    let shard = host.shard();
    let incoming = shard.incoming.remove(&conn);
    shard.partitions.values_mut().for_each(|p| p.disconnected(conn));
    if let Some(incoming) = incoming {
        host.close(conn, incoming);
    }
    step_all(host, |p| has_replica_on(p, peer), || Input::Disconnected(conn));
}

/// Handles what a leader says, each message with the entries that came with it.
pub fn hear_leader<H: Host>(
    host: &mut H,
    conn: Conn,
    heard: impl IntoIterator<Item = (Heard, Vec<Received<H>>)>,
) {
    for (Heard { key, created_index, message }, entries) in heard {
        let shard = host.shard();
        // It may have been closed for one of its replicas.
        let Some(incoming) = shard.incoming.get(&conn) else { return };
        let (peer, incarnation) = (incoming.peer, incoming.incarnation);
        let held = shard.partitions.get(&key).map(Replica::created_index);
        if created_index.is_some() && held != created_index {
            // The table ids match, but not the tables (H26). When the nameserver has sent the definition, the leader
            // repeats its message.
            continue;
        }
        step(host, key, Input::FromLeader { conn, peer, incarnation, message }, &entries);
    }
}

/// Handles what a follower says. `granted` is the time at which a permit was asked for that it gives; 0: it gives none.
pub fn hear_follower<H: Host>(
    host: &mut H,
    conn: Conn,
    said: impl IntoIterator<Item = (PartitionKey, ToLeader)>,
    granted: u64,
) {
    let (now, timing) = (host.now(), host.timing());
    let Some(peer) = host.shard().outgoing.get(&conn).map(|o| o.peer) else { return };
    for (key, message) in said {
        if let ToLeader::Ack { offset, .. } = message {
            host.shard().paces.acked(peer, (key, offset), now, &timing);
        }
        step(host, key, Input::FromFollower { conn, message }, &[]);
    }
    if granted != 0 {
        let asked = Millis(granted);
        let shard = host.shard();
        shard.paces.answered(peer, now.since(asked));
        shard.permits.granted(conn, asked);
    }
}
