//! File helpers for everything except the log: reading entire files, durably replacing small files, and managing
//! directories.

use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use super::{Disk, DiskSpace, SyncReason, hook};

/// Reads a whole file.
pub fn read(path: impl AsRef<Path>) -> io::Result<Vec<u8>> {
    std::fs::read(path)
}

/// Reads a whole file as text.
pub fn read_to_string(path: impl AsRef<Path>) -> io::Result<String> {
    std::fs::read_to_string(path)
}

/// Writes a file without syncing it, so it may be lost or incomplete after a crash. Use [`replace`] for a durable
/// write.
pub fn write(path: impl AsRef<Path>, bytes: impl AsRef<[u8]>) -> io::Result<()> {
    std::fs::write(path, bytes)
}

/// Replaces the file at `path` atomically: after a crash it has the old or the new content. The new content is on disk
/// when this returns. It is written to another file, synced and renamed; then the directory is synced.
pub fn replace(disk: &Disk, path: impl AsRef<Path>, bytes: impl AsRef<[u8]>) -> io::Result<()> {
    let path = path.as_ref();
    let bytes = bytes.as_ref();
    let dir = parent(path);
    let temp = temp_path(path)?;

    match disk.remove_file(&temp) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {} // removed a leftover from a crash, or there was none
    }

    let file = disk.create_new(&temp)?;
    let written = file
        .write_at(bytes, 0)
        .and_then(|()| file.sync(SyncReason::Replace))
        .and_then(|()| disk.rename(&temp, path))
        .and_then(|()| disk.sync_dir(&dir, SyncReason::Replace));
    if written.is_err() {
        // Best effort: the next replacement removes it too.
        let _ = disk.remove_file(&temp);
    }
    written
}

fn temp_path(path: &Path) -> io::Result<PathBuf> {
    let mut name = path
        .file_name()
        .ok_or_else(|| io::Error::new(io::ErrorKind::InvalidInput, "path without a name"))?
        .to_owned();
    name.push(".tmp");
    Ok(path.with_file_name(name))
}

fn parent(path: &Path) -> PathBuf {
    match path.parent() {
        Some(dir) if !dir.as_os_str().is_empty() => dir.to_owned(),
        _ => PathBuf::from("."),
    }
}

/// Appends `line` and a newline in one write, without a sync.
pub fn append_line(path: impl AsRef<Path>, line: &str) -> io::Result<()> {
    let mut text = String::with_capacity(line.len() + 1);
    text.push_str(line);
    text.push('\n');
    open_append(path)?.write_all(text.as_bytes())
}

/// Opens a file for appending and creates it if necessary. Intended for diagnostic logs.
pub fn open_append(path: impl AsRef<Path>) -> io::Result<std::fs::File> {
    std::fs::OpenOptions::new().create(true).append(true).open(path)
}

/// Creates a file, or truncates an existing one. Intended for user-facing output files.
pub fn create(path: impl AsRef<Path>) -> io::Result<std::fs::File> {
    std::fs::File::create(path)
}

/// Opens a file for sequential reading. Intended for user-supplied input, which may be a pipe.
pub fn open_read(path: impl AsRef<Path>) -> io::Result<std::fs::File> {
    std::fs::File::open(path)
}

/// Returns whether a file or directory exists at `path`.
pub fn exists(path: impl AsRef<Path>) -> bool {
    path.as_ref().exists()
}

/// Creates a directory and its parents. They are on disk when this returns.
///
/// Directories are not recorded: a crash test creates its own before it starts.
pub fn create_dir_all(disk: &Disk, path: impl AsRef<Path>) -> io::Result<()> {
    let path = path.as_ref();
    let mut missing_dirs = Vec::new();
    let mut ancestor = path;
    while !ancestor.as_os_str().is_empty() && !ancestor.exists() {
        missing_dirs.push(ancestor);
        match ancestor.parent() {
            Some(parent_dir) => ancestor = parent_dir,
            None => break,
        }
    }

    // A new directory is durable only once its parent is synced.
    std::fs::create_dir_all(path)?;
    for dir in missing_dirs.into_iter().rev() {
        disk.sync_dir(&parent(dir), SyncReason::Replace)?;
    }
    Ok(())
}

