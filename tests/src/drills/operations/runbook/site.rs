//! A cluster as an operator has it: started by the scripts of `deploy/`, with its servers in a hosts file.
//!
//! The program `stela` is a shell script that runs this binary. It gives each server the faults that the drill orders, and
//! reads more flags and limits for one server from the files `DIRECTORY.args` and `DIRECTORY.env`.

use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use rustix::fs::{Mode, chmod};
use rustix::process::{Pid, Signal, kill_process};
use serde::Deserialize;
use stela_common::fs;
use tokio::process::Command;

use crate::cluster::AS_STELA;
use crate::faults::{self, Faults, Ordered};

/// The longest time until a finding is there, or has ended.
const LIMIT: Duration = Duration::from_secs(60);
/// The longest time until it is known which servers are away.
const KNOWN: Duration = Duration::from_secs(5);
const LOOK: Duration = Duration::from_millis(300);

/// A finding of `stela doctor`.
#[derive(Clone, Debug, Deserialize)]
pub(super) struct Finding {
    pub(super) row: String,
    pub(super) level: String,
    pub(super) finding: String,
    /// One on each line.
    pub(super) commands: Option<String>,
}

pub(super) struct Site {
    root: tempfile::TempDir,
    repository: PathBuf,
    ip: String,
    orders: u64,
}

impl Site {
    /// Three nameservers and three tablets.
    pub(super) async fn start() -> Result<Self> {
        let [a, b, c]: [u8; 3] = rand::random();
        let repository = Path::new(env!("CARGO_MANIFEST_DIR")).join("..").canonicalize()?;
        let site = Self {
            root: tempfile::Builder::new().prefix("stela-runbook-").tempdir()?,
            repository,
            ip: format!("127.{}.{b}.{}", a.clamp(1, 254), c.clamp(2, 254)),
            orders: 0,
        };
        let harness = std::env::current_exe()?;
        let program = format!(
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
        fs::write(site.path("stela"), program)?;
        chmod(site.path("stela"), Mode::RWXU)?;
        let line = |name: &str, port: u16| {
            format!("{}:{port} {}\n", site.ip, site.path(&format!("{name}{port}")).display())
        };
        let lines = |name, ports: std::ops::Range<u16>| -> String {
            ports.map(|port| line(name, port)).collect()
        };
        let (nameservers, tablets) = (lines("nameserver", 6527..6530), lines("tablet", 9527..9530));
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

    /// The directory of the server on that port.
    pub(super) fn dir(&self, port: u16) -> PathBuf {
        self.path(&format!("{}{port}", if port < 9000 { "nameserver" } else { "tablet" }))
    }

    /// Runs a command in the repository as somebody types it, and returns what it printed.
    pub(super) async fn run(&self, command: &str) -> Result<String> {
        let path = std::env::var("PATH").unwrap_or_default();
        let output = Command::new("bash")
            .args(["-c", command])
            .current_dir(&self.repository)
            .env("PATH", format!("{}:{path}", self.root.path().display()))
            .env("openmldb_bin_path", self.path("stela"))
            .env("stela_hosts", self.path("hosts"))
            .env("zk_root_path", "/runbook")
            .env_remove("zk_cluster")
            .stdin(Stdio::null())
            .output()
            .await?;
        let said = [output.stdout, output.stderr].concat();
        let said = String::from_utf8_lossy(&said).into_owned();
        ensure!(output.status.success(), "'{command}' ended with {}: {said}", output.status);
        Ok(said)
    }

    /// A command of `ns_client`.
    pub(super) async fn ns(&self, command: &str) -> Result<String> {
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

    /// Restarts a server, with these flags and limits besides.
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

    pub(super) async fn order(&mut self, port: u16, faults: Faults) -> Result<()> {
        self.orders += 1;
        let control = self.dir(port).with_extension("faults");
        faults::order(&control, Ordered { number: self.orders, faults }, true).await
    }

    /// What `stela doctor` finds now; `None`: no nameserver answers it.
    pub(super) async fn findings(&self) -> Result<Option<Vec<Finding>>> {
        let nameservers = self.nameservers();
        let said = self
            .run(&format!(
                "stela doctor --output json --nameservers {nameservers} 2>/dev/null || true"
            ))
            .await?;
        let findings =
            || serde_json::from_str(&said).with_context(|| format!("doctor says {said}"));
        (!said.is_empty()).then(findings).transpose()
    }

    /// Waits until a finding with that row is there. At first it may be known that something is wrong, and not yet which
    /// server has to be started.
    pub(super) async fn await_finding(&self, row: &str) -> Result<Finding> {
        let begun = Instant::now();
        loop {
            let all = self.findings().await?.unwrap_or_default();
            let found = all.iter().find(|finding| finding.row == row);
            let is_known = |found: &&Finding| found.commands.is_some() || begun.elapsed() > KNOWN;
            if let Some(found) = found.filter(is_known) {
                return Ok(found.clone());
            }
            ensure!(begun.elapsed() < LIMIT, "{row} is not found, but {all:?}");
            tokio::time::sleep(LOOK).await;
        }
    }

    /// Waits until there is no finding with that row.
    pub(super) async fn await_end(&self, row: &str) -> Result<Duration> {
        let begun = Instant::now();
        loop {
            let all = self.findings().await?;
            if all.as_ref().is_some_and(|all| all.iter().all(|finding| finding.row != row)) {
                return Ok(begun.elapsed());
            }
            ensure!(begun.elapsed() < LIMIT, "{row} does not end: {all:?}");
            tokio::time::sleep(LOOK).await;
        }
    }

    /// Waits until nothing is found but what was there before, and no finding with that row.
    pub(super) async fn await_well(&self, row: &str, before: &[String]) -> Result<Duration> {
        let begun = Instant::now();
        loop {
            let Some(mut all) = self.findings().await? else {
                ensure!(begun.elapsed() < LIMIT, "no nameserver answers");
                continue;
            };
            let is_known =
                |finding: &Finding| finding.level == "NOTE" || before.contains(&finding.row);
            all.retain(|finding| finding.row == row || !is_known(finding));
            if all.is_empty() {
                return Ok(begun.elapsed());
            }
            ensure!(begun.elapsed() < LIMIT, "it does not end: {all:?}");
            tokio::time::sleep(LOOK).await;
        }
    }
}

impl Drop for Site {
    fn drop(&mut self) {
        for port in (6527..6530).chain(9527..9530) {
            // Those that do not run are no error.
            let _ = self.signal(port, Signal::KILL);
        }
    }
}
