//! Gets, scans, traversals and aggregates.
//!
//! Every read captures a [`view`], finds its rows in that, and then reads their values. Only the first step needs the
//! store, so no read waits for the disk under the shard lock.
//!
//! * [`query`] scans and counts the rows of one key, and [`get`] reads one of them through the [`row_cache`].
//! * [`traverse`] pages through all rows of an index.
//! * [`aggregate`] computes partial aggregates over one key or all keys.
//! * [`scan`] returns selected columns of some or all keys as batches.

pub mod aggregate;
pub mod anchor;
mod block_filter;
mod get;
pub mod query;
pub mod row_cache;
pub mod scan;
pub mod traverse;
pub mod view;
