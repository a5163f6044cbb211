//! Creates, changes and drops databases and tables.
//!
//! Invariants: a table is created or dropped atomically, with all its partitions. Table names are unique within a
//! database. A table id is never reused. A dropped table leaves a tombstone until each tablet with a replica has
//! confirmed that its data is deleted (R37).

use std::collections::BTreeSet;

use stela_types::code::{Code, Refusal};
use stela_types::ids::{Epoch, PartitionId, PartitionKey, TableId, TabletId, Version};
use stela_types::level::Level;
use stela_types::options::REPLICA_COUNT_LEVEL;
use stela_types::point::MERGE_LEVEL;
use stela_types::schema::TTL_HISTORY_LEVEL;
use stela_types::schema::{Added, Hidden, Index, OptionChanges, Sync, Table, check_name, limits};
use stela_types::wire::Member;

use super::{Outcome, Step, hidden};
use crate::object::Key;
use crate::op::OpStatus;
use crate::reply::Reply;
use crate::state::{Leadership, Partition, Replica, Tombstone};

impl Step<'_> {
    pub(super) fn create_database(&mut self, name: &str) -> Outcome {
        let is_forbidden = |c: char| c.is_whitespace() || c.is_control() || c == '/';
        if name.is_empty() || name.len() > limits::NAME || name.chars().any(is_forbidden) {
            return Err(Code::InvalidParameter.into());
        }
        if self.state.databases.contains_key(name) {
            return Err(Code::DatabaseExists.into());
        }

        self.state.databases.insert(name.to_owned(), self.version());
        self.changed.insert(Key::Database(name.to_owned()));
        Ok(Reply::Done)
    }

    pub(super) fn drop_database(&mut self, name: &str) -> Outcome {
        if !self.state.databases.contains_key(name) {
            return Err(Code::DatabaseNotFound.into());
        }
        if self.state.tables.values().any(|table| table.db == name && table.hidden.is_none()) {
            return Err(Code::DatabaseNotEmpty.into());
        }

        self.state.databases.remove(name);
        self.remove_quota(name);
        self.remove_table_defaults(name);
        self.changed.insert(Key::Database(name.to_owned()));
        Ok(Reply::Done)
    }

    pub(super) fn create_table(&mut self, table: &Table, placement: &[Vec<TabletId>]) -> Outcome {
        self.add_table(table, placement, None)
    }

    pub(super) fn create_degraded_table(
        &mut self,
        table: &Table,
        placement: &[Vec<TabletId>],
        unresponsive: &BTreeSet<TabletId>,
    ) -> Outcome {
        let offline = self.state.tablets.iter().filter(|(_, tablet)| !tablet.healthy);
        let unavailable: BTreeSet<TabletId> =
            offline.map(|(id, _)| id).chain(unresponsive).copied().collect();
        self.add_table(table, placement, Some(&unavailable))
    }

    /// Creates a table. All of its tablets must be healthy, unless the `unavailable` ones are given.
    fn add_table(
        &mut self,
        table: &Table,
        placement: &[Vec<TabletId>],
        unavailable: Option<&BTreeSet<TabletId>>,
    ) -> Outcome {
        self.check_new_table_name(table)?;
        let table = self.new_definition(table)?;
        let in_sync_sets = self.initial_members(&table, placement, unavailable)?;
        let tid = self.next_table_id()?;

        // All checks have passed, so the state may change from here on.
        if table.hidden.is_some() {
            self.abandon_previous_restore(&table);
        }
        self.record_table_id(tid);
        self.state.tables.insert(tid, Table { tid, created_index: self.index, ..table.clone() });
        self.changed.insert(Key::Table(tid));

        // An unavailable tablet gets its replica too, but outside the in-sync set.
        let may_lose_tail = matches!(table.options.sync, Sync::Interval(_));
        for (pid, (leader, in_sync)) in (0..table.partition_num).zip(in_sync_sets) {
            let key = PartitionKey { tid, pid: PartitionId(pid) };
            let mut partition =
                initial_partition(Epoch(1), leader, in_sync, self.version(), may_lose_tail);
            partition.replicas = placement[pid as usize].iter().copied().map(new_replica).collect();
            if table.hidden.is_some() {
                partition = hidden::awaiting_restore(partition);
            }
            self.state.partitions.insert(key, partition);
            self.changed.insert(Key::Partition(key));
        }
        Ok(Reply::Created(tid))
    }

    /// Checks the database of a new table, and that its name is free there.
    fn check_new_table_name(&self, table: &Table) -> Result<(), Refusal> {
        if !table.db.is_empty() && !self.state.databases.contains_key(&table.db) {
            // A missing database is created when the restore of its table finishes.
            if table.hidden.is_none() || self.state.level < Level(3) {
                return Err(Code::DatabaseNotFound.into());
            }
            check_name("database", &table.db)
                .map_err(|error| Refusal::new(Code::InvalidParameter, error.to_string()))?;
        }
        if self.state.table(&table.db, &table.name).is_some() {
            return Err(Code::TableExists.into());
        }
        Ok(())
    }

    /// Returns the validated definition of a new table, with the fields that the cluster rather than the client sets.
    fn new_definition(&self, table: &Table) -> Result<Table, Refusal> {
        let mut table = table.clone();
        table.created = if self.state.level >= Level(3) { self.now } else { 0 };
        table.before.clear();
        let is_copy = table.stream.take().is_some();
        // A restored table keeps the rows that its earlier TTLs have left in only some indexes.
        if self.state.level < TTL_HISTORY_LEVEL {
            table.ttl_changed = 0;
        }
        if self.state.level < REPLICA_COUNT_LEVEL {
            table.declared_replicas = 0;
        }
        let sources = std::mem::take(&mut table.column_sources);
        if self.state.level >= MERGE_LEVEL {
            table.record_sources(0, &sources);
        }
        if matches!(table.hidden, Some(Hidden::Dropped(_))) {
            return Err(Code::InvalidParameter.into());
        }

        // The rows of a table that is being restored keep their keys.
        if table.hidden.is_none() {
            for index in &mut table.indexes {
                index.escaped = self.uses_escaped_keys(index);
            }
        }
        table.share_time_units();
        table.resolve_majority();
        if table.hidden.is_none() && !is_copy {
            self.state.check_split_size(&table)?;
        }

        // A new table has no rows that an index could lack. A table that is being restored keeps the version at which
        // each index was added, because older rows are identified in that index by their content rather than their
        // position.
        let has_rows = table.hidden.is_some() && self.state.level >= Level(3);
        for index in &mut table.indexes {
            let version = if has_rows { index.added.version } else { 0 };
            index.added = Added { version, filling: false };
        }

        table.check().map_err(|reason| {
            Refusal::new(Code::InvalidParameter, format!("check TableMeta failed! {reason}"))
        })?;
        Ok(table)
    }

    /// Validates the placement of a new table, and returns the leader and the in-sync set of each partition.
    fn initial_members(
        &self,
        table: &Table,
        placement: &[Vec<TabletId>],
        unavailable: Option<&BTreeSet<TabletId>>,
    ) -> Result<Vec<(Member, Vec<Member>)>, Refusal> {
        if placement.is_empty() {
            // The proposer found too few tablets. The request is rejected here so that every retry gets the same reply.
            return Err(Code::TooFewTablets.into());
        }
        if placement.len() != table.partition_num as usize {
            return Err(Refusal::new(
                Code::InvalidParameter,
                "placement does not fit partition_num",
            ));
        }

        let in_sync_sets = placement.iter().map(|row| self.members(row, table, unavailable));
        let in_sync_sets = in_sync_sets.collect::<Result<Vec<_>, _>>()?;
        self.check_zones(
            table,
            placement.iter().cloned(),
            "start healthy tablets with --zone in more zones",
        )?;
        Ok(in_sync_sets)
    }

    /// Removes the table that an unfinished restore has left under the same name, if any.
    fn abandon_previous_restore(&mut self, table: &Table) {
        let previous = self.state.tables.values().find(|other| {
            matches!(other.hidden, Some(Hidden::Restoring(_)))
                && other.db == table.db
                && other.name == table.name
        });
        if let Some(previous) = previous {
            self.remove_table(previous.tid);
        }
    }

    /// Rejects a placement with which a partition could never accept a write, because of `min_insync_zones`.
    fn check_zones(
        &self,
        table: &Table,
        placement: impl Iterator<Item = Vec<TabletId>>,
        remedy: &str,
    ) -> Result<(), Refusal> {
        let required = table.options.min_insync_zones as usize;
        match placement.map(|tablets| self.state.zone_count(tablets)).min() {
            Some(zones) if zones < required => Err(Refusal::new(
                Code::InvalidParameter,
                format!(
                    "min_insync_zones={required} needs replicas in {required} zones, but they span {zones}: {remedy}"
                ),
            )),
            _ => Ok(()),
        }
    }

    /// Returns whether the keys of a new index are escaped. The client's value is ignored.
    pub(super) fn uses_escaped_keys(&self, index: &Index) -> bool {
        self.state.level >= Level(3) && !index.columns.is_empty()
    }

    /// Returns the leader and the members of a new partition, each with its tablet's registered incarnation.
    fn members(
        &self,
        row: &[TabletId],
        table: &Table,
        unavailable: Option<&BTreeSet<TabletId>>,
    ) -> Result<(Member, Vec<Member>), Refusal> {
        if row.len() != table.replica_num as usize
            || row.iter().collect::<BTreeSet<_>>().len() != row.len()
        {
            return Err(Refusal::new(Code::InvalidParameter, "placement does not fit replica_num"));
        }

        let mut members: Vec<Member> = Vec::with_capacity(row.len());
        for id in row {
            let tablet = self.tablet_of(*id)?;
            if unavailable.is_some_and(|tablets| tablets.contains(id)) {
                continue;
            }
            if !tablet.healthy {
                return Err(Code::TabletNotHealthy.into());
            }
            members.push(Member { tablet: *id, incarnation: tablet.incarnation, untrusted: false });
        }

        let available = members.iter().map(|member| member.tablet);
        if unavailable.is_some() && !self.state.meets_minimums_of(table, row.len(), available) {
            return Err(too_few_available(table));
        }
        let leader = members.first().copied().ok_or(Code::InvalidParameter)?;
        Ok((leader, members))
    }

    /// Changes a table's options. Tablets receive them with their next update. A write in progress may use the old or
    /// the new options, so only the weaker guarantee holds for it.
    pub(super) fn set_table(&mut self, db: &str, name: &str, changes: &OptionChanges) -> Outcome {
        let Some(table) = self.state.table(db, name) else {
            return Err(Refusal::new(Code::TableNotFound, "table does not exist!"));
        };
        let mut table = Table { options: changes.apply(table.options), ..table.clone() };
        if let Some(replicas) = changes.replicas {
            table.replica_num = replicas;
            table.declared_replicas = replicas;
            // A standby cannot set `min_insync`, and lowers the primary's value to its own count.
            if table.stream.is_some() && self.standby().is_ok() {
                table.options = table.options.for_replicas(replicas);
            }
        }
        table.resolve_majority();
        self.check_replica_count(&table, changes)?;
        table.check().map_err(|reason| Refusal::new(Code::InvalidParameter, reason))?;
        if changes.split_size_mb.is_some() {
            self.state.check_split_size(&table)?;
        }

        let tid = table.tid;
        if changes.min_insync_zones.is_some() {
            let placement = self.state.partitions_of(tid).map(|(_, partition)| {
                partition.replicas.iter().map(|replica| replica.tablet).collect()
            });
            self.check_zones(
                &table,
                placement,
                "start tablets with --zone in more zones, and run stela ops scaleout",
            )?;
        }

        let is_replicated = table.stream.is_some();
        self.note_sync_option(&table);
        self.state.tables.insert(tid, table);
        self.changed.insert(Key::Table(tid));

        if changes.replicas.is_some() {
            self.set_targets(tid);
            if is_replicated {
                self.revise_catalog();
            }
        }
        Ok(Reply::Done)
    }

    /// Records that the replicas of a table with `sync=interval` may lose their tails (R14).
    pub(super) fn note_sync_option(&mut self, table: &Table) {
        if matches!(table.options.sync, Sync::Interval(_)) {
            for (key, partition) in self.state.partitions.range_mut(PartitionKey::all_of(table.tid))
            {
                if !std::mem::replace(&mut partition.may_lose_tail, true) {
                    self.changed.insert(Key::Partition(*key));
                }
            }
        }
    }

    /// Replaces the definition of a table.
    pub(super) fn redefine(&mut self, mut table: Table) {
        let tid = table.tid;
        if self.state.level >= Level(3)
            && let Some(old) = self.state.tables.get(&tid)
        {
            table.replaces(old, self.now);
        }
        self.state.tables.insert(tid, table);
        self.changed.insert(Key::Table(tid));
    }

    pub(super) fn drop_table(&mut self, db: &str, name: &str) -> Outcome {
        let Some(table) = self.state.table(db, name) else {
            return Err(Refusal::new(Code::TableNotFound, "table does not exist!"));
        };
        let tid = table.tid;
        if self.state.level >= Level(2) {
            return self.hide(tid);
        }
        self.remove_table(tid);
        Ok(Reply::Done)
    }

    /// Permanently removes a table and its rows.
    pub(super) fn remove_table(&mut self, tid: TableId) {
        let Some(created_index) = self.state.tables.get(&tid).map(|table| table.created_index)
        else {
            return;
        };

        let keys: Vec<PartitionKey> =
            self.state.partitions_of(tid).map(|(pid, _)| PartitionKey { tid, pid }).collect();

        // The tombstone waits for every tablet that may have data, including those whose replica is being removed.
        let mut waiting = BTreeSet::new();
        for key in keys {
            if let Some(partition) = self.state.partitions.remove(&key) {
                if self.state.level >= Level(3) {
                    self.state.counters.uncleans += partition.uncleans;
                }
                waiting.extend(partition.replicas.iter().map(|replica| replica.tablet));
                for op in partition.queue {
                    self.end_op(op, OpStatus::Canceled, "the table was dropped");
                }
            }
            self.changed.insert(Key::Partition(key));

            if let Some(removals) = self.state.removals.remove(&key) {
                waiting.extend(removals.into_keys());
                self.changed.insert(Key::Removal(key));
            }
        }

        self.state.tables.remove(&tid);
        self.changed.insert(Key::Table(tid));
        if !waiting.is_empty() {
            let version = self.version();
            self.state.tombstones.insert(tid, Tombstone { created_index, waiting, version });
            self.changed.insert(Key::Tombstone(tid));
        }
    }

    /// Records that a tablet has deleted a dropped table. An unexpected confirmation succeeds without a change.
    pub(super) fn confirm_dropped(&mut self, tid: TableId, tablet: TabletId) -> Outcome {
        if self.state.tables.contains_key(&tid) {
            return Err(Code::TableExists.into());
        }

        let version = self.version();
        if let Some(tombstone) = self.state.tombstones.get_mut(&tid)
            && tombstone.waiting.remove(&tablet)
        {
            tombstone.version = version;
            if tombstone.waiting.is_empty() {
                self.state.tombstones.remove(&tid);
            }
            self.changed.insert(Key::Tombstone(tid));
        }
        Ok(Reply::Done)
    }
}

fn too_few_available(table: &Table) -> Refusal {
    let text = format!(
        "too few tablets are available for table {} with min_insync={} and min_insync_zones={}: start the offline tablets",
        table.full_name(),
        table.options.min_insync,
        table.options.min_insync_zones
    );
    Refusal::new(Code::TooFewTablets, text)
}

pub(super) fn new_replica(tablet: TabletId) -> Replica {
    Replica { tablet, was_leader: false, held: false, doubt: None, is_new: false }
}

/// Returns a partition in its first known epoch, with the given in-sync set.
pub(super) fn initial_partition(
    epoch: Epoch,
    leader: Member,
    in_sync: Vec<Member>,
    version: Version,
    may_lose_tail: bool,
) -> Partition {
    let replicas = in_sync.iter().map(|member| new_replica(member.tablet)).collect();
    let leadership = Leadership { epoch, leader: leader.tablet, ..Default::default() };
    Partition {
        replicas,
        epoch,
        leader: leader.tablet,
        leader_incarnation: leader.incarnation,
        in_sync,
        version,
        history: vec![leadership],
        may_lose_tail,
        ..Default::default()
    }
}
