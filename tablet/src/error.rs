//! The reasons why a tablet fails to start, stops, or loses its stream to the nameserver.

use std::io;
use std::path::PathBuf;

use stela_common::{fs, log};
use stela_types::level::Level;

/// Why a tablet does not start, or has to end: the cause and the remedy in one line.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The address is invalid, or not one of this machine.
    #[error(
        "cannot listen on {endpoint}: {source}; give --endpoint (or --listen) an address of this machine with a free port (ss -ltnp shows who has it)"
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
        /// The cause, and what to do.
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
    /// The nameservers refuse the tablet.
    #[error("{0}")]
    Outcast(#[from] Outcast),
    /// The server ended.
    #[error("the server at {endpoint} ended: {why}")]
    Serve {
        /// The address.
        endpoint: String,
        /// The cause.
        why: String,
    },
}

/// Why a tablet cannot be part of its cluster.
#[derive(Clone, Debug, thiserror::Error)]
pub enum Outcast {
    /// The nameservers belong to another cluster.
    #[error("{0}")]
    WrongCluster(String),
    /// The registration was refused permanently.
    #[error("the nameservers refuse this tablet: {0}")]
    Refused(String),
}

/// Why a stream has ended.
pub(crate) enum Ended {
    /// Try another nameserver, or the one that is named.
    Elsewhere(String),
    /// It does not know this run: register, with this nameserver if it leads.
    Unknown,
    Outcast(Outcast),
}

impl From<tonic::Status> for Ended {
    fn from(_: tonic::Status) -> Self {
        Self::Elsewhere(String::new())
    }
}
