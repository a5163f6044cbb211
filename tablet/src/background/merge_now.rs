//! Frees the space of a replica's removed rows at an operator's request, instead of when the policies find it
//! worthwhile.
//!
//! Flushes mark all expired rows as dead. The runs that exist afterwards are each merged once, so the work ends even
//! while writes add further runs. A lone run is rewritten only if it has dead rows or lacks summaries.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use stela_engine::snapshot::Layer;
use stela_runs::{DiskAccess, RunStats, SUMMARIES_LEVEL, choose_requested_merge};
use stela_types::code::{Code, Refusal};
use stela_types::ids::PartitionKey;
use tokio::time::Instant;

use super::merge::MergePlan;
use super::snapshot::{SnapshotError, SnapshotKind};
use crate::background::Maintenance;
use crate::replica::LocalReplica;
use crate::write::expiry_rules;

/// The interval at which a condition is checked again.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How long the work waits for the replica to apply its log. It then continues with the entries that are applied.
const APPLY_TIMEOUT: Duration = Duration::from_secs(5);

/// The number and the total size of a replica's runs.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct RunTotals {
    pub(crate) runs: u64,
    pub(crate) bytes: u64,
}

/// What is left to do in the runs of a replica.
enum NextMerge {
    Ready(MergePlan),
    /// A background merge is reading a run.
    Blocked,
    Done,
}

fn saved_runs(replica: &LocalReplica) -> impl Iterator<Item = &Layer> {
    let indexes = replica.store.snapshot().into_iter().flat_map(|snapshot| snapshot.runs());
    indexes.flat_map(|runs| runs.layers())
}

impl Maintenance {
    /// Returns the totals of a replica's runs, which are 0 if it does not exist.
    pub(crate) fn run_totals(&self, key: PartitionKey) -> RunTotals {
        let shard = self.node.shard(key);
        let mut totals = RunTotals::default();
        for layer in shard.partitions.get(&key).into_iter().flat_map(saved_runs) {
            totals.runs += 1;
            totals.bytes += layer.file.file().bytes();
        }
        totals
    }

    /// Flushes a replica and merges its runs. If the future is dropped, the current flush or merge still completes.
    ///
    /// # Errors
    /// Fails if the replica cannot make a snapshot or has no runs at its format level, or if a merge does not fit.
    pub(crate) async fn merge_now(self: &Arc<Self>, key: PartitionKey) -> Result<(), Refusal> {
        if !self.read_replica(key, |replica| self.node.uses_runs(replica))? {
            let text = "the replica has no runs below format level 4: use makesnapshot";
            return Err(Refusal::new(Code::LevelTooLow, text));
        }

        self.mark_expired_rows(key).await?;

        let ids = |replica: &LocalReplica| saved_runs(replica).map(|run| run.file.id()).collect();
        let mut pending: BTreeSet<u64> = self.read_replica(key, ids)?;
        let outdated = self.runs_without_summaries(key).await?;
        loop {
            let plan = match self.next_requested_merge(key, &pending, &outdated)? {
                NextMerge::Ready(plan) => plan,
                NextMerge::Blocked => {
                    self.check_not_stopping()?;
                    tokio::time::sleep(POLL_INTERVAL).await;
                    continue;
                }
                NextMerge::Done => return Ok(()),
            };
            let inputs: Vec<u64> = plan.input_ids().collect();

            // A merge that was dropped halfway would leave its output on the disk.
            let maintenance = self.clone();
            let merged = tokio::spawn(async move { maintenance.merge(plan).await }).await;
            match merged.map_err(|_| Refusal::from(Code::NotServing))? {
                Ok(()) => {}
                // A concurrent flush has deleted some of the inputs, and the others are merged again.
                Err(SnapshotError::Aborted(_)) if self.has_lost_run(key, &inputs)? => continue,
                Err(error) => return Err(error.into()),
            }
            pending.retain(|id| !inputs.contains(id));
        }
    }

    fn read_replica<T>(
        &self,
        key: PartitionKey,
        read: impl FnOnce(&LocalReplica) -> T,
    ) -> Result<T, Refusal> {
        self.node.shard(key).partitions.get(&key).map(read).ok_or(Code::TableNotFound.into())
    }

    /// Returns the IDs of the runs that a merge would give summaries.
    async fn runs_without_summaries(&self, key: PartitionKey) -> Result<BTreeSet<u64>, Refusal> {
        if self.node.level() < SUMMARIES_LEVEL {
            return Ok(BTreeSet::new());
        }

        let layers: Vec<Layer> =
            self.read_replica(key, |replica| saved_runs(replica).cloned().collect())?;
        let search = move || {
            // A corrupt run is included, so that its merge reports it and quarantines the replica.
            let is_outdated = |layer: &&Layer| {
                layer.run().reader(DiskAccess::Wait).lacks_summaries().unwrap_or(true)
            };
            layers.iter().filter(is_outdated).map(|layer| layer.file.id()).collect()
        };
        tokio::task::spawn_blocking(search).await.map_err(|_| Code::NotServing.into())
    }

