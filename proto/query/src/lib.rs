//! Filters and aggregate queries. Each tablet computes partial aggregates over its own rows, and the client merges
//! them.
//!
//! A [`Question`] specifies aggregates, time buckets, grouping and a filter, like
//! `SELECT avg(celsius) .. WHERE .. GROUP BY ..` in SQL. Users write it as a [`QuestionText`]. Each tablet feeds its
//! rows to an [aggregator](Gathering). The client merges the partial results into one [`Answer`], which has its own
//! result columns. A [`RowFilter`] applies a predicate to reads that return the rows themselves.
//!
//! Apart from [`zones`], this crate is pure: it reads neither files nor clocks.

mod answer;
mod condition;
mod distinct;
mod distribution;
mod every;
mod filter;
mod function;
mod gather;
mod memory;
mod parse;
mod part;
mod question;
#[cfg(test)]
mod tests;
mod text;
mod window;
mod wire;
mod zone_rules;
pub mod zones;

use stela_types::code::{Code, Refusal};

pub use answer::Answer;
pub use condition::{Comparison, Condition, Test};
pub use every::Every;
pub use filter::RowFilter;
pub use function::{Aggregate, Function};
pub use gather::{Gathering, Parts};
pub use part::TimedRow;
pub use question::Question;
pub use text::QuestionText;

/// Percentiles and distinct counts are exact up to this many values, and estimated beyond that.
const EXACT_VALUES: usize = 2000;

fn wrong(text: impl Into<String>) -> Refusal {
    Refusal::new(Code::InvalidParameter, text)
}
