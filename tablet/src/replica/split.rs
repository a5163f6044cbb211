//! A replica's part in splits: its preparation (S2), and the keys that it serves (S9, S10).

use stela_common::clock::Millis;
use stela_proto::tablet as pb;
use stela_shard::split::{Misrouted, Ownership};
use stela_types::code::{Code, Refusal};
use stela_types::ids::PartitionId;
use stela_types::route;
use stela_types::split::KeySpace;

use super::LocalReplica;

/// The progress of an order to prepare for a split.
#[derive(Clone, Copy)]
pub(crate) struct SplitPreparation {
    pub(crate) child: PartitionId,
    /// The time at which the order expires, unless it is repeated.
    pub(crate) expires_at: Millis,
    /// The time before which a failed step is not retried.
    pub(crate) retry_at: Millis,
    /// The number of flushes that the order has caused.
    pub(crate) flushes: u32,
    /// Whether the replica is reported as prepared. New writes do not reset it, because the replicas of a busy
    /// partition might otherwise never be prepared at the same time.
    pub(crate) is_complete: bool,
}

impl LocalReplica {
    /// Returns whether an order to prepare for a split applies. An order outlasts its split for a few seconds.
    pub(crate) fn is_preparing_split(&self) -> bool {
        let count = self.store.table().partition_num;
        self.split_preparation.is_some_and(|preparation| preparation.child.0 >= count)
    }

    /// Returns the keys of this replica according to its table and its store.
    pub(crate) fn ownership(&self, pid: PartitionId) -> Ownership {
        Ownership { table: self.store.table().partitioning(), stored: self.store.key_space(pid) }
    }

    /// Returns whether this is a replica of a child that is not known to have the split point (S8).
    pub(crate) fn may_lack_split_point(&self, pid: PartitionId) -> bool {
        let is_child = self.store.table().split.is_some_and(|counts| pid.0 >= counts.initial);
        is_child && (self.core.view().is_none() || self.core.lacks_split_point())
    }

    /// Returns whether a leader must secure its rows before it splits the key space `parent`. After an unclean election
    /// that has lost the split entry, the child may have lost these rows too.
    pub(crate) fn must_save_child_rows(&self, parent: KeySpace) -> bool {
        let Some(view) = self.core.view() else { return false };
        let point = view.split_point(parent.child_half().pid);
        point.is_some_and(|point| view.last_unclean > point.epoch)
            && self.child_rows_saved_in != self.core.epoch()
    }

    /// Checks that both the table's definition and the store assign a key to this replica (S9).
    #[inline]
    pub(crate) fn check_key(&self, target: pb::Target, key: &[u8]) -> Result<(), Refusal> {
        let table = self.store.table();
        if table.split.is_none() {
            return route::check(key, target.pid, table.partition_num);
        }

        match self.ownership(PartitionId(target.pid)).check_key(key) {
            Ok(()) => Ok(()),
            Err(Misrouted::ForeignKey) => Err(route::foreign_key_error(target.pid)),
            Err(error) => Err(misrouted_key_error(error)),
        }
    }

    /// Checks that the caller, the table's definition and the store agree on the keys of this replica (S10).
    pub(crate) fn check_key_space(&self, target: pb::Target) -> Result<(), Refusal> {
        let table = self.store.table();
        if table.split.is_none() && target.partition_num <= table.partition_num {
            return Ok(());
        }

        let outcome = self.ownership(PartitionId(target.pid)).check_key_space(target.partition_num);
        outcome.map_err(|error| key_space_error(error, target))
    }
}

/// Returns the error for a request with a key that the replica does not serve.
pub(crate) fn misrouted_key_error(error: Misrouted) -> Refusal {
    match error {
        Misrouted::CallerBehind => Code::PartitionSplit.into(),
        Misrouted::ReplicaBehind => {
            Refusal::new(Code::NotServing, "the partition is splitting: retry the request")
        }
        Misrouted::ForeignKey => Code::WrongPartition.into(),
    }
}

/// Returns the error for a request that expects another key space than the replica has.
pub(crate) fn key_space_error(error: Misrouted, target: pb::Target) -> Refusal {
    if error != Misrouted::CallerBehind || target.partition_num != 0 {
        return misrouted_key_error(error);
    }

    let text = "the table has split, so this request could miss rows: upgrade the client to version 0.5 or later";
    Refusal::new(Code::PartitionSplit, text)
}
