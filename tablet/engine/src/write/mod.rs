//! Validates writes, and applies log entries to a store.
//!
//! On the leader, [`encode`] and [`validate`] turn a request into an entry, without changing the store. On every
//! replica, [`apply`] then applies the entry in short steps. During recovery, [`bulk`] inserts rows in batches instead.
//!
//! * Puts: [`condition`] evaluates their conditions, and [`replace`] and [`points`] remove the rows that they replace.
//!   [`same_time`] finds a row by value among many with the same timestamp.
//!   [`duplicates`] searches the runs for all rows of a step together.
//! * Deletions: [`delete`] removes rows from one index, and [`secondary_entries`] from the others.
//! * Expiry: [`apply_rules`] sets the rules, and [`trim`] frees the rows that they select. [`expire`] works key by key.
//! * Splits: [`split`] removes the keys of another partition.

mod apply;
mod apply_rules;
pub(crate) mod bulk;
mod condition;
mod counts;
mod delete;
mod duplicates;
mod encode;
pub mod expire;
mod points;
mod replace;
mod same_time;
mod secondary_entries;
pub(crate) mod split;
mod trim;
mod validate;
