//! The data that a leader retains while a follower fetches its snapshot: the files, and the subsequent log (R29).
//!
//! An interrupted transfer can resume with the same file for a while, even if a newer snapshot has replaced it. The log
//! is retained until the follower has joined, or until it has grown by more than twice the snapshot's size, at which
//! point the follower would lag too far again. The next attempt then retains the log until it finishes, as long as
//! there is disk space.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use stela_common::clock::Millis;
use stela_common::log::Position;
use stela_engine::snapshot::Snapshot;
use stela_types::ids::{PartitionKey, TabletId};

use crate::node::pins::Pin;

/// How long data is retained for a follower that has stopped fetching.
pub(crate) const SOURCE_IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// A snapshot that is being sent to one follower. Its files stay readable after they are unlinked.
#[derive(Clone)]
pub(crate) struct SnapshotSource<S = Arc<Snapshot>> {
    /// The id of the snapshot.
    pub(crate) id: u64,
    /// The uncompressed size of the snapshot.
    pub(crate) total: u64,
    pub(crate) snapshot: S,
}

struct RetainedSource<P, S> {
    source: SnapshotSource<S>,
    pin: Option<P>,
    /// Whether the log is retained however much it grows.
    unbounded: bool,
    /// The end of the log when the transfer began.
    log_end_at_start: Position,
    last_used: Millis,
}

/// The snapshots and log pins retained for followers.
pub(crate) struct SnapshotSources<P = Pin, S = Arc<Snapshot>> {
    retained: BTreeMap<(PartitionKey, TabletId), RetainedSource<P, S>>,
    /// Followers whose log pin was released early. Their next transfer retains the log until it finishes.
    outrun: BTreeSet<(PartitionKey, TabletId)>,
    /// Pins to be dropped when no lock is held.
    released_pins: Vec<P>,
}

/// The result of [`SnapshotSources::release_stale`].
pub(crate) struct ReleasedSources<P> {
    /// Transfers that continue although their log is no longer retained.
    pub(crate) outrun: Vec<(PartitionKey, TabletId)>,
    /// Pins to be dropped when no lock is held.
    pub(crate) released_pins: Vec<P>,
}

impl<P, S> Default for SnapshotSources<P, S> {
    fn default() -> Self {
        Self { retained: BTreeMap::new(), outrun: BTreeSet::new(), released_pins: Vec::new() }
    }
}

impl<P, S: Clone> SnapshotSources<P, S> {
    /// Returns the snapshot with the given ID, if it is retained for this follower.
    pub(crate) fn find(
        &mut self,
        key: PartitionKey,
        peer: TabletId,
        id: u64,
        now: Millis,
    ) -> Option<SnapshotSource<S>> {
        let retained = self.retained.get_mut(&(key, peer))?;
        if retained.source.id != id {
            return None;
        }
        retained.last_used = now;
        Some(retained.source.clone())
    }

    /// Registers a new transfer. Returns whether the log is retained however much it grows.
    pub(crate) fn begin(
        &mut self,
        key: PartitionKey,
        peer: TabletId,
        source: SnapshotSource<S>,
        pin: P,
        log_end: Position,
        now: Millis,
    ) -> bool {
        let unbounded = self.outrun.contains(&(key, peer));
        let pin = Some(pin);
        let replaced = self.retained.insert(
            (key, peer),
            RetainedSource { source, pin, unbounded, log_end_at_start: log_end, last_used: now },
        );
        self.released_pins.extend(replaced.and_then(|retained| retained.pin));
        unbounded
    }

    /// Records that the follower is still fetching.
    pub(crate) fn mark_used(&mut self, key: PartitionKey, peer: TabletId, now: Millis) {
        if let Some(retained) = self.retained.get_mut(&(key, peer)) {
            retained.last_used = now;
        }
    }

    pub(crate) fn joined(&mut self, key: PartitionKey, peer: TabletId) {
        let retained = self.retained.remove(&(key, peer));
        self.released_pins.extend(retained.and_then(|retained| retained.pin));
        self.outrun.remove(&(key, peer));
    }

