//! The state of a replica on a tablet: its core, its apply progress, and the callers that wait for its writes.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::DerefMut;

use stela_replica::message::{Conn, ToFollower, ToLeader};
use stela_types::eligibility::EntryId;
use stela_types::ids::{Epoch, Offset};
use stela_types::position::Position;
use stela_types::schema::Options;
use stela_types::split::KeySpace;

use super::core::Core;
use super::dedup::Dedup;
use super::health::Health;
use super::outbox::{FollowerOutbox, LeaderOutbox};
use super::split::Ownership;
use super::waiting::{WaitList, Waiter};

/// A position in a partition's history, as readers see it.
///
/// An unclean election can reuse offsets, so positions are ordered by the number of unclean elections first. The
/// derived ordering depends on the order of the fields.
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
    /// Returns the entry's offset.
    fn offset(&self) -> Offset;
    /// Returns the entry's epoch.
    fn epoch(&self) -> Epoch;
    /// Returns the entry's request ID.
    fn request(&self) -> RequestId;
}

/// A handle to the outbox of a stream.
pub trait Queue<B> {
    /// Modifies the outbox with `add`.
    fn fill(&mut self, add: impl FnOnce(&mut B));
}

/// The host-specific part of a replica, which extends [`ReplicaState`].
pub trait Replica: DerefMut<Target = ReplicaState<Self::Core, Self::Waiter>> {
    /// The replication state machine.
    type Core: Core;
    /// A caller that waits for a write.
    type Waiter: Waiter;
    /// An entry that a leader has sent.
    type Received: Received;
    /// The content of a new entry.
    type Body;
    /// The queue of messages to a follower.
    type ToFollower: Queue<FollowerOutbox>;
    /// The queue of messages to a leader.
    type ToLeader: Queue<LeaderOutbox>;

    /// Returns the offset of the last entry in the log.
    fn last(&self) -> Offset;

    /// Returns the table's options.
    fn options(&self) -> Options;

    /// Returns the meta log index at which the table was created.
    fn created_index(&self) -> u64;

    /// Called when an entry has been appended to the log at `position`.
    fn appended(&mut self, offset: Offset, epoch: Epoch, position: Position);

    /// Called when the record that starts `epoch` has been appended.
    fn entered_epoch(&mut self, epoch: Epoch);

    /// Returns whether the store is loading, during which nothing is applied.
    fn is_loading(&self) -> bool {
        false
    }

    /// Returns whether the next entry is waiting for a disk read. The host resumes it when the read has finished.
    fn is_waiting_for_disk(&self) -> bool {
        false
    }

    /// Returns whether committed entries are ready to be applied.
    fn is_behind(&self) -> bool {
        self.applied < self.committed
            && self.blocked_at != self.applied.next()
            && self.health.is_intact()
            && !self.is_loading()
            && !self.is_waiting_for_disk()
    }
}

/// The result of applying an entry.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Applied {
    /// It was applied.
    Done,
    /// The write's condition was not met: its rows already existed, or another row is the newest.
    Existed,
    /// The entry refers to an index that this replica does not know yet, so nothing was applied.
    NotYet,
    /// The entry is a split whose child this tablet may still have to seed, so nothing was applied (S6).
    AwaitsSeed,
    /// The entry was partly applied, and must be continued before any other entry.
    Partly,
}

/// Why a committed entry cannot be applied.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum ApplyError {
    /// This replica is corrupt. Another replica may have an intact copy of the entry and the data that it depends on.
    #[error("{0}")]
    LocalCorruption(String),
    /// The entry is invalid on every replica, so a rebuild would not help.
    #[error("every replica refuses it: {0}")]
    InvalidEntry(String),
}

