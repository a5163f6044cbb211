//! A backup that was begun: its token, and what an interrupted one has left.
//!
//! Invariant: one process at a time works on a backup. The token names that process, and is written again as long as it
//! runs.

use std::collections::BTreeSet;

use chrono::{DateTime, Utc};
use futures::{StreamExt as _, TryStreamExt as _};
use serde::{Deserialize, Serialize};
use stela_common::fs;

use crate::layout::{TOKEN, is_name};
use crate::manifest::{Backup, PartitionBackup};
use crate::piece::Piece;
use crate::place::{Error, Place};

/// A backup whose token is older is not being made any more, ms.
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

/// A backup that was begun: the content of its token.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Begun {
    /// Its name.
    pub name: String,
    /// The identity of its cluster.
    pub id: String,
    /// What it is of, as in [`Backup`].
    pub of: String,
    /// When it was begun, ms since 1970.
    pub begun: u64,
    /// A random text that only those know who can read the place.
    pub secret: String,
    /// The process that is creating the backup.
    pub by: ProcessId,
}

/// What was written of one partition, for a continuation.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Part {
    pub(crate) tid: u32,
    pub(crate) pid: u32,
    pub(crate) created_index: u64,
    pub(crate) partition: PartitionBackup,
}

impl Begun {
    /// Reads the token of a folder; `None`: it has none.
    ///
    /// # Errors
    /// The place does not answer.
    pub async fn read(place: &Place, folder: &str) -> Result<Option<Self>, Error> {
        match place.read(&Backup::path(folder, TOKEN)).await {
            // Others may write to the place: what a token says must not lead elsewhere.
            Ok(bytes) => {
                let begun: Option<Self> = serde_json::from_slice(&bytes).ok();
                Ok(begun.filter(|begun| begun.name == folder && is_name(folder)))
            }
            Err(Error::Missing(_)) => Ok(None),
            Err(e) => Err(e),
        }
    }

    pub(crate) async fn write(&self, place: &Place) -> Result<(), Error> {
        let text = serde_json::to_vec(self).map_err(|e| Error::Refused(e.to_string()))?;
        place.write(&Backup::path(&self.name, TOKEN), text).await
    }

    /// Shows that the process still runs.
    pub(crate) async fn renew(&self, place: &Place) {
        let token = Backup::path(&self.name, TOKEN);
        // A new file could not be read by others for a moment.
        if !place.touch(&token) {
            // The place may be away for a moment: what matters fails by itself.
            let _ = self.write(place).await;
        }
    }

    /// When its token was written last, as the place has it.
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
        // One that was cut off is as none.
        let parts = read.iter().filter_map(|bytes| serde_json::from_slice::<Part>(bytes).ok());
        Ok(parts.filter(|p| p.partition.pieces.iter().all(Piece::is_in_a_backup)).collect())
    }

    /// The files that it needs to be continued.
    ///
    /// # Errors
    /// The place does not answer.
    pub async fn needs(&self, place: &Place) -> Result<BTreeSet<String>, Error> {
        let parts = self.parts(place).await?;
        let pieces = parts.into_iter().flat_map(|part| part.partition.pieces);
        Ok(pieces.map(|piece| piece.path).collect())
    }
}

/// This machine or container, and the number of this process there.
pub(crate) fn this_process() -> ProcessId {
    let read = |name| fs::read_to_string(format!("/proc/sys/kernel/{name}")).unwrap_or_default();
    let machine = format!("{} {}", read("random/boot_id").trim(), read("hostname").trim());
    ProcessId { machine, pid: std::process::id() }
}

/// Refuses to touch a backup that is being made at this moment.
pub(crate) async fn refuse_running(place: &Place, begun: &Begun) -> Result<(), Error> {
    let ProcessId { machine, pid } = &begun.by;
    if *machine == this_process().machine && !fs::exists(format!("/proc/{pid}")) {
        return Ok(());
    }
    let now = now(place, &begun.name).await?;
    match begun.seen(place).await? {
        Some(seen) if (now - seen).num_milliseconds() < DEAD => Err(Error::Refused(format!(
            "backup {} is being made: wait until it is done, or for a minute if it was interrupted",
            begun.name
        ))),
        _ => Ok(()),
    }
}

/// The time as the place has it. That also shows that the place can be written to.
async fn now(place: &Place, folder: &str) -> Result<DateTime<Utc>, Error> {
    let path = Backup::path(folder, "time");
    place.write(&path, "").await?;
    let files = place.files(folder).await?;
    // Some places keep everything for some time. The file is removed with the backup.
    let _ = place.delete(&path).await;
    let time =
        files.into_iter().find(|(name, _)| *name == path).map(|(_, meta)| meta.last_modified);
    time.ok_or_else(|| Error::Place(format!("{} does not show what was written", place.url())))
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
        assert_ne!(other.name, first.name, "it is of something else");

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
