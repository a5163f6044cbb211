//! Commands and linearizable reads.
//!
//! * [`forward`]: the entry points on any nameserver. [`coalesce`]: sharing a follower's request for a read index.
//! * [`propose`], [`retries`], [`committed`]: proposals at the leader, and their outcome.
//! * [`confirm`]: confirming the leadership.

pub mod coalesce;
pub mod committed;
mod confirm;
pub mod forward;
pub mod propose;
mod retries;
