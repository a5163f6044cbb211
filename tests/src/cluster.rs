//! A cluster of real processes on loopback.
//!
//! Each cluster has an address of its own in 127.0.0.0/8, so fixed ports never collide. The servers are this binary,
//! started again as `stela`; the output of each goes to a file beside its directory. Where a drill changes the links
//! between servers, each server is known by the address of a proxy ([`Net`]). Processes that still run when the cluster
//! is dropped are killed, each by its own id.

use std::net::IpAddr;
use std::ops::Deref;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use rand::rngs::StdRng;
use rustix::process::Signal;
use stela::process::Process;
pub use stela::process::Role;
use stela_client::{Client, Options};
use stela_common::fs;
use stela_proto::tablet::tablet_client::TabletClient;
use tonic::transport::{Channel, Endpoint};

use crate::faults::{self, Cut, Faults, Ordered};
use crate::net::Net;
use crate::workload::await_supported_level;

/// The difference between the port of a server behind a proxy and the port of the proxy.
const BEHIND: usize = 20_000;

/// The argument that makes this binary run as `stela`.
pub const AS_STELA: &str = "as-stela";

/// A command that runs this binary as `stela`.
///
/// # Errors
/// Its path is not known.
pub fn stela() -> Result<Command> {
    let mut command = Command::new(std::env::current_exe()?);
    command.arg(AS_STELA);
    Ok(command)
}

/// One server.
pub struct Server {
    /// Its role.
    pub role: Role,
    /// The address at which others reach it.
    pub endpoint: String,
    /// Additional flags and environment variables for its next start.
    pub extra: Extra,
    /// Its directory.
    pub dir: PathBuf,
    /// The program that runs as this server; `None`: this binary.
    pub program: Option<PathBuf>,
    listen: String,
    control: PathBuf,
    process: Process,
    /// It has left the cluster, and is not started again.
    retired: bool,
}

/// Additional settings of a server.
#[derive(Clone, Default, Debug)]
pub struct Extra {
    /// `--name=value`
    pub flags: Vec<String>,
    /// Names and values of environment variables.
    pub environment: Vec<(String, String)>,
}

/// The configuration of a cluster.
#[derive(Clone, Debug)]
pub struct Setup {
    /// The number of nameservers.
    pub nameservers: usize,
    /// The number of tablets.
    pub tablets: usize,
    /// Puts a proxy in front of every server, so that links can fail.
    pub links: bool,
    /// The program that all servers run at first; `None`: this binary.
    pub program: Option<PathBuf>,
    /// The program that the first tablet runs instead.
    pub old_tablet: Option<PathBuf>,
    /// Allows faults inside the servers.
    pub faults: bool,
    /// Allows faults inside the servers and power loss: every server records what it has not synced.
    pub power: bool,
    /// Additional settings of every nameserver.
    pub nameserver: Extra,
    /// Additional settings of every tablet.
    pub tablet: Extra,
}

impl Setup {
    /// Lengthens the timeouts that detect failures, so that a busy machine causes no election or failover. Use it in
    /// drills that are not about timing. A killed server is still detected quickly, by its closed port.
    #[must_use]
    pub fn with_generous_timeouts(mut self) -> Self {
        let nameserver = ["--nameserver_round_trip_ms=200", "--tablet_heartbeat_timeout=5000"];
        self.nameserver.flags.extend(nameserver.map(String::from));
        self.tablet.flags.push("--replica_lag_ms=5000".into());
        self
    }
}

impl Default for Setup {
    fn default() -> Self {
        Self {
            nameservers: 3,
            tablets: 3,
            links: false,
            program: None,
            old_tablet: None,
            faults: false,
            power: false,
            nameserver: Extra::default(),
            tablet: Extra::default(),
        }
    }
}

/// The servers of one cluster.
pub struct Cluster {
    nameservers: String,
    net: Option<Net>,
    ip: [u8; 3],
    faults: bool,
    orders: u64,
    /// All servers, nameservers first.
    pub servers: Vec<Server>,
    /// Dropped last: the servers have ended then.
    root: tempfile::TempDir,
}

