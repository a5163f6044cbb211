//! The state that all components of an execution share: simulated time and its event queue, the random number
//! generator, the network between tablets, and the observers (oracle, coverage and trace).
//!
//! All events come from one queue, ordered by time and then by insertion, and all random numbers come from one
//! generator. A seed and a profile therefore determine an execution.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};
use std::fmt;

use bytes::BytesMut;
use prost::Message;
use stela_proto::replication as pb;
use stela_replica::message::Conn;
use stela_shard::frame;
use stela_types::ids::{Incarnation, PartitionKey, Version};
use stela_types::wire::Member;

use super::client::{ClientEvent, Reply, Request};
use super::clock::{MS, SimTime};
use super::coverage::Coverage;
use super::fault::{Fault, FaultEnd, Role};
use super::nameserver::{ControllerMessage, MetaEvent};
use super::oracle::{Oracle, ZonedWrite};
use super::point::{Point, SeededTrigger, TriggeredFault};
use super::profile::Profile;
use super::split;
use super::split::oracle::SplitHistory;
use super::timing::Timeouts;
use super::wire::{Connection, Delivery, Frame};
use crate::random::Random;

/// The pseudo node index that represents the nameservers in network routes.
pub const NAMESERVER: usize = usize::MAX;

/// A scheduled action of a tablet process. The action is deferred while the process is paused, and dropped if the
/// process has exited.
#[derive(Clone, Debug)]
pub enum TabletAction {
    /// Advances the timers of the replica cores.
    Tick,
    /// Accepts the queued writes as one batch.
    AcceptWrites,
    /// Handles a completed sync of the log up to the given position.
    Synced(usize),
    /// Sends the queued messages to a follower.
    SendToFollower(Conn),
    /// Sends the queued messages to a leader.
    SendToLeader(Conn),
    /// Requests the next read permit from a follower.
    KeepAlive(Conn),
    /// Releases the commit offsets that were held back to be piggybacked on records.
    FlushCommits(Conn),
    /// Connects to the followers that have no stream yet.
    ConnectFollowers,
    /// Opens a stream to the given tablet, if the stream is still needed.
    Dial(usize),
    /// Handles a failed attempt to open a stream to the given tablet.
    DialFailed(usize),
    /// Replaces a corrupt replica with an empty one, which the leader then refills.
    ReplaceCorrupt(PartitionKey),
    /// Sends the registration, unless the process is already registered.
    Register,
    /// Handles an accepted registration.
    Registered,
    /// Handles a permanently rejected registration.
    RegistrationRejected,
    /// Opens a heartbeat stream, if there is none.
    OpenHeartbeatStream,
    /// Sends a heartbeat.
    Heartbeat,
    /// Handles the end of the given heartbeat stream.
    HeartbeatStreamClosed(u64),
    /// Handles the reply to an in-sync set proposal: the partition, the expected version, the proposed members, and
    /// whether the proposal was applied.
    ProposalResult(PartitionKey, Version, Vec<Member>, bool),
    /// Retries the reads that are waiting for a permit.
    RetryParkedReads,
    /// Applies the committed entries that an earlier critical section had no time for.
    CatchUp,
    /// Tries to create the replica of a child from its parent.
    Seed(PartitionKey),
}

/// An event of the simulation.
#[derive(Clone, Debug)]
pub enum Event {
    /// A tablet process performs an action. The fields are the node, the process generation and the action.
    Tablet(usize, u64, TabletAction),
    /// A disk completes a sync. The fields are the node, the process generation and the synced position.
    DiskSynced(usize, u64, usize),
    /// A message arrives at the follower's end of a connection.
    DeliverToFollower(Conn),
    /// A message arrives at the leader's end of a connection.
    DeliverToLeader(Conn),
    /// A connection attempt arrives. The fields are the dialing process (node and generation), the target node, and the
    /// incarnation that is expected there.
    Dialed((usize, u64), usize, Incarnation),
    /// A client's request arrives at a tablet.
    ClientRequest(usize, Request),
    /// A reply arrives at a client.
    ClientReply(usize, Reply),
    /// A client's timer fires.
    Client(usize, ClientEvent),
    /// A controller message arrives at a tablet on the given heartbeat stream.
    DeliverToTablet(u64),
    /// An event at the nameservers.
    Meta(MetaEvent),
    /// A new process starts on the given node.
    Start(usize),
    /// The next random fault is injected.
    NextFault,
    /// A fault hits the given node. The protocol point is set if the fault hits immediately after the node has reached
    /// it.
    InjectFault(Fault, usize, Option<Point>),
    /// A fault ends.
    Heal(FaultEnd),
    /// A duplicate of an old controller message arrives at the given node and process generation.
    StaleMessage(usize, u64, Box<ControllerMessage>),
}

