//! Elects a partition leader, which starts a new epoch (R13). After the first epoch of a partition, only this module
//! sets epochs.
//!
//! Invariants: the new leader is a member of the in-sync set that is trusted, healthy, not held, and running as the
//! registered incarnation. Untrusted and offline members leave the set, which is never empty. The leader of an epoch
//! never changes. A confirmed eligible replica, which has left the set but has every committed entry, may be elected
//! instead of a member (R48).
//!
//! An unclean election is exempt from the conditions on the leader. It is recorded as unclean and leaves only the
//! leader in the set. Either an operator orders it (R16), or it picks the longest log when every member may have lost
//! its tail and nothing else (R15). The proposer determines which log is the longest. An operator may also elect a
//! copy that is no longer assigned to its tablet, whose existence the proposer verifies.

use stela_types::code::{Code, Refusal};
use stela_types::ids::{Epoch, Offset, PartitionKey, TabletId, Version};
use stela_types::level::Level;
use stela_types::wire::Member;

use super::{Outcome, Step, check_version, stale};
use crate::command::Elect;
use crate::mutations::{Mutations, NoMutations};
use crate::object::Key;
use crate::op::{Op, OpKind};
use crate::reply::Reply;
use crate::state::{Doubt, Leadership, MAX_HISTORY_EPOCHS, Partition};
use crate::unassigned::UNASSIGNED_ELECTION_LEVEL;

