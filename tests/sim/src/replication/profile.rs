//! Profiles, which define the cluster, the frequency of each fault, and the protocol points that trigger faults.

use stela_types::level::Level;

use super::fault::Fault;
use super::liveness::LastingFault;
use super::point::{FaultTarget, FaultTrigger, Point};
use super::slow_servers::Slowness;
use super::split::SplitMistake;
use super::timing::Timeouts;

/// The cluster configuration, workload and fault mix of an execution.
#[derive(Clone, Copy, Debug)]
pub struct Profile {
    /// The name by which `--profile` selects the profile.
    pub name: &'static str,
    /// The number of tablets.
    pub tablets: usize,
    /// The number of replicas of each partition.
    pub replicas: usize,
    /// The timeouts and intervals of the servers.
    pub timeouts: Timeouts,
    /// The number of partitions.
    pub partitions: u32,
    /// The number of partitions into which the operator splits the table, if any.
    pub split_target: Option<u32>,
    /// The rule for splits that the tablets violate on purpose.
    pub split_mistake: Option<SplitMistake>,
    /// Whether tables use `sync=interval` instead of `sync=commit`.
    pub sync_interval: bool,
    /// Whether tables use `ack=leader` instead of `ack=all`.
    pub ack_leader: bool,
    /// The `min_insync` option of the tables.
    pub min_insync: u32,
    /// Whether the tables have `min_insync=majority` instead.
    pub min_insync_majority: bool,
    /// The `min_insync_zones` option of the tables.
    pub min_insync_zones: u32,
    /// The zone of each tablet, or an empty list if the tablets have no zones.
    pub zones: &'static [&'static str],
    /// The average time between two random faults, in milliseconds.
    pub fault_interval_ms: u64,
    /// The random faults with their weights.
    pub faults: &'static [(Fault, u32)],
    /// The faults that are triggered at protocol points.
    pub triggers: &'static [FaultTrigger],
    /// The maximum duration of a sync on a healthy disk, in milliseconds.
    pub max_sync_ms: u64,
    /// The maximum network latency apart from occasional spikes, in milliseconds.
    pub latency_ms: u64,
    /// The probability, per mille, that an end of a broken connection detects the failure late.
    pub half_open_per_mille: u32,
    /// The usual maximum time between the exit of a process and its restart, in milliseconds. Some restarts take up to
    /// five times as long.
    pub downtime_ms: u64,
    /// The time after which the replicas of an offline tablet are rebuilt elsewhere, in milliseconds. 0 disables this.
    pub replace_after_ms: u64,
    /// The probability, per mille, that the controller delays the election of a planned switch.
    pub slow_switch_per_mille: u32,
    /// The number of additional triggers whose fault and point are chosen by the seed.
    pub seeded_triggers: u32,
    /// Whether all members of an in-sync set may lose data, in which case the operator elects a leader (R16).
    pub allow_total_loss: bool,
    /// The faults of which one outlasts all others, so that the liveness oracle applies. Empty if none does.
    pub lasting_faults: &'static [LastingFault],
    /// The kinds of slowness of which one follows the random faults. Empty if none does.
    pub slowness: &'static [Slowness],
    /// Whether an operator recovers from the lasting fault with `auto_failover` off.
    pub recovers_manually: bool,
    /// The active format level.
    pub level: Level,
    /// The longest pause between two requests of a writer, in milliseconds.
    pub max_writer_pause_ms: u64,
    /// The number of writers.
    pub writers: usize,
    /// The number of readers.
    pub readers: usize,
    /// The duration of the phase with faults, in milliseconds.
    pub fault_phase_ms: u64,
}

const MIXED_FAULTS: &[(Fault, u32)] = &[
    (Fault::Kill, 10),
    (Fault::PowerCut, 10),
    (Fault::Stop, 3),
    (Fault::Blackout, 2),
    (Fault::Pause, 8),
    (Fault::Break, 12),
    (Fault::Cut, 6),
    (Fault::CutOneWay, 6),
    (Fault::InboundBlocked, 5),
    (Fault::CutOff, 5),
    (Fault::WrongSuspicion, 8),
    (Fault::SlowDisk, 6),
    (Fault::FullDisk, 3),
    (Fault::NameserverFailover, 4),
    (Fault::NameserverPause, 3),
    (Fault::NameserverDrift, 2),
    (Fault::OldView, 4),
    (Fault::PlannedSwitch, 6),
    (Fault::Freeze, 4),
    (Fault::Drift, 4),
    (Fault::Delay, 5),
    (Fault::Isolate, 3),
    (Fault::Wipe, 3),
    (Fault::RollBack, 4),
    (Fault::Move, 5),
    (Fault::Exchange, 3),
    (Fault::Clone, 3),
    (Fault::LogCorruption, 4),
    (Fault::NewTable, 4),
    (Fault::DropTable, 3),
    (Fault::Options, 3),
    (Fault::Toggle, 2),
];

