//! The files of an incoming snapshot:
//!
//! ```text
//! incoming/<tid>_<pid>_<creation>_<snapshot>_<bytes in all>.part
//! incoming/<tid>_<pid>_<creation>_<run>_<bytes in all>.runpart
//! incoming/<tid>_<pid>_<run>.run                                  complete and verified
//! ```
//!
//! The name identifies the snapshot and the file length shows how much has arrived, so a transfer can resume after a
//! restart. A power loss may leave garbage in the file. The checksums of the complete file detect that, and the
//! transfer starts over.

use std::io;
use std::path::{Path, PathBuf};

use stela_common::fs::{self, Disk, File, SyncReason};
use stela_engine::snapshot::files;
use stela_types::ids::PartitionKey;

/// The file is synced after this many bytes, so that the final sync is short.
const MAX_UNSYNCED_BYTES: u64 = 16 << 20;
/// A snapshot must leave the disk reserve free for the log, up to this many bytes.
const MAX_LOG_RESERVE_BYTES: u64 = 256 << 20;

/// A partially received snapshot file.
pub(super) struct PartialSnapshot {
    path: PathBuf,
    file: File,
    id: u64,
    total: u64,
    len: u64,
    synced: u64,
}

/// What a partial file contains. A partition has at most one of each kind.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum PartKind {
    Snapshot,
    Run,
}

impl PartKind {
    fn suffix(self) -> &'static str {
        match self {
            Self::Snapshot => ".part",
            Self::Run => ".runpart",
        }
    }
}

fn name(kind: PartKind, key: PartitionKey, created: u64, id: u64, total: u64) -> String {
    format!("{key}_{created}_{id:016x}_{total}{}", kind.suffix())
}

/// The fields in the name of a partial file.
struct FileName {
    key: PartitionKey,
    /// The creation index of the table.
    created: u64,
    /// The ID of the snapshot or run.
    id: u64,
    /// The size of the complete file.
    total: u64,
}

fn parse(kind: PartKind, path: &Path) -> Option<FileName> {
    let mut words = path.file_name()?.to_str()?.strip_suffix(kind.suffix())?.split('_');
    let key = PartitionKey::new(words.next()?.parse().ok()?, words.next()?.parse().ok()?);
    let created = words.next()?.parse().ok()?;
    let id = u64::from_str_radix(words.next()?, 16).ok()?;
    let total = words.next()?.parse().ok()?;
    words.next().is_none().then_some(FileName { key, created, id, total })
}

impl PartialSnapshot {
    /// Opens the partial file of a partition, if there is one. Stale files of the partition are removed.
    pub(super) fn find(
        disk: &Disk,
        dir: &Path,
        kind: PartKind,
        key: PartitionKey,
        created: u64,
    ) -> io::Result<Option<Self>> {
        if !fs::exists(dir) {
            return Ok(None);
        }

        let mut partial = None;
        for path in fs::read_dir(dir)? {
            let Some(name) = parse(kind, &path).filter(|name| name.key == key) else { continue };

            let file = disk.open_write(&path)?;
            let len = file.len()?;
            if partial.is_some() || name.created != created || len > name.total {
                fs::remove(disk, &path)?;
                continue;
            }
            partial = Some(Self { path, file, id: name.id, total: name.total, len, synced: 0 });
        }
        Ok(partial)
    }

    /// Creates a partial file, and removes the partition's other partial files.
    pub(super) fn begin(
        disk: &Disk,
        dir: &Path,
        kind: PartKind,
        key: PartitionKey,
        created: u64,
        (id, total): (u64, u64),
        disk_reserve: u64,
    ) -> io::Result<Self> {
        fs::create_dir_all(disk, dir)?;
        remove_matching(disk, dir, |path| parse(kind, path).is_some_and(|name| name.key == key))?;
        check_space(dir, total, disk_reserve)?;

        let path = dir.join(name(kind, key, created, id, total));
        let file = disk.create_new(&path)?;
        disk.sync_dir(dir, SyncReason::Replace)?;
        Ok(Self { path, file, id, total, len: 0, synced: 0 })
    }

    pub(super) fn id(&self) -> u64 {
        self.id
    }

    pub(super) fn total(&self) -> u64 {
        self.total
    }

    pub(super) fn len(&self) -> u64 {
        self.len
    }

    pub(super) fn is_complete(&self) -> bool {
        self.len == self.total
    }

    /// Appends bytes.
    pub(super) fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        if bytes.len() as u64 > self.total - self.len {
            return Err(io::Error::new(
                io::ErrorKind::InvalidData,
                "more bytes arrive than the snapshot has",
            ));
        }

        self.file.append_paced(bytes, self.len)?;
        self.len += bytes.len() as u64;
        if self.len - self.synced >= MAX_UNSYNCED_BYTES {
            self.sync()?;
        }
        Ok(())
    }

    fn sync(&mut self) -> io::Result<()> {
        self.file.sync(SyncReason::Replace)?;
        self.synced = self.len;
        Ok(())
    }

    /// Syncs the complete file, and returns its path.
    pub(super) fn finish(mut self) -> io::Result<PathBuf> {
        self.sync()?;
        Ok(self.path)
    }
}

/// Takes over the beginning of a run from an interrupted transfer of another partition of the table. The caller holds
/// the run's fetch lock.
pub(super) fn adopt_run(disk: &Disk, dir: &Path, key: PartitionKey, id: u64) -> io::Result<()> {
    let partial = fs::read_dir(dir)?.into_iter().find_map(|path| {
        let found = parse(PartKind::Run, &path)?;
        (found.key.tid == key.tid && found.key != key && found.id == id).then_some((path, found))
    });
    let Some((path, FileName { created, total, .. })) = partial else { return Ok(()) };

    remove_matching(disk, dir, |path| {
        parse(PartKind::Run, path).is_some_and(|own| own.key == key)
    })?;
    match files::publish(disk, &path, &dir.join(name(PartKind::Run, key, created, id, total))) {
        // The other partition has just discarded the file.
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        outcome => outcome,
    }
}

