//! The part of the simulated tablets in a partition split.

use stela_meta_state::command::SplitPartition;
use stela_types::ids::PartitionKey;

use super::cluster::Cluster;
use super::workload::Workload;

impl Cluster {
    /// Lets the connected tablets prepare for their splits, which takes one step.
    pub fn prepare_splits(&mut self) {
        for tablet in self.tablets.values_mut().filter(|tablet| tablet.stream.is_some()) {
            for order in self.controller.volatile.split_preparations_of(tablet.id) {
                if let Some(replica) =
                    tablet.replicas.get_mut(&PartitionKey::new(order.tid, order.pid))
                {
                    replica.prepared_child = order.child;
                    replica.is_reported = false;
                }
            }
        }
    }

    /// Gives half of a parent's rows and requests to its new child.
    pub fn divide_workload(&mut self, split: &SplitPartition) {
        let whole = self.workloads.get(&split.key).copied().unwrap_or_default();
        let half = Workload { millicores: whole.millicores / 2, ..whole.scaled(500) };
        self.set_workload(split.key, half);
        self.set_workload(PartitionKey { pid: split.point.child, ..split.key }, half);
    }
}
