//! The simulated cluster, which advances all of its processes in steps.

use std::sync::Arc;

use futures::FutureExt as _;
use parking_lot::Mutex;
use stela_meta::host::{self, Mistake};
use stela_meta::readiness::{self, RequiredLinks};
use stela_meta::{Group, StartError};
use stela_sim::random::Random;
use stela_sim::replication::external::{TABLETS, Tablets};
use tokio::task::JoinHandle;

use crate::client::Client;
use crate::disk::Image;
use crate::history::History;
use crate::nameserver::{Machines, Nameserver};
use crate::network::{Host, network};
use crate::oracle::{RaftOracle, Violation, report};
use crate::process::Process;
use crate::system::STEP_MS;
use crate::tablet::Tablet;
use crate::{socket, system};

/// The longest time until the operator restarts a nameserver that the group has removed.
const MAX_REJOIN_DELAY_MS: u64 = 2000;

pub struct Cluster {
    pub random: Random,
    pub nameservers: Vec<Nameserver>,
    /// The number of nameservers that have founded the group. Any other one is a spare.
    pub founders: usize,
    pub tablets: Tablets,
    tablet_processes: [Option<Tablet>; TABLETS],
    pub clients: Process,
    pub history: Arc<Mutex<History>>,
    pub oracle: RaftOracle,
    /// The index of the metadata that the oracles of the tablets know.
    observed_index: u64,
}

impl Cluster {
    /// Creates the machines. An execution has only one cluster.
    pub fn new(
        mut random: Random,
        founders: usize,
        spares: usize,
        mistake: Option<Mistake>,
        is_traced: bool,
    ) -> Self {
        let hosts = (0..founders + spares).map(Host);
        let nameservers: Vec<Nameserver> =
            hosts.map(|host| Nameserver::new(host, founders, &mut random)).collect();
        let hardware = nameservers.iter().map(|nameserver| nameserver.hardware.clone()).collect();
        host::install(Box::new(Machines { hardware, mistake }));
        stela_client::secure::simulation::install(socket::connect);

        let endpoints = std::array::from_fn(|node| Host::tablet(node).endpoint());
        Self {
            tablets: Tablets::new(random.next_u64(), endpoints, is_traced),
            random,
            nameservers,
            founders,
            tablet_processes: Default::default(),
            clients: Process::new(Host::CLIENTS),
            history: Arc::default(),
            oracle: RaftOracle::default(),
            observed_index: 0,
        }
    }

    pub fn hosts(&self) -> Vec<Host> {
        self.nameservers.iter().map(|nameserver| nameserver.host).collect()
    }

    pub fn new_client(&mut self) -> Client {
        Client::new(self.history.clone(), self.nameservers.len(), &mut self.random)
    }

    /// Returns the nameserver that leads in the highest term, and that term.
    pub fn leader(&self) -> Option<(Host, u64)> {
        let leaders = self.groups().filter_map(|(host, group)| {
            let leadership = group.leadership().borrow().clone();
            leadership.here.then_some((host, leadership.term))
        });
        leaders.max_by_key(|(_, term)| *term)
    }

    /// Returns the running nameservers that have opened their directories.
    pub fn groups(&self) -> impl Iterator<Item = (Host, Group)> {
        self.nameservers
            .iter()
            .filter_map(|nameserver| Some((nameserver.host, nameserver.group()?)))
    }

    /// Returns the running nameserver that has applied the most entries.
    pub fn most_advanced(&self) -> Option<Group> {
        self.groups().map(|(_, group)| group).max_by_key(|group| group.store().applied())
    }

    /// Runs until `blocker` finds no obstacle. If that takes longer than `limit_ms`, the obstacle violates liveness.
    pub fn run_until_clear(&mut self, limit_ms: u64, blocker: impl Fn(&Self) -> Option<String>) {
        let deadline = system::now() + limit_ms;
        while let Some(obstacle) = blocker(self) {
            if system::now() >= deadline {
                report(Violation::Liveness, &format!("after {limit_ms} ms, {obstacle}"));
            }
            self.step();
        }
    }

