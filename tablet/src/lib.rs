//! The tablet server: it stores partitions, serves their reads and writes, and replicates them.
//!
//! The correctness-critical decisions are made by [`stela_replica`] (replication of one partition) and by the meta
//! group, and [`stela_shard`] executes them. This crate provides the I/O around them: the log, the indexes, the streams
//! and the clock.
//!
//! * **State**: [`node`] holds all state of a tablet, in shards with one lock each; no lock is held across an `await`.
//!   [`replica`] is one replica with its store.
//! * **Writes**: `admission` queues writes fairly across tables, and [`mod@write`] has the tasks that process them in
//!   batches. [`waiters`] tracks the clients that wait for a reply.
//! * **Storage**: [`store`] has the indexes. [`snapshot`] stores the rows of a partition in sorted runs.
//!   `merge_scheduler` merges them, and `backpressure` slows writes while that falls behind.
//!   [`lost`] reads saved rows, and [`disk`] manages the other files in the data directory.
//! * **Other tablets**: [`replicate`] has the replication streams. [`rebuild`] sends snapshots to replicas that cannot
//!   catch up from the leader's log, and [`transfer`] tracks these transfers.
//! * **Other clusters**: `standby` sends entries to standby clusters, and fetches them from the primary.
//! * **Nameserver**: [`heartbeat`] is the stream to the nameserver leader. [`directives`] validates its messages, `decisions`
//!   applies them in order, [`assignments`] creates and updates replicas, `removal` deletes single replicas, and
//!   [`report`] reports replica state. `partition_load` and `sync_latency` measure what placement needs.
//! * **Service**: [`service`] is the gRPC API, [`http`] the JSON API on the same port, and `metrics` the monitoring
//!   endpoint. [`maintenance`] runs periodic tasks, [`reaper`] frees memory in the background, [`expiry`] removes
//!   expired rows, and [`time`] is the cluster clock used for expiry.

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
