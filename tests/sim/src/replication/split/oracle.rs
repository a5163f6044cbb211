//! Checks which partition stores and serves each key, using the splits that the metadata group has decided.

use std::collections::BTreeSet;

use stela_types::eligibility::EntryId;
use stela_types::ids::{Epoch, Offset, PartitionId, PartitionKey};
use stela_types::split::{KeySpace, Partitioning};

use super::TABLE;
use crate::replication::client::{ClientOp, Request, Route};
use crate::replication::context::Context;
use crate::replication::disk::{Change, Entry, Log, Row};

/// A split that the metadata group has decided.
struct DecidedSplit {
    parent: KeySpace,
    point: EntryId,
    /// The first epoch of both partitions after the split.
    epoch: Epoch,
}

/// The splits and the acknowledged rows of the table.
pub struct SplitHistory {
    partitioning: Partitioning,
    decided: Vec<DecidedSplit>,
    /// The rows that were acknowledged with `ack=all`.
    pub(super) acknowledged: BTreeSet<Row>,
}

impl SplitHistory {
    /// Creates the history of a table with `initial` partitions.
    pub fn new(initial: u32) -> Self {
        let partitioning = Partitioning::new(initial, initial);
        Self { partitioning, decided: Vec::new(), acknowledged: BTreeSet::new() }
    }

    /// Returns the current partitioning.
    pub fn partitioning(&self) -> Partitioning {
        self.partitioning
    }

    /// Records the split of the next partition.
    pub fn record_split(&mut self, point: EntryId, epoch: Epoch) {
        self.decided.push(DecidedSplit { parent: self.partitioning.next_parent(), point, epoch });
        self.partitioning = self.partitioning.with_count(self.partitioning.count() + 1);
    }

    /// Records a write that was acknowledged with `ack=all`.
    pub fn record_acknowledgement(&mut self, request: Request) {
        if let Route::Key(row) = request.route {
            self.acknowledged.insert(row);
        }
    }

    /// Returns the last entry that a child has inherited.
    pub(super) fn split_point(&self, child: PartitionId) -> Option<EntryId> {
        let split = self.decided.iter().find(|split| split.parent.child_half().pid == child)?;
        Some(split.point)
    }

    /// Returns an entry of a parent that was written before a split, but follows its split point, so that the child
    /// lacks it.
    pub(super) fn find_revived_entry(&self, pid: PartitionId, log: &Log) -> Option<Offset> {
        self.decided.iter().filter(|split| split.parent.pid == pid).find_map(|split| {
            let offset = split.point.offset.next();
            (log.entry(offset)?.epoch < split.epoch).then_some(offset)
        })
    }

    /// Returns the keys that a partition owns in an epoch.
    fn owned_keys(&self, pid: PartitionId, epoch: Epoch) -> KeySpace {
        let latest =
            self.decided.iter().rfind(|split| split.parent.pid == pid && split.epoch <= epoch);
        latest.map_or(self.partitioning.first_key_space(pid), |split| split.parent.kept_half())
    }

    /// Returns the keys that a replica stores when it has applied `log` up to `offset`.
    pub(super) fn stored_keys(&self, pid: PartitionId, log: &Log, offset: Offset) -> KeySpace {
        log.key_space_at(self.partitioning.first_key_space(pid), offset)
    }
}

impl Context {
    /// Checks that a row is appended only to the partition that owns its key, and only after the split entries (S4).
    pub fn check_row_owner(&mut self, key: PartitionKey, offset: Offset, entry: Entry, log: &Log) {
        let Change::Row(row) = entry.change else { return };
        let is_inherited =
            self.splits.split_point(key.pid).is_some_and(|point| entry.epoch <= point.epoch);
        if is_inherited {
            return;
        }

        let owned = self.splits.owned_keys(key.pid, entry.epoch);
        if !owned.contains(&row.key) {
            self.oracle.report_violation(format_args!(
                "{key}: {row:?} is appended at {offset}, but another partition owns its key"
            ));
        } else if self.splits.stored_keys(key.pid, log, offset).modulus < owned.modulus {
            self.oracle.report_violation(format_args!(
                "{key}: {row:?} is appended at {offset}, before the split entry"
            ));
        }
    }

    /// Checks that a read of `log` up to `applied` has all rows that its client expects and no others, and that a
    /// leader owns them in its epoch.
    pub fn check_read_keys(&mut self, request: Request, epoch: Epoch, applied: Offset, log: &Log) {
        let key = request.key;
        if key.tid != TABLE {
            return;
        }

        let fits = |space: KeySpace| match request.route {
            Route::Direct => true,
            Route::Key(row) => space.contains(&row.key),
            Route::Scan(count) => {
                space == self.splits.partitioning.with_count(count).key_space(key.pid)
            }
        };
        let lacks_inherited_rows = self.splits.split_point(key.pid).is_some_and(|point| {
            let has_point = applied >= point.offset && log.epoch_at(point.offset) == point.epoch;
            !has_point && !self.oracle.has_had_unclean_election(key)
        });
        let is_leader_read = matches!(request.op, ClientOp::Get);

        let problem = if !fits(self.splits.stored_keys(key.pid, log, applied)) {
            "stores other keys"
        } else if is_leader_read && !fits(self.splits.owned_keys(key.pid, epoch)) {
            "has given keys to its child"
        } else if lacks_inherited_rows {
            "lacks the split point"
        } else {
            return;
        };
        self.oracle.report_violation(format_args!(
            "{key}: {:?} is read from a replica that {problem}",
            request.route
        ));
    }
}
