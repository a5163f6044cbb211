//! A server as a child process, with its output in a file. The demo, the benchmark and the drills use it.

use std::path::PathBuf;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use rustix::process::{Pid, Signal, kill_process};
use stela_common::fs;

/// The kind of server.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Role {
    /// A member of the group that has the metadata.
    Nameserver,
    /// A server of data.
    Tablet,
}

impl Role {
    /// Its name in flags and output.
    #[must_use]
    pub fn word(self) -> &'static str {
        match self {
            Self::Nameserver => "nameserver",
            Self::Tablet => "tablet",
        }
    }
}

/// The process of a server. It is killed when this is dropped.
pub struct Process {
    /// The file with its output, and that of earlier runs.
    pub log: PathBuf,
    child: Option<Child>,
    /// How often earlier runs were ready.
    ready_before: usize,
}

impl Process {
    /// None yet, with its output in that file.
    #[must_use]
    pub fn new(log: PathBuf) -> Self {
        Self { log, child: None, ready_before: 0 }
    }

    /// Starts it.
    ///
    /// # Errors
    /// It runs already, or cannot be started.
    pub fn launch(&mut self, mut command: Command) -> Result<()> {
        ensure!(self.child.is_none(), "{} runs already", self.log.display());
        self.ready_before = self.times_ready();
        let output = fs::open_append(&self.log)
            .with_context(|| format!("cannot write {}", self.log.display()))?;
        command.stdin(Stdio::null()).stdout(output.try_clone()?).stderr(output);
        let child = command.spawn();
        let program = command.get_program().to_string_lossy();
        self.child = Some(child.with_context(|| format!("cannot start {program}"))?);
        Ok(())
    }

    /// Waits until it says that it is ready.
    ///
    /// # Errors
    /// It has ended, or has not said so in time.
    pub async fn ready(&mut self, limit: Duration) -> Result<()> {
        let deadline = Instant::now() + limit;
        while self.times_ready() <= self.ready_before {
            if let Some(status) = self.ended() {
                bail!("it ended with {status} before it was ready; it said:\n{}", self.tail());
            }
            if Instant::now() >= deadline {
                bail!("it is not ready after {limit:?}; it said:\n{}", self.tail());
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        Ok(())
    }

    /// Its id, if it was started and not stopped.
    #[must_use]
    pub fn pid(&self) -> Option<u32> {
        self.child.as_ref().map(Child::id)
    }

    /// How it ended, if it ended by itself.
    pub fn ended(&mut self) -> Option<ExitStatus> {
        self.child.as_mut()?.try_wait().ok().flatten()
    }

    /// Kills it with SIGKILL. Returns its id; `None`: it does not run.
    pub fn kill(&mut self) -> Option<u32> {
        let mut child = self.child.take()?;
        // It may have ended by itself already.
        let _ = child.kill();
        let _ = child.wait();
        Some(child.id())
    }

    /// Sends a signal.
    ///
    /// # Errors
    /// It does not run.
    pub fn signal(&self, signal: Signal) -> Result<()> {
        let pid = self.pid().and_then(|pid| Pid::from_raw(i32::try_from(pid).ok()?));
        Ok(kill_process(pid.context("it does not run")?, signal)?)
    }

    /// Gives it up, running or not: it is not killed here any more.
    pub fn release(&mut self) -> Option<Child> {
        self.child.take()
    }

    /// Everything that it has said, and earlier runs.
    #[must_use]
    pub fn printed(&self) -> String {
        String::from_utf8_lossy(&fs::read(&self.log).unwrap_or_default()).into_owned()
    }

    /// The last lines of that, indented.
    #[must_use]
    pub fn tail(&self) -> String {
        let text = self.printed();
        let lines: Vec<&str> = text.lines().collect();
        lines[lines.len().saturating_sub(20)..].iter().map(|line| format!("  | {line}\n")).collect()
    }

    fn times_ready(&self) -> usize {
        let is_ready = |line: &&str| line.starts_with("stela ") && line.contains(" ready at ");
        self.printed().lines().filter(is_ready).count()
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.kill();
    }
}
