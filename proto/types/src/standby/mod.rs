//! The part of replication between clusters that clients need too, to find the primary.
//!
//! `docs/internals/cluster-replication.md` states the rules, which the code cites as X1 to X17.
//!
//! * [`generation`] orders the periods in which a cluster is the primary.
//! * [`role`] is the part of a cluster's metadata that switchovers and failovers change.
//! * [`wire`] converts both to and from messages.

pub mod generation;
pub mod read_only;
pub mod role;
pub mod wire;

/// The number of unclean elections that one failover between clusters counts as.
pub const UNCLEANS_PER_FAILOVER: u64 = 1 << 40;
