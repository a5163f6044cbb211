//! The liveness oracle. When the random faults stop, one tablet stays down or cut off, and every partition that the
//! other tablets could serve must acknowledge a write: automatically, or after an operator has followed a documented
//! procedure.
//!
//! The others could serve a partition if they meet its minimums, and one of them is *complete*. The oracle decides that
//! without the metadata's list of eligible replicas:
//! * With `min_insync=2`, any two of three intact replicas include a complete one, as they would in Raft.
//! * A former member stays complete until it loses data, or its leader announces that it goes on without that replica,
//!   by a revocation or by a commit limit that the replica lacks.
//!
//! If the nameservers fail after the tablet, every partition with a majority in sync must acknowledge a write.

use std::collections::BTreeMap;
use std::fmt;

use stela_meta_state::op::OpStatus;
use stela_meta_state::state::Partition;
use stela_types::ids::PartitionKey;

use super::client::Client;
use super::clock::MS;
use super::context::{NAMESERVER, trace};
use super::fault::Fault;
use super::procedures::Procedure;
use super::tablet::{node_of, tablet_id_of};
use super::world::World;

/// The time in which the restarted tablets register, and the last delayed proposals arrive, in milliseconds.
const SETTLE_MS: u64 = 2_500;
/// The time after which the operator repeats the procedure if a partition is still not writable, in milliseconds.
const ROUND_MS: u64 = 5_000;
/// The number of rounds within which the partitions must become writable.
const ROUNDS: u64 = 8;

/// A fault that persists after all others have ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LastingFault {
    /// The tablet stays down.
    Down,
    /// The tablet reaches the nameservers, but no other tablet.
    CutFromPeers,
    /// The tablet reaches no other server.
    Isolated,
    /// The tablet stays down, and the nameservers become unreachable once they have reacted to that.
    DownBeforeNameservers,
}

impl LastingFault {
    /// All lasting faults.
    pub const ALL: &[Self] =
        &[Self::Down, Self::CutFromPeers, Self::Isolated, Self::DownBeforeNameservers];
}

impl fmt::Display for LastingFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Down => "down",
            Self::CutFromPeers => "cut off from its peers",
            Self::Isolated => "isolated",
            Self::DownBeforeNameservers => "down before the nameservers",
        })
    }
}

/// The replicas, as partition and node, that have been trusted members and that no leader has given up since.
#[derive(Default)]
pub struct FormerMembers(BTreeMap<(PartitionKey, usize), Membership>);

/// The counters at the last time that a replica was a trusted member.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Membership {
    data_losses: u64,
    unclean_elections: u64,
}

impl World {
    /// Updates the former members after a step.
    pub(super) fn track_former_members(&mut self) {
        for replica in self.nameserver.revocations.drain(..) {
            self.former_members.0.remove(&replica);
        }
        if self.context.profile.lasting_faults.is_empty() {
            return;
        }

        for (key, partition) in &self.nameserver.state.partitions {
            for machine in &self.machines {
                let tablet = tablet_id_of(machine.node);
                match partition.member(tablet) {
                    Some(member) if !member.untrusted && machine.is_intact(*key) => {
                        let membership = Membership {
                            data_losses: machine.losses,
                            unclean_elections: partition.uncleans,
                        };
                        self.former_members.0.insert((*key, machine.node), membership);
                    }
                    None if partition.replica(tablet).is_some() => {}
                    _ => drop(self.former_members.0.remove(&(*key, machine.node))),
                }
            }
        }
    }

