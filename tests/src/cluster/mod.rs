//! A cluster of real processes on loopback.
//!
//! Each cluster has its own address in 127.0.0.0/8, so fixed ports never collide. The servers are child processes that
//! run this binary as `stela`, and each one writes its output to a file next to its data directory. If a drill injects
//! network faults, each server advertises the address of a proxy ([`Net`]). Dropping the cluster kills its remaining
//! processes by their ids, after it has checked that they report a recovered cluster ([`crate::truthfulness`]).
//!
//! [`setup`] configures a cluster, and [`control`] starts, stops and disturbs its servers.

mod control;
mod setup;

use std::ffi::OsStr;
use std::net::{IpAddr, Ipv4Addr};
use std::ops::Deref;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use stela::process::Process;
pub use stela::process::Role;
use stela_client::{Client, Options};
use stela_common::fs;
use stela_proto::tablet::tablet_client::TabletClient;
use stela_test_support::process::hide_user_cluster;
use tonic::transport::{Channel, Endpoint};

pub use self::setup::{ExtraSettings, Setup, Timeouts};
use crate::faults;
use crate::net::Net;
use crate::truthfulness::{Audit, RECOVERY_REPORT_TIMEOUT};
use crate::workload::await_supported_level;

/// The difference between the port of a server behind a proxy and the port of the proxy.
const PROXIED_PORT_OFFSET: usize = 20_000;

/// The argument that makes this binary run as `stela`.
pub const AS_STELA: &str = "as-stela";

/// Returns a command that runs this binary as `stela`.
///
/// # Errors
/// Fails if the path of this binary cannot be determined.
pub fn stela() -> Result<Command> {
    let mut command = isolated_command(std::env::current_exe()?);
    command.arg(AS_STELA);
    Ok(command)
}

/// Returns a command that cannot find the user's own cluster, in the environment or in the `cluster.conf` of an installed
/// package.
pub fn isolated_command(program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new(program);
    hide_user_cluster(&mut command);
    command
}

/// One server.
pub struct Server {
    /// The role of the server.
    pub role: Role,
    /// The advertised address.
    pub endpoint: String,
    /// Additional flags and environment variables for the server's next start.
    pub extra: ExtraSettings,
    /// The data directory.
    pub dir: PathBuf,
    /// The binary that the server runs, or `None` for this binary.
    pub program: Option<PathBuf>,
    /// The `--zone` of the server's next start. Released binaries do not have this flag.
    pub zone: Option<&'static str>,
    listen: String,
    control: PathBuf,
    process: Process,
    /// Whether the server has left the cluster and must not be restarted.
    retired: bool,
}

/// The servers of one cluster.
pub struct Cluster {
    nameservers: String,
    net: Option<Net>,
    ip: [u8; 3],
    timeouts: Timeouts,
    faults: bool,
    fault_sequence: u64,
    /// The check that the cluster reports its health truthfully.
    pub audit: Arc<Audit>,
    /// All servers, nameservers first.
    pub servers: Vec<Server>,
    /// Declared last, so that the directory is removed after the servers have exited.
    root: tempfile::TempDir,
}

impl Cluster {
    /// Starts a new cluster and waits until every server is ready. If all servers run one version, it also waits until
    /// the format level of that version is active.
    ///
    /// # Errors
    /// Fails if a server does not become ready in time. The error includes the servers' output.
    pub async fn start(setup: &Setup) -> Result<Self> {
        let [a, b, c]: [u8; 3] = rand::random();
        let mut cluster = Self::prepare(setup, [a.clamp(1, 254), b, c.clamp(1, 250)])?;

        if let Some(old) = &setup.old_tablet {
            cluster.bootstrap_with(old).await?;
        }
        cluster.launch_all().await?;
        if setup.old_tablet.is_none() {
            await_supported_level(&cluster.client().await?).await?;
        }
        Ok(cluster)
    }

