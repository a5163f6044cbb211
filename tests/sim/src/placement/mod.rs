//! A deterministic simulation of replica and leader placement.
//!
//! The production code under test is the controller's [`VolatileState`] with its planner, and the metadata state
//! machine. The simulation drives them as a nameserver does: it delivers heartbeats, runs planning passes and applies
//! their commands. The tablets are models that copy replicas, hand over leadership and report their resources. They
//! store no rows, because the replication protocol is the subject of the other simulation in this crate.
//!
//! The oracle judges an execution only by where replicas and leaders end up, and shares no code with the planner.
//! [`Invariant`] lists what it demands.
//!
//! A seed fully determines an execution. `stela-tests placement --seed N --trace` replays an execution and prints each
//! step.
//!
//! [`VolatileState`]: stela_meta::control::volatile_state::VolatileState

pub mod benchmark;
mod cluster;
mod controller;
mod coverage;
mod dump;
mod events;
mod heartbeat;
mod machine;
mod operator;
mod oracle;
mod replication;
mod report;
mod run;
mod split;
mod tablet;
#[cfg(test)]
mod tests;
mod topology;
mod violation;
mod workload;

pub use self::report::{Report, run_batch};
pub use self::run::{SeedResult, run};
pub use self::violation::{Invariant, Violation};
