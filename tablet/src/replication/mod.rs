//! Replication between the tablets of one cluster.

pub mod rebuild;
pub mod stream;
