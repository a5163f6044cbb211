//! A cluster deployed as an operator would deploy it: listed in a hosts file and started by the scripts in `deploy/`.
//!
//! The `stela` executable is a wrapper script around the test binary. It enables fault injection for each server, and
//! reads that server's extra flags and resource limits from the files `DIRECTORY.args` and `DIRECTORY.env`.

use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use rustix::fs::{Mode, chmod};
use rustix::process::{Pid, Signal, kill_process};
use serde::Deserialize;
use stela_common::fs;
use tokio::process::Command;

use crate::cluster::{AS_STELA, isolated_command};
use crate::faults::{self, FaultRequest, Faults};

/// The maximum time for a finding to appear or to clear.
pub(super) const FINDING_TIMEOUT: Duration = Duration::from_secs(60);
/// The maximum time for `stela doctor` to determine which servers are down.
const DIAGNOSIS_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(300);

/// A finding of `stela doctor`.
#[derive(Clone, Debug, Deserialize)]
pub(super) struct Finding {
    pub(super) row: String,
    pub(super) level: String,
    pub(super) finding: String,
    /// The suggested commands, one per line.
    pub(super) commands: Option<String>,
}

/// A cluster in a temporary directory, managed with the deployment scripts. Its servers are killed on drop.
pub(super) struct Site {
    root: tempfile::TempDir,
    repository: PathBuf,
    ip: String,
    fault_sequence: u64,
}

