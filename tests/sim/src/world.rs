//! The event loop of a run, which drives the machines, nameservers and clients. A phase with faults is followed by a
//! fault-free recovery phase.

use std::collections::BTreeMap;

use stela_meta_state::command::{Command, Register, Reply};
use stela_types::ids::{PartitionKey, TableId};
use stela_types::level::Level;

use super::client::{Client, ClientEvent, Outcome, Reply as Answer, Request};
use super::clock::{MS, Moment};
use super::context::{Context, Doing, Event, NAMESERVER, trace};
use super::coverage::Coverage;
use super::fault::Role;
use super::kept::Lost;
use super::nameserver::{Law, MetaEvent, Nameserver, OPERATE};
use super::profile::Profile;
use super::tablet::{Machine, MakeCore, id_of, place_of};

/// The time within which the cluster must recover after the last fault, in milliseconds.
const WHOLE_WITHIN: u64 = 15_000;

/// The result of a run.
#[derive(Clone, Debug)]
pub struct Ended {
    /// The first violation, if any.
    pub broken: Option<String>,
    /// Whether the violation concerns safety rather than a failure to recover in time.
    pub safety: bool,
    /// The coverage counters of the run.
    pub coverage: Coverage,
    /// How long the cluster took to recover after the last fault, in milliseconds.
    pub healed_in: u64,
}

/// The entire simulated cluster with its clients.
pub struct World {
    /// The state that all components share.
    pub context: Context,
    /// The machines that host the tablets, indexed by node.
    pub machines: Vec<Machine>,
    /// The metadata group.
    pub nameserver: Nameserver,
    clients: Vec<Client>,
    pub(super) lost: Vec<Lost>,
    /// The members of each in-sync set, as of the last check.
    sets: BTreeMap<PartitionKey, Vec<usize>>,
}

impl World {
    /// Creates a healthy cluster with one table.
    pub fn new(seed: u64, profile: Profile, make_core: MakeCore, logic: Law, traced: bool) -> Self {
        let mut context = Context::new(seed, profile, traced);
        let machines =
            (0..profile.tablets).map(|node| Machine::new(node, &mut context, make_core)).collect();
        let nameserver = Nameserver::new(logic, &mut context);
        let mut world = Self {
            context,
            machines,
            nameserver,
            clients: vec![],
            lost: vec![],
            sets: BTreeMap::new(),
        };
        world.bootstrap();
        world
    }

    pub(super) fn bootstrap(&mut self) {
        let profile = self.context.profile;
        self.decide(&[Command::Bootstrap { cluster: "simulation".into() }]);
        self.decide(&[Command::SetLevel { level: Level::KNOWN }]);
        for node in 0..profile.tablets {
            self.machines[node].start(&mut self.context);
            let Some(register) = self.registration(node) else { continue };
            let replies = self.decide(&[Command::Register(register)]);
            assert_eq!(replies, [Reply::Registered(id_of(node))]);
        }
        let command = self.nameserver.next_table(&profile, profile.partitions);
        let replies = self.decide(&[command]);
        assert_eq!(replies, [Reply::Created(TableId(1))]);
        self.context.after(0, Event::Meta(MetaEvent::TakeOver));
        self.context.after(0, Event::Meta(MetaEvent::Pass));
        if profile.ruin {
            self.context.after(OPERATE * MS, Event::Meta(MetaEvent::Operate));
        }
        for node in 0..profile.tablets {
            self.registered(node);
        }
        let keys: Vec<PartitionKey> = self.nameserver.state.partitions.keys().copied().collect();
        for client in 0..profile.writers + profile.readers {
            let key = keys[client % keys.len()];
            self.clients.push(Client::new(client, client < profile.writers, key));
            self.context.after(20 * MS, Event::Client(client, ClientEvent::Go));
        }
        self.context.after(500 * MS, Event::NextFault);
    }

    pub(super) fn decide(&mut self, commands: &[Command]) -> Vec<Reply> {
        self.nameserver.decide(&mut self.context, commands)
    }

