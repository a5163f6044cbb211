//! Checks that the disk of a nameserver completes a write. An idle nameserver would not notice that its disk hangs.
//!
//! **Invariant**: at most one thread waits for the disk, and concurrent callers share its result, because anyone may ask
//! for a nameserver's readiness.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use stela_common::fs::{self, Disk, SyncReason};
use tokio::sync::Mutex;
use tokio::time::Instant;

use crate::host;

/// The name of the file, which is unlinked before it is written.
const PROBE_FILE: &str = "probe.tmp";
/// How long the result of a probe is reused.
const MAX_AGE: Duration = Duration::from_secs(1);

/// The probe of one data directory.
pub(crate) struct DiskProbe {
    disk: Disk,
    path: PathBuf,
    /// The end of the last probe. The lock is held while one runs.
    ended_at: Arc<Mutex<Option<Instant>>>,
}

impl DiskProbe {
    pub(crate) fn new(disk: Disk, dir: &Path) -> Self {
        Self { disk, path: dir.join(PROBE_FILE), ended_at: Arc::default() }
    }

    /// Waits until the disk has answered a recent write. An error is an answer too, because the log of a full disk still
    /// has its allocated space, and reports its own errors.
    pub(crate) async fn wait_for_answer(&self) {
        let mut ended_at = self.ended_at.clone().lock_owned().await;
        if ended_at.is_some_and(|time| time.elapsed() < MAX_AGE) {
            return;
        }

        let disk = self.disk.clone();
        let path = self.path.clone();
        let probe = host::blocking(move || {
            if let Err(error) = write_and_sync(&disk, &path) {
                tracing::debug!(%error, "the probe of the disk has failed");
            }
            *ended_at = Some(Instant::now());
        });
        let _ = probe.await; // this fails only if the process is exiting
    }
}

/// Writes a byte, because a file system may complete the sync of an unchanged file without asking the disk.
fn write_and_sync(disk: &Disk, path: &Path) -> io::Result<()> {
    if fs::exists(path) {
        disk.remove_file(path)?;
    }

    let file = disk.create_new(path)?;
    disk.remove_file(path)?;
    file.write_at(&[0], 0)?;
    file.sync(SyncReason::Commit)
}
