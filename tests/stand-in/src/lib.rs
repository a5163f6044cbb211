//! A cluster of OpenMLDB for tests.
//!
//! * [`binlog()`]: the file with the log of a partition.
//! * [`Nameserver`]: says which tables there are, and who leads them.
//! * [`Tablet`]: a server that has the logs of partitions in memory, and pushes them to replicas as a leader does.
//! * [`mod@write`]: writes the data directories of tablets.

mod binlog;
mod events;
mod nameserver;
mod partition;
mod push;
mod send;
mod tablet;
pub mod write;

pub use self::binlog::binlog;
pub use self::nameserver::Nameserver;
pub use self::tablet::{Options, Tablet};
