//! The data that a leader retains while a follower fetches its snapshot: the file, and the subsequent log (R29).
//!
//! An interrupted transfer can resume with the same file for a while, even if a newer snapshot has replaced it. The log
//! is retained until the follower has joined, or until it has grown by more than twice the file's size, at which point
//! the follower would lag too far again. The next attempt then retains the log until it finishes, as long as there is
//! disk space.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use stela_common::clock::Millis;
use stela_common::fs::File;
use stela_common::log::Position;
use stela_types::ids::{PartitionKey, TabletId};

use crate::pins::Pin;

/// How long data is retained for a follower that has stopped fetching.
pub(crate) const KEPT: Duration = Duration::from_secs(60);

/// A snapshot that is being sent to one follower. The open file stays readable after it is unlinked.
#[derive(Clone)]
pub(crate) struct Source {
    /// The id of the snapshot.
    pub(crate) id: u64,
    /// The length of the file.
    pub(crate) total: u64,
    pub(crate) file: Arc<File>,
}

struct Kept<P> {
    source: Source,
    pin: Option<P>,
    /// Whether the log is retained however much it grows.
    patient: bool,
    /// The end of the log when the transfer began.
    began: Position,
    used: Millis,
}

/// The snapshots and log pins retained for followers.
pub(crate) struct Sources<P = Pin> {
    kept: BTreeMap<(PartitionKey, TabletId), Kept<P>>,
    /// Followers whose log pin was released early. Their next transfer retains the log until it finishes.
    outrun: BTreeSet<(PartitionKey, TabletId)>,
    /// Pins to be dropped when no lock is held.
    over: Vec<P>,
}

/// The result of [`Sources::tidy`].
pub(crate) struct Tidied<P> {
    /// Transfers that continue although their log is no longer retained.
    pub(crate) outrun: Vec<(PartitionKey, TabletId)>,
    /// Pins to be dropped when no lock is held.
    pub(crate) over: Vec<P>,
}

impl<P> Default for Sources<P> {
    fn default() -> Self {
        Self { kept: BTreeMap::new(), outrun: BTreeSet::new(), over: Vec::new() }
    }
}

impl<P> Sources<P> {
    /// Returns the snapshot with the given ID, if it is retained for this follower.
    pub(crate) fn find(
        &mut self,
        key: PartitionKey,
        peer: TabletId,
        id: u64,
        now: Millis,
    ) -> Option<Source> {
        let kept = self.kept.get_mut(&(key, peer))?;
        if kept.source.id != id {
            return None;
        }
        kept.used = now;
        Some(kept.source.clone())
    }

    /// Registers a new transfer. Returns whether the log is retained however much it grows.
    pub(crate) fn begin(
        &mut self,
        key: PartitionKey,
        peer: TabletId,
        source: Source,
        pin: P,
        began: Position,
        now: Millis,
    ) -> bool {
        let unbounded = self.outrun.contains(&(key, peer));
        let pin = Some(pin);
        let before = self
            .kept
            .insert((key, peer), Kept { source, pin, patient: unbounded, began, used: now });
        self.over.extend(before.and_then(|kept| kept.pin));
        unbounded
    }

    /// Records that the follower is still fetching.
    pub(crate) fn used(&mut self, key: PartitionKey, peer: TabletId, now: Millis) {
        if let Some(kept) = self.kept.get_mut(&(key, peer)) {
            kept.used = now;
        }
    }

    pub(crate) fn joined(&mut self, key: PartitionKey, peer: TabletId) {
        let kept = self.kept.remove(&(key, peer));
        self.over.extend(kept.and_then(|kept| kept.pin));
        self.outrun.remove(&(key, peer));
    }