    /// Ends all faults except for a lasting one, if the profile has any. Returns the reason if a partition that the
    /// other tablets could serve does not become writable.
    pub(super) fn check_liveness(&mut self) -> Option<String> {
        let profile = self.context.profile;
        let fault = *self.context.random.pick(profile.lasting_faults)?;
        let victim = self.pick_lasting_victim();
        if fault == LastingFault::DownBeforeNameservers {
            return self.check_writes_without_nameservers(victim);
        }

        let procedure = self
            .context
            .random
            .pick(&Procedure::ALL)
            .copied()
            .filter(|_| profile.recovers_manually);

        self.context.is_recovering_manually = procedure.is_some();
        self.heal();
        self.start_lasting_fault(fault, victim);
        if procedure.is_some() {
            self.start_copies();
        }
        self.run_until(self.context.now + SETTLE_MS * MS);

        let keys = self.context.live_partitions.clone();
        let covered: Vec<PartitionKey> =
            keys.into_iter().filter(|key| self.could_be_served(*key, victim)).collect();
        self.context.coverage.liveness_checks += covered.len() as u64;
        let unwritable = self.await_writes(&covered, victim, procedure);
        self.context.is_recovering_manually = false;

        let key = unwritable.filter(|_| self.context.oracle.violation().is_none())?;
        let recovery =
            procedure.map_or("automatic failover".to_owned(), |procedure| format!("{procedure:?}"));
        Some(format!(
            "{key} is not writable with {victim} {fault}, despite {recovery}: {}",
            self.describe_obstacle(key, victim)
        ))
    }

    /// Returns the reason if a partition with a majority in sync needs the nameservers for its first write.
    fn check_writes_without_nameservers(&mut self, victim: usize) -> Option<String> {
        self.heal();
        self.start_lasting_fault(LastingFault::Down, victim);
        self.run_until(self.context.now + SETTLE_MS * MS);
        let earlier = self.nameserver.state.partitions.clone();
        self.run_until(self.context.now + ROUND_MS * MS);

        // A partition whose in-sync set is still changing rightly needs the nameservers.
        let is_settled = |key: &PartitionKey| {
            let version = |partition: &Partition| partition.version;
            earlier.get(key).map(version) == self.nameserver.state.partitions.get(key).map(version)
        };
        let keys = self.context.live_partitions.iter().copied();
        let covered: Vec<PartitionKey> =
            keys.filter(|key| is_settled(key) && self.has_majority_in_sync(*key, victim)).collect();
        self.context.coverage.liveness_checks += covered.len() as u64;

        trace!(self.context, "==== the nameservers stay unreachable");
        let routes =
            (0..self.machines.len()).flat_map(|node| [(node, NAMESERVER), (NAMESERVER, node)]);
        self.context.lasting_blocks.extend(routes);

        let unwritable = self.await_writes(&covered, victim, None);
        let key = unwritable.filter(|_| self.context.oracle.violation().is_none())?;
        let eligibility = &self.nameserver.state.partitions[&key].eligibility;
        Some(format!(
            "{key} is not writable without the nameservers, although a majority is in sync: {eligibility:?}"
        ))
    }

    /// Returns whether the in-sync set has a leader and a follower, lacks `victim`, is a majority and meets the minimums.
    fn has_majority_in_sync(&self, key: PartitionKey, victim: usize) -> bool {
        let state = &self.nameserver.state;
        let Some(partition) = state.partitions.get(&key) else { return false };
        let members = partition.in_sync.iter().map(|member| member.tablet);
        let count = partition.in_sync.len();

        state.is_leader_running(partition)
            && count > 1
            && 2 * count > partition.replicas.len()
            && partition
                .in_sync
                .iter()
                .all(|member| !member.untrusted && node_of(member.tablet) != victim)
            && state.meets_minimums(key, members)
    }

    /// Usually picks the leader of the smallest in-sync set, whose loss is the hardest to recover from.
    fn pick_lasting_victim(&mut self) -> usize {
        let smallest = self
            .nameserver
            .state
            .partitions
            .values()
            .min_by_key(|partition| partition.in_sync.len());
        match smallest {
            Some(partition) if self.context.random.chance(700) => node_of(partition.leader),
            _ => self.context.random.index(self.machines.len()),
        }
    }

    fn start_lasting_fault(&mut self, fault: LastingFault, victim: usize) {
        trace!(self.context, "==== {victim} stays {fault}");
        if fault == LastingFault::Down {
            self.kill(victim, true);
            self.machines[victim].start_scheduled = false;
            return;
        }

        let peers = (0..self.machines.len()).filter(|node| *node != victim);
        let unreachable = peers.chain((fault == LastingFault::Isolated).then_some(NAMESERVER));
        self.context
            .lasting_blocks
            .extend(unreachable.flat_map(|other| [(victim, other), (other, victim)]));
    }

