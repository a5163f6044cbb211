//! [`Disk`] and [`File`]: the layer between durable data and the operating system.
//!
//! **Invariants**
//! * Without a hook, the overhead is one branch per call.
//! * A disk with a [`Hook`] runs the same operation on the same file, if the hook allows it. A recording hook also logs
//!   the operation (see [`Recorder`]).

use std::io;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::Path;
use std::sync::Arc;

use super::hook::{self, Hook, Synced};
use super::operation::{Handle, Op, SyncReason};
use super::record::Recorder;

/// The file system, with an optional hook that intercepts each operation.
#[derive(Clone, Default)]
pub struct Disk {
    hook: Option<Arc<dyn Hook>>,
}

impl Disk {
    /// Returns the real disk, with the process-wide hook if a test has installed one.
    #[must_use]
    pub fn real() -> Self {
        Self { hook: hook::process_hook() }
    }

    /// Returns a disk that records all operations.
    #[must_use]
    pub fn recording(recorder: Arc<Recorder>) -> Self {
        Self::with_hook(recorder)
    }

    /// Returns a disk that uses `hook` instead of the process-wide one.
    #[must_use]
    pub fn with_hook(hook: Arc<dyn Hook>) -> Self {
        Self { hook: Some(hook) }
    }

    /// Creates a file for reading and writing. Fails if it exists.
    pub fn create_new(&self, path: &Path) -> io::Result<File> {
        let open =
            || std::fs::OpenOptions::new().read(true).write(true).create_new(true).open(path);
        self.file(open, |handle| Op::Create { handle, path: path.to_owned() })
    }

    /// Opens an existing file for reading only.
    pub fn open(&self, path: &Path) -> io::Result<File> {
        let open = || std::fs::File::open(path);
        self.file(open, |handle| Op::Open { handle, path: path.to_owned() })
    }

    /// Opens an existing file for reading and writing.
    pub fn open_write(&self, path: &Path) -> io::Result<File> {
        let open = || std::fs::OpenOptions::new().read(true).write(true).open(path);
        self.file(open, |handle| Op::Open { handle, path: path.to_owned() })
    }

    fn file(
        &self,
        open: impl FnOnce() -> io::Result<std::fs::File>,
        op: impl FnOnce(Handle) -> Op,
    ) -> io::Result<File> {
        let Some(hook) = &self.hook else {
            return Ok(File { file: open()?, hook: None });
        };

        // The hook takes an `FnMut` that returns no value, so the closure and the file pass through options.
        let handle = hook.handle();
        let mut open = Some(open);
        let mut file = None;
        hook.run(op(handle), &mut || {
            file = open.take().map(|open| open()).transpose()?;
            Ok(())
        })?;

        let file = file.ok_or_else(|| io::Error::other("the hook did not open the file"))?;
        Ok(File { file, hook: Some((hook.clone(), handle)) })
    }

    /// Renames a file and replaces the one at `to`. Durable after [`sync_dir`](Self::sync_dir).
    pub fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let mut run = || std::fs::rename(from, to);
        match &self.hook {
            None => run(),
            Some(hook) => {
                hook.run(Op::Rename { from: from.to_owned(), to: to.to_owned() }, &mut run)
            }
        }
    }

    /// Creates a hard link. Fails if `to` exists. Durable after [`sync_dir`](Self::sync_dir).
    pub fn link(&self, from: &Path, to: &Path) -> io::Result<()> {
        let mut run = || std::fs::hard_link(from, to);
        match &self.hook {
            None => run(),
            Some(hook) => hook.run(Op::Link { from: from.to_owned(), to: to.to_owned() }, &mut run),
        }
    }

    /// Unlinks a file. Its contents remain while it is open or mapped. Durable after [`sync_dir`](Self::sync_dir).
    pub fn remove_file(&self, path: &Path) -> io::Result<()> {
        let mut run = || std::fs::remove_file(path);
        match &self.hook {
            None => run(),
            Some(hook) => hook.run(Op::Remove { path: path.to_owned() }, &mut run),
        }
    }

    /// Syncs a directory: names created, renamed or removed in `dir` before this call are on disk when it returns.
    pub fn sync_dir(&self, dir: &Path, reason: SyncReason) -> io::Result<()> {
        match &self.hook {
            None => sync_dir(dir),
            Some(hook) => hook.sync(Synced::Dir(dir.to_owned()), reason, &mut || sync_dir(dir)),
        }
    }
}

fn sync_dir(dir: &Path) -> io::Result<()> {
    std::fs::File::open(dir)?.sync_all()
}

/// An open file.
pub struct File {
    file: std::fs::File,
    hook: Option<(Arc<dyn Hook>, Handle)>,
}

impl File {
    /// Writes all of `bytes` at `offset`. After an error, any part of them may have been written.
    pub fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.write(bytes, offset, false)
    }

    /// Rewrites bytes that the file should already contain. This dirties the pages, so that the next sync writes them
    /// even if an earlier sync failed (H7).
    pub fn write_again_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.write(bytes, offset, true)
    }

    fn write(&self, bytes: &[u8], offset: u64, again: bool) -> io::Result<()> {
        let mut run = || self.file.write_all_at(bytes, offset);
        match &self.hook {
            None => run(),
            Some((hook, handle)) => hook.run(
                Op::Write { handle: *handle, at: offset, bytes: bytes.into(), again },
                &mut run,
            ),
        }
    }

    /// Calls `fdatasync`: bytes written and lengths set before this call are on disk when it returns. Must not be
    /// called again after an error.
    pub fn sync(&self, reason: SyncReason) -> io::Result<()> {
        match &self.hook {
            None => self.file.sync_data(),
            Some((hook, handle)) => {
                hook.sync(Synced::File(*handle), reason, &mut || self.file.sync_data())
            }
        }
    }

    /// Fills `bytes` from `offset`. Fails if the file is too short.
    pub fn read_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<()> {
        self.file.read_exact_at(bytes, offset)
    }

    /// Returns the length in bytes.
    pub fn len(&self) -> io::Result<u64> {
        Ok(self.file.metadata()?.len())
    }

    /// Returns the modification time in ms since 1970.
    pub fn modified_ms(&self) -> io::Result<u64> {
        let since_epoch = self.file.metadata()?.modified()?.duration_since(std::time::UNIX_EPOCH);
        Ok(since_epoch.map_or(0, |elapsed| u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX)))
    }

    /// Returns whether the file is empty.
    pub fn is_empty(&self) -> io::Result<bool> {
        Ok(self.len()? == 0)
    }

    /// Returns whether parts of the file have no blocks allocated yet.
    pub fn is_sparse(&self) -> io::Result<bool> {
        let metadata = self.file.metadata()?;
        // `stat` counts blocks of 512 bytes, whatever the block size of the file system is.
        Ok(metadata.blocks() * 512 < metadata.len())
    }

    /// Sets the length. A mapped file must not be shortened.
    pub fn set_len(&self, len: u64) -> io::Result<()> {
        let mut run = || self.file.set_len(len);
        match &self.hook {
            None => run(),
            Some((hook, handle)) => hook.run(Op::SetLen { handle: *handle, len }, &mut run),
        }
    }

    /// Returns the underlying file, for operations that [`Hook`]s need not see.
    pub(crate) fn inner(&self) -> &std::fs::File {
        &self.file
    }
}

impl std::fmt::Debug for File {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.file.fmt(f)
    }
}

impl std::fmt::Debug for Disk {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(if self.hook.is_some() { "Disk(hooked)" } else { "Disk(real)" })
    }
}
