//! Records the history of the catalog, the diverged partitions of a standby, and repairs (X15 to X17).
//!
//! Invariants: none of this is stored below format level 5. A repair lasts only for the generation in which it was
//! ordered, and no switchover starts meanwhile.

use std::collections::{BTreeMap, BTreeSet};

use stela_standby::REPAIR_LEVEL;
use stela_standby::revisions::Revisions;
use stela_types::code::{Code, Refusal};
use stela_types::ids::{PartitionId, StreamId};
use stela_types::route::murmur64;
use stela_types::schema::{Index, OptionChanges, Table};

use super::Step;
use super::standby_group::{invalid, not_replicating};
use crate::divergence::{
    CATALOG, CatalogRecord, DIVERGENCE, Divergence, Durability, PEERS, PeerRecord, Repair,
    RestoredTable,
};

impl Step<'_> {
    pub(super) fn update_catalog_record(&mut self, change: impl FnOnce(&mut CatalogRecord)) {
        if self.state.level >= REPAIR_LEVEL {
            let mut record = self.state.catalog_record();
            change(&mut record);
            self.store_setting(CATALOG, &record);
        }
    }

    pub(super) fn update_peer_record(&mut self, change: impl FnOnce(&mut PeerRecord)) {
        if self.state.level >= REPAIR_LEVEL {
            let mut record = self.state.peer_record();
            change(&mut record);
            self.store_setting(PEERS, &record);
        }
    }

    pub(super) fn update_divergence(&mut self, change: impl FnOnce(&mut Divergence)) {
        let mut divergence = self.state.divergence();
        change(&mut divergence);
        if divergence == Divergence::default() {
            self.remove_setting(DIVERGENCE);
        } else {
            self.store_setting(DIVERGENCE, &divergence);
        }
    }

    /// On a primary, appends a revision to the history of the catalog. Its ID is a hash that includes the time, because
    /// a cluster that was rolled back uses the same Raft indexes again for other changes.
    pub(super) fn revise_catalog(&mut self) {
        let Some(replication) =
            self.state.replication().filter(|replication| !replication.is_standby())
        else {
            return;
        };

        let origin = [replication.role.cluster().0, self.index, self.now].map(u64::to_le_bytes);
        self.update_catalog_record(|record| {
            let previous = record.revisions.ids().last().copied().unwrap_or(0);
            record.revisions.push(murmur64(origin.as_flattened(), previous));
        });
    }

    /// Records the options that a user has set on a table whose durability this cluster has adapted. `previous` is the
    /// table before the change.
    pub(super) fn declare_options(&mut self, previous: Option<&Table>, changes: &OptionChanges) {
        let Some((stream, previous)) = previous.and_then(|table| Some((table.stream?, table)))
        else {
            return;
        };

        // A standby keeps the replica count of the primary on record, to notice when that one changes.
        if changes.replicas.is_some() && self.standby().is_ok() {
            let replica_num = previous.replica_num.max(previous.declared_replicas);
            let durability = Durability { replica_num, ..Durability::of(previous) };
            self.update_catalog_record(|record| {
                record.declared.entry(stream).or_insert(durability);
            });
            return;
        }

        self.update_catalog_record(|record| {
            if let Some(declared) = record.declared.get_mut(&stream) {
                declared.replica_num = changes.replicas.unwrap_or(declared.replica_num);
                if let Some(min_insync) = changes.min_insync {
                    declared.min_insync = min_insync;
                    declared.min_insync_majority = changes.min_insync_majority;
                }
                declared.ack = changes.ack.unwrap_or(declared.ack);
                declared.sync = changes.sync.unwrap_or(declared.sync);
            }
        });
    }

    /// Makes the tables of a promoted standby the catalog.
    pub(super) fn take_over_catalog(&mut self) {
        self.remove_setting(DIVERGENCE);
        self.update_catalog_record(|record| {
            if !record.is_applied {
                record.revisions = Revisions::default();
            }
            record.is_applied = true;
            record.held.clear();
        });
        self.revise_catalog();
    }

    /// Raises the index of the catalog above one that a standby received before this cluster was rolled back.
    pub(super) fn advance_catalog(&mut self, seen: u64) -> Result<(), Refusal> {
        self.state.replication().ok_or_else(not_replicating)?;
        let offset = seen.saturating_add(1).saturating_sub(self.index);
        self.update_peer_record(|record| record.index_offset = record.index_offset.max(offset));
        Ok(())
    }

    pub(super) fn record_divergence(
        &mut self,
        partitions: &BTreeMap<StreamId, BTreeSet<PartitionId>>,
    ) -> Result<(), Refusal> {
        self.standby()?;
        self.update_divergence(|divergence| divergence.partitions.clone_from(partitions));
        Ok(())
    }

    pub(super) fn begin_repair(
        &mut self,
        stream: StreamId,
        repair: &Repair,
        restored: Option<&RestoredTable>,
    ) -> Result<(), Refusal> {
        let replication = self.state.replication().ok_or_else(not_replicating)?;
        if !replication.is_standby() {
            replication.check_writable()?;
        } else if repair.from != replication.role.generation().primary || restored.is_some() {
            return Err(invalid("the primary has changed: check the status and repeat the repair"));
        }
        if self.state.divergence().repairs.contains_key(&stream) {
            return Err(invalid(
                "the table is already being repaired: wait for that repair, or cancel it",
            ));
        }

        if let Some(restored) = restored {
            // The split and the repair reach the catalog together. A split alone would make the source follow.
            let split_target = self.state.split_for_repair(stream, repair)?;
            self.restore_table(stream, restored)?;
            if let Some(target) = split_target {
                self.add_split_job(restored.table.clone(), target, 0);
            }
        } else if self.state.table_of_stream(stream).is_none() {
            return Err(Code::TableNotFound.into());
        }

        self.forget_cancellation(stream);
        self.count_failovers(replication.role.generation());
        self.update_divergence(|divergence| {
            divergence.repairs.insert(stream, repair.clone());
        });
        Ok(())
    }

    /// Gives the primary a table as a standby has kept it.
    fn restore_table(&mut self, stream: StreamId, restored: &RestoredTable) -> Result<(), Refusal> {
        let RestoredTable { table, placement } = restored;
        if table.stream != Some(stream) || table.hidden.is_some() {
            return Err(Code::InvalidParameter.into());
        }
        if self.state.table_of_stream(stream).is_some() {
            self.redefine_mirror(table)?;
        } else {
            self.create_mirror(table, placement)?;
        }
        self.revise_catalog();
        Ok(())
    }

    /// Removes partitions from a repair, which ends with its last one.
    pub(super) fn end_repair(&mut self, id: u64, partitions: &BTreeSet<PartitionId>) {
        self.update_divergence(|divergence| {
            for repair in divergence.repairs.values_mut().filter(|repair| repair.id == id) {
                repair.partitions.retain(|pid| !partitions.contains(pid));
            }
        });
        self.remove_repairs(|repair| repair.partitions.is_empty());
    }

    pub(super) fn cancel_repair(&mut self, id: u64) {
        let repairs = self.state.divergence().repairs;
        if let Some((stream, _)) = repairs.into_iter().find(|(_, repair)| repair.id == id) {
            self.update_peer_record(|record| record.canceled_repairs.extend([stream]));
            self.remove_repairs(|repair| repair.id == id);
        }
    }

    fn forget_cancellation(&mut self, stream: StreamId) {
        if self.state.peer_record().canceled_repairs.contains(&stream) {
            self.update_peer_record(|record| {
                record.canceled_repairs.retain(|other| *other != stream)
            });
        }
    }

    /// Removes the repairs that have finished or are canceled.
    pub(super) fn remove_repairs(&mut self, has_ended: impl Fn(&Repair) -> bool) {
        let repairs = self.state.divergence().repairs;
        self.update_divergence(|divergence| {
            divergence.repairs.retain(|_, repair| !has_ended(repair))
        });
        for (stream, repair) in repairs.into_iter().filter(|(_, repair)| has_ended(repair)) {
            if let Some(filled_version) = repair.filled_version {
                self.repeat_backfills(stream, filled_version);
            }
        }
    }

    /// Backfills the indexes that were added after `filled_version` again, because some of the rows lack them.
    fn repeat_backfills(&mut self, stream: StreamId, filled_version: u32) {
        let table = self.state.table_of_stream(stream);
        let Some(mut table) =
            table.filter(|table| table.has_schema() && table.hidden.is_none()).cloned()
        else {
            return;
        };
        let is_incomplete = |index: &Index| !index.deleted && index.added.version > filled_version;
        if !table.indexes.iter().any(is_incomplete) {
            return;
        }

        for index in &mut table.indexes {
            index.added.filling |= is_incomplete(index);
        }
        let tid = table.tid;
        self.redefine(table);
        self.start_backfill(tid);
    }

    /// Forgets the divergence and the repair of a table that is no longer replicated.
    pub(super) fn forget_divergence(&mut self, stream: StreamId) {
        self.forget_cancellation(stream);
        self.update_divergence(|divergence| {
            divergence.partitions.remove(&stream);
            divergence.repairs.remove(&stream);
        });
    }
}
