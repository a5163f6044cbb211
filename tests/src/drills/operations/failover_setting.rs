//! Checks that `confset auto_failover false` survives a kill -9 of all nameservers: after they restart, `confget` still
//! returns false. While the setting is false, a killed leader is not replaced. Once it is true, the leader is replaced
//! and every partition becomes fully replicated again. Finally, SIGTERM must stop every server cleanly.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use stela_client::Client;
use stela_proto::nameserver::PartitionRow;

use crate::cluster::{Cluster, Role, Setup};
use crate::drills::{Outcome, Plan};
use crate::workload::{DB, await_fully_replicated, busiest_leader, create_table};

const TABLE: &str = "failover_switch";
const WAIT_TIMEOUT: Duration = Duration::from_secs(30);

pub(crate) async fn run(plan: Plan) -> Result<Outcome> {
    let mut cluster = Cluster::start(&Setup::default()).await?;
    let client = cluster.client().await?;
    create_table(&client, TABLE, 1, 3).await?;
    await_fully_replicated(&client, WAIT_TIMEOUT).await?;

    // The last value is always false, which the failover check requires.
    let mut passed = true;
    for value in
        ["false", "true"].into_iter().cycle().take(plan.rounds.unwrap_or(3)).chain(["false"])
    {
        passed &= setting_survives_restart(&mut cluster, &client, value).await?;
    }
    passed &= failover_waits_until_enabled(&mut cluster, &client).await?;
    passed &= cluster.panics().is_empty();
    cluster.check_recovery();

    for server in 0..cluster.servers.len() {
        cluster.stop(server)?;
    }
    println!("SIGTERM: all six have stopped cleanly");

    if passed {
        return Ok(Outcome::Pass);
    }
    println!("the servers' directories and output are in {}", cluster.keep().display());
    Ok(Outcome::Fail)
}

/// Sets `auto_failover`, kills and restarts all nameservers, and returns whether the first one to respond still has the
/// value.
async fn setting_survives_restart(
    cluster: &mut Cluster,
    client: &Client,
    value: &str,
) -> Result<bool> {
    client.admin().conf_set("auto_failover", value).await?;
    for server in cluster.servers_with_role(Role::Nameserver) {
        cluster.kill(server)?;
    }
    cluster.launch_all().await?;

    let reply =
        tokio::time::timeout(WAIT_TIMEOUT, client.admin().conf_get("auto_failover")).await??;
    let actual = reply.rows.first().map(|row| row.value.clone()).unwrap_or_default();
    println!(
        "confset auto_failover {value}; all nameservers killed and started: confget says {actual}"
    );
    Ok(actual == value)
}

/// Returns whether a killed leader stays unreplaced while `auto_failover` is off. Then enables the setting, and waits
/// for the failover.
async fn failover_waits_until_enabled(cluster: &mut Cluster, client: &Client) -> Result<bool> {
    let before = partition_status(client).await?;
    let (leader, _) = busiest_leader(client, TABLE).await?;
    let server = cluster.find(&leader).context("unknown tablet endpoint")?;
    cluster.kill(server)?;

    let offline = |partition: &PartitionRow| {
        partition.replicas.iter().any(|replica| replica.endpoint == leader && !replica.alive)
    };
    let after_kill =
        await_partition(client, "the killed leader is seen as offline", offline).await?;
    let same_epoch = after_kill.epoch == before.epoch;
    println!(
        "off: the leader was killed, its epoch is {} as before: {same_epoch}",
        after_kill.epoch
    );

    client.admin().conf_set("auto_failover", "true").await?;
    let after_failover = await_partition(client, "another tablet leads", |partition| {
        partition.epoch > before.epoch && partition.serving
    })
    .await?;
    println!("on: another tablet leads in epoch {}", after_failover.epoch);

    cluster.launch(server)?;
    cluster.await_ready(server).await?;
    println!(
        "the killed tablet has returned; fully replicated after {:.3?}",
        await_fully_replicated(client, WAIT_TIMEOUT).await?
    );
    Ok(same_epoch)
}

async fn partition_status(client: &Client) -> Result<PartitionRow> {
    let listing = client.admin().show_table(DB, TABLE, false).await?;
    let partition =
        listing.tables.into_iter().next().and_then(|table| table.partitions.into_iter().next());
    partition.context("the table has no partition")
}

async fn await_partition(
    client: &Client,
    description: &str,
    condition: impl Fn(&PartitionRow) -> bool,
) -> Result<PartitionRow> {
    let deadline = Instant::now() + WAIT_TIMEOUT;
    loop {
        let row = partition_status(client).await?;
        if condition(&row) {
            return Ok(row);
        }
        ensure!(Instant::now() < deadline, "timed out waiting until {description}: {row:?}");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}