    /// Releases idle sources, and log pins that have exceeded their limit.
    pub(crate) fn tidy(&mut self, end: Position, disk_is_full: bool, now: Millis) -> Tidied<P> {
        let mut released_pins = std::mem::take(&mut self.over);
        self.kept.retain(|_, kept| {
            let stays = now.since(kept.used) < KEPT;
            released_pins.extend(kept.pin.take_if(|_| !stays));
            stays
        });
        let mut outrun = Vec::new();
        for (which, kept) in &mut self.kept {
            let written = end.0.saturating_sub(kept.began.0);
            let too_much = !kept.patient && written > kept.source.total * 2;
            if let Some(pin) = kept.pin.take_if(|_| too_much || disk_is_full) {
                released_pins.push(pin);
                self.outrun.insert(*which);
                outrun.push(*which);
            }
        }
        Tidied { outrun, over: released_pins }
    }
}

#[cfg(test)]
mod tests {
    use stela_common::fs::Disk;

    use super::*;

    const KEPT_MS: u64 = KEPT.as_millis() as u64;

    const KEY: PartitionKey = PartitionKey::new(7, 0);
    const PEER: TabletId = TabletId(2);

    struct Bench {
        sources: Sources<Arc<()>>,
        source: Source,
        pin: Arc<()>,
        _home: tempfile::TempDir,
    }

    impl Bench {
        /// A transfer of 100 bytes that begins when the log ends at 1000.
        fn begun() -> Self {
            let home = tempfile::tempdir().unwrap();
            let file = Disk::real().create_new(&home.path().join("snapshot")).unwrap();
            let source = Source { id: 9, total: 100, file: Arc::new(file) };
            let pin = Arc::new(());
            let mut b = Self { sources: Sources::default(), source, pin, _home: home };
            assert!(!b.begin(1000, 0));
            b
        }

        fn begin(&mut self, end: u64, now: u64) -> bool {
            let (source, pin) = (self.source.clone(), self.pin.clone());
            self.sources.begin(KEY, PEER, source, pin, Position(end), Millis(now))
        }

        fn tidy(&mut self, end: u64, full: bool, now: u64) -> usize {
            self.sources.tidy(Position(end), full, Millis(now)).outrun.len()
        }

        fn pinned(&self) -> bool {
            Arc::strong_count(&self.pin) > 1
        }

        fn goes_on(&mut self, id: u64) -> bool {
            self.sources.find(KEY, PEER, id, Millis(0)).is_some()
        }
    }

    /// H22: the log is kept until the second attempt ends.
    #[test]
    fn the_log_is_kept_for_twice_the_size_and_then_for_as_long_as_it_takes() {
        let mut b = Bench::begun();
        assert_eq!(b.tidy(1200, false, 1), 0);
        assert!(b.pinned());
        assert_eq!(b.tidy(1201, false, 2), 1);
        assert!(!b.pinned());
        assert_eq!(b.tidy(9000, false, 3), 0, "said once");
        assert!(b.goes_on(9), "the file is sent to its end");

        assert!(b.begin(9000, 4), "it is waited for");
        assert_eq!(b.tidy(99_000, false, 5), 0);
        assert!(b.pinned());
        assert_eq!(b.tidy(99_000, true, 6), 1, "as long as the disk has room");
        assert!(!b.pinned());

        b.sources.joined(KEY, PEER);
        assert!(!b.begin(99_000, 7), "another time it is as at first");
    }

    #[test]
    fn nothing_is_kept_for_who_has_joined_or_stays_away() {
        let mut b = Bench::begun();
        assert!(b.goes_on(9) && !b.goes_on(8));
        b.sources.joined(KEY, PEER);
        assert!(!b.goes_on(9));
        b.tidy(1000, false, 1);
        assert!(!b.pinned());

        b.begin(1000, 0);
        b.tidy(1000, false, KEPT_MS - 1);
        assert!(b.pinned());
        b.sources.used(KEY, PEER, Millis(KEPT_MS - 1));
        b.tidy(1000, false, KEPT_MS + 1);
        assert!(b.pinned());
        b.tidy(1000, false, 2 * KEPT_MS);
        assert!(!b.pinned() && !b.goes_on(9));
    }
}
