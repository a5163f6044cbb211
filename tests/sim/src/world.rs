//! A run: machines, nameservers and clients under one scheduler. A phase with faults is followed by one without.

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

/// The cluster must have recovered within this time after the last fault, in milliseconds.
const WHOLE_WITHIN: u64 = 15_000;

/// The result of a run.
#[derive(Clone, Debug)]
pub struct Ended {
    /// The first promise that was broken.
    pub broken: Option<String>,
    /// The broken promise is about safety, not about the time until the cluster has recovered.
    pub safety: bool,
    /// What the run covered.
    pub coverage: Coverage,
    /// How long the cluster took to recover after the last fault, in milliseconds.
    pub healed_in: u64,
}

/// The whole simulated cluster with its clients.
pub struct World {
    /// The state that all parts share.
    pub context: Context,
    /// Tablets.
    pub machines: Vec<Machine>,
    /// The meta group.
    pub nameserver: Nameserver,
    clients: Vec<Client>,
    pub(super) lost: Vec<Lost>,
    /// The members of each in-sync set, as of the last check.
    sets: BTreeMap<PartitionKey, Vec<usize>>,
}

impl World {
    /// A healthy cluster with one table.
    pub fn new(seed: u64, profile: Profile, make_core: MakeCore, law: Law, traced: bool) -> Self {
        let mut context = Context::new(seed, profile, traced);
        let machines =
            (0..profile.tablets).map(|at| Machine::new(at, &mut context, make_core)).collect();
        let nameserver = Nameserver::new(law, &mut context);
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
        for at in 0..profile.tablets {
            self.machines[at].start(&mut self.context);
            let Some(register) = self.registration(at) else { continue };
            let replies = self.decide(&[Command::Register(register)]);
            assert_eq!(replies, [Reply::Registered(id_of(at))]);
        }
        let command = self.nameserver.next_table(&profile, profile.partitions);
        let replies = self.decide(&[command]);
        assert_eq!(replies, [Reply::Created(TableId(1))]);
        self.context.after(0, Event::Meta(MetaEvent::TakeOver));
        self.context.after(0, Event::Meta(MetaEvent::Pass));
        if profile.ruin {
            self.context.after(OPERATE * MS, Event::Meta(MetaEvent::Operate));
        }
        for at in 0..profile.tablets {
            self.registered(at);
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
        let rough = self.context.profile.rough_ms * MS;
        self.go_to(rough);
        let mut safety = true;
        let mut healed_in = 0;
        if self.context.oracle.verdict().is_none() {
            self.heal();
            let mut lacking = self.become_whole();
            healed_in = (self.context.now - rough) / MS;
            if lacking.is_none() {
                // The cluster has recovered: every client must be served once more.
                for client in &mut self.clients {
                    client.go_on(ClientEvent::Go, &mut self.context);
                }
                lacking = self.become_whole();
            }
            if let Some(what) = lacking
                && self.context.oracle.verdict().is_none()
            {
                safety = false;
                self.context.oracle.broken(format_args!(
                    "not recovered {WHOLE_WITHIN} ms after the last fault: {what}"
                ));
            }
        }
        self.look_for_the_lost();
        let mut coverage = std::mem::take(&mut self.context.coverage);
        coverage.acknowledged = self.context.oracle.count();
        Ended {
            broken: self.context.oracle.verdict().map(str::to_owned),
            safety,
            coverage,
            healed_in,
        }
    }

    /// Waits until the cluster has recovered. Returns what is missing if that takes too long.
    pub(super) fn become_whole(&mut self) -> Option<String> {
        let until = self.context.now + WHOLE_WITHIN * MS;
        let mut lacking = self.lacking();
        while lacking.is_some()
            && self.context.now < until
            && self.context.oracle.verdict().is_none()
        {
            self.go_to(self.context.now + 50 * MS);
            lacking = self.lacking();
        }
        lacking
    }

    pub(super) fn go_to(&mut self, until: Moment) {
        while self.context.oracle.verdict().is_none() {
            let Some(event) = self.context.next(until) else { return };
            self.context.coverage.steps += 1;
            self.happens(event);
            self.look();
        }
    }

    /// Checks the promises that must hold after every step.
    pub(super) fn look(&mut self) {
        self.look_at_deletions();
        let mut discarded = Vec::new();
        if self.context.coverage.steps.is_multiple_of(64) {
            self.look_at_roles();
        }
        for (key, partition) in &self.nameserver.state.partitions {
            if partition.uncleans > self.context.oracle.uncleans(*key) {
                let log = self.machines[place_of(partition.leader)].stable(*key, partition);
                // R15: no former member of the in-sync set may have more than the elected leader.
                let kept = self.context.oracle.known_of(*key, log);
                let members =
                    self.sets.get(key).into_iter().flatten().map(|at| &self.machines[*at]);
                let more = members
                    .map(|m| (m.at, self.context.oracle.known_of(*key, m.stable(*key, partition))))
                    .find(|(_, known)| *known > kept);
                let ordered = self.nameserver.ordered.contains(&(*key, partition.last_unclean));
                if let Some((at, known)) = more.filter(|_| !(self.context.profile.ruin || ordered))
                {
                    self.context.oracle.broken(format_args!(
                        "{key}: {} was elected with {kept} agreed entries, but member {at} has {known} (R15)",
                        place_of(partition.leader)
                    ));
                }
                let began = (partition.last_unclean, partition.uncleans);
                let lost = self.context.oracle.unclean(*key, began, log);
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
            let at = machine.at;
            self.context
                .oracle
                .broken(format_args!("{at} truncated entries that are not in lost+found"));
        }
    }

    /// Updates the role of each tablet.
    pub(super) fn look_at_roles(&mut self) {
        let keys = self.context.live.iter();
        let pairs = keys.flat_map(|key| (0..self.machines.len()).map(move |at| (at, *key)));
        self.context.roles =
            pairs.filter_map(|(at, key)| Some(((at, key), self.role(at, key)?))).collect();
    }

    /// Returns what keeps the cluster from being fully recovered.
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
            let of = |at: usize| self.machines.get(at)?.process.as_ref()?.shard.partitions.get(key);
            let Some(core) = of(leader).map(|c| &c.core) else {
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
                let at = place_of(replica.tablet);
                let Some(copy) = of(at) else {
                    return Some(format!("{key} has no replica at {at}"));
                };
                let (mine, theirs) =
                    ((copy.core.last(), copy.applied), (core.last(), core.commit()));
                if mine != theirs || mine.0 != mine.1 {
                    return Some(format!(
                        "{key}: last and commit are {mine:?} at {at} and {theirs:?} at leader {leader}"
                    ));
                }
            }
        }
        let waiting = self.clients.iter().filter(|c| c.asking.is_some()).count();
        (waiting > 0).then(|| format!("{waiting} clients wait for a reply"))
    }

