//! The tablet's side of its protocol with the nameserver leader.
//!
//! * **Connection**: [`heartbeat`] registers the tablet and keeps a stream open, and [`error`] lists why that can fail.
//!   [`leaderless`] extends the lease while the nameservers have no quorum.
//! * **To the nameserver**: [`report`] describes the replicas, and [`proposals`] requests changes of in-sync sets.
//! * **From the nameserver**: [`directives`] validates each message, and [`decisions`] applies them in order.
//!   [`assignments`] creates, updates and drops replicas, at the rate that [`pacing`] sets. They share an [`Applier`].
//! * **Deletion**: [`removal`] deletes single replicas once their entries are safe, and [`drops`] confirms deletions
//!   once they are durable.

mod applier;
pub(crate) mod assignments;
pub(crate) mod decisions;
pub mod directives;
pub(crate) mod drops;
pub(crate) mod error;
pub(crate) mod heartbeat;
pub(crate) mod leaderless;
pub(crate) mod pacing;
mod proposals;
pub(crate) mod removal;
pub(crate) mod report;

pub(crate) use self::applier::Applier;
