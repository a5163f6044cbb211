//! Checks that every shipped alert fires when its problem occurs, and that none fires on a healthy cluster. Prometheus
//! evaluates the rules in `deploy/monitoring/alerts.yml`, with their `for` durations set to zero, while the drill
//! causes one problem after another. The drill also runs every dashboard query, and checks that `stela doctor` reports
//! the same problems.
//!
//! Pass: every alert has fired, none fired before the first problem, and every query is valid. Alerts that depend on
//! the test machine (slow syncs, elections, a full disk) may fire earlier. The drill needs `prometheus` on the PATH.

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
use stela_proto::nameserver::AddStandby;
use stela_proto::nameserver::change_replication_request::Change;

use crate::cluster::{AS_STELA, Cluster, Role, Setup, stela};
use crate::drills::operations::metrics::{ALERTS, DASHBOARD, request};
use crate::drills::operations::prometheus::Prometheus;
use crate::drills::{Outcome, Plan};
use crate::faults::{Disk, Faults};
use crate::workload::{DB, await_fully_replicated, busiest_leader, create_table};

const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The number of consecutive checks in which no alert may fire on the healthy cluster.
const REQUIRED_SILENT_CHECKS: usize = 3;
/// Alerts that the test machine itself can trigger on a healthy cluster.
const MACHINE_DEPENDENT_ALERTS: [&str; 3] =
    ["StelaSlowSyncs", "StelaLeaderChanges", "StelaDiskNearlyFull"];
/// Replacements that shorten the rate windows, so that a problem shows up quickly.
const RATE_WINDOW_OVERRIDES: [(&str, &str); 1] = [("[5m]", "[10s]")];
/// The drill cannot fill a disk, so it raises the free-space threshold until every disk triggers the alert.
const THRESHOLD_OVERRIDES: [(&str, &str); 1] =
    [("stela_tablet_disk_bytes < 0.15", "stela_tablet_disk_bytes < 1.1")];
/// The open-file limit of the constrained tablet, and the fraction of it that the drill uses up.
const OPEN_FILES: (u32, f64) = (64, 0.83);
/// The table whose partitions have one replica each.
const UNREPLICATED_TABLE: &str = "alone";
/// The table whose partitions have two replicas each.
const PAIRED_TABLE: &str = "pairs";

/// Tracks which alerts have not fired yet.
struct AlertTracker {
    prometheus: Prometheus,
    unfired: BTreeSet<String>,
}

