//! The destination of a server's log: standard error, or a file that is reopened after rotation.

use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Instant;

use parking_lot::Mutex;
use stela_common::fs;

use super::log_dedup::LogDeduplicator;

/// The destination of the log. Clones share it.
///
/// Write errors are ignored, because a server must survive a full disk and the loss of the terminal or logger that it
/// was started with. The logging library would report a write error on standard error, which can panic.
#[derive(Clone)]
pub(super) struct LogOutput(Arc<Inner>);

struct Inner {
    /// The log file, or `None` for standard error.
    path: Option<PathBuf>,
    file: Mutex<Option<OpenLogFile>>,
    repeats: Mutex<LogDeduplicator>,
    rotation: Rotation,
}

/// The log rotation settings.
#[derive(Clone, Copy, Default)]
pub(super) struct Rotation {
    /// The file size at which the log is rotated. 0 disables rotation.
    pub(super) bytes: u64,
    /// The number of rotated files to keep.
    pub(super) files: u64,
}

struct OpenLogFile {
    file: File,
    bytes: u64,
}

/// Opens or creates a log file. A new file gets `mode`, so that it keeps the permissions of its predecessor.
fn open(path: &Path, mode: Option<u32>) -> io::Result<OpenLogFile> {
    let is_new = !fs::exists(path);
    let file = fs::open_append(path)?;
    if is_new && let Some(mode) = mode {
        fs::set_mode(path, mode);
    }
    let bytes = file.metadata()?.len();
    Ok(OpenLogFile { file, bytes })
}

fn mode(file: &File) -> Option<u32> {
    file.metadata().ok().map(|metadata| metadata.permissions().mode())
}

/// Returns the path of a rotated file. `log.1` is the newest.
fn rotated_path(path: &Path, number: u64) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(format!(".{number}"));
    name.into()
}

impl Rotation {
    /// Rotates the file if it has reached the size limit. If that fails, logging continues in the old file.
    fn rotate(self, path: &Path, opened: &mut OpenLogFile) {
        if self.bytes == 0 || opened.bytes < self.bytes {
            return;
        }

        // The oldest file moves first, so that each rename frees the name for the next one.
        for number in (1..self.files).rev().filter(|n| fs::exists(rotated_path(path, *n))) {
            // A file that cannot be renamed is overwritten.
            let _ = fs::rename(rotated_path(path, number), rotated_path(path, number + 1));
        }

        let moved = fs::rename(path, rotated_path(path, 1));
        match moved.and_then(|()| open(path, mode(&opened.file))) {
            Ok(new) => *opened = new,
            // Retry after another `self.bytes` bytes.
            Err(_) => opened.bytes = 0,
        }
    }
}

impl LogOutput {
    /// Opens the file. Without a path the log goes to standard error.
    pub(super) fn open(path: Option<PathBuf>, rotation: Rotation) -> io::Result<Self> {
        let file = Mutex::new(path.as_deref().map(|path| open(path, None)).transpose()?);
        Ok(Self(Arc::new(Inner { path, file, repeats: Mutex::default(), rotation })))
    }

    pub(super) fn is_file(&self) -> bool {
        self.0.path.is_some()
    }

    /// Reopens the file by name. If that fails, logging continues in the file that is already open.
    pub(super) fn reopen(&self) {
        let Some(path) = &self.0.path else { return };
        let previous_mode = self.0.file.lock().as_ref().and_then(|opened| mode(&opened.file));

        match open(path, previous_mode) {
            Ok(file) => {
                *self.0.file.lock() = Some(file);
                tracing::info!(path = %path.display(), "the log continues in a new file");
            }
            Err(error) => {
                tracing::warn!(path = %path.display(), %error, "cannot reopen the log file")
            }
        }
    }
}

impl Write for LogOutput {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        // The tracing subscriber writes one line per call.
        let lines = match std::str::from_utf8(bytes) {
            Ok(line) => self.0.repeats.lock().filter_line(line, Instant::now()).into_bytes(),
            Err(_) => bytes.to_vec(),
        };

        let mut file = self.0.file.lock();
        let _ = match (&mut *file, &self.0.path) {
            (Some(opened), Some(path)) => {
                self.0.rotation.rotate(path, opened);
                opened.bytes += lines.len() as u64;
                opened.file.write_all(&lines)
            }
            _ => io::stderr().write_all(&lines),
        };
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reopen_switches_to_a_new_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("log");
        let old = dir.path().join("log.1");
        let mut output = LogOutput::open(Some(path.clone()), Rotation::default()).unwrap();
        output.write_all(b"one\n").unwrap();

        fs::rename(&path, &old).unwrap();
        output.write_all(b"two\n").unwrap();
        output.reopen();
        output.write_all(b"three\n").unwrap();
        assert_eq!(fs::read_to_string(&old).unwrap(), "one\ntwo\n");
        assert_eq!(fs::read_to_string(&path).unwrap(), "three\n");

        assert!(LogOutput::open(Some(dir.path().join("no/such")), Rotation::default()).is_err());
    }

    #[test]
    fn rotation_keeps_only_the_newest_files() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("log");
        let rotation = Rotation { bytes: 8, files: 2 };
        let mut output = LogOutput::open(Some(path.clone()), rotation).unwrap();
        for line in ["1 first\n", "1 second\n", "1 third\n", "1 fourth\n"] {
            output.write_all(line.as_bytes()).unwrap();
        }
        let read = |name: &str| fs::read_to_string(dir.path().join(name));
        assert_eq!(read("log").unwrap(), "1 fourth\n");
        assert_eq!(read("log.1").unwrap(), "1 third\n");
        assert_eq!(read("log.2").unwrap(), "1 second\n");
        assert!(read("log.3").is_err());
    }
}