/// A broad mix of faults on three tablets. The other profiles derive from this one.
pub const MIXED: Profile = Profile {
    name: "mixed",
    tablets: 3,
    replicas: 3,
    timeouts: Timeouts::REAL,
    partitions: 2,
    split_target: None,
    split_mistake: None,
    sync_interval: false,
    ack_leader: false,
    min_insync: 1,
    min_insync_majority: false,
    min_insync_zones: 1,
    zones: &[],
    fault_interval_ms: 250,
    faults: MIXED_FAULTS,
    triggers: &[
        FaultTrigger::new(Point::Proposed, Fault::HoldProposal, 250),
        FaultTrigger::new(Point::Proposed, Fault::LoseReply, 250),
        FaultTrigger::new(Point::Proposed, Fault::Repeat, 200),
        FaultTrigger::new(Point::Applied, Fault::PowerCut, 80),
        FaultTrigger::new(Point::Elected, Fault::WrongSuspicion, 60),
        FaultTrigger::new(Point::Elected, Fault::Kill, 40),
        FaultTrigger::new(Point::Activated, Fault::PowerCut, 60),
        FaultTrigger::new(Point::Activated, Fault::Pause, 60),
        FaultTrigger::new(Point::Activated, Fault::Break, 60),
        FaultTrigger::new(Point::Truncating, Fault::Break, 150),
        FaultTrigger::new(Point::Truncating, Fault::PowerCut, 100),
        FaultTrigger::new(Point::Cut, Fault::PowerCut, 100).targeting(FaultTarget::Same),
        FaultTrigger::new(Point::Appended, Fault::PowerCut, 3),
        FaultTrigger::new(Point::Acknowledged, Fault::PowerCut, 5),
        FaultTrigger::new(Point::Joined, Fault::Break, 60),
        FaultTrigger::new(Point::GaveUp, Fault::PowerCut, 1000).targeting(FaultTarget::Same),
        FaultTrigger::new(Point::Suspended, Fault::PowerCut, 200).targeting(FaultTarget::Same),
        FaultTrigger::new(Point::Surrendered, Fault::PowerCut, 100).targeting(FaultTarget::Same),
        FaultTrigger::new(Point::ReceivesDrop, Fault::PowerCut, 100).targeting(FaultTarget::Same),
        FaultTrigger::new(Point::Rebuilt, Fault::PowerCut, 100).targeting(FaultTarget::Same),
        FaultTrigger::new(Point::Registers, Fault::LateRegistration, 30),
        FaultTrigger::new(Point::Accepted, Fault::LoseRequest, 20),
        FaultTrigger::new(Point::Accepted, Fault::RepeatRequest, 20),
    ],
    max_sync_ms: 4,
    latency_ms: 3,
    half_open_per_mille: 150,
    downtime_ms: 600,
    replace_after_ms: 0,
    slow_switch_per_mille: 200,
    seeded_triggers: 2,
    allow_total_loss: false,
    lasting_faults: &[],
    slowness: &[],
    recovers_manually: false,
    level: Level::KNOWN,
    max_writer_pause_ms: 40,
    writers: 4,
    readers: 3,
    fault_phase_ms: 8000,
};

/// A cluster of two tablets, in which every crash leaves a single replica.
pub const PAIR: Profile = Profile {
    name: "pair",
    tablets: 2,
    replicas: 2,
    partitions: 2,
    writers: 4,
    readers: 2,
    ..MIXED
};

/// Tables with `sync=interval`. Acknowledged writes may be unsynced, so a tablet is not trusted after a power cut.
pub const INTERVAL: Profile =
    Profile { name: "interval", sync_interval: true, max_sync_ms: 200, partitions: 2, ..MIXED };