/// Checks that the disk has room for `bytes` of incoming files.
pub(super) fn check_space(dir: &Path, bytes: u64, disk_reserve: u64) -> io::Result<()> {
    let free = fs::free_bytes(dir)?.available;
    let kept = disk_reserve.min(MAX_LOG_RESERVE_BYTES);
    if bytes.saturating_add(kept) <= free {
        return Ok(());
    }

    let text = format!(
        "it has {bytes} bytes, and {kept} of the {free} free bytes are kept for the log: free disk space"
    );
    Err(io::Error::new(io::ErrorKind::StorageFull, text))
}

/// Parses the partition and the ID from the name of a partial or complete run.
fn parse_run(path: &Path) -> Option<(PartitionKey, u64)> {
    if let Some(FileName { key, id, .. }) = parse(PartKind::Run, path) {
        return Some((key, id));
    }

    let mut words = path.file_stem().filter(|_| files::is_run(path))?.to_str()?.split('_');
    let key = PartitionKey::new(words.next()?.parse().ok()?, words.next()?.parse().ok()?);
    Some((key, u64::from_str_radix(words.next()?, 16).ok()?))
}

/// Removes the incoming files of the partitions selected by `matches`.
pub(super) fn remove(
    disk: &Disk,
    dir: &Path,
    matches: impl Fn(PartitionKey) -> bool,
) -> io::Result<()> {
    remove_matching(disk, dir, |path| {
        let snapshot_key = parse(PartKind::Snapshot, path).map(|name| name.key);
        let run_key = parse_run(path).map(|(key, _)| key);
        snapshot_key.or(run_key).is_some_and(&matches)
    })
}

/// Removes the incoming runs of a partition, except for those with the IDs in `keep`.
pub(super) fn remove_other_runs(
    disk: &Disk,
    dir: &Path,
    key: PartitionKey,
    keep: &[u64],
) -> io::Result<()> {
    remove_matching(disk, dir, |path| {
        parse_run(path).is_some_and(|(run_key, id)| run_key == key && !keep.contains(&id))
    })
}

fn remove_matching(disk: &Disk, dir: &Path, matches: impl Fn(&Path) -> bool) -> io::Result<()> {
    if !fs::exists(dir) {
        return Ok(());
    }
    fs::read_dir(dir)?
        .iter()
        .filter(|path| matches(path))
        .try_for_each(|path| fs::remove(disk, path))
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: PartitionKey = PartitionKey::new(7, 1);

    #[test]
    fn resumes_only_for_the_same_creation() {
        let home = tempfile::tempdir().unwrap();
        let disk = Disk::real();
        let dir = home.path().join("incoming");
        assert!(PartialSnapshot::find(&disk, &dir, PartKind::Snapshot, KEY, 3).unwrap().is_none());
        let mut part =
            PartialSnapshot::begin(&disk, &dir, PartKind::Snapshot, KEY, 3, (0xab, 6), 0).unwrap();
        part.append(b"snap").unwrap();
        drop(part);
        let other = PartitionKey::new(7, 11);
        drop(PartialSnapshot::begin(&disk, &dir, PartKind::Snapshot, other, 3, (1, 6), 0).unwrap());

        let mut part =
            PartialSnapshot::find(&disk, &dir, PartKind::Snapshot, KEY, 3).unwrap().unwrap();
        assert_eq!((part.id(), part.total(), part.len()), (0xab, 6, 4));
        part.append(b"s!").unwrap();
        assert!(part.is_complete());
        assert_eq!(part.append(b"?").unwrap_err().kind(), io::ErrorKind::InvalidData);
        assert_eq!(fs::read(part.finish().unwrap()).unwrap(), b"snaps!");

        drop(PartialSnapshot::begin(&disk, &dir, PartKind::Snapshot, KEY, 3, (2, 9), 0).unwrap());
        assert_eq!(fs::read_dir(&dir).unwrap().len(), 2, "in place of the one before");
        assert!(
            PartialSnapshot::find(&disk, &dir, PartKind::Snapshot, KEY, 4).unwrap().is_none(),
            "another creation"
        );
        assert!(
            PartialSnapshot::find(&disk, &dir, PartKind::Snapshot, KEY, 3).unwrap().is_none(),
            "and so it is gone"
        );
        assert!(
            PartialSnapshot::find(&disk, &dir, PartKind::Snapshot, other, 3).unwrap().is_some()
        );
    }

    #[test]
    fn a_small_disk_reserve_leaves_more_space_for_a_snapshot() {
        let dir = tempfile::tempdir().unwrap();
        let free = fs::free_bytes(dir.path()).unwrap().available;
        let bytes = free - MAX_LOG_RESERVE_BYTES / 2;

        assert!(check_space(dir.path(), bytes, 1 << 20).is_ok());
        assert!(check_space(dir.path(), bytes, MAX_LOG_RESERVE_BYTES).is_err());
    }

    #[test]
    fn snapshot_larger_than_free_space_is_rejected() {
        let home = tempfile::tempdir().unwrap();
        let dir = home.path().join("incoming");
        let error = PartialSnapshot::begin(
            &Disk::real(),
            &dir,
            PartKind::Snapshot,
            KEY,
            3,
            (1, u64::MAX),
            0,
        )
        .err()
        .unwrap();
        assert_eq!(error.kind(), io::ErrorKind::StorageFull);
        assert!(error.to_string().contains("free disk space"), "{error}");
        assert!(fs::read_dir(&dir).unwrap().is_empty());
    }
}
