//! Changes the number of replicas that a table should have, and gives its partitions their targets (R22d).
//!
//! Invariant: a partition has a target only until it has reached it, or an operator has decided otherwise.

use std::cmp::Ordering;

use stela_types::code::{Code, Refusal};
use stela_types::ids::{PartitionKey, TableId};
use stela_types::plural::pluralize;
use stela_types::schema::{OptionChanges, Table};

use super::{Outcome, Step, stale};
use crate::object::Key;
use crate::reply::Reply;
use crate::state::Partition;

impl Step<'_> {
    /// Checks that `changed`, the definition after `changes`, can be reached without stopping writes.
    pub(super) fn check_replica_count(
        &self,
        changed: &Table,
        changes: &OptionChanges,
    ) -> Result<(), Refusal> {
        let refused = |text: String| Err(Refusal::new(Code::InvalidParameter, text));
        let options = changed.options;

        if let Some(replicas) = changes.replicas {
            let current = self.state.tables.get(&changed.tid).map_or(0, |table| table.replica_num);
            let tablets = self.state.cluster_size().tablets;
            if replicas > current.max(tablets) {
                let available = pluralize(tablets, "tablet", "tablets");
                let text = format!(
                    "replicas={replicas} needs {replicas} tablets, and the cluster has {available}: add tablets first"
                );
                return Err(Refusal::new(Code::TooFewTablets, text));
            }
            for (name, minimum) in
                [("min_insync", options.min_insync), ("min_insync_zones", options.min_insync_zones)]
            {
                if replicas > 0 && minimum > replicas {
                    return refused(format!(
                        "{name}={minimum} needs more than replicas={replicas}: lower {name} in the same command"
                    ));
                }
            }
        }

        let lacks_replicas = |partition: &Partition| {
            (changes.replicas.is_some() || partition.target_replicas.is_some())
                && partition.counted_replicas() < options.min_insync as usize
        };
        let sets_number = changes.min_insync.is_some() && !changes.min_insync_majority;
        let mut partitions = self.state.partitions_of(changed.tid);
        if sets_number && partitions.any(|(_, partition)| lacks_replicas(partition)) {
            return refused(format!(
                "min_insync={} would stop writes until the new replicas are in sync: set it afterwards, or use \
                 min_insync=majority",
                options.min_insync
            ));
        }
        Ok(())
    }

    /// Makes every partition of a table converge to the table's replica count.
    pub(super) fn set_targets(&mut self, tid: TableId) {
        let Some(replicas) = self.state.tables.get(&tid).map(|table| table.replica_num) else {
            return;
        };
        self.set_targets_where(tid, replicas, |_| true);
    }

    /// Gives a table more of its declared replicas. A partition from which an operator has removed one stays as it is.
    pub(super) fn complete_replicas(&mut self, tid: TableId, replicas: u32) -> Outcome {
        let table = self.state.tables.get_mut(&tid).ok_or(Code::TableNotFound)?;
        let previous = table.replica_num;
        if replicas <= previous || replicas > table.declared_replicas {
            return Err(stale("the table's replica count has changed"));
        }

        table.replica_num = replicas;
        table.resolve_majority();
        let is_replicated = table.stream.is_some();
        self.changed.insert(Key::Table(tid));

        self.set_targets_where(tid, replicas, |partition| {
            partition.target_replicas.is_some()
                || (previous as usize..replicas as usize).contains(&partition.replicas.len())
        });
        if is_replicated {
            self.revise_catalog();
        }
        Ok(Reply::Done)
    }

    /// Gives a standby's table the primary's new replica count, as far as the standby has tablets.
    pub(super) fn follow_replica_count(&mut self, tid: TableId, declared: u32) {
        let tablets = self.state.cluster_size().tablets;
        let Some(table) = self.state.tables.get_mut(&tid) else { return };

        table.declared_replicas = declared;
        table.replica_num = declared.min(tablets.max(table.replica_num));
        table.options = table.options.for_replicas(table.replica_num);
        table.options.min_insync_zones = table.options.min_insync_zones.min(table.replica_num);
        self.changed.insert(Key::Table(tid));
        self.set_targets(tid);
    }

    fn set_targets_where(
        &mut self,
        tid: TableId,
        replicas: u32,
        is_selected: impl Fn(&Partition) -> bool,
    ) {
        for (key, partition) in self.state.partitions.range_mut(PartitionKey::all_of(tid)) {
            if is_selected(partition) {
                partition.target_replicas = Some(replicas);
                partition.clear_reached_target();
                self.changed.insert(Key::Partition(*key));
            }
        }

        // The target decides about the temporary replicas of a `pre-upgrade`, so `post-upgrade` must not remove them.
        for (id, job) in &mut self.state.jobs {
            for moved in job.moved.iter_mut().filter(|moved| moved.key.tid == tid) {
                if moved.extra.take().is_some() {
                    self.changed.insert(Key::Job(*id));
                }
            }
        }
    }

    /// Gives up a partition's target if an operator moves its replica count in the other direction. `change` tells
    /// whether the operator raises or lowers it.
    pub(super) fn yield_target(&mut self, key: PartitionKey, change: Ordering) {
        let Some(partition) = self.state.partitions.get(&key) else { return };
        let Some(target) = partition.target_replicas else { return };
        let approaches_target = (target as usize).cmp(&self.state.replicas_after_queue(partition));

        if approaches_target != change
            && let Some(partition) = self.state.partitions.get_mut(&key)
        {
            partition.target_replicas = None;
            self.changed.insert(Key::Partition(key));
        }
    }
}
