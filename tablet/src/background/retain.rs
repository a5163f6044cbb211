//! Log retention: decides how much of the log is kept (R29).
//!
//! The log is kept from the lowest position still needed by a replica (the entries after its snapshot), by a follower
//! that is catching up, by a standby cluster, or by a transfer. Followers, and the entries that copied replicas have
//! inherited, count only while the log is within its size limit; a follower that lags further gets a snapshot. If the
//! log is too long, the partition that needs its oldest part is snapshotted, however small it is; a full snapshot waits
//! for the [budget](super::budget). If that is impossible, its records are moved to separate files.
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

        // The replicas that retain the oldest log release it one by one, until it is short enough.
        let mut pinning = Vec::new();
        if self.is_log_over_limit() {
            for shard in self.node.shards() {
                pinning.extend(shard.needed_log_positions());
            }
        }
        pinning.sort_by_key(|(_, position)| *position);
        let mut pinning = pinning.into_iter();

        loop {
            let maintenance = self.clone();
            let trimmed = tokio::task::spawn_blocking(move || maintenance.trim_log()).await;
            if let Ok(Err(error)) = trimmed {
                tracing::warn!(%error, "cannot trim the log");
                return;
            }

            let Some((key, position)) = pinning.next() else { return };
            let should_unpin = self.is_worth_unpinning(position)
                && self.is_log_over_limit()
                && self.budget_allows_snapshot(key);
            if !should_unpin {
                return;
            }
            if may_try(key) {
                self.unpin_log(key).await;
            }
        }
    }

    /// Returns whether the log at `position` is old enough to force a snapshot of the replica that needs it.
    fn is_worth_unpinning(&self, position: Position) -> bool {
        // Entries in the last segment do not make the log longer.
        let last_segment = self.node.log.end().0 / self.segment_length();

        // While standbys retain the log, a snapshot would not shorten it, so only old entries force one.
        let is_old_enough = self.retained_for_standbys().is_none()
            || position.0 < self.node.log.end().0.saturating_sub(self.log_keep());
        position.0 / self.segment_length() < last_segment && is_old_enough
    }

    /// Frees the log that a replica retains, by snapshotting it or, if it is corrupt or orphaned, by moving its records
    /// to separate files.
    async fn unpin_log(self: &Arc<Self>, key: PartitionKey) {
        let free = self.node.free_disk_bytes();
        // This is `None` for a corrupt or orphaned replica, which cannot make a regular snapshot.
        let may_fit = {
            let shard = self.node.shard(key);
            let intact = shard.partitions.get(&key).filter(|replica| replica.health.is_intact());
            intact.map(|replica| replica.snapshots.may_fit(free, replica.store.records()))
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
        let is_hosted = self.node.shard(key).partitions.contains_key(&key);
        let base = if is_hosted { self.snapshot(key, &SnapshotKind::Salvage)? } else { Offset(0) };

        let needed = self.node.shard(key).needed_log_positions().find(|(other, _)| *other == key);
        let Some((_, from)) = needed else { return Ok(()) };
        let origin = {
            let shard = self.node.shard(key);
            shard.partitions.get(&key).and_then(|replica| self.node.origin_of(replica))
        };
        self.save_matching_entries(key, from, origin.as_ref(), |offset, _| offset > base)?;

        // Nothing of the replica exists only in the log any more.
        let mut shard = self.node.shard(key);
        if let Some(replica) = shard.partitions.get_mut(&key) {
            replica.entries.released = true;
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
        let needed = self.node.cluster.standby.needed_log_position()?;
        if self.node.resources.is_disk_low() {
            return None;
        }

        // The log takes at most half of the space that is left for it, so that a dead standby never fills the disk.
        let free = self.node.free_disk_bytes().saturating_sub(self.node.config.disk_reserve);
        let log_space = free.saturating_add(self.node.log.size().bytes);
        let limit = self.node.config.standby_log_keep.min(log_space / 2);
        Some(needed.max(Position(self.node.log.end().0.saturating_sub(limit))))
    }

    /// Returns whether the budget allows an optional full snapshot or merge now.
    pub(crate) fn has_write_budget(&self) -> bool {
        self.node.resources.is_disk_low() || self.budget.lock().allows(self.node.log.end())
    }

    /// Returns whether a replica may get an optional snapshot now. A flush needs no budget, because it writes only the
    /// changes.
    pub(crate) fn budget_allows_snapshot(&self, key: PartitionKey) -> bool {
        let is_flush = self
            .node
            .shard(key)
            .partitions
            .get(&key)
            .is_some_and(|replica| self.node.uses_runs(replica));
        is_flush || self.has_write_budget()
    }

    fn segment_length(&self) -> u64 {
        let size = self.node.log.size();
        (size.bytes / (size.segments + size.spares).max(1) as u64).max(1)
    }

    /// Deletes the log segments that are no longer needed.
    fn trim_log(&self) -> io::Result<()> {
        let is_over_limit = self.is_log_over_limit();
        // Hold the lock until the deletion is done, so that a caller that pins a position can tell from the log's start
        // whether it was too late.
        let pins = self.pins.lock();

        // A quarter of the target size is kept for followers that were briefly unreachable. Concurrent appends land
        // after `recent`, so they are never deleted.
        let recent = Position(self.node.log.end().0.saturating_sub(self.log_keep() / 4));
        let mut oldest_needed =
            pins.values().copied().chain(self.retained_for_standbys()).fold(recent, Ord::min);

        // Only entire segments can be deleted. The replicas are asked only if one could be.
        let length = self.segment_length();
        let segment_start = |position: Position| Position(position.0 / length * length);
        if segment_start(oldest_needed) <= self.node.log.start() {
            return Ok(());
        }

        for shard in self.node.shards() {
            let needed = shard.needed_log_positions().map(|(_, position)| position);
            let replicas = shard.partitions.values();
            let inherited = replicas.filter_map(|replica| replica.entries.inherited_from());
            let optional = inherited.chain(shard.shipped_from()).filter(|_| !is_over_limit);
            oldest_needed = needed.chain(optional).fold(oldest_needed, Ord::min);
        }

        let new_start = segment_start(oldest_needed);
        if new_start <= self.node.log.start() {
            return Ok(());
        }

        // The replicas forget the entries first, so that deleted entries are not looked up.
        for mut shard in self.node.shards() {
            for replica in shard.partitions.values_mut() {
                replica.trim(new_start);
            }
        }
        self.notify_log_floors();
        self.node.log.purge(new_start)
    }

    /// Tells the cores where their logs now start, so that followers that need deleted entries rejoin (R29).
    fn notify_log_floors(&self) {
        self.node.with_each_shard(|context| {
            let replicas = context.shard.partitions.iter();
            let floors: Vec<_> =
                replicas.map(|(key, replica)| (*key, replica.entries.last_trimmed())).collect();
            for (key, floor) in floors {
                step(context, key, Input::Floor(floor), &[]);
            }
        });
    }
}
