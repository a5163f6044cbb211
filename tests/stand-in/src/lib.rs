//! A fake OpenMLDB cluster for tests.
//!
//! * [`binlog()`] encodes the log file of a partition.
//! * [`Nameserver`] reports the tables and their leaders.
//! * [`Tablet`] keeps the logs of partitions in memory, and pushes them to replicas as a leader does.
//! * [`mod@write`] writes the data directories of tablets.

mod binlog;
mod events;
mod nameserver;
mod partition;
mod send;
mod tablet;
pub mod write;

pub use self::binlog::binlog;
pub use self::nameserver::Nameserver;
pub use self::tablet::{Options, Tablet};
