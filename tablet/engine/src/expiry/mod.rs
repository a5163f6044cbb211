//! The rules by which rows expire.

pub mod index_expiry;
pub mod ttl;
