//! The decisions of asynchronous replication from a primary cluster to its standbys. This crate performs no I/O.
//!
//! `docs/internals/cluster-replication.md` states the rules, which the code cites as X1 to X13.
//!
//! * [`generation`] orders the periods in which a cluster is the primary.
//! * [`role`] is the part of a cluster's metadata that switchovers and failovers change.
//! * [`history`] finds the entries that the logs of two clusters have in common.
//! * [`leader`] decides what a partition's leader writes, sends and accepts.
//! * [`watermark`] tracks the time up to which a standby's partition is complete.
//! * [`wire`] converts these types to and from messages.

pub mod generation;
pub mod history;
pub mod leader;
pub mod role;
pub mod watermark;
pub mod wire;

/// The lag from which `stela doctor` and the console warn about a standby.
pub const LAG_WARNING: std::time::Duration = std::time::Duration::from_secs(30);
