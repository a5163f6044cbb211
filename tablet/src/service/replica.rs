//! Operator commands for one replica: the schema query, `loadtable`, `drop` and `setexpire`.
//!
//! **Invariants**
//! * `loadtable` neither creates a replica nor assigns a role (R22). Replicas known to the catalog are opened at
//!   startup, so the command only reports whether this one is open.
//! * These commands delete nothing. The local replica may be the last one, and only the catalog knows about others.

use stela_proto::tablet as pb;
use stela_types::code::{Code, Refusal};
use stela_types::ids::PartitionKey;
use stela_types::wire;

use crate::node::{Node, Shard};
use crate::replica::LocalReplica;
use crate::write::expiry_rules;

/// Builds the status-only reply that most commands return.
pub(super) fn reply(outcome: Result<(), Refusal>) -> pb::ReplicaReply {
    let status = match outcome {
        Ok(()) => wire::ok(),
        Err(refusal) => wire::refused(&refusal),
    };
    pb::ReplicaReply { status }
}

/// Returns the local replica, or `TableNotFound`.
pub(super) fn find(shard: &mut Shard, key: PartitionKey) -> Result<&mut LocalReplica, Refusal> {
    shard.partitions.get_mut(&key).ok_or_else(|| Code::TableNotFound.into())
}

/// Returns the table definition as the local replica knows it.
pub(super) fn schema(node: &Node, request: pb::TableSchemaRequest) -> pb::TableSchemaReply {
    let key = PartitionKey::new(request.tid, request.pid);
    match find(&mut node.shard(key), key) {
        Ok(replica) => {
            let table = Some((&**replica.store.table()).into());
            pb::TableSchemaReply { status: wire::ok(), table }
        }
        Err(refusal) => pb::TableSchemaReply { status: wire::refused(&refusal), table: None },
    }
}

/// Handles `loadtable`, which is idempotent, so that operators can run it after any restart.
pub(super) fn load(node: &Node, request: &pb::LoadTableRequest) -> pb::ReplicaReply {
    let key = PartitionKey::new(request.tid, request.pid);
    let shard = node.shard(key);

    reply(match shard.partitions.get(&key) {
        Some(replica) if replica.store.table().name != request.name => {
            let text = format!(
                "table name does not match: {} is table {}",
                request.tid,
                replica.store.table().name
            );
            Err(Refusal::new(Code::InvalidParameter, text))
        }
        Some(replica) => match replica.health.quarantine() {
            Some(reason) => {
                let text = format!("{}: {reason}", Code::Quarantined.text());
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

/// Handles `drop`, which succeeds only if the tablet has no such replica.
pub(super) fn drop(node: &Node, request: pb::ReplicaRequest) -> pb::ReplicaReply {
    let key = PartitionKey::new(request.tid, request.pid);
    let shard = node.shard(key);
    let location = || format!("it is kept in {}", node.config.dir.display());

    reply(match shard.partitions.get(&key) {
        Some(replica) if replica.snapshots.is_running() => Err(Code::MakingSnapshot.into()),
        Some(replica)
            if replica.core.view().is_none_or(|view| view.replicas.contains(&node.tablet())) =>
        {
            Err(Refusal::new(
                Code::InvalidParameter,
                "the catalog has this replica: use delreplica, or drop the table",
            ))
        }
        Some(_) => Err(Refusal::new(
            Code::InvalidParameter,
            format!("the catalog does not have this replica any more: {}", location()),
        )),
        None if shard.orphans.contains_key(&key) => Err(Refusal::new(
            Code::InvalidParameter,
            format!(
                "a copy of it is here, and the catalog does not know the table: {}",
                location()
            ),
        )),
        None => Ok(()),
    })
}

/// Logs which rows of these partitions have expired, and waits until that is committed or the caller gives up.
pub(super) async fn log_expiry(node: &Node, request: pb::LogExpiryRequest) -> Result<(), Refusal> {
    let mut ends = Vec::new();
    for pid in request.pids {
        let key = PartitionKey::new(request.tid, pid);
        ends.push((key, expiry_rules::log_hidden_rows(node, key)?));
        tokio::task::yield_now().await;
    }

    for (key, (epoch, last)) in ends {
        let progress_if_uncommitted = || {
            let mut shard = node.shard(key);
            let replica = find(&mut shard, key)?;
            if replica.core.epoch() != epoch || !replica.core.serving() {
                return Err(Refusal::from(Code::NotServing));
            }
            Ok((replica.core.commit() < last).then(|| replica.watched.clone().notified_owned()))
        };
        while let Some(progress) = progress_if_uncommitted()? {
            progress.await;
        }
    }
    Ok(())
}

/// Handles `setexpire`, which enables or disables expiry until the process exits. While it is disabled, expired rows
/// are visible, stay in the indexes, and go into snapshots.
pub(super) fn set_expire(node: &Node, request: pb::SetExpireRequest) -> pb::ReplicaReply {
    let key = PartitionKey::new(request.tid, request.pid);
    reply(find(&mut node.shard(key), key).map(|replica| replica.store.set_expires(request.on)))
}