/// The host-independent state of a replica.
///
/// **Invariants**
/// * The store contains exactly the entries up to `applied` (R28).
/// * A core whose write failed is invalid: the replica is suspended until the core is rebuilt from the log.
pub struct ReplicaState<C, W> {
    /// The replication state machine.
    pub core: C,
    /// The offset of the last entry that is visible to reads.
    pub applied: Offset,
    /// The request IDs for deduplication (R32).
    pub dedup: Dedup,
    /// Whether the replica is corrupt, diverged or suspended.
    pub health: Health,
    /// The callers that wait for a write.
    pub waiting: WaitList<W>,
    /// Whether the replica has had input as a leader since its core was last quiescent, and therefore gets every tick.
    pub awake: bool,
    /// The last epoch in which the replica joined the leader or served as leader.
    joined: Epoch,
    /// The number of unclean elections up to that epoch (R16). A reader that has seen a later one must wait (R35).
    pub uncleans: u64,
    /// The last epoch in which the replica served as leader, and the end of its log at that election (R10).
    pub served: Option<(Epoch, Offset)>,
    /// The connections on which a granted permit may cover this replica (R11), with the nonce of the last `Hello`. That
    /// ends when the replica sends `Left`, or when the leader replies that it needs a snapshot.
    greeted: BTreeMap<Conn, u64>,
    /// The entry that cannot be applied until a nameserver sends the definition of its index, or a child is seeded.
    blocked_at: Offset,
    /// The last split entry that the replica has appended as leader, and the keys that it leaves.
    appended_split: Option<(EntryId, KeySpace)>,
    /// The last entry that should be applied.
    committed: Offset,
    /// The last write that may be acknowledged when it is applied.
    acknowledged: Offset,
}

impl<C: Core, W: Waiter> ReplicaState<C, W> {
    /// Creates the state of a replica with no applied entries.
    #[must_use]
    pub fn new(core: C, corruption: Option<String>) -> Self {
        Self {
            core,
            applied: Offset(0),
            dedup: Dedup::default(),
            health: Health::new(corruption),
            waiting: WaitList::default(),
            awake: false,
            joined: Epoch(0),
            uncleans: 0,
            served: None,
            greeted: BTreeMap::new(),
            blocked_at: Offset(0),
            appended_split: None,
            committed: Offset(0),
            acknowledged: Offset(0),
        }
    }

    /// Raises the offset up to which entries should be applied.
    pub fn advance_committed(&mut self, to: Offset) {
        self.committed = self.committed.max(to);
    }

    /// Applies the committed entries with `apply`, until one refers to an unknown index. That cannot happen on a
    /// leader, which received the table definition with its election and accepts no such entry. In either role, it also
    /// stops at a split that [awaits a seed](Applied::AwaitsSeed).
    ///
    /// Stops early if `out_of_time` returns `true`, which leaves the replica [behind](Replica::is_behind). Returns the
    /// offset of an entry that has just become blocked on an unknown index.
    ///
    /// # Errors
    /// Fails if an entry cannot be applied. The replica cannot proceed past it.
    pub fn apply(
        &mut self,
        out_of_time: impl Fn() -> bool,
        mut apply: impl FnMut(Offset) -> Result<Applied, ApplyError>,
    ) -> Result<Option<Offset>, ApplyError> {
        let mut newly_blocked = None;
        while self.applied < self.committed {
            let next = self.applied.next();
            let outcome = apply(next)?;
            let out_of_time = out_of_time();

            match outcome {
                Applied::Done | Applied::Existed => {}
                Applied::Partly if out_of_time => {
                    // An entry that was blocked has started, and must be continued.
                    self.blocked_at = Offset(0);
                    break;
                }
                Applied::Partly => continue,
                Applied::AwaitsSeed => {
                    self.blocked_at = next;
                    break;
                }
                Applied::NotYet if self.core.leads() => {
                    let reason = "it names an index that the table does not have";
                    return Err(ApplyError::InvalidEntry(reason.into()));
                }
                Applied::NotYet => {
                    let previously_blocked = std::mem::replace(&mut self.blocked_at, next);
                    newly_blocked = (previously_blocked != next).then_some(next);
                    break;
                }
            }

            self.applied = next;
            if out_of_time {
                break;
            }
        }

        self.dedup.committed(self.applied);
        Ok(newly_blocked)
    }

