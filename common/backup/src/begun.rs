//! The lease of an unfinished backup, stored in its `token` file, and the progress that an interrupted backup leaves
//! behind.
//!
//! Invariant: only one process works on a backup at a time. The token identifies that process, which renews it for as
//! long as it runs.

use std::collections::BTreeSet;

use chrono::{DateTime, Utc};
use futures::{StreamExt as _, TryStreamExt as _};
use serde::{Deserialize, Serialize};
use stela_common::fs;

use crate::layout::{TOKEN, is_name};
use crate::manifest::{Backup, PartitionBackup};
use crate::piece::Piece;
use crate::place::{Error, Place};

/// A backup whose token has not been renewed for this long counts as interrupted.
const DEAD: i64 = 45_000;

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

/// The content of the token file of an unfinished backup.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Begun {
    /// The name of the backup.
    pub name: String,
    /// The unique ID of the source cluster.
    pub id: String,
    /// The scope of the backup, as in [`Backup`].
    pub of: String,
    /// The start time, in milliseconds since the Unix epoch.
    pub begun: u64,
    /// A random string that proves read access to the backup location.
    pub secret: String,
    /// The process that is creating the backup.
    pub by: ProcessId,
}

/// The progress of one partition, saved so that an interrupted backup can resume.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Part {
    pub(crate) tid: u32,
    pub(crate) pid: u32,
    pub(crate) created_index: u64,
    pub(crate) partition: PartitionBackup,
}

impl Begun {
    /// Reads the token in `folder`. Returns `None` if the folder has no valid token.
    ///
    /// # Errors
    /// Fails if the backup location cannot be read.
    pub async fn read(place: &Place, folder: &str) -> Result<Option<Self>, Error> {
        match place.read(&Backup::path(folder, TOKEN)).await {
            // Others may write to the location, so a token must not redirect us to another folder.
            Ok(bytes) => {
                let lease: Option<Self> = serde_json::from_slice(&bytes).ok();
                Ok(lease.filter(|lease| lease.name == folder && is_name(folder)))
            }
            Err(Error::Missing(_)) => Ok(None),
            Err(e) => Err(e),
        }
    }

    pub(crate) async fn write(&self, place: &Place) -> Result<(), Error> {
        let text = serde_json::to_vec(self).map_err(|e| Error::Refused(e.to_string()))?;
        place.write(&Backup::path(&self.name, TOKEN), text).await
    }

    /// Renews the lease to show that this process is still running.
    pub(crate) async fn renew(&self, place: &Place) {
        let token = Backup::path(&self.name, TOKEN);
        // Prefer touching the file, because a new file is briefly unreadable for other users.
        if !place.touch(&token) {
            // Ignore the error: an outage may be brief, and essential writes report their own errors.
            let _ = self.write(place).await;
        }
    }

    /// Returns the modification time of the token, by the clock of the backup location.
    async fn seen(&self, place: &Place) -> Result<Option<DateTime<Utc>>, Error> {
        let token = Backup::path(&self.name, TOKEN);
        let files = place.files(&self.name).await?;
        Ok(files.into_iter().find(|(name, _)| *name == token).map(|(_, meta)| meta.last_modified))
    }

    pub(crate) async fn parts(&self, place: &Place) -> Result<Vec<Part>, Error> {
        let files = place.files(&self.name).await?;
        let parts = files.into_iter().map(|(name, _)| name).filter(|name| name.ends_with(".part"));
        let read = futures::stream::iter(parts).map(|name| async move { place.read(&name).await });
        let read: Vec<_> = read.buffer_unordered(16).try_collect().await?;
        // A truncated checkpoint is ignored.
        let parts = read.iter().filter_map(|bytes| serde_json::from_slice::<Part>(bytes).ok());
        Ok(parts.filter(|p| p.partition.pieces.iter().all(Piece::is_in_a_backup)).collect())
    }

    /// Returns the paths of the chunks that are required to resume this backup.
    ///
    /// # Errors
    /// Fails if the backup location cannot be read.
    pub async fn needs(&self, place: &Place) -> Result<BTreeSet<String>, Error> {
        let parts = self.parts(place).await?;
        let pieces = parts.into_iter().flat_map(|part| part.partition.pieces);
        Ok(pieces.map(|piece| piece.path).collect())
    }
}

