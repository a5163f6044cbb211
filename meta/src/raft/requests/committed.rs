//! The result of a proposal that the group has committed and applied.

use stela_meta_state::reply::Reply;

/// The result of one command, or of a batch if `R` is `Vec<Reply>`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Committed<R = Reply> {
    /// The state machine's reply.
    pub reply: R,
    /// The log index at which the proposal was applied. A retry may get a later index.
    pub index: u64,
}

impl Committed {
    /// A success without further data. `index` is 0 if the request wrote no command to the log.
    pub(crate) fn done(index: u64) -> Self {
        Self { reply: Reply::Done, index }
    }
}
