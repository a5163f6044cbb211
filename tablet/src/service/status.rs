//! `gettablestatus` and `getfollower`.

use stela_proto::tablet as pb;
use stela_types::code::Code;
use stela_types::ids::PartitionKey;
use stela_types::schema::Index;
use stela_types::wire;

use crate::node::Node;
use crate::node::transfer::TransferProgress;
use crate::replica::LocalReplica;

/// Returns the status of the local replicas that match the request. Hidden tables are included only if the request
/// names their ID.
pub(super) fn tables(node: &Node, request: &pb::GetTableStatusRequest) -> pb::GetTableStatusReply {
    let is_requested = |key: &PartitionKey| {
        request.tid.is_none_or(|tid| tid == key.tid.0)
            && request.pid.is_none_or(|pid| pid == key.pid.0)
    };

    let mut rows = Vec::new();
    for shard in node.shards() {
        for (key, replica) in shard.partitions.iter() {
            if is_requested(key) && (request.tid.is_some() || replica.is_table_visible()) {
                rows.push(row(node, *key, replica));
            }
        }
    }

    rows.sort_unstable_by_key(|row| (row.tid, row.pid));
    pb::GetTableStatusReply { status: wire::ok(), rows }
}

fn row(node: &Node, key: PartitionKey, replica: &LocalReplica) -> pb::TableStatusRow {
    let rebuild = node.transfers.progress(key);
    let ttl = |(_, index): (usize, &Index)| index.ttl.to_string();

    pb::TableStatusRow {
        tid: key.tid.0,
        pid: key.pid.0,
        offset: replica.last().0,
        leading: replica.core.leads(),
        state: state(replica, rebuild.is_some() || is_initial_sync_pending(node, replica)).into(),
        enable_expire: replica.store.expires(),
        memory: replica.store.memory(),
        key_cnt: replica.store.keys(),
        mapped: replica.store.disk(),
        commit: replica.applied.0,
        epoch: replica.core.epoch().0,
        record_cnt: replica.store.records(),
        serving: replica.core.serving(),
        loaded: load_percent(replica, rebuild.as_ref()),
        rebuilding: rebuild.is_some(),
        rebuilt_bytes: rebuild.as_ref().map_or(0, |progress| progress.done),
        rebuild_bytes: rebuild.map_or(0, |progress| progress.total),
        ttl: replica.store.table().live_indexes().next().map(ttl).unwrap_or_default(),
    }
}

/// Returns whether the replica's initial data is on its way. That requires a running leader: an operator who manually
/// loads an empty replica must not wait for data that will never come.
fn is_initial_sync_pending(node: &Node, replica: &LocalReplica) -> bool {
    let is_led = replica.core.view().is_some_and(|view| {
        let leader =
            node.cluster.addresses.read().get(&view.leader).map(|address| address.incarnation);
        leader == Some(view.leader_incarnation)
    });
    is_led && replica.awaits_initial_sync(node.tablet())
}

/// Returns the progress of loading or rebuilding in percent, or 0 if neither is running or the progress is unknown.
fn load_percent(replica: &LocalReplica, rebuild: Option<&TransferProgress>) -> u64 {
    match (rebuild, replica.loading()) {
        (Some(rebuild), _) => (rebuild.done * 100).checked_div(rebuild.total).unwrap_or(0),
        (None, Some(loading)) => loading.percent(),
        (None, None) => 0,
    }
}

/// Returns the OpenMLDB state name of a replica. If several apply, the most important one wins.
fn state(replica: &LocalReplica, rebuilding: bool) -> &'static str {
    if rebuilding {
        "kTableLoading"
    } else if replica.health.quarantine().is_some() {
        "kTableUndefined"
    } else if replica.health.is_suspended() {
        "kTableLoading"
    } else if replica.snapshots.is_running() {
        "kMakingSnapshot"
    } else if replica.snapshots.paused {
        "kSnapshotPaused"
    } else {
        "kTableNormal"
    }
}

/// Lists the followers of a partition that this tablet leads, with their acknowledged offsets.
pub(super) fn followers(node: &Node, request: &pb::GetFollowerRequest) -> pb::GetFollowerReply {
    let key = PartitionKey::new(request.tid, request.pid);
    let shard = node.shard(key);
    let refuse = |code: Code| pb::GetFollowerReply {
        status: wire::refused(&code.into()),
        ..Default::default()
    };

    let Some(replica) = shard.partitions.get(&key) else {
        return refuse(Code::TableNotFound);
    };
    if !replica.core.leads() {
        return refuse(Code::TableIsFollower);
    }

    let mut followers: Vec<_> = replica
        .core
        .followers()
        .filter_map(|follower| {
            let endpoint = node.cluster.addresses.read().get(&follower.tablet)?.endpoint.clone();
            Some(pb::FollowerRow { endpoint, offset: follower.acked.0 })
        })
        .collect();
    if followers.is_empty() {
        return refuse(Code::HasNoFollower);
    }

    followers.sort_by(|a, b| a.endpoint.cmp(&b.endpoint));
    pb::GetFollowerReply { status: wire::ok(), leader_offset: replica.last().0, followers }
}
