//! Outboxes that coalesce the messages of many partitions until the stream to another tablet can send them.

use std::collections::{BTreeMap, BTreeSet};

use stela_proto::replication as pb;
use stela_replica::message::{ToFollower, ToLeader};
use stela_types::ids::{Epoch, Offset, PartitionKey};
use stela_types::level::Level;

use super::backlog::Backlog;
use super::core::Core;
use super::wire::starts;

/// Limits the `Hello`s in one message to about a megabyte. A partition has up to 64 epochs, a tablet has thousands of
/// partitions, and all of them rejoin when a leader returns.
const MAX_EPOCHS_PER_MESSAGE: usize = 65_536;

/// The next message to a follower tablet.
#[derive(Default, Debug)]
pub struct FollowerOutbox {
    /// The stream's first message.
    pub open: Option<pb::Open>,
    leads: BTreeMap<PartitionKey, pb::Lead>,
    common_points: BTreeMap<PartitionKey, pb::CommonPoint>,
    need_snapshots: BTreeMap<PartitionKey, pb::NeedSnapshot>,
    commits: BTreeMap<PartitionKey, pb::Commit>,
    /// Whether commit offsets are held back until they can be piggybacked on another message.
    pub commits_wait: bool,
    /// Partitions with records to ship.
    pub dirty: BTreeSet<PartitionKey>,
    /// The timestamp of a read permit request (R11), or 0 if there is none.
    pub asked_at: u64,
}

impl FollowerOutbox {
    /// Whether there is nothing to send.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.open.is_none()
            && self.leads.is_empty()
            && self.common_points.is_empty()
            && self.need_snapshots.is_empty()
            && (self.commits.is_empty() || self.commits_wait)
            && self.dirty.is_empty()
            && self.asked_at == 0
    }

    /// Takes the contents of one message, including the commit offsets. Later commit offsets are held back as before.
    #[must_use]
    pub fn take_batch(&mut self) -> Self {
        let commits_wait = std::mem::take(&mut self.commits_wait);
        std::mem::replace(self, Self { commits_wait, ..Self::default() })
    }

    /// Merges the outbox of another shard into this one.
    pub fn add(&mut self, mut other: Self) {
        self.open = self.open.take().or(other.open);
        self.leads.append(&mut other.leads);
        self.common_points.append(&mut other.common_points);
        self.need_snapshots.append(&mut other.need_snapshots);
        self.commits.append(&mut other.commits);
        self.dirty.append(&mut other.dirty);
        self.asked_at = self.asked_at.max(other.asked_at);
    }

    /// Marks a partition as having records to ship.
    pub fn dirty(&mut self, key: PartitionKey) {
        self.dirty.insert(key);
    }

    /// Queues a core's message for a partition of the table created at `created_index`. It replaces an earlier message
    /// of the same kind, because each carries the full state.
    pub fn message(&mut self, key: PartitionKey, created_index: u64, message: ToFollower) {
        let tid = key.tid.0;
        let pid = key.pid.0;

        match message {
            ToFollower::Lead { epoch } => {
                self.leads.insert(key, pb::Lead { tid, pid, epoch: epoch.0, created_index });
            }
            ToFollower::CommonPoint { epoch, nonce, offset, unclean } => {
                let point =
                    pb::CommonPoint { tid, pid, epoch: epoch.0, nonce, offset: offset.0, unclean };
                // Both kinds reply to `Hello`, and the later reply wins.
                self.need_snapshots.remove(&key);
                self.common_points.insert(key, point);
            }
            ToFollower::NeedSnapshot { epoch, nonce, common, offset, unclean } => {
                let reply = pb::NeedSnapshot {
                    tid,
                    pid,
                    epoch: epoch.0,
                    nonce,
                    common: common.0,
                    offset: offset.0,
                    unclean,
                };
                self.common_points.remove(&key);
                self.need_snapshots.insert(key, reply);
            }
            ToFollower::Commit { epoch, commit } => {
                self.commits.insert(key, pb::Commit { tid, pid, epoch: epoch.0, commit: commit.0 });
            }
            // Records are shipped from the log.
            ToFollower::Records { .. } => debug_assert!(false, "records are shipped from the log"),
        }
    }

    /// Builds the wire message from the outbox, the records and this tablet's format level.
    #[must_use]
    pub fn into_message(self, runs: Vec<pb::Run>, level: Level) -> pb::ToFollower {
        pb::ToFollower {
            open: self.open,
            leads: self.leads.into_values().collect(),
            common_points: self.common_points.into_values().collect(),
            need_snapshots: self.need_snapshots.into_values().collect(),
            runs,
            commits: self.commits.into_values().collect(),
            asked_at: self.asked_at,
            level: level.0,
            fragment: None,
        }
    }
}

/// The next message to a leader tablet.
#[derive(Default, Debug)]
pub struct LeaderOutbox {
    /// The first reply on the stream.
    pub open: Option<pb::Open>,
    hellos: BTreeMap<PartitionKey, pb::Hello>,
    acks: BTreeMap<PartitionKey, pb::Ack>,
    lefts: BTreeMap<PartitionKey, pb::Left>,
    /// The request timestamp of the permit to grant, or 0 if there is none. It must not overtake any `Left` that was
    /// queued earlier (R11).
    pub granted: u64,
}

