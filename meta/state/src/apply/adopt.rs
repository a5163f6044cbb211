//! Adopts replicas that exist on tablets but not in the metadata, because they were created after the saved state from
//! which the nameservers were recovered.
//!
//! Invariants: as after a recovery ([`crate::recovery`]), no replica is trusted. A partition waits until all of its
//! replicas have reported, and the one with the longest log leads (R15). An adopted table keeps its id and creation
//! index, by which its tablets identify it. In a known table, only partitions that are waiting for adoption are
//! changed, and those are added that later splits have created.

use std::collections::BTreeSet;

use stela_types::code::{Code, Refusal};
use stela_types::ids::{Epoch, PartitionId, PartitionKey, TableId, TabletId};
use stela_types::level::Level;
use stela_types::schema::{Sync, Table};
use stela_types::wire::Member;

use super::catalog::{initial_partition, new_replica};
use super::{Outcome, Step};
use crate::object::Key;
use crate::order::AdoptedReplicas;
use crate::recovery::{RECOVERY_EPOCH_GAP, UNKNOWN_INCARNATION};
use crate::reply::Reply;
use crate::state::{Doubt, Partition, Replica};

impl Step<'_> {
    pub(super) fn adopt(&mut self, table: &Table, partitions: &[AdoptedReplicas]) -> Outcome {
        let tid = table.tid;
        let existing = self.state.tables.get(&tid);
        if existing.is_some_and(|existing| existing.created_index == table.created_index) {
            return self.adopt_into_known_table(table, partitions);
        }

        let is_id_taken = existing.is_some() || self.state.tombstones.contains_key(&tid);
        if is_id_taken || self.state.table(&table.db, &table.name).is_some() {
            return Err(Code::TableExists.into());
        }
        table.check().map_err(|what| Refusal::new(Code::InvalidParameter, what))?;
        let complete = partitions.len() == table.partition_num as usize;
        if !complete || table.created_index == 0 || table.created_index > self.index {
            let text = "the definition does not fit what the tablets have";
            return Err(Refusal::new(Code::InvalidParameter, text));
        }

        // The partitions are built before anything is stored, because an unknown endpoint rejects the whole order.
        let partitions = partitions.iter().map(|replicas| self.adopted_partition(table, replicas));
        let partitions = partitions.collect::<Result<Vec<_>, _>>()?;

        if !table.db.is_empty() && !self.state.databases.contains_key(&table.db) {
            self.create_database(&table.db)?;
        }
        self.state.counters.table = self.state.counters.table.max(tid.0);

        // A repair may have restored the table from a standby under another table ID.
        let is_taken = |stream| {
            self.state.level >= stela_standby::REPAIR_LEVEL
                && self.state.table_of_stream(stream).is_some()
        };
        let stream =
            table.stream.filter(|stream| self.state.replication().is_some() && !is_taken(*stream));
        self.state.tables.insert(tid, Table { hidden: None, stream, ..table.clone() });
        self.changed.insert(Key::Table(tid));

        for (pid, partition) in (0..).zip(partitions) {
            let key = PartitionKey { tid, pid: PartitionId(pid) };
            self.state.partitions.insert(key, partition);
            self.changed.insert(Key::Partition(key));
            self.add_missed_replicas(table, key);
        }
        Ok(Reply::Created(tid))
    }

    /// Gives an adopted child that has too few replicas further ones on its parent's tablets, because a tablet that was
    /// down during the split has never created its own. They start outside the in-sync set.
    fn add_missed_replicas(&mut self, table: &Table, key: PartitionKey) {
        let Some(pid) = table.partitioning().parent_of(key.pid) else { return };
        let Some(parent) = self.state.partitions.get(&PartitionKey { pid, ..key }) else { return };
        let tablets: Vec<TabletId> = parent.replicas.iter().map(|replica| replica.tablet).collect();

        let Some(child) = self.state.partitions.get_mut(&key) else { return };
        for tablet in tablets {
            if child.replicas.len() < table.replica_num as usize && child.replica(tablet).is_none()
            {
                child.replicas.push(new_replica(tablet));
            }
        }
    }

    /// Adds replicas to a known table, and the partitions into which it has split since its state was saved.
    fn adopt_into_known_table(&mut self, found: &Table, partitions: &[AdoptedReplicas]) -> Outcome {
        let tid = found.tid;
        let known = self.state.tables.get(&tid).ok_or(Code::TableNotFound)?;
        if found.split.is_none() || found.partition_num <= known.partition_num {
            return self.adopt_replicas(tid, partitions);
        }

        let was_recovered =
            self.state.partitions_of(tid).any(|(_, partition)| partition.began_again.is_some());
        let is_descendant = found.partitioning().initial() == known.partitioning().initial();
        if !was_recovered || !is_descendant || partitions.len() != found.partition_num as usize {
            let text =
                format!("table {} cannot have split into the listed partitions", known.full_name());
            return Err(Refusal::new(Code::InvalidParameter, text));
        }
        let grown =
            Table { partition_num: found.partition_num, split: found.split, ..known.clone() };
        grown.validate()?;

        // The children are built before anything is stored, because an unknown endpoint rejects the whole order.
        let mut children = Vec::new();
        for (pid, replicas) in (0..).zip(partitions).skip(known.partition_num as usize) {
            let child = if replicas.endpoints.is_empty() {
                self.lost_child(found, pid)?
            } else {
                self.adopted_partition(found, replicas)?
            };
            children.push((PartitionKey::new(tid.0, pid), child));
        }

        let reply = self.adopt_replicas(tid, partitions)?;
        for (key, child) in children {
            self.state.partitions.insert(key, child);
            self.changed.insert(Key::Partition(key));
            self.add_missed_replicas(&grown, key);
        }
        self.note_sync_option(&grown);
        self.redefine(grown);
        Ok(reply)
    }

    /// Returns a child of which no replica was found. It gets empty replicas on the tablets of its first ancestor, and
    /// has no leader until an operator decides (R16). The next adoption can still add a tablet that has returned.
    fn lost_child(&self, table: &Table, pid: u32) -> Result<Partition, Refusal> {
        let ancestor_pid = pid % table.partitioning().initial();
        let ancestor = self.partition(PartitionKey::new(table.tid.0, ancestor_pid))?;
        let endpoints = ancestor.replicas.iter().map(|replica| self.state.endpoint(replica.tablet));
        let replicas = AdoptedReplicas { epoch: ancestor.epoch, endpoints: endpoints.collect() };

        let mut child = self.adopted_partition(table, &replicas)?;
        child.copies_unknown = true;
        for replica in &mut child.replicas {
            replica.doubt = Some(Doubt::Disk);
        }
        Ok(child)
    }

    /// Returns a partition of an adopted table, in which no replica is trusted.
    fn adopted_partition(
        &self,
        table: &Table,
        replicas: &AdoptedReplicas,
    ) -> Result<Partition, Refusal> {
        let tablets = self.tablets_of(replicas)?;
        let leader = untrusted_member(*tablets.first().ok_or(Code::PidNotFound)?);
        let in_sync = tablets.into_iter().map(untrusted_member).collect();
        let epoch = Epoch(replicas.epoch.0.saturating_add(RECOVERY_EPOCH_GAP));
        let may_lose_tail = matches!(table.options.sync, Sync::Interval(_));

        let mut partition =
            initial_partition(epoch, leader, in_sync, self.version(), may_lose_tail);
        for replica in &mut partition.replicas {
            replica.doubt = Some(Doubt::Tail);
        }

        // The number of past unclean elections is unknown.
        partition.began_again = (self.state.level >= Level(3)).then_some(self.version());
        Ok(partition)
    }

    /// Returns the tablets that hold replicas of a partition.
    fn tablets_of(&self, partition: &AdoptedReplicas) -> Result<BTreeSet<TabletId>, Refusal> {
        partition.endpoints.iter().map(|endpoint| self.tablet_at(endpoint)).collect()
    }

    /// Adds the discovered replicas to a known table and stops waiting for more.
    fn adopt_replicas(&mut self, tid: TableId, partitions: &[AdoptedReplicas]) -> Outcome {
        let copies = partitions.iter().map(|partition| self.tablets_of(partition));
        let copies = copies.collect::<Result<Vec<_>, _>>()?;
        let version = self.version();

        for (pid, tablets) in (0..).zip(copies) {
            let key = PartitionKey { tid, pid: PartitionId(pid) };
            let partition =
                self.state.partitions.get_mut(&key).filter(|partition| partition.copies_unknown);
            let Some(partition) = partition else { continue };

            for tablet in tablets {
                if partition.replica(tablet).is_none() {
                    let doubt = Some(Doubt::Tail);
                    partition.replicas.push(Replica {
                        tablet,
                        was_leader: false,
                        held: false,
                        doubt,
                        is_new: false,
                    });
                    partition.in_sync.push(untrusted_member(tablet));
                }
            }

            partition.copies_unknown = false;
            partition.version = version;
            self.changed.insert(Key::Partition(key));
        }
        Ok(Reply::Created(tid))
    }
}

fn untrusted_member(tablet: TabletId) -> Member {
    Member { tablet, incarnation: UNKNOWN_INCARNATION, untrusted: true }
}
