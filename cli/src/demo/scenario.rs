//! The steps of the demo, in order.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use stela_client::secure::Security;
use stela_client::{Client, TableHandle};
use stela_files::import::time;
use stela_types::plural::pluralize;
use tokio::sync::watch;

use super::commands::ns_client;
use super::metrics::{self, SAMPLES_PER_SECOND};
use super::outcome::Outcome;
use super::{DB, TABLE};
use crate::drill::control::{Action, Control};
use crate::drill::load::{self, Load, WRITERS_PER_PARTITION, check};
use crate::drill::operator::Operator;
use crate::drill::runner::{Drill, Limits};
use crate::drill::topology::Server;
use crate::local::cluster::{Cluster, Processes};
use crate::local::replication::{self, ReplicationGoal};
use crate::local::screen::{self, Screen, count, seconds, table};
use crate::local::server::Role;

const PARTITIONS: u32 = 4;
const REPLICAS: u32 = 3;
/// How long the load runs before the kill, and how long after it until the rows are read back.
const LOAD_BEFORE_KILL: Duration = Duration::from_secs(4);
const LOAD_AFTER_KILL: Duration = Duration::from_secs(2);
/// The time limit for writes to resume, and for all replicas to recover.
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

/// The tablet that the demo kills.
struct Victim {
    server: Server,
    /// Its number among the tablets, from 1.
    number: usize,
    /// The partitions that it leads.
    led: BTreeSet<u32>,
    processes: watch::Receiver<Processes>,
}

impl Victim {
    /// Returns the ID of its current process.
    fn pid(&self) -> u32 {
        let name = format!("tablet{}", self.number);
        self.processes.borrow().iter().find(|it| it.name == name).map_or(0, |process| process.pid)
    }
}

/// Runs the demo with a cluster that has not been started yet.
pub(super) async fn run_steps(screen: &mut Screen, cluster: &mut Cluster) -> Result<Outcome> {
    let (client, table) = start_cluster(screen, cluster).await?;
    let nameservers = cluster.nameservers();
    let load = Load::start(&client, &table, &metrics::sample(cluster.processes())?);
    write_metrics(screen, &nameservers, &client, &table, &load).await?;
    let victim = pick_victim(cluster, &client, &load).await?;

    let security = Security::process_default();
    let control = Control::Local(cluster);
    let mut operator = Operator::new(client, security, control, screen, RECOVERY_TIMEOUT).await?;
    let mut drill = Drill::new(&mut operator, table, load, Limits::default());

    let gap = kill(&mut drill, &victim).await?;
    ns_client(drill.operator.screen, &nameservers, "showopstatus").await?;
    check_leaders(&mut drill).await?;
    let (recovery_time, load_time) = restart_tablet(&mut drill, &victim).await?;

    let finding = drill.read_back_everywhere().await?;
    if let Some(read) = finding.failed_reads.first() {
        bail!("{}", read.error);
    }
    let acked = drill.load.acked();
    let indeterminate = drill.load.ledger.lock().indeterminate;
    drill.operator.screen.step(&format!(
        "read back {} from the leaders and from each of {REPLICAS} replicas: {} lost",
        pluralize(count(acked), "row", "rows"),
        finding.lost.len()
    ))?;

    drop(drill);
    drop(operator);
    let led = victim.led.len();
    let panics = cluster.panics();
    Ok(Outcome { acked, indeterminate, load_time, gap, led, recovery_time, finding, panics })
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
    client.admin().create(&load::table_definition(DB, TABLE, PARTITIONS, REPLICAS)).await?;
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

    ns_client(screen, &cluster.nameservers(), "showtablet").await?;
    Ok((client, table))
}

/// Writes real metrics and shows the rate of acknowledged rows.
async fn write_metrics(
    screen: &mut Screen,
    nameservers: &str,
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
    ensure!(acked > 0, "no row was acknowledged: {:?}", load.ledger.lock().last_error);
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

    ns_client(screen, nameservers, "showtable").await
}

/// Picks the tablet that leads the most partitions. Ties go to the tablet whose partitions received the most rows.
async fn pick_victim(cluster: &Cluster, client: &Client, load: &Load) -> Result<Victim> {
    let led = replication::leaders(&replication::partitions(client, DB, TABLE).await?);
    let ledger = load.ledger.lock();
    let rows = |pids: &BTreeSet<u32>| -> usize {
        let partitions = pids.iter().filter_map(|pid| ledger.writes.partitions.get(*pid as usize));
        partitions.map(|acks| acks.count()).sum()
    };
    let busiest = led.into_iter().max_by_key(|(_, pids)| (pids.len(), rows(pids)));
    let (endpoint, led) = busiest.context("no partition has a leader")?;

    let index = cluster
        .find(&endpoint)
        .with_context(|| format!("{endpoint} leads, but is not one of the demo's tablets"))?;
    let server = Server::new(Role::Tablet, &endpoint);
    Ok(Victim {
        server,
        number: cluster.servers[index].number,
        led,
        processes: cluster.processes(),
    })
}

