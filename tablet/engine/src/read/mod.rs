//! Gets, scans, traversals and aggregates.

pub mod aggregate;
pub mod query;
pub mod traverse;
pub mod view;
