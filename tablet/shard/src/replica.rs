//! A replica on a tablet: its decisions, how far its entries can be read, and who waits for them.

use std::collections::BTreeSet;
use std::ops::DerefMut;

use stela_replica::message::{Conn, ToLeader};
use stela_types::ids::{Epoch, Offset};
use stela_types::position::Position;
use stela_types::schema::Options;

use super::core::Core;
use super::dedup::Dedup;
use super::health::Health;
use super::outbox::{FollowerBox, LeaderBox};
use super::waiting::{Waiter, Waiting};

/// How many committed entries may wait to be applied. Beyond that nothing else is done meanwhile.
const MOST_BEHIND: u64 = 1 << 20;

/// A position in a partition's history, as readers see it.
///
/// An unclean election can reuse offsets, so positions are ordered by the number of unclean elections first. The derived
/// ordering depends on the order of the fields.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct ReadPosition {
    /// The number of unclean elections before this position.
    pub unclean_elections: u64,
    /// The offset of the last visible entry.
    pub offset: Offset,
}

/// Identifies a write across retries, so that it is applied at most once.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RequestId {
    /// The client's session, or 0 if the write is not deduplicated.
    pub session: u64,
    /// The sequence number of the write within the session.
    pub seq: u64,
}

/// An entry that a leader has sent.
pub trait Received: Clone {
    /// Its offset.
    fn offset(&self) -> Offset;
    /// Its epoch.
    fn epoch(&self) -> Epoch;
    /// Its request id.
    fn request(&self) -> RequestId;
}

/// Messages that wait until a stream takes them.
pub trait Queue<B> {
    /// Adds to the next message.
    fn fill(&mut self, add: impl FnOnce(&mut B));
}

/// What a host knows of a replica besides its [`Standing`].
pub trait Replica: DerefMut<Target = Standing<Self::Core, Self::Waiter>> {
    /// Its decisions.
    type Core: Core;
    /// Someone who waits for a write.
    type Waiter: Waiter;
    /// An entry that a leader has sent.
    type Received: Received;
    /// The content of a new entry.
    type Body;
    /// Messages to a follower.
    type ToFollower: Queue<FollowerBox>;
    /// Messages to a leader.
    type ToLeader: Queue<LeaderBox>;

    /// The last entry in the log.
    fn last(&self) -> Offset;

    /// The options of its table.
    fn options(&self) -> Options;

    /// The decision that created its table.
    fn created_index(&self) -> u64;

    /// An entry is in the log.
    fn appended(&mut self, offset: Offset, epoch: Epoch, at: Position);

    /// The log says that it acts in that epoch.
    fn acts_in(&mut self, epoch: Epoch);

    /// Whether its store is being filled: nothing is applied meanwhile.
    fn is_loading(&self) -> bool {
        false
    }

    /// Whether there are committed entries that can be applied and are not.
    fn is_behind(&self) -> bool {
        self.applied < self.committed
            && self.waits != self.applied.next()
            && self.health.is_whole()
            && !self.is_loading()
    }
}

/// The result of applying an entry.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Applied {
    /// It was applied.
    Done,
    /// It has a condition that was not met: its rows were there already, or another row is the newest.
    Existed,
    /// It names an index that this replica does not know yet: nothing was done.
    NotYet,
    /// A part of it was applied: it must be applied again, before any other.
    Partly,
}

/// Why a committed entry cannot be applied.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Unapplied {
    /// This copy is damaged. Another replica may have the entry, and what it depends on, whole.
    #[error("{0}")]
    Here(String),
    /// Every replica refuses the entry: no other copy helps.
    #[error("every replica refuses it: {0}")]
    Everywhere(String),
}

/// What the rules of a shard need to know of a replica.
///
/// **Invariants**
/// * Everything up to `applied` is in the store and nothing beyond (R28).
/// * A core whose write failed is invalid: the replica is suspended until the core is rebuilt from the log.
pub struct Standing<C, W> {
    /// The decisions.
    pub core: C,
    /// The last entry that can be read.
    pub applied: Offset,
    /// Request ids (R32).
    pub dedup: Dedup,
    /// Whether it takes part.
    pub health: Health,
    /// Those who wait for a write.
    pub waiting: Waiting<W>,
    /// Something has happened to it since its core was at rest: it gets every tick.
    pub awake: bool,
    /// The last epoch in which its log equals the leader's, or in which it leads.
    joined: Epoch,
    /// How many leaders were elected uncleanly up to that epoch (R16): a reader who has seen a later one must wait (R35).
    pub uncleans: u64,
    /// The epoch in which it served last, and its log end when that began (R10).
    pub served: Option<(Epoch, Offset)>,
    /// Connections on which it has sent a Hello and no Left since: a grant on these covers this replica (R11).
    greeted: BTreeSet<Conn>,
    /// The entry that cannot be applied until a nameserver has sent the definition of its index.
    waits: Offset,
    /// The last entry that should be applied.
    committed: Offset,
    /// The last write that may be acknowledged when it is applied.
    acknowledged: Offset,
}

