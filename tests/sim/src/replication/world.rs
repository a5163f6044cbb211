//! The event loop of an execution, which drives the machines, nameservers and clients. A phase with faults is followed
//! by a fault-free recovery phase.

use std::collections::BTreeMap;

use stela_meta_state::command::{Command, Register};
use stela_meta_state::reply::Reply;
use stela_types::ids::{PartitionKey, TableId};

use super::client::{Client, ClientEvent, Outcome, Reply as Answer, Request};
use super::clock::{MS, SimTime};
use super::context::{Context, Event, NAMESERVER, TabletAction, trace};
use super::coverage::Coverage;
use super::fault::Role;
use super::liveness::FormerMembers;
use super::nameserver::{MetaEvent, MetaLogic, Nameserver, OPERATOR_INTERVAL_MS};
use super::profile::Profile;
use super::replica::MakeCore;
use super::retention::DiscardedWrite;
use super::tablet::{Machine, node_of, tablet_id_of};

/// The time within which the cluster must recover after the last fault, in milliseconds.
const RECOVERY_TIMEOUT_MS: u64 = 15_000;

/// The result of an execution.
#[derive(Clone, Debug)]
pub struct SeedResult {
    /// The first violation, if any.
    pub violation: Option<String>,
    /// Whether the violation concerns safety rather than a failure to recover in time.
    pub is_safety_violation: bool,
    /// The coverage counters of the execution.
    pub coverage: Coverage,
    /// How long the cluster took to recover after the last fault, in milliseconds.
    pub recovery_ms: u64,
}

/// The entire simulated cluster with its clients.
pub struct World {
    /// The state that all components share.
    pub context: Context,
    /// The machines that host the tablets, indexed by node.
    pub machines: Vec<Machine>,
    /// The metadata group.
    pub nameserver: Nameserver,
    pub(super) clients: Vec<Client>,
    pub(super) discarded_writes: Vec<DiscardedWrite>,
    /// The members of each in-sync set, as of the last check.
    pub(super) in_sync_sets: BTreeMap<PartitionKey, Vec<usize>>,
    pub(super) former_members: FormerMembers,
    /// The events for real nameservers, if these replace the simulated group.
    pub(super) external_events: Option<Vec<MetaEvent>>,
}

impl World {
    /// Creates a healthy cluster with one table.
    pub fn new(
        seed: u64,
        profile: Profile,
        make_core: MakeCore,
        logic: MetaLogic,
        traced: bool,
    ) -> Self {
        let mut world = Self::empty(seed, profile, make_core, logic, traced);
        world.bootstrap();
        world
    }

    /// Creates machines that run no process yet, and empty metadata.
    pub(super) fn empty(
        seed: u64,
        profile: Profile,
        make_core: MakeCore,
        logic: MetaLogic,
        traced: bool,
    ) -> Self {
        let mut context = Context::new(seed, profile, traced);
        let machines =
            (0..profile.tablets).map(|node| Machine::new(node, &mut context, make_core)).collect();
        let nameserver = Nameserver::new(logic, &mut context);

        Self {
            context,
            machines,
            nameserver,
            clients: vec![],
            discarded_writes: vec![],
            in_sync_sets: BTreeMap::new(),
            former_members: FormerMembers::default(),
            external_events: None,
        }
    }

    pub(super) fn bootstrap(&mut self) {
        let profile = self.context.profile;
        self.apply_commands(&[Command::Bootstrap { cluster: "simulation".into() }]);
        self.apply_commands(&[Command::SetLevel { level: profile.level }]);

        // The first registrations are applied directly, so that the tablet ids follow the order of the nodes.
        for node in 0..profile.tablets {
            self.machines[node].start(&mut self.context);
            let Some(register) = self.registration(node) else { continue };
            let replies = self.apply_commands(&[Command::Register(register)]);
            assert_eq!(replies, [Reply::Registered(tablet_id_of(node))]);
            self.nameserver.restore_zone(node, &mut self.context);
        }

        let command = self.nameserver.next_create_command(&profile, profile.partitions);
        let replies = self.apply_commands(&[command]);
        assert_eq!(replies, [Reply::Created(TableId(1))]);

        self.context.schedule_after(0, Event::Meta(MetaEvent::TakeOver));
        self.context.schedule_after(0, Event::Meta(MetaEvent::PlannerPass));
        if profile.allow_total_loss {
            self.context
                .schedule_after(OPERATOR_INTERVAL_MS * MS, Event::Meta(MetaEvent::OperatorCheck));
        }
        for node in 0..profile.tablets {
            self.handle_registered(node);
        }
        self.start_clients_and_faults();
    }

