//! Applies the changes by which a standby follows its primary.
//!
//! Invariants: the version of the copied catalog never decreases. Columns and indexes are only appended, as on the
//! primary.

use stela_types::code::{Code, Refusal};
use stela_types::ids::{Epoch, PartitionKey, StreamId, TabletId};
use stela_types::options::REPLICA_COUNT_LEVEL;
use stela_types::schema::Table;

use super::{Step, stale};
use crate::divergence::CatalogRecord;
use crate::object::Key;
use crate::op::OpKind;
use crate::reply::Reply;
use crate::standby::{CatalogChange, CatalogVersion, REPLICATION, WATERMARKS};
use crate::state::{Leadership, MAX_HISTORY_EPOCHS};

impl Step<'_> {
    pub(super) fn mirror(
        &mut self,
        version: CatalogVersion,
        change: &CatalogChange,
    ) -> Result<(), Refusal> {
        let mut replication = self.standby()?;
        let is_outdated = replication.mirrored.is_some_and(|mirrored| version < mirrored);
        if version.generation != replication.role.generation() || is_outdated {
            return Err(stale("the standby has a newer catalog"));
        }

        match change {
            CatalogChange::Membership(membership) => {
                let previous = std::mem::replace(&mut replication.membership, membership.clone());
                let removed =
                    previous.sites.into_keys().filter(|id| !membership.sites.contains_key(id));
                self.update_peer_record(|record| record.removed.extend(removed));
            }
            CatalogChange::Users(users) => self.replace_users(users)?,
            CatalogChange::CreateDatabase(name) => drop(self.create_database(name)?),
            CatalogChange::DropDatabase(name) => drop(self.drop_database(name)?),
            CatalogChange::CreateTable(table, placement) => {
                self.create_mirror(table, placement)?;
                self.count_failovers(version.generation);
            }
            CatalogChange::TableDefaults(db, defaults) => {
                self.replace_table_defaults(db, defaults)?
            }
            CatalogChange::Redefine(table) => self.redefine_mirror(table)?,
            CatalogChange::Unlink(stream) => self.unlink(*stream)?,
            CatalogChange::Reconciled => replication.reconciled = version.generation.lineage,
            CatalogChange::Record(record) => {
                self.follow_replica_counts(record);
                self.update_catalog_record(|stored| stored.clone_from(record))
            }
        }

        replication.mirrored = Some(version);
        self.store_setting(REPLICATION, &replication);
        Ok(())
    }

    /// Changes the replica count of each table for which `record` shows a new count on the primary (R22d). A count that
    /// an operator has set on the standby stays until then.
    fn follow_replica_counts(&mut self, record: &CatalogRecord) {
        if self.state.level < REPLICA_COUNT_LEVEL {
            return;
        }

        let stored = self.state.catalog_record();
        let changed = self.state.replicated_tables().filter_map(|(stream, table)| {
            let own = table.replica_num.max(table.declared_replicas);
            let previous = stored.declared.get(&stream).map_or(own, |known| known.replica_num);
            // A table has no entry while it is just as on the primary.
            let current =
                record.declared.get(&stream).map_or(table.replica_num, |new| new.replica_num);
            (current != previous && current != own).then_some((table.tid, current))
        });
        for (tid, replicas) in changed.collect::<Vec<_>>() {
            self.follow_replica_count(tid, replicas);
        }
    }

    fn replicated_table(&self, stream: Option<StreamId>) -> Result<&Table, Refusal> {
        let entry = self.state.replicated_tables().find(|(id, _)| Some(*id) == stream);
        entry.map(|(_, table)| table).ok_or_else(|| Code::TableNotFound.into())
    }

    pub(super) fn create_mirror(
        &mut self,
        source: &Table,
        placement: &[Vec<TabletId>],
    ) -> Result<(), Refusal> {
        if self.replicated_table(source.stream).is_ok() {
            return Err(Code::TableExists.into());
        }

        // The rows keep the key encoding and the index numbers that they have on the primary.
        if let Reply::Created(tid) = self.create_table(source, placement)?
            && let Some(table) = self.state.tables.get_mut(&tid)
        {
            table.stream = source.stream;
            table.indexes.clone_from(&source.indexes);
            table.ttl_changed = source.ttl_changed;
        }
        Ok(())
    }

    pub(super) fn redefine_mirror(&mut self, table: &Table) -> Result<(), Refusal> {
        let local = self.replicated_table(table.stream)?;
        if table.columns.len() < local.columns.len()
            || table.indexes.len() < local.indexes.len()
            || table.partition_num != local.partition_num
            || table.tid != local.tid
        {
            return Err(stale("the standby has a newer definition"));
        }
        if table.hidden.is_none() {
            self.check_database_exists(table)?;
            if self.state.table(&table.db, &table.name).is_some_and(|other| other.tid != table.tid)
            {
                return Err(Code::TableExists.into());
            }
        }
        table.check().map_err(|reason| Refusal::new(Code::InvalidParameter, reason))?;

        let mut table = Table { before: local.before.clone(), ..table.clone() };
        // The replica count may have changed since the definition was planned.
        if self.state.level >= REPLICA_COUNT_LEVEL {
            table.replica_num = local.replica_num;
            table.declared_replicas = local.declared_replicas;
            table.options = table.options.for_replicas(table.replica_num);
            table.options.min_insync_zones = table.options.min_insync_zones.min(table.replica_num);
        }
        self.note_sync_option(&table);
        self.redefine(table);
        Ok(())
    }

    /// Drops a table that the primary lacks, and stops replicating it.
    fn unlink(&mut self, stream: StreamId) -> Result<(), Refusal> {
        let table = self.replicated_table(Some(stream))?;
        let tid = table.tid;
        if table.hidden.is_none() {
            self.hide(tid)?;
        }

        self.state.tables.entry(tid).and_modify(|table| table.stream = None);
        self.changed.insert(Key::Table(tid));
        self.forget_divergence(stream);
        Ok(())
    }

    /// Extends a parent's repair and stored watermark to the child that has just split off, which has the same entries.
    pub(super) fn inherit_replication(&mut self, parent: PartitionKey, child: PartitionKey) {
        let stream = self.state.tables.get(&parent.tid).and_then(|table| table.stream);
        let Some(stream) = stream else { return };

        if self.state.awaits_repair(parent) {
            self.update_divergence(|divergence| {
                if let Some(repair) = divergence.repairs.get_mut(&stream) {
                    repair.partitions.insert(child.pid);
                }
            });
        }

        // The child's inherited count adds to the table's rollbacks, although no entry was lost.
        if let Some(partition) = self.state.partitions.get(&child)
            && let Some(mut watermarks) = self.state.stored_watermarks()
            && let Some((_, rollbacks)) = watermarks.tables.get_mut(&child.tid)
        {
            *rollbacks = rollbacks.wrapping_add(partition.uncleans_known());
            self.store_setting(WATERMARKS, &watermarks);
        }
    }

    /// Lets the leader of `epoch` remove committed entries (X7). As after an unclean election, it is then the only
    /// member of the in-sync set, and its followers may truncate such entries. One epoch is skipped, so that the leader
    /// can assign it to the entries of the primary's snapshot.
    pub(super) fn reset_partition(
        &mut self,
        key: PartitionKey,
        epoch: Epoch,
    ) -> Result<(), Refusal> {
        let is_repair = self.state.awaits_repair(key);
        if !is_repair {
            self.standby()?;
        }

        let partition = self.partition(key)?;
        let version = self.version();
        let leader = partition.leader;
        if partition.epoch != epoch
            || partition.switch.is_some()
            || !self.state.is_leader_running(partition)
            || !self.state.is_electable(partition, leader)
        {
            return Err(stale("the leader has changed, or is about to change"));
        }

        let Some(partition) = self.state.partitions.get_mut(&key) else { return Ok(()) };
        partition.epoch = epoch.next().next();
        let in_sync = partition.member(leader).copied().into_iter().collect();
        partition.set_in_sync(in_sync, self.state.level);
        partition.revoke_all_eligibility();
        partition.version = version;
        partition.last_unclean = partition.epoch;
        partition.resets += 1;

        partition.history.push(Leadership {
            epoch: partition.epoch,
            leader,
            surrendered: Some(leader),
            spread: true,
            ..Leadership::default()
        });
        partition.history.drain(..partition.history.len().saturating_sub(MAX_HISTORY_EPOCHS));
        self.changed.insert(Key::Partition(key));

        let remark = if is_repair {
            "the partition is repaired from another cluster"
        } else {
            "the partition is aligned with the primary's"
        };
        self.record_with_remark(OpKind::ChangeLeader, key, leader, true, remark);
        Ok(())
    }
}
