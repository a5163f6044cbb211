//! The Raft group of the nameservers. No other module uses openraft or sled.
//!
//! Labels such as R17, O13 and D4 refer to the rules in `docs/internals/protocol-rules.md`. Two terms come from
//! openraft. A *vote* is a term together with a candidate, and is *committed* once a quorum has granted it, which makes
//! the candidate the leader. To *purge* is to delete the oldest log entries, which a snapshot has made unnecessary.
//!
//! * [`node`]: the local Raft member. [`types`], [`codec`], [`error`]: its types, their encoding, and its errors.
//! * [`storage`]: the log, the state machine and the snapshots. [`recovery`]: recovery from loss of quorum.
//! * [`network`]: the calls between nameservers, their addresses, and the state of their links.
//! * [`membership`]: the local view of the group, adding and removing members, and their format levels.
//! * [`election`]: who may be elected, and transfers of the leadership. [`requests`]: commands and reads.
//! * [`compare`]: detecting a state that differs from the other members'. [`diverged`]: detecting a diverged log.
//! * [`health`], [`metrics`]: monitoring.

pub mod codec;
mod compare;
mod diverged;
mod election;
pub mod error;
pub mod health;
pub mod membership;
mod metrics;
pub mod network;
pub mod node;
pub mod recovery;
pub mod requests;
pub mod storage;
pub mod types;