    /// Starts the workload on the permanent table, and schedules the first fault.
    pub(super) fn start_clients_and_faults(&mut self) {
        let profile = self.context.profile;
        let keys: Vec<PartitionKey> = self.nameserver.state.partitions.keys().copied().collect();
        for client in 0..profile.writers + profile.readers {
            let key = keys[client % keys.len()];
            self.clients.push(Client::new(client, client < profile.writers, key));
            self.context.schedule_after(20 * MS, Event::Client(client, ClientEvent::NextRequest));
        }
        self.context.schedule_after(500 * MS, Event::NextFault);

        if profile.split_target.is_some() {
            let delay = self.context.random.below(profile.fault_phase_ms * MS / 4);
            self.context.schedule_after(delay, Event::Meta(MetaEvent::OrderSplit));
        }
    }

    pub(super) fn apply_commands(&mut self, commands: &[Command]) -> Vec<Reply> {
        self.nameserver.apply_commands(&mut self.context, commands)
    }

    /// Runs the simulation to its end.
    pub fn run(mut self) -> SeedResult {
        let fault_phase_end = self.context.profile.fault_phase_ms * MS;
        self.run_until(fault_phase_end);

        // The liveness checks apply only as long as no invariant has been violated.
        let mut is_safety_violation = true;
        let mut recovery_ms = 0;
        if self.context.oracle.violation().is_none()
            && let Some(reason) = self.check_slow_servers().or_else(|| self.check_liveness())
        {
            is_safety_violation = false;
            self.context.oracle.report_violation(format_args!("{reason}"));
        }

        if self.context.oracle.violation().is_none() {
            let healed_at = self.context.now;
            self.heal();
            let mut blocker = self.await_recovery();
            recovery_ms = (self.context.now - healed_at) / MS;
            if blocker.is_none() {
                // The cluster has recovered, so every client must now be able to complete one more request.
                for client in &mut self.clients {
                    client.handle_event(ClientEvent::NextRequest, &mut self.context);
                }
                blocker = self.await_recovery();
            }
            if let Some(reason) = blocker
                && self.context.oracle.violation().is_none()
            {
                is_safety_violation = false;
                self.context.oracle.report_violation(format_args!(
                    "not recovered {RECOVERY_TIMEOUT_MS} ms after the last fault: {reason}"
                ));
            }
        }

        self.check_discarded_writes();
        self.check_rows();
        let mut coverage = std::mem::take(&mut self.context.coverage);
        coverage.acknowledged = self.context.oracle.acknowledged_count();
        SeedResult {
            violation: self.context.oracle.violation().map(str::to_owned),
            is_safety_violation,
            coverage,
            recovery_ms,
        }
    }

    /// Runs until the cluster has recovered. If it times out, returns what still prevents recovery.
    pub(super) fn await_recovery(&mut self) -> Option<String> {
        let deadline = self.context.now + RECOVERY_TIMEOUT_MS * MS;
        let mut blocker = self.recovery_blocker();
        while blocker.is_some()
            && self.context.now < deadline
            && self.context.oracle.violation().is_none()
        {
            self.run_until(self.context.now + 50 * MS);
            blocker = self.recovery_blocker();
        }
        blocker
    }

    /// Processes events until the given time or the first violation.
    pub(super) fn run_until(&mut self, until: SimTime) {
        while self.context.oracle.violation().is_none() {
            let Some(event) = self.context.next_event(until) else { return };
            self.context.coverage.steps += 1;
            self.handle_event(event);
            self.check_invariants();
        }
    }

    /// Refreshes the cached role of each tablet in each partition.
    pub(super) fn refresh_roles(&mut self) {
        let keys = self.context.live_partitions.iter();
        let pairs = keys.flat_map(|key| (0..self.machines.len()).map(move |node| (node, *key)));
        self.context.roles =
            pairs.filter_map(|(node, key)| Some(((node, key), self.role(node, key)?))).collect();
    }

