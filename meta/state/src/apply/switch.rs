//! Planned leader switches (R12). A switch is recorded as an operation, which stays open until an election completes it
//! or it is canceled. Meanwhile the leading nameserver drains the leader, which then surrenders.
//!
//! Invariants: a partition has at most one open switch, for exactly as long as its operation is open. Any election ends
//! the switch. A switch is an operator command, so it continues while `auto_failover` is off.

use stela_types::code::{Code, Refusal};
use stela_types::ids::{OpId, PartitionKey, TabletId};

use super::op_error::Ineligible;
use super::ops::OpParams;
use super::{Outcome, Step, stale};
use crate::op::{OpKind, OpStatus};
use crate::reply::Reply;
use crate::state::{Partition, Switch};

impl Step<'_> {
    /// Checks the target of a planned switch, both when the switch is ordered and when its operation begins. The target
    /// need not be in sync: it catches up first.
    pub(super) fn check_switch_target(
        &self,
        partition: &Partition,
        target: TabletId,
    ) -> Result<(), Ineligible> {
        if partition.replica(target).is_none() {
            Err(Ineligible::NoReplica)
        } else if partition.is_held(target) {
            Err(Ineligible::Held)
        } else if !self.state.is_healthy(target) {
            Err(Ineligible::Offline)
        } else {
            Ok(())
        }
    }

    pub(super) fn switch(&mut self, key: PartitionKey, target: Option<TabletId>) -> Outcome {
        let partition = self.partition(key)?;
        self.check_switch(partition, target)?;
        let params =
            OpParams { to: target, ..OpParams::tablet(target.unwrap_or(partition.leader)) };
        self.enqueue(OpKind::ChangeLeader, key, params);
        Ok(Reply::Done)
    }

    fn check_switch(&self, partition: &Partition, target: Option<TabletId>) -> Result<(), Refusal> {
        let refused = |reason: &str| Err(Refusal::new(Code::InvalidParameter, reason));
        if partition.switch.is_some() {
            return refused("the leader is being changed already; showopstatus shows it");
        }

        match target {
            Some(target) if target == partition.leader => return refused("it leads already"),
            Some(target) => {
                self.check_switch_target(partition, target).map_err(Ineligible::refusal)?
            }
            None if partition.replicas.len() < 2 => return refused("there is no other replica"),
            None => {}
        }

        // Without a running leader there is nothing to drain, and an election is needed instead.
        if self.state.is_leader_running(partition) {
            Ok(())
        } else {
            refused("its leader is not there: an election is due, not a switch")
        }
    }

    pub(super) fn end_switch(&mut self, key: PartitionKey, op: OpId, reason: &str) -> Outcome {
        let switch = self.state.partitions.get(&key).and_then(|partition| partition.switch);
        if switch.is_none_or(|switch| switch.op != op) {
            return Err(stale("that switch is over"));
        }
        self.end_op(op, OpStatus::Failed, reason);
        Ok(Reply::Done)
    }

    /// Ends a switch after `leader` was elected. The switch succeeds unless it targeted another replica.
    pub(super) fn complete_switch(&mut self, switch: Switch, leader: TabletId) {
        match switch.target {
            Some(target) if target != leader => {
                self.end_op(switch.op, OpStatus::Failed, "another replica was elected");
            }
            _ => self.end_op(switch.op, OpStatus::Done, ""),
        }
    }
}