    /// Runs until a task with a timeout of its own has finished, and returns its result.
    pub fn complete<T>(&mut self, task: JoinHandle<T>) -> T {
        while !task.is_finished() {
            self.step();
        }
        task.now_or_never().and_then(Result::ok).expect("the process of the task keeps running")
    }

    /// Runs the readiness check of a nameserver, and returns the reason if it is not ready.
    pub fn readiness(&mut self, host: Host, links: RequiredLinks) -> Result<(), String> {
        let nameserver = &self.nameservers[host.0];
        let (Some(process), Some(group)) = (nameserver.process(), nameserver.group()) else {
            return Err("it is not running".into());
        };
        let check = process.spawn(async move { readiness::check(&group, links).await });
        while !check.is_finished() {
            self.step();
        }
        check.now_or_never().and_then(Result::ok).unwrap_or(Err("it has stopped".into()))
    }

    /// Runs until each nameserver has been ready. If that takes longer than `limit_ms`, the readiness is untrue.
    pub fn await_readiness(&mut self, limit_ms: u64) {
        let deadline = system::now() + limit_ms;
        for host in self.hosts() {
            while let Err(reason) = self.readiness(host, RequiredLinks::All) {
                if system::now() >= deadline {
                    report(Violation::Truth, &format!("{host} does not become ready: {reason}"));
                }
                self.step();
            }
        }
    }

    pub fn step(&mut self) {
        network().step();
        self.clients.step();
        for index in 0..self.nameservers.len() {
            self.step_nameserver(index);
        }
        for node in 0..TABLETS {
            self.step_tablet(node);
        }

        let end = system::now() + STEP_MS;
        let requests = self.tablets.run_until(end);
        if let Some(violation) = self.tablets.violation() {
            report(Violation::Safety, violation);
        }
        system::set_time(end);

        for node in 0..TABLETS {
            self.follow_tablet_machine(node);
        }
        for (node, request) in requests {
            self.tablet_processes[node].as_ref().expect("the sender runs").send(request);
        }
    }

    fn step_nameserver(&mut self, index: usize) {
        let nameserver = &mut self.nameservers[index];
        let host = nameserver.host;
        match nameserver.step() {
            None => {}
            Some(StartError::Removed { .. }) => {
                tracing::info!("---- {host} was removed, so the operator empties its directory");
                nameserver.restore(Image::default());
                nameserver.starts_at = system::now() + self.random.below(MAX_REJOIN_DELAY_MS);
            }
            Some(error) => report(Violation::Safety, &format!("{host} has failed: {error}")),
        }

        let Some(group) = nameserver.group() else { return };
        self.oracle.check(host, &group);
        let store = group.store();
        if store.applied() > self.observed_index {
            self.observed_index = store.applied();
            self.tablets.observe(store.read(Clone::clone));
        }
    }

    fn step_tablet(&mut self, node: usize) {
        let Some(tablet) = &mut self.tablet_processes[node] else { return };
        if self.tablets.status(node).is_paused {
            return;
        }
        tablet.process.step();
        for reply in tablet.take_replies() {
            self.tablets.deliver(node, reply);
        }
    }

    /// Starts or kills the network side of a tablet when its simulated process has started or died.
    pub fn follow_tablet_machine(&mut self, node: usize) {
        let host = Host::tablet(node);
        let status = self.tablets.status(node);
        let slot = &mut self.tablet_processes[node];
        if slot.as_ref().map(|tablet| tablet.incarnation) == status.incarnation {
            return;
        }

        if slot.as_ref().is_some_and(|tablet| tablet.boot != status.boot) {
            network().power_off(host);
        }
        *slot = None;

        if let Some(incarnation) = status.incarnation {
            network().power_on(host);
            let known_index = self.tablets.known_index(node);
            let nameservers = self.nameservers.len();
            *slot = Some(Tablet::start(host, incarnation, status.boot, nameservers, known_index));
        }
    }
}
