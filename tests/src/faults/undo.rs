//! Records unsynced changes and undoes them, to simulate power loss with killed processes.
//!
//! Killing a server loses no writes, because they are in the kernel's page cache. A power loss keeps only what was
//! synced, plus an arbitrary subset of the rest. To simulate that, the server writes an undo record before each
//! operation, and a sync record after each sync, to a file outside its data directory. After the server has been
//! killed, [`power_cut`] undoes all or some of the unsynced operations in reverse order.
//!
//! * Files are identified by inode, which survives a rename. A file that is replaced or removed is first hard-linked
//!   elsewhere, so that no inode is reused while the undo log refers to it.
//! * A sync only covers the operations that were recorded before it started.
//! * Writes by sled bypass the disk layer and are not undone. They are derived data (R31), and a drill that simulates
//!   power loss corrupts them separately.

use std::collections::HashMap;
use std::fs::File;
use std::io::{self, Read as _, Write as _};
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use rand::RngExt as _;
use rand::rngs::StdRng;
use serde::{Deserialize, Serialize};
use stela_common::fs::{self, Handle, Op, Synced};

/// The name of the undo log in its directory.
const UNDO_LOG_FILE: &str = "notes";

/// A record of the undo log, which describes how to undo an operation or which operations have become durable. Any
/// overwritten data follows the record in the file.
#[derive(Clone, Debug, Serialize, Deserialize)]
enum UndoRecord {
    /// Data was written at `at`. `old` bytes of former data follow, and the file had this `length`.
    Write { inode: u64, at: u64, old: usize, length: u64 },
    /// The file was resized from `length`. The `old` bytes that were truncated follow.
    Length { inode: u64, length: u64, old: usize },
    /// A name was created.
    Create { path: PathBuf },
    /// A file was renamed. If it replaced a file, that file was hard-linked to `aside`.
    Rename { from: PathBuf, to: PathBuf, aside: Option<PathBuf> },
    /// A file was removed, after it was hard-linked to `aside`.
    Remove { path: PathBuf, aside: PathBuf },
    /// All changes of that file before this record number are durable.
    Synced { inode: u64, before: u64 },
    /// All changes of names in that directory before this record number are durable.
    SyncedDir { dir: PathBuf, before: u64 },
}

/// The writer of the undo log, which runs in the server.
pub struct UndoLog {
    dir: PathBuf,
    notes: File,
    count: u64,
    /// Every file that was ever open. They are never closed, as a drill is short.
    files: HashMap<Handle, (File, u64)>,
}

impl UndoLog {
    /// Starts an undo log in an empty directory. Unsynced changes of a former process have been undone.
    pub fn begin(dir: &Path) -> io::Result<Self> {
        if !fs::read_dir(dir)?.is_empty() {
            return Err(io::Error::other("the power was not cut since the last run"));
        }
        let notes = fs::open_append(dir.join(UNDO_LOG_FILE))?;
        Ok(Self { dir: dir.to_owned(), notes, count: 0, files: HashMap::new() })
    }

    /// Records how to undo an operation, then runs it.
    pub fn run(&mut self, op: &Op, run: &mut dyn FnMut() -> io::Result<()>) -> io::Result<()> {
        match op {
            Op::Create { path, .. } | Op::Link { to: path, .. } => {
                self.append_record(&UndoRecord::Create { path: path.clone() }, &[])?;
            }
            Op::Write { handle, at, bytes, .. } => self.write(*handle, *at, bytes.len())?,
            Op::SetLen { handle, len } => self.length(*handle, *len)?,
            Op::Rename { from, to } => {
                let aside = fs::exists(to).then(|| self.preserve_file(to)).transpose()?;
                let record = UndoRecord::Rename { from: from.clone(), to: to.clone(), aside };
                self.append_record(&record, &[])?;
            }
            Op::Remove { path } if fs::exists(path) => {
                let aside = self.preserve_file(path)?;
                self.append_record(&UndoRecord::Remove { path: path.clone(), aside }, &[])?;
            }
            _ => {}
        }

        run()?;

        // Later writes need the open file, to save the bytes that they overwrite.
        if let Op::Create { handle, path } | Op::Open { handle, path } = op {
            let file = fs::open_read(path)?;
            let inode = file.metadata()?.ino();
            self.files.insert(*handle, (file, inode));
        }
        Ok(())
    }

    /// Returns the number of the next record. Call it before a sync starts.
    pub fn next_record_number(&self) -> u64 {
        self.count
    }

