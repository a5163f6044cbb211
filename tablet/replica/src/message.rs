//! The inputs and outputs of a [`Replica`](crate::core::Replica).

use std::time::Duration;

use stela_types::clock::{Millis, ms};
use stela_types::eligibility::EligibilityChange;
use stela_types::ids::{Epoch, Incarnation, Offset, PartitionKey, TabletId, Version};
use stela_types::schema::Options;
use stela_types::wire::{Member, View};

use crate::epochs::Epochs;

/// The round trips until a follower's first acknowledgement: one each for TCP, TLS, the link upgrade and opening the
/// stream, and up to two each for peer authentication and the partition's handshake.
pub const JOIN_ROUND_TRIPS: u32 = 8;

/// A connection ID. The driver assigns it and never reuses it within a process.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Conn(pub u64);

/// The sequence number of a write to this replica's log, starting at 1. The driver reports the highest synced one.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Debug)]
pub struct Write(pub u64);

/// The leader's view of one follower.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct FollowerStatus {
    /// The tablet that hosts the follower.
    pub tablet: TabletId,
    /// The last entry that the follower has acknowledged.
    pub acked: Offset,
    /// Whether the commit offset waits for the follower.
    pub in_sync: bool,
}

/// How well a follower keeps up, from best to worst.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Standing {
    /// The follower keeps up.
    Prompt,
    /// The follower keeps up at the moment, but has often failed to.
    Slow,
    /// Requests are waiting for the follower.
    Late,
    /// The follower is disconnected or untrusted, or has lagged for `--replica-lag-ms`. This is decided for each
    /// partition.
    Failed,
}

/// The timeouts of the protocol. Their ratios matter more than their values.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Timing {
    /// How long a read permit is valid, from when it was requested (R11).
    pub read_lease: Duration,
    /// How long the grantor treats a permit as valid: `read_lease * 1.1`, to allow for clock drift.
    pub read_lease_grantor: Duration,
    /// A follower that has been behind for longer is removed from the in-sync set.
    pub replica_lag: Duration,
    /// The interval at which an unanswered proposal is resent.
    pub propose_again: Duration,
    /// The average lag above which a server becomes slow. Twice this lag makes it late. 0 disables both checks (R7b).
    pub slow_follower: Duration,
    /// How long a server's average lag must exceed `slow_follower` before the server is slow.
    pub slow_for: Duration,
}

impl Timing {
    /// The defaults that a server uses unless flags override them.
    pub const REAL: Self = Self {
        read_lease: ms(300),
        read_lease_grantor: ms(330),
        replica_lag: ms(1000),
        propose_again: ms(500),
        slow_follower: ms(50),
        slow_for: ms(5000),
    };

    /// Returns the interval at which a leader requests permits.
    #[must_use]
    pub fn permit_interval(&self) -> Duration {
        self.read_lease / 3
    }
}

impl Default for Timing {
    fn default() -> Self {
        Self::REAL
    }
}

/// The identity and configuration of a replica.
#[derive(Clone, Debug)]
pub struct Identity {
    /// The partition.
    pub key: PartitionKey,
    /// This tablet.
    pub tablet: TabletId,
    /// The incarnation of this tablet's process.
    pub incarnation: Incarnation,
    /// The options of the table.
    pub options: Options,
    /// The protocol timeouts.
    pub timing: Timing,
    /// How long tablets may take to create their replicas of the table, when it is new.
    pub creation_time: Duration,
}

/// The state of a replica's log when its core is created. At process start, recovery has synced all of it (R24).
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Stored {
    /// The highest epoch that the replica has entered.
    pub epoch: Epoch,
    /// The epoch history of the log.
    pub epochs: Epochs,
    /// The offset of the last entry.
    pub last: Offset,
    /// A lower bound of the commit offset, from the entries' `commit_lag`.
    pub commit: Offset,
    /// The entries up to this offset exist only in the snapshot. 0 means that the log is complete.
    pub floor: Offset,
    /// The entries up to this offset are in the snapshot and cannot be truncated. It lies between `floor` and `commit`.
    pub snapshot: Offset,
    /// Whether the replica is corrupt (R30). It must then neither lead nor acknowledge, and is rebuilt from the leader.
    pub corrupt: bool,
    /// The last epoch whose leader lacked entries that are committed here. Through that epoch, the replica must not
    /// lead, acknowledge or be replaced.
    pub diverged_in: Option<Epoch>,
    /// The previous core's last successful write if the core is rebuilt at run time, or 0 at process start. Write
    /// numbers continue from it, and unless it is 0, no entry counts as synced until a sync is reported.
    pub written: Write,
}

