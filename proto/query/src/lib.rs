//! Filters and aggregate queries. Each tablet computes partial aggregates over its own rows, and the client merges
//! them.
//!
//! A [`Query`] specifies aggregates, time buckets, grouping and a filter, like
//! `SELECT avg(celsius) .. WHERE .. GROUP BY ..` in SQL. Users write it as a [`QueryText`]. Each tablet feeds its
//! rows to an [aggregator](Aggregator). The client merges the partial results into one [`QueryResult`], which has its
//! own result columns. A [`RowFilter`] applies a predicate to reads that return the rows themselves.
//!
//! Apart from [`zones`], this crate is pure: it reads neither files nor clocks.

mod aggregator;
mod aliases;
mod bind;
mod bucket_table;
mod columns;
mod completion;
mod condition;
mod distinct;
mod distribution;
pub mod features;
mod filter;
mod frequencies;
mod function;
mod gap_fill;
mod group;
mod lookback;
mod memory;
mod moments;
mod packed;
mod parse;
mod partial;
mod partial_result;
mod query;
mod ranking;
#[cfg(test)]
mod released;
mod result;
pub mod scan;
mod series;
mod summaries;
#[cfg(test)]
mod tests;
mod text;
mod time_buckets;
mod window;
mod wire;
mod zone_rules;
pub mod zones;

use stela_types::code::{Code, Refusal};

pub use aggregator::Aggregator;
#[doc(hidden)]
pub use aliases::{Answer, Every, Gathering, Parts, Question, QuestionText, Test};
pub use bind::bind;
pub use columns::{BatchColumn, ColumnBatch, is_uniform};
pub use condition::{ColumnPredicate, Comparison, Condition};
pub use filter::RowFilter;
pub use function::{Aggregate, Function};
pub use gap_fill::GapFill;
pub use group::values_bytes;
pub use lookback::{Lookback, SearchRanges};
pub use partial::TimedRow;
pub use partial_result::PartialResult;
pub use query::Query;
pub use result::QueryResult;
pub use text::QueryText;
pub use time_buckets::TimeBuckets;

/// Percentiles and distinct counts are exact up to this many values, and estimated beyond that.
const MAX_EXACT_VALUES: usize = 2000;

fn invalid_parameter(text: impl Into<String>) -> Refusal {
    Refusal::new(Code::InvalidParameter, text)
}
