//! The tablet's side of its conversation with the nameserver leader.

mod applier;
pub mod assignments;
pub(crate) mod decisions;
pub mod directives;
pub mod drops;
pub mod error;
pub mod heartbeat;
pub(crate) mod leaderless;
pub(crate) mod pacing;
pub(crate) mod proposals;
pub(crate) mod removal;
pub mod report;

pub(crate) use self::applier::Applier;
