//! The points of the protocol at which a fault can be triggered: every kind of output of a core, every message at both
//! of its ends, and the steps of the meta group.

use super::clock::MS;
use super::fault::{Fault, named};
use super::random::Random;

named! {
    /// A point of the protocol.
    Point {
        /// A batch is written, but not synced.
        Appended = "batches written",
        /// A follower has written records, but not synced them.
        Stored = "records stored",
        /// A follower has written the start of a new epoch.
        Followed = "epochs joined",
        /// A follower has truncated its divergent entries, but not synced the truncation.
        Cut = "truncations",
        /// A sync of the log has ended.
        Synced = "syncs",
        /// Entries became readable.
        Committed = "commits",
        /// Writes were acknowledged.
        Acknowledged = "acknowledgements",
        /// The leader acknowledged writes alone (R34).
        AcknowledgedEarly = "early acknowledgements",
        /// A new in-sync set was proposed.
        Proposed = "proposals",
        /// A proposed in-sync set was applied; the leader that proposed it does not know yet.
        Applied = "proposals applied",
        /// A leader receives the outcome of its proposal.
        Answered = "proposals answered",
        /// A leader was elected; it does not know yet.
        Elected = "elections",
        /// A leader begins to act in its epoch.
        Activated = "activations",
        /// A leader has passed its barrier.
        Serving = "barriers passed",
        /// A leader steps down.
        Deposed = "leaders stepped down",
        /// A leader without a lease fails its waiting writes (R9).
        GaveUp = "waiting writes failed",
        /// A replica is suspended because one of its writes failed.
        Suspended = "replicas suspended",
        /// A leader begins to send records to a follower.
        Shipping = "shipping begun",
        /// A leader stops sending records to a follower.
        ShippingEnds = "shipping ended",
        /// A leader sends its announcement (Lead).
        Leads = "leads sent",
        /// A follower receives a Lead.
        HearsLead = "leads received",
        /// A follower sends a Hello.
        Joined = "hellos sent",
        /// A leader receives a Hello.
        HearsHello = "hellos received",
        /// A leader sends the common point of both logs.
        Truncating = "common points sent",
        /// A follower receives the common point.
        HearsOrder = "common points received",
        /// A follower receives records.
        HearsRecords = "records received",
        /// A leader sends its commit offset.
        SaysCommit = "commit offsets sent",
        /// A follower receives a commit offset.
        HearsCommit = "commit offsets received",
        /// A follower sends an acknowledgement.
        Acks = "acks sent",
        /// A leader receives an acknowledgement.
        HearsAck = "acks received",
        /// A follower sends that it has left the leader's epoch (Left).
        Leaves = "lefts sent",
        /// A leader receives a Left.
        HearsLeft = "lefts received",
        /// A follower grants a permit (R11).
        Grants = "permits granted",
        /// A leader receives a permit.
        HearsGrant = "permits received",
        /// A stream is accepted.
        Accepts = "streams accepted",
        /// A stream is open at both ends.
        Connected = "streams opened",
        /// One end notices that a stream has ended.
        Disconnected = "streams ended",
        /// A process has sent its registration.
        Registers = "registrations sent",
        /// A registration was applied; the tablet does not know yet.
        RegisterApplied = "registrations applied",
        /// A tablet learns that it is registered.
        Registered = "registrations answered",
        /// A tablet sends a heartbeat.
        Beats = "heartbeats",
        /// A tablet receives a decision.
        ToldView = "decisions received",
        /// A tablet receives a lease.
        ToldLease = "leases received",
        /// A leader receives a drain request (R12).
        ToldDrain = "drains received",
        /// A leader has surrendered (R12).
        Surrendered = "surrenders",
        /// A tablet learns that a table was dropped.
        ToldDrop = "drops received",
        /// A write is admitted.
        Admitted = "writes admitted",
        /// A read is served by a leader.
        Served = "reads served",
        /// A damaged copy was replaced by an empty one.
        Rebuilt = "copies rebuilt",
    }
}

