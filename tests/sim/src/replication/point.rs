//! The protocol points at which a fault can be triggered: every kind of output of a replica core, the sending and
//! receipt of every message, and the steps of the metadata group.

use super::clock::MS;
use super::fault::{Fault, named};
use crate::random::Random;

named! {
    /// A point in the protocol at which a fault can be triggered.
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
        /// Entries have become readable.
        Committed = "commits",
        /// Writes were acknowledged.
        Acknowledged = "acknowledgements",
        /// The leader has acknowledged a write without waiting for its followers (R34).
        AcknowledgedEarly = "early acknowledgements",
        /// A new in-sync set was proposed.
        Proposed = "proposals",
        /// A proposed in-sync set has been applied, but the proposing leader does not know yet.
        Applied = "proposals applied",
        /// A leader receives the outcome of its proposal.
        Answered = "proposals answered",
        /// A leader has been elected, but does not know yet.
        Elected = "elections",
        /// A leader has written the start of its epoch.
        Activated = "activations",
        /// A leader has passed its barrier and starts serving.
        Serving = "barriers passed",
        /// A leader steps down.
        Deposed = "leaders stepped down",
        /// A leader without a lease fails its waiting writes (R9).
        GaveUp = "waiting writes failed",
        /// A replica is suspended because one of its writes failed.
        Suspended = "replicas suspended",
        /// A leader starts sending records to a follower.
        Shipping = "shipping begun",
        /// A leader stops sending records to a follower.
        ShippingEnds = "shipping ended",
        /// A leader announces its epoch with a `Lead` message.
        Leads = "leads sent",
        /// A follower receives a `Lead` message.
        ReceivesLead = "leads received",
        /// A follower sends a `Hello` message.
        Joined = "hellos sent",
        /// A leader receives a `Hello` message.
        ReceivesHello = "hellos received",
        /// A leader sends the last point that its log has in common with the follower's.
        Truncating = "common points sent",
        /// A follower receives the common point.
        ReceivesOrder = "common points received",
        /// A follower receives records.
        ReceivesRecords = "records received",
        /// A leader sends its commit offset.
        SendsCommit = "commit offsets sent",
        /// A follower receives a commit offset.
        ReceivesCommit = "commit offsets received",
        /// A follower sends an acknowledgement.
        Acks = "acks sent",
        /// A leader receives an acknowledgement.
        ReceivesAck = "acks received",
        /// A follower reports with a `Left` message that it has left the leader's epoch.
        Leaves = "lefts sent",
        /// A leader receives a `Left` message.
        ReceivesLeft = "lefts received",
        /// A follower grants a read permit (R11).
        Grants = "permits granted",
        /// A leader receives a read permit.
        ReceivesGrant = "permits received",
        /// A stream is accepted.
        Accepts = "streams accepted",
        /// A stream is open at both ends.
        Connected = "streams opened",
        /// One end notices that a stream has ended.
        Disconnected = "streams ended",
        /// A process has sent its registration.
        Registers = "registrations sent",
        /// A registration has been applied, but the tablet does not know yet.
        RegisterApplied = "registrations applied",
        /// A tablet learns that it is registered.
        Registered = "registrations answered",
        /// A tablet opens a heartbeat stream and sends its first heartbeat.
        Beats = "heartbeats",
        /// A tablet receives a decision.
        ReceivesView = "decisions received",
        /// A tablet receives a lease.
        ReceivesLease = "leases received",
        /// A leader receives a drain request (R12).
        ReceivesDrain = "drains received",
        /// A leader has surrendered (R12).
        Surrendered = "surrenders",
        /// A tablet learns that a table was dropped or that one of its replicas was removed.
        ReceivesDrop = "drops received",
        /// A write is accepted.
        Accepted = "writes admitted",
        /// A read is served by a leader.
        Served = "reads served",
        /// A corrupt replica has been replaced with an empty one.
        Rebuilt = "copies rebuilt",
        /// A replica has prepared for a split (S2). This and all later points are steps of a split.
        Prepared = "splits prepared",
        /// A child has been created in the metadata, but no tablet knows yet (S3).
        Switched = "splits decided",
        /// A replica of a child has been seeded (S5).
        Seeded = "children seeded",
        /// A leader has written a split entry (S4).
        SplitAppended = "split entries written",
        /// A replica has applied a split entry (S6).
        SplitApplied = "split entries applied",
    }
}

