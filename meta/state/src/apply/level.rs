//! The active format level.
//!
//! Invariants: the level never decreases, and a command that needs a higher level changes nothing.

use stela_types::code::{Code, Refusal};
use stela_types::level::Level;

use super::{Outcome, Step};
use crate::reply::Reply;

impl Step<'_> {
    /// Rejects a command that needs a level which is not active yet.
    pub(super) fn require_level(&self, needed: Level) -> Result<(), Refusal> {
        if needed <= self.state.level {
            return Ok(());
        }
        let text = format!(
            "{}: {needed} is needed, {} is in force",
            Code::LevelTooLow.text(),
            self.state.level
        );
        Err(Refusal::new(Code::LevelTooLow, text))
    }

    /// Activates a level. The proposer must ensure that every process supports it.
    pub(super) fn set_level(&mut self, level: Level) -> Outcome {
        if level < self.state.level {
            let text = format!("level {} is in force, and is never lowered", self.state.level);
            return Err(Refusal::new(Code::InvalidParameter, text));
        }
        self.state.level = level;
        Ok(Reply::Done)
    }
}
