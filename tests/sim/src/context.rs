//! The state that all components of a run share: simulated time and its event queue, the random number generator, the
//! network between tablets, and the observers (oracle, coverage and trace).
//!
//! All events come from one queue, ordered by time and then by insertion, and all random numbers come from one
//! generator. A seed and a profile therefore determine a run.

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
use super::clock::{MS, Moment};
use super::coverage::Coverage;
use super::fault::{Fault, Healing, Role};
use super::nameserver::{MetaEvent, Told};
use super::oracle::Oracle;
use super::pace::Pace;
use super::point::{Lurker, Point};
use super::profile::Profile;
use super::random::Random;
use super::wire::{Frame, Link, Parcel};

/// The pseudo node index that represents the nameservers in network routes.
pub const NAMESERVER: usize = usize::MAX;

/// A scheduled action of a tablet process. The action is deferred while the process is paused, and dropped if the
/// process has exited.
#[derive(Clone, Debug)]
pub enum Doing {
    /// Advances the timers of the replica cores.
    Tick,
    /// Admits the queued writes as one batch.
    Drain,
    /// Handles a completed sync of the log up to the given position.
    Synced(usize),
    /// Sends the queued messages to a follower.
    SendDown(Conn),
    /// Sends the queued messages to a leader.
    SendUp(Conn),
    /// Requests the next read permit from a follower.
    KeepAlive(Conn),
    /// Releases the commit offsets that were held back to be piggybacked on records.
    Ride(Conn),
    /// Connects to the followers that have no stream yet.
    Peers,
    /// Opens a stream to the given tablet, if the stream is still needed.
    Dial(usize),
    /// Handles a failed attempt to open a stream to the given tablet.
    Undialed(usize),
    /// Replaces a corrupt replica with an empty one, which the leader then refills.
    Replace(PartitionKey),
    /// Sends the registration, unless the process is already registered.
    Register,
    /// Handles an accepted registration.
    Registered,
    /// Handles a permanently rejected registration.
    Outcast,
    /// Opens a heartbeat stream, if there is none.
    Attach,
    /// Sends a heartbeat.
    Beat,
    /// Handles the end of the given heartbeat stream.
    Detached(u64),
    /// Handles the reply to an in-sync set proposal: the partition, the expected version, the proposed members, and
    /// whether the proposal was applied.
    Verdict(PartitionKey, Version, Vec<Member>, bool),
    /// Retries the reads that are waiting for a permit.
    Unpark,
    /// Applies the committed entries that an earlier critical section had no time for.
    CatchUp,
}

/// An event of the simulation.
#[derive(Clone, Debug)]
pub enum Event {
    /// A tablet process performs an action. The fields are the node, the process generation and the action.
    Tablet(usize, u64, Doing),
    /// A disk completes a sync. The fields are the node, the process generation and the synced position.
    DiskSynced(usize, u64, usize),
    /// A message arrives at the follower's end of a connection.
    Down(Conn),
    /// A message arrives at the leader's end of a connection.
    Up(Conn),
    /// A connection attempt arrives. The fields are the dialing process (node and generation), the target node, and the
    /// incarnation that is expected there.
    Dialed((usize, u64), usize, Incarnation),
    /// A client's request arrives at a tablet.
    Asked(usize, Request),
    /// A reply arrives at a client.
    Answered(usize, Reply),
    /// A client's timer fires.
    Client(usize, ClientEvent),
    /// A controller message arrives at a tablet on the given heartbeat stream.
    Told(u64),
    /// An event at the nameservers.
    Meta(MetaEvent),
    /// A new process starts on the given node.
    Start(usize),
    /// The next random fault is injected.
    NextFault,
    /// A fault hits the given node. The protocol point is set if the fault hits immediately after the node has reached
    /// it.
    Strike(Fault, usize, Option<Point>),
    /// A fault ends.
    Heal(Healing),
    /// A duplicate of an old controller message arrives at the given node and process generation.
    OldNews(usize, u64, Box<Told>),
}

struct Scheduled {
    at: Moment,
    order: u64,
    event: Event,
}

impl PartialEq for Scheduled {
    fn eq(&self, other: &Self) -> bool {
        (self.at, self.order) == (other.at, other.order)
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
        (self.at, self.order).cmp(&(other.at, other.order))
    }
}