impl Site {
    /// Starts three nameservers and three tablets.
    pub(super) async fn start() -> Result<Self> {
        let [a, b, c]: [u8; 3] = rand::random();
        let repository = Path::new(env!("CARGO_MANIFEST_DIR")).join("..").canonicalize()?;
        let site = Self {
            root: tempfile::Builder::new().prefix("stela-runbook-").tempdir()?,
            repository,
            ip: format!("127.{}.{b}.{}", a.clamp(1, 254), c.clamp(2, 254)),
            fault_sequence: 0,
        };

        let harness = std::env::current_exe()?;
        let wrapper = format!(
            "#!/bin/bash\n\
             for word; do case $word in --db_root_path=*) dir=${{word#*=}};; esac; done\n\
             if [[ ${{dir-}} ]]; then\n\
             export {}=$dir.faults\n\
             [[ ! -r $dir.env ]] || source \"$dir.env\"\n\
             [[ ! -r $dir.args ]] || mapfile -t more <\"$dir.args\"\n\
             fi\n\
             exec '{}' {AS_STELA} \"$@\" \"${{more[@]}}\"\n",
            faults::ENVIRONMENT,
            harness.display()
        );
        fs::write(site.path("stela"), wrapper)?;
        chmod(site.path("stela"), Mode::RWXU)?;

        let line = |name: &str, port: u16| {
            format!("{}:{port} {}\n", site.ip, site.path(&format!("{name}{port}")).display())
        };
        let lines = |name, ports: std::ops::Range<u16>| -> String {
            ports.map(|port| line(name, port)).collect()
        };
        let nameservers = lines("nameserver", 6527..6530);
        let tablets = lines("tablet", 9527..9530);
        fs::write(site.path("hosts"), format!("[nameserver]\n{nameservers}[tablet]\n{tablets}"))?;

        site.run("deploy/start-all.sh").await?;
        Ok(site)
    }

    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.root.path().join(name)
    }

    pub(super) fn nameservers(&self) -> String {
        [6527, 6528, 6529].map(|port| self.endpoint(port)).join(",")
    }

    pub(super) fn endpoint(&self, port: u16) -> String {
        format!("{}:{port}", self.ip)
    }

    /// Returns the data directory of the server on `port`.
    pub(super) fn dir(&self, port: u16) -> PathBuf {
        self.path(&format!("{}{port}", if port < 9000 { "nameserver" } else { "tablet" }))
    }

    /// Runs a shell command in the repository root, and returns its stdout followed by its stderr.
    pub(super) async fn run(&self, command: &str) -> Result<String> {
        let path = std::env::var("PATH").unwrap_or_default();
        let output = Command::from(isolated_command("bash"))
            .args(["-c", command])
            .current_dir(&self.repository)
            .env("PATH", format!("{}:{path}", self.root.path().display()))
            // The repository's env.sh may name the user's own cluster.
            .env("stela_env", "/dev/null")
            .env("openmldb_bin_path", self.path("stela"))
            .env("stela_hosts", self.path("hosts"))
            .env("zk_root_path", "/runbook")
            .env_remove("zk_cluster")
            .stdin(Stdio::null())
            .output()
            .await?;

        let printed = [output.stdout, output.stderr].concat();
        let printed = String::from_utf8_lossy(&printed).into_owned();
        ensure!(output.status.success(), "'{command}' failed with {}: {printed}", output.status);
        Ok(printed)
    }

    /// Runs an `ns_client` command.
    pub(super) async fn ns_client(&self, command: &str) -> Result<String> {
        let nameservers = self.nameservers();
        let line = format!(
            "stela ns-client --strict_exit --nameservers={nameservers} --database=db --cmd='{command}'"
        );
        self.run(&line).await
    }

    pub(super) fn signal(&self, port: u16, signal: Signal) -> Result<()> {
        let pid = fs::read_to_string(self.dir(port).with_extension("pid"))?;
        let pid = pid.trim().parse().ok().and_then(Pid::from_raw).context("no process id")?;
        Ok(kill_process(pid, signal)?)
    }

    /// Restarts a server with extra flags and resource limits. An empty string removes the previous ones.
    pub(super) async fn restart_with(&self, port: u16, flags: &str, limits: &str) -> Result<()> {
        let dir = self.dir(port);
        for (kind, text) in [("args", flags), ("env", limits)] {
            let file = dir.with_extension(kind);
            match text {
                "" if fs::exists(&file) => fs::remove_file(file)?,
                "" => {}
                text => fs::write(file, format!("{text}\n"))?,
            }
        }

        let endpoint = self.endpoint(port);
        self.run(&format!("deploy/stop-all.sh {endpoint}")).await?;
        self.run(&format!("deploy/start-all.sh {endpoint}")).await?;
        Ok(())
    }

    /// Replaces the faults that are injected into the server on `port`.
    pub(super) async fn inject_faults(&mut self, port: u16, faults: Faults) -> Result<()> {
        self.fault_sequence += 1;
        let control = self.dir(port).with_extension("faults");
        faults::request_faults(&control, FaultRequest { number: self.fault_sequence, faults }, true)
            .await
    }

    /// Returns the current findings of `stela doctor`, or `None` if no nameserver responds.
    pub(super) async fn findings(&self) -> Result<Option<Vec<Finding>>> {
        let nameservers = self.nameservers();
        let report = self
            .run(&format!(
                "stela doctor --output json --nameservers {nameservers} 2>/dev/null || true"
            ))
            .await?;
        if report.is_empty() {
            return Ok(None);
        }

        let findings = serde_json::from_str(&report)
            .with_context(|| format!("invalid output of stela doctor: {report}"))?;
        Ok(Some(findings))
    }

    /// Waits for a finding for `row`. A finding without commands is accepted only after [`DIAGNOSIS_TIMEOUT`], because
    /// `stela doctor` may detect a problem before it knows which server must be started.
    pub(super) async fn await_finding(&self, row: &str) -> Result<Finding> {
        let started = Instant::now();
        loop {
            let findings = self.findings().await?.unwrap_or_default();
            let finding = findings.iter().find(|finding| finding.row == row);
            let is_diagnosed = |finding: &&Finding| {
                finding.commands.is_some() || started.elapsed() > DIAGNOSIS_TIMEOUT
            };
            if let Some(finding) = finding.filter(is_diagnosed) {
                return Ok(finding.clone());
            }

            ensure!(
                started.elapsed() < FINDING_TIMEOUT,
                "no finding for {row}; findings: {findings:?}"
            );
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits until there is no finding for `row`, and returns how long that took.
    pub(super) async fn await_cleared(&self, row: &str) -> Result<Duration> {
        let started = Instant::now();
        loop {
            let findings = self.findings().await?;
            if findings
                .as_ref()
                .is_some_and(|findings| findings.iter().all(|finding| finding.row != row))
            {
                return Ok(started.elapsed());
            }

            ensure!(
                started.elapsed() < FINDING_TIMEOUT,
                "the finding {row} has not cleared: {findings:?}"
            );
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits until there is no finding for `row`, and all other findings are notes or are listed in `baseline`.
    pub(super) async fn await_healthy(&self, row: &str, baseline: &[String]) -> Result<Duration> {
        let started = Instant::now();
        loop {
            let Some(mut findings) = self.findings().await? else {
                ensure!(started.elapsed() < FINDING_TIMEOUT, "no nameserver answers");
                continue;
            };

            let is_tolerated =
                |finding: &Finding| finding.level == "NOTE" || baseline.contains(&finding.row);
            findings.retain(|finding| finding.row == row || !is_tolerated(finding));
            if findings.is_empty() {
                return Ok(started.elapsed());
            }

            ensure!(started.elapsed() < FINDING_TIMEOUT, "findings have not cleared: {findings:?}");
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

impl Drop for Site {
    fn drop(&mut self) {
        for port in (6527..6530).chain(9527..9530) {
            // Errors are ignored, because the server may already have exited.
            let _ = self.signal(port, Signal::KILL);
        }
    }
}
