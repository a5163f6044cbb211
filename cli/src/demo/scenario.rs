//! The steps of the demo, in order.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use stela_client::{Client, TableHandle};
use stela_types::plural::pluralize;
use stela_types::schema::{Column, ColumnType, Index, Table};

use super::commands::ns_client;
use super::metrics::{self, SAMPLES_PER_SECOND};
use super::outcome::Outcome;
use super::{DB, TABLE};
use crate::drill::load::check::{self, ReadBackResult, ReadSource};
use crate::drill::load::{Load, WRITERS_PER_PARTITION};
use crate::local::cluster::Cluster;
use crate::local::replication::{self, ReplicationGoal};
use crate::local::screen::{self, Screen, count, seconds, table};
use crate::local::server::Role;
use stela_files::import::time;

const PARTITIONS: u32 = 4;
const REPLICAS: u32 = 3;
/// How long the load runs before the kill, and how long after it until the rows are read back.
const LOAD_BEFORE_KILL: Duration = Duration::from_secs(4);
const LOAD_AFTER_KILL: Duration = Duration::from_secs(2);
/// The time limits for writes to resume, and for all replicas to recover.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(20);
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(25);
/// The metrics to display, if the machine has them.
const DISPLAYED_METRICS: [&str; 8] = [
    "cpu.all.user_seconds",
    "memory.MemAvailable_bytes",
    "load.1m",
    "kernel.context_switches",
    "net.lo.sent_bytes",
    "vm.pgfault",
    "server.nameserver1.cpu_seconds",
    "server.tablet1.resident_bytes",
];

/// Runs the demo with a cluster that has not been started yet.
pub(super) async fn run_steps(screen: &mut Screen, cluster: &mut Cluster) -> Result<Outcome> {
    let (client, table) = start_cluster(screen, cluster).await?;
    let samples = metrics::sample(cluster.processes())?;
    let mut load = Load::start(&client, &table, &samples);
    write_metrics(screen, cluster, &client, &table, &load).await?;

    let (victim, led) = pick_victim(&client, &load).await?;
    let victim_index = cluster
        .find(&victim)
        .with_context(|| format!("{victim} leads, but is not one of the demo's tablets"))?;
    let gap = kill(screen, cluster, &client, &load, victim_index, &led).await?;
    check_leaders(screen, &client, &table, &load).await?;

    let (recovery_time, load_time) =
        restart_tablet(screen, cluster, &client, &mut load, victim_index).await?;

    // The writers have stopped and all replicas have caught up, so each one must have every row.
    let ledger = load.ledger.lock().clone();
    let mut finding = ReadBackResult::default();
    let tablets = cluster.endpoints(Role::Tablet);
    for source in std::iter::once(ReadSource::Leaders)
        .chain(tablets.iter().map(|endpoint| ReadSource::Replica(endpoint)))
    {
        screen.live("reading every row back, from the leaders and from each replica")?;
        finding.add(check::read_back(&client, &table, &ledger, source).await?);
    }
    screen.step(&format!(
        "read back {} from the leaders and from each of {} replicas: {} lost",
        pluralize(count(ledger.acked), "row", "rows"),
        tablets.len(),
        finding.lost.len()
    ))?;

    Ok(Outcome {
        acked: ledger.acked,
        indeterminate: ledger.indeterminate,
        load_time,
        gap,
        led: led.len(),
        recovery_time,
        finding,
        panics: cluster.panics(),
    })
}

/// Starts six processes and creates a table.
async fn start_cluster(
    screen: &mut Screen,
    cluster: &mut Cluster,
) -> Result<(Client, Arc<TableHandle>)> {
    screen.title("Three nameservers and three tablets, each a process of its own; no ZooKeeper")?;
    screen.step(&format!("data and logs in {}", cluster.home().path().display()))?;

    screen.live("starting the nameservers")?;
    cluster.launch_all(Role::Nameserver).await?;
    let client = cluster.client().await?;
    let leader = client.leader().await?;
    screen.step(&format!(
        "nameservers {} are one group; {leader} leads",
        cluster.ports(Role::Nameserver)
    ))?;

    screen.live("starting the tablets")?;
    cluster.launch_all(Role::Tablet).await?;
    screen.step(&format!("tablets {} are ready", cluster.ports(Role::Tablet)))?;

    client.admin().create_db(DB).await?;
    client.admin().create(&definition()).await?;
    let table = client.table(DB, TABLE).await?;
    replication::wait(
        &client,
        (DB, TABLE),
        ReplicationGoal::FullyReplicated,
        RECOVERY_TIMEOUT,
        |missing| Ok(screen.live(missing)?),
    )
    .await?;
    screen.step(&format!(
        "table {DB}.{TABLE}: metric string (key), ts timestamp (time), value double; {PARTITIONS} partitions, {REPLICAS} replicas of each"
    ))?;

    ns_client(screen, cluster, "showtablet").await?;
    Ok((client, table))
}