/// Kills a tablet and waits until every partition acknowledges writes again. Returns the longest pause of the
/// partitions that it led.
async fn kill(drill: &mut Drill<'_, '_>, victim: &Victim) -> Result<Duration> {
    drill
        .operator
        .screen
        .title("kill -9 of the tablet that leads most, while the writers continue")?;

    let pid = victim.pid();
    let killed = Instant::now();
    drill.operator.take_down(Action::Kill, std::slice::from_ref(&victim.server)).await?;
    drill.operator.screen.step(&format!(
        "killed tablet {} at {} (process {pid}): it led {} of {PARTITIONS} partitions",
        victim.number,
        victim.server.endpoint,
        victim.led.len()
    ))?;

    // Partitions in which the tablet was a follower also pause, until it has left their in-sync sets.
    drill.load.run_for(LOAD_AFTER_KILL, drill.operator.screen).await?;
    drill.await_service(&drill.all_pids()).await?;
    report_pauses(drill, &victim.led, killed).await
}

/// Prints the pause and the leader of each partition. Returns the longest pause of those in `led`.
async fn report_pauses(
    drill: &mut Drill<'_, '_>,
    led: &BTreeSet<u32>,
    killed: Instant,
) -> Result<Duration> {
    let leaders: BTreeMap<u32, String> = replication::leaders(&drill.partitions().await?)
        .into_iter()
        .flat_map(|(endpoint, pids)| pids.into_iter().map(move |pid| (pid, endpoint.clone())))
        .collect();

    let mut gap = Duration::ZERO;
    let mut rows = Vec::new();
    for (acks, pid) in drill.load.ledger.lock().writes.partitions.iter().zip(0u32..) {
        let change = acks.leader_change_since(killed);
        let pause =
            change.map_or(acks.longest_pause(killed, Instant::now()), |change| change.gap());
        if led.contains(&pid) {
            gap = gap.max(pause);
        }

        let epoch = change
            .map_or(acks.epoch.to_string(), |change| format!("{} -> {}", change.from, change.to));
        let before = if led.contains(&pid) { "the killed one" } else { "another" };
        let now = leaders.get(&pid).cloned().unwrap_or_else(|| "-".into());
        rows.push(vec![pid.to_string(), before.into(), now, epoch, seconds(pause)]);
    }

    let screen = &mut drill.operator.screen;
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
async fn check_leaders(drill: &mut Drill<'_, '_>) -> Result<()> {
    drill.operator.screen.live("reading back every acknowledged row")?;
    let finding = drill.read_back().read_leaders().await;
    if let Some(problem) = finding.problem() {
        bail!("{problem}");
    }

    let detail =
        "each read back by key, time and value, from the leaders, with the tablet still down";
    let rows = count(finding.rows);
    Ok(drill.operator.screen.step(&format!("{rows} acknowledged rows, 0 rows lost: {detail}"))?)
}

/// Restarts the tablet. Returns the time until all replicas had recovered, and how long the writers ran.
async fn restart_tablet(
    drill: &mut Drill<'_, '_>,
    victim: &Victim,
) -> Result<(Duration, Duration)> {
    let operator = &mut *drill.operator;
    operator.screen.title("The tablet returns with its own disk")?;
    let restarted = Instant::now();
    operator.start(std::slice::from_ref(&victim.server)).await?;
    operator.screen.step(&format!(
        "started tablet {} again (process {}), ready after {}",
        victim.number,
        victim.pid(),
        seconds(restarted.elapsed())
    ))?;

    operator.await_health(None).await?;
    operator.screen.step(&format!(
        "in sync in every partition again, under load, {} after its start",
        seconds(restarted.elapsed())
    ))?;

    // The commit offsets of the replicas can only become equal once the writers have stopped.
    drill.load.finish().await?;
    let load_time = drill.load.started.elapsed();
    replication::wait(
        &operator.client,
        (DB, TABLE),
        ReplicationGoal::FullyReplicated,
        RECOVERY_TIMEOUT,
        |missing| Ok(operator.screen.live(missing)?),
    )
    .await?;
    let recovery_time = restarted.elapsed();
    operator.screen.step("whole: every replica alive, in sync, and at its leader's commit offset; no operator command was needed")?;
    Ok((recovery_time, load_time))
}