/// Tables with `ack=leader`. A write is acknowledged and visible once the leader has it, and may be lost unless the
/// client requests `ack=all`.
pub const LEADER_ALONE: Profile = Profile { name: "leader alone", ack_leader: true, ..MIXED };

/// Disks that reject writes while earlier writes are still unsynced, so that replicas are suspended and rebuilt from
/// their logs.
pub const REFUSALS: Profile = Profile {
    name: "refusals",
    fault_interval_ms: 100,
    faults: &[
        (Fault::FullDisk, 30),
        (Fault::SlowDisk, 20),
        (Fault::PowerCut, 5),
        (Fault::Break, 5),
    ],
    triggers: &[
        FaultTrigger::new(Point::Suspended, Fault::SlowDisk, 200).targeting(FaultTarget::Same),
        FaultTrigger::new(Point::Suspended, Fault::PowerCut, 200)
            .targeting(FaultTarget::Same)
            .delayed(20),
        FaultTrigger::new(Point::Suspended, Fault::WrongSuspicion, 200),
    ],
    ..MIXED
};

/// Crashes between a write and its sync, and slow disks.
pub const CRASHES: Profile = Profile {
    name: "crashes",
    fault_interval_ms: 400,
    faults: &[
        (Fault::Kill, 10),
        (Fault::PowerCut, 20),
        (Fault::SlowDisk, 10),
        (Fault::FullDisk, 5),
        (Fault::WrongSuspicion, 5),
    ],
    triggers: &[
        FaultTrigger::new(Point::Suspended, Fault::PowerCut, 200).targeting(FaultTarget::Same),
        FaultTrigger::new(Point::Appended, Fault::PowerCut, 10),
        FaultTrigger::new(Point::Appended, Fault::Kill, 5),
        FaultTrigger::new(Point::Acknowledged, Fault::PowerCut, 15),
        FaultTrigger::new(Point::Elected, Fault::PowerCut, 100),
        FaultTrigger::new(Point::Activated, Fault::PowerCut, 150),
        FaultTrigger::new(Point::Activated, Fault::SlowDisk, 100),
        FaultTrigger::new(Point::Truncating, Fault::PowerCut, 200),
        FaultTrigger::new(Point::Cut, Fault::PowerCut, 200).targeting(FaultTarget::Same),
        FaultTrigger::new(Point::GaveUp, Fault::PowerCut, 1000).targeting(FaultTarget::Same),
        FaultTrigger::new(Point::Joined, Fault::PowerCut, 50),
    ],
    max_sync_ms: 20,
    ..MIXED
};

/// Lost and delayed proposals, lost replies, and members that leave and return.
pub const PROPOSALS: Profile = Profile {
    name: "proposals",
    fault_interval_ms: 250,
    faults: &[
        (Fault::Break, 10),
        (Fault::Cut, 10),
        (Fault::CutOneWay, 10),
        (Fault::Pause, 10),
        (Fault::Kill, 5),
        (Fault::WrongSuspicion, 5),
        (Fault::NameserverFailover, 5),
        (Fault::CutOff, 5),
    ],
    triggers: &[
        FaultTrigger::new(Point::Proposed, Fault::HoldProposal, 400),
        FaultTrigger::new(Point::Proposed, Fault::LoseReply, 400),
        FaultTrigger::new(Point::Proposed, Fault::Repeat, 300),
        FaultTrigger::new(Point::Applied, Fault::PowerCut, 250),
        FaultTrigger::new(Point::Applied, Fault::WrongSuspicion, 200),
        FaultTrigger::new(Point::Joined, Fault::PowerCut, 50),
    ],
    ..MIXED
};

/// Leader changes caused by false suspicion and planned switches, with stale decisions and reads at former leaders.
pub const SWITCHES: Profile = Profile {
    name: "switches",
    fault_interval_ms: 200,
    faults: &[
        (Fault::WrongSuspicion, 20),
        (Fault::InboundBlocked, 12),
        (Fault::PlannedSwitch, 12),
        (Fault::CutOff, 8),
        (Fault::Isolate, 8),
        (Fault::CutOneWay, 6),
        (Fault::Pause, 8),
        (Fault::Break, 6),
        (Fault::OldView, 6),
        (Fault::NameserverFailover, 3),
    ],
    triggers: &[
        FaultTrigger::new(Point::Elected, Fault::WrongSuspicion, 150),
        FaultTrigger::new(Point::Activated, Fault::Pause, 100),
        FaultTrigger::new(Point::Activated, Fault::Break, 150),
        FaultTrigger::new(Point::Activated, Fault::CutOneWay, 100),
        FaultTrigger::new(Point::Truncating, Fault::Break, 200),
    ],
    latency_ms: 20,
    readers: 5,
    ..MIXED
};

