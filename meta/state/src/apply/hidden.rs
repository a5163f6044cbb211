//! Tables that are hidden from users: dropped tables, and tables that are being restored from a backup.
//!
//! Invariants: a dropped table keeps its partitions, which are replicated and repaired as usual, until it is undropped
//! or purged. A table that is being restored has no leaders and no trusted replicas until all of its partitions have
//! their rows. Then all partitions get their leaders atomically.

use std::collections::BTreeMap;

use stela_types::code::{Code, Refusal};
use stela_types::ids::{PartitionKey, TableId, TabletId};
use stela_types::level::Level;
use stela_types::schema::{Hidden, Table};
use stela_types::wire::Member;

use super::{Outcome, Step};
use crate::object::Key;
use crate::op::OpStatus;
use crate::order::TableRef;
use crate::recovery::UNKNOWN_INCARNATION;
use crate::reply::Reply;
use crate::state::{Doubt, Leadership, Partition, State};

impl State {
    /// Returns the dropped table that `undrop` would bring back. If several match, it is the most recently dropped one.
    #[must_use]
    pub fn dropped(&self, table: &TableRef) -> Option<&Table> {
        let is_match = |candidate: &Table| match table {
            TableRef::Name { db, name } => candidate.db == *db && candidate.name == *name,
            TableRef::Id(tid) => candidate.tid == *tid,
        };
        let dropped = self.tables.values().filter_map(|candidate| match candidate.hidden {
            Some(Hidden::Dropped(hidden_at)) => Some((hidden_at, candidate)),
            Some(Hidden::Restoring(hidden_at)) if self.may_be_restored(candidate) => {
                Some((hidden_at, candidate))
            }
            _ => None,
        });

        let newest = dropped
            .filter(|(_, candidate)| is_match(candidate))
            .max_by_key(|(hidden_at, candidate)| (*hidden_at, candidate.tid));
        newest.map(|(_, table)| table)
    }

    /// Returns whether the table was being restored in the saved state from which the nameservers were recovered. The
    /// restore may have finished since then, and the table may have been written to.
    #[must_use]
    pub fn may_be_restored(&self, table: &Table) -> bool {
        matches!(table.hidden, Some(Hidden::Restoring(_)))
            && self.partitions_of(table.tid).any(|(_, partition)| partition.began_again.is_some())
    }
}

