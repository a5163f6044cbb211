//! Purges entire segments, oldest first.
//!
//! **Invariants**
//! * A segment is freed only when the next one is synced, because the next one's opening batch holds everything that
//!   the owner and the log need from earlier segments (R30).
//! * Segments are freed one at a time, with a directory sync after each, so a crash never leaves a gap between
//!   segments.
//! * A file is recycled only if it has no readers. Otherwise it is unlinked, and its space is freed when the last
//!   reader drops it.

use std::io;
use std::sync::Arc;

use super::segment::Segment;
use super::shared::Shared;
use super::spare::Spare;
use super::{Position, files};
use crate::fs::SyncReason;

impl Shared {
    /// Frees the segments that lie entirely before `upto`, but keeps the one in which the synced data ends.
    pub(super) fn purge(&self, upto: Position) -> io::Result<()> {
        let _purge_lock = self.purge.lock();

        // A position at the very end of a segment belongs to it.
        let synced_segment = self.syncing.synced().0.saturating_sub(1) / self.length;
        let first_retained = synced_segment.min(upto.0 / self.length);

        loop {
            let oldest = self.segments.first().filter(|oldest| *oldest < first_retained);
            let Some(oldest) = oldest.and_then(|oldest| self.segments.remove(oldest)) else {
                return Ok(());
            };
            if let Some(fatal) = self.syncing.fatal() {
                self.segments.insert(oldest);
                return Err(fatal.into());
            }
            self.free(oldest)?;
        }
    }

    /// Durably recycles or unlinks a segment that has been removed from the list.
    fn free(&self, segment: Arc<Segment>) -> io::Result<()> {
        let path = files::segment(&self.dir, segment.number);

        // The segment is not in the list any more, so no new reader can appear.
        let spare =
            if Arc::strong_count(&segment) == 1 { self.spares.recycle_path() } else { None };
        let freed = match &spare {
            Some(to) => self.disk.rename(&path, to),
            None => self.disk.remove_file(&path),
        };
        if let Err(error) = freed {
            // The segment is still on disk, so it goes back into the list.
            self.segments.insert(segment);
            return Err(error);
        }

        if let Err(error) = self.disk.sync_dir(&self.dir, SyncReason::Purge) {
            let reported = io::Error::new(error.kind(), error.to_string());
            self.syncing.fail(error);
            return Err(reported);
        }

        // An unlinked file frees disk space, so a spare that could not be prepared may fit now.
        match (spare, Arc::into_inner(segment)) {
            (Some(path), Some(Segment { file, .. })) => {
                self.spares.put(Spare { path, file, filled: true });
            }
            _ => self.spares.retry(),
        }
        Ok(())
    }
}
