//! The simulated tablets with their clients and oracles, for a simulation that runs real nameservers.
//!
//! That simulation carries the tablets' [`Request`]s to the nameservers and the replies back, so it also decides when a
//! tablet reconnects. Each process here therefore keeps a single heartbeat stream, which never times out.
//!
//! **Invariant**: the caller passes each committed state to [`Tablets::observe`] before any reply that depends on it,
//! because the oracles judge the tablets by the current metadata.

use stela_meta_state::check;
use stela_meta_state::command::{ChangeInSync, Command, Register};
use stela_meta_state::mutations as metadata;
use stela_meta_state::state::State;
use stela_proto::heartbeat as pb;
use stela_replica::invariant;
use stela_replica::mutations as replication;
use stela_types::ids::{Epoch, Incarnation};

use super::clock::MS;
use super::context::{Event, TabletAction};
use super::fault::{Fault, Role};
use super::nameserver::{ControllerMessage, MetaEvent, MetaLogic};
use super::profile::{MIXED, Profile};
use super::replica::make_core;
use super::tablet::{node_of, tablet_id_of};
use super::timing::Timeouts;
use super::world::World;

/// The number of tablets.
pub const TABLETS: usize = 3;

/// The faults that need nothing of the simulated metadata group.
const TABLET_FAULTS: &[(Fault, u32)] = &[
    (Fault::Kill, 10),
    (Fault::PowerCut, 10),
    (Fault::Stop, 3),
    (Fault::Pause, 8),
    (Fault::Break, 5),
    (Fault::Cut, 6),
    (Fault::CutOneWay, 6),
    (Fault::SlowDisk, 6),
    (Fault::Drift, 4),
    (Fault::Delay, 5),
];

const PROFILE: Profile = Profile {
    name: "real nameservers",
    tablets: TABLETS,
    timeouts: Timeouts { stream_timeout_ms: u32::MAX as u64, ..Timeouts::REAL },
    fault_interval_ms: 1500,
    faults: TABLET_FAULTS,
    triggers: &[],
    seeded_triggers: 0,
    max_writer_pause_ms: 200,
    writers: 2,
    readers: 2,
    ..MIXED
};

/// What a tablet process sends to the nameservers.
#[derive(Clone, Debug)]
pub enum Request {
    /// The process registers (R14).
    Register(Register),
    /// The process sends a heartbeat.
    Heartbeat(Box<pb::HeartbeatUp>),
    /// A partition's leader proposes another in-sync set (R7).
    Propose(ChangeInSync),
    /// The process has rejected a message, and abandons its connection.
    Reconnect,
}

/// What the nameservers send to a tablet process.
#[derive(Clone, Debug)]
pub enum Reply {
    /// The registration is committed.
    Registered,
    /// The registration is rejected permanently.
    Rejected,
    /// A message on the heartbeat stream.
    Update(Box<pb::HeartbeatDown>),
    /// The proposal was applied (`true`) or rejected.
    Verdict(ChangeInSync, bool),
}

/// The state of a tablet's machine.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct MachineStatus {
    /// The incarnation of the running process, if there is one.
    pub incarnation: Option<Incarnation>,
    /// The number of boots, which rises with each power cut.
    pub boot: u64,
    /// Whether the process is paused.
    pub is_paused: bool,
}

/// The tablets, their clients and their oracles.
pub struct Tablets {
    world: World,
}

impl Tablets {
    /// Creates machines with these addresses, which run no process yet.
    #[must_use]
    pub fn new(seed: u64, endpoints: [String; TABLETS], traced: bool) -> Self {
        invariant::set_enabled(true);
        let logic = MetaLogic::with_mutations::<metadata::NoMutations>(true);
        let make_core = make_core::<replication::NoMutations>;
        let mut world = World::empty(seed, PROFILE, make_core, logic, traced);

        // The network's jitter could keep a follower out of the in-sync set before the test has begun (R7b).
        world.context.healed = true;
        world.external_events = Some(Vec::new());
        for (machine, endpoint) in world.machines.iter_mut().zip(endpoints) {
            machine.endpoint = endpoint;
        }
        Self { world }
    }

