//! Users change the tables of the primary, and the standbys follow its catalog with the real planner.

use stela_meta_state::command::Command;
use stela_meta_state::order::{Alter, Order, TableRef};
use stela_meta_state::standby::{CatalogChange, StandbyChange};
use stela_meta_state::standby_catalog::{self, Catalog, TableReadiness};
use stela_standby::revisions::Revisions;
use stela_standby::role::Mode;
use stela_types::ids::{PartitionId, StreamId, TableId, TabletId};
use stela_types::schema::{Column, ColumnType, Index, OptionChanges, Table};

use super::cluster::TABLETS;
use super::mistake::Mistake;
use super::oracle::Verdict;
use super::partition::Partition;
use super::report::Event;
use super::world::{MAX_TABLES, World};

fn column(name: String) -> Column {
    Column { name, kind: ColumnType::Varchar, not_null: false }
}

/// Returns the placement of a table.
pub(super) fn placement(table: &Table) -> Vec<Vec<TabletId>> {
    vec![(1..=table.replica_num).map(TabletId).collect()]
}

impl World {
    /// Returns a cluster's table of this partition, even if it is dropped.
    pub(super) fn table(&self, cluster: usize, partition: usize) -> Option<&Table> {
        self.clusters[cluster].state.table_of_stream(self.streams[partition])
    }

    pub(super) fn is_visible(&self, cluster: usize, partition: usize) -> bool {
        self.table(cluster, partition).is_some_and(|table| table.hidden.is_none())
    }

    fn partition_of(&self, stream: StreamId) -> usize {
        self.streams.iter().position(|id| *id == stream).unwrap_or(usize::MAX)
    }

    /// Creates a table, if the cluster is the primary.
    pub(super) fn create_table(&mut self, cluster: usize) -> Verdict {
        let name = format!("t{}", self.streams.len());
        let table = Table {
            columns: vec![column("key".into())],
            indexes: vec![Index::new("by_key", &["key"])],
            ..Table::new(&name, 1, 1)
        };
        if !self.clusters[cluster]
            .apply(Command::CreateTable { placement: placement(&table), table }, self.time_ms)
        {
            return Ok(());
        }

        let stream = self.clusters[cluster].state.table("", &name).and_then(|table| table.stream);
        let stream = stream.filter(|stream| !self.streams.contains(stream));
        self.streams.push(stream.ok_or("a new table has no stream ID of its own")?);

        // A partition has the same index in every cluster, even before the table exists there.
        for other in 0..self.clusters.len() {
            let partition = self.empty_partition(other);
            self.clusters[other].partitions.push(partition);
        }
        self.record(Event::TableChange, cluster, format_args!("creates {name}"));
        Ok(())
    }

    pub(super) fn empty_partition(&mut self, cluster: usize) -> Partition {
        Partition::new(self.clusters[cluster].role, self.new_nonce())
    }

    /// Creates, alters, resizes, drops, undrops or purges a table, if the cluster is the primary.
    pub(super) fn change_table(&mut self, cluster: usize, partition: usize) -> Verdict {
        let choice = self.random.below(10);
        if choice >= 7 && self.streams.len() < MAX_TABLES {
            return self.create_table(cluster);
        }

        let Some(table) = self
            .table(cluster, partition)
            .filter(|_| self.clusters[cluster].role.mode() == Mode::Primary)
        else {
            return Ok(());
        };

        let id = TableRef::Id(table.tid);
        let command = match (table.hidden, choice) {
            (None, 0) => Command::DropTable { db: String::new(), name: table.name.clone() },
            (None, 1..=3) => {
                let replicas = Some(1 + self.time_ms as u32 % TABLETS);
                let changes = OptionChanges { replicas, ..Default::default() };
                Command::SetTable { db: String::new(), name: table.name.clone(), changes }
            }
            (None, _) => Command::Order(Order::Alter {
                table: id,
                change: Alter::AddColumn(column(format!("c{}", self.time_ms))),
            }),
            (Some(_), 0) => Command::Purge { tid: table.tid },
            (Some(_), _) => Command::Order(Order::Undrop { table: id, name: String::new() }),
        };

        let is_undrop = matches!(command, Command::Order(Order::Undrop { .. }));
        let event = if is_undrop { Event::Undrop } else { Event::TableChange };
        self.record(event, cluster, format_args!("partition {partition}: {command:?}"));
        self.clusters[cluster].apply(command, self.time_ms);

        if !self.is_visible(cluster, partition) {
            self.oracle.on_drop(partition);
        }
        if self.table(cluster, partition).is_none() {
            self.erase(cluster, partition);
        }
        Ok(())
    }

