//! The errors of proposals, confirmed reads and snapshot files. A failed proposal states whether it may still take
//! effect.

use std::path::PathBuf;
use std::time::Duration;

use stela_types::code::{Code, Refusal};

/// The timeout of proposals and linearizable reads. When it expires, the outcome of a command is unknown and a read
/// fails.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// The maximum encoded size of a command.
pub const MAX_COMMAND_BYTES: usize = 1 << 20;

/// The reason why a proposal failed.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum ProposeError {
    /// The command was not proposed, because this nameserver is not the leader.
    #[error("nameserver is not leader")]
    NotLeading {
        /// The endpoint of the leader, if known.
        hint: Option<String>,
    },
    /// The command was not proposed before its deadline, because there was no leader or the queue was full.
    #[error("not proposed: {0}")]
    Unsent(String),
    /// The command was not proposed, because it is too large.
    #[error("a command of {bytes} bytes is too large, the limit is {MAX_COMMAND_BYTES}")]
    TooLarge {
        /// The encoded size of the command.
        bytes: usize,
    },
    /// The command was not proposed, because it needs a format level that is not active yet. The text names the
    /// blocking processes.
    #[error("{0}")]
    Level(String),
    /// The command may have taken effect, or may still take effect later.
    #[error("no quorum of nameservers within the deadline; the outcome is unknown")]
    Unknown,
}

impl From<ProposeError> for Refusal {
    fn from(error: ProposeError) -> Self {
        match &error {
            ProposeError::NotLeading { .. } => Code::NotLeader.into(),
            ProposeError::Unsent(_) => {
                Self::new(Code::NotLeader, format!("{}: {error}", Code::NotLeader.text()))
            }
            ProposeError::TooLarge { .. } => Self::new(Code::TooLarge, error.to_string()),
            ProposeError::Level(_) => Self::new(Code::LevelTooLow, error.to_string()),
            ProposeError::Unknown => Code::SetFailed.into(),
        }
    }
}

/// This nameserver is not the leader, or no quorum confirmed its leadership.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("nameserver is not leader, or has no quorum")]
pub struct NotLeading {
    /// The endpoint of the leader, if another one is known.
    pub hint: Option<String>,
}

impl From<NotLeading> for Refusal {
    fn from(_: NotLeading) -> Self {
        Code::NotLeader.into()
    }
}

/// The reason why a snapshot could not be read.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    /// An I/O error.
    #[error("snapshot {}: {source}", path.display())]
    Io {
        /// The file.
        path: PathBuf,
        /// The error of the operating system.
        source: std::io::Error,
    },
    /// The file is corrupt.
    #[error("snapshot {} is corrupt: {what}", path.display())]
    Corrupt {
        /// The file.
        path: PathBuf,
        /// The check that failed.
        what: &'static str,
    },
    /// The file was written by a newer version.
    #[error("snapshot {} has format {found}", path.display())]
    Newer {
        /// The file.
        path: PathBuf,
        /// The format version of the file.
        found: u32,
    },
    /// The requested snapshot has been replaced by a newer one.
    #[error("snapshot {} was replaced by a newer one", path.display())]
    Replaced {
        /// The file.
        path: PathBuf,
    },
}