    pub(super) fn happens(&mut self, event: Event) {
        match event {
            Event::Tablet(at, life, doing) => self.tablet(at, life, doing),
            Event::DiskSynced(at, life, to) => {
                let frozen = self.machines[at].frozen_until;
                if frozen > self.context.now {
                    return self.context.at(frozen, Event::DiskSynced(at, life, to));
                }
                let machine = &mut self.machines[at];
                if machine.life == life && machine.process.is_some() {
                    machine.disk.sync(to);
                    self.context.after(0, Event::Tablet(at, life, Doing::Synced(to)));
                }
            }
            Event::Down(conn) => self.down(conn),
            Event::Up(conn) => self.up(conn),
            Event::Dialed(from, to, incarnation) => self.dialed(from, to, incarnation),
            Event::Asked(at, request) => self.asked(at, request),
            Event::Answered(client, answer) => {
                self.clients[client].answered(answer, &mut self.context)
            }
            Event::Client(client, event) => {
                if !(self.context.healed && matches!(event, ClientEvent::Go)) {
                    self.clients[client].go_on(event, &mut self.context);
                }
            }
            Event::Told(session) => self.told(session),
            Event::Meta(event)
                if self.nameserver.stands_until > self.context.now
                    && !matches!(event, MetaEvent::Commit(_)) =>
            {
                // The controller is paused: its messages wait.
                self.context.at(self.nameserver.stands_until, Event::Meta(event));
            }
            Event::Meta(MetaEvent::Register((at, life), register))
                if !self.runs(at, life) && self.another_lives(&register) => {}
            Event::Meta(MetaEvent::Probed(tablet, run, begun, _)) => {
                let found = self.machines.get(place_of(tablet)).and_then(|m| m.process.as_ref());
                let gone = found.is_none_or(|p| p.incarnation != run);
                let event = MetaEvent::Probed(tablet, run, begun, gone);
                self.nameserver.go_on(event, &mut self.context);
            }
            Event::Meta(MetaEvent::Ended(session, true)) => {
                // The port refuses connections only if that process has ended by now.
                let of = self.nameserver.sessions.get(&session).map(|s| s.tablet);
                let gone = of.is_some_and(|(at, life)| !self.runs(at, life));
                self.nameserver.go_on(MetaEvent::Ended(session, gone), &mut self.context);
            }
            Event::Meta(event) => self.nameserver.go_on(event, &mut self.context),
            Event::Start(at) => self.start(at),
            Event::NextFault => self.next_fault(),
            Event::Strike(fault, at, point) => self.strike(fault, at, point),
            Event::Heal(healing) => self.end_of(healing),
            Event::OldNews(at, life, told) => {
                if self.runs(at, life) && self.paused(at).is_none() {
                    self.machines[at].act(&mut self.context, |acting| {
                        for (options, view) in &told.views {
                            if acting.process.shard.partitions.contains_key(&view.key) {
                                acting.view(*options, view.clone());
                            }
                        }
                    });
                }
            }
        }
    }

