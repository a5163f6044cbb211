//! Fetches the snapshots of partitions from their leaders.
//!
//! **Invariant**: a leader's snapshots are paused while it sends one. Whatever happens, [`SnapshotFetcher::resume_all`]
//! resumes them.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout};

use super::call::{Error, Tablet};
use super::files::SnapshotReceiver;
use crate::PartitionId;

/// The delay before retrying a leader that is busy making a snapshot.
const BUSY_RETRY_DELAY: Duration = Duration::from_secs(1);
/// The request is retried if the leader sends nothing for this long.
const IDLE_TIMEOUT: Duration = Duration::from_secs(15);
const MAX_SEND_ATTEMPTS: usize = 8;

/// Manages the snapshot transfers in progress.
#[derive(Default)]
pub struct SnapshotFetcher {
    /// Receives the snapshot files.
    pub files: SnapshotReceiver,
    /// The partitions whose snapshots are paused, with their leaders.
    paused: Mutex<BTreeMap<PartitionId, Tablet>>,
}

impl SnapshotFetcher {
    /// Fetches the newest snapshot of a partition into an empty directory, in the layout of a tablet. `receiver`
    /// (`host:port`) is the address at which the leader reaches the [files](Self::files).
    ///
    /// # Errors
    /// Fails if the leader does not send the snapshot, or if it cannot be stored.
    pub async fn snapshot(
        &self,
        partition: PartitionId,
        leader: &Tablet,
        receiver: &str,
        dir: &Path,
    ) -> Result<(), Error> {
        self.files.expect_snapshot(partition, dir)?;

        // The pause is recorded first, because a call that fails may still have taken effect.
        self.paused.lock().insert(partition, leader.clone());
        while let Err(error) = leader.pause_snapshots(partition).await {
            if !matches!(error, Error::Busy) {
                return Err(error);
            }
            sleep(BUSY_RETRY_DELAY).await;
        }

        // Wait for the file that is sent last. Without a snapshot, the binlogs have all entries.
        let last_file =
            if leader.has_snapshot(partition).await? { "MANIFEST" } else { "table_meta.txt" };
        let transfer = self.request_transfer(partition, leader, receiver, last_file).await;
        self.files.forget(partition);
        transfer?;

        leader.resume_snapshots(partition).await?;
        self.paused.lock().remove(&partition);
        Ok(())
    }

    /// Asks the leader to send its snapshot, and waits until `last_file` is complete. A stalled transfer is retried.
    async fn request_transfer(
        &self,
        partition: PartitionId,
        leader: &Tablet,
        receiver: &str,
        last_file: &str,
    ) -> Result<(), Error> {
        let mut arrived = self.files.arrived.subscribe();
        for _ in 0..MAX_SEND_ATTEMPTS {
            match leader.send_snapshot(partition, receiver).await {
                Ok(()) | Err(Error::Busy) => {}
                Err(error) => return Err(error),
            }

            let mut last_activity = Instant::now();
            while last_activity.elapsed() < IDLE_TIMEOUT {
                if self.files.is_complete(partition, last_file) {
                    return Ok(());
                }
                if let Some(reason) = self.files.failure(partition) {
                    return Err(Error::NotStored(reason));
                }
                if let Ok(Ok(())) = timeout(IDLE_TIMEOUT, arrived.changed()).await {
                    last_activity = Instant::now();
                }
            }
        }

        Err(io::Error::new(io::ErrorKind::TimedOut, "it does not send its snapshot").into())
    }

    /// Resumes snapshots on all paused leaders. Returns a message for each partition where that failed.
    pub async fn resume_all(&self) -> Vec<String> {
        let paused = std::mem::take(&mut *self.paused.lock());
        let mut failures = Vec::new();
        for (partition, leader) in paused {
            if let Err(error) = leader.resume_snapshots(partition).await {
                failures.push(format!("{partition}: {error}"));
            }
        }
        failures
    }
}
