//! A simulation of replication between two or three clusters, which runs the decisions of [`stela_standby`].
//!
//! Clients write and retry on any cluster while an operator starts, aborts and forces changes of the primary. Messages
//! between clusters are delayed, reordered, duplicated, and lost in one-way cuts. Replication inside a cluster is
//! modeled by its guarantees (see [`partition`]), which [`crate::replication`] checks. In the end all faults stop,
//! and the clusters must converge. [`oracle`] lists the invariants.
//!
//! Users change tables, and clusters go backwards by unclean elections, rollbacks and recoveries of their metadata. The
//! metadata is the real state machine with its planner, and the controller around them is modeled.
//!
//! A seed fully determines an execution. `stela-tests standby-sim --seed N --trace` replays one.

mod cluster;
mod disasters;
mod mistake;
mod operator;
mod oracle;
mod partition;
mod report;
mod stream;
mod tables;
mod world;

pub use self::mistake::Mistake;
pub use self::report::{Report, run_batch};
pub use self::world::trace;