impl Step<'_> {
    /// Drops a table by hiding it, so that it can be undropped.
    pub(super) fn hide(&mut self, tid: TableId) -> Outcome {
        let queues = self
            .state
            .partitions_of(tid)
            .flat_map(|(_, partition)| partition.queue.iter().copied());
        for op in queues.collect::<Vec<_>>() {
            self.end_op(op, OpStatus::Canceled, "the table was dropped");
        }

        let dropped = Hidden::Dropped(self.now);
        if let Some(table) = self.state.tables.get_mut(&tid) {
            table.hidden = Some(dropped);
            self.changed.insert(Key::Table(tid));
        }
        Ok(Reply::Done)
    }

    /// Undrops a table. If it [may be restored](State::may_be_restored), the proposer has verified that the restore
    /// finished.
    pub(super) fn undrop(&mut self, table: &TableRef, name: &str) -> Outcome {
        let Some(dropped_table) = self.state.dropped(table) else {
            let text = "no such table was dropped, or its rows are removed already";
            return Err(Refusal::new(Code::TableNotFound, text));
        };
        let mut visible = self.visible_table(dropped_table, name)?;
        self.check_database_exists(&visible)?;

        let tid = visible.tid;
        if self.state.level >= Level(3) {
            visible.replaces(dropped_table, self.now);
        }
        self.publish_table(visible);
        Ok(Reply::Created(tid))
    }

    /// Fails if the table's database does not exist.
    pub(super) fn check_database_exists(&self, table: &Table) -> Result<(), Refusal> {
        if table.db.is_empty() || self.state.databases.contains_key(&table.db) {
            return Ok(());
        }
        let text = format!("database {} is dropped: create it first", table.db);
        Err(Refusal::new(Code::DatabaseNotFound, text))
    }

    /// Returns the visible form of a hidden table, renamed to `name` unless that is empty.
    fn visible_table(&self, hidden: &Table, name: &str) -> Result<Table, Refusal> {
        let name = if name.is_empty() { &hidden.name } else { name };
        let table = Table { name: name.to_owned(), hidden: None, ..hidden.clone() };
        table.check().map_err(|reason| Refusal::new(Code::InvalidParameter, reason))?;
        if self.state.table(&table.db, &table.name).is_some() {
            let text = format!("a table {} exists: give another name", table.name);
            return Err(Refusal::new(Code::TableExists, text));
        }
        Ok(table)
    }

    fn publish_table(&mut self, table: Table) {
        self.changed.insert(Key::Table(table.tid));
        self.state.tables.insert(table.tid, table);
    }

    /// Permanently removes a hidden table and its rows. Succeeds without a change if the table is already gone.
    pub(super) fn purge(&mut self, tid: TableId) -> Outcome {
        match self.state.tables.get(&tid) {
            Some(table) if table.hidden.is_none() => Err(Code::TableExists.into()),
            Some(_) => {
                self.remove_table(tid);
                Ok(Reply::Done)
            }
            None => Ok(Reply::Done),
        }
    }

    /// Finishes a restore: the tables become visible and get leaders. From level 3 on, missing databases are created.
    /// `restored` lists the replicas of each partition that have the rows, with the incarnation that reported it. The
    /// other replicas get the rows from their leader.
    pub(super) fn end_restore(
        &mut self,
        restored: &BTreeMap<TableId, Vec<Vec<Member>>>,
    ) -> Outcome {
        // All tables are validated before the first one is published.
        let mut in_sync_sets = Vec::new();
        let mut visible_tables = BTreeMap::new();
        for (tid, restored) in restored {
            let is_restoring = |table: &&Table| matches!(table.hidden, Some(Hidden::Restoring(_)));
            let Some(table) = self.state.tables.get(tid).filter(is_restoring) else {
                return Err(Refusal::new(Code::TableNotFound, "the table is not being restored"));
            };
            if restored.len() != table.partition_num as usize {
                return Err(Refusal::new(Code::InvalidParameter, "not all partitions are named"));
            }

            for ((pid, partition), members) in self.state.partitions_of(*tid).zip(restored) {
                let key = PartitionKey { tid: *tid, pid };
                let in_sync = self.restored_members(partition, members);
                let leader = *in_sync.first().ok_or_else(|| {
                    let text = format!("no tablet that has the rows of partition {key} is healthy");
                    Refusal::new(Code::TabletNotHealthy, text)
                })?;
                in_sync_sets.push((key, leader, in_sync));
            }

            let table = self.visible_table(table, "")?;
            if self.state.level < Level(3) {
                self.check_database_exists(&table)?;
            }
            if let Some(duplicate) =
                visible_tables.insert((table.db.clone(), table.name.clone()), table)
            {
                let text = format!("a table {} exists: give another name", duplicate.name);
                return Err(Refusal::new(Code::TableExists, text));
            }
        }

        let version = self.version();
        for table in visible_tables.into_values() {
            if !table.db.is_empty() && !self.state.databases.contains_key(&table.db) {
                self.state.databases.insert(table.db.clone(), version);
                self.changed.insert(Key::Database(table.db.clone()));
            }
            self.publish_table(table);
        }
        for (key, leader, in_sync) in in_sync_sets {
            self.start_restored_partition(key, leader, in_sync);
        }
        Ok(Reply::Done)
    }

    /// Gives a restored partition its first leader, in a new epoch.
    fn start_restored_partition(
        &mut self,
        key: PartitionKey,
        leader: Member,
        in_sync: Vec<Member>,
    ) {
        let version = self.version();
        let Some(partition) = self.state.partitions.get_mut(&key) else { return };

        partition.epoch = partition.epoch.next();
        partition.leader = leader.tablet;
        partition.leader_incarnation = leader.incarnation;
        partition.copies_unknown = false;
        partition.set_in_sync(in_sync, self.state.level);
        for replica in &mut partition.replicas {
            replica.held = false;
        }

        partition.version = version;
        partition.history.push(Leadership {
            epoch: partition.epoch,
            leader: leader.tablet,
            ..Default::default()
        });
        self.changed.insert(Key::Partition(key));
    }

    /// Returns the named replicas whose incarnation is still registered and healthy, in placement order.
    fn restored_members(&self, partition: &Partition, named: &[Member]) -> Vec<Member> {
        let as_member = |id: TabletId| {
            let incarnation =
                self.state.tablets.get(&id).filter(|tablet| tablet.healthy)?.incarnation;
            let has_rows =
                named.iter().any(|member| member.tablet == id && member.incarnation == incarnation);
            has_rows.then_some(Member { tablet: id, incarnation, untrusted: false })
        };
        partition.replicas.iter().filter_map(|replica| as_member(replica.tablet)).collect()
    }
}

/// Makes a new partition wait for its rows from a backup: it has no leader and no trusted replica.
pub(super) fn awaiting_restore(mut partition: Partition) -> Partition {
    partition.leader_incarnation = UNKNOWN_INCARNATION;
    for member in &mut partition.in_sync {
        member.incarnation = UNKNOWN_INCARNATION;
        member.untrusted = true;
    }
    for replica in &mut partition.replicas {
        replica.doubt = Some(Doubt::Disk);
    }
    partition
}