    /// Registers the tablets with nameservers of an older version, and then stops those nameservers. Current
    /// nameservers could raise the format level of a new cluster before its older tablet has registered.
    async fn bootstrap_with(&mut self, old: &Path) -> Result<()> {
        let nameservers = self.servers_with_role(Role::Nameserver);
        let program = self.servers[nameservers[0]].program.clone();
        for &index in &nameservers {
            self.servers[index].program = Some(old.to_owned());
        }
        self.launch_all().await?;

        for index in nameservers {
            self.stop(index)?;
            self.servers[index].program.clone_from(&program);
        }
        Ok(())
    }

    /// Prepares a cluster at the address 127.a.b.c, without starting its servers.
    ///
    /// # Errors
    /// Fails if the directories cannot be created.
    pub fn prepare(setup: &Setup, [a, b, c]: [u8; 3]) -> Result<Self> {
        let root = tempfile::Builder::new().prefix("stela-drill-").tempdir()?;
        let ip = setup.address.unwrap_or(Ipv4Addr::new(127, a, b, c));

        let new_server = |role: Role, number: usize| {
            let port = if role == Role::Nameserver { 6527 } else { 9527 } + number;
            let name = format!("{}{number}", role.word());
            let extra =
                if role == Role::Tablet { &setup.tablet } else { &setup.nameserver }.clone();
            let old = setup.old_tablet.clone().filter(|_| (role, number) == (Role::Tablet, 0));
            Server {
                role,
                endpoint: format!("{ip}:{port}"),
                extra,
                listen: format!(
                    "{ip}:{}",
                    if setup.links { port + PROXIED_PORT_OFFSET } else { port }
                ),
                dir: root.path().join(&name),
                program: old.or_else(|| setup.program.clone()),
                zone: setup.zones.iter().copied().cycle().nth(number),
                control: root.path().join(format!("{name}.faults")),
                process: Process::new(root.path().join(format!("{name}.log"))),
                retired: false,
            }
        };

        let servers: Vec<Server> = (0..setup.nameservers)
            .map(|number| new_server(Role::Nameserver, number))
            .chain((0..setup.tablets).map(|number| new_server(Role::Tablet, number)))
            .collect();
        let endpoints: Vec<_> = servers
            .iter()
            .filter(|server| server.role == Role::Nameserver)
            .map(|server| server.endpoint.clone())
            .collect();

        let net = if setup.links { Some(Net::start()?) } else { None };
        if let Some(net) = &net {
            for (index, server) in servers.iter().enumerate() {
                net.add_server(index, server.endpoint.parse()?, server.listen.parse()?);
            }
        }

        // A server records its unsynced changes only if its undo directory exists when it starts.
        if setup.power {
            for server in &servers {
                fs::create_dir_all(&fs::Disk::real(), faults::undo_dir(&server.control))?;
            }
        }

        let nameservers = endpoints.join(",");
        Ok(Self {
            nameservers,
            net,
            ip: [a, b, c],
            timeouts: setup.timeouts,
            faults: setup.faults || setup.power,
            fault_sequence: 0,
            audit: Audit::register(ip.to_string()),
            servers,
            root,
        })
    }

    /// The directory that contains the servers' directories.
    #[must_use]
    pub fn root(&self) -> &Path {
        self.root.path()
    }

    /// Returns the comma-separated nameserver addresses, as `--nameservers` expects them.
    #[must_use]
    pub fn nameservers(&self) -> &str {
        &self.nameservers
    }

    /// Creates a client of the cluster.
    ///
    /// # Errors
    /// Fails if no nameserver responds.
    pub async fn client(&self) -> Result<Client> {
        self.client_of(0, Duration::from_secs(30)).await
    }

    /// Creates a client in the client group `group`, with `timeout` for its requests. The proxies identify the group by
    /// the client's source address.
    ///
    /// # Errors
    /// Fails if no nameserver responds.
    pub async fn client_of(&self, group: u8, timeout: Duration) -> Result<Client> {
        let nameservers = self.nameservers.split(',').map(Into::into).collect();
        let [a, b, c] = self.ip;
        let source = IpAddr::from([127, a, b, c + 1 + group]);
        if let Some(net) = &self.net {
            net.add_client_group(source, group);
        }

        let options = Options {
            timeout,
            source: self.net.is_some().then_some(source),
            ..Options::new(nameservers)
        };

        Ok(Client::connect(options).await?)
    }