    pub(super) fn handle_event(&mut self, event: Event) {
        match event {
            Event::Tablet(node, generation, action) => {
                self.handle_tablet_action(node, generation, action)
            }
            Event::DiskSynced(node, generation, to) => self.complete_sync(node, generation, to),
            Event::DeliverToFollower(conn) => self.deliver_to_follower(conn),
            Event::DeliverToLeader(conn) => self.deliver_to_leader(conn),
            Event::Dialed(from, to, incarnation) => self.handle_dial(from, to, incarnation),
            Event::ClientRequest(node, request) => self.deliver_request(node, request),
            Event::ClientReply(client, answer) => {
                self.clients[client].handle_reply(answer, &mut self.context)
            }
            Event::Client(client, event) => {
                let is_stopped = self.context.healed && !self.context.keeps_load;
                if !(is_stopped && matches!(event, ClientEvent::NextRequest)) {
                    self.clients[client].handle_event(event, &mut self.context);
                }
            }
            Event::DeliverToTablet(stream_id) => self.deliver_controller_message(stream_id),
            Event::Meta(event) => self.handle_meta_event(event),
            Event::Start(node) => self.start(node),
            Event::NextFault => self.inject_random_fault(),
            Event::InjectFault(fault, node, point) => self.inject(fault, node, point),
            Event::Heal(healing) => self.end_fault(healing),
            Event::StaleMessage(node, generation, message) => {
                if self.is_running(node, generation) && self.paused_until(node).is_none() {
                    self.machines[node].with_process(&mut self.context, |shard_context| {
                        shard_context.update_partition_count(&message);
                        // A tablet rejects the whole message (R20). Only its views test the cores, which must ignore
                        // them too, whereas options have no version by which a core could do that.
                        for (_, view) in &message.views {
                            let replica = shard_context.process.shard.partitions.get(&view.key);
                            if let Some(options) = replica.map(|replica| replica.options) {
                                shard_context.apply_view(options, view.clone());
                            }
                        }
                    });
                }
            }
        }
    }

    /// Completes a sync, unless its process has exited. A frozen machine completes it when it resumes.
    fn complete_sync(&mut self, node: usize, generation: u64, to: usize) {
        let frozen_until = self.machines[node].frozen_until;
        if frozen_until > self.context.now {
            return self.context.schedule_at(frozen_until, Event::DiskSynced(node, generation, to));
        }

        if self.is_running(node, generation) {
            self.machines[node].disk.sync(to);
            self.context
                .schedule_after(0, Event::Tablet(node, generation, TabletAction::Synced(to)));
        }
    }

    /// Passes an event to the nameservers, with the results that their probes of the machines would have now.
    fn handle_meta_event(&mut self, event: MetaEvent) {
        if let Some(events) = &mut self.external_events {
            return events.push(event);
        }

        // The events of a paused controller are deferred, while the group keeps committing.
        let paused_until = self.nameserver.paused_until;
        if paused_until > self.context.now && !matches!(event, MetaEvent::Commit(_)) {
            return self.context.schedule_at(paused_until, Event::Meta(event));
        }

        let event = match event {
            MetaEvent::Register((node, generation), register)
                if !self.is_running(node, generation) && self.has_live_duplicate(&register) =>
            {
                return;
            }
            MetaEvent::Probed(tablet, suspected, started_at, _) => {
                let process =
                    self.machines.get(node_of(tablet)).and_then(|machine| machine.process.as_ref());
                let is_gone = process.is_none_or(|process| process.incarnation != suspected);
                MetaEvent::Probed(tablet, suspected, started_at, is_gone)
            }
            MetaEvent::StreamEnded(stream_id, true) => {
                // The port refuses connections only if the process has exited by now.
                let process = self.nameserver.streams.get(&stream_id).map(|stream| stream.tablet);
                let is_gone =
                    process.is_some_and(|(node, generation)| !self.is_running(node, generation));
                MetaEvent::StreamEnded(stream_id, is_gone)
            }
            event => event,
        };
        self.nameserver.handle_event(event, &mut self.context);
    }

    /// Returns whether the process with this generation is running on the node.
    pub(super) fn is_running(&self, node: usize, generation: u64) -> bool {
        self.machines
            .get(node)
            .is_some_and(|machine| machine.generation == generation && machine.process.is_some())
    }

