//! Validates writes, and applies log entries to a store.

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
