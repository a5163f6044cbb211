//! Locks a data directory for one process.

use std::io::{self, Read as _, Seek as _, Write as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use rustix::fs::{Access, AtFlags, CWD, FlockOperation, accessat};
use rustix::io::Errno;

/// An exclusive lock on a directory, held until it is dropped. The kernel releases it when the process exits or
/// crashes.
#[derive(Debug)]
pub struct DirLock {
    _file: std::fs::File,
    dir: PathBuf,
}

impl DirLock {
    /// Returns the locked directory.
    #[must_use]
    pub fn dir(&self) -> &Path {
        &self.dir
    }
}

/// The reason a directory could not be locked.
#[derive(Debug, thiserror::Error)]
pub enum LockError {
    /// The directory cannot be created or written.
    #[error("data directory {} is not writable: {source}; check its owner and that the disk is mounted", dir.display())]
    Unwritable {
        /// The directory.
        dir: PathBuf,
        /// The error of the operating system.
        source: io::Error,
    },
    /// Another process holds the lock.
    #[error("data directory {} is locked by {}; stop that process, or give this one another directory", dir.display(), holder(*pid))]
    Held {
        /// The directory.
        dir: PathBuf,
        /// The id of the process that holds the lock, if it is recorded.
        pid: Option<u32>,
    },
}

fn holder(pid: Option<u32>) -> String {
    pid.map_or_else(|| "another process".to_owned(), |pid| format!("process {pid}"))
}

/// Checks that this process may list `dir` and open its entries, if it exists. Without this check, a directory of
/// another user would look empty.
pub fn check_accessible(dir: &Path) -> Result<(), LockError> {
    let is_denied = |path: &Path| {
        accessat(CWD, path, Access::READ_OK | Access::EXEC_OK, AtFlags::EACCESS)
            == Err(Errno::ACCESS)
    };
    if !is_denied(dir) {
        return Ok(());
    }

    // The permission that is missing may be that of a parent directory.
    let nearest_visible =
        dir.ancestors().find_map(|path| Some((path.display(), path.metadata().ok()?.uid())));
    let (path, owner) = nearest_visible.unwrap_or((dir.display(), 0));
    let user = rustix::process::geteuid().as_raw();
    let text = if owner == user {
        format!("permission denied: run chmod u+rwx {path}")
    } else {
        format!(
            "permission denied: {path} belongs to user {owner} and this process runs as user {user}, so run it as user {owner} or chown -R the data directory to user {user}"
        )
    };

    let source = io::Error::new(io::ErrorKind::PermissionDenied, text);
    Err(LockError::Unwritable { dir: dir.to_owned(), source })
}

/// Checks that [`lock_dir`] will be able to create `dir` and write to it. Leaves nothing behind.
pub fn check_writable(dir: &Path) -> Result<(), LockError> {
    let unwritable = |source| LockError::Unwritable { dir: dir.to_owned(), source };
    let missing_dirs: Vec<&Path> =
        dir.ancestors().take_while(|path| !path.as_os_str().is_empty() && !path.exists()).collect();

    let probe = dir.join(format!(".probe-{}", std::process::id()));
    let result = std::fs::create_dir_all(dir)
        .and_then(|()| std::fs::write(&probe, []))
        .and_then(|()| std::fs::remove_file(&probe));

    for created_dir in missing_dirs {
        // Remove only directories that were created here. Any that have since come into use are not empty and stay.
        let _ = std::fs::remove_dir(created_dir);
    }
    result.map_err(unwritable)
}

/// Creates `dir` if necessary and locks it. Writes the process id to the file `LOCK`.
pub fn lock_dir(dir: &Path) -> Result<DirLock, LockError> {
    let unwritable = |source| LockError::Unwritable { dir: dir.to_owned(), source };
    super::create_dir_all(&super::Disk::real(), dir).map_err(unwritable)?;

    let path = dir.join("LOCK");
    let mut file = std::fs::OpenOptions::new()
        .read(true)
        .write(true)
        .create(true)
        .truncate(false)
        .open(path)
        .map_err(unwritable)?;

    if let Err(error) = rustix::fs::flock(&file, FlockOperation::NonBlockingLockExclusive) {
        let error = io::Error::from(error);
        if error.kind() != io::ErrorKind::WouldBlock {
            return Err(unwritable(error));
        }

        let mut text = String::new();
        let pid = file.read_to_string(&mut text).ok().and_then(|_| text.trim().parse().ok());
        return Err(LockError::Held { dir: dir.to_owned(), pid });
    }

    // The process id lets a second process name the holder in its error.
    let pid_written = file
        .set_len(0)
        .and_then(|()| file.rewind())
        .and_then(|()| file.write_all(format!("{}\n", std::process::id()).as_bytes()));
    pid_written.map_err(unwritable)?;
    Ok(DirLock { _file: file, dir: dir.to_owned() })
}
