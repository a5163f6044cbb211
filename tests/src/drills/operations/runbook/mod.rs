//! Tests the rows of the list of findings in `docs/reference/findings.md` on one cluster. For each row, the
//! drill causes the problem, waits until `stela doctor` reports it, runs the suggested commands as printed, and waits
//! until the cluster is healthy.
//!
//! Pass: every problem is reported and resolved. With `--rounds 1`, only the rows that take a few seconds are tested.

mod site;

use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use rustix::process::Signal;
use stela_common::fs;

use self::site::Site;
use crate::drills::{Outcome, Plan};
use crate::faults::{Clock, Disk, Faults};
use crate::wait::until_ok;

/// The rows that this drill tests, in order, each with whether it takes only a few seconds.
const ROWS: [(&str, bool); 22] = [
    ("no-backup", true),
    ("tablet-offline", true),
    ("partition-not-served", true),
    ("nameserver-down", false),
    ("no-majority", true),
    ("auto-failover-off", true),
    ("replicas-missing", true),
    ("few-nameservers", true),
    ("nameserver-without-vote", false),
    ("lost-found", true),
    ("clock", true),
    ("backup-unproven", false),
    ("backup-late", false),
    ("failed-operations", false),
    ("tablet-flapping", false),
    ("slow-disk", false),
    ("disk-full", false),
    ("few-files", false),
    ("certificate", false),
    ("tablet-unreachable", false),
    ("no-figures", false),
    ("memory-full", false),
];

/// The rows that are covered elsewhere, each with the drill or unit test that covers it.
#[cfg(test)]
const COVERED_ELSEWHERE: [(&str, &str); 51] = [
    ("backup-gap", "cli, history"),
    ("upgrade-unfinished", "cli, doctor/upgrades"),
    ("drill", "tests, hooks"),
    ("few-replicas", "cli, doctor/findings"),
    ("weak-min-insync", "cli, replica_counts"),
    ("leaders-unreachable", "cli, doctor/findings"),
    ("tablets-cut-off", "cli, doctor/findings"),
    ("buffers-full", "cli, doctor/findings"),
    ("lease-expired", "cli, doctor/findings"),
    ("log-failing", "cli, doctor/findings"),
    ("no-tablets", "cli, doctor/findings"),
    ("not-a-member", "cli, doctor/findings"),
    ("not-examined", "cli, doctor/findings"),
    ("standby", "cli, doctor/findings"),
    ("writes-stalled", "cli, doctor/findings"),
    ("site-unreachable", "drill standbys"),
    ("standby-lag", "cli, doctor/findings"),
    ("standby-diverged", "drill standby-disasters"),
    ("standby-has-rows", "drill standby-disasters"),
    ("repair-running", "cli, doctor/findings"),
    ("switchover-running", "cli, doctor/findings"),
    ("copies-set-aside", "drill stale-disk"),
    ("longer-copy", "cli, unassigned_copies"),
    ("nameservers-apart", "drill nameserver-latency"),
    ("copy-damaged", "drill disk-corruption"),
    ("disk-nearly-full", "drill alerts"),
    ("no-login", "drill enable-security"),
    ("old-rules", "drill enable-security"),
    ("level-held", "drill rolling-restart, with STELA_OTHER"),
    ("versions", "drill rolling-restart, with STELA_OTHER"),
    ("replica-behind", "cli, doctor/findings"),
    ("backup-here", "cli, doctor/findings"),
    ("few-domains", "cli, doctor/findings"),
    ("tablet-drained", "cli, doctor/findings"),
    ("few-insync-zones", "cli, doctor/findings"),
    ("leader-zone-missing", "cli, doctor/findings"),
    ("few-partitions", "cli, doctor/findings"),
    ("large-partitions", "cli, doctor/findings"),
    ("split-stalled", "cli, doctor/findings"),
    ("long-move", "cli, doctor/findings"),
    ("low-on-space", "cli, doctor/findings"),
    ("misplaced-replicas", "cli, doctor/findings"),
    ("quorum-less-safe", "cli, doctor/findings"),
    ("quota-full", "cli, doctor/findings"),
    ("quota-nearly-full", "cli, doctor/findings"),
    ("writes-less-safe", "cli, doctor/findings"),
    ("zones-incomplete", "cli, doctor/findings"),
    ("single-disk", "cli, settings/min_insync"),
    ("writes-rejected", "cli, settings/min_insync"),
    ("table-survival", "drill zone-loss"),
    ("quorum-survival", "drill zone-loss"),
];