impl LeaderOutbox {
    /// Whether there is nothing to send.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.open.is_none()
            && self.hellos.is_empty()
            && self.acks.is_empty()
            && self.lefts.is_empty()
            && self.granted == 0
    }

    /// Takes the contents of one message. `Hello`s beyond the size limit stay for the next one. Every `Left` is
    /// included, so the grant may be too (R11).
    #[must_use]
    pub fn take_batch(&mut self) -> Self {
        let deferred_hellos = match self.first_excess_hello() {
            Some(key) => self.hellos.split_off(&key),
            None => BTreeMap::new(),
        };
        std::mem::replace(self, Self { hellos: deferred_hellos, ..Self::default() })
    }

    /// Returns the partition of the first `Hello` that does not fit into one message.
    fn first_excess_hello(&self) -> Option<PartitionKey> {
        let mut epoch_count = 0;
        for (key, hello) in &self.hellos {
            // The other fields of a `Hello` are counted as two more epochs.
            epoch_count += hello.history.len() + 2;
            if epoch_count > MAX_EPOCHS_PER_MESSAGE {
                return Some(*key);
            }
        }
        None
    }

    /// Adds a core's message, which replaces an earlier one of its kind.
    pub fn message(&mut self, key: PartitionKey, message: ToLeader) {
        let tid = key.tid.0;
        let pid = key.pid.0;

        match message {
            ToLeader::Hello { epoch, nonce, history, last, rebuild } => {
                let history = starts(&history);
                // An acknowledgement of an earlier handshake must not follow the new `Hello`.
                self.acks.remove(&key);
                self.hellos.insert(
                    key,
                    pb::Hello { tid, pid, epoch: epoch.0, nonce, history, last: last.0, rebuild },
                );
            }
            ToLeader::Ack { epoch, nonce, offset } => {
                self.acks
                    .insert(key, pb::Ack { tid, pid, epoch: epoch.0, nonce, offset: offset.0 });
            }
            ToLeader::Left { epoch } => {
                self.lefts.insert(key, pb::Left { tid, pid, epoch: epoch.0 });
            }
        }
    }

    /// Builds the wire message.
    #[must_use]
    pub fn into_message(self) -> pb::ToLeader {
        pb::ToLeader {
            open: self.open,
            hellos: self.hellos.into_values().collect(),
            acks: self.acks.into_values().collect(),
            lefts: self.lefts.into_values().collect(),
            granted: self.granted,
        }
    }
}

/// How far a partition has been shipped over a connection.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ShipCursor {
    /// The next offset to ship.
    pub next: Offset,
    /// The offset and epoch of the preceding entry (R5).
    pub prev: (Offset, Epoch),
    /// The entries that are throttled while the follower is outside the in-sync set.
    pub backlog: Backlog,
}

impl ShipCursor {
    /// Returns the number of entries up to `last` that have not been shipped.
    #[must_use]
    pub fn unshipped(&self, last: Offset) -> u64 {
        last.0.saturating_sub(self.prev.0.0)
    }

    /// Returns the header of a batch of entries that starts at the cursor, and advances the cursor past `last`, the
    /// batch's last entry.
    pub fn batch_header<C: Core>(
        &mut self,
        key: PartitionKey,
        core: &C,
        last: Option<(Offset, Epoch)>,
    ) -> pb::Run {
        let header = pb::Run {
            tid: key.tid.0,
            pid: key.pid.0,
            epoch: core.epoch().0,
            prev_offset: self.prev.0.0,
            prev_epoch: self.prev.1.0,
            commit: core.commit().0,
            ..pb::Run::default()
        };

        if let Some((offset, epoch)) = last {
            self.next = offset.next();
            self.prev = (offset, epoch);
        }
        header
    }
}

#[cfg(test)]
mod tests {
    use prost::Message as _;
    use stela_replica::epochs::Epochs;

    use super::*;

    #[test]
    fn commit_offset_is_piggybacked_and_never_dropped() {
        let key = PartitionKey::new(7, 1);
        let mut queue = FollowerOutbox { commits_wait: true, ..FollowerOutbox::default() };
        let commits = |at| ToFollower::Commit { epoch: Epoch(1), commit: Offset(at) };

        queue.message(key, 3, commits(5));
        assert!(queue.is_empty(), "it waits");

        queue.dirty(key);
        let mut batch = queue.take_batch();
        // The records may have been shipped already.
        batch.dirty.clear();
        assert!(!batch.is_empty(), "it goes alone then");
        assert_eq!(batch.into_message(Vec::new(), Level::FIRST).commits[0].commit, 5);

        queue.message(key, 3, commits(6));
        assert!(queue.is_empty(), "the next one waits, too");
        queue.commits_wait = false;
        assert!(!queue.is_empty());
    }

    #[test]
    fn only_hellos_are_split_across_messages() {
        const MANY: u32 = 12_000;
        let mut history = Epochs::default();
        (1..=64).for_each(|n| history.push(Epoch(n << 20), Offset(n << 40)));
        let mut outbox = LeaderOutbox { granted: 9, ..LeaderOutbox::default() };
        for pid in 0..MANY {
            let hello = ToLeader::Hello {
                epoch: Epoch(64 << 20),
                nonce: u64::MAX,
                history: history.clone(),
                last: Offset(65 << 40),
                rebuild: false,
            };
            outbox.message(PartitionKey::new(7, pid), hello);
            outbox.message(PartitionKey::new(8, pid), ToLeader::Left { epoch: Epoch(1) });
        }

        let mut messages = Vec::new();
        while !outbox.is_empty() {
            messages.push(outbox.take_batch().into_message());
        }

        let (first, others) = messages.split_first().unwrap();
        assert_eq!((first.lefts.len(), first.granted), (MANY as usize, 9));
        assert!(
            others.iter().all(|m| m.lefts.is_empty() && m.granted == 0 && !m.hellos.is_empty())
        );

        let joins: Vec<u32> = messages.iter().flat_map(|m| &m.hellos).map(|h| h.pid).collect();
        assert!(joins.into_iter().eq(0..MANY), "each once, in order");
        let largest = messages.iter().map(|m| m.encoded_len()).max().unwrap();
        assert!(largest < 4 << 20, "{largest} bytes");
    }
}
