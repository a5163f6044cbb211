//! What is known of the memory, the disk and the CPU that all partitions share. The
//! [background](crate::background) tasks measure the first two, and failed writes add to their results.

use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::{Mutex, RwLock};
use stela_common::clock::Millis;
use stela_common::log::AppendError;
use stela_proto::common::Resources;
use stela_types::ids::TableId;

use crate::admission::RejectedTables;
use crate::node::workers::RecentWrites;

/// How long the disk counts as full after a write has failed for lack of space.
const DISK_FULL_DURATION: Duration = Duration::from_secs(10);

/// How long the log is reported as failing after an append has failed.
const LOG_FAILING_DURATION: Duration = Duration::from_secs(5);

/// The state of the tablet's resources. Its locks may be taken while a shard is locked.
#[derive(Default)]
pub(crate) struct ResourceState {
    /// Whether the data files exceed the memory available for the page cache.
    pub(crate) exceeds_page_cache: AtomicBool,
    /// Whether the indexes exceed their memory limit.
    pub(crate) memory_full: AtomicBool,
    /// The tables whose puts are rejected while the indexes exceed their limit.
    pub(crate) out_of_memory: RwLock<RejectedTables>,
    /// Whether free disk space is below the reserve.
    pub(crate) disk_low: AtomicBool,
    /// Whether memory or disk space is nearly exhausted, in which case dropped tables are no longer retained.
    pub(crate) near_resource_limit: AtomicBool,
    /// The time until which the disk counts as full because a write has failed, in milliseconds.
    disk_full_until: AtomicU64,
    /// The time until which the log is reported as failing because an append has failed, in milliseconds.
    pub(crate) log_failing_until: AtomicU64,
    /// The memory and disk usage at the last check, or `None` if it could not be measured.
    pub(crate) usage: Mutex<Option<Resources>>,
    /// Tracks recent writes, so that long reads can yield to them.
    pub(crate) recent_writes: RecentWrites,
}

impl ResourceState {
    /// Returns whether free disk space is below the reserve.
    pub(crate) fn is_disk_low(&self) -> bool {
        self.disk_low.load(Ordering::Relaxed)
    }

    /// Returns whether the puts of a table are rejected because of the memory limit.
    pub(crate) fn is_out_of_memory(&self, table: TableId) -> bool {
        self.memory_full.load(Ordering::Relaxed) && self.out_of_memory.read().contains(table)
    }

    /// Returns whether memory or disk space is nearly exhausted, or a write has recently failed for lack of space.
    pub(crate) fn is_low_on_space(&self) -> bool {
        self.near_resource_limit.load(Ordering::Relaxed)
            || Millis::now().0 < self.disk_full_until.load(Ordering::Relaxed)
    }

    /// Marks the disk as full if that is why a write has failed. The free space need not show it, for example if a
    /// file system quota is exhausted.
    pub(crate) fn note_write_error(&self, error: &io::Error) {
        if matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded) {
            self.disk_full_until.store(Millis::now().plus(DISK_FULL_DURATION).0, Ordering::Relaxed);
        }
    }

    /// Like [`note_write_error`](Self::note_write_error), for an append to the log, which is also marked as failing.
    pub(crate) fn note_append_error(&self, error: &AppendError) {
        if let AppendError::Io(error) = error {
            self.log_failing_until
                .store(Millis::now().plus(LOG_FAILING_DURATION).0, Ordering::Relaxed);
            self.note_write_error(error);
        }
    }
}
