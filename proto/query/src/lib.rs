//! Questions about rows that are answered where the rows are.
//!
//! A [`Question`] names aggregates, buckets of time and a condition; users write it as a [`QuestionText`]. Each tablet
//! [gathers](Gathering) what its rows say about it. The client merges these parts into one [`Answer`], whose rows have
//! columns of their own. A [`RowFilter`] is a condition for reads that return the rows themselves.
//!
//! Apart from [`zones`], this crate only computes: it reads neither files nor clocks.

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

/// Percentiles of at most so many values are exact, and so is a number of different values that is not greater.
const EXACT_VALUES: usize = 2000;

fn wrong(text: impl Into<String>) -> Refusal {
    Refusal::new(Code::InvalidParameter, text)
}