/// Connections that constantly break and reconnect.
pub const RECONNECTS: Profile = Profile {
    name: "reconnects",
    fault_interval_ms: 120,
    faults: &[
        (Fault::Break, 30),
        (Fault::CutOneWay, 8),
        (Fault::Cut, 4),
        (Fault::WrongSuspicion, 8),
        (Fault::Kill, 3),
        (Fault::PowerCut, 3),
        (Fault::PlannedSwitch, 3),
    ],
    triggers: &[
        FaultTrigger::new(Point::Truncating, Fault::Break, 400),
        FaultTrigger::new(Point::Joined, Fault::Break, 150),
        FaultTrigger::new(Point::Activated, Fault::Break, 150),
        FaultTrigger::new(Point::Elected, Fault::WrongSuspicion, 100),
    ],
    latency_ms: 15,
    ..MIXED
};

/// Tables with `min_insync=2`, where every write needs a second replica.
pub const TWO_COPIES: Profile = Profile {
    name: "two copies",
    min_insync: 2,
    partitions: 2,
    lasting_faults: LastingFault::ALL,
    ..MIXED
};

/// Tables with `min_insync_zones=2`. Two of the three tablets share a zone, so that a majority is not always enough.
pub const TWO_ZONES: Profile = Profile {
    name: "two zones",
    min_insync_zones: 2,
    lasting_faults: LastingFault::ALL,
    zones: &["a", "a", "b"],
    fault_interval_ms: 350,
    faults: &[
        (Fault::Kill, 8),
        (Fault::PowerCut, 8),
        (Fault::Pause, 5),
        (Fault::Break, 12),
        (Fault::Cut, 6),
        (Fault::Isolate, 3),
        (Fault::WrongSuspicion, 8),
        (Fault::SlowDisk, 6),
        (Fault::PlannedSwitch, 6),
        (Fault::NameserverFailover, 3),
        (Fault::OldView, 3),
        (Fault::Wipe, 3),
        (Fault::RollBack, 3),
        (Fault::LogCorruption, 3),
        (Fault::NewTable, 3),
        (Fault::DropTable, 2),
        (Fault::Options, 8),
        (Fault::ZoneUnset, 8),
    ],
    triggers: &[
        FaultTrigger::new(Point::Proposed, Fault::HoldProposal, 250),
        FaultTrigger::new(Point::Proposed, Fault::LoseReply, 250),
        FaultTrigger::new(Point::Proposed, Fault::ZoneUnset, 50),
        FaultTrigger::new(Point::Activated, Fault::ZoneUnset, 100).targeting(FaultTarget::Same),
        FaultTrigger::new(Point::Applied, Fault::PowerCut, 80),
        FaultTrigger::new(Point::Accepted, Fault::LoseRequest, 20),
        FaultTrigger::new(Point::Accepted, Fault::RepeatRequest, 50),
    ],
    ..MIXED
};

/// Overlapping outages under `min_insync=2`, so that in-sync sets shrink to one member and eligible replicas lead
/// (R49).
pub const OUTAGES: Profile = Profile {
    name: "outages",
    min_insync: 2,
    fault_interval_ms: 500,
    faults: &[
        (Fault::Stop, 8),
        (Fault::Kill, 8),
        (Fault::PowerCut, 10),
        (Fault::Cut, 8),
        (Fault::Isolate, 4),
        (Fault::Split, 3),
        (Fault::Pause, 4),
        (Fault::SlowDisk, 6),
        (Fault::WrongSuspicion, 4),
        (Fault::NameserverFailover, 2),
    ],
    triggers: &[
        FaultTrigger::new(Point::Proposed, Fault::HoldProposal, 100),
        FaultTrigger::new(Point::Proposed, Fault::LoseReply, 200),
        FaultTrigger::new(Point::Proposed, Fault::Repeat, 200),
        FaultTrigger::new(Point::Applied, Fault::PowerCut, 60).targeting(FaultTarget::Same),
    ],
    downtime_ms: 1000,
    max_sync_ms: 15,
    seeded_triggers: 0,
    lasting_faults: LastingFault::ALL,
    ..MIXED
};