    /// Returns whether any of these runs is no longer in the replica's active snapshot.
    fn has_lost_run(&self, key: PartitionKey, ids: &[u64]) -> Result<bool, Refusal> {
        self.read_replica(key, |replica| {
            saved_runs(replica).filter(|run| ids.contains(&run.file.id())).count() < ids.len()
        })
    }

    /// Flushes the replica until every row that has expired by now is dead in its runs.
    async fn mark_expired_rows(self: &Arc<Self>, key: PartitionKey) -> Result<(), Refusal> {
        expiry_rules::log_now(&self.node, key);
        let last = self.read_replica(key, LocalReplica::last)?;
        let deadline = Instant::now() + APPLY_TIMEOUT;
        while self.read_replica(key, |replica| replica.applied < last)? && Instant::now() < deadline
        {
            tokio::time::sleep(POLL_INTERVAL).await;
        }

        // A pass that is already running does not cover the newest rules, so it is finished first.
        self.finish_trim_passes(key).await?;
        self.with_snapshot_lock(move |maintenance| maintenance.snapshot(key, &SnapshotKind::Trim))
            .await?;
        self.finish_trim_passes(key).await
    }

    /// Flushes until no trim pass remains. A trim pass marks the expired rows in the runs of an index as dead, and each
    /// flush continues it for a limited time.
    async fn finish_trim_passes(self: &Arc<Self>, key: PartitionKey) -> Result<(), Refusal> {
        while self.read_replica(key, |replica| replica.store.has_trim_pass())? {
            self.make_snapshot(key).await?;
        }
        Ok(())
    }

    /// Plans the next merge of the runs whose IDs are `pending`.
    fn next_requested_merge(
        &self,
        key: PartitionKey,
        pending: &BTreeSet<u64>,
        outdated: &BTreeSet<u64>,
    ) -> Result<NextMerge, Refusal> {
        if self.merges.is_merging(key) {
            return Ok(NextMerge::Blocked);
        }

        // The background merges need space too.
        let spare_bytes = self.snapshot_space_left()() / 2;
        let stats = |layer: &Layer| RunStats {
            bytes: layer.file.file().bytes(),
            dead_share: layer.dead_share(),
            times: layer.run().times(),
            // Marking the other runs as busy keeps the policy from choosing them.
            is_busy: !pending.contains(&layer.file.id()),
        };
        let indexes: Vec<Vec<RunStats>> = self.read_replica(key, |replica| {
            let indexes = replica.store.snapshot().into_iter().flat_map(|snapshot| snapshot.runs());
            indexes.map(|runs| runs.layers().iter().map(stats).collect()).collect()
        })?;

        for (index, runs) in indexes.iter().enumerate() {
            if let Some(chosen) = choose_requested_merge(runs, spare_bytes) {
                let plan = self.plan_merge(key, index, chosen);
                return Ok(plan.map_or(NextMerge::Blocked, NextMerge::Ready));
            }
        }

        // Any run that still has dead rows was passed over for lack of space.
        if indexes.iter().flatten().any(|run| !run.is_busy && run.dead_share > 0.0) {
            let text =
                "a run with removed rows is too large to rewrite: free more disk space first";
            return Err(Refusal::new(Code::DiskFull, text));
        }

        self.next_rewrite(key, &(pending & outdated), spare_bytes)
    }

    /// Plans to rewrite one of the runs with these IDs, if it fits into `spare_bytes`.
    fn next_rewrite(
        &self,
        key: PartitionKey,
        ids: &BTreeSet<u64>,
        spare_bytes: u64,
    ) -> Result<NextMerge, Refusal> {
        let is_candidate = |layer: &Layer| {
            ids.contains(&layer.file.id()) && layer.file.file().bytes() <= spare_bytes
        };
        let chosen = self.read_replica(key, |replica| {
            let mut indexes = replica.store.snapshot()?.runs().iter().enumerate();
            indexes.find_map(|(index, runs)| {
                Some((index, runs.layers().iter().position(is_candidate)?))
            })
        })?;

        let Some((index, position)) = chosen else { return Ok(NextMerge::Done) };
        let plan = self.plan_merge(key, index, position..position + 1);
        Ok(plan.map_or(NextMerge::Blocked, NextMerge::Ready))
    }
}
