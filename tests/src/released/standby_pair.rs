//! The data directories of a primary and its standby, from level 4 on.
//!
//! The recorded pair has been through a first copy, a failover that removed a row, and a switchover. The standby was
//! then stopped, and the primary was killed after further writes. This version must let the standby catch up, and
//! switch over. From level 5 on, the pair also has a table that has split.

use std::path::PathBuf;

use anyhow::{Context as _, Result, ensure};
use stela_common::fs;
use stela_golden as golden;

use super::commands::Runner;
use super::level::Level;
use super::stored::level_4::{self, DB, METERS};
use super::stored::{flush, level_5, level_6, standbys};
use super::{WAIT_TIMEOUT, ensure_same_facts, pack, sessions, snapshots};
use crate::cluster::Cluster;
use crate::site::{self, await_standbys};
use crate::wait::until_ok;
use crate::workload::{await_fully_replicated, await_supported_level};

const PRIMARY: &str = "primary";
const STANDBY: &str = "standby";
/// The meter of the row that the failover removes.
const LOST_METER: &str = "lost";

fn archive_path(level: Level, role: &str) -> PathBuf {
    golden::path(&format!("{}/{role}.tar.gz", level.name()))
}

fn listing_path(level: Level, role: &str) -> PathBuf {
    golden::path(&format!("{}/{role}.txt", level.name()))
}

async fn list_rows(level: Level, cluster: &Cluster) -> Result<String> {
    let client = cluster.client().await?;
    let mut facts = level_4::read(&client).await?;
    if level >= Level(5) {
        facts += &level_5::read(&client).await?;
    }
    if level >= Level(6) {
        facts += &level_6::read(&client).await?;
    }
    Ok(facts)
}

async fn list_facts(level: Level, cluster: &Cluster) -> Result<String> {
    let client = cluster.client().await?;
    await_fully_replicated(&client, WAIT_TIMEOUT).await?;
    Ok(standbys::read(&client).await? + &list_rows(level, cluster).await?)
}

fn kill_all(cluster: &mut Cluster) -> Result<()> {
    (0..cluster.servers.len()).try_for_each(|at| cluster.kill(at))
}

/// Records the pair, using this version.
pub async fn record(level: Level) -> Result<()> {
    let [mut east, mut west] = level.standby_pair()?;
    for cluster in [&mut east, &mut west] {
        Level::await_free_endpoints(cluster).await?;
        cluster.launch_all().await?;
        await_supported_level(&cluster.client().await?).await?;
    }

    // The table has a run and dead rows before the standby is added, so the first copy is a snapshot.
    let client = east.client().await?;
    let meters = async || client.table(DB, METERS).await;
    level_4::write(&client).await?;
    standbys::add(&client, west.nameservers()).await?;
    await_standbys(&east).await?;

    // The standby follows the split of this table.
    Box::pin(level_5::write(&client)).await?;
    Box::pin(level_6::write(&client)).await?;
    await_standbys(&east).await?;

    fail_over_and_return(&mut east, &mut west).await?;
    flush(&client, DB, METERS, 0).await?;
    level_4::put(&*meters().await?, "water", 3..4).await?;
    await_standbys(&east).await?;

    fs::write(listing_path(level, STANDBY), list_facts(level, &west).await?)?;
    (0..west.servers.len()).rev().try_for_each(|at| west.stop(at))?;
    pack::pack(west.root(), &archive_path(level, STANDBY))?;

    // The standby lacks these entries, one of which deletes rows from a run.
    level_4::put(&*meters().await?, "water", 4..5).await?;
    level_4::trim(&*meters().await?, 4).await?;
    fs::write(listing_path(level, PRIMARY), list_facts(level, &east).await?)?;
    kill_all(&mut east)?;
    pack::pack(east.root(), &archive_path(level, PRIMARY))
}

/// Fails over to `west` while `east` has a row more, and then switches back.
async fn fail_over_and_return(east: &mut Cluster, west: &mut Cluster) -> Result<()> {
    kill_all(west)?;
    level_4::put(&*east.client().await?.table(DB, METERS).await?, LOST_METER, 1..2).await?;
    kill_all(east)?;

    west.launch_all().await?;
    let promoted = west.client().await?;
    standbys::fail_over(&promoted).await?;
    level_4::put(&*promoted.table(DB, METERS).await?, "water", 2..3).await?;

    east.launch_all().await?;
    await_standbys(west).await?;
    site::run(west, "replication switchover east").await?;
    await_standbys(east).await
}