/// Power cuts of all tablets under `min_insync=2`, after which one of them may lead alone for a long time (R48).
pub const LONE_LEADERS: Profile = Profile {
    name: "lone leaders",
    timeouts: Timeouts::FAST,
    fault_interval_ms: 3000,
    faults: &[(Fault::Blackout, 10), (Fault::PowerCut, 5)],
    triggers: &[],
    downtime_ms: 8000,
    ..OUTAGES
};

/// Tables with default options that are rarely written, so that replicas stay eligible for a long time (R46, R50).
pub const IDLE: Profile = Profile {
    name: "idle",
    timeouts: Timeouts::FAST,
    fault_interval_ms: 350,
    faults: &[
        (Fault::Stop, 6),
        (Fault::Kill, 6),
        (Fault::Pause, 6),
        (Fault::Isolate, 6),
        (Fault::Split, 10),
        (Fault::CutOff, 6),
        (Fault::WrongSuspicion, 10),
        (Fault::Wipe, 3),
        (Fault::RollBack, 2),
        (Fault::LogCorruption, 2),
        (Fault::NameserverFailover, 1),
    ],
    triggers: &[
        FaultTrigger::new(Point::Proposed, Fault::Repeat, 200),
        FaultTrigger::new(Point::Applied, Fault::Split, 100)
            .targeting(FaultTarget::Other)
            .delayed(20),
    ],
    downtime_ms: 300,
    allow_total_loss: true,
    lasting_faults: LastingFault::ALL,
    max_writer_pause_ms: 3000,
    writers: 2,
    readers: 4,
    ..MIXED
};

/// Rarely written tables with four replicas, so that a leader can have both a follower and eligible replicas (R50).
pub const IDLE_HALVES: Profile = Profile {
    name: "idle halves",
    tablets: 4,
    replicas: 4,
    faults: &[
        (Fault::Split, 10),
        (Fault::Cut, 10),
        (Fault::Isolate, 6),
        (Fault::Stop, 6),
        (Fault::CutOff, 4),
    ],
    fault_interval_ms: 200,
    max_writer_pause_ms: 1500,
    ..IDLE
};

/// A healthy cluster in which one server or all of them become slow (R7b). With one partition, its leader follows
/// nobody.
pub const SLOW_SERVERS: Profile = Profile {
    name: "slow servers",
    partitions: 1,
    faults: &[],
    triggers: &[],
    seeded_triggers: 0,
    slow_switch_per_mille: 0,
    slowness: &[
        Slowness::Hiccups,
        Slowness::DistantHiccups,
        Slowness::Stalls,
        Slowness::SlowDisk,
        Slowness::Overload,
    ],
    writers: 2,
    readers: 1,
    fault_phase_ms: 0,
    ..MIXED
};

/// Five replicas, of which two become slow at once.
pub const SLOW_PAIRS: Profile =
    Profile { name: "slow pairs", tablets: 5, replicas: 5, ..SLOW_SERVERS };

/// Five replicas, whose followers all pause together (R20b).
pub const PAUSED_FOLLOWERS: Profile =
    Profile { name: "paused followers", slowness: &[Slowness::PausedFollowers], ..SLOW_PAIRS };

/// Outages during copies and jobs, from which an operator recovers with the documented procedures (R22b).
pub const MANUAL: Profile = Profile {
    name: "manual",
    tablets: 4,
    fault_interval_ms: 300,
    faults: &[
        (Fault::Kill, 12),
        (Fault::Stop, 6),
        (Fault::PowerCut, 4),
        (Fault::Blackout, 4),
        (Fault::Cut, 4),
        (Fault::AddReplica, 6),
        (Fault::ScaleIn, 6),
        (Fault::Toggle, 6),
    ],
    triggers: &[],
    recovers_manually: true,
    fault_phase_ms: 4000,
    ..OUTAGES
};

/// Isolated leaders that receive the acknowledgements of their messages in a later epoch. The rules of level 5 make
/// this rare, and those of level 4 need a profile too.
pub const LATE_ACKS: Profile = Profile {
    name: "late acks",
    level: Level(4),
    timeouts: Timeouts { keep_alive_interval_ms: 45, tick_interval_ms: 50, ..Timeouts::FAST },
    partitions: 2,
    fault_interval_ms: 700,
    fault_phase_ms: 3000,
    faults: &[(Fault::InboundBlocked, 20), (Fault::WrongSuspicion, 2)],
    triggers: &[FaultTrigger::new(Point::Elected, Fault::WrongSuspicion, 600)
        .targeting(FaultTarget::Same)
        .delayed(40)],
    ..MIXED
};