    /// Deletes the log of a partition whose table is gone.
    pub(super) fn erase(&mut self, cluster: usize, partition: usize) {
        let empty = self.empty_partition(cluster);
        let state = &mut self.clusters[cluster].partitions[partition];
        self.oracle.on_removal(&state.leader.log, self.time_ms);
        *state = Partition { lost_and_found: std::mem::take(&mut state.lost_and_found), ..empty };
    }

    /// Stores the primary's catalog, unless the standby has a newer one.
    pub(super) fn receive_catalog(&mut self, cluster: usize, mut catalog: Catalog) {
        if self.makes(Mistake::AssumeCatalogHistory) {
            catalog.revisions = Revisions::new(&[1]);
        }

        let is_newer = catalog.version.index >= self.highest_catalog_index(cluster);
        let standby = &mut self.clusters[cluster];
        if is_newer && catalog.version.generation == standby.role.generation() {
            standby.controller.catalog = Some(catalog);
            standby.controller.is_current = false;
            self.follow_catalog(cluster);
        }
    }

    pub(super) fn highest_catalog_index(&self, cluster: usize) -> u64 {
        let standby = &self.clusters[cluster];
        let received = standby.controller.catalog.as_ref().map(|catalog| catalog.version);
        let applied = standby.state.replication().and_then(|replication| replication.mirrored);
        let current =
            received.max(applied).filter(|version| version.generation == standby.role.generation());
        current.map_or(0, |version| version.index)
    }

    /// Runs one pass of a standby's planner. Its changes may be interrupted at any point.
    pub(super) fn follow_catalog(&mut self, cluster: usize) {
        self.record_divergence(cluster);
        let standby = &self.clusters[cluster];
        let catalog = standby.controller.catalog.as_ref();
        let Some(catalog) =
            catalog.filter(|catalog| catalog.version.generation == standby.role.generation())
        else {
            return;
        };

        let readiness = |tid: TableId| {
            let partition =
                self.partition_of(standby.state.tables[&tid].stream.unwrap_or_default());
            TableReadiness {
                filled_version: u32::MAX,
                is_saved: standby.partitions[partition].is_saved(),
            }
        };
        let version = catalog.version;
        let plan = standby_catalog::plan(
            &standby.state,
            catalog,
            readiness,
            |table| Some(placement(table)),
            self.time_ms,
        );

        for stream in plan.abandoned {
            let partition = self.partition_of(stream);
            let state = &mut self.clusters[cluster].partitions[partition];
            state.lost_and_found.extend(&state.leader.log);
        }
        self.clusters[cluster].controller.followed = plan.followed;
        self.clusters[cluster].controller.is_current = plan.is_current;

        for change in plan.changes {
            if self.random.chance(100)
                || !self.change(cluster, StandbyChange::Mirror(version, Box::new(change.clone())))
            {
                break;
            }

            match change {
                CatalogChange::Unlink(stream) => self.erase(cluster, self.partition_of(stream)),
                CatalogChange::CreateTable(table, _) => {
                    self.update_view(cluster, self.partition_of(table.stream.unwrap_or_default()))
                }
                CatalogChange::Record(record) if !record.held.is_empty() => {
                    self.record(Event::TableHeld, cluster, format_args!("{:?}", record.held))
                }
                _ => {}
            }
        }
    }

    /// Stores which of a standby's visible partitions have diverged.
    fn record_divergence(&mut self, cluster: usize) {
        let standby = &self.clusters[cluster];
        let is_diverged = |partition: &usize| {
            standby.partitions[*partition].is_diverged && self.is_visible(cluster, *partition)
        };
        let diverged = (0..self.streams.len()).filter(is_diverged);
        let diverged =
            diverged.map(|partition| (self.streams[partition], [PartitionId(0)].into())).collect();

        if standby.divergence.partitions != diverged {
            self.change(cluster, StandbyChange::RecordDivergence(diverged));
        }
    }
}
