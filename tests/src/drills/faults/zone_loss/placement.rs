//! Checks where the replicas and leaders are. The zones are those that the drill gave to the servers.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result, ensure};
use stela_proto::nameserver::ReplicaRow;

use super::{LEADER_ZONE, WAIT_TIMEOUT, ZONES, reports};
use crate::cluster::Cluster;
use crate::drills::stage::Stage;
use crate::wait::until_ok;
use crate::workload::DB;

/// Checks that the replicas are spread over the zones, and that the cluster reports this once they are in sync.
pub async fn check(stage: &Stage, step: &str) -> Result<()> {
    let checked = async {
        // This check is never retried, because a background repair would then conceal a faulty step.
        check_spread(stage).await?;
        stage.await_fully_replicated().await?;
        reports::await_correct(stage).await
    };
    checked.await.with_context(|| format!("after {step}"))?;
    println!("{:.1?}: the placement is correct after {step}", stage.elapsed());
    Ok(())
}

/// Waits until every table with a `leader_zone` is led from that zone.
pub async fn await_preferred_leaders(stage: &Stage) -> Result<()> {
    until_ok(&format!("the preferred leaders are in {LEADER_ZONE}"), WAIT_TIMEOUT, async || {
        let mut tables = stage.client.admin().show_table(DB, "", false).await?.tables;
        tables
            .retain(|row| row.table.as_ref().is_some_and(|table| table.leader_zone == LEADER_ZONE));
        let replicas =
            tables.iter().flat_map(|row| &row.partitions).flat_map(|partition| &partition.replicas);
        let zones =
            zones_of(&stage.cluster, replicas.filter(|replica| replica.leader && replica.alive));
        ensure!(zones == [LEADER_ZONE].into(), "the leaders are in {zones:?}");

        let reported = stage.client.admin().show_placement().await?.tables;
        ensure!(
            reported.iter().all(|table| table.leaders_outside_zone == 0),
            "ShowPlacement reports {reported:?}"
        );
        Ok(())
    })
    .await
}

/// Returns the zones of these replicas.
pub fn zones_of<'a>(
    cluster: &Cluster,
    replicas: impl Iterator<Item = &'a ReplicaRow>,
) -> BTreeSet<&'static str> {
    replicas.filter_map(|replica| cluster.servers[cluster.find(&replica.endpoint)?].zone).collect()
}

/// Checks that each partition uses as many zones as it can, including its table's `leader_zone`.
async fn check_spread(stage: &Stage) -> Result<()> {
    let cluster = &stage.cluster;
    let mut available = ZONES.to_vec();
    available.retain(|zone| !cluster.present_in_zone(zone).is_empty());

    for row in stage.client.admin().show_table(DB, "", false).await?.tables {
        let table = row.table.context("a table has no definition")?;
        let preferred = available.iter().find(|zone| **zone == table.leader_zone);
        for partition in &row.partitions {
            let pid = partition.pid;
            let replicas = &partition.replicas;
            let zones = zones_of(cluster, replicas.iter());
            let replica_count = table.replica_num as usize;
            ensure!(
                replicas.len() >= replica_count
                    && zones.len() >= replica_count.min(available.len())
                    && preferred.is_none_or(|zone| zones.contains(zone)),
                "partition {pid} of '{}' has {} replicas in {zones:?}",
                table.name,
                replicas.len()
            );
        }
    }
    Ok(())
}