    /// Runs the simulation to its end.
    pub fn run(mut self) -> Ended {
        let fault_phase_end = self.context.profile.rough_ms * MS;
        self.go_to(fault_phase_end);
        let mut is_safety_violation = true;
        let mut recovery_ms = 0;
        if self.context.oracle.verdict().is_none() {
            self.heal();
            let mut blocker = self.become_whole();
            recovery_ms = (self.context.now - fault_phase_end) / MS;
            if blocker.is_none() {
                // The cluster has recovered, so every client must now be able to complete one more request.
                for client in &mut self.clients {
                    client.go_on(ClientEvent::Go, &mut self.context);
                }
                blocker = self.become_whole();
            }
            if let Some(reason) = blocker
                && self.context.oracle.verdict().is_none()
            {
                is_safety_violation = false;
                self.context.oracle.broken(format_args!(
                    "not recovered {WHOLE_WITHIN} ms after the last fault: {reason}"
                ));
            }
        }
        self.look_for_the_lost();
        let mut coverage = std::mem::take(&mut self.context.coverage);
        coverage.acknowledged = self.context.oracle.count();
        Ended {
            broken: self.context.oracle.verdict().map(str::to_owned),
            safety: is_safety_violation,
            coverage,
            healed_in: recovery_ms,
        }
    }

    /// Runs until the cluster has recovered. If it times out, returns what still prevents recovery.
    pub(super) fn become_whole(&mut self) -> Option<String> {
        let deadline = self.context.now + WHOLE_WITHIN * MS;
        let mut blocker = self.lacking();
        while blocker.is_some()
            && self.context.now < deadline
            && self.context.oracle.verdict().is_none()
        {
            self.go_to(self.context.now + 50 * MS);
            blocker = self.lacking();
        }
        blocker
    }

    /// Processes events until the given time or the first violation.
    pub(super) fn go_to(&mut self, until: Moment) {
        while self.context.oracle.verdict().is_none() {
            let Some(event) = self.context.next(until) else { return };
            self.context.coverage.steps += 1;
            self.happens(event);
            self.look();
        }
    }

    /// Checks the invariants that must hold after every step.
    pub(super) fn look(&mut self) {
        self.look_at_deletions();
        let mut discarded = Vec::new();
        if self.context.coverage.steps.is_multiple_of(64) {
            self.look_at_roles();
        }
        for (key, partition) in &self.nameserver.state.partitions {
            if partition.uncleans > self.context.oracle.uncleans(*key) {
                let log = self.machines[place_of(partition.leader)].stable(*key, partition);
                // Unless an operator chose the leader or the profile allows total loss, no former member of the in-sync
                // set may have more agreed entries than the elected leader (R15).
                let kept = self.context.oracle.known_of(*key, log);
                let members =
                    self.sets.get(key).into_iter().flatten().map(|node| &self.machines[*node]);
                let longer = members
                    .map(|m| (m.at, self.context.oracle.known_of(*key, m.stable(*key, partition))))
                    .find(|(_, known)| *known > kept);
                let by_operator = self.nameserver.ordered.contains(&(*key, partition.last_unclean));
                if let Some((node, known)) =
                    longer.filter(|_| !(self.context.profile.ruin || by_operator))
                {
                    self.context.oracle.broken(format_args!(
                        "{key}: {} was elected with {kept} agreed entries, but member {node} has {known} (R15)",
                        place_of(partition.leader)
                    ));
                }
                let election = (partition.last_unclean, partition.uncleans);
                let lost = self.context.oracle.unclean(*key, election, log);
                discarded.extend(lost.into_iter().map(|id| (*key, id)));
            }
            let set = self.sets.entry(*key).or_default();
            set.clear();
            set.extend(partition.in_sync.iter().map(|m| place_of(m.tablet)));
            for member in partition.in_sync.iter().filter(|m| !m.untrusted) {
                let machine = &self.machines[place_of(member.tablet)];
                if machine.is_whole(*key) {
                    let log = machine.stable(*key, partition);
                    self.context.oracle.member(machine.at, *key, log);
                }
            }
        }
        for (key, id) in discarded {
            self.note_lost(key, id);
        }
        if let Some(machine) = self.machines.iter().find(|m| m.disk.unsaved) {
            let node = machine.at;
            self.context
                .oracle
                .broken(format_args!("{node} truncated entries that are not in lost+found"));
        }
    }

    /// Refreshes the cached role of each tablet in each partition.
    pub(super) fn look_at_roles(&mut self) {
        let keys = self.context.live.iter();
        let pairs = keys.flat_map(|key| (0..self.machines.len()).map(move |node| (node, *key)));
        self.context.roles =
            pairs.filter_map(|(node, key)| Some(((node, key), self.role(node, key)?))).collect();
    }