    /// Returns the key space whose split entry a leader must append before any other entry except a marker (S4). An
    /// inherited split entry counts only once it is applied, because repeating it is harmless.
    #[inline]
    #[must_use]
    pub fn owed_split(&self, ownership: Ownership) -> Option<KeySpace> {
        let logged = match self.appended_split {
            Some((entry, kept)) if entry.epoch == self.core.epoch() => kept.max(ownership.stored),
            _ => ownership.stored,
        };
        (logged.modulus < ownership.served().modulus).then_some(logged)
    }

    /// Records that the entry which the leader has just accepted splits the key space `parent`.
    pub fn split_appended(&mut self, parent: KeySpace) {
        let entry = EntryId { epoch: self.core.epoch(), offset: self.core.last() };
        self.appended_split = Some((entry, parent.kept_half()));
    }

    /// Forgets a split entry at `offset`, which the log has rejected.
    pub(crate) fn revoke_split(&mut self, offset: Offset) {
        self.appended_split.take_if(|(entry, _)| entry.offset == offset);
    }

    /// Returns the number of committed entries that have not been applied yet.
    #[must_use]
    pub fn unapplied_entries(&self) -> u64 {
        self.committed.0.saturating_sub(self.applied.0)
    }

    /// Returns whether a leader has applied everything that earlier leaders may have acknowledged.
    #[must_use]
    pub fn has_applied_inherited_entries(&self) -> bool {
        self.served.is_none_or(|(_, start)| self.applied >= start.min(self.core.commit()))
    }

    /// Returns the position up to which entries are both committed and visible. With `ack=leader`, later entries may be
    /// visible too (R34).
    #[must_use]
    pub fn visible_position(&self) -> ReadPosition {
        ReadPosition {
            unclean_elections: self.uncleans,
            offset: self.applied.min(self.core.commit()),
        }
    }

    /// Allows the writes up to `to` to be acknowledged as soon as they are applied.
    pub(crate) fn release_writes(&mut self, to: Offset) {
        self.acknowledged = to;
    }

    /// Removes and returns the waiters whose writes can be acknowledged now.
    pub(crate) fn take_acknowledged(&mut self) -> Vec<(Offset, W)> {
        self.waiting.take_up_to(self.acknowledged.min(self.applied))
    }

    /// Reverts the state of the entries after `to`.
    pub fn truncated(&mut self, to: Offset) {
        self.dedup.truncated(to);
        self.committed = self.committed.min(to);
        self.acknowledged = self.acknowledged.min(to);
    }

    /// Records a message that was sent to the leader on `conn`.
    pub(crate) fn record_sent(&mut self, conn: Conn, message: &ToLeader) {
        match message {
            ToLeader::Hello { nonce, .. } => _ = self.greeted.insert(conn, *nonce),
            ToLeader::Left { .. } => _ = self.greeted.remove(&conn),
            ToLeader::Ack { epoch, .. } => self.mark_joined(*epoch),
        }
    }

    /// Records a message from the leader on `conn`. A leader that replies with `NeedSnapshot` does not count the
    /// replica as joined until its next `Hello`, so the stream can stay open while the snapshot is installed.
    pub(crate) fn record_received(&mut self, conn: Conn, message: &ToFollower) {
        if let ToFollower::NeedSnapshot { nonce, .. } = message
            && self.greeted.get(&conn) == Some(nonce)
        {
            self.greeted.remove(&conn);
        }
    }

    /// Records that the replica has joined the leader of `epoch`, or serves as that leader.
    pub(crate) fn mark_joined(&mut self, epoch: Epoch) {
        self.joined = epoch;
        self.count_uncleans();
    }

    /// Updates the number of unclean elections, if the view belongs to the joined epoch.
    pub(crate) fn count_uncleans(&mut self) {
        if let Some(view) = self.core.view().filter(|view| view.epoch == self.joined) {
            self.uncleans = view.uncleans;
        }
    }

    /// Forgets a closed connection to the leader.
    pub(crate) fn disconnected(&mut self, conn: Conn) {
        self.greeted.remove(&conn);
    }

    /// Removes and returns the connections on which a granted permit covers this replica.
    pub(crate) fn take_greeted(&mut self) -> BTreeSet<Conn> {
        std::mem::take(&mut self.greeted).into_keys().collect()
    }
}