impl<C: Core, W: Waiter> Standing<C, W> {
    /// A replica of which nothing can be read yet.
    #[must_use]
    pub fn new(core: C, damage: Option<String>) -> Self {
        Self {
            core,
            applied: Offset(0),
            dedup: Dedup::default(),
            health: Health::new(damage),
            waiting: Waiting::default(),
            awake: false,
            joined: Epoch(0),
            uncleans: 0,
            served: None,
            greeted: BTreeSet::new(),
            waits: Offset(0),
            committed: Offset(0),
            acknowledged: Offset(0),
        }
    }

    /// Entries up to `to` should be readable.
    pub fn commits(&mut self, to: Offset) {
        self.committed = self.committed.max(to);
    }

    /// Makes the committed entries readable, each with `apply`, as far as this replica knows the indexes that they name. A
    /// leader knows them: the decision by which it leads came with the table, and it admits no entry that names others.
    /// Stops soon when it is `late`: the replica [is behind](Replica::is_behind) then. Returns the entry whose index it has
    /// just begun to wait for.
    ///
    /// # Errors
    /// One cannot be read: the replica cannot go on behind it.
    pub fn apply(
        &mut self,
        late: impl Fn() -> bool,
        mut apply: impl FnMut(Offset) -> Result<Applied, Unapplied>,
    ) -> Result<Option<Offset>, Unapplied> {
        let mut waits = None;
        while self.applied < self.committed {
            let next = self.applied.next();
            let applied = apply(next)?;
            let late = late() && self.committed.0 - self.applied.0 < MOST_BEHIND;
            match applied {
                Applied::Done | Applied::Existed => {}
                Applied::Partly if late => break,
                Applied::Partly => continue,
                Applied::NotYet if self.core.leads() => {
                    let why = "it names an index that the table does not have";
                    return Err(Unapplied::Everywhere(why.into()));
                }
                Applied::NotYet => {
                    let before = std::mem::replace(&mut self.waits, next);
                    waits = (before != next).then_some(next);
                    break;
                }
            }
            self.applied = next;
            if late {
                break;
            }
        }
        self.dedup.committed(self.applied);
        Ok(waits)
    }

    /// Whether a leader shows everything that earlier ones have acknowledged.
    #[must_use]
    pub fn shows_all(&self) -> bool {
        self.served.is_none_or(|(_, start)| self.applied >= start)
    }

    /// What its readers see for certain: the log after that many unclean elections, up to that entry. More may be readable
    /// where the leader alone acknowledges (R34).
    #[must_use]
    pub fn visible_position(&self) -> ReadPosition {
        ReadPosition {
            unclean_elections: self.uncleans,
            offset: self.applied.min(self.core.commit()),
        }
    }

    /// Writes up to `to` may be acknowledged, each as soon as it can be read.
    pub(crate) fn acknowledges(&mut self, to: Offset) {
        self.acknowledged = to;
    }

    /// Takes out the writes that are to be acknowledged now, with those who wait for them.
    pub(crate) fn take_acknowledged(&mut self) -> Vec<(Offset, Vec<W>)> {
        self.waiting.take_up_to(self.acknowledged.min(self.applied))
    }

    /// Entries above `to` are void.
    pub fn truncated(&mut self, to: Offset) {
        self.dedup.truncated(to);
        self.committed = self.committed.min(to);
        self.acknowledged = self.acknowledged.min(to);
    }

    /// It has sent a message to its leader on a connection.
    pub(crate) fn said(&mut self, conn: Conn, message: &ToLeader) {
        match message {
            ToLeader::Hello { .. } => _ = self.greeted.insert(conn),
            ToLeader::Left { .. } => _ = self.greeted.remove(&conn),
            ToLeader::Ack { epoch, .. } => self.joins(*epoch),
        }
    }

    /// From now on its log equals the leader's of that epoch, or it leads.
    pub(crate) fn joins(&mut self, epoch: Epoch) {
        self.joined = epoch;
        self.count_uncleans();
    }

    /// The meta group may have said how many leaders were elected uncleanly up to the epoch that it has joined.
    pub(crate) fn count_uncleans(&mut self) {
        if let Some(view) = self.core.view().filter(|view| view.epoch == self.joined) {
            self.uncleans = view.uncleans;
        }
    }

    /// A connection to its leader has ended.
    pub(crate) fn disconnected(&mut self, conn: Conn) {
        self.greeted.remove(&conn);
    }

    /// Takes out the connections on which a grant covers it.
    pub(crate) fn take_greeted(&mut self) -> BTreeSet<Conn> {
        std::mem::take(&mut self.greeted)
    }
}
