//! Loads replicas in the background after a start, while the tablet is already running.
//!
//! One scan of the log at startup yields each replica's offsets and epochs, and the tablet registers with those.
//! Building the indexes takes longer, so several replicas are [loaded](stela_engine::recovery::loading) concurrently, smallest
//! first. Until then a replica is suspended: its core is idle, it cannot be elected, and reads and writes fail with
//! error 104. Afterwards its core is rebuilt, as after a failed write.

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
        mut loaded: RecoveredReplica,
    ) -> Option<PendingLoad> {
        let now = Millis::now();
        let identity = self.identity(key, &table);
        loaded.replay_from = loaded.replay_start();
        let pending = PendingLoad::new(key, table.clone(), &mut loaded);
        let mut partition = LocalReplica::new(identity.clone(), table, loaded, now);
        let later = if pending.is_small() {
            load_group(
                vec![pending],
                &self.log,
                || true,
                |_, _, ready| partition.install_loaded_store(ready),
            );
            partition.restart(identity, Write(0), now);
            None
        } else {
            partition.begin_loading(pending.progress());
            partition.health.suspend(Millis(u64::MAX), None);
            Some(pending)
        };
        if let Some(reason) = partition.health.quarantine() {
            tracing::error!(%key, why = %reason, "replica is quarantined");
        }
        shard.partitions.insert(key, partition);
        later
    }

    /// Rebuilds the store of a replica whose applied entries were truncated.
    pub(crate) fn rebuild_store(&self, key: PartitionKey) {
        let found = {
            let shard = self.shard(key);
            let p = shard.partitions.get(&key);
            p.and_then(|p| Some((p.rebuild_plan(), p.loading()?.clone())))
        };
        let Some((void, progress)) = found else { return };
        let ready = void.fill(&self.log, key, &|| !self.stop.is_cancelled());
        if !self.stop.is_cancelled() {
            self.finish_loading(key, &progress, ready);
        }
    }

    /// Installs a loaded store and resumes the replica, unless it was dropped in the meantime.
    pub(crate) fn finish_loading(
        &self,
        key: PartitionKey,
        progress: &Arc<LoadingProgress>,
        ready: LoadedStore,
    ) {
        let is_same_load = |p: &LocalReplica| p.loading().is_some_and(|l| Arc::ptr_eq(l, progress));
        self.with_shard(key, |context| {
            let Some(p) = context.shard.partitions.get_mut(&key).filter(|p| is_same_load(p)) else {
                return;
            };
            let was_intact = p.health.is_intact();
            p.install_loaded_store(ready);
            if let Some(reason) = p.health.quarantine().filter(|_| was_intact) {
                tracing::error!(%key, why = %reason, "replica is quarantined");
            }
            if !p.health.is_suspended() {
                suspend(context, key, Duration::ZERO);
            }
            resume(context, key);
        });
        self.signals.report.notify_one();
    }
}
