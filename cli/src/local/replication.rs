//! Queries the nameservers for a table's leaders and replication state. A table is fully replicated if every replica is
//! alive, is in the in-sync set, and has its leader's commit offset.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use stela_client::Client;
use stela_proto::nameserver::{PartitionRow, ReplicaRow};

/// The state to wait for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ReplicationGoal {
    /// Every replica is alive and in the in-sync set.
    InSync,
    /// In addition, every replica has its leader's commit offset. That is only possible without writers.
    FullyReplicated,
}

/// Returns the partitions of a table, as the nameservers report them.
pub(crate) async fn partitions(
    client: &Client,
    db: &str,
    table: &str,
) -> Result<Vec<PartitionRow>> {
    let reply = client.admin().show_table(db, table, false).await?;
    let row = reply.tables.into_iter().next();
    Ok(row.with_context(|| format!("table {table} is not there"))?.partitions)
}

/// Returns the partitions that each tablet leads.
pub(crate) fn leaders(partitions: &[PartitionRow]) -> BTreeMap<String, BTreeSet<u32>> {
    let mut led: BTreeMap<String, BTreeSet<u32>> = BTreeMap::new();
    for partition in partitions {
        if let Some(leader) = leader(partition) {
            led.entry(leader.endpoint.clone()).or_default().insert(partition.pid);
        }
    }
    led
}

/// Returns the current leader of a partition. A failed leader keeps its role in the reply until it is in sync again, so
/// it is skipped.
pub(crate) fn leader(partition: &PartitionRow) -> Option<&ReplicaRow> {
    partition.replicas.iter().find(|replica| replica.leader && replica.alive)
}

/// Waits until all partitions reach `goal`. Meanwhile, `watch` is called with what is still missing.
pub(crate) async fn wait(
    client: &Client,
    (db, table): (&str, &str),
    goal: ReplicationGoal,
    limit: Duration,
    mut watch: impl FnMut(&str) -> Result<()>,
) -> Result<()> {
    let deadline = Instant::now() + limit;
    loop {
        let missing = match partitions(client, db, table).await {
            Ok(partitions) => {
                match partitions.iter().find_map(|partition| missing(partition, goal)) {
                    None => return Ok(()),
                    Some(missing) => missing,
                }
            }
            Err(error) => error.to_string(),
        };

        ensure!(
            Instant::now() < deadline,
            "not fully replicated after {} s: {missing}",
            limit.as_secs()
        );
        watch(&missing)?;
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Describes why a partition has not reached `goal`, or returns `None` if it has.
pub(crate) fn missing(partition: &PartitionRow, goal: ReplicationGoal) -> Option<String> {
    let pid = partition.pid;
    let Some(leader) =
        leader(partition).filter(|leader| partition.serving && leader.in_sync && leader.known)
    else {
        return Some(format!("partition {pid} has no leader that serves"));
    };

    partition.replicas.iter().find_map(|replica| {
        let endpoint = &replica.endpoint;
        if !replica.alive {
            Some(format!("partition {pid}: the replica at {endpoint} is not alive"))
        } else if !replica.in_sync {
            Some(format!("partition {pid}: the replica at {endpoint} is catching up"))
        } else if goal == ReplicationGoal::FullyReplicated
            && (!replica.known || replica.commit != leader.commit)
        {
            Some(format!(
                "partition {pid}: the replica at {endpoint} has offset {} of {}",
                replica.commit, leader.commit
            ))
        } else {
            None
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn replica(endpoint: &str, leader: bool, commit: u64) -> ReplicaRow {
        ReplicaRow {
            endpoint: endpoint.into(),
            leader,
            alive: true,
            known: true,
            in_sync: true,
            commit,
            ..ReplicaRow::default()
        }
    }

    fn partition() -> PartitionRow {
        let replicas = vec![replica("a:1", true, 7), replica("b:1", false, 7)];
        PartitionRow { pid: 2, epoch: 3, replicas, serving: true, ..Default::default() }
    }

    #[test]
    fn reports_each_unmet_condition() {
        assert_eq!(missing(&partition(), ReplicationGoal::FullyReplicated), None);

        let lacks = |change: fn(&mut PartitionRow), goal| {
            let mut partition = partition();
            change(&mut partition);
            missing(&partition, goal)
        };

        assert!(
            lacks(|row| row.serving = false, ReplicationGoal::InSync)
                .unwrap()
                .contains("no leader")
        );
        assert!(
            lacks(|row| row.replicas[0].alive = false, ReplicationGoal::InSync)
                .unwrap()
                .contains("no leader")
        );
        assert!(
            lacks(|row| row.replicas[1].alive = false, ReplicationGoal::InSync)
                .unwrap()
                .contains("not alive")
        );
        assert!(
            lacks(|row| row.replicas[1].in_sync = false, ReplicationGoal::InSync)
                .unwrap()
                .contains("b:1 is catching up")
        );

        assert!(
            lacks(|row| row.replicas[1].commit = 6, ReplicationGoal::FullyReplicated)
                .unwrap()
                .contains("6 of 7")
        );
        assert!(
            lacks(|row| row.replicas[1].known = false, ReplicationGoal::FullyReplicated).is_some()
        );
        assert_eq!(lacks(|row| row.replicas[1].commit = 6, ReplicationGoal::InSync), None);
    }

    #[test]
    fn a_dead_tablet_leads_nothing() {
        let mut one = partition();
        one.replicas[0].alive = false;
        one.replicas[1].leader = true;
        let led = leaders(&[one, partition()]);
        assert_eq!(
            led,
            BTreeMap::from([
                ("a:1".into(), BTreeSet::from([2])),
                ("b:1".into(), BTreeSet::from([2]))
            ])
        );
    }
}
