//! The rules that Stela adds to openraft's elections.
//!
//! * [`witnesses`]: which nameservers may be elected.
//! * [`transfer`]: transferring the leadership.
//! * [`stall`]: replacing a leader that cannot commit.

pub(super) mod stall;
mod transfer;
pub(super) mod witnesses;

#[cfg(test)]
mod timing;