/// The shared state of a run.
pub struct Context {
    /// The current simulated time.
    pub now: Moment,
    queue: BinaryHeap<Reverse<Scheduled>>,
    order: u64,
    /// The run's only random number generator.
    pub random: Random,
    /// The profile of the run.
    pub profile: Profile,
    /// The timeouts and intervals of the simulated servers.
    pub pace: Pace,
    /// Whether the final, fault-free phase has started.
    pub healed: bool,
    /// The connections between tablets.
    pub links: BTreeMap<Conn, Link>,
    /// The blocked network routes, as `(from, to)` pairs.
    pub blocked: BTreeSet<(usize, usize)>,
    /// The invariant checker.
    pub oracle: Oracle,
    /// The coverage counters of the run.
    pub coverage: Coverage,
    /// The partitions that currently exist.
    pub live: Vec<PartitionKey>,
    /// The role of each tablet in each partition, as of the last check.
    pub roles: BTreeMap<(usize, PartitionKey), Role>,
    /// The maximum extra delay of messages to and from each slow node, in microseconds.
    pub lag: BTreeMap<usize, u64>,
    lurkers: Vec<Lurker>,
    numbers: u64,
    traced: bool,
}

impl Context {
    /// Creates the context of a new run.
    pub fn new(seed: u64, profile: Profile, traced: bool) -> Self {
        let mut random = Random::new(seed);
        let seeded_triggers = (0..profile.lurkers).map(|_| Lurker::draw(&mut random)).collect();
        Self {
            now: 0,
            queue: BinaryHeap::new(),
            order: 0,
            random,
            profile,
            pace: profile.pace,
            healed: false,
            links: BTreeMap::new(),
            blocked: BTreeSet::new(),
            oracle: Oracle::default(),
            coverage: Coverage::default(),
            live: Vec::new(),
            roles: BTreeMap::new(),
            lag: BTreeMap::new(),
            lurkers: seeded_triggers,
            numbers: 0,
            traced,
        }
    }

    /// Schedules an event after a delay in microseconds.
    pub fn after(&mut self, delay: u64, event: Event) {
        self.at(self.now + delay, event);
    }

    /// Schedules an event at the given time, or immediately if that time has passed.
    pub fn at(&mut self, time: Moment, event: Event) {
        self.order += 1;
        self.queue.push(Reverse(Scheduled { at: time.max(self.now), order: self.order, event }));
    }

    /// Pops the next event and advances the time to it. If no event is scheduled by `until`, advances the time to
    /// `until` and returns `None`.
    pub fn next(&mut self, until: Moment) -> Option<Event> {
        if self.queue.peek().is_none_or(|Reverse(next)| next.at > until) {
            self.now = until;
            return None;
        }
        let Reverse(next) = self.queue.pop()?;
        self.now = next.at;
        Some(next.event)
    }

    /// Returns an id that is unique within the run, for a connection, stream, session, proposal or incarnation.
    pub fn number(&mut self) -> u64 {
        self.numbers += 1;
        self.numbers
    }

    /// Returns a random network latency, in microseconds.
    pub fn latency(&mut self) -> u64 {
        let slow = self.random.chance(30) && !self.healed;
        let max_latency = if slow { 100 * MS } else { self.profile.latency_ms * MS };
        self.random.between(100, max_latency)
    }

    /// Returns a random scheduling delay within a process, in microseconds. The delay is occasionally long, to model a
    /// busy process.
    pub fn soon(&mut self) -> u64 {
        let busy = self.random.chance(100);
        let max_delay = if busy { 5 * MS } else { MS / 2 };
        self.random.between(10, max_delay)
    }

    /// Records that a tablet has reached a protocol point, and schedules the faults that the point triggers.
    pub fn reached(&mut self, point: Point, tablet: usize) {
        if self.healed {
            return;
        }
        self.coverage.reached(point);
        for trigger in self.profile.ambushes {
            let fired = trigger.strikes(point, tablet, self.profile.tablets, &mut self.random);
            if let Some((fault, victim, delay)) = fired {
                let exact_point = (victim == tablet && delay == 0).then_some(point);
                self.after(delay, Event::Strike(fault, victim, exact_point));
            }
        }
        for index in 0..self.lurkers.len() {
            if let Some(fault) = self.lurkers[index].passed(point) {
                self.after(0, Event::Strike(fault, tablet, Some(point)));
            }
        }
    }

