//! Measures the index memory of a tablet while a table of `--split-rows` rows splits from one partition into 2, and while
//! an equal table on a new cluster splits into 256. Each row has its own key.
//!
//! Pass: both tables keep their rows, and the larger split needs at most twice the memory of the smaller one.

use std::time::Duration;

use anyhow::{Context as _, Result};

use crate::cluster::{Cluster, Role, Setup};
use crate::drills::operations::metrics::request;
use crate::drills::promise::Promise;
use crate::drills::{Outcome, Plan, verdict};
use crate::site;
use crate::wait::until_ok;
use crate::workload::{DB, RowDigest, await_supported_level, create_table, fill};

const TABLE: &str = "growing";
const TARGETS: [u32; 2] = [2, 256];
const MAX_RATIO: f64 = 2.0;
const SAMPLE_INTERVAL: Duration = Duration::from_millis(20);

pub(crate) async fn run(plan: Plan) -> Result<Outcome> {
    let setup = Setup { nameservers: 1, tablets: 1, ..Setup::default() };
    let clusters = [Cluster::start(&setup).await?, Cluster::start(&setup).await?];

    let scenario = Box::pin(async {
        let small = peak_of_split(&clusters[0], plan.sizes.split_rows, TARGETS[0]).await?;
        let large = peak_of_split(&clusters[1], plan.sizes.split_rows, TARGETS[1]).await?;
        let summary = format!(
            "the index memory peaks at {:.2} MB, and at {:.2} MB for {} partitions",
            small / 1e6,
            large / 1e6,
            TARGETS[1]
        );
        Ok(vec![Promise::new(summary, large <= MAX_RATIO * small)])
    })
    .await;
    Ok(verdict::conclude_all(plan, clusters, scenario))
}

/// Loads a table, splits it, and returns the largest index memory of the tablet during the split.
async fn peak_of_split(cluster: &Cluster, rows: u64, partitions: u32) -> Result<f64> {
    let client = cluster.client().await?;
    await_supported_level(&client).await?;
    let table = create_table(&client, TABLE, 1, 1).await?;
    let mut written = RowDigest::default();
    let row = |n| written.row(&table, format!("key{n}"), rand::random::<[u8; 24]>().to_vec(), 1);
    fill(&client, &table, (0..rows).map(row), 500).await?;
    site::run(cluster, &format!("table merge {DB}.{TABLE}")).await?;

    let split = format!("table split {DB}.{TABLE} --partitions {partitions}");
    let dry_run = format!("{split} --dry-run");
    until_ok(&dry_run, site::WAIT_TIMEOUT, async || site::run(cluster, &dry_run).await).await?;

    let mut peak: f64 = 0.0;
    let split = format!("{split} --wait");
    let mut splitting = std::pin::pin!(site::run(cluster, &split));
    loop {
        tokio::select! {
            outcome = &mut splitting => break outcome.map(drop)?,
            () = tokio::time::sleep(SAMPLE_INTERVAL) => peak = peak.max(index_bytes(cluster)?),
        }
    }

    // The runs of the last doubling are still shared when the job ends.
    peak = peak.max(index_bytes(cluster)?);
    written.verify(&client, TABLE, "key").await?;
    Ok(peak)
}

fn index_bytes(cluster: &Cluster) -> Result<f64> {
    let tablet = &cluster.servers[cluster.servers_with_role(Role::Tablet)[0]];
    let metrics = request(&tablet.endpoint, "GET", "/metrics")?;
    let value = metrics.lines().find_map(|line| line.strip_prefix("stela_tablet_index_bytes "));
    Ok(value.context("the tablet reports no index memory")?.parse()?)
}
