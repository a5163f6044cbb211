//! Acts as an OpenMLDB replica, to which a leader sends its log.
//!
//! * [`receiver`] accepts entries from leaders and passes them to a sink.
//! * [`call`] asks a leader to start or stop sending its log to a receiver.
//! * [`fetch`] requests a snapshot, which [`files`] receives.
//! * [`nameserver`] lists the tables of a cluster and the leaders of their partitions.
//! * [`server`] is the RPC server beneath the receiver.
//! * [`frame`], [`messages`] and [`tables`] define the wire format.
//!
//! A leader sends only the entries that are still in its binlogs, so the receiver needs a copy of the partition that
//! reaches at least to the oldest of them.

pub mod call;
mod call_queue;
pub mod fetch;
pub mod files;
pub mod frame;
pub mod messages;
pub mod nameserver;
pub mod receiver;
pub mod server;
pub mod tables;
