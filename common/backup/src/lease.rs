//! The lease of an unfinished backup, stored in its `token` file, and the progress that an interrupted backup leaves
//! behind.
//!
//! Invariant: only one process works on a backup at a time. The lease identifies that process, which renews it for as
//! long as it runs.

use std::collections::BTreeSet;

use chrono::{DateTime, Utc};
use futures::{StreamExt as _, TryStreamExt as _};
use serde::{Deserialize, Serialize};
use stela_common::fs;

use crate::chunk::BackupChunk;
use crate::layout::{TOKEN_FILE, is_backup_name};
use crate::location::{BackupLocation, Error};
use crate::manifest::{Backup, PartitionBackup};

/// The number of checkpoints that are read concurrently.
const MAX_CONCURRENT_READS: usize = 16;
/// A backup whose lease has not been renewed for this long counts as interrupted.
const LEASE_TIMEOUT_MS: i64 = 45_000;

/// Identifies a process across machines. It is serialized as the array `[machine, pid]`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(from = "(String, u32)", into = "(String, u32)")]
pub struct ProcessId {
    /// The boot ID and the host name of the machine or container.
    pub machine: String,
    /// The process ID on that machine.
    pub pid: u32,
}

impl From<(String, u32)> for ProcessId {
    fn from((machine, pid): (String, u32)) -> Self {
        Self { machine, pid }
    }
}

impl From<ProcessId> for (String, u32) {
    fn from(process: ProcessId) -> Self {
        (process.machine, process.pid)
    }
}

/// The lease of an unfinished backup, as it is stored in the `token` file.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct BackupLease {
    /// The name of the backup.
    pub name: String,
    /// The unique ID of the source cluster.
    pub id: String,
    /// The scope of the backup, as in [`Backup`].
    #[serde(rename = "of")]
    pub source: String,
    /// The start time, in milliseconds since the Unix epoch.
    #[serde(rename = "begun")]
    pub started_at: u64,
    /// A random string that proves read access to the backup location.
    pub secret: String,
    /// The process that is creating the backup.
    #[serde(rename = "by")]
    pub holder: ProcessId,
}

/// The progress of one partition, saved so that an interrupted backup can resume.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct PartitionCheckpoint {
    pub(crate) tid: u32,
    pub(crate) pid: u32,
    pub(crate) created_index: u64,
    pub(crate) partition: PartitionBackup,
}

impl BackupLease {
    /// Reads the lease in `folder`. Returns `None` if the folder has no valid lease.
    ///
    /// # Errors
    /// Fails if the backup location cannot be read.
    pub async fn read(location: &BackupLocation, folder: &str) -> Result<Option<Self>, Error> {
        match location.read(&Backup::path(folder, TOKEN_FILE)).await {
            // Others may write to the location, so a lease must not redirect us to another folder.
            Ok(bytes) => {
                let lease: Option<Self> = serde_json::from_slice(&bytes).ok();
                Ok(lease.filter(|lease| lease.name == folder && is_backup_name(folder)))
            }
            Err(Error::Missing(_)) => Ok(None),
            Err(e) => Err(e),
        }
    }

    pub(crate) async fn write(&self, location: &BackupLocation) -> Result<(), Error> {
        let text = serde_json::to_vec(self).map_err(|e| Error::Rejected(e.to_string()))?;
        location.write(&Backup::path(&self.name, TOKEN_FILE), text).await
    }

    /// Renews the lease to show that this process is still running.
    pub(crate) async fn renew(&self, location: &BackupLocation) {
        let path = Backup::path(&self.name, TOKEN_FILE);
        // Prefer touching the file, because a new file is briefly unreadable for other users.
        if !location.touch(&path) {
            // Ignore the error: an outage may be brief, and essential writes report their own errors.
            let _ = self.write(location).await;
        }
    }

    /// Returns the modification time of the lease's file, by the clock of the backup location.
    async fn last_renewed(
        &self,
        location: &BackupLocation,
    ) -> Result<Option<DateTime<Utc>>, Error> {
        let path = Backup::path(&self.name, TOKEN_FILE);
        let files = location.files(&self.name).await?;
        Ok(files.into_iter().find(|(name, _)| *name == path).map(|(_, meta)| meta.last_modified))
    }

    pub(crate) async fn checkpoints(
        &self,
        location: &BackupLocation,
    ) -> Result<Vec<PartitionCheckpoint>, Error> {
        let files = location.files(&self.name).await?;
        let paths = files.into_iter().map(|(name, _)| name).filter(|name| name.ends_with(".part"));
        let read =
            futures::stream::iter(paths).map(|name| async move { location.read(&name).await });
        let read: Vec<_> = read.buffer_unordered(MAX_CONCURRENT_READS).try_collect().await?;

        // A truncated checkpoint is ignored.
        let checkpoints = read
            .iter()
            .filter_map(|bytes| serde_json::from_slice::<PartitionCheckpoint>(bytes).ok());
        Ok(checkpoints
            .filter(|checkpoint| checkpoint.partition.all_chunks().all(BackupChunk::has_valid_path))
            .collect())
    }