struct Scheduled {
    time: SimTime,
    sequence: u64,
    event: Event,
}

impl PartialEq for Scheduled {
    fn eq(&self, other: &Self) -> bool {
        (self.time, self.sequence) == (other.time, other.sequence)
    }
}

impl Eq for Scheduled {}

impl PartialOrd for Scheduled {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Scheduled {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        (self.time, self.sequence).cmp(&(other.time, other.sequence))
    }
}

/// The shared state of an execution.
pub struct Context {
    /// The current simulated time.
    pub now: SimTime,
    queue: BinaryHeap<Reverse<Scheduled>>,
    last_sequence: u64,
    /// The execution's only random number generator.
    pub random: Random,
    /// The profile of the execution.
    pub profile: Profile,
    /// The timeouts and intervals of the simulated servers.
    pub timeouts: Timeouts,
    /// Whether the final, fault-free phase has started.
    pub healed: bool,
    /// Whether the clients keep sending requests although the random faults have ended.
    pub keeps_load: bool,
    /// The connections between tablets.
    pub connections: BTreeMap<Conn, Connection>,
    /// The blocked network routes, as `(from, to)` pairs.
    pub blocked: BTreeSet<(usize, usize)>,
    /// The routes that the lasting fault blocks. The end of another fault does not unblock them.
    pub lasting_blocks: BTreeSet<(usize, usize)>,
    /// Whether `auto_failover` must stay off, because an operator is recovering from the lasting fault.
    pub is_recovering_manually: bool,
    /// The invariant checker.
    pub oracle: Oracle,
    /// The splits and rows of the permanent table.
    pub splits: SplitHistory,
    /// The writes that the current step has acknowledged and that must be on disk in several zones.
    pub zoned_writes: Vec<ZonedWrite>,
    /// The coverage counters of the execution.
    pub coverage: Coverage,
    /// The partitions that currently exist.
    pub live_partitions: Vec<PartitionKey>,
    /// The role of each tablet in each partition, as of the last check.
    pub roles: BTreeMap<(usize, PartitionKey), Role>,
    /// The maximum extra delay of messages to and from each slow node, in microseconds.
    pub extra_latency: BTreeMap<usize, u64>,
    /// The constant delay of messages between a distant node and the other tablets, in microseconds.
    pub distances: BTreeMap<usize, u64>,
    seeded_triggers: Vec<SeededTrigger>,
    last_id: u64,
    traced: bool,
}

impl Context {
    /// Creates the context of a new execution.
    pub fn new(seed: u64, profile: Profile, traced: bool) -> Self {
        let mut random = Random::new(seed);
        let seeded_triggers =
            (0..profile.seeded_triggers).map(|_| SeededTrigger::random(&mut random)).collect();

        Self {
            now: 0,
            queue: BinaryHeap::new(),
            last_sequence: 0,
            random,
            profile,
            timeouts: profile.timeouts,
            healed: false,
            keeps_load: false,
            connections: BTreeMap::new(),
            blocked: BTreeSet::new(),
            lasting_blocks: BTreeSet::new(),
            is_recovering_manually: false,
            oracle: Oracle::default(),
            splits: SplitHistory::new(profile.partitions),
            zoned_writes: Vec::new(),
            coverage: Coverage::default(),
            live_partitions: Vec::new(),
            roles: BTreeMap::new(),
            extra_latency: BTreeMap::new(),
            distances: BTreeMap::new(),
            seeded_triggers,
            last_id: 0,
            traced,
        }
    }

