//! Operators' commands for one replica: its table, `loadtable`, `drop`, and `setexpire`.
//!
//! **Invariants**
//! * Opening a copy gives it no role and creates none (R22). Copies that the catalog knows are open from the start on,
//!   so the command only reports whether one is.
//! * Nothing is removed here: a copy on this disk may be the last one, and only the catalog knows of others.

use stela_proto::tablet as pb;
use stela_types::code::{Code, Refusal};
use stela_types::ids::PartitionKey;
use stela_types::wire;

use crate::node::{Node, Shard};
use crate::replica::LocalReplica;

/// The reply to most commands.
pub(super) fn reply(outcome: Result<(), Refusal>) -> pb::ReplicaReply {
    let status = match outcome {
        Ok(()) => wire::ok(),
        Err(refusal) => wire::refused(&refusal),
    };
    pb::ReplicaReply { status }
}

/// A replica that is here.
pub(super) fn find(shard: &mut Shard, key: PartitionKey) -> Result<&mut LocalReplica, Refusal> {
    shard.partitions.get_mut(&key).ok_or_else(|| Code::TableNotFound.into())
}

/// The table as a replica here knows it.
pub(super) fn schema(node: &Node, request: pb::TableSchemaRequest) -> pb::TableSchemaReply {
    let key = PartitionKey::new(request.tid, request.pid);
    match find(&mut node.shard(key), key) {
        Ok(p) => {
            let table = Some((&**p.store.table()).into());
            pb::TableSchemaReply { status: wire::ok(), table }
        }
        Err(refusal) => pb::TableSchemaReply { status: wire::refused(&refusal), table: None },
    }
}

/// `loadtable`: operators may run it after a restart, any number of times.
pub(super) fn load(node: &Node, request: &pb::LoadTableRequest) -> pb::ReplicaReply {
    let key = PartitionKey::new(request.tid, request.pid);
    let shard = node.shard(key);
    reply(match shard.partitions.get(&key) {
        Some(p) if p.store.table().name != request.name => {
            let text = format!(
                "table name does not match: {} is table {}",
                request.tid,
                p.store.table().name
            );
            Err(Refusal::new(Code::InvalidParameter, text))
        }
        Some(p) => match p.health.quarantine() {
            Some(why) => {
                let text = format!("{}: {why}", Code::Quarantined.text());
                Err(Refusal::new(Code::Quarantined, text))
            }
            None => Ok(()),
        },
        None if shard.orphans.contains_key(&key) => Err(Refusal::new(
            Code::TableNotFound,
            "a copy of it is here, but the catalog does not know the table: it is kept, and not loaded",
        )),
        None => Err(Code::NoCopy.into()),
    })
}

/// `drop`: succeeds only if there is no copy here.
pub(super) fn drop(node: &Node, request: pb::ReplicaRequest) -> pb::ReplicaReply {
    let key = PartitionKey::new(request.tid, request.pid);
    let shard = node.shard(key);
    let kept = || format!("it is kept in {}", node.config.dir.display());
    reply(match shard.partitions.get(&key) {
        Some(p) if p.snapshots.is_running() => Err(Code::MakingSnapshot.into()),
        Some(p) if p.core.view().is_none_or(|v| v.replicas.contains(&node.tablet())) => {
            Err(Refusal::new(
                Code::InvalidParameter,
                "the catalog has this replica: use delreplica, or drop the table",
            ))
        }
        Some(_) => Err(Refusal::new(
            Code::InvalidParameter,
            format!("the catalog does not have this replica any more: {}", kept()),
        )),
        None if shard.orphans.contains_key(&key) => Err(Refusal::new(
            Code::InvalidParameter,
            format!("a copy of it is here, and the catalog does not know the table: {}", kept()),
        )),
        None => Ok(()),
    })
}

/// `setexpire`: whether rows expire, until the process ends. If off, expired rows are visible, stay in the indexes, and
/// go into snapshots.
pub(super) fn set_expire(node: &Node, request: pb::SetExpireRequest) -> pb::ReplicaReply {
    let key = PartitionKey::new(request.tid, request.pid);
    reply(find(&mut node.shard(key), key).map(|p| p.store.set_expires(request.on)))
}