    /// Describes the first condition that keeps the cluster from being fully recovered, or returns `None` if it has
    /// recovered.
    pub(super) fn lacking(&self) -> Option<String> {
        let state = &self.nameserver.state;
        if let Some((id, op)) = state.ops.iter().find(|(_, op)| !op.status.is_final()) {
            return Some(format!("operation {id} has not ended: {op:?}"));
        }
        if let Some((key, gone)) = state.removals.first_key_value() {
            return Some(format!("removed replicas of {key} are still there: {gone:?}"));
        }
        for (key, partition) in &state.partitions {
            let leader = place_of(partition.leader);
            let replica_on =
                |node: usize| self.machines.get(node)?.process.as_ref()?.shard.partitions.get(key);
            let Some(core) = replica_on(leader).map(|c| &c.core) else {
                return Some(format!("the leader of {key} does not run"));
            };
            if !core.serving() || core.epoch() != partition.epoch {
                return Some(format!(
                    "{key}: leader {leader} does not serve in epoch {}",
                    partition.epoch
                ));
            }
            if partition.in_sync.len() != partition.replicas.len()
                || partition.in_sync.iter().any(|m| m.untrusted)
            {
                return Some(format!(
                    "{key}: only these members are in sync: {:?}",
                    partition.in_sync
                ));
            }
            for replica in &partition.replicas {
                let node = place_of(replica.tablet);
                let Some(local_replica) = replica_on(node) else {
                    return Some(format!("{key} has no replica at {node}"));
                };
                let (replica_offsets, leader_offsets) = (
                    (local_replica.core.last(), local_replica.applied),
                    (core.last(), core.commit()),
                );
                if replica_offsets != leader_offsets || replica_offsets.0 != replica_offsets.1 {
                    return Some(format!(
                        "{key}: last and commit are {replica_offsets:?} at {node} and {leader_offsets:?} at leader {leader}"
                    ));
                }
            }
        }
        let waiting = self.clients.iter().filter(|c| c.asking.is_some()).count();
        (waiting > 0).then(|| format!("{waiting} clients wait for a reply"))
    }

    pub(super) fn happens(&mut self, event: Event) {
        match event {
            Event::Tablet(node, generation, action) => self.tablet(node, generation, action),
            Event::DiskSynced(node, generation, to) => {
                let frozen = self.machines[node].frozen_until;
                if frozen > self.context.now {
                    return self.context.at(frozen, Event::DiskSynced(node, generation, to));
                }
                let machine = &mut self.machines[node];
                if machine.life == generation && machine.process.is_some() {
                    machine.disk.sync(to);
                    self.context.after(0, Event::Tablet(node, generation, Doing::Synced(to)));
                }
            }
            Event::Down(conn) => self.down(conn),
            Event::Up(conn) => self.up(conn),
            Event::Dialed(from, to, incarnation) => self.dialed(from, to, incarnation),
            Event::Asked(node, request) => self.asked(node, request),
            Event::Answered(client, answer) => {
                self.clients[client].answered(answer, &mut self.context)
            }
            Event::Client(client, event) => {
                if !(self.context.healed && matches!(event, ClientEvent::Go)) {
                    self.clients[client].go_on(event, &mut self.context);
                }
            }
            Event::Told(stream_id) => self.told(stream_id),
            Event::Meta(event)
                if self.nameserver.stands_until > self.context.now
                    && !matches!(event, MetaEvent::Commit(_)) =>
            {
                // The controller is paused, so its events are deferred.
                self.context.at(self.nameserver.stands_until, Event::Meta(event));
            }
            Event::Meta(MetaEvent::Register((node, generation), register))
                if !self.runs(node, generation) && self.another_lives(&register) => {}
            Event::Meta(MetaEvent::Probed(tablet, suspected, started_at, _)) => {
                let found = self.machines.get(place_of(tablet)).and_then(|m| m.process.as_ref());
                let gone = found.is_none_or(|p| p.incarnation != suspected);
                let event = MetaEvent::Probed(tablet, suspected, started_at, gone);
                self.nameserver.go_on(event, &mut self.context);
            }
            Event::Meta(MetaEvent::Ended(stream_id, true)) => {
                // The port refuses connections only if the process has exited by now.
                let process = self.nameserver.sessions.get(&stream_id).map(|s| s.tablet);
                let gone = process.is_some_and(|(node, generation)| !self.runs(node, generation));
                self.nameserver.go_on(MetaEvent::Ended(stream_id, gone), &mut self.context);
            }
            Event::Meta(event) => self.nameserver.go_on(event, &mut self.context),
            Event::Start(node) => self.start(node),
            Event::NextFault => self.next_fault(),
            Event::Strike(fault, node, point) => self.strike(fault, node, point),
            Event::Heal(healing) => self.end_of(healing),
            Event::OldNews(node, generation, message) => {
                if self.runs(node, generation) && self.paused(node).is_none() {
                    self.machines[node].act(&mut self.context, |section| {
                        for (options, view) in &message.views {
                            if section.process.shard.partitions.contains_key(&view.key) {
                                section.view(*options, view.clone());
                            }
                        }
                    });
                }
            }
        }
    }