async fn unpack_and_start(level: Level, role: &str, cluster: &mut Cluster) -> Result<String> {
    Level::await_free_endpoints(cluster).await?;
    pack::unpack(&archive_path(level, role), cluster.root())?;
    let found = snapshots::survey(cluster)?;
    ensure!(found.runs > 0 && found.markers > 0, "the {role} lacks runs or markers: {found:?}");

    cluster.launch_all().await?;
    let listing = fs::read_to_string(listing_path(level, role))?;
    ensure_same_facts(&listing, &list_facts(level, cluster).await?).context(role.to_owned())?;
    Ok(listing)
}

/// Starts the recorded pair, and checks that it replicates. Returns the number of verified facts.
pub async fn check(level: Level) -> Result<usize> {
    // The standby starts first, so that it shows only what it has stored.
    let [mut east, mut west] = level.standby_pair()?;
    let of_standby = unpack_and_start(level, STANDBY, &mut west).await?;
    let of_primary = unpack_and_start(level, PRIMARY, &mut east).await?;

    await_standbys(&east).await?;
    let rows = async |cluster: &Cluster| list_rows(level, cluster).await;
    ensure_same_facts(&rows(&east).await?, &rows(&west).await?).context("after catching up")?;
    let saved = site::saved_rows(&east, &format!("{DB}.{METERS}")).await?;
    let is_lost_row = |row: &String| row.starts_with(LOST_METER);
    ensure!(
        saved.len() == 2 && saved.iter().all(is_lost_row),
        "lost+found must have one row in two indexes: {saved:?}"
    );

    let session = operate(&east, &west).await?;
    if level.is_newest() {
        sessions::compare("replication", &session)?;
    }
    for cluster in [&east, &west] {
        ensure!(cluster.panics().is_empty(), "a server panicked: {:?}", cluster.panics());
    }
    Ok(of_standby.lines().count() + of_primary.lines().count())
}

/// Switches over, fails over and removes the standby on the command line. Returns the session.
async fn operate(east: &Cluster, west: &Cluster) -> Result<String> {
    let runner = |cluster: &Cluster| Runner {
        nameservers: cluster.nameservers().to_owned(),
        token: None,
        dir: cluster.root().to_owned(),
    };
    let on_east = runner(east);
    let on_west = runner(west);

    let reports = ["replication status", "replication status --tables", "replication verify"];
    let mut session = on_east.json_lines_session(&reports).await?;
    // With a single tablet, the plan does not depend on the placement.
    session += &on_east.json_lines_session(&["ops scaleout --dry-run"]).await?;
    let add = format!("replication add west --standby {}", west.nameservers());
    let on_primary = [
        &add,
        "replication switchover north",
        "replication switchover --abort",
        "replication failover --yes",
        "replication remove west",
        "replication repair --table db4.meters --from north --yes",
        "replication repair --table db4.meters --cancel",
        "replication allow none",
        "replication switchover west",
    ];
    session += &on_east.session(&on_primary).await?;

    // A client that knows both clusters writes to the new primary.
    let both = format!("{},{}", east.nameservers(), west.nameservers());
    let client = stela_client::Client::connect(both.as_str()).await?;
    level_4::put(&*client.table(DB, METERS).await?, "water", 5..6).await?;
    await_standbys(west).await?;
    let copied = east.client().await?.table(DB, METERS).await?.count("water").await?;
    ensure!(copied == 6, "the former primary has {copied} rows of the meter");

    session += &on_east.json_lines_session(&["replication failover --yes"]).await?;
    await_standbys(east).await?;
    session += &on_east.session(&["replication remove west --yes"]).await?;
    until_ok("the removed standby is independent", WAIT_TIMEOUT, async || {
        ensure!(west.client().await?.admin().show_replication().await?.clusters.is_empty());
        Ok(())
    })
    .await?;
    let on_removed =
        ["replication status", "replication remove --detach --yes", "replication open"];
    session += &on_west.session(&on_removed).await?;
    Ok(session)
}
