//! The rules that Stela adds to openraft's elections.
//!
//! * [`witnesses`]: which nameservers may be elected.
//! * [`transfer`]: transferring the leadership.
//! * [`stall`]: replacing a leader that cannot commit.
//! * [`last_sync`]: elections with slow disks.

pub(super) mod last_sync;
pub(super) mod stall;
mod transfer;
pub(super) mod witnesses;

#[cfg(test)]
mod timing;