    /// Returns whether the process with this generation is running on the node.
    pub(super) fn runs(&self, node: usize, generation: u64) -> bool {
        self.machines.get(node).is_some_and(|m| m.life == generation && m.process.is_some())
    }

    /// Returns whether another process still answers for the directory or address that is being registered. The
    /// nameserver checks this before it proposes a registration.
    fn another_lives(&self, register: &Register) -> bool {
        let state = &self.nameserver.state;
        let known = state.registered(&register.endpoint, &register.dir_uuid);
        known.into_iter().chain(state.tablet(&register.endpoint)).any(|(id, tablet)| {
            let node = place_of(id);
            let process = self.machines.get(node).and_then(|machine| machine.process.as_ref());
            tablet.healthy
                && !register.starts.contains(&tablet.incarnation)
                && process.is_some_and(|process| process.incarnation == tablet.incarnation)
                && self.paused(node).is_none()
                && !self.context.is_blocked(NAMESERVER, node)
        })
    }

    /// Returns the time until which the tablet is paused, or `None` if it is not paused.
    pub(super) fn paused(&self, node: usize) -> Option<Moment> {
        self.machines.get(node).map(|m| m.paused_until).filter(|until| *until > self.context.now)
    }

    pub(super) fn tablet(&mut self, node: usize, generation: u64, action: Doing) {
        if !self.runs(node, generation) {
            return;
        }
        if let Some(until) = self.paused(node) {
            return self.context.at(until, Event::Tablet(node, generation, action));
        }
        match action {
            Doing::Register => self.register(node),
            Doing::Registered => self.registered(node),
            // A late registration from a lost disk has superseded this incarnation. The process exits, and the next one
            // registers again.
            Doing::Outcast if self.machines[node].losses > 0 => self.kill(node, true),
            Doing::Outcast => {
                self.context
                    .oracle
                    .broken(format_args!("the registration of {node} is rejected permanently"));
            }
            Doing::Attach => self.attach(node),
            Doing::Beat => self.beat(node),
            Doing::Detached(stream_id) => self.detached(node, stream_id),
            action => {
                self.machines[node].act(&mut self.context, |section| section.go_on(action));
                self.propose(node);
            }
        }
    }

    pub(super) fn asked(&mut self, node: usize, request: Request) {
        if let Some(until) = self.paused(node) {
            return self.context.at(until, Event::Asked(node, request));
        }
        let handled =
            self.machines[node].act(&mut self.context, |section| section.ask(request)).is_some();
        if !handled {
            let answer = Answer { request, outcome: Outcome::Refused(None) };
            let delay = self.context.latency();
            self.context.after(delay, Event::Answered(request.client, answer));
        }
    }

    /// Returns the role of a tablet in a partition, or `None` if the tablet is down or has no replica of it.
    pub fn role(&self, node: usize, key: PartitionKey) -> Option<Role> {
        let process = self.machines.get(node)?.process.as_ref()?;
        let partition = self.nameserver.state.partitions.get(&key)?;
        let core = &process.shard.partitions.get(&key)?.core;
        Some(
            if (partition.leader, partition.leader_incarnation)
                != (id_of(node), process.incarnation)
            {
                Role::Follower
            } else if core.serving() && core.epoch() == partition.epoch {
                Role::Leader
            } else {
                Role::Candidate
            },
        )
    }

    /// Starts a process on the node, if a start is scheduled and none is running.
    pub fn start(&mut self, node: usize) {
        let machine = &mut self.machines[node];
        if machine.process.is_some() || !machine.starting {
            return;
        }
        machine.start(&mut self.context);
        let generation = machine.life;
        trace!(
            self.context,
            "{node} starts as incarnation {:?}",
            machine.process.as_ref().map(|p| p.incarnation)
        );
        self.context.after(0, Event::Tablet(node, generation, Doing::Register));
    }
}
