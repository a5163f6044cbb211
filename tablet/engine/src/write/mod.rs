//! Validates writes, and applies log entries to a store.
//!
//! On the leader, [`encode`] and [`validate`] turn a request into an entry, without changing the store. On every replica,
//! [`apply`] then applies the entry in short steps. During recovery, [`bulk`] inserts rows in batches instead.
//!
//! * Puts: [`condition`] evaluates their conditions, and [`replace`] and [`points`] remove the rows that they replace.
//!   [`same_time`] finds a row by value among many with the same timestamp.
//! * Deletions: [`delete`] removes rows from one index, and [`secondary_entries`] from the others.
//! * Expiry: [`apply_rules`] sets the rules, and [`trim`] frees the rows that they select. [`expire`] works key by key.

pub(crate) mod apply;
pub(crate) mod apply_rules;
pub mod bulk;
pub(crate) mod condition;
pub(crate) mod delete;
mod encode;
pub mod expire;
pub(crate) mod points;
pub(crate) mod replace;
pub(crate) mod same_time;
pub(crate) mod secondary_entries;
pub(crate) mod trim;
pub mod validate;