impl Cluster {
    /// Starts a new cluster and waits until every server is ready. If all servers run one version, it also waits until
    /// the format level of that version is active.
    ///
    /// # Errors
    /// A server did not become ready in time: its output is shown.
    pub async fn start(setup: &Setup) -> Result<Self> {
        let [a, b, c]: [u8; 3] = rand::random();
        let mut cluster = Self::place(setup, [a.clamp(1, 254), b, c.clamp(1, 250)])?;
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
        let nameservers = self.of(Role::Nameserver);
        let program = self.servers[nameservers[0]].program.clone();
        for &at in &nameservers {
            self.servers[at].program = Some(old.to_owned());
        }
        self.launch_all().await?;
        for at in nameservers {
            self.stop(at)?;
            self.servers[at].program.clone_from(&program);
        }
        Ok(())
    }

    /// Prepares a cluster at the address 127.a.b.c, without starting its servers.
    ///
    /// # Errors
    /// Its directories cannot be created.
    pub fn place(setup: &Setup, [a, b, c]: [u8; 3]) -> Result<Self> {
        let root = tempfile::Builder::new().prefix("stela-drill-").tempdir()?;
        let ip = format!("127.{a}.{b}.{c}");
        let place = |role: Role, n: usize| {
            let port = if role == Role::Nameserver { 6527 } else { 9527 } + n;
            let name = format!("{}{n}", role.word());
            let extra =
                if role == Role::Tablet { &setup.tablet } else { &setup.nameserver }.clone();
            let old = setup.old_tablet.clone().filter(|_| (role, n) == (Role::Tablet, 0));
            Server {
                role,
                endpoint: format!("{ip}:{port}"),
                extra,
                listen: format!("{ip}:{}", if setup.links { port + BEHIND } else { port }),
                dir: root.path().join(&name),
                program: old.or_else(|| setup.program.clone()),
                control: root.path().join(format!("{name}.faults")),
                process: Process::new(root.path().join(format!("{name}.log"))),
                retired: false,
            }
        };
        let servers: Vec<Server> = (0..setup.nameservers)
            .map(|n| place(Role::Nameserver, n))
            .chain((0..setup.tablets).map(|n| place(Role::Tablet, n)))
            .collect();
        let list: Vec<_> = servers
            .iter()
            .filter(|s| s.role == Role::Nameserver)
            .map(|s| s.endpoint.clone())
            .collect();
        let net = if setup.links { Some(Net::start()?) } else { None };
        if let Some(net) = &net {
            for (at, server) in servers.iter().enumerate() {
                net.place(at, server.endpoint.parse()?, server.listen.parse()?);
            }
        }
        if setup.power {
            for server in &servers {
                fs::create_dir_all(&fs::Disk::real(), faults::undo_dir(&server.control))?;
            }
        }
        let nameservers = list.join(",");
        Ok(Self {
            nameservers,
            net,
            ip: [a, b, c],
            faults: setup.faults || setup.power,
            orders: 0,
            servers,
            root,
        })
    }

    /// The directory that contains the servers' directories.
    #[must_use]
    pub fn root(&self) -> &Path {
        self.root.path()
    }

    /// The list of nameservers, as a flag takes it.
    #[must_use]
    pub fn nameservers(&self) -> &str {
        &self.nameservers
    }

    /// Creates a client of the cluster.
    ///
    /// # Errors
    /// No nameserver answers.
    pub async fn client(&self) -> Result<Client> {
        self.client_of(0, Duration::from_secs(30)).await
    }

    /// Creates a client of a group. The proxies identify the group by the client's address. `timeout` applies to its
    /// requests.
    ///
    /// # Errors
    /// No nameserver answers.
    pub async fn client_of(&self, group: u8, timeout: Duration) -> Result<Client> {
        let nameservers = self.nameservers.split(',').map(Into::into).collect();
        let [a, b, c] = self.ip;
        let source = IpAddr::from([127, a, b, c + 1 + group]);
        if let Some(net) = &self.net {
            net.clients(source, group);
        }
        let options = Options {
            timeout,
            source: self.net.is_some().then_some(source),
            ..Options::new(nameservers)
        };
        Ok(Client::connect(options).await?)
    }

