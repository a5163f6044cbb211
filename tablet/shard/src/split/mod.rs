//! A tablet's decisions about partition splits, in which a *parent* gives half of its keys to a new *child*.
//!
//! * [`decide_seed`] chooses the entries of the parent from which a replica of the child starts (S5, S7).
//! * [`may_apply_split`] and [`may_replace`] keep the child's rows in the parent until then (S6).
//! * [`Ownership`] decides which requests a replica serves (S9 to S11).
//!
//! A leader learns from [`owed_split`](crate::replica::ReplicaState::owed_split) when to append a split entry (S4).

mod requests;
mod seed;
#[cfg(test)]
mod tests;

pub use self::requests::{Misrouted, Ownership};
pub use self::seed::{
    Parent, ParentLog, SEED_STALL_TIMEOUT, Seed, decide_seed, may_apply_split, may_replace,
};
