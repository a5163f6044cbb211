//! Starts and stops the servers of a local cluster, and reports those that failed.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use stela_client::{Client, Options};
use stela_common::fs;
use tokio::sync::watch;

use super::address::{self, NAMESERVER_PORTS, TABLET_PORTS};
use super::data_dir::ClusterDir;
use super::server::{Role, Server};

/// The time after which a server that was asked to stop is killed.
const STOP_TIMEOUT: Duration = Duration::from_secs(3);
/// The request timeout of the client: longer than any failover.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// A running server process.
#[derive(Clone, Debug)]
pub(crate) struct RunningProcess {
    /// The role and number of the server, such as `tablet1`.
    pub(crate) name: String,
    /// The process ID.
    pub(crate) pid: u32,
}

/// All running server processes.
pub(crate) type Processes = Vec<RunningProcess>;

/// Three nameservers and three tablets.
pub(crate) struct Cluster {
    home: ClusterDir,
    program: PathBuf,
    /// Whether the kernel kills the servers when this process exits.
    bound: bool,
    /// The nameservers come first.
    pub(crate) servers: Vec<Server>,
    processes: watch::Sender<Processes>,
}

impl Cluster {
    /// Chooses addresses and directories, without starting anything. With `keep`, the servers may outlive this process.
    pub(crate) fn plan(home: ClusterDir, keep: bool) -> Result<Self> {
        let program = std::env::current_exe().context("cannot find the path of this executable")?;
        let ip = address::find_free_address(keep)?;

        let server =
            |role, i: usize, port| Server::new(role, i + 1, format!("{ip}:{port}"), home.path());
        let nameservers = NAMESERVER_PORTS
            .into_iter()
            .enumerate()
            .map(|(i, port)| server(Role::Nameserver, i, port));
        let tablets =
            TABLET_PORTS.into_iter().enumerate().map(|(i, port)| server(Role::Tablet, i, port));
        let servers = nameservers.chain(tablets).collect();

        Ok(Self { home, program, bound: !keep, servers, processes: watch::Sender::new(Vec::new()) })
    }

    pub(crate) fn home(&self) -> &ClusterDir {
        &self.home
    }

    pub(crate) fn program(&self) -> &std::path::Path {
        &self.program
    }

    /// Returns the endpoints of a role's servers.
    pub(crate) fn endpoints(&self, role: Role) -> Vec<String> {
        self.servers
            .iter()
            .filter(|server| server.role == role)
            .map(|server| server.endpoint.clone())
            .collect()
    }

    /// Formats a role's endpoints compactly, with the address only once.
    pub(crate) fn ports(&self, role: Role) -> String {
        let endpoints = self.endpoints(role);
        let rest = endpoints
            .iter()
            .skip(1)
            .filter_map(|endpoint| endpoint.rsplit_once(':'))
            .map(|(_, port)| format!(", :{port}"));
        endpoints.iter().take(1).cloned().chain(rest).collect()
    }

    /// Returns the nameservers as a comma-separated flag value.
    pub(crate) fn nameservers(&self) -> String {
        self.endpoints(Role::Nameserver).join(",")
    }

    /// Returns the index of the server with this endpoint.
    pub(crate) fn find(&self, endpoint: &str) -> Option<usize> {
        self.servers.iter().position(|server| server.endpoint == endpoint)
    }

    /// Subscribes to the list of running processes.
    pub(crate) fn processes(&self) -> watch::Receiver<Processes> {
        self.processes.subscribe()
    }

    /// Starts a server.
    pub(crate) fn launch(&mut self, index: usize) -> Result<()> {
        let nameservers = self.nameservers();
        self.servers[index].launch(&self.program, &nameservers, self.bound)?;
        self.publish_processes();
        Ok(())
    }

    /// Starts all servers of a role and waits until they are ready.
    pub(crate) async fn launch_all(&mut self, role: Role) -> Result<()> {
        let indexes: Vec<usize> =
            (0..self.servers.len()).filter(|index| self.servers[*index].role == role).collect();

        // All servers start before any is awaited, because a nameserver needs a quorum to become ready.
        for index in &indexes {
            self.launch(*index)?;
        }
        for index in indexes {
            self.servers[index].ready().await?;
        }
        Ok(())
    }

    /// Kills a server with SIGKILL. Returns its process id.
    pub(crate) fn kill(&mut self, index: usize) -> Option<u32> {
        let pid = self.servers[index].kill();
        self.publish_processes();
        pid
    }

    /// Connects a client to the cluster.
    pub(crate) async fn client(&self) -> Result<Client> {
        let options =
            Options { timeout: REQUEST_TIMEOUT, ..Options::new(self.endpoints(Role::Nameserver)) };
        Ok(Client::connect(options).await?)
    }

    /// Stops all servers, with SIGTERM first.
    pub(crate) async fn stop(&mut self) {
        for server in self.servers.iter().rev() {
            server.terminate();
        }

        let deadline = Instant::now() + STOP_TIMEOUT;
        let is_running =
            |server: &mut Server| server.pid().is_some() && server.exit_status().is_none();
        while Instant::now() < deadline && self.servers.iter_mut().any(is_running) {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }

        for server in &mut self.servers {
            server.kill();
        }
    }

    /// Lets the servers outlive this process.
    pub(crate) fn release(mut self) {
        for server in &mut self.servers {
            drop(server.release());
        }
    }

    /// Removes the files.
    pub(crate) fn remove(&self) -> Result<()> {
        self.home.remove()
    }

    /// Describes the servers that exited unexpectedly, with their last log lines. The result is empty if none did.
    pub(crate) fn describe_exits(&mut self) -> String {
        let mut text = String::new();
        for server in &mut self.servers {
            if let Some(status) = server.exit_status() {
                text += &format!(
                    "{} exited with {status}; last output:\n{}",
                    server.name(),
                    server.tail()
                );
            }
        }
        text
    }

    /// Returns the log lines in which a server reports a panic.
    pub(crate) fn panics(&self) -> Vec<String> {
        self.servers.iter().flat_map(Server::panics).collect()
    }

    /// Returns a message that lists the log files, for use after a failure.
    pub(crate) fn log_paths_message(&self) -> String {
        let logs = self.servers.iter().map(|server| &server.log).filter(|log| fs::exists(log));
        let logs: String = logs.map(|log| format!("  {}\n", log.display())).collect();
        format!("the servers' logs are kept, and their data beside them:\n{logs}")
    }

    fn publish_processes(&self) {
        let running = |server: &Server| {
            Some(RunningProcess {
                name: format!("{}{}", server.role.word(), server.number),
                pid: server.pid()?,
            })
        };
        self.processes.send_replace(self.servers.iter().filter_map(running).collect());
    }
}
