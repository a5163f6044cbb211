//! The checks that need the entire cluster: the invariants after every step, and full recovery after the faults.

use stela_meta_state::state::Partition;
use stela_types::ids::PartitionKey;

use super::disk::{Log, WriteId};
use super::tablet::node_of;
use super::world::World;

impl World {
    /// Checks the invariants that must hold after every step.
    pub(super) fn check_invariants(&mut self) {
        self.track_lost_seeds();
        self.check_deletions();
        self.check_acknowledged_zones();
        if self.context.coverage.steps.is_multiple_of(64) {
            self.refresh_roles();
        }

        let discarded = self.check_partitions();
        self.track_former_members();
        for (key, id) in discarded {
            self.record_discarded_write(key, id);
        }

        if let Some(machine) = self.machines.iter().find(|machine| machine.disk.truncated_unsaved) {
            let node = machine.node;
            self.context.oracle.report_violation(format_args!(
                "{node} truncated entries that are not in lost+found"
            ));
        }
    }

    /// Checks that every replica that may be elected has the agreed log. Returns the acknowledged writes that unclean
    /// elections have discarded in this step.
    fn check_partitions(&mut self) -> Vec<(PartitionKey, WriteId)> {
        let mut discarded = Vec::new();
        for (key, partition) in &self.nameserver.state.partitions {
            // An unclean election shortens the agreed log, so it must be handled before the members are checked.
            if partition.uncleans > self.context.oracle.unclean_elections(*key) {
                let log = self.machines[node_of(partition.leader)].stable_log(*key, partition);
                if let Some(violation) = self.find_avoidable_loss(*key, partition, log) {
                    self.context.oracle.report_violation(format_args!("{violation}"));
                }

                let election = (partition.last_unclean, partition.uncleans);
                let lost = self.context.oracle.start_unclean_epoch(*key, election, log);
                discarded.extend(lost.into_iter().map(|id| (*key, id)));
            }

            let in_sync = self.in_sync_sets.entry(*key).or_default();
            in_sync.clear();
            in_sync.extend(partition.in_sync.iter().map(|member| node_of(member.tablet)));

            let trusted = partition.in_sync.iter().filter(|member| !member.untrusted);
            let eligible = partition.eligibility.replicas.iter().copied();
            let confirmed = eligible.filter(|tablet| partition.is_confirmed_eligible(*tablet));
            for tablet in trusted.map(|member| member.tablet).chain(confirmed) {
                let machine = &self.machines[node_of(tablet)];
                if machine.is_intact(*key) {
                    let log = machine.stable_log(*key, partition);
                    self.context.oracle.check_member(machine.node, *key, log);
                }
            }
        }
        discarded
    }

    /// Describes a former member of the in-sync set that has more agreed entries than the uncleanly elected leader.
    /// That is a violation unless an operator chose the leader or the profile allows total loss (R15).
    fn find_avoidable_loss(
        &self,
        key: PartitionKey,
        partition: &Partition,
        leader_log: &Log,
    ) -> Option<String> {
        let by_operator = self.nameserver.operator_epochs.contains(&(key, partition.last_unclean));
        if self.context.profile.allow_total_loss || by_operator {
            return None;
        }

        let oracle = &self.context.oracle;
        let leader = node_of(partition.leader);
        let kept = oracle.agreed_prefix_len(key, leader_log);
        for &node in self.in_sync_sets.get(&key)? {
            let agreed =
                oracle.agreed_prefix_len(key, self.machines[node].stable_log(key, partition));
            if agreed > kept {
                return Some(format!(
                    "{key}: {leader} was elected with {kept} agreed entries, but member {node} has {agreed} (R15)"
                ));
            }
        }
        None
    }

    /// Describes the first condition that keeps the cluster from being fully recovered, or returns `None` if it has
    /// recovered.
    pub(super) fn recovery_blocker(&self) -> Option<String> {
        let state = &self.nameserver.state;
        if let Some((id, op)) = state.ops.iter().find(|(_, op)| !op.status.is_final()) {
            return Some(format!("operation {id} has not ended: {op:?}"));
        }
        if let Some((key, removals)) = state.removals.first_key_value() {
            return Some(format!("removed replicas of {key} are still there: {removals:?}"));
        }

        for (key, partition) in &state.partitions {
            let leader = node_of(partition.leader);
            let replica_on =
                |node: usize| self.machines.get(node)?.process.as_ref()?.shard.partitions.get(key);
            let Some(core) = replica_on(leader).map(|replica| &replica.core) else {
                return Some(format!("the leader of {key} does not run"));
            };
            if !core.serving() || core.epoch() != partition.epoch {
                return Some(format!(
                    "{key}: leader {leader} does not serve in epoch {}",
                    partition.epoch
                ));
            }

            if let Some(target) = partition.target_replicas {
                return Some(format!("{key} has not reached {target} replicas"));
            }
            if partition.replicas.iter().any(|replica| replica.is_new) {
                return Some(format!("a replica of {key} does not count yet (R36c)"));
            }
            if partition.in_sync.len() != partition.replicas.len()
                || partition.in_sync.iter().any(|member| member.untrusted)
            {
                return Some(format!(
                    "{key}: only these members are in sync: {:?}",
                    partition.in_sync
                ));
            }

            // Every replica must have applied the leader's entire log.
            for replica in &partition.replicas {
                let node = node_of(replica.tablet);
                let Some(local_replica) = replica_on(node) else {
                    return Some(format!("{key} has no replica at {node}"));
                };
                let replica_offsets = (local_replica.core.last(), local_replica.applied);
                let leader_offsets = (core.last(), core.commit());
                if replica_offsets != leader_offsets || replica_offsets.0 != replica_offsets.1 {
                    return Some(format!(
                        "{key}: last and commit are {replica_offsets:?} at {node} and {leader_offsets:?} at leader {leader}"
                    ));
                }
            }
        }

        let waiting = self.clients.iter().filter(|client| client.in_flight.is_some()).count();
        (waiting > 0)
            .then(|| format!("{waiting} clients wait for a reply"))
            .or_else(|| self.split_blocker())
    }
}
