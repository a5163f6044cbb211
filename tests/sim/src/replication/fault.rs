//! The faults that the simulation injects, and the roles that a tablet can have when a fault hits it.

use std::fmt;

/// Defines an enum whose variants have printable names.
macro_rules! named {
    ($(#[$doc:meta])* $name:ident { $($(#[$of:meta])* $member:ident = $text:literal,)* }) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
        pub enum $name { $($(#[$of])* $member,)* }

        impl $name {
            /// All variants, in declaration order.
            pub const ALL: &[Self] = &[$(Self::$member,)*];

            /// Returns the printable name.
            pub fn name(self) -> &'static str {
                match self { $(Self::$member => $text,)* }
            }
        }
    };
}
pub(super) use named;

named! {
    /// A fault in a tablet, its disk, its network or its messages, or a badly timed operator command.
    Fault {
        /// The process is killed with `kill -9`. Written records survive.
        Kill = "kill",
        /// The power fails. Unsynced records are lost: whole batches, the end of one, or the middle of one.
        PowerCut = "power cut",
        /// The power of all tablets fails simultaneously (R15).
        Blackout = "power cut of all",
        /// The process shuts down cleanly.
        Stop = "clean stop",
        /// The process is paused, while its disk, sockets and clock keep running.
        Pause = "pause",
        /// The entire machine is suspended, so its clock appears to jump ahead afterwards (R38).
        Freeze = "machine frozen",
        /// The tablet's clock changes its rate.
        Drift = "clock drift",
        /// A connection to another tablet breaks.
        Break = "connection breaks",
        /// The network to and from one other tablet is blocked.
        Cut = "cut from a tablet",
        /// The network to one other tablet is blocked, while the reverse direction stays open.
        CutOneWay = "cut one way",
        /// The tablet is partitioned from all other servers, but clients still reach it.
        Isolate = "isolated",
        /// The other tablets reach each other, but neither this tablet nor the nameservers.
        Split = "split from the others",
        /// Messages between the tablet and other tablets are delayed.
        Delay = "messages delayed",
        /// The tablet receives nothing from other tablets. Sometimes one of them receives nothing from it either.
        InboundBlocked = "deaf",
        /// The network between the tablet and the nameservers is blocked in one or both directions.
        CutOff = "cut from nameservers",
        /// The failure detector declares the tablet dead although it is alive (H1).
        WrongSuspicion = "wrong suspicion",
        /// The tablet's disk syncs slowly.
        SlowDisk = "slow disk",
        /// The tablet's disk is full and rejects writes.
        FullDisk = "full disk",
        /// The tablet loses its disk and restarts with an empty one.
        Wipe = "disk wiped",
        /// The disk is restored from a snapshot taken during an earlier incarnation (H4).
        RollBack = "disk rolled back",
        /// A snapshot of the disk is taken.
        Image = "disk image made",
        /// The disk is restored from a snapshot taken during the current incarnation.
        Restore = "disk restored",
        /// The disks of several tablets are restored from snapshots taken during their current incarnations.
        RestoreAll = "disks restored together",
        /// The tablet restarts at a new address.
        Move = "moved",
        /// Two tablets restart with their addresses swapped.
        Exchange = "addresses exchanged",
        /// A clone of the tablet's directory runs briefly while the tablet is down.
        Clone = "copy of the disk started",
        /// A synced record turns out to be corrupt at the next start (R30).
        LogCorruption = "log damaged",
        /// A synced record turns out to be corrupt while the process is running (R30).
        RuntimeCorruption = "damage found at work",
        /// The active controller crashes, and another nameserver takes over.
        NameserverFailover = "nameserver failover",
        /// The active controller is paused, and receives all queued messages in a burst afterwards (R17).
        NameserverPause = "nameserver paused",
        /// The clock of the active controller changes its rate.
        NameserverDrift = "nameserver clock drift",
        /// A duplicate of an old decision arrives (H34).
        OldView = "old view",
        /// A planned switch moves the leadership of a partition away from the tablet (R12).
        PlannedSwitch = "planned switch",
        /// `auto_failover` is temporarily disabled.
        Toggle = "auto_failover off",
        /// The operator runs `addreplica`.
        AddReplica = "addreplica",
        /// The operator runs `delreplica`.
        DelReplica = "delreplica",
        /// The operator runs `migrate`.
        Migrate = "migrate",
        /// The operator runs `changeleader`.
        ChangeLeader = "changeleader",
        /// The operator runs `offlineendpoint`.
        OfflineEndpoint = "offlineendpoint",
        /// The operator runs `recoverendpoint`.
        RecoverEndpoint = "recoverendpoint",
        /// The operator runs `recovertable`.
        RecoverTable = "recovertable",
        /// The operator runs `updatetablealive`.
        SetAlive = "updatetablealive",
        /// The operator runs `settablepartition`.
        SetPartition = "settablepartition",
        /// The operator runs `cancelop`.
        CancelOp = "cancelop",
        /// The operator runs `scalein`, or `scaleout` after an earlier `scalein`.
        ScaleIn = "scalein",
        /// The operator runs `pre-upgrade`, or `post-upgrade` after an earlier `pre-upgrade`.
        Upgrade = "pre-upgrade",
        /// The operator runs `recoverdata`.
        RecoverData = "recoverdata",
        /// The operator runs `stela ops elect --unclean` (R16).
        ElectUnclean = "elect --unclean",
        /// A temporary table is created.
        NewTable = "table created",
        /// A temporary table is dropped.
        DropTable = "table dropped",
        /// The options of a table change.
        Options = "options changed",
        /// The operator changes the replica count of a table (R22d).
        ReplicaCount = "replica count changed",
        /// The metadata temporarily lacks the tablet's zone, which changes nothing else in the views of its partitions.
        ZoneUnset = "zone unset",
        /// The tablet's in-sync set proposal is delayed for a long time, or lost (R7).
        HoldProposal = "proposal left open",
        /// The reply to the tablet's proposal is lost.
        LoseReply = "reply lost",
        /// The tablet's proposal arrives twice.
        Repeat = "proposal repeated",
        /// A duplicate of the tablet's registration arrives late (R14).
        LateRegistration = "late registration",
        /// A client's request to the tablet is lost.
        LoseRequest = "request lost",
        /// A duplicate of a client's request arrives late.
        RepeatRequest = "request repeated",
    }
}

impl Fault {
    /// Returns whether the fault hits messages instead of tablets.
    pub fn is_message_fault(self) -> bool {
        self.is_proposal_fault()
            || matches!(self, Self::LateRegistration | Self::LoseRequest | Self::RepeatRequest)
    }

    fn is_proposal_fault(self) -> bool {
        matches!(self, Self::HoldProposal | Self::LoseReply | Self::Repeat)
    }

    /// Returns whether the fault affects the entire cluster rather than one tablet.
    pub fn is_cluster_wide(self) -> bool {
        matches!(
            self,
            Self::Blackout
                | Self::RestoreAll
                | Self::CancelOp
                | Self::RecoverData
                | Self::NameserverFailover
                | Self::NameserverPause
                | Self::NameserverDrift
                | Self::Toggle
                | Self::NewTable
                | Self::DropTable
                | Self::Options
                | Self::ReplicaCount
        )
    }

    /// Returns whether the fault can hit a tablet in this role. Followers make no proposals, only a serving leader can
    /// hand over its leadership, and a registering tablet does not lead yet.
    pub fn applies_to(self, role: Role) -> bool {
        match self {
            Self::PlannedSwitch => role == Role::Leader,
            Self::LateRegistration => role == Role::Follower,
            fault if fault.is_proposal_fault() => role != Role::Follower,
            _ => true,
        }
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.name())
    }
}

/// The role of a tablet in a partition when a fault hits it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Role {
    /// The tablet is the leader and is serving in the current epoch.
    Leader,
    /// Another tablet, or an earlier incarnation of this one, is the leader.
    Follower,
    /// The tablet has been elected but is not serving yet.
    Candidate,
}

impl Role {
    /// All roles.
    pub const ALL: [Self; 3] = [Self::Leader, Self::Follower, Self::Candidate];
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Leader => "leader",
            Self::Follower => "follower",
            Self::Candidate => "candidate",
        })
    }
}

/// The end of a temporary fault.
#[derive(Clone, Debug)]
pub enum FaultEnd {
    /// The given network routes are unblocked.
    BlockedRoutes(Vec<(usize, usize)>),
    /// The node's disk syncs at normal speed again.
    SlowDisk(usize),
    /// The node's disk has free space again.
    FullDisk(usize),
    /// The node's messages have normal latency again.
    ExtraLatency(usize),
    /// `auto_failover` is enabled again.
    FailoverDisabled,
    /// The metadata has the node's zone again.
    ZoneUnset(usize),
}
