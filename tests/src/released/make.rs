//! Records the files of a new level before its release. A cluster exercises everything that the level added, and its
//! data directories, a backup and exported rows are archived.

use std::time::Duration;

use anyhow::{Result, ensure};
use stela_client::{Client, ReadFrom, TableHandle};
use stela_common::clock::wall_ms;
use stela_common::fs::{self, Disk};
use stela_golden as golden;
use stela_proto::nameserver::ChangeUserRequest;
use stela_test_support::Poller;

use super::commands::Runner;
use super::files::{ARCHIVE, EXPORT_EXTENSIONS, LATE_KEY_PREFIX};
use super::level::Level;
use super::stored::{self, level_1, level_2, level_5, level_6};
use super::{
    MOVED_TABLET, SHUTDOWN_MODES, WAIT_TIMEOUT, archive_path, ensure_same_facts, listing_path,
    pack, shared_runs, standby_pair,
};
use crate::cluster::{Cluster, Role};
use crate::workload::{await_fully_replicated, await_supported_level};

/// A backup schedule that never triggers: the next backup would start in a hundred years.
const BACKUP_SCHEDULE: &str = r#"{"to":"/backups","every_s":3153600000,"keep":7,"log":true}"#;

/// Records all files of a level, using this version.
pub async fn record_level(level: Level) -> Result<()> {
    fs::create_dir_all(&Disk::real(), golden::path(&level.name()))?;
    Box::pin(standby_pair::record(level)).await?;

    // The last tablet is later removed from the cluster with `forget_tablet`.
    let mut cluster = level.cluster(3)?;
    Level::await_free_endpoints(&cluster).await?;
    let forgotten = cluster.servers_with_role(Role::Tablet)[2];
    for at in 0..forgotten {
        cluster.launch(at)?;
    }
    for at in 0..forgotten {
        cluster.await_ready(at).await?;
    }
    let client = cluster.client().await?;
    await_supported_level(&client).await?;
    await_two_tablets(&client).await?;
    Box::pin(stored::write(&client, &cluster.servers[0].endpoint)).await?;
    // Otherwise the tablet that is to be forgotten would get replicas.
    client.admin().conf_set("auto_balance", "false").await?;
    add_and_forget_tablet(&mut cluster, forgotten, &client).await?;

    // The first table of a new controller epoch leaves a gap in the table IDs.
    cluster.kill(0)?;
    restart(&mut cluster, 0, &client).await?;
    Box::pin(level_6::write(&client)).await?;
    Box::pin(level_6::write_settings(&client)).await?;

    let admin = client.admin();
    admin.conf_set("backup_last", &wall_ms().to_string()).await?;
    admin.conf_set("backup_schedule", BACKUP_SCHEDULE).await?;
    // Write enough entries to trigger a metadata snapshot, so that the Raft log starts after it.
    for n in 0..2_060 {
        admin.conf_set("auto_failover", if n % 2 == 0 { "false" } else { "true" }).await?;
    }
    cluster.kill(MOVED_TABLET)?;
    cluster.change_address(MOVED_TABLET)?;
    restart(&mut cluster, MOVED_TABLET, &client).await?;
    let aged = client.table(level_2::DB, "aged").await?;
    wait_until("expired rows are removed", async || {
        Ok(client.count(&aged, 0, b"expires", None, ReadFrom::Leader).await? == 0)
    })
    .await?;

    let new_token = "release".to_owned();
    let request = ChangeUserRequest { name: "ann".into(), new_token, ..Default::default() };
    let token = admin.change_user(request).await?.token;
    admin.set_access(Some(true), None).await?;
    let client = level.connect(cluster.nameservers()).await?;
    level_6::write_as_user(&client).await?;
    let dir = tempfile::tempdir()?;
    let nameservers = cluster.nameservers().to_owned();
    let stela = Runner { nameservers, token: Some(token.clone()), dir: dir.path().to_owned() };
    let restore_time = back_up_and_export(&mut cluster, &client, &stela).await?;
    Box::pin(shared_runs::record(dir.path())).await?;
    pack::pack(dir.path(), &golden::path(&format!("{}/{ARCHIVE}", level.name())))?;
    let recorded = format!("token {token}\nmoment {restore_time}\n");
    fs::write(golden::path(&format!("{}/known.txt", level.name())), recorded)?;

    let facts = stored::read(level, &client).await?;
    for at in 0..forgotten {
        cluster.kill(at)?;
    }
    let [killed, stopped] = SHUTDOWN_MODES;
    pack::pack(cluster.root(), &archive_path(level, killed))?;
    cluster.launch_all().await?;
    await_fully_replicated(&client, WAIT_TIMEOUT).await?;
    ensure_same_facts(&facts, &stored::read(level, &client).await?)?;
    for at in (0..forgotten).rev() {
        cluster.stop(at)?;
    }
    pack::pack(cluster.root(), &archive_path(level, stopped))?;
    Ok(fs::write(listing_path(level), facts)?)
}