/// The ports of the tablet and the nameserver that the faults target.
const TABLET_PORT: u16 = 9528;
const NAMESERVER_PORT: u16 = 6529;
const COPY_FAILURE_TIMEOUT: Duration = Duration::from_secs(30);
/// A flapping tablet is suspended this many times, for less than the silence after which it would be offline.
const FLAPS: usize = 6;
const FLAP_DURATION: Duration = Duration::from_millis(350);

pub(crate) async fn run(plan: Plan) -> Result<Outcome> {
    let mut site = Site::start().await?;
    fs::create_dir_all(&fs::Disk::real(), site.path("backups"))?;
    site.run(&format!("stela ns-client --nameservers={} --cmd='createdb db'", site.nameservers()))
        .await?;
    site.ns_client("create t 0 4 3").await?;
    site.ns_client("create alone 0 3 1").await?;

    // Findings caused by the test machine, such as a full disk, are not problems of the cluster and are ignored.
    let mut baseline: Vec<String> = Vec::new();
    for (row, _) in ROWS.into_iter().filter(|(_, quick)| *quick || plan.rounds != Some(1)) {
        if row != ROWS[0].0 && baseline.is_empty() {
            let findings = site.findings().await?.into_iter().flatten();
            baseline.extend(findings.map(|finding| finding.row));
        }

        let started = Instant::now();
        match cause_and_resolve(&mut site, row, &baseline).await {
            Ok(clear_time) => println!(
                "{row}: ok, resolved {clear_time:.1?} after the remedy, {:.1?} in all",
                started.elapsed()
            ),
            Err(e) => {
                println!("{row}: BROKEN: {e:#}");
                // The problem persists, so every later row would time out.
                return Ok(Outcome::Fail);
            }
        }
    }
    Ok(Outcome::Pass)
}

/// Causes the problem of `row` and resolves it. Returns how long the finding took to clear after the remedy.
async fn cause_and_resolve(site: &mut Site, row: &str, baseline: &[String]) -> Result<Duration> {
    cause_problem(site, row).await?;
    let finding = site.await_finding(row).await?;
    println!("{row}: {}", finding.finding);

    apply_manual_remedy(site, row).await?;
    let backup_location = site.path("backups").display().to_string();
    for command in finding.commands.iter().flat_map(|commands| commands.lines()) {
        let endpoint = site.endpoint(NAMESERVER_PORT);
        let command = command.replace("LOCATION", &backup_location).replace("ENDPOINT", &endpoint);
        println!("  $ {command}");
        site.run(&command).await?;
    }

    // For these two rows, the suggested commands only diagnose the problem.
    if !["lost-found", "backup-late"].contains(&row) {
        let clear_time = site.await_cleared(row).await?;
        clean_up(site, row).await?;
        if row != ROWS[0].0 {
            site.await_healthy(row, baseline).await?;
        }
        return Ok(clear_time);
    }
    clean_up(site, row).await?;
    site.await_healthy(row, baseline).await
}

