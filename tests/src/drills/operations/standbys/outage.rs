//! A standby that is down for long, and one that is restored from a backup.

use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use stela_client::Client;
use stela_common::fs;

use super::{await_rows, expect};
use crate::cluster::{Cluster, Role, Setup};
use crate::drills::operations::metrics::request;
use crate::site::{self, WAIT_TIMEOUT, await_standbys, run_rejected};
use crate::wait::until_ok;
use crate::workload::{await_supported_level, create_table};

/// The log that the primary keeps for a standby, and the amount that is written while the standby is down.
const STANDBY_LOG_MB: u64 = 8;
const WRITTEN_MB: u64 = 32;

/// Limits the logs, so that a standby soon lags by more than the primary keeps.
pub(super) fn with_small_log(mut setup: Setup) -> Setup {
    setup
        .tablet
        .flags
        .extend(["--log_keep_mb=4".to_owned(), format!("--standby_log_keep_mb={STANDBY_LOG_MB}")]);
    setup.tablet.environment.push((crate::SHORT_SEGMENTS_VARIABLE.into(), "1".into()));
    setup
}

/// Returns the value of a metric at the first server with a role.
fn metric(cluster: &Cluster, role: Role, name: &str) -> Result<f64> {
    let text =
        request(&cluster.servers[cluster.servers_with_role(role)[0]].endpoint, "GET", "/metrics")?;
    let value =
        text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.parse().ok());
    value.with_context(|| format!("there is no metric {name}"))
}

/// Checks that a dead standby is reported, does not make the primary's log grow, and is copied afresh when it returns.
pub(super) async fn stop_standby(primary: &Cluster, standby: &mut Cluster) -> Result<()> {
    let client = primary.client().await?;
    let table = create_table(&client, "bulky", 1, 1).await?;
    await_standbys(primary).await?;

    (0..standby.servers.len()).try_for_each(|server| standby.kill(server))?;
    for n in 0..WRITTEN_MB * 4 {
        let incompressible: Vec<u8> =
            std::iter::repeat_with(rand::random).take(256 << 10).collect();
        client.put(&table, vec![table.plain("key", incompressible, n + 1)]).await?;
    }

    until_ok(
        "the primary has trimmed its log, and reports the standby",
        WAIT_TIMEOUT,
        async || {
            let log_mb =
                metric(primary, Role::Tablet, "stela_tablet_log_bytes")? / f64::from(1 << 20);
            ensure!(log_mb <= 2.0 * STANDBY_LOG_MB as f64, "the log has {log_mb} MiB");

            let of_standby = |name: &str| {
                metric(
                    primary,
                    Role::Nameserver,
                    &format!("stela_replication_{name}{{site=\"north\"}}"),
                )
            };
            let connected = of_standby("connected")?;
            let seconds = of_standby("lag_seconds")?;
            let bytes = of_standby("lag_bytes")?;
            ensure!(
                connected == 0.0 && seconds >= 3.0 && bytes > (WRITTEN_MB << 19) as f64,
                "the metrics are {connected}, {seconds} and {bytes}"
            );
            Ok(())
        },
    )
    .await?;

    expect(primary, "showrepcluster", "kClusterOffline")?;
    run_rejected(primary, "doctor", "the standby north has been unreachable").await?;
    run_rejected(primary, "replication verify", "are equal, but north could not be compared")
        .await?;
    run_rejected(primary, "replication switchover north", "is unreachable").await?;

    standby.launch_all().await?;
    await_standbys(primary).await?;
    site::run(standby, "replication verify --table drill.bulky").await?;
    Ok(client.drop_table(table.db(), table.name()).await?)
}

/// Replaces a standby with a new cluster that is restored from its backup. The primary must report that, and leave the
/// restored rows alone. The standby is then removed.
pub(super) async fn restore_standby(primary: &Cluster, standby: &mut Cluster) -> Result<()> {
    let location = standby.root().join("backups").display().to_string();
    fs::create_dir_all(&fs::Disk::real(), Path::new(&location))?;
    site::run(standby, &format!("backup create --to {location}")).await?;

    for server in 0..standby.servers.len() {
        standby.kill(server)?;
        standby.wipe(server)?;
    }
    standby.launch_all().await?;
    let restored: Client = standby.client().await?;
    await_supported_level(&restored).await?;
    site::run(standby, &format!("restore --from {location}")).await?;

    until_ok("the primary reports the restored standby", WAIT_TIMEOUT, async || {
        let status = site::run(primary, "replication status").await?;
        ensure!(status.contains("restored from a backup"), "{status}");
        Ok(())
    })
    .await?;

    site::run(primary, "replication remove north --yes").await?;
    run_rejected(
        primary,
        &format!("replication add north --standby {}", standby.nameservers()),
        "would be overwritten",
    )
    .await?;
    await_rows(&restored, 5).await
}
