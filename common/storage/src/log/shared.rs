//! The state that the handles and the threads of a log share.

use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;

use super::append::Appender;
use super::segments::{SegmentHandle, Segments};
use super::spare::Spares;
use super::sync::Syncer;
use super::{LogId, Position};
use crate::fs::Disk;

/// The shared state of an open log.
///
/// Lock order: `purge`, `append`, spares, `syncing`, `segments`. Only `purge` is held during a sync.
pub(super) struct Shared {
    pub(super) disk: Disk,
    pub(super) dir: PathBuf,
    pub(super) id: LogId,
    /// The length of each segment.
    pub(super) length: u64,
    /// The end of the last appended batch. It is stored (Release) after the bytes are written, so a thread that loads
    /// it (Acquire) may read them.
    pub(super) end: AtomicU64,
    pub(super) segments: Segments,
    pub(super) append: Mutex<Appender>,
    /// The total time for which appends have held the `append` lock, in ns.
    pub(super) append_lock_nanos: AtomicU64,
    pub(super) spares: Spares,
    pub(super) syncing: Syncer,
    /// The owner's latest checkpoint, which goes into the opening batch of each new segment.
    pub(super) checkpoint: Mutex<Option<Vec<u8>>>,
    /// Serializes purges, so that segments are freed oldest first.
    pub(super) purge: Mutex<()>,
}

impl Shared {
    #[inline]
    pub(super) fn end(&self) -> Position {
        Position(self.end.load(Ordering::Acquire))
    }

    /// Returns the start of the oldest segment.
    pub(super) fn start(&self) -> Position {
        Position(self.segments.first().map_or(0, |number| number * self.length))
    }

    /// Returns the segment that contains `position`.
    #[inline]
    pub(super) fn segment(&self, position: Position) -> Option<SegmentHandle> {
        self.segments.get(position.0 / self.length)
    }

    /// Returns the first segment whose number is at least `number`.
    pub(super) fn segment_from(&self, number: u64) -> Option<SegmentHandle> {
        self.segments.first_from(number)
    }
}