    /// Returns whether this process of the tablet runs.
    pub(super) fn runs(&self, at: usize, life: u64) -> bool {
        self.machines.get(at).is_some_and(|m| m.life == life && m.process.is_some())
    }

    /// Returns whether another process answers in place of the one that registers. The nameserver asks that before it
    /// proposes anything.
    fn another_lives(&self, register: &Register) -> bool {
        let state = &self.nameserver.state;
        let known = state.registered(&register.endpoint, &register.dir_uuid);
        known.into_iter().chain(state.tablet(&register.endpoint)).any(|(id, tablet)| {
            let at = place_of(id);
            let process = self.machines.get(at).and_then(|machine| machine.process.as_ref());
            tablet.healthy
                && !register.starts.contains(&tablet.incarnation)
                && process.is_some_and(|process| process.incarnation == tablet.incarnation)
                && self.paused(at).is_none()
                && !self.context.is_blocked(NAMESERVER, at)
        })
    }

    /// Returns until when the tablet is paused, if it is.
    pub(super) fn paused(&self, at: usize) -> Option<Moment> {
        self.machines.get(at).map(|m| m.paused_until).filter(|until| *until > self.context.now)
    }

    pub(super) fn tablet(&mut self, at: usize, life: u64, doing: Doing) {
        if !self.runs(at, life) {
            return;
        }
        if let Some(until) = self.paused(at) {
            return self.context.at(until, Event::Tablet(at, life, doing));
        }
        match doing {
            Doing::Register => self.register(at),
            Doing::Registered => self.registered(at),
            // A late registration from a lost disk has replaced this incarnation. The process ends, and the next one
            // registers again.
            Doing::Outcast if self.machines[at].losses > 0 => self.kill(at, true),
            Doing::Outcast => {
                self.context
                    .oracle
                    .broken(format_args!("the registration of {at} is refused permanently"));
            }
            Doing::Attach => self.attach(at),
            Doing::Beat => self.beat(at),
            Doing::Detached(session) => self.detached(at, session),
            doing => {
                self.machines[at].act(&mut self.context, |acting| acting.go_on(doing));
                self.propose(at);
            }
        }
    }

    pub(super) fn asked(&mut self, at: usize, request: Request) {
        if let Some(until) = self.paused(at) {
            return self.context.at(until, Event::Asked(at, request));
        }
        let answered =
            self.machines[at].act(&mut self.context, |acting| acting.ask(request)).is_some();
        if !answered {
            let answer = Answer { request, outcome: Outcome::Refused(None) };
            let delay = self.context.latency();
            self.context.after(delay, Event::Answered(request.client, answer));
        }
    }

    /// The role of the tablet in a partition, if its process runs.
    pub fn role(&self, at: usize, key: PartitionKey) -> Option<Role> {
        let process = self.machines.get(at)?.process.as_ref()?;
        let partition = self.nameserver.state.partitions.get(&key)?;
        let core = &process.shard.partitions.get(&key)?.core;
        Some(
            if (partition.leader, partition.leader_incarnation) != (id_of(at), process.incarnation)
            {
                Role::Follower
            } else if core.serving() && core.epoch() == partition.epoch {
                Role::Leader
            } else {
                Role::Candidate
            },
        )
    }

    /// Starts a process.
    pub fn start(&mut self, at: usize) {
        let machine = &mut self.machines[at];
        if machine.process.is_some() || !machine.starting {
            return;
        }
        machine.start(&mut self.context);
        let life = machine.life;
        trace!(
            self.context,
            "{at} starts as run {:?}",
            machine.process.as_ref().map(|p| p.incarnation)
        );
        self.context.after(0, Event::Tablet(at, life, Doing::Register));
    }
}