/// Starts a tablet, kills it permanently, and makes the cluster forget it.
async fn add_and_forget_tablet(cluster: &mut Cluster, at: usize, client: &Client) -> Result<()> {
    cluster.launch(at)?;
    cluster.await_ready(at).await?;
    cluster.kill(at)?;
    cluster.wipe(at)?;
    cluster.retire(at);
    let endpoint = &cluster.servers[at].endpoint;
    wait_until("the tablet is forgotten", async || {
        Ok(client.admin().forget_tablet(endpoint).await.is_ok())
    })
    .await
}

/// Writes backups and exported rows into the runner's working directory. Returns the point in time to restore.
async fn back_up_and_export(cluster: &mut Cluster, client: &Client, stela: &Runner) -> Result<u64> {
    for name in ["backups", "exported"] {
        fs::create_dir_all(&Disk::real(), stela.dir.join(name))?;
    }
    stela.succeed("backup create --to backups").await?;
    // Start a new epoch, with entries after the partition's snapshot.
    let tablet = cluster.servers_with_role(Role::Tablet)[0];
    cluster.kill(tablet)?;
    restart(cluster, tablet, client).await?;
    // The new partitions inherit the chunks of the first backup.
    stored::split(client, level_5::DB, level_5::TRADES).await?;
    let plain = client.table(level_1::DB, "plain").await?;
    let put = async |plain: &TableHandle, key: &str| {
        let rows = (0..20).map(|n| plain.plain(format!("{key} {n}"), "x", 4_102_444_900_000));
        client.put(plain, rows.collect()).await
    };
    put(&plain, "late").await?;
    await_fully_replicated(client, WAIT_TIMEOUT).await?;
    // The cluster's clock may differ slightly from that of this process.
    const CLOCK_SKEW_MARGIN: Duration = Duration::from_millis(500);
    tokio::time::sleep(CLOCK_SKEW_MARGIN).await;
    let restore_time = wall_ms();
    tokio::time::sleep(CLOCK_SKEW_MARGIN).await;
    put(&plain, LATE_KEY_PREFIX).await?;
    await_fully_replicated(client, WAIT_TIMEOUT).await?;
    stela.succeed("backup create --to backups --log").await?;
    for extension in EXPORT_EXTENSIONS {
        let export = format!("export --db {} --table readings", level_2::DB);
        stela.succeed(&format!("{export} --to exported/readings.{extension}")).await?;
    }
    Ok(restore_time)
}

async fn restart(cluster: &mut Cluster, at: usize, client: &Client) -> Result<()> {
    cluster.launch(at)?;
    cluster.await_ready(at).await?;
    await_fully_replicated(client, WAIT_TIMEOUT).await?;
    Ok(())
}

/// Waits until the nameserver can place replicas on both tablets.
async fn await_two_tablets(client: &Client) -> Result<()> {
    wait_until("both tablets are online", async || {
        Ok(client.tablets().await?.iter().filter(|tablet| tablet.online).count() == 2)
    })
    .await
}

async fn wait_until(description: &str, condition: impl AsyncFn() -> Result<bool>) -> Result<()> {
    let poller = Poller::start(WAIT_TIMEOUT, Duration::from_millis(10));
    while !condition().await? {
        ensure!(poller.next_attempt_async().await, "timed out waiting until {description}");
    }
    Ok(())
}
