//! Elects a partition leader, which starts a new epoch (R13). After the first epoch of a partition, only this module
//! sets epochs.
//!
//! Invariants: the new leader is a member of the in-sync set that is trusted, healthy, not held, and running as the
//! registered incarnation. Untrusted and offline members leave the set, which is never empty. The leader of an epoch
//! never changes.
//!
//! An unclean election is exempt from the conditions on the leader. It is recorded as unclean and leaves only the
//! leader in the set. Either an operator orders it (R16), or it picks the longest log when every member may have lost
//! its tail and nothing else (R15). The proposer determines which log is the longest.

use stela_types::code::{Code, Refusal};
use stela_types::ids::{Epoch, Offset, PartitionKey, TabletId};
use stela_types::level::Level;
use stela_types::wire::Member;

use super::{Outcome, Step, check_version, stale};
use crate::command::Elect;
use crate::mutations::Mutations;
use crate::object::Key;
use crate::op::OpKind;
use crate::reply::Reply;
use crate::state::{Doubt, Leadership, MAX_HISTORY_EPOCHS, Partition};

impl Step<'_> {
    pub(super) fn elect<R: Mutations>(&mut self, elect: &Elect) -> Outcome {
        self.check_election::<R>(elect)?;
        let partition = self.partition(elect.key)?;
        let (mut in_sync, left): (Vec<Member>, Vec<Member>) =
            partition.in_sync.iter().partition(|m| !m.untrusted && self.state.is_healthy(m.tablet));
        let elected =
            Member { tablet: elect.leader, incarnation: elect.incarnation, untrusted: false };
        // A leader from outside the set may be unable to reach the members, so they must rejoin.
        let is_from_outside = elect.unclean.is_none() && partition.is_eligible(elect.leader);
        if elect.unclean.is_some() || is_from_outside {
            in_sync = vec![elected];
        } else if R::ELECT_OUTSIDE && in_sync.iter().all(|m| m.tablet != elect.leader) {
            in_sync.push(elected);
        }
        let (before, switch) = (partition.leader, partition.switch);
        // With `offlineendpoint`, the outgoing leader is held and therefore leaves the set.
        if let Some(held) = switch.and_then(|s| self.state.ops.get(&s.op)).filter(|op| op.hold) {
            in_sync.retain(|m| m.tablet != held.tablet || m.tablet == elect.leader);
        }
        let spread = switch.and_then(|s| self.state.ops.get(&s.op));
        let spread = self.state.level >= Level(3)
            && spread.is_some_and(|op| op.maintains || op.job.is_some());
        let offline: Vec<TabletId> = left
            .iter()
            .map(|m| m.tablet)
            .filter(|t| *t != before && *t != elect.leader && !self.state.is_healthy(*t))
            .collect();

        let version = self.version();
        if let Some(partition) = self.state.partitions.get_mut(&elect.key) {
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
            let unclean = elect.unclean.is_some();
            if unclean {
                partition.last_unclean = partition.epoch;
                partition.uncleans += 1;
                partition.revoke_all_eligibility();
                release(partition, elect.leader);
            }
            note_former_leader(partition, before);
            partition.history.push(Leadership {
                epoch: partition.epoch,
                leader: elect.leader,
                unclean,
                surrendered: elect.surrendered,
                start: None,
                spread,
            });
            let old = partition.history.len().saturating_sub(MAX_HISTORY_EPOCHS);
            partition.history.drain(..old);
            self.changed.insert(Key::Partition(elect.key));
        }
        let reason = if elect.auto { "tail may be lost" } else { "unclean" };
        let remark = elect.unclean.as_ref().map(|shown| format!("{reason}: {shown}"));
        if let Some(switch) = switch {
            self.complete_switch(switch, elect.leader);
        }
        if switch.is_none() || remark.is_some() {
            let remark = remark.unwrap_or_default();
            self.record_with_remark(
                OpKind::ChangeLeader,
                elect.key,
                elect.leader,
                elect.auto,
                &remark,
            );
        }
        for tablet in offline {
            self.record(OpKind::OfflineReplica, elect.key, tablet, elect.auto);
        }
        Ok(Reply::Version(version))
    }

    fn check_election<R: Mutations>(&self, elect: &Elect) -> Result<(), Refusal> {
        if elect.auto && !self.state.allows_automatic_changes() {
            return Err(Refusal::new(Code::AutoFailoverEnabled, "auto_failover is disabled"));
        }
        let partition = self.partition(elect.key)?;
        check_version(partition, elect.expected)?;
        if elect.surrendered.is_some_and(|t| t != partition.leader) {
            return Err(Refusal::new(Code::InvalidParameter, "who surrendered does not lead"));
        }
        if partition.replica(elect.leader).is_none() {
            return Err(Code::PidNotFound.into());
        }
        let tablet = self.tablet_of(elect.leader)?;
        if tablet.incarnation != elect.incarnation {
            return Err(stale("another run of the tablet is registered"));
        }
        if !tablet.healthy {
            return Err(Code::TabletNotHealthy.into());
        }
        if R::ELECT_OUTSIDE {
            return Ok(());
        }
        match &elect.unclean {
            Some(_) if elect.auto => return self.check_longest_log_election(partition, elect),
            Some(_) => return self.check_unclean_election(partition, elect),
            None => {}
        }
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
        let back = |m: &Member| {
            partition.doubt(m.tablet) == Some(Doubt::Tail) && self.state.is_healthy(m.tablet)
        };
        if partition.member(elect.leader).is_none() {
            refused("candidate is not in sync")
        } else if partition.is_held(elect.leader) {
            refused("candidate is held")
        } else if partition.copies_unknown {
            refused("other tablets may have longer copies")
        } else if !partition.in_sync.iter().all(back) {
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
            self.state.tablets.get(&id).map_or_else(String::new, |t| t.endpoint.clone())
        };
        if self.state.is_leader_running(partition) {
            return refused(format!("{} leads: use changeleader", endpoint_of(partition.leader)));
        }
        let clean = partition.in_sync.iter().map(|m| m.tablet);
        match clean.into_iter().find(|id| self.state.is_electable(partition, *id)) {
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
        let began = self
            .state
            .partitions
            .get_mut(&key)
            .and_then(|p| p.history.iter_mut().find(|l| l.epoch == epoch));
        match began {
            None => Err(stale(format_args!("no epoch {epoch} is on record"))),
            Some(Leadership { start: Some(known), .. }) if *known != start => {
                Err(stale(format_args!("epoch {epoch} began at {known}")))
            }
            Some(began) => {
                began.start = Some(start);
                self.changed.insert(Key::Partition(key));
                Ok(Reply::Done)
            }
        }
    }
}

/// Releases the hold on a replica that an operator has chosen as leader (R22).
fn release(partition: &mut Partition, chosen: TabletId) {
    partition.replicas.iter_mut().filter(|r| r.tablet == chosen).for_each(|r| r.held = false);
}

/// Marks the former leader if it is held or not in the new set, and clears the mark of the new leader.
fn note_former_leader(partition: &mut Partition, before: TabletId) {
    let (leader, in_sync) = (partition.leader, &partition.in_sync);
    for replica in &mut partition.replicas {
        if replica.tablet == leader {
            replica.was_leader = false;
        } else if replica.tablet == before {
            replica.was_leader = replica.held || in_sync.iter().all(|m| m.tablet != before);
        }
    }
}
