//! Replication of one partition as a pure state machine: PacificA's protocol with Kafka's in-sync sets and leader
//! epochs. The meta group elects the leaders.
//!
//! A [`Replica`](core::Replica) takes inputs (decisions of the meta group, messages of other replicas, finished disk
//! writes, time) and returns outputs (records to write, messages to send, proposals, the commit offset). It handles
//! offsets and epochs, but never the bytes of an entry. The tablet (`stela-tablet`) and the simulation (`stela-tests`)
//! run the same code.
//!
//! Comments cite the protocol's rules by number, such as R6. A condition on a constant of `V`, such as
//! `V::resume_epoch()`, enables a deliberate bug for the simulation. All of these switches are `false` on a tablet.

mod commit;
pub mod core;
pub mod epochs;
pub mod invariant;
mod journal;
pub mod lag;
pub mod lease;
pub mod message;
pub mod mutations;
mod progress;
