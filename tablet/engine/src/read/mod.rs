//! Gets, scans, traversals and aggregates.
//!
//! Every read captures a [`view`], finds its rows in that, and then reads their values. Only the first step needs the
//! store, so no read waits for the disk under the shard lock.
//!
//! * [`query`] gets, scans and counts the rows of one key.
//! * [`traverse`] pages through all rows of an index.
//! * [`aggregate`] computes partial aggregates over one key or all keys.

pub mod aggregate;
mod block_filter;
pub mod query;
pub mod traverse;
pub mod view;