async fn cause_problem(site: &mut Site, row: &str) -> Result<()> {
    let endpoint = site.endpoint(TABLET_PORT);
    match row {
        "no-backup" => {}
        "backup-unproven" => {}
        "tablet-offline" | "partition-not-served" => site.signal(TABLET_PORT, Signal::KILL)?,
        "nameserver-down" => site.signal(NAMESERVER_PORT, Signal::KILL)?,
        "no-majority" => {
            site.signal(NAMESERVER_PORT, Signal::KILL)?;
            site.signal(NAMESERVER_PORT - 1, Signal::KILL)?;
        }
        "auto-failover-off" => drop(site.ns_client("confset auto_failover false").await?),
        "replicas-missing" => {
            site.ns_client("confset auto_failover false").await?;
            site.ns_client(&format!("updatetablealive t * {endpoint} no")).await?;
        }
        "few-nameservers" | "nameserver-without-vote" => {
            let nameservers = site.nameservers();
            let removed = site.endpoint(NAMESERVER_PORT);
            site.run(&format!("stela cluster remove {removed} --nameservers {nameservers}"))
                .await?;
            if row == "nameserver-without-vote" {
                restart_with_empty_dir(site).await?;
            }
        }
        "lost-found" => {
            let dir = site.dir(TABLET_PORT).join("lost+found");
            fs::create_dir_all(&fs::Disk::real(), &dir)?;
            fs::write(dir.join("1_0_1_1-1"), "entries")?;
        }
        "clock" => {
            let clock = Clock { offset_ms: 2000, ..Clock::default() };
            site.inject_faults(TABLET_PORT, Faults { clock, ..Faults::default() }).await?;
        }
        "tablet-flapping" => {
            for signal in [Signal::STOP, Signal::CONT].repeat(FLAPS) {
                site.signal(TABLET_PORT, signal)?;
                tokio::time::sleep(FLAP_DURATION).await;
            }
        }
        "slow-disk" => {
            let disk = Disk { stall_ms: 200, ..Disk::default() };
            site.inject_faults(TABLET_PORT, Faults { disk, ..Faults::default() }).await?;
            write_until_reported(site, row).await?;
        }
        "backup-late" => {
            let nameservers = site.nameservers();
            site.run(&format!(
                "stela backup schedule --to /nowhere --every 1s --nameservers {nameservers} || \
                 stela ns-client --nameservers={nameservers} --cmd='confset backup_schedule {{\"to\":\"/nowhere\",\"every_s\":1,\"keep\":1,\"log\":false}}'"
            ))
            .await?;
        }
        "failed-operations" => {
            site.ns_client("delreplica t 0 ENDPOINT".replace("ENDPOINT", &endpoint).as_str())
                .await?;
            site.signal(TABLET_PORT, Signal::STOP)?;
            site.ns_client(&format!("addreplica t 0 {endpoint}")).await?;
            site.signal(TABLET_PORT, Signal::KILL)?;
            await_failed_copy(site).await?;
        }
        "disk-full" => site.restart_with(TABLET_PORT, "--disk_reserve_mb=4294967295", "").await?,
        "memory-full" => fill_memory(site).await?,
        "few-files" => site.restart_with(TABLET_PORT, "", "ulimit -n 1000").await?,
        "certificate" => {
            issue_certificate(site, 1).await?;
            let file = |name: &str| site.path("tls").join(name).display().to_string();
            let flags =
                format!("--tls_cert={}\n--tls_key={}", file("server.pem"), file("server-key.pem"));
            site.restart_with(TABLET_PORT, &flags, "").await?;
        }
        "tablet-unreachable" => listen_elsewhere(site, &endpoint).await?,
        "no-figures" => site.signal(NAMESERVER_PORT, Signal::STOP)?,
        _ => bail!("the drill cannot cause the problem {row}"),
    }
    Ok(())
}

/// Restarts the tablet with a tiny memory limit, and imports more rows than fit.
async fn fill_memory(site: &Site) -> Result<()> {
    // In the first data format, a new table gets no runs, so the tablet cannot free memory by a flush.
    site.ns_client("create large 0 4 3").await?;
    site.restart_with(TABLET_PORT, "--max_memory_mb=1\n--data_format=1", "").await?;

    let row = |n| {
        let time = 1_766_000_000_000_u64 + n;
        format!("{{\"key\":\"k{n}\",\"time\":{time},\"value\":\"v\"}}\n")
    };
    fs::write(site.path("rows.jsonl"), (0..30_000).map(row).collect::<String>())?;

    let rows = site.path("rows.jsonl");
    let nameservers = site.nameservers();
    let to = format!("--db db --table large --nameservers {nameservers}");
    // The import is expected to be rejected once the memory limit is reached.
    let import = format!("timeout 20 stela import -q {} {to}", rows.display());
    let _ = site.run(&import).await;
    Ok(())
}

/// Restarts the tablet on a port other than that of its advertised `endpoint`.
async fn listen_elsewhere(site: &Site, endpoint: &str) -> Result<()> {
    let elsewhere = site.endpoint(TABLET_PORT + 100);
    fs::write(site.dir(TABLET_PORT).with_extension("args"), format!("--listen={elsewhere}\n"))?;

    site.run(&format!("deploy/stop-all.sh {endpoint}")).await?;
    // The script times out, because the tablet does not listen on its advertised address.
    let _ = site.run(&format!("stela_patience=5 deploy/start-all.sh {endpoint}")).await;
    Ok(())
}