/// Returns the identity of the current process.
pub(crate) fn this_process() -> ProcessId {
    let read = |name| fs::read_to_string(format!("/proc/sys/kernel/{name}")).unwrap_or_default();
    let machine = format!("{} {}", read("random/boot_id").trim(), read("hostname").trim());
    ProcessId { machine, pid: std::process::id() }
}

/// Fails if a process is still working on the backup.
pub(crate) async fn refuse_running(place: &Place, lease: &Begun) -> Result<(), Error> {
    let ProcessId { machine, pid } = &lease.by;
    if *machine == this_process().machine && !fs::exists(format!("/proc/{pid}")) {
        return Ok(());
    }
    let now = now(place, &lease.name).await?;
    match lease.seen(place).await? {
        Some(seen) if (now - seen).num_milliseconds() < DEAD => Err(Error::Refused(format!(
            "backup {} is being made: wait until it is done, or for a minute if it was interrupted",
            lease.name
        ))),
        _ => Ok(()),
    }
}

/// Returns the current time by the clock of the backup location. This also checks that the location is writable.
async fn now(place: &Place, folder: &str) -> Result<DateTime<Utc>, Error> {
    let path = Backup::path(folder, "time");
    place.write(&path, "").await?;
    let files = place.files(folder).await?;
    // Deletion may fail under a retention policy. The file is then removed with the backup.
    let _ = place.delete(&path).await;
    let time =
        files.into_iter().find(|(name, _)| *name == path).map(|(_, meta)| meta.last_modified);
    time.ok_or_else(|| {
        Error::Place(format!("{} does not list a file that was just written", place.url()))
    })
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::keep::{self, BackupFolder};
    use crate::start::begin;

    #[tokio::test]
    async fn a_token_leads_nowhere_else() {
        let dir = tempfile::tempdir().unwrap();
        let place = Place::open(dir.path().to_str().unwrap(), Default::default()).unwrap();
        let (begun, _) = begin(&place, &[], "c", "").await.unwrap();
        for name in ["/tmp/elsewhere", "../x", "20251220T030640Z-abcd"] {
            let text = serde_json::to_vec(&Begun { name: name.into(), ..begun.clone() }).unwrap();
            place.write(&Backup::path(&begun.name, TOKEN), text).await.unwrap();
            assert_eq!(Begun::read(&place, &begun.name).await.unwrap(), None, "{name}");
            assert!(keep::list(&place).await.unwrap().is_empty(), "{name}");
        }
    }

    #[tokio::test]
    async fn an_interrupted_backup_is_continued_and_a_running_one_is_left_alone() {
        let dir = tempfile::tempdir().unwrap();
        let place = Place::open(dir.path().to_str().unwrap(), Default::default()).unwrap();
        let (first, parts) = begin(&place, &[], "c", "").await.unwrap();
        assert!(parts.is_empty());
        let found = keep::list(&place).await.unwrap();
        assert!(matches!(&found[..], [BackupFolder::Unfinished(begun)] if *begun == first));
        let running = begin(&place, &found, "c", "").await.unwrap_err().to_string();
        assert!(running.contains("is being made"), "{running}");
        let (other, _) = begin(&place, &found, "c", "db/t").await.unwrap();
        assert_ne!(other.name, first.name, "the scope differs");

        let dead = Begun { by: ProcessId { pid: u32::MAX, ..this_process() }, ..first.clone() };
        refuse_running(&place, &dead).await.unwrap();
        let token = dir.path().join(&first.name).join(TOKEN);
        let long_ago = std::time::SystemTime::now() - Duration::from_secs(3600);
        let part = Part { tid: 1, pid: 2, created_index: 3, partition: PartitionBackup::default() };
        let part = serde_json::to_vec(&part).unwrap();
        place.write(&Backup::path(&first.name, "1_2.part"), part).await.unwrap();
        place.write(&Backup::path(&first.name, "1_3.part"), "{").await.unwrap();
        fs::open_read(token).unwrap().set_modified(long_ago).unwrap();
        let (second, parts) = begin(&place, &found, "c", "").await.unwrap();
        assert_eq!((&second.name, parts.len()), (&first.name, 1));
        assert_ne!(second.secret, first.secret);
    }
}
