//! Every alert that is shipped fires when its trouble is there, and none on a healthy cluster. A Prometheus evaluates
//! the rules of `deploy/monitoring/alerts.yml` without their waiting times while one trouble after the other is caused.
//! Every query of the dashboard is run, and `stela doctor` finds the same troubles.
//!
//! Pass: every alert has fired, none did before the first trouble, and no query is invalid. What depends on the machine
//! (slow syncs, elections, a full disk) may fire before. The drill needs `prometheus` on the PATH.

use std::collections::BTreeSet;
use std::io::Write as _;
use std::net::TcpStream;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use rustix::fs::{Mode, chmod};
use stela_client::{Client, TableHandle};
use stela_common::fs;

use crate::cluster::{AS_STELA, Cluster, Role, Setup, stela};
use crate::drills::operations::metrics::{ALERTS, DASHBOARD, request};
use crate::drills::operations::prometheus::Prometheus;
use crate::drills::{Outcome, Plan};
use crate::faults::{Disk, Faults};
use crate::workload::{await_whole, busiest_leader, create_table};

const WHOLE: Duration = Duration::from_secs(60);
const LOOK: Duration = Duration::from_millis(100);
/// How often in a row no alert must fire on the healthy cluster.
const HEALTHY: usize = 3;
/// These may fire on a healthy cluster, because of the machine.
const OF_MACHINE: [&str; 3] = ["StelaSlowSyncs", "StelaLeaderChanges", "StelaDiskNearlyFull"];
/// Rates over a short time, so that a trouble shows at once.
const RANGES: [(&str, &str); 1] = [("[5m]", "[10s]")];
/// A disk cannot be filled here, so this limit is raised until every disk is above it.
const LIMITS: [(&str, &str); 1] =
    [("stela_tablet_disk_bytes < 0.15", "stela_tablet_disk_bytes < 1.1")];
/// The open files that a tablet may have, and the share of them that it gets.
const FILES: (u32, f64) = (64, 0.83);
/// The table whose partitions have one replica each.
const ALONE: &str = "alone";

/// The alerts, and which of them have fired.
struct Alerts {
    prometheus: Prometheus,
    left: BTreeSet<String>,
}

impl Alerts {
    /// Waits until these alerts fire. Those that do not are left.
    async fn await_firing(&mut self, cause: &str, names: &[&str]) -> Result<()> {
        let begun = Instant::now();
        loop {
            let firing = self.prometheus.firing()?;
            let silent: Vec<_> = names.iter().filter(|name| !firing.contains(**name)).collect();
            if silent.is_empty() {
                println!("{cause}: {} after {:.1?}", names.join(", "), begun.elapsed());
                self.left.retain(|name| !names.contains(&name.as_str()));
                return Ok(());
            }
            if begun.elapsed() > WHOLE {
                println!("{cause}: BROKEN, {silent:?} do not fire");
                return Ok(());
            }
            tokio::time::sleep(LOOK).await;
        }
    }
}

