//! Writes a large file to a directory that may share a disk with a tablet.
//!
//! Invariant: the file appears under its final name only when it is complete and synced.

use std::io;
use std::path::{Path, PathBuf};

use stela_common::fs::{self, Disk, File, SyncReason};

/// A file that is written under a temporary name. It is removed if it is dropped unfinished.
pub(crate) struct StagedFile {
    disk: Disk,
    path: PathBuf,
    temporary_path: PathBuf,
    file: File,
    length: u64,
    renamed: bool,
}

impl StagedFile {
    /// Creates the temporary file and its parent directory.
    pub(crate) fn create(path: PathBuf) -> io::Result<Self> {
        let disk = Disk::real();
        fs::create_dir_all(&disk, path.parent().unwrap_or(Path::new("/")))?;
        let unfinished = path.with_extension("unfinished");
        let file = disk.create_new(&unfinished)?;
        Ok(Self { disk, path, temporary_path: unfinished, file, length: 0, renamed: false })
    }

    pub(crate) fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.file.write_paced(bytes, self.length)?;
        self.length += bytes.len() as u64;
        // Release the written pages, so that the backup does not evict the tablet's data from the page cache.
        self.file.drop_from_cache_before(self.length)
    }

    pub(crate) fn finish(mut self) -> io::Result<()> {
        self.file.sync(SyncReason::Replace)?;
        self.disk.rename(&self.temporary_path, &self.path)?;
        self.renamed = true;
        self.disk.sync_dir(self.path.parent().unwrap_or(Path::new("/")), SyncReason::Replace)
    }
}

impl Drop for StagedFile {
    fn drop(&mut self) {
        if !self.renamed {
            // A leftover file is removed when the backup is deleted.
            let _ = fs::remove(&self.disk, &self.temporary_path);
        }
    }
}
