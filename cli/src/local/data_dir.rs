//! The data directory of a local cluster, either temporary or given by the user. It must be empty at the start, and is
//! removed or emptied at the end.

use std::io;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use rustix::fs::{Mode, chmod};
use stela_common::fs::{self, Disk};

/// The directory, and whether this process created it.
#[derive(Debug)]
pub(crate) struct ClusterDir {
    path: PathBuf,
    created: bool,
}

impl ClusterDir {
    /// Creates a directory for a command, or uses the given one if it is empty.
    pub(crate) fn prepare(command: &str, requested_path: Option<&Path>) -> Result<Self> {
        let name = || format!("stela-{command}-{:08x}", rand::random::<u32>());
        let temporary = || std::env::temp_dir().join(name());
        let path = requested_path.map_or_else(temporary, Path::to_owned);
        let path = std::path::absolute(&path)?;

        let remedy = "give another one with --dir";
        let created = !fs::exists(&path);
        if created {
            fs::create_dir_all(&Disk::real(), &path).with_context(|| {
                format!("directory {} cannot be created; {remedy}", path.display())
            })?;
            chmod(&path, Mode::RWXU).with_context(|| format!("directory {}", path.display()))?;
        } else {
            let entries = fs::read_dir(&path).with_context(|| {
                format!("directory {} cannot be read; {remedy}", path.display())
            })?;
            ensure!(entries.is_empty(), "directory {} is not empty; {remedy}", path.display());
        }

        Ok(Self { path, created })
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the shell command that removes the files.
    pub(crate) fn removal_command(&self) -> String {
        let path = quoted(&self.path.to_string_lossy());
        if self.created { format!("rm -r {path}") } else { format!("rm -r {path}/*") }
    }

    /// Removes the files, and the directory if this process created it.
    pub(crate) fn remove(&self) -> Result<()> {
        let remove = || -> io::Result<()> {
            if self.created {
                return fs::remove_dir_all(&self.path);
            }
            for path in fs::read_dir(&self.path)? {
                if path.is_dir() { fs::remove_dir_all(&path)? } else { fs::remove_file(&path)? }
            }
            Ok(())
        };

        remove().with_context(|| {
            format!("directory {} cannot be removed: remove it by hand", self.path.display())
        })
    }
}

/// Quotes the text as one word of a shell command.
pub(crate) fn quoted(text: &str) -> String {
    let plain = |c: char| c.is_ascii_alphanumeric() || "/._-+,:=@%".contains(c);
    if !text.is_empty() && text.chars().all(plain) {
        return text.to_owned();
    }
    format!("'{}'", text.replace('\'', r"'\''"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn removes_only_what_it_created() {
        let root = tempfile::tempdir().unwrap();
        let new = root.path().join("a/b");
        let old = root.path().join("old");
        let home = ClusterDir::prepare("demo", Some(&new)).unwrap();
        fs::write(new.join("x.log"), b"x").unwrap();
        home.remove().unwrap();
        assert!(!fs::exists(&new));

        fs::create_dir_all(&Disk::real(), &old).unwrap();
        let home = ClusterDir::prepare("demo", Some(&old)).unwrap();
        fs::write(old.join("x.log"), b"x").unwrap();
        fs::create_dir_all(&Disk::real(), old.join("tablet1/log")).unwrap();
        let refused = ClusterDir::prepare("demo", Some(&old)).unwrap_err().to_string();
        assert!(refused.contains("is not empty") && refused.contains("--dir"), "{refused}");
        home.remove().unwrap();
        assert!(fs::read_dir(&old).unwrap().is_empty());
    }

    #[test]
    fn error_names_the_unusable_directory() {
        let root = tempfile::tempdir().unwrap();
        let file = root.path().join("file");
        fs::write(&file, b"x").unwrap();
        for path in [file.join("x"), file.clone()] {
            let refused = ClusterDir::prepare("demo", Some(&path)).unwrap_err().to_string();
            assert!(refused.contains("file") && refused.contains("--dir"), "{refused}");
        }
    }

    #[test]
    fn paths_with_spaces_and_quotes_are_shell_quoted() {
        assert_eq!(quoted("/tmp/stela-demo-1"), "/tmp/stela-demo-1");
        assert_eq!(quoted("/tmp/my dir"), "'/tmp/my dir'");
        assert_eq!(quoted("it's"), r"'it'\''s'");
    }
}
