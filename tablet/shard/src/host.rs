//! The environment that runs a shard: the tablet, with its log, store and network, or the simulation.
//!
//! A host value represents one critical section. It gives access to the shard and to the [`PendingWork`] accumulated so
//! far, which [`finish`](super::step::finish) executes at the end of the critical section.

use stela_replica::message::{Conn, Output, Timing, Write};
use stela_replica::mutations::Mutations;
use stela_storage::log::{AppendError, Appended, Position};
use stela_types::clock::Millis;
use stela_types::ids::{Offset, PartitionKey};

use super::record::{PendingWork, Record};
use super::replica::{ApplyError, Replica};
use super::shard::{Incoming, Shard};

/// The reason why the tail of a log cannot be truncated.
#[derive(Debug)]
pub enum TruncateError {
    /// The failure is transient, and the truncation may be retried.
    Transient,
    /// The replica is corrupt and must be rebuilt.
    Corrupt(String),
}

/// The reason why a write is not acknowledged. Its outcome is unknown, except for `NotWritten`.
#[derive(Clone, Copy, Debug)]
pub enum WriteFailure<'a> {
    /// The log rejected the write.
    NotWritten(&'a AppendError),
    /// The replica is no longer the leader, or is suspended.
    NotLeading,
    /// The leader has no lease, and does not know whether it still leads.
    NoLease,
}

/// The environment of one critical section of a shard.
pub trait Host {
    /// The host's replica type.
    type Replica: Replica;
    /// The deliberate bugs of the simulation, or none.
    type Mutations: Mutations;

    /// Returns the shard's state.
    fn shard(&mut self) -> &mut Shard<Self::Replica>;

    /// Returns the work accumulated in this critical section.
    fn work(&mut self) -> &mut PendingWork<Self::Replica>;

    /// Returns the current time by the tablet's clock.
    fn now(&self) -> Millis;

    /// Returns the protocol timeouts.
    fn timing(&self) -> Timing;

    /// Returns the expiry time of the lease from the nameserver (R17).
    fn lease_until(&self) -> Millis;

    /// Appends a non-empty prefix of `records` to the log, and returns their positions.
    ///
    /// # Errors
    /// Fails if no record was appended.
    fn append(
        &mut self,
        records: &[(PartitionKey, Record<Self::Replica>)],
    ) -> Result<Appended, AppendError>;

    /// Saves the entries after `to`, which are about to be truncated (R4).
    ///
    /// # Errors
    /// Fails if they cannot be saved, in which case they must not be truncated.
    fn save_tail(&mut self, key: PartitionKey, to: Offset) -> Result<(), TruncateError>;

    /// Called when the record at `position` has truncated the entries after `to`.
    fn truncated(&mut self, key: PartitionKey, to: Offset, position: Position);

    /// Called when the record that ends at `end` has invalidated all records of a deleted replica.
    fn purged(&mut self, key: PartitionKey, end: Position);

    /// Applies committed entries. It may stop early if that takes too long; see
    /// [`ReplicaState::apply`](super::replica::ReplicaState::apply).
    ///
    /// # Errors
    /// Fails if an entry cannot be applied.
    fn apply(&mut self, key: PartitionKey) -> Result<(), ApplyError>;

    /// Acknowledges writes.
    fn acknowledge(&mut self, key: PartitionKey, writes: Vec<(Offset, Waiter<Self>)>);

    /// Fails the callers of writes that this replica will not acknowledge. `waiters` may be empty.
    fn fail_waiters(
        &mut self,
        key: PartitionKey,
        waiters: Vec<Waiter<Self>>,
        reason: WriteFailure<'_>,
    );

    /// Called before a core's output is executed, for the host's own side effects.
    fn on_output(&mut self, key: PartitionKey, output: &Output);

    /// Called when the reported state of a replica has changed.
    fn changed(&mut self, key: PartitionKey);

    /// Called when a replica is found to be corrupt.
    fn on_corruption(&mut self, key: PartitionKey, reason: &str);

    /// Rebuilds a replica's core from its log. If `written` is not 0, it is the last write that may still be unsynced.
    /// Returns `false` if the replica must stay suspended.
    fn restart(&mut self, key: PartitionKey, written: Write) -> bool;

    /// Closes a stream from a leader.
    fn close(&mut self, conn: Conn, stream: Incoming<<Self::Replica as Replica>::ToLeader>);
}

/// The host's type for a caller that waits for a write.
pub type Waiter<H> = <<H as Host>::Replica as Replica>::Waiter;
/// The host's type for an entry received from a leader.
pub type Received<H> = <<H as Host>::Replica as Replica>::Received;
