//! Opens the copy at start, or creates an empty one.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use stela_common::fs::{self, Disk, SyncReason};
use stela_meta_state::object::{Key, Object};

use super::error::CopyError;
use super::format::{META, ObjectHashes, decode_meta};
use super::{Applied, DIR, FAILURE_MARKER_FILE, OpenCopy};
use crate::error::StartError;
use crate::raft::storage::snapshot::move_aside;
use crate::raft::types::LogId;

/// How long to wait for a database that was dropped in this process to release its lock.
const LOCK_RELEASE_TIMEOUT: Duration = Duration::from_secs(10);
const LOCK_RETRY_DELAY: Duration = Duration::from_millis(5);
const SLED_CACHE_BYTES: u64 = 16 << 20;

/// The relation of a copy's applied entry to the log.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Fit {
    /// The log continues from this entry.
    Fits,
    /// The entry is older than the snapshot, or than the first entry of the log.
    Older,
    /// The entry does not belong to this log.
    Foreign,
}

/// Opens the copy in `dir`, and returns its content if it is usable. `fit` classifies the copy's applied entry. A copy
/// that is corrupt or belongs to another log is renamed.
///
/// # Errors
/// Fails if not even an empty copy can be created.
pub fn open(
    dir: &Path,
    fit: impl Fn(Option<LogId>) -> Fit,
) -> Result<(OpenCopy, Option<Applied>), StartError> {
    let path = dir.join(DIR);
    remove_discarded_copies(dir, 1);

    if fs::exists(&path) {
        match open_for_log(&path, fit) {
            Ok(opened) => return Ok(opened),
            Err(reason) => {
                remove_discarded_copies(dir, 0);
                let moved_to = move_aside(&Disk::real(), &path)?;
                tracing::warn!(reason = reason.to_string(), aside = %moved_to.display(), "rebuilding the applied state from snapshot and log");
            }
        }
    }

    create(dir, &path).map_err(StartError::io(&path))?;
    let db = sled_open(&path)
        .map_err(|e| StartError::io(&path)(std::io::Error::other(e.to_string())))?;
    Ok((OpenCopy { db, sums: ObjectHashes::default() }, None))
}

/// Opens an existing copy, and returns its content only if the log continues from it.
fn open_for_log(
    path: &Path,
    fit: impl Fn(Option<LogId>) -> Fit,
) -> Result<(OpenCopy, Option<Applied>), CopyError> {
    let opened = catch_unwind(AssertUnwindSafe(|| open_existing(path)));
    let (copy, applied) = opened.unwrap_or(Err(CopyError::OpenPanicked))?;

    match applied.as_ref().map(|applied| fit(applied.last)) {
        Some(Fit::Foreign) => Err(CopyError::ForeignLog),
        Some(Fit::Older) => {
            tracing::info!(
                "the copy of the applied state is older than the snapshot: rewriting it"
            );
            Ok((copy, None))
        }
        Some(Fit::Fits) | None => Ok((copy, applied)),
    }
}

/// Deletes renamed copies except the last `keep`, so that the cause can still be examined.
fn remove_discarded_copies(dir: &Path, keep: usize) {
    let prefix = format!("{DIR}.bad-");
    let number = |path: &PathBuf| -> Option<u32> {
        path.file_name()?.to_str()?.strip_prefix(&prefix)?.parse().ok()
    };
    let files = fs::read_dir(dir).unwrap_or_default();
    let mut copies: Vec<_> =
        files.into_iter().filter_map(|path| Some((number(&path)?, path))).collect();
    copies.sort();

    for (_, old) in copies.iter().rev().skip(keep) {
        if let Err(error) = fs::remove_dir_all(old) {
            tracing::warn!(%error, path = %old.display(), "could not delete an old copy of the applied state");
        }
    }
}