    /// Decides at random whether a message fault hits a message that concerns this node and partition, and counts the
    /// hit.
    pub fn befalls(&mut self, fault: Fault, node: usize, key: PartitionKey) -> bool {
        let hit = !self.healed
            && self.profile.ambushes.iter().any(|a| a.befalls(fault, &mut self.random));
        if hit && let Some(role) = self.roles.get(&(node, key)) {
            self.coverage.hit(fault, *role);
        }
        hit
    }

    /// Returns a random latency for a message between two tablets, including the extra delay of the slower one.
    fn latency_of(&mut self, tablets: [usize; 2]) -> u64 {
        let lag = tablets.iter().filter_map(|node| self.lag.get(node)).max().copied();
        self.latency() + lag.map_or(0, |max_extra| self.random.below(max_extra))
    }

    /// Returns whether the network route from `from` to `to` is blocked.
    pub fn is_blocked(&self, from: usize, to: usize) -> bool {
        self.blocked.contains(&(from, to))
    }

    /// Prints a step of the run, if a trace was requested.
    pub fn trace(&self, message: fmt::Arguments<'_>) {
        if self.traced {
            println!("{:>9}.{:03} {message}", self.now / MS, self.now % MS);
        }
    }
}

/// Prints a step of the run, if a trace was requested.
macro_rules! trace {
    ($context:expr, $($what:tt)*) => { $context.trace(format_args!($($what)*)) };
}
pub(super) use trace;

/// Encodes and decodes a message, so that the simulation exercises the wire format.
fn carried<M: Message + Default>(message: &M) -> M {
    let mut bytes = BytesMut::new();
    frame::put(message, &mut bytes);
    let decoded = frame::take(&mut bytes, usize::MAX).ok().flatten();
    decoded.filter(|_| bytes.is_empty()).expect("a tablet's encoded message must decode")
}

impl Context {
    /// Sends a frame from a leader to its follower. The frame is dropped if the connection is broken.
    pub fn send_down(&mut self, conn: Conn, Frame { message, records }: Frame) {
        let message = Frame { message: carried(&message), records };
        let ends = self.links.get(&conn).map(|l| [l.leader.0, l.follower.0]);
        let arrives = self.now + self.latency_of(ends.unwrap_or_default());
        if let Some(link) = self.links.get_mut(&conn).filter(|l| !l.broken) {
            let arrival = link.down.send(arrives, Parcel::Message(message));
            self.at(arrival, Event::Down(conn));
        }
    }

    /// Sends a message from a follower to its leader. The message is dropped if the connection is broken.
    pub fn send_up(&mut self, conn: Conn, message: pb::ToLeader) {
        let message = carried(&message);
        let ends = self.links.get(&conn).map(|l| [l.leader.0, l.follower.0]);
        let arrives = self.now + self.latency_of(ends.unwrap_or_default());
        if let Some(link) = self.links.get_mut(&conn).filter(|l| !l.broken) {
            let arrival = link.up.send(arrives, Parcel::Message(message));
            self.at(arrival, Event::Up(conn));
        }
    }

    /// Breaks a connection. If `lossy` is set, a random suffix of the in-flight messages is lost in each direction.
    /// Each end detects the failure after its own random delay.
    pub fn break_link(&mut self, conn: Conn, lossy: bool) {
        let Some(link) = self.links.get_mut(&conn).filter(|l| !l.broken) else { return };
        link.broken = true;
        link.blocked = [None, None];
        if lossy {
            let (down, up) = (link.down.len(), link.up.len());
            link.down.lose(self.random.index(down + 1));
            link.up.lose(self.random.index(up + 1));
        }
        let half_open = self.profile.half_open;
        let healed = self.healed;
        let late = |random: &mut Random| {
            let late = random.chance(half_open) && !healed;
            if late { random.between(MS, 1500 * MS) } else { random.between(10, 20 * MS) }
        };
        let (down, up) = (late(&mut self.random), late(&mut self.random));
        // In-flight messages may also arrive late, as they would after TCP retransmissions.
        if self.random.chance(half_open) && !healed {
            link.down.delay(self.random.below(down));
            link.up.delay(self.random.below(up));
        }
        let down = link.down.send(self.now + down, Parcel::End);
        let up = link.up.send(self.now + up, Parcel::End);
        self.at(down, Event::Down(conn));
        self.at(up, Event::Up(conn));
    }
}