    /// Returns whether another process still answers for the directory or address that is being registered. The
    /// nameserver checks this before it proposes a registration.
    fn has_live_duplicate(&self, register: &Register) -> bool {
        let state = &self.nameserver.state;
        let registered = state.registered(&register.endpoint, &register.dir_uuid);
        registered.into_iter().chain(state.tablet(&register.endpoint)).any(|(id, tablet)| {
            let node = node_of(id);
            let process = self.machines.get(node).and_then(|machine| machine.process.as_ref());
            tablet.healthy
                && !register.starts.contains(&tablet.incarnation)
                && process.is_some_and(|process| process.incarnation == tablet.incarnation)
                && self.paused_until(node).is_none()
                && !self.context.is_blocked(NAMESERVER, node)
        })
    }

    /// Returns the time until which the tablet is paused, or `None` if it is not paused.
    pub(super) fn paused_until(&self, node: usize) -> Option<SimTime> {
        self.machines
            .get(node)
            .map(|machine| machine.paused_until)
            .filter(|until| *until > self.context.now)
    }

    pub(super) fn handle_tablet_action(
        &mut self,
        node: usize,
        generation: u64,
        action: TabletAction,
    ) {
        if !self.is_running(node, generation) {
            return;
        }
        if let Some(until) = self.paused_until(node) {
            return self.context.schedule_at(until, Event::Tablet(node, generation, action));
        }

        match action {
            TabletAction::Register => self.register(node),
            TabletAction::Registered => self.handle_registered(node),
            // A late registration from a lost disk has superseded this incarnation. The process exits, and the next one
            // registers again.
            TabletAction::RegistrationRejected if self.machines[node].losses > 0 => {
                self.kill(node, true)
            }
            TabletAction::RegistrationRejected => {
                self.context.oracle.report_violation(format_args!(
                    "the registration of {node} is rejected permanently"
                ));
            }
            TabletAction::OpenHeartbeatStream => self.open_heartbeat_stream(node),
            TabletAction::Heartbeat => self.heartbeat_tick(node),
            TabletAction::HeartbeatStreamClosed(stream_id) => {
                self.handle_stream_closed(node, stream_id)
            }
            action => {
                self.machines[node].with_process(&mut self.context, |shard_context| {
                    shard_context.handle_action(action)
                });
                self.send_proposals(node);
            }
        }
    }

    pub(super) fn deliver_request(&mut self, node: usize, request: Request) {
        if let Some(until) = self.paused_until(node) {
            return self.context.schedule_at(until, Event::ClientRequest(node, request));
        }

        let handled = self.machines[node]
            .with_process(&mut self.context, |shard_context| shard_context.handle_request(request))
            .is_some();
        if !handled {
            let answer = Answer { request, outcome: Outcome::Rejected(None) };
            let delay = self.context.latency();
            self.context.schedule_after(delay, Event::ClientReply(request.client, answer));
        }
    }

    /// Returns the role of a tablet in a partition, or `None` if the tablet is down or has no replica of it.
    pub fn role(&self, node: usize, key: PartitionKey) -> Option<Role> {
        let process = self.machines.get(node)?.process.as_ref()?;
        let partition = self.nameserver.state.partitions.get(&key)?;
        let core = &process.shard.partitions.get(&key)?.core;

        let is_elected = partition.leader == tablet_id_of(node)
            && partition.leader_incarnation == process.incarnation;
        if !is_elected {
            Some(Role::Follower)
        } else if core.serving() && core.epoch() == partition.epoch {
            Some(Role::Leader)
        } else {
            Some(Role::Candidate)
        }
    }

    /// Starts a process on the node, if a start is scheduled and none is running.
    pub fn start(&mut self, node: usize) {
        let machine = &mut self.machines[node];
        if machine.process.is_some() || !machine.start_scheduled {
            return;
        }

        machine.start(&mut self.context);
        let generation = machine.generation;
        trace!(
            self.context,
            "{node} starts as incarnation {:?}",
            machine.process.as_ref().map(|process| process.incarnation)
        );
        self.context.schedule_after(0, Event::Tablet(node, generation, TabletAction::Register));
    }
}
