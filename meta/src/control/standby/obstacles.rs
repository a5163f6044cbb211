//! Finds what would stall a switchover, or make the new primary reject writes, before any write is paused.

use stela_meta_state::state::State;
use stela_types::ids::{PartitionId, PartitionKey};
use stela_types::schema::Table;

use super::Control;

impl Control {
    /// On a primary, returns why it cannot hand over to this standby now.
    pub(crate) fn switchover_obstacle(&self, alias: &str) -> Option<String> {
        let obstacle = self.with_group(|sites, state, replication| {
            replication.check_writable().ok()?;
            let (successor, _) = replication.membership.find(alias)?;
            let reported = &sites.peers.get(&successor)?.site.obstacle;
            match unwritable_partition(state) {
                Some(problem) => Some(format!("on this cluster, {problem}")),
                None => (!reported.is_empty()).then(|| format!("on standby {alias}, {reported}")),
            }
        });
        obstacle.flatten()
    }

    /// On a standby, returns why it would reject writes to a replicated table as the primary.
    pub(super) fn promotion_obstacle(&self) -> Option<String> {
        self.read_state(|volatile, state| {
            let replication = state.replication().filter(|replication| replication.is_standby())?;
            let stored = volatile.observed().stored_bytes(state);
            let full_database = state.quotas().find(|(db, quota)| {
                let is_full = quota.max_bytes != 0
                    && stored.get(db).is_some_and(|bytes| *bytes >= quota.max_bytes);
                is_full && replication.membership.covers(db)
            });

            match full_database {
                Some((db, _)) => Some(format!("database {db} has reached its storage quota")),
                None => unwritable_partition(state),
            }
        })
    }
}

/// Describes a partition of a visible, replicated table that cannot commit a write.
fn unwritable_partition(state: &State) -> Option<String> {
    let mut visible = state.replicated_tables().filter(|(_, table)| table.hidden.is_none());
    visible.find_map(|(_, table)| unwritable_partition_of(state, table))
}

/// Returns whether a table is dropped and cannot commit a seal, so that a switchover must not wait for it.
pub(super) fn is_dropped_and_down(state: &State, table: &Table) -> bool {
    table.hidden.is_some() && unwritable_partition_of(state, table).is_some()
}

fn unwritable_partition_of(state: &State, table: &Table) -> Option<String> {
    let describe = |pid: PartitionId, problem: &str| {
        Some(format!("partition {pid} of table {} {problem}", table.full_name()))
    };

    for (pid, partition) in state.partitions_of(table.tid) {
        if !state.is_leader_running(partition) {
            return describe(pid, "has no leader");
        }
        let key = PartitionKey { tid: table.tid, pid };
        if !state.meets_minimums(key, partition.in_sync.iter().map(|member| member.tablet)) {
            return describe(pid, "has too few in-sync replicas");
        }
    }
    None
}