    /// Records that a sync has completed. `before` is the next record number at the time the sync started.
    pub fn synced(&mut self, target: &Synced, before: u64) -> io::Result<()> {
        match target {
            Synced::File(handle) => match self.files.get(handle) {
                Some((_, inode)) => {
                    self.append_record(&UndoRecord::Synced { inode: *inode, before }, &[])
                }
                None => Ok(()),
            },
            Synced::Dir(dir) => {
                self.append_record(&UndoRecord::SyncedDir { dir: dir.clone(), before }, &[])
            }
        }
    }

    fn write(&mut self, handle: Handle, at: u64, len: usize) -> io::Result<()> {
        let Some((file, inode)) = self.files.get(&handle) else { return Ok(()) };
        let length = file.metadata()?.len();
        let overwritten = length.saturating_sub(at).min(len as u64);
        let old = read_at(file, at, overwritten)?;
        self.append_record(&UndoRecord::Write { inode: *inode, at, old: old.len(), length }, &old)
    }

    fn length(&mut self, handle: Handle, len: u64) -> io::Result<()> {
        let Some((file, inode)) = self.files.get(&handle) else { return Ok(()) };
        let length = file.metadata()?.len();
        let old = read_at(file, len, length.saturating_sub(len))?;
        self.append_record(&UndoRecord::Length { inode: *inode, length, old: old.len() }, &old)
    }

    /// Hard-links a file into the undo directory, so that it survives its removal.
    fn preserve_file(&self, path: &Path) -> io::Result<PathBuf> {
        let aside = self.dir.join(self.count.to_string());
        std::fs::hard_link(path, &aside)?;
        Ok(aside)
    }

    /// Appends a record with a single write, so that a kill leaves all of it or nothing. If nothing is left, the
    /// operation has not run either.
    fn append_record(&mut self, record: &UndoRecord, bytes: &[u8]) -> io::Result<()> {
        self.count += 1;
        let mut text = serde_json::to_vec(record)?;
        text.push(b'\n');
        text.extend_from_slice(bytes);
        self.notes.write_all(&text)
    }
}

fn read_at(file: &File, at: u64, len: u64) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; usize::try_from(len).unwrap_or(usize::MAX)];
    file.read_exact_at(&mut bytes, at)?;
    Ok(bytes)
}

/// What happens to unsynced changes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Cut {
    /// All unsynced changes are lost.
    Drop,
    /// Each unsynced change is lost or kept at random.
    Some,
}

/// Undoes what a dead server had not synced, and starts a new undo log. Returns the number of undone operations, and
/// the number of operations that were not durable.
///
/// # Errors
/// Fails if a change cannot be undone, in which case the drill has no verdict.
pub fn power_cut(dir: &Path, undo: &Path, cut: Cut, random: &mut StdRng) -> Result<(usize, usize)> {
    let records = read_undo_log(&undo.join(UNDO_LOG_FILE))?;
    let mut inodes = HashMap::new();
    find_inodes(dir, &mut inodes)?;
    find_inodes(undo, &mut inodes)?;

    // A change is durable if a sync of its file or directory started after it, and completed.
    let mut files = HashMap::new();
    let mut dirs = HashMap::new();
    for (record, _) in &records {
        match record {
            UndoRecord::Synced { inode, before } => {
                let upto: &mut u64 = files.entry(*inode).or_default();
                *upto = (*upto).max(*before);
            }
            UndoRecord::SyncedDir { dir, before } => {
                let upto: &mut u64 = dirs.entry(dir.as_path()).or_default();
                *upto = (*upto).max(*before);
            }
            _ => {}
        }
    }

    let in_dir = |path: &Path| dirs.get(path.parent().unwrap_or(path)).copied().unwrap_or(0);
    let is_durable = |number: usize, record: &UndoRecord| {
        let before = match record {
            UndoRecord::Write { inode, .. } | UndoRecord::Length { inode, .. } => {
                files.get(inode).copied().unwrap_or(0)
            }
            UndoRecord::Create { path } | UndoRecord::Remove { path, .. } => in_dir(path),
            UndoRecord::Rename { to, .. } => in_dir(to),
            UndoRecord::Synced { .. } | UndoRecord::SyncedDir { .. } => u64::MAX,
        };
        (number as u64) < before
    };

    let unsynced =
        records.iter().enumerate().filter(|(number, (record, _))| !is_durable(*number, record));
    let mut unsynced: Vec<&(UndoRecord, Vec<u8>)> = unsynced.map(|(_, record)| record).collect();
    let unsynced_count = unsynced.len();
    unsynced.retain(|_| cut == Cut::Drop || random.random_bool(0.5));

    // Data first, because the files can only be found while the names are unchanged.
    let changes_data = |record: &UndoRecord| {
        matches!(record, UndoRecord::Write { .. } | UndoRecord::Length { .. })
    };
    for (record, old) in unsynced.iter().rev().filter(|(record, _)| changes_data(record)) {
        record.undo(old, &inodes)?;
    }
    for (record, old) in unsynced.iter().rev().filter(|(record, _)| !changes_data(record)) {
        record.undo(old, &inodes)?;
    }

    fs::remove_dir_all(undo)?;
    fs::create_dir_all(&fs::Disk::real(), undo)?;
    Ok((unsynced.len(), unsynced_count))
}

