//! Log retention: decides how much of the log is kept (R29).
//!
//! The log is kept from the lowest position still needed by a replica (the entries after its snapshot), by a follower
//! that is catching up, by a standby cluster, or by a transfer. Followers count only while the log is within its size limit; a follower that
//! lags further gets a snapshot. If the log is too long, the partition that needs its oldest part is snapshotted,
//! however small it is; a full snapshot waits for the [budget](super::budget). If that is impossible, its records are moved to
//! separate files.
//!
//! While disk space is low, the budget is ignored and only the needed part of the log is kept.

use std::io;
use std::sync::Arc;

use stela_common::log::Position;
use stela_replica::message::Input;
use stela_shard::step::step;
use stela_types::ids::{Offset, PartitionKey};

use super::snapshot::{SnapshotError, SnapshotKind};
use crate::background::Maintenance;
use crate::node::pins::Pin;

impl Maintenance {
    /// Retains the log from `from` until the pin is dropped. The log may have been trimmed just before, so check its
    /// start afterwards. Do not hold any node lock while calling this or dropping the pin.
    #[must_use]
    pub fn pin(&self, from: Position) -> Pin {
        self.pins.pin(from)
    }

    /// Makes the snapshots that are needed and trims the log. `may_try` decides whether a partition is attempted. Waits
    /// for running snapshots.
    pub(crate) async fn compact_log(
        self: &Arc<Self>,
        may_try: &mut impl FnMut(PartitionKey) -> bool,
    ) {
        self.prune_runs().await;
        self.make_due_snapshots(may_try).await;
        let mut pinning: Vec<_> = self
            .node
            .shards()
            .flat_map(|shard| shard.needed_log_positions().collect::<Vec<_>>())
            .collect();
        pinning.sort_by_key(|(_, at)| *at);
        let mut pinning = pinning.into_iter();
        loop {
            let maintenance = self.clone();
            let given = tokio::task::spawn_blocking(move || maintenance.trim_log()).await;
            if let Ok(Err(error)) = given {
                tracing::warn!(%error, "cannot trim the log");
                return;
            }
            // Entries in the last segment do not make the log longer.
            let last = self.node.log.end().0 / self.segment_length();
            // While standbys retain the log, a snapshot would not shorten it, so only old entries force one.
            let target_start = self
                .retained_for_standbys()
                .map(|_| self.node.log.end().0.saturating_sub(self.log_keep()));
            let next = pinning.next().filter(|(_, at)| {
                at.0 / self.segment_length() < last && target_start.is_none_or(|start| at.0 < start)
            });
            let Some((key, _)) = next
                .filter(|(key, _)| self.is_log_over_limit() && self.budget_allows_snapshot(*key))
            else {
                return;
            };
            if may_try(key) {
                self.unpin_log(key).await;
            }
        }
    }

    /// Frees the log that a replica retains, by snapshotting it or, if it is corrupt or orphaned, by moving its records
    /// to separate files.
    async fn unpin_log(self: &Arc<Self>, key: PartitionKey) {
        let free = self.node.free_disk_bytes();
        let may_fit = {
            let shard = self.node.shard(key);
            let intact = shard.partitions.get(&key).filter(|p| p.health.is_intact());
            intact.map(|p| p.snapshots.may_fit(free, p.store.records()))
        };
        if let Some(may_fit) = may_fit {
            if may_fit {
                // The cause of a failure has been logged.
                let _ = self.make_snapshot(key).await;
            }
            return;
        }
        let moved = self
            .with_snapshot_lock(move |maintenance| maintenance.evacuate_corrupt_replica(key))
            .await;
        if let Err(error) = moved {
            tracing::error!(%key, %error, "a corrupt replica prevents trimming the log");
        }
    }

