//! Lists, verifies and deletes the backups in a backup location.

use std::collections::{BTreeMap, BTreeSet};

use futures::{StreamExt as _, TryStreamExt as _};
use stela_client::Client;

use crate::chunk::{self, BackupChunk};
use crate::layout::{is_backup_name, start_time_of};
use crate::lease::{self, BackupLease};
use crate::location::{BackupLocation, Error};
use crate::manifest::{self, Backup};
use crate::source;

/// The number of chunks that are verified concurrently.
const MAX_CONCURRENT_READS: usize = 4;
/// The number of folders whose state is read concurrently.
const MAX_CONCURRENT_FOLDERS: usize = 16;

/// The state of a folder in a backup location.
#[derive(Clone, Debug)]
pub enum BackupFolder {
    /// A complete backup.
    Complete(Box<Backup>),
    /// An unfinished backup. The next backup with the same scope resumes it.
    Unfinished(BackupLease),
    /// A backup that cannot be read, with its name and the error.
    Unreadable(String, Error),
}

impl BackupFolder {
    /// Returns the backup if it is complete.
    #[must_use]
    pub fn backup(&self) -> Option<&Backup> {
        match self {
            Self::Complete(backup) => Some(backup),
            _ => None,
        }
    }

    /// Returns the name of the backup.
    #[must_use]
    pub fn name(&self) -> &str {
        match self {
            Self::Complete(backup) => &backup.name,
            Self::Unfinished(lease) => &lease.name,
            Self::Unreadable(name, _) => name,
        }
    }
}

/// Lists the backups in a location, oldest first. Folders without a valid backup name are ignored.
///
/// # Errors
/// Fails if the location rejects a request or is unreachable.
pub async fn list(location: &BackupLocation) -> Result<Vec<BackupFolder>, Error> {
    let mut folders = location.folders().await?;
    folders.retain(|name| is_backup_name(name));
    folders.sort_unstable();

    let states = futures::stream::iter(folders).map(|name| read_folder(location, name));
    let states: Vec<Option<BackupFolder>> =
        states.buffered(MAX_CONCURRENT_FOLDERS).try_collect().await?;
    Ok(states.into_iter().flatten().collect())
}

/// Returns the state of a folder, or `None` if it has neither a manifest nor a lease.
async fn read_folder(
    location: &BackupLocation,
    name: String,
) -> Result<Option<BackupFolder>, Error> {
    let state = match Backup::read(location, &name).await {
        Ok(backup) if backup.name == name => Ok(Some(BackupFolder::Complete(Box::new(backup)))),
        Ok(backup) => Err(Error::Corrupt(format!("it is a copy of {}", backup.name))),
        // The folder of a deleted backup may remain, with only the chunks that later backups need.
        Err(Error::Missing(_)) => BackupLease::read(location, &name)
            .await
            .map(|lease| lease.map(BackupFolder::Unfinished)),
        Err(e) => Err(e),
    };

    // One unreadable backup must not hide the others.
    match state {
        Err(reason @ (Error::Corrupt(_) | Error::Location(_))) => {
            Ok(Some(BackupFolder::Unreadable(name, reason)))
        }
        state => state,
    }
}

/// Returns the complete backups among `folders`.
pub fn complete(folders: Vec<BackupFolder>) -> impl Iterator<Item = Backup> {
    folders.into_iter().filter_map(|folder| match folder {
        BackupFolder::Complete(backup) => Some(*backup),
        _ => None,
    })
}

/// The newest backup of a location that cannot be read, if there is one.
pub(crate) struct NewestUnreadable(Option<(String, String)>);

impl NewestUnreadable {
    /// Searches `folders`, which are ordered oldest first.
    pub(crate) fn among(folders: &[BackupFolder]) -> Self {
        Self(folders.iter().rev().find_map(|folder| match folder {
            BackupFolder::Unreadable(name, reason) => Some((name.clone(), reason.to_string())),
            _ => None,
        }))
    }

    /// Returns a suffix that names it in a "backup not found" error.
    pub(crate) fn hint(&self) -> String {
        let describe =
            |(name, reason): &(String, String)| format!("; {name} cannot be read: {reason}");
        self.0.as_ref().map(describe).unwrap_or_default()
    }

    /// Fails unless `chosen` is certain to be newer. The caller has asked for the newest backup, and must not silently
    /// get an older one.
    pub(crate) fn check_older_than(&self, chosen: &Backup) -> Result<(), Error> {
        let Some((name, reason)) = &self.0 else { return Ok(()) };
        if start_time_of(name) < start_time_of(&chosen.name) {
            return Ok(());
        }

        Err(Error::Rejected(format!(
            "the newest backup, {name}, cannot be read: {reason}. To use the older backup {}, give its name",
            chosen.name
        )))
    }
}

