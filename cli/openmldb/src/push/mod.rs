//! The part of a replica, to which a leader sends its log.
//!
//! * [`receiver`]: answers leaders, and hands on what they send.
//! * [`call`]: asks a leader to send its log to a receiver, or to stop.
//! * [`fetch`]: gets a snapshot, which arrives as [`files`].
//! * [`nameserver`]: asks for the tables of a cluster, and who leads their partitions.
//! * [`server`]: the RPC server under the receiver.
//! * [`frame`], [`messages`], [`tables`]: what they put on the wire.
//!
//! A leader sends only what it still has in its binlogs, so whoever receives needs a copy of the partition that ends
//! behind the oldest of them.

pub mod call;
pub mod fetch;
pub mod files;
pub mod frame;
pub mod messages;
pub mod nameserver;
pub mod receiver;
pub mod server;
pub mod tables;
mod turns;