    /// Creates a client in `group` for direct requests to the tablet at index `index`.
    ///
    /// # Errors
    /// Fails if the endpoint is invalid.
    pub fn tablet_at(&self, index: usize, group: u8) -> Result<TabletClient<Channel>> {
        let [a, b, c] = self.ip;
        let source = self.net.as_ref().map(|_| IpAddr::from([127, a, b, c + 1 + group]));
        let endpoint = Endpoint::from_shared(format!("http://{}", self.servers[index].endpoint))?;
        Ok(TabletClient::new(endpoint.local_address(source).connect_lazy()))
    }

    /// The network between the servers.
    ///
    /// # Errors
    /// Fails if the cluster was set up without proxies.
    pub fn net(&self) -> Result<&Net> {
        self.net.as_ref().context("this cluster has no links")
    }

    /// Adds a nameserver with an empty directory, without starting it. Returns its index.
    pub fn add_nameserver(&mut self) -> usize {
        let number = self.servers_with_role(Role::Nameserver).len();
        let [a, b, c] = self.ip;
        let endpoint = format!("127.{a}.{b}.{c}:{}", 6527 + number);
        let name = format!("nameserver{number}");

        self.servers.push(Server {
            role: Role::Nameserver,
            listen: endpoint.clone(),
            endpoint,
            extra: ExtraSettings::default(),
            dir: self.root.path().join(&name),
            program: None,
            zone: None,
            control: self.root.path().join(format!("{name}.faults")),
            process: Process::new(self.root.path().join(format!("{name}.log"))),
            retired: false,
        });

        self.list_nameservers();
        self.servers.len() - 1
    }

    /// Adds a tablet in `zone` with an empty directory, without starting it. Returns its index.
    ///
    /// # Errors
    /// Fails if the tablet's addresses are invalid.
    pub fn add_tablet(&mut self, zone: Option<&'static str>) -> Result<usize> {
        let index = self.servers.len();
        let number = self.servers_with_role(Role::Tablet).len();
        let [a, b, c] = self.ip;
        let address = |offset: usize| format!("127.{a}.{b}.{c}:{}", 9527 + number + offset);
        let endpoint = address(0);
        let listen = address(if self.net.is_some() { PROXIED_PORT_OFFSET } else { 0 });
        if let Some(net) = &self.net {
            net.add_server(index, endpoint.parse()?, listen.parse()?);
        }

        let name = format!("tablet{number}");
        self.servers.push(Server {
            role: Role::Tablet,
            endpoint,
            listen,
            extra: ExtraSettings::default(),
            dir: self.root.path().join(&name),
            program: None,
            zone,
            control: self.root.path().join(format!("{name}.faults")),
            process: Process::new(self.root.path().join(format!("{name}.log"))),
            retired: false,
        });
        Ok(index)
    }

    /// Marks a stopped server as having left the cluster.
    pub fn retire(&mut self, index: usize) {
        self.servers[index].retired = true;
        self.list_nameservers();
    }

    /// Gives a stopped server a new address. Running servers keep their old nameserver lists.
    ///
    /// # Errors
    /// Fails if the server's address has no port.
    pub fn change_address(&mut self, index: usize) -> Result<()> {
        let server = &mut self.servers[index];
        let (host, port) = server.endpoint.rsplit_once(':').context("an address without a port")?;
        server.endpoint = format!("{host}:{}", port.parse::<u16>()? + 100);
        server.listen.clone_from(&server.endpoint);
        self.list_nameservers();
        Ok(())
    }

    fn list_nameservers(&mut self) {
        let present =
            self.servers.iter().filter(|server| server.role == Role::Nameserver && !server.retired);
        self.nameservers =
            present.map(|server| server.endpoint.clone()).collect::<Vec<_>>().join(",");
    }

    /// Returns the index of the server with this endpoint.
    #[must_use]
    pub fn find(&self, endpoint: &str) -> Option<usize> {
        self.servers.iter().position(|server| server.endpoint == endpoint)
    }

    /// Returns the indexes of the servers with this role.
    #[must_use]
    pub fn servers_with_role(&self, role: Role) -> Vec<usize> {
        (0..self.servers.len()).filter(|index| self.servers[*index].role == role).collect()
    }

