//! What runs a shard: the tablet, with its log, its rows and its network, or the simulation.
//!
//! A host is one critical section. It has the shard, and the [`Work`] that the section has gathered, which
//! [`finish`](super::step::finish) carries out at its end.

use stela_replica::message::{Conn, Output, Timing, Write};
use stela_storage::log::{AppendError, Appended, Position};
use stela_types::clock::Millis;
use stela_types::ids::{Offset, PartitionKey};

use super::batch::{Record, Work};
use super::replica::{Replica, Unapplied};
use super::shard::{Incoming, Shard};

/// Why a tail of a log is not cut.
#[derive(Debug)]
pub enum Uncut {
    /// It may be tried again.
    NotNow,
    /// This copy must be rebuilt.
    Never(String),
}

/// Why those who wait for a write get no answer to it. It may have been applied, unless it was not written.
#[derive(Clone, Copy, Debug)]
pub enum Unanswered<'a> {
    /// The log did not take it.
    NotWritten(&'a AppendError),
    /// The replica does not lead any more, or is suspended.
    NotLeading,
    /// The leader has no lease, and does not know whether it still leads.
    NoLease,
}

/// One critical section.
pub trait Host {
    /// A replica.
    type Replica: Replica;

    /// The shard.
    fn shard(&mut self) -> &mut Shard<Self::Replica>;

    /// What this section has gathered.
    fn work(&mut self) -> &mut Work<Self::Replica>;

    /// The time by the tablet's clock.
    fn now(&self) -> Millis;

    /// The time limits.
    fn timing(&self) -> Timing;

    /// When the lease from the nameserver ends (R17).
    fn lease_until(&self) -> Millis;

    /// Appends some of the records to the log: the first ones, and at least one. Each of them gets a position.
    ///
    /// # Errors
    /// None of them is in the log.
    fn append(
        &mut self,
        records: &[(PartitionKey, Record<Self::Replica>)],
    ) -> Result<Appended, AppendError>;

    /// Saves the entries behind `to`, which are about to become void (R4).
    ///
    /// # Errors
    /// They must stay.
    fn save_tail(&mut self, key: PartitionKey, to: Offset) -> Result<(), Uncut>;

    /// Entries behind `to` are void, by the record at `at`.
    fn truncated(&mut self, key: PartitionKey, to: Offset, at: Position);

    /// The records of a deleted copy are void, by a record that ends there.
    fn purged(&mut self, key: PartitionKey, end: Position);

    /// Makes what is committed readable, or the beginning of it if it takes long; see
    /// [`Standing::apply`](super::replica::Standing::apply).
    ///
    /// # Errors
    /// An entry cannot be applied.
    fn apply(&mut self, key: PartitionKey) -> Result<(), Unapplied>;

    /// Acknowledges writes.
    fn acknowledge(&mut self, key: PartitionKey, done: Vec<(Offset, Vec<Waiter<Self>>)>);

    /// Answers those who wait for writes that are not acknowledged here. There may be none.
    fn refuse(&mut self, key: PartitionKey, waiters: Vec<Waiter<Self>>, why: Unanswered<'_>);

    /// An output of a core is about to be carried out: does what concerns only the host.
    fn performs(&mut self, key: PartitionKey, output: &Output);

    /// Something in the report of a replica has changed.
    fn changed(&mut self, key: PartitionKey);

    /// A replica suspects its copy.
    fn damaged(&mut self, key: PartitionKey, why: &str);

    /// Rebuilds the core of a replica from its log, in which everything is synced except what writes up to `written`
    /// brought. Returns `false` if it must not take part any more.
    fn restart(&mut self, key: PartitionKey, written: Write) -> bool;

    /// Closes a stream from a leader.
    fn close(&mut self, conn: Conn, stream: Incoming<<Self::Replica as Replica>::ToLeader>);
}

/// Someone who waits for a write.
pub type Waiter<H> = <<H as Host>::Replica as Replica>::Waiter;
/// An entry that a leader has sent.
pub type Received<H> = <<H as Host>::Replica as Replica>::Received;
