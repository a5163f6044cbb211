//! Training sets: the features of many past entities, from one pass over the rows of each key.
//!
//! *Serving* computes the features of one entity on request. An *event* is an entity that is itself a row of the main
//! table, such as a payment. By the time of training, that row is usually stored: it is the event's *own row*.
//!
//! **Invariant**: an entity gets the values that serving gave it just before it was stored. Both modes select rows by
//! the same bounds of a [`Window`](super::Window), and compute results with the same partial aggregates. Training only
//! hides the event's own row, and the rows of its time that were stored after it.

mod entities;
mod evaluate;
mod event_times;
mod key_pass;
mod own_rows;
mod results;
mod sliding;
#[cfg(test)]
mod tests;
mod value_sets;

use stela_types::code::Refusal;
use stela_types::row::RowError;

pub use self::entities::Entities;
pub use self::key_pass::{KeyPass, NextRead};
pub use self::results::{Results, TrainingSet};

/// An entity within the rows of its key, which are ordered oldest first.
#[derive(Clone, Copy, Debug)]
struct Position {
    /// The number of the entity.
    entity: usize,
    /// The entity's time in the unit of the index.
    time: u64,
    /// The number of rows that were stored before the entity, and are not after its time.
    visible_rows: usize,
}

fn invalid_row(error: RowError) -> Refusal {
    crate::invalid_parameter(format!("a stored row is invalid: {error}"))
}
