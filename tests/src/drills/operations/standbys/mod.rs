//! Operates a primary and two standbys of one nameserver and one tablet each, with OpenMLDB's commands and with `stela
//! replication`. [`outage`] stops and replaces a standby, and [`secure`] replicates between clusters that require
//! authentication and TLS.
//!
//! Pass: every invalid command is rejected with its cause and overwrites nothing. Standbys serve reads, reject writes with
//! the primary's address, follow drops and undrops, and have the primary's rows after every step.

mod outage;
mod secure;

use anyhow::{Context as _, Result, ensure};
use serde::de::IgnoredAny;
use stela_client::{Client, Code, ReadFrom};

use crate::cluster::{Cluster, Setup, stela};
use crate::drills::promise::Promise;
use crate::drills::{Outcome, Plan, verdict};
use crate::site::{self, WAIT_TIMEOUT, await_standbys, run_rejected};
use crate::wait::until_ok;
use crate::workload::{DB, create_table};

const TABLE: &str = "orders";
const KEY: &str = "key";

/// Returns the configuration of the smallest cluster.
fn small_setup() -> Setup {
    Setup { nameservers: 1, tablets: 1, ..Setup::default() }
}

pub(crate) async fn run(plan: Plan) -> Result<Outcome> {
    let setup = outage::with_small_log(small_setup());
    let mut clusters = [
        Cluster::start(&setup).await?,
        Cluster::start(&setup).await?,
        Cluster::start(&setup).await?,
    ];

    let scenario = Box::pin(async {
        let [east, west, north] = &mut clusters;
        add_first_standby(east, west).await.context("adding a standby")?;
        check_standby(east, west).await.context("using the standby")?;
        switch_over(east, west, north).await.context("switching over")?;
        outage::stop_standby(west, north).await.context("stopping a standby")?;
        outage::restore_standby(west, north).await.context("restoring a standby from a backup")?;
        fail_over_and_remove(east, west).await.context("failing over")?;
        secure::run().await.context("securing the replication")?;
        Ok(vec![Promise::new("every step had the expected result", true)])
    })
    .await;
    Ok(verdict::conclude_all(plan, clusters, scenario))
}

/// Runs a command of `ns_client`, whose output must contain `expected`.
fn expect(cluster: &Cluster, command: &str, expected: &str) -> Result<()> {
    let mut client = stela()?;
    client.args([
        "ns-client",
        "--interactive=false",
        &format!("--nameservers={}", cluster.nameservers()),
    ]);
    let output = client.args([format!("--database={DB}"), format!("--cmd={command}")]).output()?;
    let output = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();

    println!("> {command}\n{}", output.trim_end());
    ensure!(output.contains(expected), "the output of '{command}' lacks '{expected}'");
    Ok(())
}

/// Writes the row with this time. Repeating the call has no effect.
async fn put_once(client: &Client, time: u64) -> Result<()> {
    let table = client.table(DB, TABLE).await?;
    client.put_once(&table, vec![table.plain(KEY, "value", time)], format!("row {time}")).await?;
    Ok(())
}

/// Waits until a cluster has exactly this many rows.
async fn await_rows(client: &Client, expected: u64) -> Result<()> {
    until_ok(&format!("the table has {expected} rows"), WAIT_TIMEOUT, async || {
        let table = client.table(DB, TABLE).await?;
        let count = client.count(&table, 0, KEY.as_bytes(), None, ReadFrom::Leader).await?;
        ensure!(count == expected, "it has {count}");
        Ok(())
    })
    .await
}

