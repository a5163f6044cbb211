//! What all parts of a run share: virtual time with its event queue, the random numbers, the network between tablets,
//! and the observers (oracle, coverage, trace).
//!
//! Invariants: all events come out of one queue, ordered by time and then by insertion. All random numbers come from
//! one generator. A seed and a profile therefore determine a run.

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

/// Stands for the nameservers in network routes.
pub const NAMESERVER: usize = usize::MAX;

/// What a tablet's process does next. It waits while the process is paused, and is dropped when the process has died.
#[derive(Clone, Debug)]
pub enum Doing {
    /// Advances the time of its cores.
    Tick,
    /// Handles the writes that have arrived.
    Drain,
    /// Its log is synced up to there.
    Synced(usize),
    /// Sends the collected messages to a follower.
    SendDown(Conn),
    /// Sends the collected messages to a leader.
    SendUp(Conn),
    /// Requests the next permit.
    KeepAlive(Conn),
    /// Sends commit offsets that have waited for records to go with.
    Ride(Conn),
    /// Checks which followers need a connection.
    Peers,
    /// Opens a stream to that tablet, if one is still needed.
    Dial(usize),
    /// The attempt to open a stream to that tablet failed.
    Undialed(usize),
    /// Replaces a damaged copy by what its leader has.
    Replace(PartitionKey),
    /// Registers, if it has not yet.
    Register,
    /// It is registered.
    Registered,
    /// The registration is refused permanently.
    Outcast,
    /// Opens a heartbeat stream, if there is none.
    Attach,
    /// Sends a heartbeat.
    Beat,
    /// The heartbeat stream of that number has ended.
    Detached(u64),
    /// The reply to a proposal.
    Verdict(PartitionKey, Version, Vec<Member>, bool),
    /// Checks the waiting reads again.
    Unpark,
    /// Applies what has taken too long before.
    CatchUp,
}

/// An event of the simulation.
#[derive(Clone, Debug)]
pub enum Event {
    /// A tablet's process acts: the tablet, the number of its process, and the action.
    Tablet(usize, u64, Doing),
    /// A disk has finished a sync that covers everything up to there.
    DiskSynced(usize, u64, usize),
    /// A message arrives at the follower's end of a connection.
    Down(Conn),
    /// A message arrives at the leader's end of a connection.
    Up(Conn),
    /// A stream is requested: by which process, at which tablet, and for which incarnation.
    Dialed((usize, u64), usize, Incarnation),
    /// A client's request arrives at a tablet.
    Asked(usize, Request),
    /// A reply arrives at a client.
    Answered(usize, Reply),
    /// A client acts.
    Client(usize, ClientEvent),
    /// A message arrives at a tablet on a heartbeat stream.
    Told(u64),
    /// An event at the nameservers.
    Meta(MetaEvent),
    /// A process starts on that tablet.
    Start(usize),
    /// The next random fault.
    NextFault,
    /// A fault hits a tablet, perhaps because the tablet has reached that point.
    Strike(Fault, usize, Option<Point>),
    /// A fault ends.
    Heal(Healing),
    /// An old message of a nameserver arrives again at that process of a tablet.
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
    /// The current time.
    pub now: Moment,
    queue: BinaryHeap<Reverse<Scheduled>>,
    order: u64,
    /// The random numbers.
    pub random: Random,
    /// The profile of the run.
    pub profile: Profile,
    /// The durations of the run.
    pub pace: Pace,
    /// The phase without faults has begun.
    pub healed: bool,
    /// Connections between tablets.
    pub links: BTreeMap<Conn, Link>,
    /// Blocked network routes: from, to.
    pub blocked: BTreeSet<(usize, usize)>,
    /// Checks the promises.
    pub oracle: Oracle,
    /// Counts what the run has covered.
    pub coverage: Coverage,
    /// The partitions that exist.
    pub live: Vec<PartitionKey>,
    /// The role of each tablet in each partition, as of the last check.
    pub roles: BTreeMap<(usize, PartitionKey), Role>,
    /// The largest extra delay of messages to and from a tablet, in microseconds.
    pub lag: BTreeMap<usize, u64>,
    lurkers: Vec<Lurker>,
    numbers: u64,
    traced: bool,
}