/// Returns the paths of the chunks that do not exist or have the wrong length.
pub(crate) async fn missing_chunks(
    location: &BackupLocation,
    chunks: impl Iterator<Item = &BackupChunk>,
) -> Result<BTreeSet<String>, Error> {
    let mut missing: BTreeMap<String, u64> =
        chunks.map(|chunk| (chunk.path.clone(), chunk.bytes)).collect();
    let folder = |path: &String| path.split_once('/').map(|(folder, _)| folder.to_owned());
    for folder in missing.keys().filter_map(folder).collect::<BTreeSet<_>>() {
        for (path, meta) in location.files(&folder).await? {
            if missing.get(&path) == Some(&meta.size) {
                missing.remove(&path);
            }
        }
    }
    Ok(missing.into_keys().collect())
}

/// Returns the complete backup called `name`. An empty name selects the newest cluster-wide backup or, failing that,
/// the newest backup of any scope.
///
/// # Errors
/// Fails if there is no such backup or it cannot be read.
pub async fn find(location: &BackupLocation, name: &str) -> Result<Backup, Error> {
    if !name.is_empty() {
        return match Backup::read(location, name).await {
            Err(Error::Missing(_)) => Err(Error::Rejected(format!(
                "there is no complete backup {name} in {}: stela backup list shows those that are there",
                location.url()
            ))),
            outcome => outcome,
        };
    }

    let folders = list(location).await?;
    let unreadable = NewestUnreadable::among(&folders);
    let newest = complete(folders).max_by_key(|backup| (backup.of.is_empty(), backup.time));
    let missing =
        || format!("there is no complete backup in {}{}", location.url(), unreadable.hint());
    let newest = newest.ok_or_else(|| Error::Rejected(missing()))?;

    unreadable.check_older_than(&newest)?;
    Ok(newest)
}

/// Returns the newest complete cluster-wide backup, preferring backups of the client's own cluster.
///
/// # Errors
/// Fails if there is no such backup, or if a newer one cannot be read.
pub async fn newest(client: &Client, location: &BackupLocation) -> Result<Backup, Error> {
    let cluster_id = source::identity(client).await;
    let folders = list(location).await?;
    let unreadable = NewestUnreadable::among(&folders);
    let cluster_wide = complete(folders).filter(|backup| backup.of.is_empty());
    let newest =
        cluster_wide.max_by_key(|backup| (Some(&backup.id) == cluster_id.as_ref(), backup.time));
    let newest = newest.ok_or_else(|| {
        let url = location.url();
        let hint = unreadable.hint();
        Error::Rejected(format!("there is no complete backup of a whole cluster in {url}{hint}"))
    })?;

    unreadable.check_older_than(&newest)?;
    Ok(newest)
}

/// Reads all chunks of a backup and verifies their checksums. Calls `on_chunk` with the size of each chunk, and returns
/// a description of each missing or corrupt chunk.
///
/// # Errors
/// Fails if the location rejects a request or is unreachable.
pub async fn verify(
    location: &BackupLocation,
    backup: &Backup,
    on_chunk: &(dyn Fn(u64) + Sync),
) -> Result<Vec<String>, Error> {
    let verified = futures::stream::iter(backup.chunks()).map(|chunk| async move {
        let read = chunk::read(location, chunk, |_| Ok(())).await;
        on_chunk(chunk.bytes);
        match read {
            Ok(()) => Ok(None),
            Err(Error::Corrupt(problem) | Error::Missing(problem)) => Ok(Some(problem)),
            Err(e) => Err(e),
        }
    });

    let problems: Vec<Option<String>> =
        verified.buffer_unordered(MAX_CONCURRENT_READS).try_collect().await?;
    Ok(problems.into_iter().flatten().collect())
}

