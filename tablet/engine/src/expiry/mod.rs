//! The rules by which rows expire.
//!
//! * [`ttl`] turns a TTL and a time into rules, and counts the rows of a key that survive them.
//! * [`index_expiry`] holds the rules that the log has set for an index, and how far this replica has freed their rows.
//!
//! These modules only decide. The rows are removed in [`write`](mod@crate::write).

pub mod index_expiry;
pub mod ttl;