async fn add_first_standby(east: &Cluster, west: &Cluster) -> Result<()> {
    let primary = east.client().await?;
    let standby = west.client().await?;
    for client in [&primary, &standby] {
        create_table(client, TABLE, 2, 1).await?;
        put_once(client, 1).await?;
    }
    put_once(&primary, 2).await?;

    // Each invalid attempt must be rejected with its cause, and leave the other cluster's row alone.
    let add = |to: &Cluster, name: &str| format!("addrepcluster {} /{name} west", to.nameservers());
    let name = standby.cluster();
    expect(east, &add(west, &name), "cur nameserver is not leader mode")?;
    expect(east, "switchmode leader", "switchmode ok")?;
    expect(east, &add(east, &name), "a cluster cannot be its own standby")?;
    expect(east, &add(west, "other"), "not 'other'")?;
    expect(
        east,
        &format!("addrepcluster {} /{name} west", west.servers[1].endpoint),
        "not the expected kind of server",
    )?;
    expect(east, &add(west, &name), &format!("table {DB}/{TABLE} exists in the other cluster"))?;
    await_rows(&standby, 1).await?;

    standby.drop_table(DB, TABLE).await?;
    expect(east, &add(west, &name), "adrepcluster ok")?;
    expect(east, &add(west, &name), "replica cluster alias duplicate")?;
    await_standbys(east).await?;
    expect(east, "showrepcluster", "west   kClusterHealthy")?;
    expect(east, &format!("synctable {TABLE} west 1"), "synctable ok")?;
    expect(east, &format!("synctable {TABLE} west 2"), "table has no current pid")?;
    expect(east, &format!("synctable {TABLE} south"), "replica name not found")?;
    expect(east, "synctable missing west", "table does not exist!")?;
    expect(east, "switchmode normal", "zone not empty")?;
    await_rows(&standby, 2).await
}

async fn check_standby(east: &Cluster, west: &Cluster) -> Result<()> {
    let primary = east.client().await?;
    let standby = west.client().await?;

    // Every rejection of a write names the primary's address.
    let address = east.nameservers();
    for command in [
        &format!("put {TABLE} key 9 value"),
        &format!("delete {TABLE} key"),
        &format!("drop {TABLE}"),
        "create t 0 1 1",
    ] {
        expect(west, command, address)?;
    }
    expect(west, "showrepcluster", "is follower cluster")?;

    let table = standby.table(DB, TABLE).await?;
    let rejected = standby
        .put(&table, vec![table.plain(KEY, "value", 9)])
        .await
        .err()
        .map(|e| e.refusal().code);
    ensure!(rejected == Some(Code::Standby), "a put on the standby returned {rejected:?}");

    let staleness = table.staleness().await?;
    ensure!(
        staleness.is_some_and(|age| !age.is_zero() && age < WAIT_TIMEOUT),
        "the staleness is {staleness:?}"
    );

    expect(east, "confset auto_failover false", "ok")?;
    expect(east, &format!("drop {TABLE}"), "drop ok")?;
    until_ok("the standby has dropped the table", WAIT_TIMEOUT, async || {
        let dropped = standby.admin().show_dropped().await?.tables;
        ensure!(
            dropped
                .iter()
                .filter_map(|row| row.table.as_ref())
                .any(|dropped| dropped.tid == table.tid()),
            "it has not"
        );
        Ok(())
    })
    .await?;

    expect(west, "confget auto_failover", "true")?;
    expect(east, "confset auto_failover true", "ok")?;
    expect(east, &format!("undrop {TABLE}"), "ok")?;
    put_once(&primary, 3).await?;
    await_rows(&standby, 3).await
}

/// Adds a second standby, and makes `west` the primary of both others.
async fn switch_over(east: &Cluster, west: &Cluster, north: &Cluster) -> Result<()> {
    let add = |alias: &str, to: &Cluster| {
        format!("replication add {alias} --standby {}", to.nameservers())
    };
    run_rejected(west, &add("north", north), east.nameservers()).await?;
    run_rejected(north, &add("east", east), "loops and chains are not allowed").await?;
    run_rejected(north, &add("west", west), "already join zone").await?;
    site::run(east, &add("north", north)).await?;
    await_standbys(east).await?;

    let both =
        Client::connect(format!("{},{}", west.nameservers(), east.nameservers()).as_str()).await?;
    let watched = create_table(&both, "watched", 1, 1).await?;
    let token = watched.watch::<IgnoredAny>().await?.token().clone();
    both.put(&watched, vec![watched.plain(KEY, "value", 4)]).await?;
    put_once(&both, 4).await?;

    run_rejected(east, "replication switchover south", "replica name not found").await?;
    run_rejected(east, "replication switchover --abort", "no switchover is in progress").await?;
    run_rejected(east, "replication failover --yes", "not a standby").await?;
    for _ in 0..2 {
        site::run(east, "replication switchover west").await?;
    }

    // The new primary recognizes the retry of a write that the old one has applied.
    for time in [4, 5] {
        put_once(&both, time).await?;
    }
    for cluster in [west, east, north] {
        await_rows(&cluster.client().await?, 5).await?;
    }

    // A watch resumes on the new primary, where the table has another ID.
    both.put(&watched, vec![watched.plain(KEY, "value", 5)]).await?;
    let table = west.client().await?.table(DB, watched.name()).await?;
    ensure!(table.tid() != watched.tid(), "the table has the same ID in both clusters");
    let mut watch = table.watch::<(String, String, u64)>().after(token).await?;
    for expected in [4, 5] {
        let (.., time) = tokio::time::timeout(WAIT_TIMEOUT, watch.next())
            .await?
            .context("the watch has ended")??
            .row;
        ensure!(time == expected, "the watch returned row {time} instead of {expected}");
    }

    both.drop_table(DB, watched.name()).await?;
    await_standbys(west).await?;
    println!(
        "{}",
        site::run(west, "replication status").await?
            + &site::run(west, "replication verify").await?
    );
    Ok(())
}

