//! A cluster of child processes on loopback, for `stela demo` and `stela bench`: three nameservers and three tablets.
//!
//! Invariant: no server outlives this process unless it is [released](cluster::Cluster::release). They are ended by
//! their process ids. If this process is killed, the kernel ends them (see [`bound`]).

pub(crate) mod address;
pub(crate) mod bound;
pub(crate) mod cluster;
pub(crate) mod home;
pub mod process;
pub(crate) mod screen;
pub(crate) mod server;
pub(crate) mod whole;