fn definition() -> Table {
    let column = |name: &str, kind| Column { name: name.into(), kind, not_null: true };
    Table {
        db: DB.into(),
        columns: vec![
            column("metric", ColumnType::Varchar),
            column("ts", ColumnType::Timestamp),
            column("value", ColumnType::Double),
        ],
        indexes: vec![Index { ts: Some("ts".into()), ..Index::new("metric", &["metric"]) }],
        ..Table::new(TABLE, PARTITIONS, REPLICAS)
    }
}

/// Writes real metrics and shows the rate of acknowledged rows.
async fn write_metrics(
    screen: &mut Screen,
    cluster: &Cluster,
    client: &Client,
    table: &TableHandle,
    load: &Load,
) -> Result<()> {
    let writers = PARTITIONS * WRITERS_PER_PARTITION;
    screen.title("This machine's own metrics, read live from /proc")?;
    load.run_for(LOAD_BEFORE_KILL, screen).await?;

    let (acked, series, families) = {
        let ledger = load.ledger.lock();
        (ledger.acked, ledger.series.len() as u64, ledger.families())
    };
    ensure!(acked > 0, "no row was acknowledged: {:?}", load.ledger.lock().errors);
    let rate = acked as f64 / load.started.elapsed().as_secs_f64();

    screen.step(&format!(
        "{writers} writers, each row acknowledged by all replicas in sync, synced to disk: {} rows, {rate:.0}/s",
        count(acked)
    ))?;

    let families: Vec<String> =
        families.into_iter().map(|(family, metrics)| format!("{family} {metrics}")).collect();
    screen.detail(&format!(
        "{} metrics, sampled {SAMPLES_PER_SECOND} times a second: {}",
        count(series),
        families.join(", ")
    ))?;

    screen.detail("the newest of some, read back from their leaders:")?;
    let mut rows = Vec::new();
    for metric in DISPLAYED_METRICS {
        if let Some(point) = check::newest(client, table, metric).await? {
            rows.push(vec![
                metric.to_owned(),
                format!("{} UTC", time::format(point.time)),
                screen::number(point.value),
            ]);
        }
    }
    screen.detail(&self::table(&["metric", "ts", "value"], &rows, &[2]))?;

    ns_client(screen, cluster, "showtable").await
}

/// Picks the tablet that leads the most partitions. Ties go to the tablet whose partitions received the most rows.
async fn pick_victim(client: &Client, load: &Load) -> Result<(String, BTreeSet<u32>)> {
    let led = replication::leaders(&replication::partitions(client, DB, TABLE).await?);
    let ledger = load.ledger.lock();
    let rows = |pids: &BTreeSet<u32>| -> u64 {
        pids.iter()
            .filter_map(|pid| ledger.partitions.get(*pid as usize))
            .map(|acks| acks.rows)
            .sum()
    };
    led.into_iter()
        .max_by_key(|(_, pids)| (pids.len(), rows(pids)))
        .context("no partition has a leader")
}

/// Kills a tablet and waits until every partition acknowledges writes again. Returns the longest pause of the
/// partitions that it led.
async fn kill(
    screen: &mut Screen,
    cluster: &mut Cluster,
    client: &Client,
    load: &Load,
    server_index: usize,
    led: &BTreeSet<u32>,
) -> Result<Duration> {
    screen.title("kill -9 of the tablet that leads most, while the writers continue")?;
    load.ledger.lock().reset_pauses();

    let name = cluster.servers[server_index].name();
    let endpoint = cluster.servers[server_index].endpoint.clone();
    let killed = Instant::now();
    let pid = cluster
        .kill(server_index)
        .with_context(|| format!("{name} has ended before it was killed"))?;
    screen.step(&format!(
        "killed {name} at {endpoint} (process {pid}): it led {} of {PARTITIONS} partitions",
        led.len()
    ))?;

    wait_for_failover(screen, load, led, killed).await?;

    // Partitions in which the tablet was a follower also pause, until the nameservers remove it from their in-sync
    // sets.
    load.run_for(LOAD_AFTER_KILL, screen).await?;

    let gap = report_pauses(screen, client, load, led, killed).await?;
    ns_client(screen, cluster, "showopstatus").await?;
    Ok(gap)
}

