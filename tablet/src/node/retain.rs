//! Decides how much of the log is kept (R29).
//!
//! The log is kept from the lowest position that is still needed: by a replica (the entries behind its snapshot), by a
//! follower that is being sent old entries, or by a transfer. Followers count only while the log is within its limit;
//! one that is further behind gets a snapshot. If the log is too long, the partition that needs the oldest part of it
//! is put into a snapshot, however small it is, as soon as the [budget](super::budget) allows it. If that is not
//! possible, its records are moved to files of their own.
//!
//! While disk space is short, no budget counts, and no more of the log is kept than is needed.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use stela_common::log::{Kind, Position};
use stela_types::ids::{Epoch, Offset, PartitionKey};

use stela_replica::message::Input;
use stela_shard::step::step;

use super::Node;
use super::set_aside::PIECE;
use super::snapshot::Unmade;
use crate::pins::Pin;
use crate::replica::LocalReplica;

/// Entries that go into one file.
struct Gathered {
    first: Offset,
    last: Offset,
    epoch: Epoch,
    raw: Vec<u8>,
}

impl Node {
    /// Keeps the log from a position on until the pin is dropped. The log may have been cut there just before: compare
    /// its start afterwards. Neither this call nor the drop may be under a lock of the node.
    #[must_use]
    pub fn pin(&self, from: Position) -> Pin {
        self.pins.pin(from)
    }

    /// Makes the snapshots that are due, and shortens the log. Waits for snapshots that are being made.
    pub(crate) async fn keep_short(self: &Arc<Self>, tried: &mut impl FnMut(PartitionKey) -> bool) {
        for key in self.due() {
            if tried(key) {
                // The cause of a failure has been logged.
                let _ = self.make_snapshot(key).await;
            }
        }
        let mut pinning: Vec<_> =
            self.shards().flat_map(|shard| shard.needs().collect::<Vec<_>>()).collect();
        pinning.sort_by_key(|(_, at)| *at);
        let mut pinning = pinning.into_iter();
        loop {
            let node = self.clone();
            let given = tokio::task::spawn_blocking(move || node.give_back()).await;
            if let Ok(Err(error)) = given {
                tracing::warn!(%error, "the log cannot be shortened");
                return;
            }
            // Entries in the last segment do not make the log longer.
            let last = self.log.end().0 / self.segment_length();
            let next = pinning.next().filter(|(_, at)| at.0 / self.segment_length() < last);
            let Some((key, _)) = next.filter(|_| self.log_is_long() && self.may_rewrite()) else {
                return;
            };
            if tried(key) {
                self.shorten(key).await;
            }
        }
    }

    /// Makes a snapshot of every copy that has changed since its last one, those that have changed most first, as far as
    /// the budget allows it.
    pub(crate) async fn snapshot_all(self: &Arc<Self>) {
        let changed = |p: &LocalReplica| {
            p.health.is_whole() && !p.snapshots.paused && p.applied > p.store.base()
        };
        let mut keys = Vec::new();
        for shard in self.shards() {
            let changed = shard.partitions.iter().filter(|(_, p)| changed(p));
            let share = |p: &LocalReplica| p.store.grown() * 1000 / p.store.disk().max(1);
            keys.extend(changed.map(|(key, p)| (share(p), *key)));
        }
        keys.sort_unstable_by(|a, b| b.cmp(a));
        for (_, key) in keys {
            if !self.may_rewrite() {
                return;
            }
            // The cause of a failure has been logged; the next one is tried.
            let _ = self.make_snapshot(key).await;
        }
    }

    /// The replicas whose snapshot is due, those that have grown most first.
    fn due(&self) -> Vec<PartitionKey> {
        let when = self.config.snapshots;
        let (may_rewrite, free) = (self.may_rewrite(), self.free());
        let is_due = |p: &LocalReplica| {
            let entries = p.applied.0.saturating_sub(p.store.base().0);
            let below = p.store.snapshot().map_or(0, |s| s.bytes());
            let many = when.every != 0 && entries >= when.every;
            p.health.is_whole()
                && !p.snapshots.paused
                && p.snapshots.may_fit(free, p.store.records())
                && (many || (may_rewrite && p.store.grown() > when.grown.max(below)))
        };
        let mut due = Vec::new();
        for shard in self.shards() {
            let some = shard.partitions.iter().filter(|(_, p)| is_due(p));
            due.extend(some.map(|(key, p)| (p.store.grown(), *key)));
        }
        due.sort_unstable_by(|a, b| b.cmp(a));
        due.into_iter().map(|(_, key)| key).collect()
    }