impl AlertTracker {
    /// Waits until all the named alerts fire. On a timeout they remain in `unfired`, which fails the drill.
    async fn await_firing(&mut self, cause: &str, names: &[&str]) -> Result<()> {
        let started = Instant::now();
        loop {
            let firing = self.prometheus.firing()?;
            let silent: Vec<_> = names.iter().filter(|name| !firing.contains(**name)).collect();
            if silent.is_empty() {
                println!("{cause}: {} after {:.1?}", names.join(", "), started.elapsed());
                self.unfired.retain(|name| !names.contains(&name.as_str()));
                return Ok(());
            }

            if started.elapsed() > WAIT_TIMEOUT {
                println!("{cause}: BROKEN, {silent:?} do not fire");
                return Ok(());
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

pub(crate) async fn run(_: Plan) -> Result<Outcome> {
    anyhow::ensure!(
        Prometheus::is_installed().await,
        "prometheus is not on the PATH: install the Debian package prometheus"
    );

    let mut cluster = Cluster::start(&Setup { faults: true, ..Setup::production() }).await?;
    let client = cluster.client().await?;
    let table = create_table(&client, "watched", 4, 3).await?;
    create_table(&client, UNREPLICATED_TABLE, 3, 1).await?;
    create_table(&client, PAIRED_TABLE, 3, 2).await?;
    // Balancing would move the unreplicated partition off the tablet that later runs out of space.
    client.admin().conf_set("auto_balance", "false").await?;
    await_fully_replicated(&client, WAIT_TIMEOUT).await?;
    let writer = tokio::spawn(put_rows(client.clone(), table));

    let rules = with_immediate_alerts(ALERTS);
    let names = ALERTS.lines().filter_map(|line| line.trim().strip_prefix("- alert: "));
    let unfired = names.map(ToOwned::to_owned).collect();
    let mut alerts =
        AlertTracker { prometheus: Prometheus::start(&cluster, &rules).await?, unfired };
    let mut passed = is_silent(&alerts.prometheus).await?;
    passed &= check_dashboard_queries(&alerts.prometheus)?;
    passed &= doctor_finds(&cluster, &[])?;

    let schedule = r#"{"to":"/nowhere","every_s":1,"keep":1,"log":false}"#;
    client.admin().conf_set("backup_schedule", schedule).await?;
    alerts.await_firing("backups to a location that does not exist", &["StelaBackupLate"]).await?;
    let with_gap = r#"{"time":1,"elsewhere":true,"gap_ms":60000}"#;
    client.admin().conf_set("backup_made", with_gap).await?;
    alerts.await_firing("the record of a backup after a gap", &["StelaBackupGap"]).await?;

    let tablets = cluster.servers_with_role(Role::Tablet);
    let slow = Faults { disk: Disk { stall_ms: 200, ..Disk::default() }, ..Faults::default() };
    cluster.inject_faults(tablets[0], slow).await?;
    alerts.await_firing("a disk that needs 0.2 s for each sync", &["StelaSlowSyncs"]).await?;
    cluster.inject_faults(tablets[0], Faults::default()).await?;
    writer.abort();

    exceed_quota(&client, &mut alerts).await?;
    add_standby_without_tablets(&client, &mut alerts).await?;

    let temp_dir = tempfile::tempdir()?;
    constrain_tablet(&mut cluster, tablets[0], temp_dir.path())?;
    cluster.stop(tablets[0])?;
    let reduced = ["StelaSurvivalReduced", "StelaWritesOnSingleDisk"];
    alerts.await_firing("one of two replicas is stopped", &reduced).await?;
    client.drop_table(DB, PAIRED_TABLE).await?;
    cluster.launch(tablets[0])?;
    cluster.await_ready(tablets[0]).await?;
    let _connections = use_up_file_descriptors(&cluster.servers[tablets[0]].endpoint)?;
    let constrained = ["StelaPutsRefused", "StelaCertificateEnds", "StelaManyOpenFiles"];
    let cause = "a tablet with --disk_reserve_mb above its disk, a certificate for a day, and few open files";
    alerts.await_firing(cause, &constrained).await?;

    force_elections(&mut cluster, &client, &mut alerts).await?;
    passed &= kill_tablet(&mut cluster, &client, &mut alerts, tablets[0]).await?;
    break_quorum(&mut cluster, &client, &mut alerts).await?;
    raise_thresholds(&rules, &mut alerts).await?;

    println!("never fired: {:?}", alerts.unfired);
    passed &= alerts.unfired.is_empty() && cluster.panics().is_empty();
    Ok(if passed { Outcome::Pass } else { Outcome::Fail })
}

/// Sets a quota that the database exceeds, waits for the alerts, and removes the quota.
async fn exceed_quota(client: &Client, alerts: &mut AlertTracker) -> Result<()> {
    client.admin().set_quota(DB, Some(1), None).await?;
    alerts
        .await_firing(
            "a storage quota of one byte",
            &["StelaQuotaNearlyFull", "StelaQuotaFull", "StelaClusterUnhealthy"],
        )
        .await?;
    client.admin().set_quota(DB, Some(0), None).await?;
    Ok(())
}

/// Kills a tablet with an unreplicated partition, and waits for the alerts. Returns whether `stela doctor` reports
/// the problems that have accumulated, including those of the `constrained` tablet.
async fn kill_tablet(
    cluster: &mut Cluster,
    client: &Client,
    alerts: &mut AlertTracker,
    constrained: usize,
) -> Result<bool> {
    let victim = busiest_leader(client, UNREPLICATED_TABLE).await?.0;
    cluster.kill(cluster.find(&victim).context("unknown tablet endpoint")?)?;
    let lost = [
        "StelaServerDown",
        "StelaTabletOffline",
        "StelaPartitionWithoutLeader",
        "StelaPartitionUnderReplicated",
    ];
    alerts.await_firing("a tablet is killed", &lost).await?;

    let constrained = &cluster.servers[constrained].endpoint;
    doctor_finds(
        cluster,
        &[
            &format!("tablet {victim} is offline"),
            &format!("partition is not served: drill/{UNREPLICATED_TABLE}"),
            "partitions have too few replicas in sync: drill/watched",
            &format!("{constrained} refuses puts for lack of disk space"),
            &format!("{constrained} may open only {} files", OPEN_FILES.0),
            &format!("the certificate of {constrained} expires in 1d"),
            "the last backup is",
        ],
    )
}

/// Kills all nameservers but the leading one, which keeps running without a majority, and waits for the alert.
async fn break_quorum(
    cluster: &mut Cluster,
    client: &Client,
    alerts: &mut AlertTracker,
) -> Result<()> {
    cluster.audit.allow_broken_end("the faults accumulate until every alert has fired");
    let leader = client.leader().await?;
    for nameserver in cluster.servers_with_role(Role::Nameserver) {
        if cluster.servers[nameserver].endpoint != leader {
            cluster.kill(nameserver)?;
        }
    }

    let cause = "all nameservers but the leading one are killed";
    alerts.await_firing(cause, &["StelaNoLeadingNameserver"]).await
}

/// Applies [`THRESHOLD_OVERRIDES`] to the rules, and waits for the alert.
async fn raise_thresholds(rules: &str, alerts: &mut AlertTracker) -> Result<()> {
    for (from, to) in THRESHOLD_OVERRIDES {
        ensure!(rules.contains(from), "no alert has the limit '{from}'");
        alerts.prometheus.replace_rules(&rules.replace(from, to))?;
        alerts.await_firing(&format!("'{from}' is now '{to}'"), &["StelaDiskNearlyFull"]).await?;
    }
    Ok(())
}

/// Adds a standby that can never create its tables, waits for the alert, and removes the standby.
async fn add_standby_without_tablets(client: &Client, alerts: &mut AlertTracker) -> Result<()> {
    let mut standby =
        Cluster::start(&Setup { nameservers: 1, tablets: 1, ..Setup::production() }).await?;
    standby.audit.allow_broken_end("the standby must lag, so its only tablet stays down");
    standby.kill(standby.servers_with_role(Role::Tablet)[0])?;
    let add = AddStandby {
        alias: "west".into(),
        nameservers: vec![standby.nameservers().into()],
        ..AddStandby::default()
    };
    client.admin().change_replication(Change::Add(add)).await?;
    alerts.await_firing("a standby without a running tablet", &["StelaStandbyLags"]).await?;
    client.admin().change_replication(Change::Remove("west".into())).await?;
    Ok(())
}

/// Returns whether `stela doctor` reports all of `problems`. If `problems` is empty, the report may mention only the
/// machine's disk and the missing backup.
fn doctor_finds(cluster: &Cluster, problems: &[&str]) -> Result<bool> {
    let mut doctor = stela()?;
    let report = doctor.args(["doctor", "--nameservers", cluster.nameservers()]).output()?;
    let text = String::from_utf8_lossy(&report.stdout);
    println!("stela doctor: {text}");

    let missing: Vec<_> = problems.iter().filter(|problem| !text.contains(**problem)).collect();
    let findings =
        text.lines().filter(|line| line.starts_with("BAD: ") || line.starts_with("WARNING: "));
    let expected = ["the disk of", "of the syncs at", "there is no backup"];
    let healthy = findings.clone().all(|line| expected.iter().any(|phrase| line.contains(phrase)));
    let passed = missing.is_empty()
        && healthy == problems.is_empty()
        && report.status.success() == (findings.count() == 0);

    if !passed {
        println!("stela doctor: BROKEN with {}, not found: {missing:?}", report.status);
    }
    Ok(passed)
}

/// Writes rows sequentially until a write fails.
async fn put_rows(client: Client, table: Arc<TableHandle>) {
    for n in 0.. {
        if let Err(e) = client.put(&table, vec![table.plain(n.to_string(), "row", n)]).await {
            return println!("the writer has stopped: {e:?}");
        }
    }
}

/// Rewrites the rules so that alerts fire immediately.
fn with_immediate_alerts(rules: &str) -> String {
    let lines = rules.lines().map(|line| match line.split_once("for: ") {
        Some((indent, _)) if indent.trim().is_empty() => format!("{indent}for: 0s\n"),
        _ => format!("{line}\n"),
    });
    RATE_WINDOW_OVERRIDES.iter().fold(lines.collect(), |rules, (from, to)| rules.replace(from, to))
}

/// Returns whether no alert fires on the healthy cluster. Alerts are tolerated at first, because a server may be slow
/// to respond on a busy machine.
async fn is_silent(prometheus: &Prometheus) -> Result<bool> {
    let mut fired = BTreeSet::new();
    let mut silent = 0;
    let started = Instant::now();
    while silent < REQUIRED_SILENT_CHECKS {
        if started.elapsed() > WAIT_TIMEOUT {
            println!("healthy cluster: BROKEN, these fire: {fired:?}");
            return Ok(false);
        }

        prometheus.next_evaluation().await?;
        let firing = prometheus.firing()?;
        let has_unexpected =
            firing.iter().any(|name| !MACHINE_DEPENDENT_ALERTS.contains(&name.as_str()));
        silent = if has_unexpected { 0 } else { silent + 1 };
        fired.extend(firing);
    }

    println!("healthy cluster: silent; because of this machine, these fired for a time: {fired:?}");
    Ok(true)
}

/// Runs every dashboard query, prints the panels that have no data, and returns whether all queries are valid.
fn check_dashboard_queries(prometheus: &Prometheus) -> Result<bool> {
    let dashboard: serde_json::Value = serde_json::from_str(DASHBOARD)?;
    let panels = dashboard["panels"].as_array().context("a dashboard without panels")?;

    let mut queries = 0;
    let mut empty = Vec::new();
    let mut all_valid = true;
    for panel in panels {
        for target in panel["targets"].as_array().into_iter().flatten() {
            let query = target["expr"].as_str().context("a panel without a query")?;
            let query = query.replace("$__rate_interval", "10s").replace("$cluster", "drill");
            queries += 1;
            match prometheus.count_series(&query) {
                Ok(0) => empty.push(panel["title"].to_string()),
                Ok(_) => {}
                Err(e) => {
                    println!("{}: BROKEN, {e:#}", panel["title"]);
                    all_valid = false;
                }
            }
        }
    }

    println!("dashboard: {queries} queries, without a value now: {}", empty.join(", "));
    Ok(all_valid)
}

/// Configures a tablet so that, from its next start, it rejects puts, has a certificate that expires soon, and has a
/// low open-file limit.
fn constrain_tablet(cluster: &mut Cluster, index: usize, dir: &Path) -> Result<()> {
    let server = &mut cluster.servers[index];
    let host = server.endpoint.split(':').next().unwrap_or_default().to_owned();
    for args in [&["ca"][..], &["server", "server", "--days", "1", "--host", &host]] {
        let output = stela()?.arg("cert").args(args).arg("--dir").arg(dir).output()?;
        ensure!(output.status.success(), "{args:?}: {}", String::from_utf8_lossy(&output.stderr));
    }

    let file = |name: &str| dir.join(name).display().to_string();
    server.extra.flags.extend([
        format!("--tls_cert={}", file("server.pem")),
        format!("--tls_key={}", file("server-key.pem")),
        format!("--disk_reserve_mb={}", u32::MAX),
    ]);

    // A wrapper script lowers the open-file limit before it starts the tablet.
    let harness = std::env::current_exe()?;
    let wrapper = dir.join("stela");
    let harness = harness.display();
    let script =
        format!("#!/bin/sh\nulimit -n {}\nexec '{harness}' {AS_STELA} \"$@\"\n", OPEN_FILES.0);
    fs::write(&wrapper, script)?;
    chmod(&wrapper, Mode::RWXU)?;
    server.program = Some(wrapper);
    Ok(())
}

/// Opens connections until the server has used most of its file descriptors.
fn use_up_file_descriptors(endpoint: &str) -> Result<Vec<TcpStream>> {
    let mut connections = Vec::new();
    loop {
        let metrics = request(endpoint, "GET", "/metrics")?;
        let value = |name: &str| {
            let text = metrics.lines().find_map(|line| line.strip_prefix(name));
            text.and_then(|text| text.trim().parse::<f64>().ok()).context("a metric is missing")
        };
        if value("process_open_fds ")? > value("process_max_fds ")? * OPEN_FILES.1 {
            return Ok(connections);
        }

        let mut connection = TcpStream::connect(endpoint)?;
        // The server would close a connection that sends no request.
        write!(connection, "GET /health HTTP/1.1\r\nHost: {endpoint}\r\n\r\n")?;
        connections.push(connection);
    }
}

/// Restarts the leading nameserver five times, and waits for the alert on leader changes.
async fn force_elections(
    cluster: &mut Cluster,
    client: &Client,
    alerts: &mut AlertTracker,
) -> Result<()> {
    for _ in 0..5 {
        let leader = client.leader().await?;
        let index = cluster.find(&leader).context("unknown nameserver endpoint")?;
        cluster.stop(index)?;
        cluster.launch(index)?;
        cluster.await_ready(index).await?;
        client.leader().await?;
        alerts.prometheus.next_evaluation().await?;
    }
    alerts.await_firing("the leading nameserver restarts 5 times", &["StelaLeaderChanges"]).await
}
