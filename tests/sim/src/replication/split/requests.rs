//! The checks of requests against a replica's keys, and the split entries that must precede writes.

use stela_shard::dedup::RequestStatus;
use stela_shard::replica::RequestId;
use stela_shard::split::{Misrouted, Ownership};
use stela_shard::writes::{self, WriteStatus};
use stela_types::ids::{Offset, PartitionKey};
use stela_types::schema::Ack;

use super::{SplitMistake, TABLE};
use crate::replication::client::{Outcome, Request, Route};
use crate::replication::disk::{Change, WriteId};
use crate::replication::point::Point;
use crate::replication::replica::Waiter;
use crate::replication::shell::ShardContext;

impl ShardContext<'_> {
    /// Returns whether the profile plants this mistake.
    pub(super) fn makes(&self, mistake: SplitMistake) -> bool {
        self.context.profile.split_mistake == Some(mistake)
    }

    /// Returns the keys of a replica of the splitting table.
    pub(super) fn ownership(&self, key: PartitionKey) -> Ownership {
        let splits = &self.context.splits;
        let replica = self.process.shard.partitions.get(&key);
        let applied = replica.map_or(Offset(0), |replica| replica.applied);

        Ownership {
            table: splits.partitioning().with_count(self.directory.partition_count),
            stored: splits.stored_keys(key.pid, self.disk.written(key), applied),
        }
    }

    fn check_route(&self, request: Request) -> Result<(), Misrouted> {
        let mut ownership = self.ownership(request.key);
        match request.route {
            Route::Direct => Ok(()),
            Route::Key(row) => {
                if self.makes(SplitMistake::IgnoreDefinition) {
                    ownership.table = ownership.table.with_count(0);
                }
                ownership.check_key(&row.key)
            }
            Route::Scan(_) if self.makes(SplitMistake::IgnoreRoutedCount) => Ok(()),
            Route::Scan(count) => ownership.check_key_space(count),
        }
    }

    /// Returns the reply to a read whose keys the replica does not serve (S9, S10).
    pub fn reject_misrouted_read(&mut self, request: Request) -> Option<Outcome> {
        let error = self.check_route(request).err()?;
        Some(self.rejection(request, error))
    }

    /// Prepares a leader for a write. Returns the reply if the write must not be enqueued (S4, S11).
    pub fn prepare_write(&mut self, request: Request, status: RequestStatus) -> Option<Outcome> {
        let key = request.key;
        if !self.makes(SplitMistake::WriteBeforeSplitEntry) && !self.append_owed_splits(key) {
            return Some(Outcome::Rejected(None));
        }

        let Route::Key(row) = request.route else { return None };
        let error = self.check_route(request).err()?;
        let status =
            if self.makes(SplitMistake::RejectRetries) { RequestStatus::New } else { status };
        let was_owned_at = |offset| {
            self.context
                .splits
                .stored_keys(key.pid, self.disk.written(key), offset)
                .contains(&row.key)
        };

        let verdict = self.ownership(key).check_misrouted_write(error, status, was_owned_at);
        self.context.coverage.retries_across_splits +=
            u64::from(verdict.is_ok() && status != RequestStatus::Unknown);
        verdict.err().map(|error| self.rejection(request, error))
    }

    fn rejection(&mut self, request: Request, error: Misrouted) -> Outcome {
        if error == Misrouted::ForeignKey {
            self.context.oracle.report_violation(format_args!(
                "{}: {:?} is rejected as foreign, although it was routed correctly",
                request.key, request.route
            ));
        }
        if error == Misrouted::CallerBehind { Outcome::Moved } else { Outcome::Rejected(None) }
    }

    /// Appends the split entries that a leader owes (S4). Returns `false` if the replica cannot append them now.
    pub(super) fn append_owed_splits(&mut self, key: PartitionKey) -> bool {
        while key.tid == TABLE
            && let Some(replica) = self.process.shard.partitions.get(&key)
            && let Some(parent) = replica.owed_split(self.ownership(key))
        {
            if replica.health.is_suspended() {
                return false;
            }

            let id = WriteId { session: 0, seq: self.context.next_id() };
            let waiter =
                Waiter { request: None, id, level: Ack::All, table_ack: replica.options.ack };
            let request = (RequestId { session: id.session, seq: id.seq }, RequestStatus::New);
            let status = writes::enqueue(self, key, request, (id, Change::Split(parent)), waiter);
            if !matches!(status, WriteStatus::Waits) {
                return false;
            }

            if let Some(replica) = self.process.shard.partitions.get_mut(&key) {
                replica.split_appended(parent);
            }
            self.context.reached(Point::SplitAppended, self.node);
        }
        true
    }
}
