//! The inputs and outputs of a [`Replica`](crate::core::Replica).

use std::time::Duration;

use stela_types::clock::{Millis, ms};
use stela_types::ids::{Epoch, Incarnation, Offset, PartitionKey, TabletId, Version};
use stela_types::schema::Options;
use stela_types::wire::{Member, View};

use crate::epochs::Epochs;

/// The id of a connection, assigned by the driver of the core and never used twice in a process.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Conn(pub u64);

/// The number of a write to this replica's log, from 1. The driver reports the highest one that is synced.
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

/// Time limits. The relations between them matter more than the values.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Timing {
    /// How long a read permit is valid, from when it was requested (R11).
    pub read_lease: Duration,
    /// How long the grantor considers it valid: `read_lease * 1.1`.
    pub read_lease_grantor: Duration,
    /// A follower that has been behind for longer is removed from the in-sync set.
    pub replica_lag: Duration,
    /// A proposal without an answer is repeated unchanged after this time.
    pub propose_again: Duration,
    /// A follower that keeps writes waiting for longer than this on average is slow; 0: none is.
    pub slow_follower: Duration,
    /// One that has been slow for this long may leave the in-sync set.
    pub slow_for: Duration,
}

impl Timing {
    /// The values of a server without flags.
    pub const REAL: Self = Self {
        read_lease: ms(300),
        read_lease_grantor: ms(330),
        replica_lag: ms(1000),
        propose_again: ms(500),
        slow_follower: ms(50),
        slow_for: ms(5000),
    };
}

impl Default for Timing {
    fn default() -> Self {
        Self::REAL
    }
}

/// What stays the same for the lifetime of a replica.
#[derive(Clone, Debug)]
pub struct Identity {
    /// The partition.
    pub key: PartitionKey,
    /// This tablet.
    pub tablet: TabletId,
    /// This run of its process.
    pub incarnation: Incarnation,
    /// The options of the table.
    pub options: Options,
    /// The time limits.
    pub timing: Timing,
}

/// What a replica's log holds when its core is created. When a process starts, all of it is synced: recovery has
/// ensured that (R24).
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Stored {
    /// The highest epoch that it acted in.
    pub epoch: Epoch,
    /// Epochs of its entries.
    pub epochs: Epochs,
    /// The last entry.
    pub last: Offset,
    /// A lower bound of the commit offset, from the entries' `commit_lag`.
    pub commit: Offset,
    /// Entries up to this one are in the snapshot only; later ones are in the log, too. 0: the log has all.
    pub floor: Offset,
    /// Entries up to this one are in the snapshot and cannot be cut. Never below `floor`, never above `commit`.
    pub snapshot: Offset,
    /// The copy is damaged (R30): it must not lead or count, and is rebuilt from the leader's.
    pub damaged: bool,
    /// The last epoch whose leader lacked entries that are committed here. Up to that epoch this copy must not lead or
    /// count, and must not be replaced either.
    pub contradicted: Option<Epoch>,
    /// For a core that is rebuilt while its process runs: the last write of the previous core that the log took. New
    /// numbers continue after it, and nothing above counts as synced until it is reported as synced. 0 when a process
    /// starts.
    pub written: Write,
}

/// An input of a replica.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Input {
    /// A decision of the meta group, received with a heartbeat.
    View(View),
    /// The options of the table have changed.
    Options(Options),
    /// The tablet's lease from the nameserver is valid until then (R17).
    MetaLease(Millis),
    /// A stream to a follower is open in both directions. This tablet opened it as leader.
    Connected {
        /// The connection.
        conn: Conn,
        /// The follower's tablet.
        peer: TabletId,
        /// The follower's run.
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
        /// The leader's run.
        incarnation: Incarnation,
        /// The message.
        message: ToFollower,
    },
    /// A message of a follower.
    FromFollower {
        /// The connection.
        conn: Conn,
        /// The message.
        message: ToLeader,
    },
    /// All writes up to this one are on disk.
    Synced(Write),
    /// A snapshot of this copy, up to that entry, is on disk.
    Snapshot(Offset),
    /// From now on, entries up to this one are in the snapshot only. The snapshot was reported before.
    Floor(Offset),
    /// The answer to the pending proposal. Without an answer there is no input.
    Verdict {
        /// The version that the proposal expected.
        expected: Version,
        /// The set that it proposed, which distinguishes it from an earlier proposal at the same version.
        in_sync: Vec<Member>,
        /// `true`: applied (the new view follows). `false`: it has not taken effect and never will.
        applied: bool,
    },
    /// Stop admitting writes, let the pending ones commit, then surrender leadership (R12).
    Drain {
        /// The epoch to surrender.
        epoch: Epoch,
        /// The deadline.
        deadline: Millis,
    },
    /// Time has passed. Needed at least every 50 ms while the replica is not idle.
    Tick,
}

