//! The errors of proposals, confirmed reads and snapshot files. A failed proposal states whether it may still take effect.

use std::path::PathBuf;
use std::time::Duration;

use stela_types::code::{Code, Refusal};

/// After this time the outcome of a command is unknown, and a read fails.
pub const DEADLINE: Duration = Duration::from_secs(5);
/// The longest command, encoded (O19).
pub const COMMAND: usize = 1 << 20;

/// The reason why a command has no reply.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum ProposeError {
    /// It was not proposed: this nameserver does not lead.
    #[error("nameserver is not leader")]
    NotLeading {
        /// The endpoint of the leader, if known.
        hint: Option<String>,
    },
    /// It was not proposed: there was no leader to propose it to, or no room, until its deadline.
    #[error("not proposed: {0}")]
    Unsent(String),
    /// It was not proposed: it is too long.
    #[error("a command of {bytes} bytes is too large, the limit is {COMMAND}")]
    TooLarge {
        /// Its length, encoded.
        bytes: usize,
    },
    /// It was not proposed: it needs a format level that is not in force yet. The text names the processes that prevent
    /// it.
    #[error("{0}")]
    Level(String),
    /// It may or may not take effect, now or later.
    #[error("no quorum of nameservers within the deadline; the outcome is unknown")]
    Unknown,
}

impl From<ProposeError> for Refusal {
    fn from(e: ProposeError) -> Self {
        match &e {
            ProposeError::NotLeading { .. } => Code::NotLeader.into(),
            ProposeError::Unsent(_) => {
                Self::new(Code::NotLeader, format!("{}: {e}", Code::NotLeader.text()))
            }
            ProposeError::TooLarge { .. } => Self::new(Code::TooLarge, e.to_string()),
            ProposeError::Level(_) => Self::new(Code::LevelTooLow, e.to_string()),
            ProposeError::Unknown => Code::SetFailed.into(),
        }
    }
}

/// This nameserver does not lead, or no quorum confirms that it does.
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
    /// The file is damaged.
    #[error("snapshot {} is damaged: {what}", path.display())]
    Damaged {
        /// The file.
        path: PathBuf,
        /// What is wrong.
        what: &'static str,
    },
    /// It was written by a newer version.
    #[error("snapshot {} has format {found}", path.display())]
    Newer {
        /// The file.
        path: PathBuf,
        /// Its format.
        found: u32,
    },
    /// A newer snapshot has replaced it.
    #[error("snapshot {} was replaced by a newer one", path.display())]
    Replaced {
        /// The file.
        path: PathBuf,
    },
}
