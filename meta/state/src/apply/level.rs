//! The format level in force.
//!
//! Invariants: it only grows; a command of a higher level changes nothing.

use stela_types::code::{Code, Refusal};
use stela_types::level::Level;

use super::{Outcome, Step};
use crate::command::Reply;

impl Step<'_> {
    /// Refuses a command that needs a level which is not in force yet.
    pub(super) fn in_force(&self, needed: Level) -> Result<(), Refusal> {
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

    /// The proposer has to make sure that every process knows the level.
    pub(super) fn set_level(&mut self, level: Level) -> Outcome {
        if level < self.state.level {
            let text = format!("level {} is in force, and is never lowered", self.state.level);
            return Err(Refusal::new(Code::InvalidParameter, text));
        }
        self.state.level = level;
        Ok(Reply::Done)
    }
}
