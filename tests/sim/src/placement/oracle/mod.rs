//! Judges an execution by where replicas and leaders end up.
//!
//! The oracle reads the metadata and the true state of the simulated tablets. It never calls the planner or reads the
//! controller's observations, so a fault in either cannot hide itself. Where the policy has a threshold, the oracle
//! keeps a margin from it: it forbids only what is clearly harmful, and demands only what is clearly possible.

mod balance;
mod moves;
mod outcome;
mod survey;
mod tolerance;

pub use self::moves::MoveOracle;
pub use self::outcome::{check_drained, check_new_table, check_outcome};