/// Connections with late replies, so that a follower joins twice and is told to truncate twice.
pub const LATE_ORDERS: Profile = Profile {
    name: "late orders",
    timeouts: Timeouts::FAST,
    partitions: 2,
    fault_interval_ms: 300,
    faults: &[(Fault::Break, 20), (Fault::CutOneWay, 5), (Fault::WrongSuspicion, 3)],
    triggers: &[
        FaultTrigger::new(Point::Joined, Fault::CutOneWay, 500).targeting(FaultTarget::Same),
        FaultTrigger::new(Point::Truncating, Fault::CutOneWay, 200),
    ],
    ..MIXED
};

/// Leaders that are declared dead and receive nothing, while readers still reach them (H1).
pub const STALE_READS: Profile = Profile {
    name: "stale reads",
    timeouts: Timeouts::FAST,
    partitions: 2,
    fault_interval_ms: 500,
    faults: &[(Fault::InboundBlocked, 20), (Fault::WrongSuspicion, 5), (Fault::PlannedSwitch, 5)],
    triggers: &[
        FaultTrigger::new(Point::Elected, Fault::InboundBlocked, 200).targeting(FaultTarget::Other)
    ],
    readers: 6,
    ..MIXED
};

/// Delayed planned switches, and leaders that never learn that they have been replaced.
pub const DRAINS: Profile = Profile {
    name: "drains",
    partitions: 2,
    fault_interval_ms: 1200,
    faults: &[(Fault::PlannedSwitch, 20), (Fault::WrongSuspicion, 3), (Fault::Pause, 3)],
    triggers: &[
        FaultTrigger::new(Point::Surrendered, Fault::InboundBlocked, 500)
            .targeting(FaultTarget::Same)
            .delayed(700),
        FaultTrigger::new(Point::Surrendered, Fault::WrongSuspicion, 500)
            .targeting(FaultTarget::Same)
            .delayed(750),
    ],
    slow_switch_per_mille: 800,
    readers: 6,
    ..MIXED
};

/// Members that restart and lose their log tails while they are being added to the in-sync set.
pub const RETURNS: Profile = Profile {
    name: "returns",
    fault_interval_ms: 500,
    faults: &[(Fault::Break, 10), (Fault::Pause, 5), (Fault::CutOneWay, 5), (Fault::PowerCut, 5)],
    triggers: &[
        FaultTrigger::new(Point::Proposed, Fault::PowerCut, 500).targeting(FaultTarget::Other),
        FaultTrigger::new(Point::Proposed, Fault::HoldProposal, 200),
    ],
    half_open_per_mille: 900,
    downtime_ms: 60,
    max_sync_ms: 400,
    ..INTERVAL
};

/// Slow disks, and leaders that crash right after the in-sync set has shrunk, so that the next leader starts with
/// outdated knowledge.
pub const SHRINKS: Profile = Profile {
    name: "shrinks",
    fault_interval_ms: 400,
    faults: &[(Fault::Break, 15), (Fault::CutOneWay, 10), (Fault::WrongSuspicion, 5)],
    triggers: &[
        FaultTrigger::new(Point::Applied, Fault::Kill, 400).targeting(FaultTarget::Same).delayed(5),
        FaultTrigger::new(Point::Applied, Fault::WrongSuspicion, 300).targeting(FaultTarget::Same),
    ],
    max_sync_ms: 60,
    latency_ms: 8,
    ..MIXED
};

/// Disks that lose data, possibly on all members of an in-sync set, in which case the operator elects the leader (R16).
pub const RUINS: Profile = Profile {
    name: "ruins",
    fault_interval_ms: 300,
    faults: &[
        (Fault::Wipe, 10),
        (Fault::RollBack, 10),
        (Fault::LogCorruption, 10),
        (Fault::Kill, 5),
        (Fault::PowerCut, 5),
        (Fault::CutOneWay, 5),
        (Fault::Pause, 5),
        (Fault::CutOff, 5),
    ],
    allow_total_loss: true,
    ..MIXED
};