    /// Creates a client of that group for direct requests to a tablet.
    ///
    /// # Errors
    /// The endpoint is invalid.
    pub fn tablet_at(&self, at: usize, group: u8) -> Result<TabletClient<Channel>> {
        let [a, b, c] = self.ip;
        let source = self.net.as_ref().map(|_| IpAddr::from([127, a, b, c + 1 + group]));
        let endpoint = Endpoint::from_shared(format!("http://{}", self.servers[at].endpoint))?;
        Ok(TabletClient::new(endpoint.local_address(source).connect_lazy()))
    }

    /// The network between the servers.
    ///
    /// # Errors
    /// The cluster was set up without proxies.
    pub fn net(&self) -> Result<&Net> {
        self.net.as_ref().context("this cluster has no links")
    }

    /// One more nameserver with an empty directory, which does not run yet. Returns its position.
    pub fn add_nameserver(&mut self) -> usize {
        let number = self.of(Role::Nameserver).len();
        let [a, b, c] = self.ip;
        let endpoint = format!("127.{a}.{b}.{c}:{}", 6527 + number);
        let name = format!("nameserver{number}");
        self.servers.push(Server {
            role: Role::Nameserver,
            listen: endpoint.clone(),
            endpoint,
            extra: Extra::default(),
            dir: self.root.path().join(&name),
            program: None,
            control: self.root.path().join(format!("{name}.faults")),
            process: Process::new(self.root.path().join(format!("{name}.log"))),
            retired: false,
        });
        self.list_nameservers();
        self.servers.len() - 1
    }

    /// A server that has ended has left the cluster.
    pub fn retire(&mut self, at: usize) {
        self.servers[at].retired = true;
        self.list_nameservers();
    }

    /// Gives a server that is down another address. The servers that run keep their lists of nameservers.
    ///
    /// # Errors
    /// Its address has no port.
    pub fn move_away(&mut self, at: usize) -> Result<()> {
        let server = &mut self.servers[at];
        let (host, port) = server.endpoint.rsplit_once(':').context("an address without a port")?;
        server.endpoint = format!("{host}:{}", port.parse::<u16>()? + 100);
        server.listen.clone_from(&server.endpoint);
        self.list_nameservers();
        Ok(())
    }

    fn list_nameservers(&mut self) {
        let here = self.servers.iter().filter(|s| s.role == Role::Nameserver && !s.retired);
        self.nameservers = here.map(|s| s.endpoint.clone()).collect::<Vec<_>>().join(",");
    }

    /// Starts a server that is down.
    ///
    /// # Errors
    /// It runs already, or cannot be started.
    pub fn launch(&mut self, at: usize) -> Result<()> {
        let nameservers = self.nameservers.clone();
        let keeps_power = self.loses_power(at);
        let server = &mut self.servers[at];
        ensure!(server.pid().is_none(), "{} runs already", server.endpoint);
        if keeps_power {
            // Unless the power was cut, everything that the process before has written is there.
            let undo = faults::undo_dir(&server.control);
            fs::remove_dir_all(&undo)?;
            fs::create_dir_all(&fs::Disk::real(), &undo)?;
        }
        let mut command = match &server.program {
            Some(program) => Command::new(program),
            None => stela()?,
        };
        command
            .arg(format!("--role={}", server.role.word()))
            .arg(format!("--endpoint={}", server.endpoint))
            .arg(format!("--nameservers={nameservers}"))
            .arg(format!("--db_root_path={}", server.dir.display()))
            .args(&server.extra.flags)
            .envs(server.extra.environment.iter().map(|(name, value)| (name, value)));
        if self.faults {
            command.env(faults::ENVIRONMENT, &server.control);
        }
        if server.role == Role::Nameserver {
            command.arg("--bootstrap");
        }
        if server.listen != server.endpoint {
            command.arg(format!("--listen={}", server.listen));
        }
        server.process.launch(command)?;
        if let Some((net, pid)) = self.net.as_ref().zip(server.pid()) {
            net.up(at, pid);
        }
        Ok(())
    }