impl Point {
    /// Returns whether only an execution with splits reaches the point.
    pub fn is_split_step(self) -> bool {
        self >= Self::Prepared
    }
}

/// The tablet that a triggered fault hits.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FaultTarget {
    /// The tablet that reached the point.
    Same,
    /// A random other tablet.
    Other,
    /// Usually the tablet that reached the point, otherwise a random other one.
    Any,
}

/// A fault that a trigger has fired.
pub struct TriggeredFault {
    /// The fault to inject.
    pub fault: Fault,
    /// The node that the fault hits.
    pub victim: usize,
    /// The time until the fault hits, in microseconds.
    pub delay: u64,
}

/// A rule that injects a fault with some probability whenever a protocol point is reached.
#[derive(Clone, Copy, Debug)]
pub struct FaultTrigger {
    point: Point,
    fault: Fault,
    per_mille: u32,
    target: FaultTarget,
    delay_ms: u64,
}

impl FaultTrigger {
    /// Creates a trigger that fires on `per_mille` of 1000 visits to the point, either immediately or within a few
    /// milliseconds.
    pub const fn new(point: Point, fault: Fault, per_mille: u32) -> Self {
        Self { point, fault, per_mille, target: FaultTarget::Any, delay_ms: 0 }
    }

    /// Sets the tablet that the fault hits.
    pub const fn targeting(self, target: FaultTarget) -> Self {
        Self { target, ..self }
    }

    /// Delays the fault by a random time between `ms` and `2 * ms` milliseconds.
    pub const fn delayed(self, ms: u64) -> Self {
        Self { delay_ms: ms, ..self }
    }

    /// Decides whether this visit to `point` fires the trigger.
    pub fn try_fire(
        &self,
        point: Point,
        tablet: usize,
        tablets: usize,
        random: &mut Random,
    ) -> Option<TriggeredFault> {
        if self.point != point || self.fault.is_message_fault() || !random.chance(self.per_mille) {
            return None;
        }

        let other = (tablet + 1 + random.index(tablets - 1)) % tablets;
        let victim = match self.target {
            FaultTarget::Same => tablet,
            FaultTarget::Other => other,
            FaultTarget::Any if random.chance(250) => other,
            FaultTarget::Any => tablet,
        };

        let immediate = random.chance(500);
        let delay = match self.delay_ms {
            0 if immediate => 0,
            0 => random.below(5 * MS),
            ms => random.between(ms * MS, 2 * ms * MS),
        };
        Some(TriggeredFault { fault: self.fault, victim, delay })
    }

    /// Decides whether this trigger applies `fault` to the message that is being sent. The trigger's point is ignored
    /// for message faults.
    pub fn hits_message(&self, fault: Fault, random: &mut Random) -> bool {
        self.fault == fault && random.chance(self.per_mille)
    }
}

/// A trigger whose fault and protocol point are both chosen by the seed. It fires on the n-th visit to the point and
/// then on every 2n-th visit, at most four times. Over many seeds this covers all points, including rare ones, both
/// early and late in an execution.
#[derive(Clone, Copy, Debug)]
pub struct SeededTrigger {
    point: Point,
    fault: Fault,
    period: u64,
    visits_until_fire: u64,
    remaining_fires: u32,
}

impl SeededTrigger {
    /// Creates a trigger with a random fault and point. Most of the faults are crashes.
    pub fn random(random: &mut Random) -> Self {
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

        // The steps of a split have their own triggers.
        let point_count = Point::ALL.partition_point(|point| !point.is_split_step());
        let point = Point::ALL[random.index(point_count)];
        let fault = match random.below(10) {
            0..=4 => Fault::PowerCut,
            5 | 6 => Fault::Kill,
            _ => OTHERS[random.index(OTHERS.len())],
        };

        // The trigger first fires either on the first visit, or on a visit chosen log-uniformly among the first few
        // thousand.
        let period = if random.chance(500) { 1 } else { random.between(1, 3) << random.below(11) };
        Self { point, fault, period, visits_until_fire: period, remaining_fires: 4 }
    }

    /// Counts a visit to `point`, and returns the fault if the trigger fires.
    pub fn on_visit(&mut self, point: Point) -> Option<Fault> {
        if self.point != point || self.remaining_fires == 0 {
            return None;
        }

        self.visits_until_fire -= 1;
        if self.visits_until_fire > 0 {
            return None;
        }

        self.visits_until_fire = self.period * 2;
        self.remaining_fires -= 1;
        Some(self.fault)
    }
}