/// Deletes the named backups and all chunks that no remaining backup needs. Returns the number of bytes freed.
///
/// An unreadable backup may depend on any older chunk, so these chunks are kept until it is deleted too.
///
/// # Errors
/// Fails if a named backup does not exist, a backup is running, or the location rejects a request. Some of the named
/// backups may already be deleted, but the remaining backups are intact.
pub async fn delete(location: &BackupLocation, names: &[String]) -> Result<u64, Error> {
    let folders = list(location).await?;
    if let Some(name) =
        names.iter().find(|name| folders.iter().all(|folder| folder.name() != *name))
    {
        return Err(Error::Rejected(format!("there is no backup {name} in {}", location.url())));
    }
    let (to_delete, to_keep): (Vec<BackupFolder>, Vec<BackupFolder>) =
        folders.into_iter().partition(|folder| names.iter().any(|name| name == folder.name()));

    // Backups are incremental, so the remaining ones may need chunks in the folders of deleted ones.
    let mut needed = BTreeSet::new();
    let mut newest_unreadable = "";
    for folder in &to_keep {
        match folder {
            BackupFolder::Complete(backup) => {
                needed.extend(backup.chunks().map(|chunk| chunk.path.clone()))
            }
            BackupFolder::Unfinished(lease) => {
                lease::ensure_not_running(location, lease).await?;
                needed.extend(lease.required_chunks(location).await?);
            }
            BackupFolder::Unreadable(name, reason) => {
                tracing::warn!(name, why = %reason, "older files stay, since this backup may need them");
                newest_unreadable = newest_unreadable.max(name);
            }
        }
    }

    for folder in &to_delete {
        if let BackupFolder::Unfinished(lease) = folder {
            lease::ensure_not_running(location, lease).await?;
        }
        // Deleting the manifest first makes the backup incomplete before any chunk disappears.
        location.delete(&Backup::path(folder.name(), manifest::FILE)).await?;
    }

    // The sweep includes the folders that earlier deletions have left behind.
    let mut freed = 0;
    for folder in location.folders().await? {
        if to_keep.iter().any(|kept| kept.name() == folder) || !is_backup_name(&folder) {
            continue;
        }
        // Names start with the time, so this compares the ages of the backups. Only chunks end in `.zst`.
        let may_be_needed =
            |path: &str| *folder <= *newest_unreadable && path.strip_suffix(".zst").is_some();
        for (path, meta) in location.files(&folder).await? {
            if !needed.contains(&path) && !may_be_needed(&path) {
                location.delete(&path).await?;
                freed += meta.size;
            }
        }
    }
    Ok(freed)
}