    /// Starts a tablet. The tablets must first register in the order of their nodes, from which their IDs follow.
    pub fn start(&mut self, node: usize) {
        self.world.machines[node].start_scheduled = true;
        self.world.start(node);
    }

    /// Returns the command that creates the table of the clients.
    pub fn create_table_command(&mut self) -> Command {
        self.world.nameserver.next_create_command(&PROFILE, PROFILE.partitions)
    }

    /// Starts the clients and, if `has_faults` is set, the random faults of the tablets.
    pub fn start_workload(&mut self, has_faults: bool) {
        if !has_faults {
            self.world.context.profile.faults = &[];
        }
        self.world.context.healed = false;
        self.world.start_clients_and_faults();
    }

    /// Returns the latest committed metadata.
    #[must_use]
    pub fn metadata(&self) -> &State {
        &self.world.nameserver.state
    }

    /// Replaces the metadata with a later committed state, and checks its invariants.
    pub fn observe(&mut self, state: State) {
        let context = &mut self.world.context;
        if let Err(violation) = check::state(&state) {
            context.oracle.report_violation(format_args!("metadata: {violation}"));
        }
        context.live_partitions = state.partitions.keys().copied().collect();
        self.world.nameserver.state = state;
    }

    /// Runs the tablets until this time. Returns the requests that running processes have sent, each with its node.
    pub fn run_until(&mut self, time_ms: u64) -> Vec<(usize, Request)> {
        self.world.run_until(time_ms * MS);
        let events = self.world.external_events.as_mut().map(std::mem::take).unwrap_or_default();
        events.into_iter().filter_map(|event| self.request_of(event)).collect()
    }

    fn request_of(&mut self, event: MetaEvent) -> Option<(usize, Request)> {
        let streams = &mut self.world.nameserver.streams;
        let ((node, generation), request) = match event {
            MetaEvent::Register(sender, register) => (sender, Request::Register(register)),
            MetaEvent::Propose(sender, change, ..) => (sender, Request::Propose(change)),
            MetaEvent::Heartbeat(stream_id) => {
                let stream = streams.get_mut(&stream_id)?;
                let (heartbeat, _) = stream.to_controller.pop_arrived(self.world.context.now)?;
                (stream.tablet, Request::Heartbeat(Box::new(heartbeat)))
            }
            MetaEvent::StreamEnded(stream_id, _) => {
                (streams.remove(&stream_id)?.tablet, Request::Reconnect)
            }
            _ => return None,
        };
        self.world.is_running(node, generation).then_some((node, request))
    }

    /// Passes a reply to the process that is running on `node`.
    pub fn deliver(&mut self, node: usize, reply: Reply) {
        let action = match reply {
            Reply::Registered => TabletAction::Registered,
            Reply::Rejected => TabletAction::RegistrationRejected,
            Reply::Verdict(change, is_applied) => TabletAction::ProposalResult(
                change.key,
                change.expected,
                change.in_sync,
                is_applied,
            ),
            Reply::Update(update) => return self.deliver_update(node, &update),
        };
        let generation = self.world.machines[node].generation;
        self.world.context.schedule_after(0, Event::Tablet(node, generation, action));
    }

    fn deliver_update(&mut self, node: usize, update: &pb::HeartbeatDown) {
        let World { machines, nameserver, context, .. } = &mut self.world;
        let process = machines[node].process.as_ref();
        let Some(stream_id) = process.and_then(|process| process.heartbeat_stream) else { return };
        let Some(stream) = nameserver.streams.get_mut(&stream_id) else { return };

        let message = ControllerMessage::decode(update, &nameserver.state);
        let arrives = stream.to_tablet.send(context.now, message);
        context.schedule_at(arrives, Event::DeliverToTablet(stream_id));
    }

