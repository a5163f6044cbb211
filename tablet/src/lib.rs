//! The tablet server: it stores partitions, serves their reads and writes, and replicates them.
//!
//! The correctness-critical decisions are made by [`stela_replica`] (replication of one partition) and by the meta
//! group. [`stela_shard`] executes them, and [`stela_engine`] stores the rows. This crate provides the tasks, locks,
//! streams and clocks around them.
//!
//! Each module uses only those that are listed before it. A feature owns its state, and [`start`] gives each task the
//! parts that it uses.
//!
//! | Module | Job | State |
//! |---|---|---|
//! | [`config`] | The settings | [`Config`] |
//! | [`directory`] | The identity, table files and `lost+found` | [`directory::files::Files`] |
//! | [`admission`] | Queues, quotas and backpressure | [`admission::Admission`] |
//! | [`replica`] | One replica, with its core and its store | [`replica::LocalReplica`] |
//! | [`node`] | The shards and their critical sections | [`node::Node`] |
//! | [`mod@write`] | Validating writes and appending them to the log | |
//! | [`background`] | Flushes, merges, log retention, expiry and scrubbing | [`background::Maintenance`] |
//! | [`backup`] | Saving and restoring partitions | |
//! | [`replication`] | Streams and snapshot transfers between tablets | [`replication::stream::Streams`] |
//! | [`standby`] | Replication between clusters | [`standby::Standby`] |
//! | [`split`] | Preparing splits, and seeding their children | |
//! | [`nameserver`] | Heartbeats, and the decisions that answer them | [`nameserver::Applier`] |
//! | [`service`] | The gRPC and HTTP APIs, and the read path | [`service::Service`] |
//! | [`start`] | Opening the directory and running the tasks | [`start::Parts`] |

mod admission;
mod background;
mod backup;
pub mod config;
pub mod directory;
#[cfg(any(test, feature = "fuzz"))]
pub mod fuzz;
mod nameserver;
mod node;
mod replica;
mod replication;
mod service;
mod split;
mod standby;
pub mod start;
#[cfg(test)]
mod tests;
mod write;

pub use crate::start::error::StartError;
pub use background::resource_limits::default_max_memory;
pub use config::Config;
pub use nameserver::directives;
pub use nameserver::error::JoinError;
pub use start::{run, run_on};