/// Opens the database, waiting for its lock. A database that was dropped in this process holds the lock until its last
/// thread exits. No other process can hold it, because the directory is locked.
pub(super) fn sled_open(path: &Path) -> sled::Result<sled::Db> {
    let config =
        sled::Config::new().path(path).flush_every_ms(None).cache_capacity(SLED_CACHE_BYTES);
    let deadline = Instant::now() + LOCK_RELEASE_TIMEOUT;
    loop {
        match config.open() {
            Err(sled::Error::Io(e))
                if e.to_string().contains("could not acquire lock")
                    && Instant::now() < deadline =>
            {
                std::thread::sleep(LOCK_RETRY_DELAY);
            }
            opened => return opened,
        }
    }
}

/// Creates an empty copy under a temporary name, syncs every file and directory, and then renames it (D5).
fn create(dir: &Path, path: &Path) -> std::io::Result<()> {
    let temp_path = dir.join("applied.new");
    if fs::exists(&temp_path) {
        fs::remove_dir_all(&temp_path)?;
    }

    let db = sled_open(&temp_path).map_err(|e| std::io::Error::other(e.to_string()))?;
    db.flush().map_err(|e| std::io::Error::other(e.to_string()))?;
    drop(db);

    sync_all(&temp_path)?;
    fs::rename(&temp_path, path)?;
    fs::sync_dir(dir)
}

fn sync_all(dir: &Path) -> std::io::Result<()> {
    for entry in fs::read_dir(dir)? {
        if entry.is_dir() {
            sync_all(&entry)?;
        } else {
            Disk::real().open(&entry)?.sync(SyncReason::Replace)?;
        }
    }
    fs::sync_dir(dir)
}

/// Opens an existing copy, loads its objects and verifies their hash.
fn open_existing(path: &Path) -> Result<(OpenCopy, Option<Applied>), CopyError> {
    if let Ok(reason) = fs::read_to_string(path.join(FAILURE_MARKER_FILE)) {
        return Err(CopyError::Abandoned { reason });
    }

    // A crash may have left unfinished files of sled behind.
    for file in fs::read_dir(path)? {
        let name =
            file.file_name().map(|name| name.to_string_lossy().into_owned()).unwrap_or_default();
        if name.starts_with("snap.") && name.ends_with(".generating") {
            fs::remove_file(&file)?; // D3
        }
    }
    if fs::read_dir(path.join("blobs")).is_ok_and(|files| !files.is_empty()) {
        return Err(CopyError::HasBlobs); // D4
    }

    let db = sled_open(path)?;
    let Some(meta) = db.get(META)? else {
        return if db.is_empty() {
            Ok((OpenCopy { db, sums: ObjectHashes::default() }, None))
        } else {
            Err(CopyError::MissingMeta)
        };
    };

    let (last, membership, hash) = decode_meta(&meta)?;
    let mut applied = Applied { last, membership, ..Applied::default() };
    let mut sums = ObjectHashes::default();

    // A chunk's key is `o`, the object's key, and a two-byte chunk index. The chunks of an object are therefore
    // adjacent. The first one begins with the chunk count, also in two bytes.
    let mut value = Vec::new();
    let mut chunks_left = 0u16;
    for item in db.scan_prefix(b"o") {
        let (key, chunk) = item?;
        let key_end = key.len().checked_sub(2).ok_or(CopyError::TruncatedKey)?;
        let mut chunk: &[u8] = &chunk;
        if chunks_left == 0 {
            value.clear();
            let (count, content) = chunk.split_at_checked(2).ok_or(CopyError::TruncatedChunk)?;
            chunk = content;
            chunks_left = u16::from_le_bytes([count[0], count[1]]);
        }

        value.extend_from_slice(chunk);
        chunks_left = chunks_left.checked_sub(1).ok_or(CopyError::NoChunks)?;
        if chunks_left == 0 {
            let key = &key[1..key_end];
            sums.set(key, Some(&value));
            let key: Key = rmp_serde::from_slice(key)?;
            let object: Object = rmp_serde::from_slice(&value)?;
            applied.state.put(key, object)?;
        }
    }

    if chunks_left != 0 || sums.sum != hash {
        return Err(CopyError::HashMismatch);
    }
    Ok((OpenCopy { db, sums }, Some(applied)))
}