    /// Releases idle sources, and log pins that have exceeded their limit.
    pub(crate) fn release_stale(
        &mut self,
        end: Position,
        disk_is_full: bool,
        now: Millis,
    ) -> ReleasedSources<P> {
        let mut released_pins = std::mem::take(&mut self.released_pins);
        self.retained.retain(|_, retained| {
            let is_in_use = now.since(retained.last_used) < SOURCE_IDLE_TIMEOUT;
            if !is_in_use {
                released_pins.extend(retained.pin.take());
            }
            is_in_use
        });

        // A transfer loses its pin if the log has outgrown it or the disk is full, but keeps its files.
        let mut outrun = Vec::new();
        for (follower, retained) in &mut self.retained {
            let log_growth = end.0.saturating_sub(retained.log_end_at_start.0);
            let is_outrun = !retained.unbounded && log_growth > retained.source.total * 2;
            let must_release = is_outrun || disk_is_full;
            if must_release && let Some(pin) = retained.pin.take() {
                released_pins.push(pin);
                self.outrun.insert(*follower);
                outrun.push(*follower);
            }
        }

        ReleasedSources { outrun, released_pins }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEPT_MS: u64 = SOURCE_IDLE_TIMEOUT.as_millis() as u64;

    const KEY: PartitionKey = PartitionKey::new(7, 0);
    const PEER: TabletId = TabletId(2);

    struct Fixture {
        sources: SnapshotSources<Arc<()>, ()>,
        source: SnapshotSource<()>,
        pin: Arc<()>,
    }

    impl Fixture {
        /// A transfer of 100 bytes that begins when the log ends at 1000.
        fn begun() -> Self {
            let source = SnapshotSource { id: 9, total: 100, snapshot: () };
            let pin = Arc::new(());
            let mut b = Self { sources: SnapshotSources::default(), source, pin };
            assert!(!b.begin(1000, 0));
            b
        }

        fn begin(&mut self, end: u64, now: u64) -> bool {
            let source = self.source.clone();
            let pin = self.pin.clone();
            self.sources.begin(KEY, PEER, source, pin, Position(end), Millis(now))
        }

        fn tidy(&mut self, end: u64, full: bool, now: u64) -> usize {
            self.sources.release_stale(Position(end), full, Millis(now)).outrun.len()
        }

        fn pinned(&self) -> bool {
            Arc::strong_count(&self.pin) > 1
        }

        fn can_resume(&mut self, id: u64) -> bool {
            self.sources.find(KEY, PEER, id, Millis(0)).is_some()
        }
    }

    /// H22: the log is kept until the second attempt ends.
    #[test]
    fn log_retention_is_bounded_only_on_the_first_attempt() {
        let mut b = Fixture::begun();
        assert_eq!(b.tidy(1200, false, 1), 0);
        assert!(b.pinned());
        assert_eq!(b.tidy(1201, false, 2), 1);
        assert!(!b.pinned());
        assert_eq!(b.tidy(9000, false, 3), 0, "said once");
        assert!(b.can_resume(9), "the file is sent to its end");

        assert!(b.begin(9000, 4), "it is waited for");
        assert_eq!(b.tidy(99_000, false, 5), 0);
        assert!(b.pinned());
        assert_eq!(b.tidy(99_000, true, 6), 1, "as long as the disk has room");
        assert!(!b.pinned());

        b.sources.joined(KEY, PEER);
        assert!(!b.begin(99_000, 7), "another time it is as at first");
    }

    #[test]
    fn sources_are_released_after_join_or_idle_timeout() {
        let mut b = Fixture::begun();
        assert!(b.can_resume(9) && !b.can_resume(8));
        b.sources.joined(KEY, PEER);
        assert!(!b.can_resume(9));
        b.tidy(1000, false, 1);
        assert!(!b.pinned());

        b.begin(1000, 0);
        b.tidy(1000, false, KEPT_MS - 1);
        assert!(b.pinned());
        b.sources.mark_used(KEY, PEER, Millis(KEPT_MS - 1));
        b.tidy(1000, false, KEPT_MS + 1);
        assert!(b.pinned());
        b.tidy(1000, false, 2 * KEPT_MS);
        assert!(!b.pinned() && !b.can_resume(9));
    }
}
