//! The rules that Stela adds to openraft's elections.
//!
//! * [`witnesses`]: which nameservers may be elected.
//! * [`transfer`]: transferring the leadership.
//! * [`stall`]: replacing a leader whose entries do not commit.

pub(super) mod stall;
mod transfer;
pub(super) mod witnesses;

#[cfg(test)]
mod timing;
