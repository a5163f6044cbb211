//! Adds tablets to the cluster and removes them, as an operator does.

use std::slice::from_ref;

use anyhow::{Context as _, Result, ensure};

use super::WAIT_TIMEOUT;
use crate::drills::stage::Stage;
use crate::wait::until_ok;
use crate::workload::run_job;

/// Starts a new tablet in each of `zones`, and checks that `scaleout` gives it replicas.
pub async fn scale_out(stage: &mut Stage, zones: &[&'static str]) -> Result<()> {
    let added = zones.iter().map(|zone| stage.cluster.add_tablet(Some(zone)));
    let added = added.collect::<Result<Vec<usize>>>()?;
    stage.cluster.launch_all().await?;
    run_job(&stage.client, "scaleout", &[]).await?;

    for index in added {
        let endpoint = &stage.cluster.servers[index].endpoint;
        ensure!(replica_count(stage, endpoint).await? > 0, "scaleout left {endpoint} empty");
    }
    Ok(())
}

/// Drains a tablet of `zone` with `scalein`, and removes it.
pub async fn scale_in(stage: &mut Stage, zone: &str) -> Result<()> {
    let (index, endpoint) = fullest_tablet(stage, zone).await?;
    run_job(&stage.client, "scalein", from_ref(&endpoint)).await?;
    let replicas_left = replica_count(stage, &endpoint).await?;
    ensure!(replicas_left == 0, "scalein left {replicas_left} replicas on {endpoint}");
    stage.cluster.stop(index)?;
    forget(stage, index).await
}

/// Destroys a tablet of `zone`, and waits until the cluster has rebuilt its replicas automatically.
pub async fn replace_lost_tablet(stage: &mut Stage, zone: &str) -> Result<()> {
    let (index, endpoint) = fullest_tablet(stage, zone).await?;
    stage.history.note(format!("{endpoint} is lost"));
    stage.cluster.kill(index)?;
    stage.cluster.wipe(index)?;
    forget(stage, index).await
}

/// Rebuilds the replicas of destroyed tablets with `scalein`, which does not wait for `--replace_after`.
pub async fn remove_destroyed(stage: &mut Stage, tablets: &[usize]) -> Result<()> {
    let endpoints: Vec<String> =
        tablets.iter().map(|index| stage.cluster.servers[*index].endpoint.clone()).collect();
    run_job(&stage.client, "scalein", &endpoints).await?;
    for index in tablets {
        forget(stage, *index).await?;
    }
    Ok(())
}

/// Removes a tablet that is down from the metadata, as soon as it has no replicas.
async fn forget(stage: &mut Stage, index: usize) -> Result<()> {
    stage.cluster.retire(index);
    let admin = stage.client.admin();
    let endpoint = &stage.cluster.servers[index].endpoint;
    until_ok(&format!("{endpoint} is offline and has no replicas"), WAIT_TIMEOUT, async || {
        let replicas_left = replica_count(stage, endpoint).await?;
        ensure!(replicas_left == 0, "{replicas_left} replicas are left");
        admin.forget_tablet(endpoint).await?;
        Ok(())
    })
    .await
}

/// Returns the index and the endpoint of the tablet in `zone` that has the most replicas.
async fn fullest_tablet(stage: &Stage, zone: &str) -> Result<(usize, String)> {
    let cluster = &stage.cluster;
    let tablets = stage.client.tablets().await?.into_iter();
    let in_zone = tablets.filter_map(|tablet| {
        let index = cluster.find(&tablet.endpoint)?;
        (cluster.servers[index].zone == Some(zone)).then_some((
            tablet.replicas,
            index,
            tablet.endpoint,
        ))
    });

    let (replicas, index, endpoint) =
        in_zone.max().with_context(|| format!("{zone} has no tablet"))?;
    ensure!(replicas > 0, "no tablet of {zone} has a replica");
    Ok((index, endpoint))
}

async fn replica_count(stage: &Stage, endpoint: &str) -> Result<u32> {
    let tablet =
        stage.client.tablets().await?.into_iter().find(|tablet| tablet.endpoint == endpoint);
    Ok(tablet.with_context(|| format!("{endpoint} is not registered"))?.replicas)
}
