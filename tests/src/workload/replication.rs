//! Waits until every partition has a leader and all of its replicas are in sync.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use stela_client::Client;
use stela_proto::nameserver::{PartitionRow, ShowTableReply};

/// Waits until every replica is in the in-sync set and has the leader's commit offset. Returns how long that took.
///
/// Under load, the offsets are never all equal at the same time. The function therefore waits until every replica
/// reaches the commit offset that its leader had when all replicas were first seen in sync. If a replica leaves the
/// in-sync set before then, the wait starts over.
///
/// # Errors
/// Fails if the cluster is not fully replicated within `timeout`.
pub async fn await_fully_replicated(client: &Client, timeout: Duration) -> Result<Duration> {
    let started = Instant::now();
    let mut target: Option<CommitOffsets> = None;
    loop {
        let last_problem = match client.admin().show_table("", "", true).await {
            Ok(reply) => match commits_if_in_sync(&reply) {
                Ok(commits) => {
                    let target = target.get_or_insert(commits);
                    match find_lagging_replica(&reply, target) {
                        None => return Ok(started.elapsed()),
                        Some(problem) => problem,
                    }
                }
                Err(problem) => {
                    target = None;
                    problem
                }
            },
            Err(e) => e.to_string(),
        };

        if started.elapsed() > timeout {
            bail!("not fully replicated after {timeout:?}: {last_problem}");
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// The leaders' commit offsets, by table id and partition id.
type CommitOffsets = BTreeMap<(u32, u32), u64>;

fn partitions(reply: &ShowTableReply) -> impl Iterator<Item = ((u32, u32), &PartitionRow)> {
    reply.tables.iter().flat_map(|table| {
        let tid = table.table.as_ref().map_or(0, |table| table.tid);
        table.partitions.iter().map(move |partition| ((tid, partition.pid), partition))
    })
}

/// Returns the leaders' commit offsets if every partition has a serving leader and all of its replicas in sync.
/// Otherwise, describes the first problem.
fn commits_if_in_sync(reply: &ShowTableReply) -> Result<CommitOffsets, String> {
    let mut commits = CommitOffsets::new();
    for (key, partition) in partitions(reply) {
        let leader = partition
            .replicas
            .iter()
            .find(|replica| replica.leader && replica.alive && replica.in_sync);
        let Some(leader) = leader.filter(|_| partition.serving) else {
            return Err(format!("partition {key:?} has no serving leader"));
        };
        if let Some(replica) = partition
            .replicas
            .iter()
            .find(|replica| !replica.in_sync || !replica.alive || !replica.known)
        {
            return Err(format!(
                "partition {key:?}: {} is not in sync: {replica:?}",
                replica.endpoint
            ));
        }
        commits.insert(key, leader.commit);
    }
    Ok(commits)
}

/// Describes the first replica that has not reached the target offset of its partition.
fn find_lagging_replica(reply: &ShowTableReply, target: &CommitOffsets) -> Option<String> {
    partitions(reply).find_map(|(key, partition)| {
        let target = target.get(&key).copied().unwrap_or_default();
        let replica = partition.replicas.iter().find(|replica| replica.commit < target)?;
        Some(format!("partition {key:?}: {} has {} of {target}", replica.endpoint, replica.commit))
    })
}