    /// Schedules an event after a delay in microseconds.
    pub fn schedule_after(&mut self, delay: u64, event: Event) {
        self.schedule_at(self.now + delay, event);
    }

    /// Schedules an event at the given time, or immediately if that time has passed.
    pub fn schedule_at(&mut self, time: SimTime, event: Event) {
        self.last_sequence += 1;
        self.queue.push(Reverse(Scheduled {
            time: time.max(self.now),
            sequence: self.last_sequence,
            event,
        }));
    }

    /// Pops the next event and advances the time to it. If no event is scheduled by `until`, advances the time to
    /// `until` and returns `None`.
    pub fn next_event(&mut self, until: SimTime) -> Option<Event> {
        if self.queue.peek().is_none_or(|Reverse(next)| next.time > until) {
            self.now = until;
            return None;
        }

        let Reverse(next) = self.queue.pop()?;
        self.now = next.time;
        Some(next.event)
    }

    /// Returns an id that is unique within the execution, for a connection, stream, session, proposal or incarnation.
    pub fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    /// Returns a random network latency, in microseconds.
    pub fn latency(&mut self) -> u64 {
        let slow = self.random.chance(30) && !self.healed;
        let mut max_latency = if slow { 100 * MS } else { self.profile.latency_ms * MS };
        if self.healed {
            // More jitter would be a lasting fault, because it keeps making followers late (R7b).
            let lag = 2 * self.timeouts.timing.slow_follower;
            max_latency = max_latency.min(u64::try_from(lag.as_micros() / 6).unwrap_or(u64::MAX));
        }
        self.random.between(100, max_latency)
    }

    /// Returns a random scheduling delay within a process, in microseconds. The delay is occasionally long, to model a
    /// busy process.
    pub fn scheduling_delay(&mut self) -> u64 {
        let busy = self.random.chance(100);
        let max_delay = if busy { 5 * MS } else { MS / 2 };
        self.random.between(10, max_delay)
    }

    /// Records that a tablet has reached a protocol point, and schedules the faults that the point triggers.
    pub fn reached(&mut self, point: Point, tablet: usize) {
        if self.healed {
            return;
        }
        self.coverage.record_point(point);

        let split_triggers = if point.is_split_step() { split::TRIGGERS } else { &[] };
        for trigger in self.profile.triggers.iter().chain(split_triggers) {
            let fired = trigger.try_fire(point, tablet, self.profile.tablets, &mut self.random);
            if let Some(TriggeredFault { fault, victim, delay }) = fired {
                let exact_point = (victim == tablet && delay == 0).then_some(point);
                self.schedule_after(delay, Event::InjectFault(fault, victim, exact_point));
            }
        }

        for index in 0..self.seeded_triggers.len() {
            if let Some(fault) = self.seeded_triggers[index].on_visit(point) {
                self.schedule_after(0, Event::InjectFault(fault, tablet, Some(point)));
            }
        }
    }

    /// Decides at random whether a message fault hits a message that concerns this node and partition, and counts the
    /// hit.
    pub fn hits_message(&mut self, fault: Fault, node: usize, key: PartitionKey) -> bool {
        let hit = !self.healed
            && self
                .profile
                .triggers
                .iter()
                .any(|trigger| trigger.hits_message(fault, &mut self.random));
        if hit && let Some(role) = self.roles.get(&(node, key)) {
            self.coverage.record_fault(fault, *role);
        }
        hit
    }

    /// Returns a random latency for a message between two tablets, including the extra delay of the slower one.
    fn latency_between(&mut self, tablets: [usize; 2]) -> u64 {
        let lag = tablets.iter().filter_map(|node| self.extra_latency.get(node)).max().copied();
        let distance: u64 = tablets.iter().filter_map(|node| self.distances.get(node)).sum();
        self.latency() + distance + lag.map_or(0, |max_extra| self.random.below(max_extra))
    }