pub(crate) async fn run(_: Plan) -> Result<Outcome> {
    anyhow::ensure!(
        Prometheus::is_installed().await,
        "prometheus is not on the PATH: install the Debian package prometheus"
    );
    let mut cluster = Cluster::start(&Setup { faults: true, ..Setup::default() }).await?;
    let client = cluster.client().await?;
    let table = create_table(&client, "watched", 4, 3).await?;
    create_table(&client, ALONE, 3, 1).await?;
    await_whole(&client, WHOLE).await?;
    let writer = tokio::spawn(put_rows(client.clone(), table));

    let rules = without_waiting(ALERTS);
    let names = ALERTS.lines().filter_map(|line| line.trim().strip_prefix("- alert: "));
    let left = names.map(ToOwned::to_owned).collect();
    let mut alerts = Alerts { prometheus: Prometheus::start(&cluster, &rules).await?, left };
    let mut good = is_silent(&alerts.prometheus).await?;
    good &= queries_work(&alerts.prometheus)?;
    good &= doctor_finds(&cluster, &[])?;

    let schedule = r#"{"to":"/nowhere","every_s":1,"keep":1,"log":false}"#;
    client.admin().conf_set("backup_schedule", schedule).await?;
    alerts.await_firing("backups to a place that does not exist", &["StelaBackupLate"]).await?;

    let tablets = cluster.of(Role::Tablet);
    let slow = Faults { disk: Disk { stall_ms: 200, ..Disk::default() }, ..Faults::default() };
    cluster.order(tablets[0], slow).await?;
    alerts.await_firing("a disk that needs 0.2 s for each sync", &["StelaSlowSyncs"]).await?;
    cluster.order(tablets[0], Faults::default()).await?;
    writer.abort();

    let place = tempfile::tempdir()?;
    constrain(&mut cluster, tablets[0], place.path())?;
    cluster.stop(tablets[0])?;
    cluster.launch(tablets[0])?;
    cluster.await_ready(tablets[0]).await?;
    let _held = connect(&cluster.servers[tablets[0]].endpoint)?;
    let constrained = ["StelaPutsRefused", "StelaCertificateEnds", "StelaManyOpenFiles"];
    let cause = "a tablet with --disk_reserve_mb above its disk, a certificate for a day, and few open files";
    alerts.await_firing(cause, &constrained).await?;

    elect(&mut cluster, &client, &mut alerts).await?;

    let victim = busiest_leader(&client, ALONE).await?.0;
    cluster.kill(cluster.find(&victim).context("a tablet that is not ours")?)?;
    let lost = [
        "StelaServerDown",
        "StelaTabletOffline",
        "StelaPartitionWithoutLeader",
        "StelaPartitionUnderReplicated",
    ];
    alerts.await_firing("a tablet is killed", &lost).await?;
    let (victim, constrained) =
        (format!("tablet {victim} is offline"), &cluster.servers[tablets[0]].endpoint);
    good &= doctor_finds(
        &cluster,
        &[
            &victim,
            &format!("partition is not served: drill/{ALONE}"),
            "partitions have too few replicas in sync: drill/watched",
            &format!("{constrained} refuses puts for lack of disk space"),
            &format!("{constrained} may open only {} files", FILES.0),
            &format!("the certificate of {constrained} ends in 1d"),
            "the last backup is",
        ],
    )?;

    // The leading one goes on and reaches nobody.
    let leader = client.leader().await?;
    for at in cluster.of(Role::Nameserver) {
        if cluster.servers[at].endpoint != leader {
            cluster.kill(at)?;
        }
    }
    let cause = "all nameservers but the leading one are killed";
    alerts.await_firing(cause, &["StelaNoLeadingNameserver"]).await?;

    for (from, to) in LIMITS {
        ensure!(rules.contains(from), "no alert has the limit '{from}'");
        alerts.prometheus.replace_rules(&rules.replace(from, to))?;
        alerts.await_firing(&format!("'{from}' is now '{to}'"), &["StelaDiskNearlyFull"]).await?;
    }
    println!("never fired: {:?}", alerts.left);
    good &= alerts.left.is_empty() && cluster.panics().is_empty();
    Ok(if good { Outcome::Pass } else { Outcome::Fail })
}

/// Whether the report of `stela doctor` has these findings; without any, whether it finds nothing but the machine's disk
/// and that there is no backup.
fn doctor_finds(cluster: &Cluster, troubles: &[&str]) -> Result<bool> {
    let mut doctor = stela()?;
    let report = doctor.args(["doctor", "--nameservers", cluster.nameservers()]).output()?;
    let text = String::from_utf8_lossy(&report.stdout);
    println!("stela doctor: {text}");
    let missing: Vec<_> = troubles.iter().filter(|trouble| !text.contains(**trouble)).collect();
    let found =
        text.lines().filter(|line| line.starts_with("BAD: ") || line.starts_with("WARNING: "));
    let expected = ["the disk of", "of the syncs at", "there is no backup"];
    let healthy = found.clone().all(|line| expected.iter().any(|known| line.contains(known)));
    let good = missing.is_empty()
        && healthy == troubles.is_empty()
        && report.status.success() == (found.count() == 0);
    if !good {
        println!("stela doctor: BROKEN with {}, not found: {missing:?}", report.status);
    }
    Ok(good)
}

/// Writes one row after the other.
async fn put_rows(client: Client, table: Arc<TableHandle>) {
    for n in 0.. {
        if let Err(e) = client.put(&table, vec![table.plain(n.to_string(), "row", n)]).await {
            return println!("the writer ends: {e:?}");
        }
    }
}

/// The rules with alerts that fire at once.
fn without_waiting(rules: &str) -> String {
    let lines = rules.lines().map(|line| match line.split_once("for: ") {
        Some((indent, _)) if indent.trim().is_empty() => format!("{indent}for: 0s\n"),
        _ => format!("{line}\n"),
    });
    RANGES.iter().fold(lines.collect(), |rules, (from, to)| rules.replace(from, to))
}