impl UndoRecord {
    fn undo(&self, old: &[u8], inodes: &HashMap<u64, PathBuf>) -> Result<()> {
        let disk = fs::Disk::real();
        match self {
            Self::Write { inode, at, length, .. } => {
                // A file without a name is lost with its data.
                let Some(path) = inodes.get(inode) else { return Ok(()) };
                let file = disk.open_write(path)?;
                file.write_at(old, *at)?;
                if file.len()? > *length {
                    file.set_len(*length)?;
                }
            }
            Self::Length { inode, length, .. } => {
                let Some(path) = inodes.get(inode) else { return Ok(()) };
                let file = disk.open_write(path)?;
                let kept = length - old.len() as u64;
                file.set_len(*length)?;
                file.write_at(old, kept)?;
            }
            Self::Create { path } => drop(fs::remove_file(path)),
            Self::Rename { from, to, aside } => {
                // If only some changes are undone, a later rename may have moved the file elsewhere.
                if fs::exists(to) && !fs::exists(from) {
                    fs::rename(to, from)?;
                }
                if let Some(aside) = aside {
                    drop(fs::remove_file(to));
                    std::fs::hard_link(aside, to)?;
                }
            }
            Self::Remove { path, aside } if !fs::exists(path) => std::fs::hard_link(aside, path)?,
            Self::Remove { .. } | Self::Synced { .. } | Self::SyncedDir { .. } => {}
        }
        Ok(())
    }
}

/// Returns whether the directory contains an undo log.
pub fn has_undo_log(undo: &Path) -> bool {
    fs::exists(undo.join(UNDO_LOG_FILE))
}

/// Reads all records with their data. The last record may have been truncated by a kill.
fn read_undo_log(path: &Path) -> Result<Vec<(UndoRecord, Vec<u8>)>> {
    let mut content = Vec::new();
    fs::open_read(path).context("cannot open the undo log")?.read_to_end(&mut content)?;
    let mut records = Vec::new();
    let mut rest = content.as_slice();
    while let Some(end) = rest.iter().position(|b| *b == b'\n') {
        let record: UndoRecord =
            serde_json::from_slice(&rest[..end]).context("invalid undo record")?;
        let (UndoRecord::Write { old, .. } | UndoRecord::Length { old, .. }) = &record else {
            records.push((record, Vec::new()));
            rest = &rest[end + 1..];
            continue;
        };

        let Some(bytes) = rest.get(end + 1..end + 1 + old) else {
            ensure!(rest.len() < end + 1 + old, "an undo record exceeds its file");
            return Ok(records);
        };
        let bytes = bytes.to_vec();
        rest = &rest[end + 1 + old..];
        records.push((record, bytes));
    }
    Ok(records)
}