/// The tablet that a triggered fault hits.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Whom {
    /// The tablet that reached the point.
    Here,
    /// Another tablet.
    Other,
    /// Any tablet, mostly the one that reached the point.
    Any,
}

/// A fault that is triggered at a point of the protocol.
#[derive(Clone, Copy, Debug)]
pub struct Ambush {
    at: Point,
    fault: Fault,
    of_1000: u32,
    whom: Whom,
    after_ms: u64,
}

impl Ambush {
    /// A fault that this many of 1000 passages of the point trigger, immediately or after a few milliseconds.
    pub const fn new(at: Point, fault: Fault, of_1000: u32) -> Self {
        Self { at, fault, of_1000, whom: Whom::Any, after_ms: 0 }
    }

    /// Selects the tablet that the fault hits.
    pub const fn at(self, whom: Whom) -> Self {
        Self { whom, ..self }
    }

    /// Delays the fault by this many milliseconds, or up to twice as many.
    pub const fn after(self, ms: u64) -> Self {
        Self { after_ms: ms, ..self }
    }

    /// Returns the fault that this passage triggers, with the tablet that it hits and the delay in microseconds.
    pub fn strikes(
        &self,
        point: Point,
        tablet: usize,
        tablets: usize,
        random: &mut Random,
    ) -> Option<(Fault, usize, u64)> {
        if self.at != point || self.fault.is_of_a_message() || !random.chance(self.of_1000) {
            return None;
        }
        let other = (tablet + 1 + random.index(tablets - 1)) % tablets;
        let victim = match self.whom {
            Whom::Here => tablet,
            Whom::Other => other,
            Whom::Any => {
                if random.chance(250) {
                    other
                } else {
                    tablet
                }
            }
        };
        let at_once = random.chance(500);
        let delay = match self.after_ms {
            0 if at_once => 0,
            0 => random.below(5 * MS),
            ms => random.between(ms * MS, 2 * ms * MS),
        };
        Some((self.fault, victim, delay))
    }

    /// Returns whether the fault hits a message that is sent now.
    pub fn befalls(&self, fault: Fault, random: &mut Random) -> bool {
        self.fault == fault && random.chance(self.of_1000)
    }
}

/// A fault at one point of the protocol in one run, both drawn with the seed. It is triggered at every n-th passage of
/// the point. Over many seeds this covers all points, including rare ones, early and late in a run.
#[derive(Clone, Copy, Debug)]
pub struct Lurker {
    point: Point,
    fault: Fault,
    every: u64,
    next: u64,
    left: u32,
}

impl Lurker {
    /// Draws a fault and a point. Most faults are crashes.
    pub fn draw(random: &mut Random) -> Self {
        const OTHERS: &[Fault] = &[
            Fault::Pause,
            Fault::Freeze,
            Fault::Break,
            Fault::Cut,
            Fault::CutOneWay,
            Fault::CutOff,
            Fault::WrongSuspicion,
            Fault::NameserverFailover,
            Fault::SlowDisk,
            Fault::FullDisk,
        ];
        let point = Point::ALL[random.index(Point::ALL.len())];
        let fault = match random.below(10) {
            0..=4 => Fault::PowerCut,
            5 | 6 => Fault::Kill,
            _ => OTHERS[random.index(OTHERS.len())],
        };
        // The first passage, or one of the first few thousand, with equal weight for each order of magnitude.
        let every = if random.chance(500) { 1 } else { random.between(1, 3) << random.below(11) };
        Self { point, fault, every, next: every, left: 4 }
    }

    /// Returns the fault that this passage triggers.
    pub fn passed(&mut self, point: Point) -> Option<Fault> {
        if self.point != point || self.left == 0 {
            return None;
        }
        self.next -= 1;
        (self.next == 0).then(|| {
            self.next = self.every * 2;
            self.left -= 1;
            self.fault
        })
    }
}