    /// Returns the indexes of the servers with this role that have not left the cluster.
    #[must_use]
    pub fn present(&self, role: Role) -> Vec<usize> {
        self.servers_with_role(role)
            .into_iter()
            .filter(|index| !self.servers[*index].retired)
            .collect()
    }

    /// Returns the indexes of the servers in this zone that have not left the cluster, nameservers first.
    #[must_use]
    pub fn present_in_zone(&self, zone: &str) -> Vec<usize> {
        let present =
            [Role::Nameserver, Role::Tablet].into_iter().flat_map(|role| self.present(role));
        present.filter(|index| self.servers[*index].zone == Some(zone)).collect()
    }

    /// Returns whether a power loss can be simulated for this server, which requires that it has an undo log.
    #[must_use]
    pub fn can_lose_power(&self, index: usize) -> bool {
        faults::has_undo_log(&faults::undo_dir(&self.servers[index].control))
    }

    /// Returns whether the server has exited on its own. If so, it counts as down from now on.
    ///
    /// # Errors
    /// Fails if the state of the process cannot be read.
    pub fn reap(&mut self, index: usize) -> Result<bool> {
        let process = &mut self.servers[index].process;
        let ended = process.exit_status().is_some();
        if ended {
            process.release();
        }
        Ok(ended)
    }

    /// Runs one command of `ns_client` and returns its standard output.
    ///
    /// # Errors
    /// Fails if the command cannot be started.
    pub fn ns_client(&self, args: &[&str]) -> Result<String> {
        let output = stela()?
            .arg("--role=ns_client")
            .arg(format!("--zk_cluster={}", self.nameservers))
            .arg("--interactive=false")
            .args(args)
            .stdin(Stdio::null())
            .output()?;
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }

    /// Returns the number that follows `name` in `/proc/<pid>/<file>` of a running server.
    pub fn proc_stat(&self, index: usize, file: &str, name: &str) -> Option<u64> {
        let pid = self.servers[index].pid()?;
        let text = fs::read_to_string(format!("/proc/{pid}/{file}")).ok()?;
        let value = text.lines().find_map(|line| line.strip_prefix(name))?;
        value.split_whitespace().next()?.parse().ok()
    }

    /// Returns the resident memory of a running server, in KiB.
    pub fn resident_kib(&self, index: usize) -> Option<u64> {
        self.proc_stat(index, "status", "VmRSS:")
    }

    /// Returns the process ids of the running servers.
    #[must_use]
    pub fn pids(&self) -> Vec<u32> {
        self.servers.iter().filter_map(|server| server.pid()).collect()
    }

    /// Returns every output line in which a server reports a panic.
    #[must_use]
    pub fn panics(&self) -> Vec<String> {
        self.log_lines_containing("panicked at")
    }

    /// Returns every line of the servers' output that contains `text`.
    #[must_use]
    pub fn log_lines_containing(&self, text: &str) -> Vec<String> {
        let lines = |server: &Server| -> Vec<String> {
            server
                .printed()
                .lines()
                .filter(|line| line.contains(text))
                .map(|line| format!("{}: {line}", server.endpoint))
                .collect()
        };
        self.servers.iter().flat_map(lines).collect()
    }

    /// Fails the drill unless the running nameservers stop reporting a bad state. Dropping the cluster does the same, so
    /// a drill calls this only before it takes the cluster apart.
    pub fn check_recovery(&self) {
        let mut running = self.present(Role::Nameserver);
        running.retain(|index| self.is_up(*index));
        self.audit.check_recovery(&running, RECOVERY_REPORT_TIMEOUT);
    }

    /// Kills the servers but keeps their directories for debugging, and returns the root directory.
    #[must_use]
    pub fn keep(mut self) -> PathBuf {
        self.audit.allow_broken_end("the drill has already failed");
        self.root.disable_cleanup(true);
        self.root().to_owned()
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        self.check_recovery();
        if self.audit.has_violation() {
            self.root.disable_cleanup(true);
            println!("the servers' directories and output are in {}", self.root().display());
        }
    }
}

impl Deref for Server {
    type Target = Process;

    fn deref(&self) -> &Process {
        &self.process
    }
}
