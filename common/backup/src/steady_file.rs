//! A large file in a directory that may be on the disk of a tablet.
//!
//! Invariant: it appears when it is complete and on disk.

use std::io;
use std::path::{Path, PathBuf};

use stela_common::fs::{self, Disk, File, Why};

/// A file that is being written. If it is dropped before its end, it is removed.
pub(crate) struct SteadyFile {
    disk: Disk,
    path: PathBuf,
    unfinished: PathBuf,
    file: File,
    length: u64,
    ended: bool,
}

impl SteadyFile {
    /// Begins a file. Its directory is created.
    pub(crate) fn create(path: PathBuf) -> io::Result<Self> {
        let disk = Disk::real();
        fs::create_dir_all(&disk, path.parent().unwrap_or(Path::new("/")))?;
        let unfinished = path.with_extension("unfinished");
        let file = disk.create_new(&unfinished)?;
        Ok(Self { disk, path, unfinished, file, length: 0, ended: false })
    }

    pub(crate) fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.file.write_steadily(bytes, self.length)?;
        self.length += bytes.len() as u64;
        // The pages are used again for the next bytes, and the data of a tablet stays in the cache.
        self.file.drop_from_cache_before(self.length)
    }

    pub(crate) fn finish(mut self) -> io::Result<()> {
        self.file.sync(Why::Replace)?;
        self.disk.rename(&self.unfinished, &self.path)?;
        self.ended = true;
        self.disk.sync_dir(self.path.parent().unwrap_or(Path::new("/")), Why::Replace)
    }
}

impl Drop for SteadyFile {
    fn drop(&mut self) {
        if !self.ended {
            // What stays is removed with the next deletion in the place.
            let _ = fs::remove(&self.disk, &self.unfinished);
        }
    }
}
