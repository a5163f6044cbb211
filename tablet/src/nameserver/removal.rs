//! Deletes replicas that the meta group has removed from their partitions.
//!
//! A removed replica may hold acknowledged rows that exist nowhere else, if it was the leader before an unclean
//! election (R16). It is therefore suspended when the order arrives, and kept until the current leader reports which
//! entries it has. Entries that the leader lacks are saved in `lost+found`. Only then is the replica deleted and the
//! deletion confirmed (R44).
//!
//! Nothing is deleted while no leader is serving, because this may be the only intact replica.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use stela_client::secure;
use stela_common::clock::Millis;
use stela_proto::replication as pb;
use stela_proto::replication::replication_client::ReplicationClient;
use stela_shard::restart::suspend;
use stela_shard::wire::{history, starts};
use stela_types::ids::{Offset, PartitionKey};
use tonic::transport::Endpoint;
use tonic::{Code, Status};

use crate::background::Maintenance;
use crate::background::lost_found::PeerLog;
use crate::node::{DeletionProof, Node, RemovalOrder, discard_replica};

const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);
/// The timeout for the leader's reply.
const COMPARE_TIMEOUT: Duration = Duration::from_secs(2);
/// The delay before a blocked deletion is retried.
const RETRY_DELAY: Duration = Duration::from_millis(500);
const MAX_CONCURRENT_REMOVALS: usize = 8;
/// How often the reason for a blocked deletion is logged.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// The reason why a removed replica cannot be deleted yet.
#[derive(Debug, thiserror::Error)]
enum RemovalError {
    #[error("no tablet is known that leads the partition")]
    NoLeader,
    #[error("{endpoint} does not know yet that it leads")]
    StaleLeader { endpoint: String },
    #[error("the leader's answer is invalid")]
    InvalidReply,
    #[error("it has the rows of a new partition whose replica has not been created yet")]
    UnseededChild,
    #[error("{endpoint}: {}", status.message())]
    Rpc { endpoint: String, status: Status },
    #[error(transparent)]
    Save(#[from] std::io::Error),
    #[error(transparent)]
    Task(#[from] tokio::task::JoinError),
}

/// Handles an order to delete a replica. The order always refers to the local replica, because the partition gets no
/// new one here before the deletion is confirmed, and the fences reject stale orders. The order is resent when the
/// leader changes.
pub fn handle_removal_order(node: &Node, removal: RemovalOrder) {
    let key = removal.key;

    // The order is ignored if it is for another table with this ID, or if the replica is already being deleted.
    {
        let mut control = node.control();
        let hosted = control.tables.get(&key.tid);
        let is_other_table =
            hosted.is_some_and(|hosted| hosted.table.created_index != removal.created);
        if is_other_table
            || control.dropping.contains(&key.tid)
            || control.removing.contains_key(&key)
        {
            return;
        }
        control.removed.remove(&key);
    }

    // A replica without entries is deleted immediately. Any other is suspended until `run` has saved its data.
    let is_deferred = node.with_shard(key, |context| {
        match context.shard.last(key) {
            None if !node.splits.awaits_seed(key) => return false,
            None | Some(Offset(0)) => {
                discard_replica(context, key, DeletionProof::PreservedUpTo(Offset(0)));
                return false;
            }
            Some(_) => {}
        }
        if context.shard.leaving.insert(key, removal).is_none() {
            suspend(context, key, Duration::MAX);
        }
        true
    });

    if is_deferred {
        node.signals.leaving.notify_one();
    } else {
        node.control().removing.insert(key, removal.index);
    }
}

/// Carries out pending replica deletions until the node stops.
pub async fn run(maintenance: Arc<Maintenance>) {
    let node = &maintenance.node;
    let mut last_warned: BTreeMap<PartitionKey, Millis> = BTreeMap::new();
    loop {
        let leaving: Vec<RemovalOrder> = node
            .shards()
            .flat_map(|shard| shard.leaving.values().copied().collect::<Vec<_>>())
            .collect();
        last_warned.retain(|key, _| leaving.iter().any(|removal| removal.key == *key));
        let is_idle = leaving.is_empty();

        let attempts = futures::stream::iter(leaving)
            .map(|removal| {
                let maintenance = maintenance.clone();
                async move { (removal.key, save_and_delete(&maintenance, removal).await) }
            })
            .buffer_unordered(MAX_CONCURRENT_REMOVALS)
            .collect::<Vec<_>>();
        let outcomes = tokio::select! {
            () = node.stop.cancelled() => return,
            outcomes = attempts => outcomes,
        };

        for (key, outcome) in outcomes {
            let Err(reason) = outcome else { continue };
            let now = Millis::now();
            if last_warned
                .get(&key)
                .is_none_or(|warned_at| now.since(*warned_at) > WARNING_INTERVAL)
            {
                last_warned.insert(key, now);
                tracing::warn!(%key, why = reason.to_string(), "cannot delete a removed replica yet; will retry");
            }
        }

        tokio::select! {
            () = node.stop.cancelled() => return,
            () = node.signals.leaving.notified() => {}
            () = tokio::time::sleep(RETRY_DELAY), if !is_idle => {}
        }
    }
}

/// Asks the leader which entries it has, saves the rest, and deletes the replica.
async fn save_and_delete(
    maintenance: &Arc<Maintenance>,
    removal: RemovalOrder,
) -> Result<(), RemovalError> {
    let node = &maintenance.node;

    let key = removal.key;
    if node.keeps_rows_for_child(key) {
        return Err(RemovalError::UnseededChild);
    }
    let leader_log = fetch_leader_log(node, removal).await?;

    // The thread owns the lock, because it continues if this task is cancelled.
    let lock = maintenance.snapshot_lock.clone().lock_owned().await;
    let maintenance = maintenance.clone();
    let save = move || (maintenance.save_divergent_data(key, &leader_log), lock);
    let (outcome, _snapshot_lock) = tokio::task::spawn_blocking(save).await?;
    let last_saved = outcome?;

    let is_deleted = node.with_shard(key, |context| {
        let shard = &context.shard;
        // The replica may have been added back, or the order may name a different leader by now.
        let may_delete =
            shard.leaving.get(&key) == Some(&removal) && shard.last(key) == Some(last_saved);
        if may_delete {
            discard_replica(context, key, DeletionProof::PreservedUpTo(last_saved));
        }
        may_delete
    });

    if is_deleted {
        node.control().removing.insert(key, removal.index);
    }
    Ok(())
}

/// Fetches a summary of the leader's log, whose entries need not be saved.
async fn fetch_leader_log(node: &Node, removal: RemovalOrder) -> Result<PeerLog, RemovalError> {
    let key = removal.key;
    let (last, has_joined) = {
        let shard = node.shard(key);
        let Some(replica) = shard.partitions.get(&key) else {
            // The table of an orphan is unknown, so the leader cannot be asked.
            return Ok(PeerLog::default());
        };
        let is_leaders_epoch = removal.leader.is_some() && replica.core.epoch() == removal.epoch;
        (replica.last(), replica.core.has_joined() && is_leaders_epoch)
    };

    // If the order names no leader, every other tablet is asked.
    let candidates: Vec<String> = {
        let addresses = node.cluster.addresses.read();
        let others = addresses.iter().filter(|(id, _)| **id != node.tablet());
        let may_lead = |id| removal.leader.is_none_or(|leader| leader == id);
        others
            .filter(|(id, _)| may_lead(**id))
            .map(|(_, address)| address.endpoint.clone())
            .collect()
    };

    let mut reason = RemovalError::NoLeader;
    let mut leader_is_old_version = false;
    for endpoint in candidates {
        match request_comparison(node, &endpoint, removal, last).await {
            Ok(reply) if reply.epoch < removal.epoch.0 => {
                reason = RemovalError::StaleLeader { endpoint };
            }
            Ok(reply) => {
                let epochs = history(&reply.history).ok_or(RemovalError::InvalidReply)?;
                return Ok(PeerLog { epochs, last: Offset(reply.last), ..PeerLog::default() });
            }
            Err(status) => {
                leader_is_old_version |= status.code() == Code::Unimplemented;
                reason = RemovalError::Rpc { endpoint, status };
            }
        }
    }

    if !leader_is_old_version {
        return Err(reason);
    }
    // A leader of an earlier version does not support the comparison, but it has the entire log of any follower that
    // joined it.
    let common = if has_joined { last } else { Offset(0) };
    Ok(PeerLog { common, ..PeerLog::default() })
}

/// Sends a `Compare` request for a log that ends at `last`.
async fn request_comparison(
    node: &Node,
    endpoint: &str,
    removal: RemovalOrder,
    last: Offset,
) -> Result<pb::CompareReply, Status> {
    let unavailable = |e: tonic::transport::Error| Status::unavailable(e.to_string());
    let address = Endpoint::from_shared(format!("http://{endpoint}")).map_err(unavailable)?;
    let channel =
        secure::connect(&address.connect_timeout(CONNECT_TIMEOUT)).await.map_err(unavailable)?;

    let mut request = tonic::Request::new(pb::CompareRequest {
        cluster: node.config.cluster.clone(),
        tid: removal.key.tid.0,
        pid: removal.key.pid.0,
        created_index: removal.created,
        last: last.0,
    });
    request.set_timeout(secure::extend_timeout(endpoint, COMPARE_TIMEOUT));

    let mut client = ReplicationClient::new(channel.for_cluster(&node.config.guard.cluster_id()));
    Ok(client.compare(request).await?.into_inner())
}

/// Handles a `Compare` request by reporting which entries this leader has.
///
/// # Errors
/// Fails if this tablet is not the serving leader, or if the entries in question are not committed yet.
pub fn compare(node: &Node, request: &pb::CompareRequest) -> Result<pb::CompareReply, Status> {
    let refuse = |reason: String| Err(Status::failed_precondition(reason));
    if request.cluster != node.config.cluster {
        return refuse(format!("this is cluster {}", node.config.cluster));
    }

    let key = PartitionKey::new(request.tid, request.pid);
    let shard = node.shard(key);
    let replica = shard.partitions.get(&key);
    let Some(replica) =
        replica.filter(|replica| replica.store.table().created_index == request.created_index)
    else {
        return refuse(format!("partition {key} is not here"));
    };
    if !replica.health.is_intact() {
        return refuse(format!("the leader's replica of partition {key} is corrupt"));
    }
    if !replica.core.serving() || replica.health.is_suspended() {
        return refuse(format!("it does not serve as the leader of partition {key}"));
    }

    // The caller deletes the entries that this reply covers, so only committed ones count.
    let commit = replica.core.commit();
    if commit < replica.last().min(Offset(request.last)) {
        return Err(Status::unavailable(format!(
            "the last writes of partition {key} are not committed yet"
        )));
    }

    let history = starts(&replica.entries.epochs);
    Ok(pb::CompareReply { epoch: replica.core.epoch().0, history, last: commit.0 })
}
