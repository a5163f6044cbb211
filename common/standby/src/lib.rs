//! The decisions of asynchronous replication from a primary cluster to its standbys. This crate performs no I/O.
//!
//! `docs/internals/cluster-replication.md` states the rules, which the code cites as X1 to X11.
//!
//! * [`generation`] orders the periods in which a cluster is the primary.
//! * [`role`] is the part of a cluster's metadata that switchovers and failovers change.
//! * [`history`] finds the entries that the logs of two clusters have in common.
//! * [`leader`] decides what a partition's leader writes, sends and accepts.
//! * [`watermark`] tracks the time up to which a standby's partition is complete.

pub mod generation;
pub mod history;
pub mod leader;
pub mod role;
pub mod watermark;
