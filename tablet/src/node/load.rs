//! Loads replicas in the background after a start, while the tablet is already running.
//!
//! One scan of the log at startup yields each replica's offsets and epochs, and the tablet registers with those.
//! Building the indexes takes longer, so several replicas are [loaded](stela_engine::recovery::loading) concurrently,
//! smallest first. Until then a replica is suspended: its core is idle, it cannot be elected, and reads and writes fail
//! with error 104. Afterwards its core is rebuilt, as after a failed write.

use std::sync::Arc;
use std::time::Duration;

use stela_common::clock::Millis;
use stela_engine::recovery::loading::{LoadedStore, LoadingProgress, PendingLoad, load_group};
use stela_engine::recovery::log_scan::RecoveredReplica;
use stela_replica::message::Write;
use stela_shard::restart::{resume, suspend};
use stela_types::ids::PartitionKey;
use stela_types::schema::Table;

use super::{Node, Shard};
use crate::replica::LocalReplica;

impl Node {
    /// Adds a replica recovered from the log. A small replica is loaded immediately; otherwise returns the work to pass
    /// to [`load`](crate::background::Maintenance::load).
    pub(crate) fn add_replica(
        &self,
        shard: &mut Shard,
        key: PartitionKey,
        table: Arc<Table>,
        mut recovered: RecoveredReplica,
    ) -> Option<PendingLoad> {
        let now = Millis::now();
        let identity = self.identity(key, &table);
        recovered.replay_from = recovered.replay_start();
        let pending = PendingLoad::new(key, table.clone(), &mut recovered);
        let mut replica = LocalReplica::new(identity.clone(), table, recovered, now);

        let deferred_load = if pending.is_small() {
            load_group(
                vec![pending],
                &self.log,
                || true,
                |_, _, store| replica.install_loaded_store(store),
            );
            replica.restart(identity, Write(0), now);
            None
        } else {
            replica.begin_loading(pending.progress());
            replica.health.suspend(Millis(u64::MAX), None);
            Some(pending)
        };

        if let Some(reason) = replica.health.quarantine() {
            tracing::error!(%key, why = %reason, "replica is quarantined");
        }
        shard.partitions.insert(key, replica);
        deferred_load
    }

    /// Rebuilds the store of a replica whose applied entries were truncated.
    pub(crate) fn rebuild_store(&self, key: PartitionKey) {
        let shard = self.shard(key);
        let Some(replica) = shard.partitions.get(&key) else { return };
        let Some(progress) = replica.loading().cloned() else { return };
        let plan = replica.rebuild_plan();
        drop(shard);

        // The store is filled without the lock, and is incomplete if the tablet stops meanwhile.
        let store = plan.fill(&self.log, key, &|| !self.stop.is_cancelled());
        if !self.stop.is_cancelled() {
            self.finish_loading(key, &progress, store);
        }
    }

    /// Installs a loaded store and resumes the replica, unless it was dropped in the meantime.
    pub(crate) fn finish_loading(
        &self,
        key: PartitionKey,
        progress: &Arc<LoadingProgress>,
        store: LoadedStore,
    ) {
        let is_same_load = |replica: &LocalReplica| {
            replica.loading().is_some_and(|current| Arc::ptr_eq(current, progress))
        };
        self.with_shard(key, |context| {
            let Some(replica) =
                context.shard.partitions.get_mut(&key).filter(|replica| is_same_load(replica))
            else {
                return;
            };

            let was_intact = replica.health.is_intact();
            replica.install_loaded_store(store);
            if was_intact && let Some(reason) = replica.health.quarantine() {
                tracing::error!(%key, why = %reason, "replica is quarantined");
            }

            // The core is rebuilt when a suspended replica resumes.
            if !replica.health.is_suspended() {
                suspend(context, key, Duration::ZERO);
            }
            resume(context, key);
        });

        self.signals.report.notify_one();
        self.signals.split.notify_one();
    }
}