/// An input of a replica.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Input {
    /// A decision of the meta group, received with a heartbeat.
    View(View),
    /// The options of the table have changed.
    Options(Options),
    /// The tablet's lease from the nameserver is valid until this time (R17).
    MetaLease(Millis),
    /// A stream to a follower is open in both directions. This tablet opened it as leader.
    Connected {
        /// The connection.
        conn: Conn,
        /// The follower's tablet.
        peer: TabletId,
        /// The follower's incarnation.
        incarnation: Incarnation,
    },
    /// A connection, which either side may have opened, is closed.
    Disconnected(Conn),
    /// A message of a leader, on a stream that the leader opened.
    FromLeader {
        /// The connection.
        conn: Conn,
        /// The leader's tablet.
        peer: TabletId,
        /// The leader's incarnation.
        incarnation: Incarnation,
        /// The message.
        message: ToFollower,
    },
    /// A message from a follower.
    FromFollower {
        /// The connection.
        conn: Conn,
        /// The message.
        message: ToLeader,
    },
    /// All writes up to this one are on disk.
    Synced(Write),
    /// A snapshot of this replica up to this offset is on disk.
    Snapshot(Offset),
    /// The log entries up to this offset have been deleted and exist only in the snapshot, which was reported earlier.
    Floor(Offset),
    /// The meta group's reply to the pending proposal. A timeout produces no input.
    Verdict {
        /// The version that the proposal expected.
        expected: Version,
        /// The proposed set, which distinguishes the proposal from an earlier one for the same version.
        in_sync: Vec<Member>,
        /// Whether the proposal was applied, in which case a new view follows. Otherwise it will never take effect.
        applied: bool,
    },
    /// The tablet has connected to another leading nameserver, which does not know the pending proposal.
    NameserverChanged,
    /// Stop accepting writes, let the pending ones commit, then surrender leadership (R12).
    Drain {
        /// The epoch to surrender.
        epoch: Epoch,
        /// The time after which the drain is cancelled.
        deadline: Millis,
    },
    /// Time has passed. Needed at least every 50 ms while the replica is not idle.
    Tick,
}

/// A message from the leader of a partition to a follower.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ToFollower {
    /// Announces the sender as the leader, and prompts the follower to send `Hello`.
    Lead {
        /// The epoch.
        epoch: Epoch,
    },
    /// Replies to `Hello` with the last offset that both logs share. The follower truncates its log after it.
    CommonPoint {
        /// The epoch.
        epoch: Epoch,
        /// The nonce of the Hello that it answers.
        nonce: u64,
        /// The last offset that both logs share.
        offset: Offset,
        /// Whether there was an unclean election, which allows truncating committed entries.
        unclean: bool,
    },
    /// Replies to `Hello` that the follower needs a snapshot, because the leader's log no longer reaches back to the
    /// common point or the follower requested a rebuild. The follower then discards its data, so this is only sent to a
    /// replica that cannot be in the in-sync set.
    NeedSnapshot {
        /// The epoch.
        epoch: Epoch,
        /// The nonce of the Hello that it answers.
        nonce: u64,
        /// The last offset that both logs share.
        common: Offset,
        /// The minimum offset that the snapshot must include.
        offset: Offset,
        /// As in `CommonPoint`.
        unclean: bool,
    },
    /// Log records to append. The driver holds their bytes.
    Records {
        /// The epoch of the leader.
        epoch: Epoch,
        /// Offset and epoch of the entry before the first record (R5).
        prev: (Offset, Epoch),
        /// Offset and epoch of each record, in order.
        entries: Vec<(Offset, Epoch)>,
        /// The leader's commit offset.
        commit: Offset,
    },
    /// The commit offset has changed.
    Commit {
        /// The epoch.
        epoch: Epoch,
        /// The commit offset.
        commit: Offset,
    },
}