    /// Returns whether the network route from `from` to `to` is blocked.
    pub fn is_blocked(&self, from: usize, to: usize) -> bool {
        self.blocked.contains(&(from, to)) || self.lasting_blocks.contains(&(from, to))
    }

    /// Prints a step of the execution, if a trace was requested.
    pub fn trace(&self, message: fmt::Arguments<'_>) {
        if self.traced {
            println!("{:>9}.{:03} {message}", self.now / MS, self.now % MS);
        }
    }
}

/// Prints a step of the execution, if a trace was requested.
macro_rules! trace {
    ($context:expr, $($what:tt)*) => { $context.trace(format_args!($($what)*)) };
}
pub(super) use trace;

/// Encodes and decodes a message, so that the simulation exercises the wire format.
fn round_trip<M: Message + Default>(message: &M) -> M {
    let mut bytes = BytesMut::new();
    frame::put(message, &mut bytes);
    let decoded = frame::take(&mut bytes, usize::MAX).ok().flatten();
    decoded.filter(|_| bytes.is_empty()).expect("a tablet's encoded message must decode")
}

impl Context {
    /// Sends a frame from a leader to its follower. The frame is dropped if the connection is broken.
    pub fn send_to_follower(&mut self, conn: Conn, Frame { message, records }: Frame) {
        let message = Frame { message: round_trip(&message), records };
        let ends = self
            .connections
            .get(&conn)
            .map(|connection| [connection.leader.0, connection.follower.0]);
        let arrives = self.now + self.latency_between(ends.unwrap_or_default());
        if let Some(connection) =
            self.connections.get_mut(&conn).filter(|connection| !connection.broken)
        {
            let arrival = connection.to_follower.send(arrives, Delivery::Message(message));
            self.schedule_at(arrival, Event::DeliverToFollower(conn));
        }
    }

    /// Sends a message from a follower to its leader. The message is dropped if the connection is broken.
    pub fn send_to_leader(&mut self, conn: Conn, message: pb::ToLeader) {
        let message = round_trip(&message);
        let ends = self
            .connections
            .get(&conn)
            .map(|connection| [connection.leader.0, connection.follower.0]);
        let arrives = self.now + self.latency_between(ends.unwrap_or_default());
        if let Some(connection) =
            self.connections.get_mut(&conn).filter(|connection| !connection.broken)
        {
            let arrival = connection.to_leader.send(arrives, Delivery::Message(message));
            self.schedule_at(arrival, Event::DeliverToLeader(conn));
        }
    }

    /// Breaks a connection. If `lossy` is set, a random suffix of the in-flight messages is lost in each direction.
    /// Each end detects the failure after its own random delay.
    pub fn break_connection(&mut self, conn: Conn, lossy: bool) {
        let Some(connection) =
            self.connections.get_mut(&conn).filter(|connection| !connection.broken)
        else {
            return;
        };
        connection.broken = true;
        connection.blocked_since = [None, None];

        if lossy {
            connection.to_follower.drop_after(self.random.index(connection.to_follower.len() + 1));
            connection.to_leader.drop_after(self.random.index(connection.to_leader.len() + 1));
        }

        // An end that notices the failure late has a half-open connection until then.
        let half_open = self.profile.half_open_per_mille;
        let healed = self.healed;
        let detection_delay = |random: &mut Random| {
            let is_late = random.chance(half_open) && !healed;
            if is_late { random.between(MS, 1500 * MS) } else { random.between(10, 20 * MS) }
        };
        let follower_delay = detection_delay(&mut self.random);
        let leader_delay = detection_delay(&mut self.random);

        // In-flight messages may also arrive late, as they would after TCP retransmissions.
        if self.random.chance(half_open) && !healed {
            connection.to_follower.delay(self.random.below(follower_delay));
            connection.to_leader.delay(self.random.below(leader_delay));
        }

        let follower_end = connection.to_follower.send(self.now + follower_delay, Delivery::End);
        let leader_end = connection.to_leader.send(self.now + leader_delay, Delivery::End);
        self.schedule_at(follower_end, Event::DeliverToFollower(conn));
        self.schedule_at(leader_end, Event::DeliverToLeader(conn));
    }
}
