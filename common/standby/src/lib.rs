//! The decisions of asynchronous replication from a primary cluster to its standbys. This crate performs no I/O.
//!
//! `docs/internals/cluster-replication.md` states the rules, which the code cites as X1 to X17.
//!
//! * [`generation`] orders the periods in which a cluster is the primary.
//! * [`role`] is the part of a cluster's metadata that switchovers and failovers change.
//! * [`history`] finds the entries that the logs of two clusters have in common.
//! * [`leader`] decides what a partition's leader writes, sends and accepts.
//! * [`split`] decides how far a standby follows a partition that has split.
//! * [`surplus`] decides what happens to data that only one cluster has, and [`revisions`] is the catalog's history.
//! * [`watermark`] tracks the time up to which a standby's partition is complete, and [`clock`] converts it.
//! * [`wire`] converts these types to and from messages.

pub mod clock;
pub mod history;
pub mod leader;
pub mod revisions;
pub mod split;
pub mod surplus;
pub mod watermark;
pub mod wire;

pub use stela_types::standby::{generation, role};

/// The format level from which histories are unique, and a diverged table is kept until it is repaired.
pub const REPAIR_LEVEL: stela_types::level::Level = stela_types::level::Level(5);

/// The lag from which `stela doctor` and the console warn about a standby.
pub const LAG_WARNING: std::time::Duration = std::time::Duration::from_secs(30);
