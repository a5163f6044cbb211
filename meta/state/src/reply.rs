//! The replies to commands. The state retains the last reply of each client session, to answer a retry.

use serde::{Deserialize, Serialize};
use stela_types::code::{Code, Refusal};
use stela_types::ids::{JobId, TableId, TabletId, Version};

/// The reply to a command.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Reply {
    /// The command was applied.
    Done,
    /// The id of the table that was created, adopted or undropped.
    Created(TableId),
    /// The id of the tablet that registered.
    Registered(TabletId),
    /// The new controller epoch after `TakeOver`.
    Controller(u64),
    /// The id of the job that was started.
    Job(JobId),
    /// The new version of the partition after `ChangeInSync` or `Elect`.
    Version(Version),
    /// The command was rejected and changed nothing.
    Refused {
        /// The number of a [`stela_types::code::Code`].
        code: i32,
        /// The error message.
        text: String,
    },
}

/// What the proposer of a `ChangeInSync` may conclude from the reply (R7).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Verdict {
    /// The proposal took effect, and the partition has this version.
    Applied(Version),
    /// The proposal did not take effect and never will, nor will any retry that is still in flight.
    Rejected,
    /// The partition has changed, possibly through this very proposal. The proposer learns the outcome from a view with
    /// a higher version.
    Unknown,
}

impl Reply {
    /// Returns what this reply means for the proposer of a `ChangeInSync`. A stale version or epoch is not a
    /// rejection: if a proposal was sent twice, the first attempt makes the second one stale.
    #[must_use]
    pub fn verdict(&self) -> Verdict {
        match self {
            Self::Version(version) => Verdict::Applied(*version),
            Self::Refused { code, .. }
                if *code != Code::StaleEpoch as i32 && *code != Code::UnknownOutcome as i32 =>
            {
                Verdict::Rejected
            }
            _ => Verdict::Unknown,
        }
    }

    /// Returns the error if the command was rejected.
    #[must_use]
    pub fn refusal(&self) -> Option<Refusal> {
        match self {
            Self::Refused { code, text } => Some(Refusal::new(
                Code::from_number(*code).unwrap_or(Code::Malformed),
                text.clone(),
            )),
            _ => None,
        }
    }
}

impl From<Refusal> for Reply {
    fn from(refusal: Refusal) -> Self {
        Self::Refused { code: refusal.code as i32, text: refusal.text }
    }
}
