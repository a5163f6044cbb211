//! The tablet's format level: the highest level that it knows to be active in the cluster.
//!
//! **Invariants**
//! * The directory is marked with a level before any data of that level is written, so an older version rejects the
//!   directory instead of misreading it.
//! * The tablet learns the level from the leading nameserver, or from a tablet that has learned it before. It adopts
//!   the level before it handles anything else in that message.

use std::io;
use std::sync::atomic::{AtomicU32, Ordering};

use stela_types::level::Level;

use super::files::Files;

/// The reason why a format level could not be adopted.
#[derive(Debug, thiserror::Error)]
pub enum RaiseError {
    /// This version does not know the level.
    #[error(
        "format level {0} is active in the cluster, and this version knows up to {known}: start a newer version of this tablet; its directory stays as it is",
        known = Level::KNOWN
    )]
    Unknown(Level),
    /// The directory could not be marked.
    #[error("the directory cannot be marked with format level {level}: {source}")]
    Disk {
        /// The level.
        level: Level,
        /// The underlying I/O error.
        source: io::Error,
    },
}

/// The format level with which the directory is marked.
#[derive(Debug)]
pub struct DirectoryLevel(AtomicU32);

impl DirectoryLevel {
    /// Reads the level from the directory.
    ///
    /// # Errors
    /// Fails if the identity file cannot be read.
    pub fn from_files(files: &Files) -> io::Result<Self> {
        let format = files.identity()?.map_or(Level::FIRST.0, |identity| identity.format);
        Ok(Self(AtomicU32::new(format)))
    }

    /// The level.
    #[must_use]
    pub fn level(&self) -> Level {
        Level(self.0.load(Ordering::Acquire))
    }

    /// Marks the directory with the cluster's active level, if that is higher than the current one.
    ///
    /// # Errors
    /// Fails if this version does not know the level, or on an I/O error.
    pub fn raise(&self, files: &Files, level: Level) -> Result<(), RaiseError> {
        if level <= self.level() {
            return Ok(());
        }
        if level > Level::KNOWN {
            return Err(RaiseError::Unknown(level));
        }

        files.raise(level).map_err(|source| RaiseError::Disk { level, source })?;
        self.0.fetch_max(level.0, Ordering::AcqRel);
        tracing::info!(%level, "the format level is raised");
        Ok(())
    }
}
