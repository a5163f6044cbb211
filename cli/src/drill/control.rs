//! Stops, kills and starts servers: as child processes, or through the operator's hook.
//!
//! Invariant: a hook gets the address as an argument, and no shell is involved.

use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use futures::future::join_all;
use rustix::fs::{Access, access};
use rustix::process::{Pid, Signal, kill_process_group};
use tokio::io::AsyncReadExt as _;
use tokio::net::unix::pipe;
use tokio::sync::watch;

use super::topology::Server;
use crate::local::cluster::Cluster;

/// The amount of a hook's last output that an error quotes.
const MAX_OUTPUT_BYTES: usize = 600;
/// How long the output of a hook that has failed may still take to arrive.
const OUTPUT_TIMEOUT: Duration = Duration::from_millis(200);

/// What is done to a server.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Action {
    /// Shuts it down cleanly.
    Stop,
    /// Ends its process without warning.
    Kill,
    /// Starts it, unless it is running.
    Start,
}

impl Action {
    pub(crate) fn word(self) -> &'static str {
        match self {
            Self::Stop => "stop",
            Self::Kill => "kill",
            Self::Start => "start",
        }
    }
}

/// The error of a hook that was killed because it ran too long.
#[derive(Debug, thiserror::Error)]
#[error("it was still running after the --step-timeout of {0:?}")]
pub(crate) struct HookTimeout(Duration);

/// The means by which servers are controlled.
pub(crate) enum Control<'a> {
    Local(&'a mut Cluster),
    Hook(Hook),
    /// The operator has given no hook, and starts the servers personally.
    Manual,
}

impl Control<'_> {
    /// Applies an action to all servers at once, and waits for every outcome even if one fails.
    pub(crate) async fn apply(
        &mut self,
        action: Action,
        servers: &[Server],
        timeout: Duration,
    ) -> Result<()> {
        match self {
            Self::Local(cluster) => {
                for server in servers {
                    apply_locally(cluster, action, server, timeout).await?;
                }
                Ok(())
            }
            Self::Hook(hook) => {
                let runs = servers.iter().map(|server| hook.run(action, server, timeout));
                join_all(runs).await.into_iter().collect()
            }
            Self::Manual => match servers.first() {
                Some(server) => bail!("{server} is stopped: start it, or give --hook"),
                None => Ok(()),
            },
        }
    }

    /// Fails if a child process has exited on its own.
    pub(crate) fn check_processes(&mut self) -> Result<()> {
        if let Self::Local(cluster) = self {
            let exits = cluster.describe_exits();
            ensure!(exits.is_empty(), "{exits}");
        }
        Ok(())
    }
}

async fn apply_locally(
    cluster: &mut Cluster,
    action: Action,
    server: &Server,
    timeout: Duration,
) -> Result<()> {
    let index = cluster
        .find(&server.endpoint)
        .with_context(|| format!("{server} is not part of the temporary cluster"))?;

    match action {
        Action::Stop => cluster.stop_server(index, timeout).await?,
        Action::Kill => drop(cluster.kill(index)),
        Action::Start if cluster.servers[index].pid().is_none() => cluster.launch(index)?,
        Action::Start => {}
    }
    Ok(())
}

/// An executable that is run as `FILE stop|kill|start nameserver|tablet HOST:PORT`.
pub(crate) struct Hook(PathBuf);

impl Hook {
    pub(crate) fn open(path: &Path) -> Result<Self> {
        // An absolute path is not looked up in `PATH`.
        let path = std::path::absolute(path).context("--hook must name a file")?;
        ensure!(
            path.is_file() && access(&path, Access::EXEC_OK).is_ok(),
            "--hook {} is not an executable file: correct the path, or run chmod +x",
            path.display()
        );
        Ok(Self(path))
    }

    pub(crate) fn path(&self) -> &Path {
        &self.0
    }

    async fn run(&self, action: Action, server: &Server, timeout: Duration) -> Result<()> {
        let description = format!("the hook could not {} {server}", action.word());
        let (reader, writer) = std::io::pipe()?;
        let mut output = collect_output(reader.into())?;

        // In its own process group, the hook does not receive Ctrl-C, and completes its action.
        let mut child = tokio::process::Command::new(&self.0)
            .args([action.word(), server.role.word(), &server.endpoint])
            .stdin(Stdio::null())
            .stdout(writer.try_clone()?)
            .stderr(writer)
            .process_group(0)
            .spawn()
            .with_context(|| format!("{description}: cannot run {}", self.0.display()))?;

        let cause = match tokio::time::timeout(timeout, child.wait()).await {
            Ok(status) => match status? {
                status if status.success() => return Ok(()),
                status => format!("it ended with {status}"),
            },
            Err(_) => {
                if let Some(group) = child.id().and_then(|id| Pid::from_raw(id.cast_signed())) {
                    // The group may have ended in the meantime.
                    let _ = kill_process_group(group, Signal::KILL);
                }
                return Err(HookTimeout(timeout)).context(description);
            }
        };

        // The wait ends early once the pipe is closed.
        let _ = tokio::time::timeout(OUTPUT_TIMEOUT, output.wait_for(|_| false)).await;
        match String::from_utf8_lossy(&output.borrow()).trim() {
            "" => bail!("{description}: {cause}"),
            text => bail!("{description}: {cause}, and printed: {text}"),
        }
    }
}

/// Keeps the end of what is written to a pipe. A server that the hook starts may inherit the pipe, so nobody can wait
/// for it to close, and it must be drained after the hook has exited.
fn collect_output(reader: OwnedFd) -> Result<watch::Receiver<Vec<u8>>> {
    let mut reader = pipe::Receiver::from_owned_fd(reader)?;
    let (sender, receiver) = watch::channel(Vec::new());

    tokio::spawn(async move {
        let mut buffer = vec![0; 8192];
        while let Ok(length @ 1..) = reader.read(&mut buffer).await {
            sender.send_modify(|output| {
                output.extend_from_slice(&buffer[..length]);
                output.drain(..output.len().saturating_sub(MAX_OUTPUT_BYTES));
            });
        }
    });
    Ok(receiver)
}