    /// Moves the records of a corrupt replica out of the log. Readable data goes into a snapshot that is marked as
    /// corrupt, and the remaining records are copied unchanged to `lost+found`.
    fn evacuate_corrupt_replica(&self, key: PartitionKey) -> Result<(), SnapshotError> {
        let here = self.node.shard(key).partitions.contains_key(&key);
        let base = if here { self.snapshot(key, &SnapshotKind::Salvage)? } else { Offset(0) };
        let Some(from) =
            self.node.shard(key).needed_log_positions().find(|(k, _)| *k == key).map(|(_, at)| at)
        else {
            return Ok(());
        };
        let origin = self
            .node
            .shard(key)
            .partitions
            .get(&key)
            .and_then(|replica| self.node.origin_of(replica));
        self.save_matching_entries(key, from, origin.as_ref(), |offset, _| offset > base)?;
        let mut shard = self.node.shard(key);
        if let Some(p) = shard.partitions.get_mut(&key) {
            p.entries.released = true;
        }
        if let Some(loaded) = shard.orphans.get_mut(&key) {
            loaded.release();
        }
        Ok(())
    }

    /// Returns whether the log exceeds its target size.
    fn is_log_over_limit(&self) -> bool {
        let segments = self.node.log.size().segments as u64;
        segments > 2 && segments * self.segment_length() > self.log_keep()
    }

    /// Returns the target size of the log, which is 0 while disk space is low.
    fn log_keep(&self) -> u64 {
        if self.node.resources.is_disk_low() { 0 } else { self.node.config.log_keep }
    }

    /// Returns the position from which the log is kept for standby clusters, within their limit.
    fn retained_for_standbys(&self) -> Option<Position> {
        let needed = self
            .node
            .cluster
            .sites
            .needed_log_position()
            .filter(|_| !self.node.resources.is_disk_low())?;
        // The log takes at most half of the space that is left for it, so that a dead standby never fills the disk.
        let free = self.node.free_disk_bytes().saturating_sub(self.node.config.disk_reserve);
        let limit = self
            .node
            .config
            .standby_log_keep
            .min(free.saturating_add(self.node.log.size().bytes) / 2);
        Some(needed.max(Position(self.node.log.end().0.saturating_sub(limit))))
    }

    /// Returns whether the budget allows an optional full snapshot or merge now.
    pub(crate) fn has_write_budget(&self) -> bool {
        self.node.resources.is_disk_low() || self.budget.lock().allows(self.node.log.end())
    }

    /// Returns whether a replica may get an optional snapshot now. A flush needs no budget, because it writes only the
    /// changes.
    pub(crate) fn budget_allows_snapshot(&self, key: PartitionKey) -> bool {
        let is_flush =
            self.node.shard(key).partitions.get(&key).is_some_and(|p| self.node.uses_runs(p));
        is_flush || self.has_write_budget()
    }

    fn segment_length(&self) -> u64 {
        let size = self.node.log.size();
        (size.bytes / (size.segments + size.spares).max(1) as u64).max(1)
    }

    /// Deletes the log segments that are no longer needed.
    fn trim_log(&self) -> io::Result<()> {
        let long = self.is_log_over_limit();
        // Hold the lock until the deletion is done, so that a caller that pins a position can tell from the log's start
        // whether it was too late.
        let pins = self.pins.lock();
        // Concurrent appends land after these positions, so they are safe.
        let recent = Position(self.node.log.end().0.saturating_sub(self.log_keep() / 4));
        let mut oldest_needed =
            pins.values().copied().chain(self.retained_for_standbys()).fold(recent, Ord::min);
        for shard in self.node.shards() {
            let needed = shard.needed_log_positions().map(|(_, at)| at);
            let followers = shard.shipped_from().filter(|_| !long);
            oldest_needed = needed.chain(followers).fold(oldest_needed, Ord::min);
        }
        let length = self.segment_length();
        let upto = Position(oldest_needed.0 / length * length);
        if upto <= self.node.log.start() {
            return Ok(());
        }
        // Done before the deletion, so that deleted entries are not looked up.
        for mut shard in self.node.shards() {
            shard.partitions.values_mut().for_each(|p| p.trim(upto));
        }
        self.notify_log_floors();
        self.node.log.purge(upto)
    }

    /// Tells the cores where their logs now start, so that followers that need deleted entries rejoin (R29).
    fn notify_log_floors(&self) {
        self.node.with_each_shard(|context| {
            let floors: Vec<_> = context
                .shard
                .partitions
                .iter()
                .map(|(k, p)| (*k, p.entries.last_trimmed()))
                .collect();
            for (key, below) in floors {
                step(context, key, Input::Floor(below), &[]);
            }
        });
    }
}
