//! One server: its process, its directory, and its log.

use std::ffi::OsString;
use std::ops::{Deref, DerefMut};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use rustix::process::Signal;

use super::child;
use super::cluster::Shape;
use super::process::Process;
pub(crate) use super::process::Role;

/// One server.
pub(crate) struct Server {
    pub(crate) role: Role,
    /// The server's number among those of its role, starting at 1.
    pub(crate) number: usize,
    pub(crate) endpoint: String,
    dir: PathBuf,
    process: Process,
}

impl Deref for Server {
    type Target = Process;

    fn deref(&self) -> &Process {
        &self.process
    }
}

impl DerefMut for Server {
    fn deref_mut(&mut self) -> &mut Process {
        &mut self.process
    }
}

impl Server {
    pub(crate) fn new(role: Role, number: usize, endpoint: String, home: &Path) -> Self {
        let name = format!("{}{number}", role.word());
        let dir = home.join(&name);
        let log = home.join(format!("{name}.log"));
        Self { role, number, endpoint, dir, process: Process::new(log) }
    }

    pub(crate) fn name(&self) -> String {
        format!("{} {}", self.role.word(), self.number)
    }

    /// Starts the server. If `bound` is set, it does not outlive this process.
    pub(crate) fn launch(
        &mut self,
        program: &Path,
        nameservers: &str,
        shape: &Shape,
        bound: bool,
    ) -> Result<()> {
        let mut arguments: Vec<OsString> = vec![format!("--role={}", self.role.word()).into()];
        match self.role {
            Role::Nameserver => {
                arguments.push("--bootstrap".into());
                arguments.extend_from_slice(&shape.nameserver_flags);
            }
            // The tablets share this machine's CPU cores.
            Role::Tablet => {
                let cores = std::thread::available_parallelism().map_or(1, usize::from);
                let threads = (cores / usize::from(shape.tablets)).max(1);
                arguments.push(format!("--threads={threads}").into());
                arguments.extend_from_slice(&shape.tablet_flags);
            }
        }

        // The last occurrence of a flag wins.
        let mut directory = OsString::from("--db_root_path=");
        directory.push(&self.dir);
        arguments.push(format!("--endpoint={}", self.endpoint).into());
        arguments.push(format!("--nameservers={nameservers}").into());
        arguments.push(directory);

        let mut command = child::command(program, &arguments, bound);
        if shape.ignores_environment {
            child::clear_settings(&mut command);
        }
        self.process.launch(command)
    }

    pub(crate) fn is_running(&mut self) -> bool {
        self.pid().is_some() && self.exit_status().is_none()
    }

    /// Waits until the server reports that it is ready.
    pub(crate) async fn ready(&mut self, timeout: Duration) -> Result<()> {
        let name = self.name();
        self.process.ready(timeout).await.context(name)
    }

    /// Sends SIGTERM: the server stops cleanly.
    pub(crate) fn terminate(&self) {
        // The process may have exited already.
        let _ = self.signal(Signal::TERM);
    }

    /// Returns the log lines in which the server reports a panic.
    pub(crate) fn panics(&self) -> Vec<String> {
        let printed = self.printed();
        let panics = printed.lines().filter(|line| line.contains("panicked at"));
        panics.map(|line| format!("{}: {line}", self.name())).collect()
    }
}
