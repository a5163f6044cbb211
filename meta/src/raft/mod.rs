//! The Raft group of the nameservers. No other module uses openraft or sled.
//!
//! Labels such as R17, O13 and D4 refer to the rules in `docs/internals/protocol-rules.md`. Two terms come from
//! openraft. A *vote* is a term together with a candidate, and is *committed* once a quorum has granted it, which makes
//! the candidate the leader. To *purge* is to delete the oldest log entries, which a snapshot has made unnecessary.
//!
//! * [`types`], [`codec`]: the openraft type configuration, and the wire and disk encoding.
//! * [`log`], [`machine`], [`applied`], [`snapshot`], [`stored`]: storage, and opening it after a restart.
//! * [`channels`], [`network`], [`service`]: RPCs between nameservers, each of which identifies its sender and
//!   receiver. [`addresses`]: the current addresses of the members. [`introduce`]: asking peers for their identity.
//! * [`node`]: the local Raft member. [`propose`], [`forward`], [`retries`], [`coalesce`]: commands and reads.
//! * [`learners`]: adding nameservers. [`voters`]: choosing the voters. [`witnesses`]: election eligibility.
//!   [`transfer`]: transferring the leadership. [`recovery`]: recovery from loss of quorum.
//! * [`compare`], [`digest`]: detecting a state that differs from the other members'. [`diverged`]: detecting a
//!   diverged log. [`levels`]: the members' format levels. [`level_hold`]: propagating the operator's hold on
//!   the level. [`retain`]: bounding the size of the log.
//! * [`membership`]: the local view of the group. [`confirm`]: confirming the leadership. [`committed`], [`error`]: the
//!   outcomes of proposals. [`stall`]: replacing a leader whose entries do not commit.
//! * [`health`], [`metrics`], [`links`]: monitoring. [`tablet_probe`]: probing tablets for another nameserver.

pub mod addresses;
pub mod applied;
pub mod channels;
pub mod coalesce;
pub mod codec;
pub mod committed;
mod compare;
mod confirm;
pub mod digest;
mod diverged;
pub mod error;
pub mod forward;
mod health;
pub(crate) mod introduce;
pub mod learners;
pub(crate) mod level_hold;
pub mod levels;
mod links;
pub mod log;
pub mod machine;
pub mod membership;
mod metrics;
pub mod network;
pub mod node;
pub mod propose;
pub mod recovery;
pub mod retain;
mod retries;
pub mod service;
pub mod snapshot;
mod stall;
pub mod stored;
mod tablet_probe;
mod transfer;
pub mod types;
pub mod voters;
mod witnesses;

#[cfg(test)]
mod simulation;
#[cfg(test)]
mod tests;
#[cfg(test)]
mod timing;