    /// Writes to each partition. Returns one that the others could still serve and that has not acknowledged its write.
    fn await_writes(
        &mut self,
        keys: &[PartitionKey],
        victim: usize,
        procedure: Option<Procedure>,
    ) -> Option<PartitionKey> {
        let first_client = self.clients.len();
        for key in keys {
            let mut client = Client::new(self.clients.len(), true, *key);
            client.start_write(&mut self.context);
            self.clients.push(client);
        }

        // A write is in flight until it is acknowledged, because its client keeps retrying.
        let unwritable = |world: &Self| {
            let mut writes = keys.iter().zip(&world.clients[first_client..]);
            writes
                .find(|(key, client)| {
                    client.in_flight.is_some() && world.could_be_served(**key, victim)
                })
                .map(|(key, _)| *key)
        };

        for round in 0..ROUNDS {
            if let Some(procedure) = procedure {
                self.follow_procedure(procedure, victim, round == 0);
            }
            let deadline = self.context.now + ROUND_MS * MS;
            while self.context.now < deadline && self.context.oracle.violation().is_none() {
                unwritable(self)?;
                self.run_until(self.context.now + 50 * MS);
            }
        }
        unwritable(self)
    }

    /// Returns whether the replicas on the tablets other than `victim` meet the minimums and include a complete one.
    fn could_be_served(&self, key: PartitionKey, victim: usize) -> bool {
        let state = &self.nameserver.state;
        let Some(partition) = state.partitions.get(&key) else { return false };
        let others = partition
            .replicas
            .iter()
            .map(|replica| replica.tablet)
            .filter(|tablet| node_of(*tablet) != victim);

        state.meets_minimums(key, others.clone())
            && (self.is_like_raft(key)
                || others.map(node_of).any(|node| self.is_complete(key, partition, node)))
    }

    /// Returns whether every committed entry is on two of the partition's three disks.
    fn is_like_raft(&self, key: PartitionKey) -> bool {
        let state = &self.nameserver.state;
        let is_unchanged =
            state.tables.get(&key.tid).is_some_and(|table| table.options.min_insync == 2)
                && self.context.profile.min_insync == 2
                && self.context.profile.faults.iter().all(|(fault, _)| *fault != Fault::Options)
                && self.machines.len() == 3;

        is_unchanged && self.machines.iter().all(|machine| machine.losses == 0)
    }

    fn is_complete(&self, key: PartitionKey, partition: &Partition, node: usize) -> bool {
        let machine = &self.machines[node];
        let log = machine.stable_log(key, partition);
        let unchanged =
            Membership { data_losses: machine.losses, unclean_elections: partition.uncleans };
        let is_member = partition.in_sync.iter().any(|member| node_of(member.tablet) == node);
        let has_limit = partition.eligibility.commit_limit.is_none_or(|limit| {
            limit.offset <= log.last() && log.epoch_at(limit.offset) == limit.epoch
        });

        self.former_members.0.get(&(key, node)) == Some(&unchanged)
            && machine.is_intact(key)
            && self.context.oracle.has_agreed_log(key, log)
            && (is_member || has_limit)
    }

    fn describe_obstacle(&self, key: PartitionKey, victim: usize) -> String {
        let state = &self.nameserver.state;
        let partition = &state.partitions[&key];
        let members: Vec<usize> =
            partition.in_sync.iter().map(|member| node_of(member.tablet)).collect();
        let ops: Vec<_> = state.open_ops(partition).map(|(_, op)| (op.kind, op.status)).collect();

        let has_member = members.iter().any(|node| *node != victim);
        let obstacle = if state.is_leader_running(partition) {
            "its leader has too few members"
        } else if has_member && ops.iter().any(|(_, status)| *status == OpStatus::Inited) {
            "its recovery is queued"
        } else {
            "it has no leader"
        };
        format!(
            "{obstacle}; leader {}, in sync {members:?}, {:?}, operations {ops:?}",
            node_of(partition.leader),
            partition.eligibility
        )
    }
}
