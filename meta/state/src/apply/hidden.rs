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
        let is_match = |t: &Table| match table {
            TableRef::Name { db, name } => t.db == *db && t.name == *name,
            TableRef::Id(tid) => t.tid == *tid,
        };
        let dropped = self.tables.values().filter_map(|t| match t.hidden {
            Some(Hidden::Dropped(at)) => Some((at, t)),
            Some(Hidden::Restoring(at)) if self.may_be_restored(t) => Some((at, t)),
            _ => None,
        });
        let found = dropped.filter(|(_, t)| is_match(t)).max_by_key(|(at, t)| (*at, t.tid));
        found.map(|(_, table)| table)
    }

    /// Returns whether the table was being restored in the saved state from which the nameservers were recovered. The
    /// restore may have finished since then, and the table may have been written to.
    #[must_use]
    pub fn may_be_restored(&self, table: &Table) -> bool {
        matches!(table.hidden, Some(Hidden::Restoring(_)))
            && self.partitions_of(table.tid).any(|(_, p)| p.began_again.is_some())
    }
}

impl Step<'_> {
    /// Drops a table by hiding it, so that it can be undropped.
    pub(super) fn hide(&mut self, tid: TableId) -> Outcome {
        let queues = self.state.partitions_of(tid).flat_map(|(_, p)| p.queue.iter().copied());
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
        let Some(found) = self.state.dropped(table) else {
            let text = "no such table was dropped, or its rows are removed already";
            return Err(Refusal::new(Code::TableNotFound, text));
        };
        let mut shown = self.visible_table(found, name)?;
        self.check_database_exists(&shown)?;
        let tid = shown.tid;
        if self.state.level >= Level(3) {
            shown.replaces(found, self.now);
        }
        self.publish_table(shown);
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
        table.check().map_err(|what| Refusal::new(Code::InvalidParameter, what))?;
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
        let (mut sets, mut shown) = (Vec::new(), BTreeMap::new());
        for (tid, restored) in restored {
            let restoring = |t: &&Table| matches!(t.hidden, Some(Hidden::Restoring(_)));
            let Some(table) = self.state.tables.get(tid).filter(restoring) else {
                return Err(Refusal::new(Code::TableNotFound, "the table is not being restored"));
            };
            if restored.len() != table.partition_num as usize {
                return Err(Refusal::new(Code::InvalidParameter, "not all partitions are named"));
            }
            for ((pid, partition), members) in self.state.partitions_of(*tid).zip(restored) {
                let key = PartitionKey { tid: *tid, pid };
                let set = self.restored_members(partition, members);
                let first = *set.first().ok_or_else(|| {
                    let text = format!("no tablet that has the rows of partition {key} is healthy");
                    Refusal::new(Code::TabletNotHealthy, text)
                })?;
                sets.push((key, first, set));
            }
            let table = self.visible_table(table, "")?;
            if self.state.level < Level(3) {
                self.check_database_exists(&table)?;
            }
            if let Some(twice) = shown.insert((table.db.clone(), table.name.clone()), table) {
                let text = format!("a table {} exists: give another name", twice.name);
                return Err(Refusal::new(Code::TableExists, text));
            }
        }
        let version = self.version();
        for table in shown.into_values() {
            if !table.db.is_empty() && !self.state.databases.contains_key(&table.db) {
                self.state.databases.insert(table.db.clone(), version);
                self.changed.insert(Key::Database(table.db.clone()));
            }
            self.publish_table(table);
        }
        for (key, leader, in_sync) in sets {
            let Some(partition) = self.state.partitions.get_mut(&key) else { continue };
            partition.epoch = partition.epoch.next();
            partition.leader = leader.tablet;
            partition.leader_incarnation = leader.incarnation;
            partition.copies_unknown = false;
            partition.set_in_sync(in_sync, self.state.level);
            partition.replicas.iter_mut().for_each(|r| r.held = false);
            partition.version = version;
            partition.history.push(Leadership {
                epoch: partition.epoch,
                leader: leader.tablet,
                ..Default::default()
            });
            self.changed.insert(Key::Partition(key));
        }
        Ok(Reply::Done)
    }

    /// Returns the named replicas whose incarnation is still registered and healthy, in placement order.
    fn restored_members(&self, partition: &Partition, named: &[Member]) -> Vec<Member> {
        let runs = |tablet: TabletId| self.state.tablets.get(&tablet).filter(|t| t.healthy);
        let has = |tablet: TabletId| {
            let run = runs(tablet)?.incarnation;
            named.iter().any(|m| (m.tablet, m.incarnation) == (tablet, run)).then_some(run)
        };
        let member = |tablet| {
            has(tablet).map(|incarnation| Member { tablet, incarnation, untrusted: false })
        };
        partition.replicas.iter().filter_map(|r| member(r.tablet)).collect()
    }
}

/// Makes a new partition wait for its rows from a backup: it has no leader and no trusted replica.
pub(super) fn awaiting_restore(mut partition: Partition) -> Partition {
    partition.leader_incarnation = UNKNOWN_INCARNATION;
    for member in &mut partition.in_sync {
        (member.incarnation, member.untrusted) = (UNKNOWN_INCARNATION, true);
    }
    partition.replicas.iter_mut().for_each(|r| r.doubt = Some(Doubt::Disk));
    partition
}
