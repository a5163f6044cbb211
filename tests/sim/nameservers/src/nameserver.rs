//! The machine of a nameserver, which runs the real server with its default timing.

use std::any::Any;
use std::cmp::Reverse;
use std::path::Path;
use std::sync::{Arc, Weak};

use futures::FutureExt as _;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use parking_lot::Mutex;
use stela_client::secure::simulation::Duplex;
use stela_common::log::Recovery;
use stela_meta::host::{Mistake, SegmentLog, Simulation};
use stela_meta::{Config, Group, StartError};
use stela_sim::random::Random;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use crate::disk::{Disk, Image};
use crate::network::{Host, network};
use crate::process::{Process, current_host};
use crate::system::STEP_MS;
use crate::{socket, system};

/// The name of the simulated cluster.
pub const CLUSTER: &str = "simulation";

/// With [`Mistake::AdaptiveTimeout`], the election timeout is a multiple of the second longest pause, as in version 0.5.
const ADAPTIVE_FACTOR: u64 = 8;
const MAX_ADAPTIVE_TIMEOUT_MS: u64 = 5_000;
/// The time for which a stuttering process runs between two pauses.
const STUTTER_RUN_MS: u64 = 100;

/// The part of a machine that its process reaches through [`Simulation`].
pub struct Hardware {
    pub disk: Arc<Disk>,
    group: Mutex<Option<Weak<dyn Any + Send + Sync>>>,
    adaptive_timeout: Mutex<AdaptiveTimeout>,
}

/// The election timeout of a nameserver that makes [`Mistake::AdaptiveTimeout`].
#[derive(Default)]
struct AdaptiveTimeout {
    /// The pauses of the process, longest first.
    pauses_ms: Vec<u64>,
    last_leader_at: u64,
}

impl Hardware {
    fn group(&self) -> Option<Group> {
        self.group.lock().as_ref()?.upgrade()?.downcast().ok()
    }

    fn is_within_adaptive_timeout(&self) -> bool {
        let mut adaptive = self.adaptive_timeout.lock();
        if self.group().is_some_and(|group| group.leadership().borrow().leader.is_some()) {
            adaptive.last_leader_at = system::now();
        }
        let timeout_ms = adaptive.pauses_ms.get(1).map_or(0, |pause| pause * ADAPTIVE_FACTOR);
        system::now() < adaptive.last_leader_at + timeout_ms.min(MAX_ADAPTIVE_TIMEOUT_MS)
    }
}

/// The hardware of all nameservers, by host.
pub struct Machines {
    pub hardware: Vec<Arc<Hardware>>,
    pub mistake: Option<Mistake>,
}

impl Machines {
    fn current(&self) -> &Hardware {
        &self.hardware[current_host().0]
    }
}

impl Simulation for Machines {
    fn listen(&self) -> BoxStream<'static, Box<dyn Duplex>> {
        socket::listen()
    }

    fn open_log(&self, dir: &Path) -> (Box<dyn SegmentLog>, Recovery) {
        self.current().disk.clone().open_log(dir)
    }

    fn wait_for_disk(&self) -> BoxFuture<'static, ()> {
        let disk = self.current().disk.clone();
        Box::pin(async move { disk.wait().await })
    }

    fn observe(&self, group: Weak<dyn Any + Send + Sync>) {
        *self.current().group.lock() = Some(group);
    }

    fn makes(&self, mistake: Mistake) -> bool {
        self.mistake == Some(mistake)
            && (mistake != Mistake::AdaptiveTimeout || self.current().is_within_adaptive_timeout())
    }
}

struct Running {
    process: Process,
    stop: CancellationToken,
    outcome: JoinHandle<Result<(), StartError>>,
    /// The time at which the last step ended.
    stepped_until: u64,
}

/// Repeated pauses, as on an overloaded machine.
#[derive(Clone, Copy, Default, Debug)]
pub struct Stutter {
    pub until: u64,
    pub pause_ms: u64,
}

pub struct Nameserver {
    pub host: Host,
    pub hardware: Arc<Hardware>,
    config: Config,
    running: Option<Running>,
    /// The process is paused until this time.
    pub paused_until: u64,
    pub stutter: Stutter,
    /// The time at which a machine without a process starts one.
    pub starts_at: u64,
}