/// Waits until every partition has acknowledged a row since the kill, those in `led` under a new leader.
async fn wait_for_failover(
    screen: &mut Screen,
    load: &Load,
    led: &BTreeSet<u32>,
    killed: Instant,
) -> Result<()> {
    let has_failed_over = |load: &Load| {
        let ledger = load.ledger.lock();
        ledger.partitions.iter().zip(0u32..).all(|(acks, pid)| {
            if led.contains(&pid) {
                acks.leader_change_since(killed).is_some()
            } else {
                acks.has_ack_since(killed)
            }
        })
    };

    while !has_failed_over(load) {
        ensure!(
            killed.elapsed() < FAILOVER_TIMEOUT,
            "no writes in some partitions {} s after the kill: {:?}",
            FAILOVER_TIMEOUT.as_secs(),
            load.ledger.lock().errors
        );
        screen
            .live(&format!("waiting for new leaders, {:.1} s", killed.elapsed().as_secs_f64()))?;
        tokio::time::sleep(Duration::from_millis(5)).await;
    }

    Ok(())
}

/// Prints the pause and the leader of each partition. Returns the longest pause of those in `led`.
async fn report_pauses(
    screen: &mut Screen,
    client: &Client,
    load: &Load,
    led: &BTreeSet<u32>,
    killed: Instant,
) -> Result<Duration> {
    let leaders: BTreeMap<u32, String> =
        replication::leaders(&replication::partitions(client, DB, TABLE).await?)
            .into_iter()
            .flat_map(|(endpoint, pids)| pids.into_iter().map(move |pid| (pid, endpoint.clone())))
            .collect();

    let mut gap = Duration::ZERO;
    let mut rows = Vec::new();
    for (acks, pid) in load.ledger.lock().partitions.iter().zip(0u32..) {
        let change = acks.leader_change_since(killed);
        let pause = change.map_or(acks.longest_pause(), |change| change.gap());
        if led.contains(&pid) {
            gap = gap.max(pause);
        }

        let epoch = change
            .map_or(acks.epoch.to_string(), |change| format!("{} -> {}", change.from, change.to));
        let before = if led.contains(&pid) { "the killed one" } else { "another" };
        let now = leaders.get(&pid).cloned().unwrap_or_else(|| "-".into());
        rows.push(vec![pid.to_string(), before.into(), now, epoch, seconds(pause)]);
    }

    screen.step(&format!(
        "every partition takes writes again; the longest gap without an acknowledged row: {}",
        seconds(gap)
    ))?;
    screen.detail(&table(
        &["partition", "led before by", "led now by", "epoch", "longest pause"],
        &rows,
        &[0, 4],
    ))?;
    Ok(gap)
}

/// Reads back the rows acknowledged so far, while the writers continue.
async fn check_leaders(
    screen: &mut Screen,
    client: &Client,
    table: &TableHandle,
    load: &Load,
) -> Result<()> {
    screen.live("reading back every acknowledged row")?;
    let ledger = load.ledger.lock().clone();
    let finding = check::read_back(client, table, &ledger, ReadSource::Leaders).await?;

    let lost = finding.lost.len();
    let detail =
        "each read back by key, time and value, from the leaders, with the tablet still down";
    screen
        .step(&format!("{} acknowledged rows, {lost} rows lost: {detail}", count(finding.rows)))?;
    ensure!(
        lost == 0,
        "lost {lost} rows, such as: {}",
        finding.lost.iter().take(3).cloned().collect::<Vec<_>>().join("; ")
    );
    Ok(())
}

/// Restarts the tablet. Returns the time until all replicas had recovered, and how long the writers ran.
async fn restart_tablet(
    screen: &mut Screen,
    cluster: &mut Cluster,
    client: &Client,
    load: &mut Load,
    server_index: usize,
) -> Result<(Duration, Duration)> {
    screen.title("The tablet returns with its own disk")?;
    let restarted = Instant::now();
    cluster.launch(server_index)?;
    cluster.servers[server_index].ready().await?;
    let name = cluster.servers[server_index].name();
    let pid = cluster.servers[server_index].pid().unwrap_or_default();

    screen.step(&format!(
        "started {name} again (process {pid}), ready after {}",
        seconds(restarted.elapsed())
    ))?;

    replication::wait(client, (DB, TABLE), ReplicationGoal::InSync, RECOVERY_TIMEOUT, |missing| {
        Ok(screen.live(missing)?)
    })
    .await?;
    screen.step(&format!(
        "in sync in every partition again, under load, {} after its start",
        seconds(restarted.elapsed())
    ))?;

    // The commit offsets of the replicas can only become equal once the writers have stopped.
    load.finish().await?;
    let load_time = load.started.elapsed();
    replication::wait(
        client,
        (DB, TABLE),
        ReplicationGoal::FullyReplicated,
        RECOVERY_TIMEOUT,
        |missing| Ok(screen.live(missing)?),
    )
    .await?;
    let recovery_time = restarted.elapsed();
    screen.step("whole: every replica alive, in sync, and at its leader's commit offset; no operator command was needed")?;
    Ok((recovery_time, load_time))
}