    /// Starts every server that is down, in the order of the list, and waits until all are ready.
    ///
    /// # Errors
    /// One did not become ready.
    pub async fn launch_all(&mut self) -> Result<()> {
        let here: Vec<usize> =
            (0..self.servers.len()).filter(|at| !self.servers[*at].retired).collect();
        for at in here.iter().copied() {
            if !self.is_up(at) {
                self.launch(at)?;
            }
        }
        for at in here {
            if let Err(e) = self.await_ready(at).await {
                // It may be waiting for another server, so the state of all is reported.
                let state = |s: &mut Server| {
                    format!("{}: {:?}\n{}", s.endpoint, s.process.ended(), s.tail())
                };
                let others = self.servers.iter_mut().map(state);
                bail!("{e:#}\n{}", others.collect::<Vec<_>>().join("\n"));
            }
        }
        Ok(())
    }

    /// Waits until a server that was started reports that it is ready.
    ///
    /// # Errors
    /// It ended, or reported nothing for a minute.
    pub async fn await_ready(&mut self, at: usize) -> Result<()> {
        let server = &mut self.servers[at];
        let endpoint = server.endpoint.clone();
        server.process.ready(Duration::from_secs(60)).await.context(endpoint)
    }

    /// Sends SIGKILL.
    ///
    /// # Errors
    /// It does not run.
    pub fn kill(&mut self, at: usize) -> Result<()> {
        if let Some(net) = &self.net {
            net.down(at);
        }
        let server = &mut self.servers[at];
        server.process.kill().with_context(|| format!("{} does not run", server.endpoint))?;
        Ok(())
    }

    /// Sends SIGTERM and waits for the clean end.
    ///
    /// # Errors
    /// It does not run, or ends with another status than 0.
    pub fn stop(&mut self, at: usize) -> Result<()> {
        self.signal(at, Signal::TERM)?;
        if let Some(net) = &self.net {
            net.down(at);
        }
        let server = &mut self.servers[at];
        let child = server.process.release();
        let mut child = child.with_context(|| format!("{} does not run", server.endpoint))?;
        let status = child.wait()?;
        ensure!(status.success(), "{} ended with {status}:\n{}", server.endpoint, server.tail());
        Ok(())
    }

    /// Sends SIGSTOP. The server's connections stay open.
    ///
    /// # Errors
    /// It does not run.
    pub fn pause(&self, at: usize) -> Result<()> {
        self.signal(at, Signal::STOP)
    }

    /// Sends SIGCONT.
    ///
    /// # Errors
    /// It does not run.
    pub fn resume(&self, at: usize) -> Result<()> {
        self.signal(at, Signal::CONT)
    }

    fn signal(&self, at: usize, signal: Signal) -> Result<()> {
        let server = &self.servers[at];
        server.signal(signal).with_context(|| server.endpoint.clone())
    }

    /// Sets the faults inside a server, in place of earlier ones. If the server is down, they apply from its next
    /// start.
    ///
    /// # Errors
    /// The server does not confirm the faults, or the cluster was set up without them.
    pub async fn order(&mut self, at: usize, faults: Faults) -> Result<()> {
        ensure!(self.faults, "this cluster has no faults");
        self.orders += 1;
        let ordered = Ordered { number: self.orders, faults };
        faults::order(&self.servers[at].control, ordered, self.is_up(at)).await
    }

    /// Simulates a power loss of a killed server's machine: all or some of what it had not synced is undone. Returns
    /// the number of undone operations, and the number of operations that were not durable.
    ///
    /// # Errors
    /// The server runs, or the cluster was set up without power loss.
    pub fn power_cut(&self, at: usize, cut: Cut, random: &mut StdRng) -> Result<(usize, usize)> {
        let server = &self.servers[at];
        ensure!(server.pid().is_none(), "{} runs", server.endpoint);
        faults::power_cut(&server.dir, &faults::undo_dir(&server.control), cut, random)
    }