    /// Makes a snapshot of a replica that needs too much of the log, or moves its records to files of their own.
    async fn shorten(self: &Arc<Self>, key: PartitionKey) {
        let free = self.free();
        let may_fit = {
            let shard = self.shard(key);
            let whole = shard.partitions.get(&key).filter(|p| p.health.is_whole());
            whole.map(|p| p.snapshots.may_fit(free, p.store.records()))
        };
        if let Some(may_fit) = may_fit {
            if may_fit {
                // The cause of a failure has been logged.
                let _ = self.make_snapshot(key).await;
            }
            return;
        }
        let _one = self.snapshots.lock().await;
        let node = self.clone();
        let moved = tokio::task::spawn_blocking(move || node.release(key)).await;
        match moved {
            Ok(Ok(())) => {}
            Ok(Err(error)) => {
                tracing::error!(%key, %error, "a damaged copy keeps the log from being shortened")
            }
            Err(error) => {
                tracing::error!(%key, %error, "a damaged copy keeps the log from being shortened")
            }
        }
    }

    /// Moves the records of a damaged copy out of the log. What can be read goes into a snapshot that is marked as
    /// damaged, the other records go to `lost+found` as they are.
    fn release(&self, key: PartitionKey) -> Result<(), Unmade> {
        let here = self.shard(key).partitions.contains_key(&key);
        let base = if here { self.make(key, true)? } else { Offset(0) };
        let Some(from) = self.shard(key).needs().find(|(k, _)| *k == key).map(|(_, at)| at) else {
            return Ok(());
        };
        self.move_out(key, from, |offset, _| offset > base)?;
        let mut shard = self.shard(key);
        if let Some(p) = shard.partitions.get_mut(&key) {
            p.entries.released = true;
        }
        if let Some(loaded) = shard.orphans.get_mut(&key) {
            loaded.release();
        }
        Ok(())
    }

    /// Copies those entries of a partition for which `kept` is true from the log to `lost+found`, synced.
    pub(super) fn move_out(
        &self,
        key: PartitionKey,
        from: Position,
        kept: impl Fn(Offset, Epoch) -> bool,
    ) -> io::Result<()> {
        let mut walk = self.log.walk(from.max(self.log.start()));
        let mut gathered: Option<Gathered> = None;
        loop {
            let record = walk.next();
            let full = gathered.as_ref().is_some_and(|g| g.raw.len() >= PIECE);
            if let Some(g) = gathered.take_if(|_| record.is_none() || full) {
                self.save_records(key, g.epoch, (g.first, g.last), &g.raw)?;
            }
            let Some(record) = record else { return Ok(()) };
            if (record.partition, record.kind) == (key, Kind::Entry)
                && kept(record.offset, record.epoch)
            {
                let g = gathered.get_or_insert_with(|| Gathered {
                    first: record.offset,
                    last: record.offset,
                    epoch: record.epoch,
                    raw: Vec::new(),
                });
                (g.last, g.epoch) = (record.offset, record.epoch);
                g.raw.extend_from_slice(record.raw);
            }
        }
    }

    /// Whether the log is longer than it should be.
    fn log_is_long(&self) -> bool {
        let segments = self.log.size().segments as u64;
        segments > 2 && segments * self.segment_length() > self.log_keep()
    }

    /// How much of the log is kept if nothing else needs it.
    fn log_keep(&self) -> u64 {
        if self.is_short() { 0 } else { self.config.log_keep }
    }

    /// Whether less disk space is free than is reserved.
    fn is_short(&self) -> bool {
        self.short.load(Ordering::Relaxed)
    }

    /// Whether a snapshot may be made now that is not needed at once.
    fn may_rewrite(&self) -> bool {
        self.is_short() || self.budget.lock().allows(self.log.end())
    }

    fn segment_length(&self) -> u64 {
        let size = self.log.size();
        (size.bytes / (size.segments + size.spares).max(1) as u64).max(1)
    }

    /// Deletes the part of the log that is not needed.
    fn give_back(&self) -> io::Result<()> {
        let long = self.log_is_long();
        // Held until the deletion is done: a caller that pins a position sees by the log's start whether it came too
        // late.
        let pins = self.pins.lock();
        // What is appended from now on is behind these positions.
        let recent = Position(self.log.end().0.saturating_sub(self.log_keep() / 4));
        let mut least = pins.values().fold(recent, |least, pinned| least.min(*pinned));
        for shard in self.shards() {
            let needed = shard.needs().map(|(_, at)| at);
            let followers = shard.shipped_from().filter(|_| !long);
            least = needed.chain(followers).fold(least, Ord::min);
        }
        let length = self.segment_length();
        let upto = Position(least.0 / length * length);
        if upto <= self.log.start() {
            return Ok(());
        }
        // Done before the deletion, so that deleted entries are not looked up.
        for mut shard in self.shards() {
            shard.partitions.values_mut().for_each(|p| p.trim(upto));
        }
        self.tell_floors();
        self.log.purge(upto)
    }

    /// Followers that are being sent entries that are about to be deleted join again (R29).
    fn tell_floors(&self) {
        self.act_on_all(|section| {
            let floors: Vec<_> =
                section.shard.partitions.iter().map(|(k, p)| (*k, p.entries.below())).collect();
            for (key, below) in floors {
                step(section, key, Input::Floor(below), &[]);
            }
        });
    }
}
