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
    /// A member of the Raft group that stores the metadata.
    Nameserver,
    /// A data server.
    Tablet,
}

impl Role {
    /// Returns the role's name in flags and output.
    #[must_use]
    pub fn word(self) -> &'static str {
        match self {
            Self::Nameserver => "nameserver",
            Self::Tablet => "tablet",
        }
    }
}

/// A handle to a server process. Dropping it kills the process.
pub struct Process {
    /// The file that collects the output of all incarnations.
    pub log: PathBuf,
    child: Option<Child>,
    /// The number of ready messages that earlier incarnations wrote to the log.
    ready_before: usize,
}

impl Process {
    /// Creates a handle whose process has not been started and will write to `log`.
    #[must_use]
    pub fn new(log: PathBuf) -> Self {
        Self { log, child: None, ready_before: 0 }
    }

    /// Starts the process.
    ///
    /// # Errors
    /// Fails if the process is already running or cannot be started.
    pub fn launch(&mut self, mut command: Command) -> Result<()> {
        ensure!(self.child.is_none(), "{} is already running", self.log.display());
        self.ready_before = self.times_ready();

        let output = fs::open_append(&self.log)
            .with_context(|| format!("cannot write {}", self.log.display()))?;
        command.stdin(Stdio::null()).stdout(output.try_clone()?).stderr(output);

        let child = command.spawn();
        let program = command.get_program().to_string_lossy();
        self.child = Some(child.with_context(|| format!("cannot start {program}"))?);
        Ok(())
    }

    /// Waits until the server reports that it is ready.
    ///
    /// # Errors
    /// Fails if the process exits or is not ready within `limit`.
    pub async fn ready(&mut self, limit: Duration) -> Result<()> {
        let deadline = Instant::now() + limit;
        while self.times_ready() <= self.ready_before {
            if let Some(status) = self.exit_status() {
                bail!("exited with {status} before it was ready; last output:\n{}", self.tail());
            }
            if Instant::now() >= deadline {
                bail!("not ready after {limit:?}; last output:\n{}", self.tail());
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        Ok(())
    }

    /// Returns the process id, if the process was started and has not been killed or released.
    #[must_use]
    pub fn pid(&self) -> Option<u32> {
        self.child.as_ref().map(Child::id)
    }

    /// Returns the exit status, if the process has exited on its own.
    pub fn exit_status(&mut self) -> Option<ExitStatus> {
        self.child.as_mut()?.try_wait().ok().flatten()
    }

    /// Kills the process with SIGKILL. Returns its id, or `None` if it is not running.
    pub fn kill(&mut self) -> Option<u32> {
        let mut child = self.child.take()?;
        // The process may have exited already.
        let _ = child.kill();
        let _ = child.wait();
        Some(child.id())
    }

    /// Sends a signal.
    ///
    /// # Errors
    /// Fails if the process is not running.
    pub fn signal(&self, signal: Signal) -> Result<()> {
        let pid = self.pid().and_then(|pid| Pid::from_raw(i32::try_from(pid).ok()?));
        Ok(kill_process(pid.context("it does not run")?, signal)?)
    }

    /// Detaches the process, so that it is no longer killed on drop.
    pub fn release(&mut self) -> Option<Child> {
        self.child.take()
    }

    /// Returns the output of all incarnations so far.
    #[must_use]
    pub fn printed(&self) -> String {
        String::from_utf8_lossy(&fs::read(&self.log).unwrap_or_default()).into_owned()
    }

    /// Returns the last 20 lines of the output, indented.
    #[must_use]
    pub fn tail(&self) -> String {
        let text = self.printed();
        let lines: Vec<&str> = text.lines().collect();
        lines[lines.len().saturating_sub(20)..].iter().map(|line| format!("  | {line}\n")).collect()
    }

    fn times_ready(&self) -> usize {
        // The second message is that of `stela-sql`.
        let is_ready = |line: &&str| {
            (line.starts_with("stela ") && line.contains(" ready at "))
                || line.starts_with("listening on ")
        };
        self.printed().lines().filter(is_ready).count()
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.kill();
    }
}
