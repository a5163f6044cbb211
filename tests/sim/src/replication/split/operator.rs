//! The nameservers' side of a split: the operator's orders, and the observation of each switch.

use stela_meta_state::command::{Command, SplitPartition};
use stela_meta_state::job::JobKind;
use stela_meta_state::order::{Order, TableRef};
use stela_types::ids::{JobId, PartitionKey, TabletId};

use super::TABLE;
use crate::replication::clock::MS;
use crate::replication::context::{Context, Event};
use crate::replication::nameserver::{MetaEvent, Nameserver, ProposalOrigin};
use crate::replication::point::Point;
use crate::replication::tablet::node_of;

impl Nameserver {
    /// Orders the split until a partition has switched, after which it must finish without the operator. Occasionally
    /// cancels it instead, which races with the first switch.
    pub fn order_split(&mut self, context: &mut Context) {
        let Some(partitions) = context.profile.split_target else { return };
        if context.splits.partitioning().has_split() {
            return;
        }

        let delay = context.random.between(10 * MS, 400 * MS);
        context.schedule_after(delay, Event::Meta(MetaEvent::OrderSplit));

        let order = match self.open_split_job() {
            None => Order::SplitTable { table: TableRef::Id(TABLE), partitions },
            Some(job) if !context.healed && context.random.chance(80) => Order::CancelJob(job),
            Some(_) => return,
        };
        self.propose(vec![Command::Order(order)], ProposalOrigin::Operator, 0, context);
    }

    /// Returns the job that is splitting the table.
    pub fn open_split_job(&self) -> Option<JobId> {
        let mut jobs = self.state.jobs.iter();
        jobs.find(|(_, job)| job.kind == JobKind::Split && !job.status.is_final())
            .map(|(id, _)| *id)
    }

    /// Returns the elected leader of a child if it runs, but has entered its epoch without leading (S8).
    pub fn declining_leader(&self, key: PartitionKey) -> Option<TabletId> {
        let partition = self.state.partitions.get(&key)?;
        let report = self.volatile.report_of(&self.state, key, partition.leader)?;
        let point = partition.split_points.iter().find(|point| point.child == key.pid)?.last;
        let lacks_point = partition.uncleans == 0
            && (report.offset < point.offset || report.last_epoch < point.epoch);
        let has_declined = report.epoch == partition.epoch && !report.leading;

        (lacks_point && has_declined && self.state.is_leader_running(partition))
            .then_some(partition.leader)
    }

    /// Informs the oracles if the command has just created a child.
    pub fn observe_split(&mut self, split: &SplitPartition, context: &mut Context) {
        let key = PartitionKey { pid: split.point.child, ..split.key };
        let is_new = key.pid.0 == context.splits.partitioning().count();
        let Some(child) = self.state.partitions.get(&key).filter(|_| is_new) else { return };

        // The parent gives up the replicas outside its in-sync set, as a leader does with its next write (S3).
        let eligible = child.eligibility.replicas.iter();
        self.revocations.extend(eligible.map(|tablet| (split.key, node_of(*tablet))));

        context.oracle.start_child(split.key, key, split.point.last, child.uncleans);
        context.splits.record_split(split.point.last, child.epoch);
        context.coverage.splits += 1;
        context.reached(Point::Switched, node_of(child.leader));
    }
}
