//! A cluster of child processes on loopback, for `stela demo`, `stela drill` and `stela bench`.
//!
//! Invariant: no server outlives this process unless it is [released](cluster::Cluster::release). Servers are stopped
//! by process id. If this process is killed, the kernel kills them (see [`child`]).

pub(crate) mod address;
pub(crate) mod child;
pub(crate) mod cluster;
pub(crate) mod data_dir;
pub mod process;
pub(crate) mod replication;
pub(crate) mod screen;
pub(crate) mod server;