/// Operator commands at random times, on four tablets with three replicas of each partition.
pub const COMMANDS: Profile = Profile {
    name: "commands",
    tablets: 4,
    fault_interval_ms: 150,
    faults: &[
        (Fault::AddReplica, 12),
        (Fault::DelReplica, 8),
        (Fault::Migrate, 8),
        (Fault::ChangeLeader, 6),
        (Fault::OfflineEndpoint, 6),
        (Fault::RecoverEndpoint, 8),
        (Fault::RecoverTable, 6),
        (Fault::SetAlive, 8),
        (Fault::SetPartition, 4),
        (Fault::CancelOp, 4),
        (Fault::ScaleIn, 4),
        (Fault::Upgrade, 4),
        (Fault::RecoverData, 4),
        (Fault::Toggle, 4),
        (Fault::Kill, 12),
        (Fault::PowerCut, 8),
        (Fault::CutOff, 5),
        (Fault::CutOneWay, 4),
        (Fault::Pause, 4),
        (Fault::Break, 4),
        (Fault::WrongSuspicion, 4),
        (Fault::NameserverFailover, 3),
    ],
    triggers: &[
        FaultTrigger::new(Point::ReceivesDrop, Fault::PowerCut, 100).targeting(FaultTarget::Same),
        FaultTrigger::new(Point::Surrendered, Fault::PowerCut, 50).targeting(FaultTarget::Same),
        FaultTrigger::new(Point::GaveUp, Fault::PowerCut, 1000).targeting(FaultTarget::Same),
    ],
    ..MIXED
};

/// Five replicas with `min_insync=majority`, whose number keeps changing (R22d, R36c).
pub const RESIZES: Profile = Profile {
    name: "resizes",
    tablets: 5,
    replicas: 5,
    min_insync_majority: true,
    faults: &[
        (Fault::ReplicaCount, 16),
        (Fault::AddReplica, 3),
        (Fault::DelReplica, 3),
        (Fault::Kill, 10),
        (Fault::PowerCut, 8),
        (Fault::Cut, 5),
        (Fault::Isolate, 3),
        (Fault::Pause, 4),
        (Fault::Break, 6),
        (Fault::SlowDisk, 3),
        (Fault::WrongSuspicion, 5),
        (Fault::NameserverFailover, 3),
        (Fault::Toggle, 2),
    ],
    ..MIXED
};

/// Commands that delete or hold replicas while the leaders' replicas turn out to be corrupt.
pub const DAMAGES: Profile = Profile {
    name: "damages",
    faults: &[
        (Fault::AddReplica, 12),
        (Fault::DelReplica, 12),
        (Fault::Migrate, 8),
        (Fault::OfflineEndpoint, 6),
        (Fault::SetAlive, 6),
        (Fault::ScaleIn, 4),
        (Fault::RecoverData, 4),
        (Fault::ElectUnclean, 6),
        (Fault::RuntimeCorruption, 12),
        (Fault::LogCorruption, 3),
        (Fault::Image, 8),
        (Fault::Restore, 6),
        (Fault::Toggle, 4),
        (Fault::Kill, 10),
        (Fault::PowerCut, 4),
        (Fault::CutOff, 4),
    ],
    ..COMMANDS
};

/// Tablets that return after their replicas were rebuilt elsewhere, or after an unclean election.
pub const LATE_RETURNS: Profile = Profile {
    name: "late returns",
    tablets: 4,
    partitions: 2,
    fault_interval_ms: 300,
    faults: &[
        (Fault::Kill, 20),
        (Fault::PowerCut, 5),
        (Fault::ElectUnclean, 40),
        (Fault::Break, 10),
        (Fault::CutOneWay, 5),
        (Fault::DelReplica, 5),
        (Fault::ScaleIn, 2),
    ],
    triggers: &[FaultTrigger::new(Point::Applied, Fault::Kill, 300)
        .targeting(FaultTarget::Same)
        .delayed(20)],
    downtime_ms: 2500,
    replace_after_ms: 800,
    ..MIXED
};

/// Disks that are restored from snapshots of the current incarnation, individually and several at a time.
pub const IMAGES: Profile = Profile {
    name: "images",
    fault_interval_ms: 250,
    faults: &[
        (Fault::Image, 30),
        (Fault::Restore, 20),
        (Fault::RestoreAll, 5),
        (Fault::Kill, 10),
        (Fault::PowerCut, 5),
        (Fault::Stop, 5),
        (Fault::Blackout, 3),
        (Fault::Toggle, 3),
        (Fault::RecoverEndpoint, 5),
        (Fault::CutOff, 3),
        (Fault::NameserverFailover, 2),
    ],
    triggers: &[],
    allow_total_loss: true,
    ..MIXED
};