    /// Returns the state of a machine.
    #[must_use]
    pub fn status(&self, node: usize) -> MachineStatus {
        let machine = &self.world.machines[node];
        MachineStatus {
            incarnation: machine.process.as_ref().map(|process| process.incarnation),
            boot: machine.boot,
            is_paused: self.world.paused_until(node).is_some(),
        }
    }

    /// Returns the Raft index of the last decision that a tablet has received or has stored.
    #[must_use]
    pub fn known_index(&self, node: usize) -> u64 {
        let machine = &self.world.machines[node];
        let received = machine.process.as_ref().map_or(0, |process| process.known_index);
        received.max(machine.directory.decision)
    }

    /// Ends the faults of the tablets, restarts those that are down, and stops the clients.
    pub fn heal(&mut self) {
        self.world.heal();
    }

    /// Stops the leader of a random partition until the next [`heal`](Self::heal), and returns its node.
    pub fn fail_leader(&mut self) -> usize {
        let World { nameserver, context, .. } = &mut self.world;
        let partitions = nameserver.state.partitions.values();
        let leaders: Vec<usize> = partitions.map(|partition| node_of(partition.leader)).collect();
        let victim = leaders[context.random.index(leaders.len())];

        if context.random.chance(500) {
            self.world.power_cut(victim);
        } else {
            self.world.kill(victim, true);
        }
        self.world.machines[victim].start_scheduled = false;
        victim
    }

    /// Returns the node and the epoch of each partition's leader.
    #[must_use]
    pub fn leaders(&self) -> Vec<(usize, Epoch)> {
        let partitions = self.metadata().partitions.values();
        partitions.map(|partition| (node_of(partition.leader), partition.epoch)).collect()
    }

    /// Kills a tablet's process. It restarts at the next [`heal`](Self::heal).
    pub fn kill(&mut self, node: usize) {
        self.world.kill(node, true);
        self.world.machines[node].start_scheduled = false;
    }

    /// Pauses a tablet's process for longer than its lease.
    pub fn freeze(&mut self, node: usize) {
        let length_ms = self.world.context.timeouts.lease_ms * 3 / 2;
        self.world.machines[node].paused_until = self.world.context.now + length_ms * MS;
    }

    /// Makes each sync of a tablet take this much longer, until the next [`heal`](Self::heal).
    pub fn delay_syncs(&mut self, node: usize, delay_ms: u64) {
        self.world.machines[node].extra_sync_ms = delay_ms;
    }

    /// Describes what is missing for the failover of a dead tablet. A partition without another trusted member must
    /// wait for the tablet, and does not count.
    #[must_use]
    pub fn failover_blocker(&self, victim: usize) -> Option<String> {
        let state = self.metadata();
        let dead_tablet = tablet_id_of(victim);
        if state.tablets[&dead_tablet].healthy {
            return Some(format!("tablet {victim} is not offline"));
        }

        for (key, partition) in &state.partitions {
            let mut members = partition.in_sync.iter();
            let has_candidate =
                members.any(|member| member.tablet != dead_tablet && !member.untrusted);
            let is_served = self.world.role(node_of(partition.leader), *key) == Some(Role::Leader);
            if has_candidate && !is_served {
                return Some(format!("{key} has no leader that serves"));
            }
        }
        None
    }

    /// Describes the first condition that keeps the tablets from being fully recovered.
    #[must_use]
    pub fn recovery_blocker(&self) -> Option<String> {
        self.world.recovery_blocker()
    }

    /// Returns the number of writes that the tablets have acknowledged.
    #[must_use]
    pub fn acknowledged_writes(&self) -> u64 {
        self.world.context.oracle.acknowledged_count()
    }

    /// Returns the first violation that the oracles of the tablets have found.
    #[must_use]
    pub fn violation(&self) -> Option<&str> {
        self.world.context.oracle.violation()
    }
}