/// A message from a follower to the leader of a partition.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ToLeader {
    /// Describes the follower's log, once it has synced the leader's epoch.
    Hello {
        /// The epoch.
        epoch: Epoch,
        /// Identifies this join handshake (R4).
        nonce: u64,
        /// The epoch history of the log.
        history: Epochs,
        /// The offset of the last entry.
        last: Offset,
        /// Requests a snapshot, because the replica is corrupt or diverges inside its own snapshot.
        rebuild: bool,
    },
    /// Confirms that the follower's log matches the leader's up to `offset` (R3), and is as durable as the table's
    /// `sync` option requires.
    Ack {
        /// The epoch.
        epoch: Epoch,
        /// The nonce of the join handshake.
        nonce: u64,
        /// The offset of the last durable entry.
        offset: Offset,
    },
    /// Reports that the replica no longer follows this leader, because it knows of a higher epoch.
    Left {
        /// The higher epoch.
        epoch: Epoch,
    },
}

/// An output of a replica. Outputs must be carried out in order.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Output {
    /// Write an `EpochStart` record (R2, R10): epoch, its first offset, and the epochs of the entries.
    StoreEpoch {
        /// The number of the write.
        write: Write,
        /// The epoch.
        epoch: Epoch,
        /// The first offset of the epoch, one past the end of the log.
        first: Offset,
        /// Whether this replica is the leader of the epoch.
        leads: bool,
    },
    /// Save the entries after `to` to `lost+found` and sync them, then write a `Truncate` record (R4).
    Truncate {
        /// The number of the write.
        write: Write,
        /// The last entry that remains.
        to: Offset,
    },
    /// Append these records of the received message: the indexes `from..to` of its entries.
    Append {
        /// The number of the write.
        write: Write,
        /// The first index.
        from: usize,
        /// The exclusive end index.
        to: usize,
    },
    /// Send to a follower.
    SendFollower(Conn, ToFollower),
    /// Send to the leader.
    SendLeader(Conn, ToLeader),
    /// Ship entries over `conn`, starting at `from`, until `StopShip` or until the connection closes.
    Ship {
        /// The connection.
        conn: Conn,
        /// The first entry.
        from: Offset,
        /// The offset and epoch of the preceding entry.
        prev: (Offset, Epoch),
    },
    /// Stop shipping over that connection.
    StopShip(Conn),
    /// Fetch a snapshot from the leader. If [`awaits_snapshot`](crate::core::Replica::awaits_snapshot) is still true
    /// when it arrives, install it and rebuild the core. This output is repeated until then.
    FetchSnapshot {
        /// The leader.
        peer: TabletId,
        /// The leader's incarnation.
        incarnation: Incarnation,
        /// The last offset that both logs share. Later entries must be saved before they are removed (R4).
        common: Offset,
        /// The minimum offset that the snapshot must include.
        offset: Offset,
    },
    /// Propose this set to the meta group (R7).
    Propose {
        /// The epoch.
        epoch: Epoch,
        /// The partition version that the proposal replaces.
        expected: Version,
        /// The new set.
        in_sync: Vec<Member>,
        /// The change to the eligible replicas (R47, R48).
        eligibility: EligibilityChange,
    },
    /// A member with this standing has left the in-sync set, as this leader had proposed.
    Removed(Standing),
    /// Apply the entries up to this offset, which are now committed.
    Committed(Offset),
    /// Acknowledge writes up to this one to their callers (leader only; follows `Committed`).
    Acknowledged(Offset),
    /// The leader has passed its barrier and starts serving (R10).
    Serving {
        /// The epoch.
        epoch: Epoch,
        /// The end of the leader's log at its election.
        start: Offset,
    },
    /// The replica is no longer the leader. Waiting writes have an unknown outcome, and waiting reads must go to the
    /// new leader.
    SteppedDown,
    /// Fail the waiting writes with an unknown outcome, because there is no lease and commits have stalled (R9).
    FailWaiting,
    /// The drain is complete. The leader no longer reads or acknowledges in this epoch (R12).
    Surrendered(Epoch),
    /// The replica has diverged, because this epoch's leader lacks entries that are committed here. It keeps its data,
    /// but neither serves reads nor leads.
    Quarantined(String),
    /// A later epoch is known, so a diverged replica takes part in replication again.
    TakesPart,
}

/// The reason why a write is not accepted or a read is not served.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Refusal {
    /// The replica is not the leader.
    NotLeader,
    /// The leader has not passed its barrier yet, or is draining.
    NotServing,
    /// The leader lacks the lease or the read permits that the request needs (R9, R11).
    LeaseExpired,
    /// The in-sync set has too few replicas or spans too few zones (R36).
    NotEnoughInSync,
    /// The replica is corrupt (R30) or diverged.
    Quarantined,
}