impl Step<'_> {
    /// Validates an election, starts the new epoch and records the change as operations.
    pub(super) fn elect<R: Mutations>(&mut self, elect: &Elect) -> Outcome {
        self.check_election::<R>(elect)?;

        if self.partition(elect.key)?.replica(elect.leader).is_none() {
            self.reassign_copy(elect.key, elect.leader);
        }

        // These values describe the outgoing epoch, so they are read before the partition changes.
        let partition = self.partition(elect.key)?;
        let switch = partition.switch;
        let members = partition.in_sync.iter().map(|member| member.tablet);
        let offline_followers: Vec<TabletId> = members
            .filter(|id| {
                *id != partition.leader && *id != elect.leader && !self.state.is_healthy(*id)
            })
            .collect();
        let is_rebalancing = self.state.level >= Level(3)
            && self.switch_op(partition).is_some_and(|op| op.maintains || op.job.is_some());

        let in_sync = self.next_in_sync::<R>(partition, elect);
        self.start_epoch(elect, in_sync, is_rebalancing);

        // A planned switch already has an operation, but an unclean election always gets its own.
        if let Some(switch) = switch {
            self.complete_switch(switch, elect.leader);
        }
        if switch.is_none() || elect.unclean.is_some() {
            self.record_election(elect);
        }
        for tablet in offline_followers {
            self.record(OpKind::OfflineReplica, elect.key, tablet, elect.auto);
        }
        Ok(Reply::Version(self.version()))
    }

    /// Starts a new epoch under the leader that has just surrendered. If an operator chose it, that stays on record.
    pub(super) fn reelect_leader(
        &mut self,
        key: PartitionKey,
        expected: Version,
    ) -> Result<(), Refusal> {
        let partition = self.partition(key)?;
        let leader = (partition.leader, partition.leader_incarnation);
        let surrendered = Some(partition.leader);
        let elect = Elect { auto: false, surrendered, ..Elect::automatic(key, expected, leader) };
        self.check_election::<NoMutations>(&elect)?;

        let in_sync = self.next_in_sync::<NoMutations>(partition, &elect);
        let is_rebalancing = !partition.is_leader_chosen();
        self.start_epoch(&elect, in_sync, is_rebalancing);
        Ok(())
    }

    /// Returns the operation of the partition's planned switch.
    fn switch_op(&self, partition: &Partition) -> Option<&Op> {
        self.state.ops.get(&partition.switch?.op)
    }

    /// Returns the in-sync set with which the elected leader starts.
    fn next_in_sync<R: Mutations>(&self, partition: &Partition, elect: &Elect) -> Vec<Member> {
        let leader =
            Member { tablet: elect.leader, incarnation: elect.incarnation, untrusted: false };

        // A leader from outside the set may be unable to reach the members, so they must rejoin.
        if elect.unclean.is_some() || partition.is_eligible(elect.leader) {
            return vec![leader];
        }

        let mut in_sync = partition.in_sync.clone();
        in_sync.retain(|member| !member.untrusted && self.state.is_healthy(member.tablet));
        if R::elect_outside() && in_sync.iter().all(|member| member.tablet != elect.leader) {
            in_sync.push(leader);
        }

        // With `offlineendpoint`, the outgoing leader is held and therefore leaves the set.
        if let Some(op) = self.switch_op(partition)
            && op.hold
        {
            in_sync.retain(|member| member.tablet != op.tablet || member.tablet == elect.leader);
        }
        in_sync
    }

    /// Installs the elected leader in a new epoch, and appends that epoch to the partition's history.
    fn start_epoch(&mut self, elect: &Elect, in_sync: Vec<Member>, is_rebalancing: bool) {
        let version = self.version();
        let Some(partition) = self.state.partitions.get_mut(&elect.key) else { return };
        let former_leader = partition.leader;
        let unclean = elect.unclean.is_some();
        let is_from_outside = !unclean && partition.is_eligible(elect.leader);

        partition.epoch = partition.epoch.next();
        partition.leader = elect.leader;
        partition.leader_incarnation = elect.incarnation;
        partition.set_in_sync(in_sync, self.state.level);
        partition.eligibility.awaits_fencing |= is_from_outside;
        // The new leader may truncate an uncommitted entry at the commit limit.
        partition.confirmed_eligible.clear();
        partition.version = version;
        partition.switch = None;
        partition.copies_unknown = false;

        if unclean {
            partition.last_unclean = partition.epoch;
            partition.uncleans += 1;
            partition.revoke_all_eligibility();
            release(partition, elect.leader);
        }
        note_former_leader(partition, former_leader);

        partition.history.push(Leadership {
            epoch: partition.epoch,
            leader: elect.leader,
            unclean,
            surrendered: elect.surrendered,
            start: None,
            spread: is_rebalancing,
        });
        let excess = partition.history.len().saturating_sub(MAX_HISTORY_EPOCHS);
        partition.history.drain(..excess);
        self.changed.insert(Key::Partition(elect.key));
    }

    /// Records an election as a finished operation, with the known log ends if it may have lost writes.
    fn record_election(&mut self, elect: &Elect) {
        let remark = match &elect.unclean {
            Some(log_ends) if elect.auto => format!("tail may be lost: {log_ends}"),
            Some(log_ends) => format!("unclean: {log_ends}"),
            None => String::new(),
        };
        self.record_with_remark(OpKind::ChangeLeader, elect.key, elect.leader, elect.auto, &remark);
    }

    fn check_election<R: Mutations>(&self, elect: &Elect) -> Result<(), Refusal> {
        if elect.auto && !self.state.allows_automatic_changes() {
            return Err(Refusal::new(Code::AutoFailoverEnabled, "auto_failover is disabled"));
        }

        // The decision must be based on the current state of the partition and of the candidate's tablet.
        let partition = self.partition(elect.key)?;
        check_version(partition, elect.expected)?;
        if elect.surrendered.is_some_and(|tablet| tablet != partition.leader) {
            return Err(Refusal::new(Code::InvalidParameter, "who surrendered does not lead"));
        }
        let may_be_unassigned =
            elect.unclean.is_some() && !elect.auto && self.state.level >= UNASSIGNED_ELECTION_LEVEL;
        if partition.replica(elect.leader).is_none() && !may_be_unassigned {
            return Err(Code::PidNotFound.into());
        }
        let tablet = self.tablet_of(elect.leader)?;
        if tablet.incarnation != elect.incarnation {
            return Err(stale("another run of the tablet is registered"));
        }
        if !tablet.healthy {
            return Err(Code::TabletNotHealthy.into());
        }

        if R::elect_outside() {
            return Ok(());
        }
        match &elect.unclean {
            Some(_) if elect.auto => return self.check_longest_log_election(partition, elect),
            Some(_) => return self.check_unclean_election(partition, elect),
            None => {}
        }

        // A clean election needs a candidate that has every committed entry.
        let refused = |reason| Err(Refusal::new(Code::InvalidParameter, reason));
        match partition.member(elect.leader) {
            None if !partition.is_confirmed_eligible(elect.leader) => {
                refused("candidate is not in sync")
            }
            Some(member) if member.untrusted => {
                refused("candidate cannot prove that its copy is whole")
            }
            _ if partition.is_held(elect.leader) => refused("candidate is held"),
            _ => Ok(()),
        }
    }

    /// Checks an election of the longest log: every member must be online and may have lost only its tail (R15).
    fn check_longest_log_election(
        &self,
        partition: &Partition,
        elect: &Elect,
    ) -> Result<(), Refusal> {
        let refused = |reason| Err(Refusal::new(Code::InvalidParameter, reason));
        let has_returned = |member: &Member| {
            partition.doubt(member.tablet) == Some(Doubt::Tail)
                && self.state.is_healthy(member.tablet)
        };

        if partition.member(elect.leader).is_none() {
            refused("candidate is not in sync")
        } else if partition.is_held(elect.leader) {
            refused("candidate is held")
        } else if partition.copies_unknown {
            refused("other tablets may have longer copies")
        } else if !partition.in_sync.iter().all(has_returned) {
            refused("a member is not there, or lacks more than its tail or nothing")
        } else {
            Ok(())
        }
    }

    /// Checks an operator's unclean election (R16). It is allowed if the partition has no leader and none can be
    /// elected without loss. It is also allowed if the leader has surrendered because it lacks entries of the elected
    /// replica, which the proposer verifies.
    fn check_unclean_election(&self, partition: &Partition, elect: &Elect) -> Result<(), Refusal> {
        if self.state.level >= Level(3) && elect.surrendered.is_some() {
            return Ok(());
        }

        let refused = |reason: String| Err(Refusal::new(Code::InvalidParameter, reason));
        let endpoint_of = |id: TabletId| {
            self.state.tablets.get(&id).map_or_else(String::new, |tablet| tablet.endpoint.clone())
        };
        if self.state.is_leader_running(partition) {
            return refused(format!("{} leads: use changeleader", endpoint_of(partition.leader)));
        }

        let members = partition.in_sync.iter().map(|member| member.tablet);
        match members.into_iter().find(|id| self.state.is_electable(partition, *id)) {
            Some(id) => {
                refused(format!("{} can lead without any loss: use changeleader", endpoint_of(id)))
            }
            None => Ok(()),
        }
    }

    /// Records, for display, where the leader's log ended at the start of its epoch (R10). The version does not change,
    /// because no decision depends on this.
    pub(super) fn record_epoch_start(
        &mut self,
        key: PartitionKey,
        epoch: Epoch,
        start: Offset,
    ) -> Outcome {
        self.partition(key)?;
        let leadership = self.state.partitions.get_mut(&key).and_then(|partition| {
            partition.history.iter_mut().find(|leadership| leadership.epoch == epoch)
        });

        match leadership {
            None => Err(stale(format_args!("no epoch {epoch} is on record"))),
            Some(Leadership { start: Some(recorded_start), .. }) if *recorded_start != start => {
                Err(stale(format_args!("epoch {epoch} began at {recorded_start}")))
            }
            Some(leadership) => {
                leadership.start = Some(start);
                self.changed.insert(Key::Partition(key));
                Ok(Reply::Done)
            }
        }
    }
}

/// Releases the hold on a replica that an operator has chosen as leader (R22).
fn release(partition: &mut Partition, chosen: TabletId) {
    for replica in partition.replicas.iter_mut().filter(|replica| replica.tablet == chosen) {
        replica.held = false;
    }
}

/// Marks the former leader if it is held or not in the new set, and clears the mark of the new leader.
fn note_former_leader(partition: &mut Partition, former_leader: TabletId) {
    let leader = partition.leader;
    let in_sync = &partition.in_sync;
    for replica in &mut partition.replicas {
        if replica.tablet == leader {
            replica.was_leader = false;
        } else if replica.tablet == former_leader {
            replica.was_leader =
                replica.held || in_sync.iter().all(|member| member.tablet != former_leader);
        }
    }
}