async fn await_failed_copy(site: &Site) -> Result<()> {
    until_ok("the copy to the killed tablet has failed", COPY_FAILURE_TIMEOUT, async || {
        let operations = site.ns_client("showopstatus t 0").await?;
        let is_failed_copy =
            |line: &str| line.contains("kAddReplicaOP") && line.contains("kFailed");
        ensure!(operations.lines().any(is_failed_copy), "{operations}");
        Ok(())
    })
    .await
}

/// Writes until there is a finding for `row`. Writes do not wait for a late follower, so a fixed number of them may cause too
/// few slow syncs.
async fn write_until_reported(site: &Site, row: &str) -> Result<()> {
    until_ok("the writes have caused the finding", site::FINDING_TIMEOUT, async || {
        for key in 0..20 {
            site.ns_client(&format!("put t key{key} 1 value")).await?;
        }

        let findings = site.findings().await?.unwrap_or_default();
        ensure!(findings.iter().any(|finding| finding.row == row), "{findings:?}");
        Ok(())
    })
    .await
}

/// Creates a server certificate that is valid for `days` days.
async fn issue_certificate(site: &Site, days: u32) -> Result<()> {
    let dir = site.path("tls").display().to_string();
    let host = site.endpoint(0);
    let host = host.trim_end_matches(":0");
    if !fs::exists(site.path("tls")) {
        site.run(&format!("stela cert ca --dir {dir}")).await?;
    }

    let server = format!("stela cert server server --days {days} --host {host} --dir {dir}");
    site.run(&format!("rm -f {dir}/server.pem {dir}/server-key.pem; {server}")).await?;
    Ok(())
}

/// Restarts the removed nameserver with an empty directory.
async fn restart_with_empty_dir(site: &Site) -> Result<()> {
    let endpoint = site.endpoint(NAMESERVER_PORT);
    site.run(&format!("deploy/stop-all.sh {endpoint}")).await?;
    fs::remove_dir_all(site.dir(NAMESERVER_PORT))?;
    site.run(&format!("deploy/start-all.sh {endpoint}")).await?;
    Ok(())
}

/// Performs the steps of the remedy that are described in prose and have no command.
async fn apply_manual_remedy(site: &mut Site, row: &str) -> Result<()> {
    match row {
        "few-nameservers" => restart_with_empty_dir(site).await?,
        "clock" | "slow-disk" => site.inject_faults(TABLET_PORT, Faults::default()).await?,
        "disk-full" | "memory-full" | "few-files" | "tablet-unreachable" | "failed-operations" => {
            site.restart_with(TABLET_PORT, "", "").await?;
        }
        "certificate" => issue_certificate(site, 365).await?,
        "no-figures" => site.signal(NAMESERVER_PORT, Signal::CONT)?,
        _ => {}
    }
    Ok(())
}

/// Resolves the problems that the suggested commands only diagnose, and undoes the remaining side effects.
async fn clean_up(site: &mut Site, row: &str) -> Result<()> {
    let endpoint = site.endpoint(TABLET_PORT);
    let nameservers = site.nameservers();
    match row {
        "replicas-missing" => drop(site.ns_client("confset auto_failover true").await?),
        "lost-found" => {
            let file = format!("{endpoint} 1_0_1_1-1 --yes --nameservers {nameservers}");
            site.run(&format!("stela lost remove {file}")).await?;
        }
        "backup-late" => {
            site.run(&format!("stela backup schedule --off --nameservers {nameservers}")).await?;
        }
        "failed-operations" => {
            // The restarted tablet accepts no replica before its first heartbeat.
            site.await_cleared("tablet-offline").await?;
            site.ns_client(&format!("addreplica t 0 {endpoint}")).await?;
        }
        "certificate" => site.restart_with(TABLET_PORT, "", "").await?,
        _ => {}
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::path::Path;

    use super::*;

    #[test]
    fn every_finding_has_a_test() {
        let manual = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/reference/findings.md");
        let manual = fs::read_to_string(manual).unwrap();
        let anchor = |line: &'static str| line.split_once("<a id=\"")?.1.split_once('"');
        let manual: &'static str = manual.leak();
        let listed: BTreeSet<&str> = manual.lines().filter_map(anchor).map(|(id, _)| id).collect();
        let elsewhere = COVERED_ELSEWHERE.iter().map(|(row, _)| *row);
        let caused: BTreeSet<&str> = ROWS.iter().map(|(row, _)| *row).chain(elsewhere).collect();
        assert_eq!(caused, listed);
        assert_eq!(caused.len(), ROWS.len() + COVERED_ELSEWHERE.len());
    }
}