/// Sets the permissions of a file or directory. A failure, such as for a file of another user, is only logged.
pub fn set_mode(path: impl AsRef<Path>, mode: u32) {
    use std::os::unix::fs::PermissionsExt as _;
    if let Err(error) = std::fs::set_permissions(&path, std::fs::Permissions::from_mode(mode)) {
        tracing::debug!(path = %path.as_ref().display(), %error, "cannot change the file mode");
    }
}

/// Changes the group of `path` to that of `reference`, if the process's user belongs to that group. When run as root,
/// also changes the owner.
pub fn share_owner(path: impl AsRef<Path>, reference: impl AsRef<Path>) {
    use std::os::unix::fs::MetadataExt as _;

    let owners =
        |path: &Path| std::fs::metadata(path).map(|metadata| (metadata.uid(), metadata.gid()));
    let path = path.as_ref();
    let reference = reference.as_ref();

    let changed = match (owners(path), owners(reference)) {
        (Ok(current), Ok((uid, gid))) if current != (uid, gid) => {
            let owner = rustix::process::geteuid().is_root().then_some(uid);
            std::os::unix::fs::chown(path, owner, Some(gid))
        }
        _ => Ok(()),
    };
    if let Err(error) = changed {
        tracing::debug!(path = %path.display(), %error, "cannot change the file's group");
    }
}

/// Returns the mode of a file or directory, or `None` if it does not exist.
#[must_use]
pub fn mode(path: impl AsRef<Path>) -> Option<u32> {
    use std::os::unix::fs::PermissionsExt as _;
    std::fs::metadata(path).ok().map(|metadata| metadata.permissions().mode())
}

/// Removes all group and other permissions from a directory.
pub fn keep_private(dir: impl AsRef<Path>) {
    let dir = dir.as_ref();
    if let Some(mode) = mode(dir).filter(|mode| mode & 0o077 != 0) {
        set_mode(dir, mode & !0o077);
    }
}

/// Removes a file. Durable when this returns.
pub fn remove(disk: &Disk, path: impl AsRef<Path>) -> io::Result<()> {
    disk.remove_file(path.as_ref())?;
    disk.sync_dir(&parent(path.as_ref()), SyncReason::Replace)
}

/// Renames a file and replaces the one at `to`. Durable after [`sync_dir`].
pub fn rename(from: impl AsRef<Path>, to: impl AsRef<Path>) -> io::Result<()> {
    std::fs::rename(from, to)
}

/// Removes a file. Durable after [`sync_dir`]; see [`remove`].
pub fn remove_file(path: impl AsRef<Path>) -> io::Result<()> {
    std::fs::remove_file(path)
}

/// Removes a directory with its content. Durable after [`sync_dir`] of its parent.
pub fn remove_dir_all(path: impl AsRef<Path>) -> io::Result<()> {
    std::fs::remove_dir_all(path)
}

/// Syncs a directory: names created, renamed or removed in `dir` before this call are on disk when it returns.
pub fn sync_dir(dir: impl AsRef<Path>) -> io::Result<()> {
    Disk::real().sync_dir(dir.as_ref(), SyncReason::Replace)
}

/// A directory that some file systems create at their root. It does not count as data.
pub const LOST_AND_FOUND: &str = "lost+found";

/// Returns the absolute form of an existing path, with symbolic links and `..` resolved.
pub fn canonicalize(path: impl AsRef<Path>) -> io::Result<PathBuf> {
    std::fs::canonicalize(path)
}

/// Returns the paths in a directory, sorted.
pub fn read_dir(dir: impl AsRef<Path>) -> io::Result<Vec<PathBuf>> {
    let mut paths = std::fs::read_dir(dir)?
        .map(|entry| entry.map(|entry| entry.path()))
        .collect::<io::Result<Vec<_>>>()?;
    paths.sort();
    Ok(paths)
}

/// Returns the available and the total space of the file system that contains `path`.
pub fn free_bytes(path: impl AsRef<Path>) -> io::Result<DiskSpace> {
    let stat = rustix::fs::statvfs(path.as_ref())?;
    let real = DiskSpace {
        available: stat.f_bavail * stat.f_frsize,
        total: stat.f_blocks * stat.f_frsize,
    };
    Ok(hook::process_hook().map_or(real, |hook| hook.free_bytes(real)))
}