fn find_inodes(dir: &Path, inodes: &mut HashMap<u64, PathBuf>) -> Result<()> {
    for path in fs::read_dir(dir)? {
        let metadata = path.symlink_metadata()?;
        if metadata.is_dir() {
            find_inodes(&path, inodes)?;
        } else {
            inodes.insert(metadata.ino(), path);
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use parking_lot::Mutex;
    use rand::SeedableRng as _;
    use stela_common::fs::{Disk, Hook, Recorder, SyncReason};

    use super::*;

    /// A disk hook that writes an undo log.
    struct UndoHook(Mutex<UndoLog>, Recorder);

    impl Hook for UndoHook {
        fn handle(&self) -> Handle {
            self.1.handle()
        }

        fn run(&self, op: Op, run: &mut dyn FnMut() -> io::Result<()>) -> io::Result<()> {
            self.0.lock().run(&op, run)
        }

        fn sync(
            &self,
            of: Synced,
            _: SyncReason,
            run: &mut dyn FnMut() -> io::Result<()>,
        ) -> io::Result<()> {
            let started = self.0.lock().next_record_number();
            run()?;
            self.0.lock().synced(&of, started)
        }
    }

    struct TestDirs(tempfile::TempDir);

    impl TestDirs {
        fn empty() -> Self {
            let place = Self(tempfile::tempdir().unwrap());
            for dir in [place.dir(), place.undo()] {
                fs::create_dir_all(&Disk::real(), dir).unwrap();
            }
            place
        }

        fn new() -> (Self, Disk) {
            let place = Self::empty();
            let disk = place.disk();
            (place, disk)
        }

        fn disk(&self) -> Disk {
            let undo = Mutex::new(UndoLog::begin(&self.undo()).unwrap());
            Disk::with_hook(Arc::new(UndoHook(undo, Recorder::new())))
        }

        fn dir(&self) -> PathBuf {
            self.0.path().join("dir")
        }

        fn undo(&self) -> PathBuf {
            self.0.path().join("undo")
        }

        fn cut(&self, cut: Cut, seed: u64) -> (usize, usize) {
            let mut random = StdRng::seed_from_u64(seed);
            power_cut(&self.dir(), &self.undo(), cut, &mut random).unwrap()
        }
    }

    #[test]
    fn only_synced_changes_survive() {
        let (dirs, disk) = TestDirs::new();
        let path = dirs.dir().join("log");
        let file = disk.create_new(&path).unwrap();
        file.write_at(b"one two three", 0).unwrap();
        file.sync(SyncReason::Commit).unwrap();
        disk.sync_dir(&dirs.dir(), SyncReason::Commit).unwrap();

        file.write_at(b"TWO", 4).unwrap();
        file.write_at(b" four", 13).unwrap();
        disk.create_new(&dirs.dir().join("new")).unwrap().write_at(b"x", 0).unwrap();

        assert_eq!(dirs.cut(Cut::Drop, 1), (4, 4));
        assert_eq!(fs::read(&path).unwrap(), b"one two three");
        assert_eq!(fs::read_dir(dirs.dir()).unwrap(), [path]);
    }

    #[test]
    fn a_replaced_file_is_the_old_or_the_new_one() {
        for seed in 0..50 {
            let (dirs, disk) = TestDirs::new();
            let path = dirs.dir().join("fences");
            fs::replace(&disk, &path, b"one").unwrap();
            fs::replace(&disk, &path, b"two").unwrap();
            assert_eq!(dirs.cut(Cut::Drop, seed), (0, 0));
            assert_eq!(fs::read(&path).unwrap(), b"two");

            // Again, but without a sync of the directory at the end.
            let disk = dirs.disk();
            let temp_path = dirs.dir().join("aside");
            let file = disk.create_new(&temp_path).unwrap();
            file.write_at(b"three", 0).unwrap();
            file.sync(SyncReason::Replace).unwrap();
            disk.rename(&temp_path, &path).unwrap();

            dirs.cut(Cut::Some, seed);
            let content = fs::read(&path).unwrap();
            assert!(content == b"two" || content == b"three", "{content:?}");
        }
    }

    #[test]
    fn a_sync_does_not_cover_what_was_written_while_it_ran() {
        let dirs = TestDirs::empty();
        let mut undo = UndoLog::begin(&dirs.undo()).unwrap();
        let path = dirs.dir().join("log");
        fs::write(&path, b"....").unwrap();
        let handle = Handle(1);
        undo.run(&Op::Open { handle, path: path.clone() }, &mut || Ok(())).unwrap();
        let write = |undo: &mut UndoLog, bytes: &'static [u8], at: u64| {
            let op = Op::Write { handle, at, bytes: bytes.into(), again: false };
            let file = Disk::real().open_write(&path).unwrap();
            undo.run(&op, &mut || file.write_at(bytes, at)).unwrap();
        };

        write(&mut undo, b"a", 0);
        let started = undo.next_record_number();
        write(&mut undo, b"b", 1);
        undo.synced(&Synced::File(handle), started).unwrap();

        assert_eq!(dirs.cut(Cut::Drop, 1), (1, 1));
        assert_eq!(fs::read(&path).unwrap(), b"a...");
    }

    #[test]
    fn unsynced_removal_is_undone() {
        let (place, disk) = TestDirs::new();
        let path = place.dir().join("segment");
        fs::write(&path, b"full").unwrap();
        disk.remove_file(&path).unwrap();
        place.cut(Cut::Drop, 1);
        assert_eq!(fs::read(&path).unwrap(), b"full");
        let disk = place.disk();
        fs::remove(&disk, &path).unwrap();
        place.cut(Cut::Drop, 1);
        assert!(!fs::exists(&path));
    }
}