impl Nameserver {
    /// Creates a machine with an empty disk. It helps to found the group if it is one of the `founders`.
    pub fn new(host: Host, founders: usize, random: &mut Random) -> Self {
        let spare = (host.0 >= founders).then_some(host);
        let hosts = (0..founders).map(Host).chain(spare);
        let endpoints = hosts.map(Host::endpoint).collect();
        let mut config =
            Config::new(host.endpoint(), endpoints, host.to_string().into(), CLUSTER.into());
        config.bootstrap = host.0 < founders;

        // Frequent snapshots make members that have been away install one.
        config.raft.snapshot_every = random.between(10, 100);
        config.raft.keep_entries = random.between(1, 30);

        let hardware = Hardware {
            disk: Arc::new(Disk::new(config.dir.clone())),
            group: Mutex::default(),
            adaptive_timeout: Mutex::default(),
        };
        Self {
            host,
            hardware: Arc::new(hardware),
            config,
            running: None,
            paused_until: 0,
            stutter: Stutter::default(),
            starts_at: 0,
        }
    }

    pub fn disk(&self) -> &Disk {
        &self.hardware.disk
    }

    /// Returns the Raft group of the running process, once it has opened its directory.
    pub fn group(&self) -> Option<Group> {
        self.hardware.group()
    }

    pub fn process(&self) -> Option<&Process> {
        self.running.as_ref().map(|running| &running.process)
    }

    /// Runs the machine for one step. Returns the error with which the process has exited, if any.
    pub fn step(&mut self) -> Option<StartError> {
        let now = system::now();
        if self.running.is_none() && self.starts_at <= now {
            self.start();
        }
        if now < self.stutter.until && now >= self.paused_until + STUTTER_RUN_MS {
            self.paused_until = self.stutter.until.min(now + self.stutter.pause_ms);
        }
        let running = self.running.as_mut().filter(|_| self.paused_until <= now)?;

        if now > running.stepped_until {
            let pauses_ms = &mut self.hardware.adaptive_timeout.lock().pauses_ms;
            pauses_ms.push(now - running.stepped_until);
            pauses_ms.sort_by_key(|pause| Reverse(*pause));
        }
        running.process.step();
        running.stepped_until = now + STEP_MS;
        if !running.outcome.is_finished() {
            return None;
        }

        let outcome = (&mut running.outcome).now_or_never()?.expect("a panic ends the execution");
        self.kill();
        outcome.err()
    }

    fn start(&mut self) {
        tracing::info!("---- {} starts", self.host);
        network().power_on(self.host);

        // Copying the directory leaves behind any lock that the killed process has leaked.
        self.disk().restore(self.disk().image());

        let process = Process::new(self.host);
        let stop = CancellationToken::new();
        let config = Config { guard: Arc::default(), ..self.config.clone() };
        let server = stela_meta::run(config, stop.clone(), |_| {});
        let outcome = process.spawn(server);
        self.running = Some(Running { process, stop, outcome, stepped_until: system::now() });
    }

    /// Asks the process to shut down, as `SIGTERM` does.
    pub fn stop(&self) {
        if let Some(running) = &self.running {
            running.stop.cancel();
        }
    }

    /// Returns whether the process has opened its port and its directory, and was not asked to stop.
    pub fn is_running(&self) -> bool {
        let is_stopping = self.running.as_ref().is_some_and(|running| running.stop.is_cancelled());
        self.group().is_some() && !is_stopping
    }

    /// Kills the process. The kernel closes its sockets, and keeps what it has written.
    pub fn kill(&mut self) {
        self.running = None;
        self.paused_until = 0;
        *self.hardware.group.lock() = None;
        *self.hardware.adaptive_timeout.lock() = AdaptiveTimeout::default();
    }

    pub fn cut_power(&mut self, random: &mut Random) {
        network().power_off(self.host);
        self.kill();
        self.disk().cut_power(random);
    }

    /// Powers the machine off, and replaces the contents of its disk.
    pub fn restore(&mut self, image: Image) {
        network().power_off(self.host);
        self.kill();
        self.disk().restore(image);
    }
}
