//! Loads the replicas that were too large to be loaded when they were [added](crate::node::Node::add_replica).

use stela_engine::recovery::loading::{PendingLoad, in_parallel, load_group, split_into_groups};

use crate::background::Maintenance;

impl Maintenance {
    /// Loads replicas on one thread per core. Returns early if the node stops.
    pub(crate) fn load(&self, mut pending: Vec<PendingLoad>) {
        pending.sort_by_key(PendingLoad::size);
        let started = std::time::Instant::now();
        let count = pending.len();
        let rows: u64 = pending.iter().map(PendingLoad::size).sum();
        let keys: Vec<_> = pending.iter().map(PendingLoad::key).collect();

        let should_continue = || !self.node.stop.is_cancelled();
        in_parallel(split_into_groups(pending), |group| {
            load_group(group, &self.node.log, should_continue, |key, progress, ready| {
                self.node.finish_loading(key, progress, ready)
            });
        });
        if self.node.stop.is_cancelled() {
            return;
        }

        // If a snapshot is being made, obsolete files are left for the next snapshot to remove.
        if let Ok(_lock) = self.snapshot_lock.try_lock() {
            for key in keys {
                self.node.remove_obsolete_snapshots(key);
            }
        }

        if count > 0 {
            tracing::info!(
                replicas = count,
                rows,
                ms = started.elapsed().as_millis(),
                "all replicas are loaded"
            );
        }
    }
}