    /// Returns the paths of the chunks that are required to resume this backup.
    ///
    /// # Errors
    /// Fails if the backup location cannot be read.
    pub async fn required_chunks(
        &self,
        location: &BackupLocation,
    ) -> Result<BTreeSet<String>, Error> {
        let checkpoints = self.checkpoints(location).await?;
        let chunks = checkpoints.iter().flat_map(|checkpoint| checkpoint.partition.all_chunks());
        Ok(chunks.map(|chunk| chunk.path.clone()).collect())
    }
}

/// Returns the identity of the current process.
pub(crate) fn this_process() -> ProcessId {
    let read = |name| fs::read_to_string(format!("/proc/sys/kernel/{name}")).unwrap_or_default();
    let machine = format!("{} {}", read("random/boot_id").trim(), read("hostname").trim());
    ProcessId { machine, pid: std::process::id() }
}

/// Fails if a process is still working on the backup.
pub(crate) async fn ensure_not_running(
    location: &BackupLocation,
    lease: &BackupLease,
) -> Result<(), Error> {
    // A holder on this machine that has exited need not be waited for.
    let ProcessId { machine, pid } = &lease.holder;
    if *machine == this_process().machine && !fs::exists(format!("/proc/{pid}")) {
        return Ok(());
    }

    // Both times come from the location, so the clocks of the machines do not matter.
    let now = location_time(location, &lease.name).await?;
    match lease.last_renewed(location).await? {
        Some(renewed_at) if (now - renewed_at).num_milliseconds() < LEASE_TIMEOUT_MS => {
            Err(Error::Rejected(format!(
                "backup {} is being made: wait until it is done, or for a minute if it was interrupted",
                lease.name
            )))
        }
        _ => Ok(()),
    }
}

/// Returns the current time by the clock of the backup location. This also checks that the location is writable.
async fn location_time(location: &BackupLocation, folder: &str) -> Result<DateTime<Utc>, Error> {
    let path = Backup::path(folder, "time");
    location.write(&path, "").await?;
    let files = location.files(folder).await?;
    // Deletion may fail under a retention policy. The file is then removed with the backup.
    let _ = location.delete(&path).await;

    let time =
        files.into_iter().find(|(name, _)| *name == path).map(|(_, meta)| meta.last_modified);
    time.ok_or_else(|| {
        Error::Location(format!("{} does not list a file that was just written", location.url()))
    })
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::catalog::{self, BackupFolder};
    use crate::start::start_or_resume;

    #[tokio::test]
    async fn token_that_names_another_folder_is_ignored() {
        let dir = tempfile::tempdir().unwrap();
        let location =
            BackupLocation::open(dir.path().to_str().unwrap(), Default::default()).unwrap();
        let (started, _) = start_or_resume(&location, &[], "c", "").await.unwrap();
        for name in ["/tmp/elsewhere", "../x", "20251220T030640Z-abcd"] {
            let text =
                serde_json::to_vec(&BackupLease { name: name.into(), ..started.clone() }).unwrap();
            location.write(&Backup::path(&started.name, TOKEN_FILE), text).await.unwrap();
            assert_eq!(BackupLease::read(&location, &started.name).await.unwrap(), None, "{name}");
            assert!(catalog::list(&location).await.unwrap().is_empty(), "{name}");
        }
    }

    #[tokio::test]
    async fn interrupted_backup_resumes_but_running_backup_is_not_taken_over() {
        let dir = tempfile::tempdir().unwrap();
        let location =
            BackupLocation::open(dir.path().to_str().unwrap(), Default::default()).unwrap();

        let (first, parts) = start_or_resume(&location, &[], "c", "").await.unwrap();
        assert!(parts.is_empty());
        let folders = catalog::list(&location).await.unwrap();
        assert!(matches!(&folders[..], [BackupFolder::Unfinished(started)] if *started == first));

        let running = start_or_resume(&location, &folders, "c", "").await.unwrap_err().to_string();
        assert!(running.contains("is being made"), "{running}");
        let (other, _) = start_or_resume(&location, &folders, "c", "db/t").await.unwrap();
        assert_ne!(other.name, first.name, "the scope differs");

        let dead =
            BackupLease { holder: ProcessId { pid: u32::MAX, ..this_process() }, ..first.clone() };
        ensure_not_running(&location, &dead).await.unwrap();

        // The interrupted backup leaves an expired lease, one valid checkpoint and one corrupt checkpoint.
        let token = dir.path().join(&first.name).join(TOKEN_FILE);
        let long_ago = std::time::SystemTime::now() - Duration::from_secs(3600);
        let part = PartitionCheckpoint {
            tid: 1,
            pid: 2,
            created_index: 3,
            partition: PartitionBackup::default(),
        };
        let part = serde_json::to_vec(&part).unwrap();
        location.write(&Backup::path(&first.name, "1_2.part"), part).await.unwrap();
        location.write(&Backup::path(&first.name, "1_3.part"), "{").await.unwrap();
        fs::open_read(token).unwrap().set_modified(long_ago).unwrap();

        let (second, parts) = start_or_resume(&location, &folders, "c", "").await.unwrap();
        assert_eq!((&second.name, parts.len()), (&first.name, 1));
        assert_ne!(second.secret, first.secret);
    }
}