/// Whether no alert fires on the healthy cluster. On a busy machine, a server may not answer at first.
async fn is_silent(prometheus: &Prometheus) -> Result<bool> {
    let (mut fired, mut silent, begun) = (BTreeSet::new(), 0, Instant::now());
    while silent < HEALTHY {
        if begun.elapsed() > WHOLE {
            println!("healthy cluster: BROKEN, these fire: {fired:?}");
            return Ok(false);
        }
        prometheus.next_evaluation().await?;
        let firing = prometheus.firing()?;
        let wrong = firing.iter().any(|name| !OF_MACHINE.contains(&name.as_str()));
        silent = if wrong { 0 } else { silent + 1 };
        fired.extend(firing);
    }
    println!("healthy cluster: silent; because of this machine, these fired for a time: {fired:?}");
    Ok(true)
}

/// Runs every query of the dashboard, and shows which have no value.
fn queries_work(prometheus: &Prometheus) -> Result<bool> {
    let dashboard: serde_json::Value = serde_json::from_str(DASHBOARD)?;
    let panels = dashboard["panels"].as_array().context("a dashboard without panels")?;
    let (mut queries, mut empty, mut good) = (0, Vec::new(), true);
    for panel in panels {
        for target in panel["targets"].as_array().into_iter().flatten() {
            let query = target["expr"].as_str().context("a panel without a query")?;
            let query = query.replace("$__rate_interval", "10s").replace("$cluster", "drill");
            queries += 1;
            match prometheus.count(&query) {
                Ok(0) => empty.push(panel["title"].to_string()),
                Ok(_) => {}
                Err(e) => {
                    println!("{}: BROKEN, {e:#}", panel["title"]);
                    good = false;
                }
            }
        }
    }
    println!("dashboard: {queries} queries, without a value now: {}", empty.join(", "));
    Ok(good)
}

/// From its next start on, a tablet refuses puts, has a certificate that ends soon, and may open few files.
fn constrain(cluster: &mut Cluster, at: usize, place: &Path) -> Result<()> {
    let server = &mut cluster.servers[at];
    let host = server.endpoint.split(':').next().unwrap_or_default().to_owned();
    for args in [&["ca"][..], &["server", "server", "--days", "1", "--host", &host]] {
        let made = stela()?.arg("cert").args(args).arg("--dir").arg(place).output()?;
        ensure!(made.status.success(), "{args:?}: {}", String::from_utf8_lossy(&made.stderr));
    }
    let file = |name: &str| place.join(name).display().to_string();
    server.extra.flags.extend([
        format!("--tls_cert={}", file("server.pem")),
        format!("--tls_key={}", file("server-key.pem")),
        format!("--disk_reserve_mb={}", u32::MAX),
    ]);
    let (harness, program) = (std::env::current_exe()?, place.join("stela"));
    let harness = harness.display();
    let script = format!("#!/bin/sh\nulimit -n {}\nexec '{harness}' {AS_STELA} \"$@\"\n", FILES.0);
    fs::write(&program, script)?;
    chmod(&program, Mode::RWXU)?;
    server.program = Some(program);
    Ok(())
}

/// Opens connections until a server uses most of its open files.
fn connect(endpoint: &str) -> Result<Vec<TcpStream>> {
    let mut held = Vec::new();
    loop {
        let metrics = request(endpoint, "GET", "/metrics")?;
        let value = |name: &str| {
            let text = metrics.lines().find_map(|line| line.strip_prefix(name));
            text.and_then(|text| text.trim().parse::<f64>().ok()).context("a metric is missing")
        };
        if value("process_open_fds ")? > value("process_max_fds ")? * FILES.1 {
            return Ok(held);
        }
        let mut connection = TcpStream::connect(endpoint)?;
        // A connection without a request would be closed.
        write!(connection, "GET /health HTTP/1.1\r\nHost: {endpoint}\r\n\r\n")?;
        held.push(connection);
    }
}

/// Restarts the leading nameserver again and again.
async fn elect(cluster: &mut Cluster, client: &Client, alerts: &mut Alerts) -> Result<()> {
    for _ in 0..5 {
        let leader = client.leader().await?;
        let at = cluster.find(&leader).context("a nameserver that is not ours")?;
        cluster.stop(at)?;
        cluster.launch(at)?;
        cluster.await_ready(at).await?;
        client.leader().await?;
        alerts.prometheus.next_evaluation().await?;
    }
    alerts.await_firing("the leading nameserver restarts 5 times", &["StelaLeaderChanges"]).await
}