/// Returns the names of the complete backups beyond the newest `keep` for each cluster and scope. If `schedule` is a
/// cluster ID, only that cluster's scheduled backups are considered. A backup for which a standby lacked a table does
/// not count towards `keep`.
#[must_use]
pub fn beyond_retention(
    folders: Vec<BackupFolder>,
    keep: usize,
    schedule: Option<&str>,
) -> Vec<String> {
    let mut backups: Vec<Backup> = complete(folders).collect();
    backups
        .retain(|backup| schedule.is_none_or(|cluster| backup.scheduled && cluster == backup.id));
    backups.sort_by_cached_key(|backup| {
        (backup.id.clone(), backup.of.clone(), backup.time, backup.name.clone())
    });

    // A series has the backups of one cluster (`id`) and scope (`of`), oldest first. Those to keep are taken off its
    // end, and the rest is surplus.
    let mut surplus = Vec::new();
    for mut series in backups.chunk_by(|a, b| a.id == b.id && a.of == b.of) {
        let mut kept = 0;
        while kept < keep
            && let Some(newest) = series.split_off_last()
        {
            if newest.complete_until().is_some() {
                kept += 1;
            }
        }
        surplus.extend(series.iter().map(|backup| backup.name.clone()));
    }
    surplus
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::manifest::tests::backup;

    #[test]
    fn partial_backup_does_not_displace_a_complete_one() {
        let all = [("a", None), ("b", None), ("c", Some(0))].map(|(name, complete_until)| {
            let mut backup = backup(name, &[]);
            backup.tables[0].complete_until = complete_until;
            BackupFolder::Complete(Box::new(backup))
        });
        assert_eq!(beyond_retention(all.into(), 1, None), ["a"]);
    }

    async fn names(location: &BackupLocation) -> Vec<String> {
        list(location).await.unwrap().iter().map(|folder| folder.name().to_owned()).collect()
    }

    const OLD: &str = "20261220T060000Z-aaaa";
    const MIDDLE: &str = "20261220T070000Z-bbbb";
    const NEW: &str = "20261220T080000Z-cccc";

    #[tokio::test]
    async fn delete_keeps_chunks_that_other_backups_need() {
        let dir = tempfile::tempdir().unwrap();
        let location =
            BackupLocation::open(dir.path().to_str().unwrap(), Default::default()).unwrap();
        let at = |name: &str, file: &str| format!("{name}/{file}");
        let base = at(OLD, "base");
        let log = at(MIDDLE, "log");
        for path in [&base, &log, &at(OLD, "only"), &at(NEW, "base"), &"mine/file".to_owned()] {
            location.write(path, "x").await.unwrap();
        }
        backup(OLD, &[&base, &at(OLD, "only")]).write(&location).await.unwrap();
        backup(MIDDLE, &[&base, &log]).write(&location).await.unwrap();
        backup(NEW, &[&at(NEW, "base")]).write(&location).await.unwrap();
        assert_eq!(names(&location).await, [OLD, MIDDLE, NEW]);

        assert!(delete(&location, &["other".into()]).await.is_err());
        delete(&location, &[OLD.into()]).await.unwrap();
        assert_eq!(names(&location).await, [MIDDLE, NEW]);
        assert!(location.length(&base).await.is_ok(), "the middle one needs it");
        assert!(location.length(&at(OLD, "only")).await.is_err());
        delete(&location, &[MIDDLE.into()]).await.unwrap();
        assert!(location.length(&base).await.is_err() && location.length(&log).await.is_err());
        assert!(location.length(&at(NEW, "base")).await.is_ok());
        assert!(location.length("mine/file").await.is_ok(), "it is not a file of a backup");
    }

    #[tokio::test]
    async fn unreadable_backup_protects_older_chunks() {
        let dir = tempfile::tempdir().unwrap();
        let location =
            BackupLocation::open(dir.path().to_str().unwrap(), Default::default()).unwrap();
        let at = |name: &str, file: &str| format!("{name}/{file}");
        let old = at(OLD, "rows.zst");
        let new = at(NEW, "rows.zst");
        for path in [&old, &new] {
            location.write(path, "x").await.unwrap();
        }
        backup(OLD, &[&old]).write(&location).await.unwrap();
        location.write(&at(MIDDLE, "backup.json"), "{").await.unwrap();
        backup(NEW, &[&new]).write(&location).await.unwrap();

        // The unreadable manifest may refer to older chunks, but not to newer ones.
        delete(&location, &[OLD.into(), NEW.into()]).await.unwrap();
        assert_eq!(names(&location).await, [MIDDLE]);
        let error = find(&location, "").await.unwrap_err().to_string();
        assert!(error.contains(&format!("; {MIDDLE} cannot be read: ")), "{error}");
        assert!(location.length(&old).await.is_ok() && location.length(&new).await.is_err());

        delete(&location, &[MIDDLE.into()]).await.unwrap();
        assert!(location.length(&old).await.is_err());
    }

    #[tokio::test]
    async fn folders_without_a_backup_name_are_ignored() {
        let dir = tempfile::tempdir().unwrap();
        let location =
            BackupLocation::open(dir.path().to_str().unwrap(), Default::default()).unwrap();
        backup(OLD, &[]).write(&location).await.unwrap();
        let copy = format!("{OLD}.old");
        for other in ["wiki", "lost+found", &copy] {
            location.write(&format!("{other}/backup.json"), "{}").await.unwrap();
        }
        stela_common::fs::set_mode(dir.path().join("lost+found"), 0);
        assert_eq!(names(&location).await, [OLD]);
        assert!(delete(&location, &["wiki".into()]).await.is_err());
        delete(&location, &[OLD.into()]).await.unwrap();
        assert!(location.length("wiki/backup.json").await.is_ok());
        assert!(location.length(&format!("{copy}/backup.json")).await.is_ok());
    }

    #[tokio::test]
    async fn deleted_or_truncated_chunk_is_missing() {
        let dir = tempfile::tempdir().unwrap();
        let location =
            BackupLocation::open(dir.path().to_str().unwrap(), Default::default()).unwrap();
        location.write("a/whole", "x").await.unwrap();
        location.write("a/cut", "").await.unwrap();
        let manifest = backup(NEW, &["a/whole", "a/cut", "a/gone", "b/gone"]);

        let missing = missing_chunks(&location, manifest.chunks()).await.unwrap();
        assert_eq!(missing.into_iter().collect::<Vec<_>>(), ["a/cut", "a/gone", "b/gone"]);
    }

    #[test]
    fn retention_removes_the_oldest_backups() {
        let complete = |name: &str, time| {
            BackupFolder::Complete(Box::new(Backup { time, ..backup(name, &[]) }))
        };
        let mut all = vec![complete("b", 2), complete("a", 1), complete("c", 3)];
        assert_eq!(beyond_retention(all.clone(), 1, None), ["a", "b"]);
        assert_eq!(beyond_retention(all.clone(), 2, None), ["a"]);
        assert!(
            beyond_retention(all.clone(), 3, None).is_empty()
                && beyond_retention(all.clone(), 9, None).is_empty()
        );

        let of = |name: &str, time, id: &str, of: &str| {
            let id = id.into();
            let of = of.into();
            BackupFolder::Complete(Box::new(Backup { time, id, of, ..backup(name, &[]) }))
        };
        all.extend([
            of("table", 9, "1f", "d/t"),
            of("other", 0, "2e", ""),
            of("old", 0, "1f", "d/t"),
        ]);
        assert_eq!(beyond_retention(all.clone(), 1, None), ["a", "b", "old"]);
        assert!(
            beyond_retention(all.clone(), 1, Some("1f")).is_empty(),
            "the schedule keeps manual backups"
        );
        for found in &mut all {
            if let BackupFolder::Complete(backup) = found {
                backup.scheduled = backup.name != "b";
            }
        }
        assert_eq!(beyond_retention(all, 1, Some("1f")), ["a", "old"]);
    }
}
