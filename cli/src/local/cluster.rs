//! Starts and stops the servers of a local cluster, and reports those that failed.

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use stela_client::{Client, Options};
use stela_common::fs;
use stela_proto::nameserver::ShowLevelReply;
use stela_types::level::Level;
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

/// The servers of a local cluster, and their settings.
pub(crate) struct Shape {
    pub(crate) nameservers: u16,
    pub(crate) tablets: u16,
    /// Further flags of the servers. They cannot override the addresses and directories.
    pub(crate) nameserver_flags: Vec<OsString>,
    pub(crate) tablet_flags: Vec<OsString>,
    /// Whether the servers get no `STELA_*` variables, which may belong to another cluster.
    pub(crate) ignores_environment: bool,
    /// The time limit for a server of the new cluster to become ready.
    pub(crate) start_timeout: Duration,
}

impl Default for Shape {
    fn default() -> Self {
        Self {
            nameservers: 3,
            tablets: 3,
            nameserver_flags: Vec::new(),
            tablet_flags: Vec::new(),
            ignores_environment: false,
            start_timeout: Duration::from_secs(20),
        }
    }
}

/// The nameservers and tablets of a local cluster.
pub(crate) struct Cluster {
    home: ClusterDir,
    program: PathBuf,
    pub(crate) shape: Shape,
    /// Whether the kernel kills the servers when this process exits.
    bound: bool,
    /// The nameservers come first.
    pub(crate) servers: Vec<Server>,
    processes: watch::Sender<Processes>,
}

impl Cluster {
    /// Chooses addresses and directories, without starting anything. With `keep`, the servers may outlive this process.
    pub(crate) fn plan(home: ClusterDir, shape: Shape, keep: bool) -> Result<Self> {
        let program = std::env::current_exe().context("cannot find the path of this executable")?;
        let ip = address::find_free_address(keep)?;

        let mut servers = Vec::new();
        for (role, count, first_port) in [
            (Role::Nameserver, shape.nameservers, NAMESERVER_PORTS[0]),
            (Role::Tablet, shape.tablets, TABLET_PORTS[0]),
        ] {
            for index in 0..count {
                let endpoint = format!("{ip}:{}", first_port + index);
                servers.push(Server::new(role, usize::from(index) + 1, endpoint, home.path()));
            }
        }

        let processes = watch::Sender::new(Vec::new());
        Ok(Self { home, program, shape, bound: !keep, servers, processes })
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
        self.servers[index].launch(&self.program, &nameservers, &self.shape, self.bound)?;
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
            self.servers[index].ready(self.shape.start_timeout).await?;
        }
        Ok(())
    }

    /// Kills a server with SIGKILL. Returns its process id.
    pub(crate) fn kill(&mut self, index: usize) -> Option<u32> {
        let pid = self.servers[index].kill();
        self.publish_processes();
        pid
    }

    /// Stops a server with SIGTERM, and waits until it has exited.
    pub(crate) async fn stop_server(&mut self, index: usize, timeout: Duration) -> Result<()> {
        let server = &mut self.servers[index];
        server.terminate();

        let deadline = Instant::now() + timeout;
        while server.is_running() {
            ensure!(
                Instant::now() < deadline,
                "{} still runs {} s after SIGTERM",
                server.name(),
                timeout.as_secs()
            );
            tokio::time::sleep(Duration::from_millis(10)).await;
        }

        // The process has exited, so this only discards its handle.
        self.kill(index);
        Ok(())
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
        while Instant::now() < deadline && self.servers.iter_mut().any(Server::is_running) {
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

/// Waits until a new cluster has raised its format level, which it does as soon as all servers have reported.
pub(crate) async fn await_format_level(client: &Client) -> Result<()> {
    let admin = client.admin();
    let is_raised = |replies: Vec<(String, Result<_, _>)>| {
        let is_latest = |reply: ShowLevelReply| reply.level == Level::KNOWN.0;
        replies.into_iter().any(|(_, answer)| answer.is_ok_and(is_latest))
    };

    let raised = async {
        while !is_raised(admin.show_level().await) {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(REQUEST_TIMEOUT, raised)
        .await
        .context("the new cluster does not reach its format level")
}
