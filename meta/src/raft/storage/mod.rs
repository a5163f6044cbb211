//! The storage of a member: its log, its state machine and its snapshots.
//!
//! * [`log`], [`machine`], [`snapshot`]: what openraft stores. [`stored`]: opening them after a restart.
//! * [`applied`]: the copy of the state in sled. [`digest`]: the checksum of the state.
//! * [`retain`]: bounding the size of the log.

pub mod applied;
pub mod digest;
pub mod log;
pub mod machine;
pub mod retain;
pub mod snapshot;
pub mod stored;

#[cfg(test)]
pub(super) mod tests;
