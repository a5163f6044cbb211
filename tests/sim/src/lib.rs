//! Deterministic simulations, which run the servers' production decision logic under injected faults.
//!
//! * [`replication`] checks replication and failover within a cluster.
//! * [`placement`] checks where the controller puts replicas and leaders.
//! * [`standby`] checks replication between clusters.
//!
//! The simulations share only the seeded random number generator. Reordering its draws changes what every seed does.

pub mod placement;
pub mod random;
pub mod replication;
pub mod standby;

pub use self::replication::{mistake, profile, report, run};
