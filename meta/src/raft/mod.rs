//! The Raft group of the nameservers. Only this module uses the Raft library and sled.
//!
//! * [`types`], [`codec`]: the types for the library, and their encoding on the wire and on disk.
//! * [`log`], [`machine`], [`applied`], [`snapshot`], [`stored`]: storage, and opening it after a restart.
//! * [`channels`], [`network`], [`service`]: messages between nameservers. Each call names its sender and its receiver.
//!   [`addresses`]: where they answer today.
//! * [`node`]: this process as a member. [`propose`], [`forward`], [`coalesce`]: commands and reads.
//! * [`learners`]: adding nameservers. [`voters`]: which of them vote. `witnesses`: which of them may be elected.
//!   [`recovery`]: going on without a majority.
//! * `compare`, [`digest`]: detecting a state that differs from the others. `diverged`: detecting other entries.
//!   [`levels`]: the format levels of the members. `holding`: telling them that operators hold the level back.
//!   [`retain`]: bounding the size of the log.
#![allow(clippy::result_large_err)] // the library's own storage error

pub mod addresses;
pub mod applied;
pub mod channels;
pub mod coalesce;
pub mod codec;
pub mod committed;
mod compare;
mod confirm;
pub mod digest;
mod distance;
mod diverged;
pub mod error;
pub mod forward;
pub(crate) mod holding;
pub mod learners;
pub mod levels;
pub mod log;
pub mod machine;
pub mod membership;
mod metrics;
pub mod network;
pub mod node;
pub mod propose;
mod reach;
pub mod recovery;
pub mod retain;
pub mod service;
mod slow_sync;
pub mod snapshot;
pub mod stored;
pub mod types;
pub mod voters;
mod witnesses;

#[cfg(test)]
mod simulation;
#[cfg(test)]
mod tests;
#[cfg(test)]
mod timing;