/// Fails over to `east` while `west`, the primary, is down. Then lets `west` return, and removes it.
async fn fail_over_and_remove(east: &mut Cluster, west: &mut Cluster) -> Result<()> {
    await_standbys(west).await?;
    (0..east.servers.len()).try_for_each(|server| east.kill(server))?;
    // The old primary acknowledges a row and a table that the standby never receives.
    let old_primary = west.client().await?;
    put_once(&old_primary, 6).await?;
    let table = create_table(&old_primary, "abandoned", 1, 1).await?;
    old_primary.put(&table, vec![table.plain(KEY, "only here", 1)]).await?;
    (0..west.servers.len()).try_for_each(|server| west.kill(server))?;

    east.launch_all().await?;
    run_rejected(east, "replication failover", "give --yes").await?;
    expect(east, "switchmode leader", "switchmode ok")?;
    let new_primary = east.client().await?;
    for time in [7, 8] {
        put_once(&new_primary, time).await?;
    }

    west.launch_all().await?;
    until_ok("the old primary keeps the table that the new one lacks", WAIT_TIMEOUT, async || {
        run_rejected(east, "doctor", "the primary lacks the table").await
    })
    .await?;
    let from = new_primary.cluster();
    site::run(west, &format!("replication repair --table {DB}.abandoned --from {from} --yes"))
        .await?;
    await_standbys(east).await?;
    await_rows(&old_primary, 7).await?;
    until_ok("the old primary has saved both rows", WAIT_TIMEOUT, async || {
        ensure!(
            old_primary.table(DB, "abandoned").await.is_err(),
            "the abandoned table is still visible"
        );
        let saved = [
            site::saved_rows(west, &format!("{DB}.{TABLE}")).await?,
            site::saved_rows(west, &format!("{DB}.abandoned")).await?,
        ];
        ensure!(saved == [["value"], ["only here"]], "lost+found has {saved:?}");
        Ok(())
    })
    .await?;

    insert_saved_rows(east, west).await?;
    await_rows(&old_primary, 8).await?;

    expect(east, "removerepcluster west", "remove replica cluster ok")?;
    ensure!(put_once(&old_primary, 9).await.is_err(), "the removed standby accepts writes");
    site::run(west, "replication open").await?;
    until_ok("the opened standby accepts writes", WAIT_TIMEOUT, async || {
        put_once(&old_primary, 9).await
    })
    .await?;
    await_rows(&old_primary, 9).await?;
    await_rows(&new_primary, 8).await?;
    expect(east, "switchmode normal", "switchmode ok")
}

/// Checks that the doctor reports the rows that `west` has saved. Inserting one writes it to `east`, the new primary.
async fn insert_saved_rows(east: &Cluster, west: &Cluster) -> Result<()> {
    run_rejected(west, "doctor", "rows that this cluster acknowledged").await?;

    let files = site::rows(west, "lost list").await?;
    for (table, rejection) in [(TABLE, None), ("abandoned", Some("was dropped"))] {
        let file = files
            .iter()
            .find(|file| file["table"] == format!("{DB}.{table}"))
            .context("no file")?;
        let [endpoint, name] =
            ["endpoint", "name"].map(|column| file[column].as_str().unwrap_or_default());

        let insert = format!("lost insert {endpoint} {name} --yes");
        run_rejected(east, &insert, "the cluster has no tablet").await?;
        match rejection {
            Some(expected) => run_rejected(west, &insert, expected).await?,
            None => drop(site::run(west, &insert).await?),
        }
    }
    Ok(())
}
