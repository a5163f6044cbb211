//! Decides whether, when and where a request to a tablet is sent again.
//!
//! [`attempts`] tracks one request until its deadline, [`follower_reads`] chooses among replicas, and [`rate_limit`]
//! waits for write quotas.

pub(crate) mod attempts;
pub(crate) mod follower_reads;
pub(crate) mod rate_limit;
