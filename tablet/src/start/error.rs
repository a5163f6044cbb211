//! The reasons why a tablet fails to start, or exits with an error.

use std::io;
use std::path::PathBuf;

use stela_common::{fs, log};
use stela_types::level::Level;

use crate::config::Config;
use crate::nameserver::error::JoinError;

/// An error that prevents a tablet from starting or forces it to exit. Each message gives the cause and the remedy in
/// one line.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The address is invalid, or not one of this machine.
    #[error(
        "cannot listen on {endpoint}: {source}; {}",
        stela_common::listen::remedy(
            source,
            "give --endpoint (or --listen) an address of this machine with a free port (ss -ltnp shows who has it)"
        )
    )]
    Listen {
        /// The address.
        endpoint: String,
        /// The cause.
        source: io::Error,
    },
    /// The directory cannot be used.
    #[error("cannot use directory {}: {why}", dir.display())]
    Directory {
        /// The directory.
        dir: PathBuf,
        /// The cause and the remedy.
        why: String,
    },
    /// The directory cannot be written, or another process uses it.
    #[error(transparent)]
    Lock(#[from] fs::LockError),
    /// The directory belongs to another cluster or tablet.
    #[error(
        "directory {} belongs to tablet {endpoint} of cluster {cluster}; start it with that endpoint and cluster, or give another --db_root_path",
        dir.display()
    )]
    Foreign {
        /// The directory.
        dir: PathBuf,
        /// The tablet that it belongs to.
        endpoint: String,
        /// The cluster that it belongs to.
        cluster: String,
    },
    /// The directory was written by a newer version.
    #[error("directory {} has format {found}, newer than {}: start it with the version that wrote it", dir.display(), Level::KNOWN)]
    Newer {
        /// The directory.
        dir: PathBuf,
        /// Its format.
        found: u32,
    },
    /// The log cannot be opened.
    #[error("{0}")]
    Log(#[from] log::OpenError),
    /// The nameservers rejected the tablet.
    #[error("{0}")]
    Outcast(#[from] JoinError),
    /// The gRPC server exited.
    #[error("the server at {endpoint} ended: {why}")]
    Serve {
        /// The address.
        endpoint: String,
        /// The cause.
        why: String,
    },
}

impl StartError {
    /// Creates the error for a data directory that cannot be used.
    pub(super) fn directory(config: &Config, reason: impl std::fmt::Display) -> Self {
        Self::Directory { dir: config.dir.clone(), why: reason.to_string() }
    }
}