    /// Waits until a running server ends by itself. Returns `false` if it has not ended within `limit`.
    ///
    /// # Errors
    /// It does not run.
    pub async fn await_end(&mut self, at: usize, limit: Duration) -> Result<bool> {
        let deadline = Instant::now() + limit;
        let server = &mut self.servers[at];
        ensure!(server.pid().is_some(), "{} does not run", server.endpoint);
        while server.process.ended().is_none() {
            if Instant::now() > deadline {
                return Ok(false);
            }
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
        server.process.release();
        if let Some(net) = &self.net {
            net.down(at);
        }
        Ok(true)
    }

    /// Returns whether it runs, as far as is known.
    #[must_use]
    pub fn is_up(&self, at: usize) -> bool {
        self.servers[at].pid().is_some()
    }

    /// Removes the directory of a server that is down.
    ///
    /// # Errors
    /// It runs, or the directory cannot be removed.
    pub fn wipe(&self, at: usize) -> Result<()> {
        let server = &self.servers[at];
        ensure!(server.pid().is_none(), "{} runs", server.endpoint);
        Ok(fs::remove_dir_all(&server.dir)?)
    }

    /// Ends all faults: links pass, suspended servers continue, stopped ones are started.
    ///
    /// # Errors
    /// A server does not become ready.
    pub async fn heal(&mut self) -> Result<()> {
        if let Some(net) = &self.net {
            net.heal();
        }
        for at in 0..self.servers.len() {
            if self.is_up(at) {
                self.resume(at)?;
            }
        }
        self.launch_all().await
    }

    /// The position of the server with that endpoint.
    #[must_use]
    pub fn find(&self, endpoint: &str) -> Option<usize> {
        self.servers.iter().position(|s| s.endpoint == endpoint)
    }

    /// The positions of the servers of a role.
    #[must_use]
    pub fn of(&self, role: Role) -> Vec<usize> {
        (0..self.servers.len()).filter(|at| self.servers[*at].role == role).collect()
    }

    /// The positions of those that have not left the cluster.
    #[must_use]
    pub fn present(&self, role: Role) -> Vec<usize> {
        self.of(role).into_iter().filter(|at| !self.servers[*at].retired).collect()
    }

    /// Returns whether a power loss of this server can be simulated: it has recorded what it did not sync.
    #[must_use]
    pub fn loses_power(&self, at: usize) -> bool {
        faults::has_notes(&faults::undo_dir(&self.servers[at].control))
    }

    /// Returns whether the server has ended by itself since its start. It then counts as down.
    ///
    /// # Errors
    /// Its state cannot be read.
    pub fn reap(&mut self, at: usize) -> Result<bool> {
        let process = &mut self.servers[at].process;
        let ended = process.ended().is_some();
        if ended {
            process.release();
        }
        Ok(ended)
    }

    /// Runs one command of `ns_client` and returns its standard output.
    ///
    /// # Errors
    /// The command cannot be started.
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

    /// A figure of the kernel about a running server: the number after `name` in that file of its directory in /proc.
    pub fn figure(&self, at: usize, file: &str, name: &str) -> Option<u64> {
        let pid = self.servers[at].pid()?;
        let text = fs::read_to_string(format!("/proc/{pid}/{file}")).ok()?;
        let figure = text.lines().find_map(|line| line.strip_prefix(name))?;
        figure.split_whitespace().next()?.parse().ok()
    }

    /// The memory of a running server, in KiB.
    pub fn resident(&self, at: usize) -> Option<u64> {
        self.figure(at, "status", "VmRSS:")
    }

    /// The process ids of the servers that run.
    #[must_use]
    pub fn pids(&self) -> Vec<u32> {
        self.servers.iter().filter_map(|s| s.pid()).collect()
    }

    /// Every line in which a server reports a panic.
    #[must_use]
    pub fn panics(&self) -> Vec<String> {
        self.said("panicked at")
    }

    /// Every line of a server's output with this text.
    #[must_use]
    pub fn said(&self, text: &str) -> Vec<String> {
        let lines = |s: &Server| -> Vec<String> {
            s.printed()
                .lines()
                .filter(|l| l.contains(text))
                .map(|l| format!("{}: {l}", s.endpoint))
                .collect()
        };
        self.servers.iter().flat_map(lines).collect()
    }

    /// Keeps the directories after a failure, and returns where they are.
    #[must_use]
    pub fn keep(mut self) -> PathBuf {
        for server in &mut self.servers {
            server.process.kill();
        }
        let root = std::mem::replace(
            &mut self.root,
            tempfile::tempdir().unwrap_or_else(|e| panic!("no temporary directory: {e}")),
        );
        root.keep()
    }
}

impl Deref for Server {
    type Target = Process;

    fn deref(&self) -> &Process {
        &self.process
    }
}
