//! Replication between the tablets of one cluster.
//!
//! [`stream`] ships a leader's log to its followers. [`rebuild`] sends a snapshot to a follower that cannot catch up
//! from that log. Both only move data: [`stela_replica`] makes the decisions.

pub(crate) mod rebuild;
pub(crate) mod stream;