/// Splits under few other faults, with writes that are often retried.
pub const SPLITS: Profile = Profile {
    name: "splits",
    partitions: 1,
    split_target: Some(4),
    fault_interval_ms: 1000,
    faults: &[(Fault::Kill, 10), (Fault::Break, 10), (Fault::CutOff, 5), (Fault::Pause, 5)],
    triggers: &[FaultTrigger::new(Point::Prepared, Fault::WrongSuspicion, 100)],
    slow_switch_per_mille: 0,
    max_sync_ms: 15,
    writers: 6,
    fault_phase_ms: 3000,
    ..MIXED
};

/// Parents that turn out to be corrupt before their children are seeded (S8).
pub const LOST_SEEDS: Profile = Profile {
    name: "lost seeds",
    triggers: &[
        FaultTrigger::new(Point::Switched, Fault::LogCorruption, 400).targeting(FaultTarget::Other),
        FaultTrigger::new(Point::Switched, Fault::RuntimeCorruption, 400)
            .targeting(FaultTarget::Same),
        FaultTrigger::new(Point::Switched, Fault::Blackout, 200),
        FaultTrigger::new(Point::Switched, Fault::Kill, 300).targeting(FaultTarget::Same),
    ],
    downtime_ms: 200,
    allow_total_loss: true,
    ..SPLITS
};

/// The profiles that a batch with splits uses in addition to [`ALL`].
pub const SPLIT_ONLY: [Profile; 2] = [SPLITS, LOST_SEEDS];

/// The profiles that a batch uses. The seed selects one of them round-robin.
pub const ALL: [Profile; 27] = [
    MIXED,
    CRASHES,
    PROPOSALS,
    SWITCHES,
    INTERVAL,
    RECONNECTS,
    PAIR,
    TWO_COPIES,
    LATE_ACKS,
    LATE_ORDERS,
    STALE_READS,
    DRAINS,
    RETURNS,
    SHRINKS,
    RUINS,
    COMMANDS,
    LEADER_ALONE,
    REFUSALS,
    TWO_ZONES,
    OUTAGES,
    IDLE,
    MANUAL,
    RESIZES,
    LONE_LEADERS,
    IDLE_HALVES,
    SLOW_SERVERS,
    SLOW_PAIRS,
];

/// Profiles that run only when selected by name. No rule prevents the losses that they provoke yet, so every batch with
/// them reports some.
pub const BY_NAME: [Profile; 3] = [DAMAGES, LATE_RETURNS, IMAGES];

/// Returns whether a default batch must cover the fault, which is the case unless only the [`BY_NAME`] profiles list
/// it.
pub fn is_required_in_batch(fault: Fault) -> bool {
    BY_NAME.iter().all(|profile| profile.faults.iter().all(|(listed, _)| *listed != fault))
        || ALL.iter().any(|profile| profile.faults.iter().any(|(listed, _)| *listed == fault))
}

/// Returns the profile that a batch uses for a seed.
pub fn for_seed(seed: u64) -> Profile {
    let index = usize::try_from(seed % ALL.len() as u64).unwrap_or(0);
    ALL[index]
}

/// Returns the profile that a batch with splits uses for a seed.
pub fn for_split_seed(seed: u64) -> Profile {
    let index = usize::try_from(seed).unwrap_or(0) % (ALL.len() + SPLIT_ONLY.len());
    let profile = ALL.get(index).unwrap_or_else(|| &SPLIT_ONLY[index - ALL.len()]);
    with_splits(*profile, seed)
}

/// Adds a split to a profile. The seed selects the partition counts.
pub fn with_splits(profile: Profile, seed: u64) -> Profile {
    let (partitions, target) = match seed % 7 {
        0 => (1, 8),
        1 => (3, 6),
        2 => (2, 4),
        _ => (1, 4),
    };
    // The oracle for slow servers would take the elections of a split for failovers.
    Profile {
        partitions,
        split_target: Some(target),
        level: Level::KNOWN,
        slowness: &[],
        ..profile
    }
}