/// A message from the leader of a partition to a follower.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ToFollower {
    /// "I lead in this epoch."
    Lead {
        /// The epoch.
        epoch: Epoch,
    },
    /// "Our logs are equal up to this entry: cut what is behind."
    CommonPoint {
        /// The epoch.
        epoch: Epoch,
        /// The nonce of the Hello that it answers.
        nonce: u64,
        /// The common point.
        offset: Offset,
        /// The epoch is marked unclean: entries that are known to be committed may be cut.
        unclean: bool,
    },
    /// "You need a snapshot: my log does not go back to where our logs differ, or your copy is damaged." The follower
    /// gives up its copy then. So this is sent only to one that is in no in-sync set that may have been decided.
    NeedSnapshot {
        /// The epoch.
        epoch: Epoch,
        /// The nonce of the Hello that it answers.
        nonce: u64,
        /// The last entry up to which the logs are equal.
        common: Offset,
        /// The entry that the snapshot must reach.
        offset: Offset,
        /// As in `CommonPoint`.
        unclean: bool,
    },
    /// Records have arrived; the driver keeps their bytes.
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
    /// "I have synced your epoch; this is my log."
    Hello {
        /// The epoch.
        epoch: Epoch,
        /// Identifies this joining (R4).
        nonce: u64,
        /// Epochs of the entries.
        history: Epochs,
        /// The last entry.
        last: Offset,
        /// The copy is damaged, or its snapshot would have to be cut: it asks for a snapshot.
        rebuild: bool,
    },
    /// "My log equals yours up to this entry" (R3), and it is stored as the table's `sync` asks.
    Ack {
        /// The epoch.
        epoch: Epoch,
        /// The nonce of the joining.
        nonce: u64,
        /// The last stored entry.
        offset: Offset,
    },
    /// "I do not follow you in this partition any more, since I know of this higher epoch."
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
        /// The first offset that can be assigned in it: log end + 1.
        first: Offset,
        /// Whether this replica leads in it.
        leads: bool,
    },
    /// Save the entries behind `to` to `lost+found` (synced), then write a `Truncate` record (R4).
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
        /// The index behind the last.
        to: usize,
    },
    /// Send to a follower.
    SendFollower(Conn, ToFollower),
    /// Send to the leader.
    SendLeader(Conn, ToLeader),
    /// Ship entries from `from` on over that connection, until `StopShip` or the end of the connection.
    Ship {
        /// The connection.
        conn: Conn,
        /// The first entry.
        from: Offset,
        /// Offset and epoch of the entry before.
        prev: (Offset, Epoch),
    },
    /// Stop shipping over that connection.
    StopShip(Conn),
    /// Fetch a snapshot from the leader. Install it if [`awaits_snapshot`](crate::core::Replica::awaits_snapshot) is
    /// still true then, and rebuild the core. Repeated until that is done.
    FetchSnapshot {
        /// The leader.
        peer: TabletId,
        /// The leader's run.
        incarnation: Incarnation,
        /// The last entry up to which the logs are equal: later ones must be saved before they are removed (R4).
        common: Offset,
        /// The entry that the snapshot must reach.
        offset: Offset,
    },
    /// Propose this set to the meta group (R7).
    Propose {
        /// The epoch.
        epoch: Epoch,
        /// The version that it changes.
        expected: Version,
        /// The new set.
        in_sync: Vec<Member>,
    },
    /// Entries up to this one are committed: add them to the index. It never decreases.
    Committed(Offset),
    /// Acknowledge writes up to this one to their callers (leader only; follows `Committed`).
    Acknowledged(Offset),
    /// The leader serves in this epoch from now on; `start` is its log end at activation (R10).
    Serving {
        /// The epoch.
        epoch: Epoch,
        /// Its log end at activation.
        start: Offset,
    },
    /// It does not lead any more: the outcome of waiting writes is unknown, and waiting reads must go to the new
    /// leader.
    SteppedDown,
    /// Answer waiting writes with an unknown outcome: there is no lease, and the commit offset does not move (R9).
    FailWaiting,
    /// The drain is complete: it neither reads nor acknowledges in this epoch any more (R12).
    Surrendered(Epoch),
    /// The leader of this epoch lacks what is committed here. The copy is set aside: it neither reads nor leads, and is
    /// kept as it is.
    Quarantined(String),
    /// A later epoch is known, so a copy that was set aside takes part again.
    TakesPart,
}

/// Why a write is not admitted, or a read not served.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Refusal {
    /// It does not lead.
    NotLeader,
    /// It leads, but does not serve yet, or is being drained.
    NotServing,
    /// It can neither commit nor renew its lease (R9).
    LeaseExpired,
    /// There are too few replicas in sync (R36).
    NotEnoughInSync,
    /// The copy is quarantined (R30).
    Quarantined,
}