impl Context {
    /// Starts a run.
    pub fn new(seed: u64, profile: Profile, traced: bool) -> Self {
        let mut random = Random::new(seed);
        let lurkers = (0..profile.lurkers).map(|_| Lurker::draw(&mut random)).collect();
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
            lurkers,
            numbers: 0,
            traced,
        }
    }

    /// Schedules an event after a delay in microseconds.
    pub fn after(&mut self, delay: u64, event: Event) {
        self.at(self.now + delay, event);
    }

    /// Schedules an event at a time.
    pub fn at(&mut self, at: Moment, event: Event) {
        self.order += 1;
        self.queue.push(Reverse(Scheduled { at: at.max(self.now), order: self.order, event }));
    }

    /// Removes the next event that is due by `until`, and advances the time to it.
    pub fn next(&mut self, until: Moment) -> Option<Event> {
        if self.queue.peek().is_none_or(|Reverse(next)| next.at > until) {
            self.now = until;
            return None;
        }
        let Reverse(next) = self.queue.pop()?;
        self.now = next.at;
        Some(next.event)
    }

    /// A new number for a connection, a heartbeat stream or an incarnation.
    pub fn number(&mut self) -> u64 {
        self.numbers += 1;
        self.numbers
    }

    /// A random network delay, in microseconds.
    pub fn latency(&mut self) -> u64 {
        let slow = self.random.chance(30) && !self.healed;
        let most = if slow { 100 * MS } else { self.profile.latency_ms * MS };
        self.random.between(100, most)
    }

    /// A random delay of work inside a process, in microseconds. Sometimes the process is busy.
    pub fn soon(&mut self) -> u64 {
        let busy = self.random.chance(100);
        let most = if busy { 5 * MS } else { MS / 2 };
        self.random.between(10, most)
    }

    /// A tablet reaches a point of the protocol: triggers the faults that are set for this point.
    pub fn reached(&mut self, point: Point, tablet: usize) {
        if self.healed {
            return;
        }
        self.coverage.reached(point);
        for ambush in self.profile.ambushes {
            let struck = ambush.strikes(point, tablet, self.profile.tablets, &mut self.random);
            if let Some((fault, victim, delay)) = struck {
                let here = (victim == tablet && delay == 0).then_some(point);
                self.after(delay, Event::Strike(fault, victim, here));
            }
        }
        for at in 0..self.lurkers.len() {
            if let Some(fault) = self.lurkers[at].passed(point) {
                self.after(0, Event::Strike(fault, tablet, Some(point)));
            }
        }
    }

    /// Returns whether this fault hits a message about a partition, to or from a tablet.
    pub fn befalls(&mut self, fault: Fault, at: usize, key: PartitionKey) -> bool {
        let befalls = !self.healed
            && self.profile.ambushes.iter().any(|a| a.befalls(fault, &mut self.random));
        if befalls && let Some(role) = self.roles.get(&(at, key)) {
            self.coverage.hit(fault, *role);
        }
        befalls
    }

    /// A random delay of a message to or from one of these tablets.
    fn latency_of(&mut self, tablets: [usize; 2]) -> u64 {
        let lag = tablets.iter().filter_map(|at| self.lag.get(at)).max().copied();
        self.latency() + lag.map_or(0, |most| self.random.below(most))
    }

    /// Returns whether the route from one to the other is blocked.
    pub fn is_blocked(&self, from: usize, to: usize) -> bool {
        self.blocked.contains(&(from, to))
    }

    /// Prints a step of the run, if a trace was requested.
    pub fn trace(&self, what: fmt::Arguments<'_>) {
        if self.traced {
            println!("{:>9}.{:03} {what}", self.now / MS, self.now % MS);
        }
    }
}

/// Prints a step of the run, if a trace was requested.
macro_rules! trace {
    ($context:expr, $($what:tt)*) => { $context.trace(format_args!($($what)*)) };
}
pub(super) use trace;

/// A message as it arrives over a link.
fn carried<M: Message + Default>(message: &M) -> M {
    let mut bytes = BytesMut::new();
    frame::put(message, &mut bytes);
    let arrived = frame::take(&mut bytes, usize::MAX).ok().flatten();
    arrived.filter(|_| bytes.is_empty()).expect("what a tablet sends can be read")
}

impl Context {
    /// Sends messages of a leader.
    pub fn send_down(&mut self, conn: Conn, Frame { message, records }: Frame) {
        let message = Frame { message: carried(&message), records };
        let ends = self.links.get(&conn).map(|l| [l.leader.0, l.follower.0]);
        let arrives = self.now + self.latency_of(ends.unwrap_or_default());
        if let Some(link) = self.links.get_mut(&conn).filter(|l| !l.broken) {
            let at = link.down.send(arrives, Parcel::Message(message));
            self.at(at, Event::Down(conn));
        }
    }

    /// Sends messages of a follower.
    pub fn send_up(&mut self, conn: Conn, message: pb::ToLeader) {
        let message = carried(&message);
        let ends = self.links.get(&conn).map(|l| [l.leader.0, l.follower.0]);
        let arrives = self.now + self.latency_of(ends.unwrap_or_default());
        if let Some(link) = self.links.get_mut(&conn).filter(|l| !l.broken) {
            let at = link.up.send(arrives, Parcel::Message(message));
            self.at(at, Event::Up(conn));
        }
    }

    /// Breaks a connection. With `lossy`, some messages on the way are lost. Each end notices at its own time.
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
        // Messages on the way may also arrive late, as after retransmissions.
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
