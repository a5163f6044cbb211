//! Makes a zone fail, and measures how long each partition accepts no writes.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

use super::{PARTITIONS, TABLE_COUNT, WAIT_TIMEOUT, leading_zone};
use crate::cluster::Role;
use crate::drills::gaps::Gaps;
use crate::drills::stage::Stage;
use crate::net::{Flow, Party, between};
use crate::wait::until_ok;

/// Disconnects a zone from the other zones and the clients until every partition accepts writes again. Its packets are
/// held, so that no closed connection reveals the failure.
pub async fn cut_off(stage: &Stage, zone: &str, gaps: &mut Gaps) -> Result<()> {
    let servers = stage.cluster.present_in_zone(zone);
    let inside: Vec<Party> = servers.iter().copied().map(Party::Server).collect();
    let outside = (0..stage.cluster.servers.len()).filter(|index| !servers.contains(index));
    let outside: Vec<Party> = outside.map(Party::Server).chain([Party::Clients(0)]).collect();

    let leader =
        if leading_zone(stage).await? == zone { ", with the leading nameserver," } else { "" };
    let cause = format!("{zone}{leader} is cut off");
    stage.history.note(&cause);

    let failed_at = Instant::now();
    stage.cluster.net()?.set(between(&inside, &outside, Flow::Hold));
    measure_gaps(stage, zone, failed_at, &cause, gaps).await?;
    stage.cluster.net()?.heal();
    Ok(())
}

/// Kills the servers of a zone and deletes their directories. Returns the indexes of its tablets.
pub async fn destroy(stage: &mut Stage, zone: &str, gaps: &mut Gaps) -> Result<Vec<usize>> {
    let mut servers = stage.cluster.present_in_zone(zone);
    let cause = format!("{zone} is destroyed");
    stage.history.note(&cause);

    let failed_at = Instant::now();
    for index in &servers {
        stage.cluster.kill(*index)?;
    }
    measure_gaps(stage, zone, failed_at, &cause, gaps).await?;

    // Deleting the directories blocks the thread of the writers, so it follows the measurement.
    for index in &servers {
        stage.cluster.wipe(*index)?;
        stage.cluster.retire(*index);
    }
    servers.retain(|index| stage.cluster.servers[*index].role == Role::Tablet);
    Ok(servers)
}

/// Records the longest write gap of each partition since `failed_at`. The measurement lasts until the zone's tablets
/// are offline and every partition has acknowledged a write after that, so that it includes a gap that starts late.
async fn measure_gaps(
    stage: &Stage,
    zone: &str,
    failed_at: Instant,
    cause: &str,
    gaps: &mut Gaps,
) -> Result<()> {
    until_ok(&format!("the tablets of {zone} are offline"), WAIT_TIMEOUT, async || {
        for tablet in stage.client.tablets().await? {
            let server =
                stage.cluster.find(&tablet.endpoint).map(|index| &stage.cluster.servers[index]);
            let is_in_zone = server.is_some_and(|server| server.zone == Some(zone));
            ensure!(!(is_in_zone && tablet.online), "{} is online", tablet.endpoint);
        }
        Ok(())
    })
    .await?;

    let detected_at = Instant::now();
    let mut longest = Duration::ZERO;
    for partition in (0..TABLE_COUNT).flat_map(|table| (0..PARTITIONS).map(move |pid| (table, pid)))
    {
        let name = format!("partition {} of '{}'", partition.1, stage.table_name(partition.0));
        let gap =
            until_ok(&format!("{name} accepts writes after {cause}"), WAIT_TIMEOUT, async || {
                let tally = stage.load.tally.lock();
                let last_ack = tally.ack_times.get(&partition).and_then(|times| times.last());
                ensure!(
                    last_ack.is_some_and(|time| *time > detected_at),
                    "errors: {:?}",
                    tally.write_errors
                );
                Ok(tally.longest_pause_of(partition, failed_at, Instant::now()))
            })
            .await?;
        gaps.add(gap, format!("{name}, {cause}"));
        longest = longest.max(gap);
    }

    println!("{cause}: longest gap {longest:.3?}");
    Ok(())
}
